//! Authentication by static API keys, which are listed in a file.

use std::{collections::HashSet, path::Path, sync::Arc};

use flotilla_spec::ApiKey;
use sha2::{Digest as _, Sha256};

use super::state::{AuthState, Watched};
use crate::filesystem::watch::{self, DisplayPath};

/// The SHA-256 digests of the accepted API keys. Keys are looked up by digest, so the time of a lookup reveals nothing
/// about them.
type Digests = HashSet<[u8; 32]>;

pub(crate) struct ApiKeyAuth {
    pub(crate) config: ApiKey,
    keys: Arc<Watched<Digests>>,
}

impl ApiKeyAuth {
    pub(super) fn compile(config: &ApiKey, file: &Path, state: &AuthState) -> Result<ApiKeyAuth, String> {
        Ok(ApiKeyAuth { keys: state.watch("API keys", file, read)?, config: config.clone() })
    }

    pub(crate) fn accepts(&self, key: &str) -> bool {
        self.keys.value.load().contains(&digest(key))
    }
}

/// Checks that a file of API keys can be loaded.
pub(crate) fn validate_api_keys(file: &Path) -> Result<(), String> {
    read(file).map(drop)
}

fn read(file: &Path) -> Result<Digests, String> {
    parse(watch::read(file)?.reveal()).map_err(|reason| format!("{}{reason}", DisplayPath(file)))
}

/// Parses an API key file with one key per line, skipping empty lines and comments. Errors never quote the content.
fn parse(content: &[u8]) -> Result<Digests, String> {
    let text = String::from_utf8_lossy(content);
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1_usize..);
    lines
        // The `[` or `---` of a JSON or YAML file would be a key that anyone can guess.
        .filter(|(line, _)| !line.bytes().all(|byte| b"[]{}-".contains(&byte)) && !line.starts_with('#'))
        .map(|(key, number)| match key.bytes().all(|byte| byte.is_ascii_graphic()) {
            true => Ok(digest(key)),
            false => Err(format!(":{number}: an API key must be visible ASCII without spaces")),
        })
        .collect()
}

fn digest(key: &str) -> [u8; 32] {
    Sha256::digest(key).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_one_key_per_line() {
        let keys = parse("\u{feff}# shop\r\none\r\n\r\n  two \n".as_bytes()).unwrap();
        assert_eq!(keys, Digests::from([digest("one"), digest("two")]));
        assert_eq!(parse(b"# all revoked\n"), Ok(Digests::new()));
        assert_eq!(parse(b"\n"), Ok(Digests::new()));
        assert_eq!(parse(b"---\n[\n]\n"), Ok(Digests::new()));
        assert_eq!(
            parse(b"one\ntwo three").unwrap_err(),
            ":2: an API key must be visible ASCII without spaces"
        );
    }
}
