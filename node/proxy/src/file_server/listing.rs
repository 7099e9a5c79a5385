//! The HTML page that lists a directory.

use std::io;

use flotilla_bundle::is_visible;
use flotilla_http::percent::{decoded_bytes, write_component};

/// A larger directory is listed in part, and says so.
const ENTRIES_MAX: usize = 10_000;

/// Ordered as listed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) is_file: bool,
    pub(super) name: Box<[u8]>,
}

pub(super) fn render(path: &str, entries: impl Iterator<Item = io::Result<Entry>>) -> io::Result<Vec<u8>> {
    let mut visible = entries.filter(|entry| entry.as_ref().map_or(true, |entry| is_visible(&entry.name)));
    let mut entries = visible.by_ref().take(ENTRIES_MAX).collect::<io::Result<Vec<_>>>()?;
    entries.sort_unstable();
    let title = escape(&Vec::from_iter(decoded_bytes(path).map(|(byte, _)| byte)));
    let mut page =
        format!("<!doctype html>\n<title>Index of {title}</title>\n<h1>Index of {title}</h1>\n<ul>\n")
            .into_bytes();
    if path != "/" {
        page.extend(b"<li><a href=\"../\">../</a>\n");
    }
    for Entry { is_file, name } in entries {
        let slash = if is_file { "" } else { "/" };
        page.extend(b"<li><a href=\"");
        write_component(&name, &mut page);
        page.extend(format!("{slash}\">{}{slash}</a>\n", escape(&name)).bytes());
    }
    page.extend(b"</ul>\n");
    if visible.next().is_some() {
        page.extend(format!("<p>Only {ENTRIES_MAX} entries are listed.\n").bytes());
    }
    Ok(page)
}

fn escape(text: &[u8]) -> String {
    String::from_utf8_lossy(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
