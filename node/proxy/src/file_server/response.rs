//! The response for a file: its headers, and the request's preconditions and range (RFC 9110 §13 and §14).

use std::{
    fs::Metadata,
    os::unix::fs::MetadataExt as _,
    time::{Duration, UNIX_EPOCH},
};

use flotilla_http::head::Head;
use flotilla_rules::header_list::add_vary;

use super::{FileBody, Representation, Site, media_type, tree::Content};
use crate::cache::conditional::{Conditions, holds_preconditions};

/// Reproducible builds give every file the time 0 or 1, which tells no versions apart. A date has a year of four digits.
const MODIFIED_SECONDS: std::ops::Range<u64> = 2..253_402_300_800;

/// Writes the head of the response for a file that the request has named, and returns its body.
pub(crate) fn for_file(site: &Site, found: Representation, request: &Head, response: &mut Head) -> FileBody {
    let length = found.content.length();
    describe(site, &found, response);
    response.add("Accept-Ranges", &[b"bytes"]);
    match &found.content {
        Content::Own(file) => {
            if let Some((etag, modified)) =
                validators(&file.metadata, found.coding.map_or("", |it| it.name()))
            {
                response.add("ETag", &[etag.as_bytes()]);
                response.add("Last-Modified", &[modified.as_bytes()]);
            }
        }
        // With a date, a browser would keep a page without asking, and miss a rollback.
        Content::Bundled(_, entry) => {
            let mut digits = [0; 32];
            hex::encode_to_slice(&entry.digest[..16], &mut digits).expect("two digits for each byte");
            response.add("ETag", &[b"\"", &digits, b"\""]);
        }
    }
    let range = if holds_preconditions(request, response) {
        let range = Conditions::of(request).select(response, Some(length)).apply(response);
        range.start..range.end.min(length)
    } else {
        begin(412, 0, response);
        0..0
    };
    vary_on_coding(site, response);
    FileBody::new(site, found, range)
}

/// Like [`for_file`], for the `not_found` page.
pub(crate) fn for_page(site: &Site, found: Representation, response: &mut Head) -> FileBody {
    let length = found.content.length();
    describe(site, &found, response);
    response.set_status(404);
    vary_on_coding(site, response);
    FileBody::new(site, found, 0..length)
}

pub(crate) fn for_listing(page: Vec<u8>, response: &mut Head) -> FileBody {
    begin(200, page.len() as u64, response);
    response.add("Content-Type", &[media_type::HTML.as_bytes()]);
    FileBody::from_bytes(page)
}

pub(crate) fn for_local(status: u16, header_lines: &[u8], body: &[u8], response: &mut Head) -> FileBody {
    begin(status, body.len() as u64, response);
    let lines = String::from_utf8_lossy(header_lines);
    for (name, value) in lines.lines().filter_map(|line| line.split_once(": ")) {
        response.add(name, &[value.as_bytes()]);
    }
    FileBody::from_bytes(body.to_vec())
}

fn begin(status: u16, length: u64, response: &mut Head) {
    response.parse_response(b"HTTP/1.1 200 OK\r\n\r\n", usize::MAX).expect("a valid head");
    if status != 200 {
        response.set_status(status);
    }
    response.set_content_length(length);
}

fn describe(site: &Site, Representation { content, path, coding }: &Representation, response: &mut Head) {
    begin(200, content.length(), response);
    let media_type = media_type::of(path, &site.spec.types).unwrap_or(media_type::UNKNOWN);
    response.add("Content-Type", &[media_type.as_bytes()]);
    if let Some(coding) = coding {
        response.add("Content-Encoding", &[coding.name().as_bytes()]);
    }
}

fn vary_on_coding(site: &Site, response: &mut Head) {
    if !site.spec.precompressed.is_empty() {
        add_vary(response, b"Accept-Encoding");
    }
}

/// Returns `ETag` and `Last-Modified`.
fn validators(metadata: &Metadata, coding: &str) -> Option<(String, String)> {
    let seconds =
        u64::try_from(metadata.mtime()).ok().filter(|seconds| MODIFIED_SECONDS.contains(seconds))?;
    let etag = format!("\"{seconds:x}.{:x}-{:x}{coding}\"", metadata.mtime_nsec(), metadata.len());
    Some((etag, httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds))))
}
