//! Checks the pages for errors.

use super::Findings;
use crate::{
    AppSpec, ErrorPage, Protocol,
    diagnostic::{CONTRADICTION, MISSING, NOT_SUPPORTED, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    units::format_size,
};

/// Largest number of pages. Every error of the proxy looks through them.
const MAX_PAGES: usize = 20;
/// Largest page, in bytes. The log and every node keep it, and it goes out with every error.
pub(crate) const MAX_PAGE_BYTES: usize = 64 << 10;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let AppSpec { error_page: pages, listen, .. } = spec;
    if pages.len() > MAX_PAGES {
        let message = format!("{} pages for errors; at most {MAX_PAGES}", pages.len());
        findings.add("error_page", TOO_LARGE, message);
    }
    if !pages.is_empty()
        && !listen.is_empty()
        && listen.iter().all(|listen| listen.protocol != Protocol::Http)
    {
        let message = "pages are for requests, and no port of this app is HTTP";
        findings.add("error_page", CONTRADICTION, message);
    }
    for (index, ErrorPage { status, media_type, body, file, targets: _ }) in pages.iter().enumerate() {
        let path = format!("error_page[{index}]");
        if file.is_some() {
            let message = "files are read by who applies a spec, and nobody has read this one";
            findings
                .add(&format!("{path}.file"), NOT_SUPPORTED, message)
                .help("apply it with `flotilla app apply -f`, or write the text as `body`");
        } else if body.is_empty() {
            findings
                .add(&path, MISSING, "the page has no text")
                .help("write it as `body`, or name a file beside the spec as `file`");
        }
        if body.len() > MAX_PAGE_BYTES {
            let (size, limit) = (format_size(body.len() as u64), format_size(MAX_PAGE_BYTES as u64));
            findings.add(&path, TOO_LARGE, format!("the page has {size}; at most {limit}"));
        }
        let is_type = media_type.contains('/') && media_type.trim() == media_type;
        if !is_type || !media_type.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            findings
                .add(&format!("{path}.type"), WRONG_VALUE, format!("`{media_type}` is not a media type"))
                .help("write \"text/html; charset=utf-8\" or \"application/json\"");
        }
        if status.is_empty() {
            findings.add(&format!("{path}.status"), MISSING, "the page is for no status code");
        }
        for (at, (from, to)) in status.iter().enumerate() {
            let path = format!("{path}.status[{at}]");
            if !(400..=599).contains(from) || !(400..=599).contains(to) {
                findings.add(&path, OUT_OF_RANGE, format!("errors go from 400 to 599, not {from} to {to}"));
            } else if from > to {
                findings.add(&path, CONTRADICTION, format!("the range {from} to {to} is empty"));
            }
        }
    }
}
