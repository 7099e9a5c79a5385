//! Matches names against permission patterns. These patterns define which resources a team may use, and which apps a
//! user may change.

use std::path::{Component, Path, PathBuf};

pub(super) use flotilla_spec::covers;
use flotilla_spec::split_claim;

/// The domain suffix of an app's identity (`APP.app.internal`) in the client certificate that it presents to its
/// targets.
const IDENTITY_DOMAIN: &str = ".app.internal";

/// Whether `name` matches a glob pattern in which `*` matches any text.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    let Some((pattern, end)) = pattern.rsplit_once('*') else { return pattern == name };
    let mut parts = pattern.split('*');
    let middle = parts.next().and_then(|start| name.strip_circumfix(start, end));
    middle.is_some_and(|middle| parts.try_fold(middle, |rest, part| Some(rest.split_once(part)?.1)).is_some())
}

/// Matches a file path against a glob pattern like [`matches()`], but `..` cannot escape from the directory in the
/// pattern.
pub(super) fn matches_path(pattern: &str, path: &str) -> bool {
    pattern == path
        || matches(pattern, path) && Path::new(path).components().all(|part| part != Component::ParentDir)
}

/// Removes `.`, `..` and repeated slashes. Symbolic links are known only to each node.
pub(super) fn normalize_path(path: &str) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => _ = normal.pop(),
            Component::Prefix(_) | Component::RootDir | Component::Normal(_) => normal.push(part),
        }
    }
    normal
}

/// Whether `pattern` matches a strict subset of the hosts that `other` matches.
pub(super) fn is_narrower(pattern: &str, other: &str) -> bool {
    covers(other, pattern) && !covers(pattern, other)
}

/// Extracts the app name from a host name of the form `APP.app.internal`, which identifies an app in internal
/// certificates. The result may be `*` or contain dots, and is then not a valid app name.
pub(super) fn identified_app(host: &str) -> Option<&str> {
    split_claim(host).0.strip_suffix(IDENTITY_DOMAIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_asterisk_matches_any_text() {
        for (pattern, expected) in [
            ("shop-web", true),
            ("shop", false),
            ("shop-*", true),
            ("*-web", true),
            ("s*p*b", true),
            ("*", true),
            ("*-api", false),
            ("shop-*-web", false),
        ] {
            assert_eq!(matches(pattern, "shop-web"), expected, "{pattern}");
        }
        assert!(matches_path("/etc/shop/*", "/etc/shop/a/users"));
        assert!(!matches_path("/etc/shop/*", "/etc/shop/../bank/users"));
    }

    #[test]
    fn a_wildcard_covers_the_names_below_its_domain() {
        for (pattern, host, expected) in [
            ("*.shop.example", "www.shop.example", true),
            ("*.shop.example", "*.eu.shop.example", true),
            ("*.shop.example", "shop.example", false),
            ("*.shop.example", "myshop.example", false),
            ("*.shop.example", "*.example", false),
            ("shop.example", "shop.*", false),
            ("shop.*", "shop.example", true),
            ("::1", "[::1]", true),
            ("*", "*.example", true),
        ] {
            assert_eq!(covers(pattern, host), expected, "{pattern} {host}");
        }
    }
}
