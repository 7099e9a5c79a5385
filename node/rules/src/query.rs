//! Selects the parameters of a query by name. Pure.

use flotilla_http::percent::form_decoded;

/// Returns the `name=value` pairs of a query without its `?`.
pub fn pairs(query: &str) -> impl Iterator<Item = &str> {
    query.split('&').filter(|pair| !pair.is_empty())
}

pub fn name(pair: &str) -> Vec<u8> {
    form_decoded(pair.split('=').next().unwrap_or_default().as_bytes()).collect()
}

/// Whether a decoded name is among `patterns`, in which one `*` stands for any text.
pub fn is_among(name: &[u8], patterns: &[String]) -> bool {
    patterns.iter().any(|pattern| match pattern.split_once('*') {
        Some((start, end)) => {
            name.strip_prefix(start.as_bytes()).is_some_and(|rest| rest.ends_with(end.as_bytes()))
        }
        None => name == pattern.as_bytes(),
    })
}
