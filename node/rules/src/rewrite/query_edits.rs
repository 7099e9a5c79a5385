//! A route's changes to the query of a request. Pure.

use flotilla_http::{head::Head, percent::write_component};
use regex::bytes::Regex;

use super::template::{Template, TemplateInput};
use crate::query;

#[derive(Debug)]
pub(super) struct QueryEdits {
    /// With the names that are set.
    remove: Vec<String>,
    pub(super) names: Vec<String>,
    /// One for each of `names`.
    values: Vec<Template>,
}

impl QueryEdits {
    pub(super) fn compile(config: &flotilla_spec::QueryEdits, pattern: Option<&Regex>) -> Option<Self> {
        let add = config.set.iter().chain(&config.add);
        let edits = Self {
            remove: config.remove.iter().chain(config.set.keys()).cloned().collect(),
            names: add.clone().map(|(name, _)| name.clone()).collect(),
            values: add.map(|(_, value)| Template::for_parameter(value, pattern)).collect(),
        };
        (*config != flotilla_spec::QueryEdits::default()).then_some(edits)
    }

    pub(super) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.values.iter()
    }

    /// Returns the new query with its `?`, or nothing. Other parameters keep their order and their spelling.
    pub(super) fn apply(&self, request: &Head, input: TemplateInput<'_>) -> String {
        let kept =
            query::pairs(request.query()).filter(|pair| !query::is_among(&query::name(pair), &self.remove));
        // Some servers also split at `;`, and would find a removed parameter there.
        let hides_removed =
            |pair: &str| pair.split(';').any(|part| query::is_among(&query::name(part), &self.remove));
        let kept =
            kept.map(|pair| if hides_removed(pair) { pair.replace(';', "%3B") } else { pair.to_owned() });
        let added = self.names.iter().zip(&self.values).filter_map(|(name, template)| {
            let mut pair = Vec::new();
            write_component(name.as_bytes(), &mut pair);
            pair.push(b'=');
            template.expand(request, input, &mut pair).then(|| String::from_utf8_lossy(&pair).into_owned())
        });
        let pairs = Vec::from_iter(kept.chain(added));
        if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
    }
}
