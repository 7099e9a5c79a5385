//! Header fields that a service wants on a message, and what happens to fields of the same name.

use super::{super::head::Head, forward::may_be_copied};

/// How a field is put on a message (Envoy's `HeaderAppendAction`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AppendAction {
    /// Adds the field beside others of its name.
    Append,
    /// Adds the field only if there is none of its name.
    AddIfAbsent,
    /// Adds the field in place of others of its name.
    Overwrite,
    /// Adds the field in place of others of its name, but only if there are any.
    OverwriteIfExists,
}

/// Fields to put on a message, in this order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderMutations(Vec<(String, Vec<u8>, AppendAction)>);

impl HeaderMutations {
    /// Adds a field to the list, unless it frames the message, concerns the connection, or has a value that is not one
    /// line.
    pub(super) fn push(&mut self, name: String, value: Vec<u8>, action: AppendAction) {
        if may_be_copied(&name) && http::HeaderValue::from_bytes(&value).is_ok() {
            self.0.push((name, value, action));
        }
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn apply(&self, head: &mut Head) {
        for (name, value, action) in &self.0 {
            head.protect(name.as_bytes());
            let exists = || head.iter().any(|header| header.name.eq_ignore_ascii_case(name.as_bytes()));
            let (should_add, replaces) = match action {
                AppendAction::Append => (true, false),
                AppendAction::AddIfAbsent => (!exists(), false),
                AppendAction::Overwrite => (true, true),
                AppendAction::OverwriteIfExists => (exists(), true),
            };
            if should_add && replaces {
                head.retain(|header| !header.name.eq_ignore_ascii_case(name.as_bytes()));
            }
            if should_add {
                head.add(name, &[value]);
            }
        }
    }

    /// The fields as the lines of an answer that has no others.
    pub(super) fn to_header_lines(&self) -> Vec<u8> {
        let pieces = self.0.iter().flat_map(|(name, value, _)| [name.as_bytes(), b": ", value, b"\r\n"]);
        pieces.collect::<Vec<_>>().concat()
    }

    /// Whether a field of this name is in the list, in any case.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(key, _, _)| key.eq_ignore_ascii_case(name))
    }
}
