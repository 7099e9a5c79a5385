//! A route's changes to response headers, including those that yield to the target's own. Pure.

use flotilla_http::head::{Head, header_lines::HeaderLine};
use flotilla_spec::ResponseRule;
use regex::bytes::Regex;

use crate::{
    headers::has_media_type,
    model::{EditConfig, edits},
    rewrite::{EditError, HeaderEdits, Template, TemplateInput, validate_header},
};

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ResponseEdits {
    edits: HeaderEdits,
    /// The headers that are added only if the response lacks them.
    defaults: Vec<HeaderLine>,
    rules: Vec<(ResponseRule, HeaderEdits)>,
    has_templates: bool,
}

/// The expansion of each template of a route's [`ResponseEdits`] for one request.
pub type ResponseValues = Vec<Option<Vec<u8>>>;

impl ResponseEdits {
    pub(super) fn compile(
        config: &EditConfig,
        rules: &[ResponseRule],
        pattern: Option<&Regex>,
    ) -> Result<Self, EditError> {
        let mut config = config.clone();
        let defaults = config.set.extract_if(.., |(name, _)| name.starts_with('?'));
        let line = |(name, value): (Box<str>, Box<str>)| HeaderLine::new(&name, &value);
        let defaults = defaults.map(|(name, value)| validate_header(&name[1..], &value).map(line));
        let defaults = defaults.collect::<Result<_, _>>()?;
        let compile = |config: &EditConfig| HeaderEdits::compile_for_responses(config, pattern);
        let rules = rules.iter().map(|rule| Ok((rule.clone(), compile(&edits(&rule.edits()))?)));
        let all = Self {
            edits: compile(&config)?,
            defaults,
            rules: rules.collect::<Result<_, _>>()?,
            has_templates: false,
        };
        let has_templates = all.templates().next().is_some();
        Ok(Self { has_templates, ..all })
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.edits.is_empty() && self.defaults.is_empty() && self.rules.is_empty()
    }

    #[inline]
    pub(crate) fn has_templates(&self) -> bool {
        self.has_templates
    }

    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.edits.templates().chain(self.rules.iter().flat_map(|(_, edits)| edits.templates()))
    }

    pub fn modifies(&self, name: &str, response: &Head) -> bool {
        self.edits.modifies(name)
            || self.defaults.iter().any(|own| own.name().eq_ignore_ascii_case(name.as_bytes()))
            || self.rules.iter().any(|(rule, edits)| edits.modifies(name) && matches(rule, response))
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        self.edits.includes(&other.edits)
            && other.defaults.iter().all(|one| self.defaults.contains(one))
            && other.rules.iter().all(|one| self.rules.contains(one))
    }

    #[inline]
    pub fn expand(&self, request: &Head, input: TemplateInput<'_>) -> ResponseValues {
        match self.has_templates {
            true => self.templates().map(|template| template.response_value(request, input)).collect(),
            false => Vec::new(),
        }
    }

    pub fn apply(&self, head: &mut Head, values: &[Option<Vec<u8>>]) {
        let values = &mut values.iter();
        if !self.edits.is_empty() {
            self.edits.apply_to_response(head, values);
        }
        for (rule, edits) in &self.rules {
            match matches(rule, head) {
                true => edits.apply_to_response(head, values),
                false => edits.templates().for_each(|_| _ = values.next()),
            }
        }
        // A header that a 304 lacks is unchanged (RFC 9111 §3.2).
        if head.status() == 304 {
            return;
        }
        for line in &self.defaults {
            if head.get_all_named(line.name()).next().is_none() {
                head.add_line(line);
            }
        }
    }
}

fn matches(ResponseRule { status, types, .. }: &ResponseRule, response: &Head) -> bool {
    (status.is_empty() || status.iter().any(|(from, to)| (*from..=*to).contains(&response.status())))
        && (types.is_empty() || has_media_type(response, types))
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
            ResponseEdits::compile(&config, &[], None).unwrap().apply(&mut head, &[]);
            assert_eq!(head.get_all_named(b"a").next().is_some(), status == 200);
        }
    }
}
