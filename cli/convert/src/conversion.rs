//! The result of a conversion: rendered specs that have been parsed and validated again, and the report for the user.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_spec::{Diagnostic, Format, parse};

use crate::{Command, Note, NoteKind, exemptions, output::Output, render, source::one_line};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    /// The app specs, in TOML.
    pub specs: String,
    /// Sorted by position.
    pub notes: Vec<Note>,
    /// What must run before the specs are applied.
    pub commands: Vec<Command>,
    /// The lines that each node's `node.toml` needs; empty if there are none.
    pub node_settings: String,
    /// The reasons why the specs cannot be applied as they are.
    pub errors: Vec<String>,
}

impl Conversion {
    pub(crate) fn new(output: Output) -> Self {
        let Output { mut apps, mut notes, mut commands, node_settings } = output;
        notes.sort();
        notes.dedup();
        commands.sort();
        commands.dedup();
        apps.iter_mut().for_each(exemptions::declare);
        let specs = render::apps(&apps);
        let errors = if apps.is_empty() {
            vec!["the configuration has no site or service that could be converted".to_owned()]
        } else {
            parse(&specs, Format::Toml).err().into_iter().flatten().map(describe).collect()
        };
        Self { specs, notes, commands, node_settings: render::fields(&node_settings), errors }
    }

    /// Returns `false` if the specs are invalid, or reject requests that the other proxy may have served.
    pub fn is_complete(&self) -> bool {
        self.errors.is_empty() && self.notes.iter().all(|note| note.kind != NoteKind::FailsClosed)
    }

    /// Returns the notes, the commands and the node settings as lines of text. The most severe notes come last, where a
    /// terminal still shows them.
    pub fn report(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let tuning: BTreeSet<_> =
            self.notes_of(NoteKind::Tuning).map(|note| keyword(&note.directive)).collect();
        if !tuning.is_empty() {
            lines.push(format!("tuning without meaning here: {}", Vec::from_iter(tuning).join(", ")));
        }
        for kind in [NoteKind::Difference, NoteKind::Unsupported, NoteKind::FailsClosed] {
            lines.extend(self.grouped(kind));
        }
        if !self.commands.is_empty() {
            lines.push("before you apply the specs, run:".to_owned());
            lines.extend(self.commands.iter().map(|command| format!("  {command}")));
        }
        if !self.node_settings.is_empty() {
            lines.push("each node needs these settings in node.toml:".to_owned());
            lines.extend(self.node_settings.lines().map(|line| format!("  {line}")));
        }
        lines
    }

    fn notes_of(&self, kind: NoteKind) -> impl Iterator<Item = &Note> {
        self.notes.iter().filter(move |note| note.kind == kind)
    }

    /// Returns one line for each message, followed by a line with the further positions that have it.
    fn grouped(&self, kind: NoteKind) -> Vec<String> {
        let mut by_message: BTreeMap<&str, Vec<&Note>> = BTreeMap::new();
        for note in self.notes_of(kind) {
            by_message.entry(&note.message).or_default().push(note);
        }
        let mut groups: Vec<_> = by_message.into_values().collect();
        groups.sort();
        let lines = groups.iter().flat_map(|group| {
            let others: Vec<_> = group[1..].iter().map(|note| note.position.to_string()).collect();
            let also = (!others.is_empty()).then(|| format!("  also at {}", others.join(", ")));
            [group[0].to_string()].into_iter().chain(also)
        });
        lines.collect()
    }
}

/// Returns a directive without its arguments. Some of HAProxy's have two words.
fn keyword(directive: &str) -> String {
    let has_two =
        ["http-request ", "option ", "tcp-request ", "timeout "].iter().any(|it| directive.starts_with(it));
    Vec::from_iter(directive.split_whitespace().take(1 + usize::from(has_two))).join(" ")
}

fn describe(Diagnostic { message, help, line, .. }: Diagnostic) -> String {
    let help = help.map(|help| format!(" ({help})")).unwrap_or_default();
    one_line(&format!("line {line} of the specs: {message}{help}"))
}

#[cfg(test)]
mod tests {
    use flotilla_spec::AppName;

    use super::*;
    use crate::{
        Position,
        output::{App, Section},
        table::Table,
    };

    fn convert(target: &str, notes: Vec<Note>) -> Conversion {
        let table = Table::new().with("listen", vec!["http:80"]).with("targets", vec![target]);
        let section = Section { comments: vec![], table };
        let app = App { name: AppName::parse("web").unwrap(), section, pools: vec![], routes: vec![] };
        Conversion::new(Output { apps: vec![app], notes, ..Output::default() })
    }

    fn note(kind: NoteKind, line: usize, directive: &str, message: &str) -> Note {
        Note::new(kind, &Position { file: "a.conf".into(), line }, directive, message)
    }

    #[test]
    fn invalid_specs_and_closed_routes_make_a_conversion_incomplete() {
        assert!(convert("a:80", vec![note(NoteKind::Unsupported, 1, "x", "y")]).is_complete());
        assert!(!convert("a:80", vec![note(NoteKind::FailsClosed, 1, "x", "y")]).is_complete());
        let invalid = convert("a", vec![]);
        assert!(invalid.errors[0].starts_with("line 4 of the specs: "), "{:?}", invalid.errors);
        assert!(!invalid.is_complete());
    }

    #[test]
    fn the_report_states_each_message_once() {
        let notes = vec![
            note(NoteKind::FailsClosed, 1, "if (-f x)", "no file tests"),
            note(NoteKind::Difference, 7, "gzip on", "differs"),
            note(NoteKind::Difference, 3, "gzip on", "differs"),
            note(NoteKind::Tuning, 2, "sendfile on", ""),
            note(NoteKind::Tuning, 5, "timeout tarpit 1s", ""),
            note(NoteKind::Converted, 4, "listen 80", ""),
        ];
        let expected = [
            "tuning without meaning here: sendfile, timeout tarpit",
            "a.conf:3: difference: `gzip on`: differs",
            "  also at a.conf:7",
            "a.conf:1: fails closed: `if (-f x)`: no file tests",
        ];
        assert_eq!(convert("a:80", notes).report(), expected);
    }
}
