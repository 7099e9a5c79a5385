//! Names for converted apps, and for their certificates and secrets.

use std::{collections::BTreeSet, path};

use flotilla_spec::AppName;

/// Returns the name for an app converted from another proxy's configuration: the DNS label closest to `name` that is
/// not taken yet.
pub fn app_name(name: &str, taken: &BTreeSet<AppName>) -> AppName {
    let mut label = String::new();
    for c in name.chars().map(|c| c.to_ascii_lowercase()) {
        match c {
            'a'..='z' | '0'..='9' => label.push(c),
            // A run of other characters becomes one `-`, or is dropped at the start.
            _ if label.is_empty() || label.ends_with('-') => {}
            _ => label.push('-'),
        }
    }
    // Leave space for a numeric suffix: a DNS label has at most 63 characters.
    label.truncate(58);
    let label = match label.trim_end_matches('-') {
        "" => "app",
        label => label,
    };
    let exact = AppName::parse(name).ok();
    let numbered = (2..).map(|number| format!("{label}-{number}"));
    exact
        .into_iter()
        .chain([label.to_owned()].into_iter().chain(numbered).filter_map(|label| AppName::parse(&label).ok()))
        .find(|name| !taken.contains(name))
        .expect("there are more suffixes than apps")
}

/// Returns the name for a certificate or secret from `file`. Storing one replaces any other of its name, also one from an
/// earlier conversion, so the name ends with a hash of the path.
pub(crate) fn stored_name(label: &str, file: &str, taken: &BTreeSet<AppName>) -> AppName {
    let path = path::absolute(file).unwrap_or_else(|_| file.into());
    // FNV-1a, because the hasher of `std` may change between releases.
    let bytes = path.as_os_str().as_encoded_bytes().iter();
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    app_name(&format!("{label:.48}-{:06x}", (hash >> 24) ^ (hash & 0xff_ffff)), taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_becomes_the_closest_dns_label_and_stays_unique() {
        let mut taken = BTreeSet::new();
        for (old, new) in [
            ("web", "web"),
            ("Web", "web-2"),
            ("Web Shop (EU)", "web-shop-eu"),
            ("web_shop_eu", "web-shop-eu-2"),
            ("…", "app"),
            ("", "app-2"),
            ("web-3", "web-3"),
            ("WEB", "web-4"),
        ] {
            let name = app_name(old, &taken);
            assert_eq!(name.as_str(), new, "{old}");
            taken.insert(name);
        }
        assert_eq!(app_name(&"x".repeat(200), &taken).as_str().len(), 58);
    }
}
