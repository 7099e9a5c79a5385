//! Collects the notes of a conversion.

use std::{cell::RefCell, collections::BTreeSet};

use super::syntax::Directive;
use crate::{Note, NoteKind};

/// A set, because a directive is converted again for each route that inherits it.
#[derive(Default)]
pub(super) struct Notes(RefCell<BTreeSet<Note>>);

/// A directive that cannot be converted, so that the requests it applies to must be rejected.
pub(super) struct Unconvertible<'a> {
    pub(super) directive: &'a Directive,
    /// Why, and what to do instead.
    pub(super) reason: String,
}

impl Notes {
    pub(super) fn add(&self, kind: NoteKind, directive: &Directive, message: &str) {
        self.0.borrow_mut().insert(Note::new(kind, &directive.position, &directive.to_string(), message));
    }

    pub(super) fn difference(&self, directive: &Directive, message: &str) {
        self.add(NoteKind::Difference, directive, message);
    }

    pub(super) fn unsupported(&self, directive: &Directive, message: &str) {
        self.add(NoteKind::Unsupported, directive, message);
    }

    pub(super) fn fails_closed(&self, directive: &Directive, message: &str) {
        self.add(NoteKind::FailsClosed, directive, message);
    }

    /// Returns the notes, without a `Converted` for the directives that have another one.
    pub(super) fn finish(self) -> Vec<Note> {
        let (converted, mut notes): (Vec<_>, Vec<_>) =
            self.0.into_inner().into_iter().partition(|note| note.kind == NoteKind::Converted);
        let key = |note: &Note| (note.position.clone(), note.directive.clone());
        let listed: BTreeSet<_> = notes.iter().map(key).collect();
        notes.extend(converted.into_iter().filter(|note| !listed.contains(&key(note))));
        notes
    }
}

impl Directive {
    pub(super) fn unconvertible(&self, reason: impl Into<String>) -> Unconvertible<'_> {
        Unconvertible { directive: self, reason: reason.into() }
    }
}
