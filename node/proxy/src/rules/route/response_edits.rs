//! A route's changes to response headers, including those that yield to the target's own. Pure.

use flotilla_http::head::Head;

use crate::{
    config::EditConfig,
    rules::rewrite::{EditError, HeaderEdits, validate_header},
};

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ResponseEdits {
    edits: HeaderEdits,
    /// The headers that are added only if the response lacks them.
    defaults: Vec<(Box<str>, Box<str>)>,
}

impl ResponseEdits {
    pub(super) fn compile(config: &EditConfig) -> Result<Self, EditError> {
        let mut config = config.clone();
        let defaults = config.set.extract_if(.., |(name, _)| name.starts_with('?'));
        let defaults =
            defaults.map(|(name, value)| validate_header(&name[1..], &value)).collect::<Result<_, _>>()?;
        Ok(Self { edits: HeaderEdits::compile(&config)?, defaults })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.edits.is_empty() && self.defaults.is_empty()
    }

    pub(crate) fn modifies(&self, name: &str) -> bool {
        self.edits.modifies(name) || self.defaults.iter().any(|(own, _)| own.eq_ignore_ascii_case(name))
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        self.edits.includes(&other.edits) && other.defaults.iter().all(|one| self.defaults.contains(one))
    }

    pub(crate) fn apply(&self, head: &mut Head) {
        self.edits.apply(head);
        // A header that a 304 lacks is unchanged (RFC 9111 §3.2).
        if head.status() == 304 {
            return;
        }
        for (name, value) in &self.defaults {
            if head.get_all_named(name.as_bytes()).next().is_none() {
                head.add(name, &[value.as_bytes()]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_does_not_replace_what_a_client_has_stored() {
        let config = EditConfig { set: vec![("?a".into(), "b".into())], ..EditConfig::default() };
        for status in [200, 304] {
            let mut head = Head::default();
            head.set_status(status);
            ResponseEdits::compile(&config).unwrap().apply(&mut head);
            assert_eq!(head.get_all_named(b"a").next().is_some(), status == 200);
        }
    }
}
