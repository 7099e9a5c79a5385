//! Validates custom error pages.

use super::Findings;
use crate::{
    ErrorPage,
    diagnostic::{CONTRADICTION, MISSING, NOT_SUPPORTED, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    units::format_size,
};

/// Maximum number of custom error pages per app. The list is searched for every error response that the proxy sends.
const MAX_PAGES: usize = 20;
/// Largest error page, in bytes. The Raft log and every node store it, and it is sent with every matching error.
pub(crate) const MAX_PAGE_BYTES: usize = 64 << 10;

pub(super) fn validate(pages: &[ErrorPage], findings: &mut Findings) {
    if pages.len() > MAX_PAGES {
        let message = format!("too many error pages: {}; the limit is {MAX_PAGES}", pages.len());
        findings.add("error_page", TOO_LARGE, message);
    }
    for (index, ErrorPage { status, media_type, body, file, .. }) in pages.iter().enumerate() {
        let path = format!("error_page[{index}]");
        if file.is_some() {
            let message = "the file was not loaded: files are read by the client that applies the spec";
            findings
                .add(&format!("{path}.file"), NOT_SUPPORTED, message)
                .help("apply it with `flotilla app apply -f`, or write the text as `body`");
        } else if body.is_empty() {
            findings
                .add(&path, MISSING, "the error page has no body")
                .help("set `body`, or set `file` to a path relative to the spec");
        }
        if body.len() > MAX_PAGE_BYTES {
            let (size, limit) = (format_size(body.len() as u64), format_size(MAX_PAGE_BYTES as u64));
            findings.add(&path, TOO_LARGE, format!("the error page is {size}; the limit is {limit}"));
        }
        let is_type = media_type.contains('/') && media_type.trim() == media_type;
        if !is_type || !media_type.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            findings
                .add(&format!("{path}.type"), WRONG_VALUE, format!("`{media_type}` is not a media type"))
                .help("write \"text/html; charset=utf-8\" or \"application/json\"");
        }
        if status.is_empty() {
            findings.add(&format!("{path}.status"), MISSING, "the error page has no status codes");
        }
        for (at, (from, to)) in status.iter().enumerate() {
            let path = format!("{path}.status[{at}]");
            if !(400..=599).contains(from) || !(400..=599).contains(to) {
                findings.add(
                    &path,
                    OUT_OF_RANGE,
                    format!("status codes must be from 400 to 599, not {from} to {to}"),
                );
            } else if from > to {
                findings.add(&path, CONTRADICTION, format!("the range {from} to {to} is empty"));
            }
        }
    }
}
