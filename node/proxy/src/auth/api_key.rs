//! Authentication by static API keys, which are listed in a file.

use std::{collections::HashSet, path::Path, sync::Arc};

use flotilla_net::config_files::{
    trust::Entries,
    watch::{self, DisplayPath},
};
use flotilla_spec::ApiKey;
use sha2::{Digest as _, Sha256};

use super::state::{AuthState, Watched};

/// The SHA-256 digests of the accepted API keys. Keys are looked up by digest, so the time of a lookup reveals nothing
/// about them.
type Digests = HashSet<[u8; 32]>;

pub(crate) struct ApiKeyAuth {
    pub(crate) config: ApiKey,
    keys: Arc<Watched<Digests>>,
}

impl ApiKeyAuth {
    pub(super) fn compile(config: &ApiKey, file: &Path, state: &AuthState) -> Result<ApiKeyAuth, String> {
        Ok(ApiKeyAuth {
            keys: state.watch_trusted("API keys", file, Digests::new(), read)?,
            config: config.clone(),
        })
    }

    pub(crate) fn accepts(&self, key: &str) -> bool {
        self.keys.value.load().contains(&digest(key))
    }
}

/// Checks that a file of API keys can be loaded, and returns its unusable lines.
pub(crate) fn validate_api_keys(file: &Path) -> Result<Vec<String>, String> {
    read(file).map(|keys| keys.unusable)
}

fn read(file: &Path) -> Result<Entries<Digests>, String> {
    parse(file, watch::read(file)?.reveal())
}

/// Parses an API key file with one key per line, skipping empty lines and comments. Errors never quote the content.
fn parse(file: &Path, content: &[u8]) -> Result<Entries<Digests>, String> {
    let text = String::from_utf8_lossy(content);
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1_usize..);
    let (mut keys, mut unusable) = (Digests::new(), Vec::new());
    // The syntax of another format, such as `---`, `=======`, `keys:` or `[keys]`, would be a key that anyone can guess.
    for (line, number) in lines.filter(|(it, _)| it.contains(char::is_alphanumeric) && !it.starts_with('#')) {
        let reason = if !line.bytes().all(|byte| byte.is_ascii_graphic()) {
            "an API key must be visible ASCII without spaces"
        } else if line.ends_with(':') || line.starts_with('[') && line.ends_with(']') {
            "an API key must not end in a colon or stand in brackets"
        } else {
            keys.insert(digest(line));
            continue;
        };
        unusable.push(format!("{}:{number}: {reason}", DisplayPath(file)));
    }
    let count = keys.len();
    Entries::new(keys, count, unusable)
}

fn digest(key: &str) -> [u8; 32] {
    Sha256::digest(key).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_one_key_per_line() {
        let parse = |text: &str| parse(Path::new("keys"), text.as_bytes());
        for (text, keys, unusable) in [
            ("\u{feff}# shop\r\none\r\n\r\n  two \n", &["one", "two"][..], &[][..]),
            ("# all revoked\n", &[], &[]),
            ("\n", &[], &[]),
            ("---\n[\n]\n", &[], &[]),
            ("one\ntwo three", &["one"], &["keys:2"]),
            ("<<<<<<< HEAD\none\n=======\n", &["one"], &["keys:1"]),
            ("[keys]\nshop:\none", &["one"], &["keys:1", "keys:2"]),
        ] {
            let found = parse(text).unwrap();
            assert_eq!(found.usable, keys.iter().copied().map(digest).collect(), "{text}");
            let places = found.unusable.iter().map(|fault| fault.split_once(": ").unwrap().0);
            assert_eq!(Vec::from_iter(places), unusable, "{text}");
        }
        assert!(parse("keys:\n  - one\n").is_err_and(|error| error.starts_with("keys:1: ")));
    }
}
