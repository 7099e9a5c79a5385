//! Tells the caches in front what a response depends on through placeholders, which they cannot see. Pure.

use flotilla_http::head::{Head, header_lines::write_line};
use flotilla_spec::template::Placeholder;

use crate::{
    header_list::{add_vary, varies_on},
    rewrite::Template,
    route::RouteFilters,
};

/// Adds the sources of a target's response to its `Vary`. Returns whether the response must be private.
#[inline]
pub fn mark_response(filters: Option<&RouteFilters>, key_parts: &[Placeholder], response: &mut Head) -> bool {
    let has_sources = |it: &RouteFilters| {
        it.request.templates().next().is_some()
            || it.response.has_templates()
            || it.rewrite.templates().next().is_some()
    };
    (!key_parts.is_empty() || filters.is_some_and(has_sources)) && add_sources(filters, key_parts, response)
}

#[cold]
fn add_sources(filters: Option<&RouteFilters>, key_parts: &[Placeholder], response: &mut Head) -> bool {
    let mut templates = Vec::new();
    if let Some(RouteFilters { request, rewrite, response: edits, .. }) = filters {
        // A target need not name `Authorization` (RFC 9111 §3.5).
        let varies = |name: &str| {
            let mut of_key = key_parts.iter().filter_map(header_of).chain([&b"authorization"[..]]);
            of_key.any(|other| other.eq_ignore_ascii_case(name.as_bytes()))
                || varies_on(response, name.as_bytes())
        };
        templates
            .extend(request.named_templates().filter(|(name, _)| varies(name)).map(|(_, template)| template));
        templates.extend(rewrite.templates().chain(edits.templates()));
    }
    let sources = Vec::from_iter(templates.into_iter().flat_map(Template::placeholders).chain(key_parts));
    for name in sources.iter().copied().filter_map(header_of) {
        if !varies_on(response, name) {
            add_vary(response, name);
        }
    }
    sources.into_iter().any(is_personal)
}

/// Like [`mark_response`], for a fixed response or a redirect. A header may be an identity, so each makes it private.
pub(crate) fn mark_local_response<'a>(
    templates: impl Iterator<Item = &'a Template>,
    header_lines: &mut Vec<u8>,
) {
    let sources = Vec::from_iter(templates.flat_map(Template::placeholders));
    let mut names = Vec::from_iter(sources.iter().copied().filter_map(header_of));
    if sources.iter().copied().any(is_personal) {
        names.extend([&b"Authorization"[..], b"Cookie"]);
    }
    names.sort_unstable();
    names.dedup();
    if !names.is_empty() {
        write_line(b"Vary", &names.join(&b", "[..]), header_lines);
        write_line(b"Cache-Control", b"private", header_lines);
    }
}

fn header_of(source: &Placeholder) -> Option<&[u8]> {
    match source {
        Placeholder::Header(name) => Some(name.as_bytes()),
        Placeholder::Cookie(_) => Some(b"Cookie"),
        _ => None,
    }
}

/// Whether it differs between clients, although no header of theirs has it.
fn is_personal(source: &Placeholder) -> bool {
    let is_address = |name: &str| ["x-real-ip", "x-forwarded-for", "forwarded"].contains(&name);
    source.is_identity()
        || *source == Placeholder::ClientIp
        || matches!(source, Placeholder::Header(name) if is_address(name))
}
