//! Header fields that a service wants on a message, and what happens to fields of the same name.

use super::{super::head::Head, forward::may_be_copied};

/// How a field is put on a message (Envoy's `HeaderAppendAction`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Put {
    /// Adds the field beside others of its name.
    Add,
    /// Adds the field only if there is none of its name.
    AddIfAbsent,
    /// Adds the field in place of others of its name.
    Set,
    /// Adds the field in place of others of its name, but only if there are any.
    SetIfThere,
}

/// Fields to put on a message, in this order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Fields(Vec<(String, Vec<u8>, Put)>);

impl Fields {
    /// Adds a field to the list, unless it frames the message, concerns the connection, or has a value that is not one
    /// line.
    pub(super) fn push(&mut self, name: String, value: Vec<u8>, put: Put) {
        if may_be_copied(&name) && http::HeaderValue::from_bytes(&value).is_ok() {
            self.0.push((name, value, put));
        }
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn apply(&self, head: &mut Head) {
        for (name, value, put) in &self.0 {
            head.protect(name.as_bytes());
            let is_there = || head.iter().any(|field| field.name.eq_ignore_ascii_case(name.as_bytes()));
            let (is_put, replaces) = match put {
                Put::Add => (true, false),
                Put::AddIfAbsent => (!is_there(), false),
                Put::Set => (true, true),
                Put::SetIfThere => (is_there(), true),
            };
            if is_put && replaces {
                head.retain(|field| !field.name.eq_ignore_ascii_case(name.as_bytes()));
            }
            if is_put {
                head.add(name, &[value]);
            }
        }
    }

    /// The fields as the lines of an answer that has no others.
    pub(super) fn lines(&self) -> Vec<u8> {
        let pieces = self.0.iter().flat_map(|(name, value, _)| [name.as_bytes(), b": ", value, b"\r\n"]);
        pieces.collect::<Vec<_>>().concat()
    }

    /// Whether a field of this name is in the list, in any case.
    pub(super) fn names(&self, name: &str) -> bool {
        self.0.iter().any(|(known, _, _)| known.eq_ignore_ascii_case(name))
    }
}
