//! Converts the path of a request to that of a file. Pure.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, path::PathBuf};

use flotilla_bundle::is_visible;
use flotilla_http::percent::decoded_bytes;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FilePath {
    /// `.` for the root itself. Otherwise, no component is `.` or `..`.
    pub(crate) relative: PathBuf,
    pub(crate) has_trailing_slash: bool,
}

impl FilePath {
    /// Returns `None` for a hidden file, and for a path whose segments are not those that the routes have seen.
    pub(crate) fn parse(path: &str) -> Option<FilePath> {
        let path = path.strip_prefix('/')?;
        if path.is_empty() {
            return Some(FilePath { relative: ".".into(), has_trailing_slash: true });
        }
        let segments = path.strip_suffix('/').unwrap_or(path);
        let mut relative = Vec::with_capacity(segments.len());
        for (byte, length) in decoded_bytes(segments) {
            if byte == 0 || byte == b'/' && length > 1 {
                return None;
            }
            relative.push(byte);
        }
        let is_served = relative.split(|byte| *byte == b'/').all(is_visible);
        let has_trailing_slash = segments.len() < path.len();
        is_served.then(|| FilePath { relative: OsString::from_vec(relative).into(), has_trailing_slash })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_decoded_once_and_names_only_visible_files() {
        for (path, expected) in [
            ("/", Some((".", true))),
            ("/a/b%20c+d", Some(("a/b c+d", false))),
            ("/a/", Some(("a", true))),
            ("/%252e%252e/a\\b;c", Some(("%2e%2e/a\\b;c", false))),
            ("/.well-known/a", Some((".well-known/a", false))),
            ("/.well-known/.a", None),
            ("/a/%2Egit/config", None),
            ("/a/../b", None),
            ("/a%2Fb", None),
            ("/a%00", None),
            ("//", None),
            ("//etc/passwd", None),
            ("*", None),
        ] {
            let expected = expected.map(|(relative, has_trailing_slash)| FilePath {
                relative: relative.into(),
                has_trailing_slash,
            });
            assert_eq!(FilePath::parse(path), expected, "{path}");
        }
    }
}
