//! Authentication by static API keys, which are listed in a file.

use std::{collections::HashSet, path::Path, sync::Arc};

use arc_swap::ArcSwap;
use sha2::{Digest as _, Sha256};

use crate::{
    config::ApiKeyConfig,
    filesystem::watch::{self, ChangeDetector, DisplayPath, FileStamp},
};

/// The SHA-256 digests of the accepted API keys. Keys are looked up by digest, so the time of a lookup reveals nothing
/// about them.
type Digests = HashSet<[u8; 32]>;

pub(crate) struct ApiKeyAuth {
    pub(crate) config: ApiKeyConfig,
    keys: ArcSwap<Digests>,
    stamps: ChangeDetector,
}

impl ApiKeyAuth {
    pub(super) fn compile(config: &ApiKeyConfig) -> Result<ApiKeyAuth, String> {
        let stamps = ChangeDetector::new(vec![FileStamp::from_path(config.file.clone())]);
        Ok(ApiKeyAuth { keys: ArcSwap::from_pointee(read(&config.file)?), stamps, config: config.clone() })
    }

    pub(crate) fn accepts(&self, key: &str) -> bool {
        self.keys.load().contains(&digest(key))
    }

    /// Reloads the API keys if their file has changed. If the file is invalid, its last valid content stays in use.
    pub(super) fn refresh(&self, app: &str) {
        if !self.stamps.detect_change(vec![FileStamp::from_path(self.config.file.clone())]) {
            return;
        }
        match self.reload() {
            Ok(()) => tracing::info!(app, "API keys reloaded"),
            Err(error) => self
                .stamps
                .concern
                .raise(&format!("failed to reload the API keys; keeping the old keys: {error}")),
        }
    }

    pub(super) fn reload(&self) -> Result<(), String> {
        self.keys.store(Arc::new(read(&self.config.file)?));
        Ok(())
    }
}

/// Checks that a file of API keys can be loaded.
pub(crate) fn validate_api_keys(file: &Path) -> Result<(), String> {
    read(file).map(drop)
}

fn read(file: &Path) -> Result<Digests, String> {
    parse(watch::read(file)?.reveal()).map_err(|reason| format!("{}{reason}", DisplayPath(file)))
}

/// Parses an API key file with one key per line, skipping empty lines and comments. Errors never quote the content. A
/// file with only comments revokes all keys, but an empty one is rejected: it may be in the middle of being written.
fn parse(content: &[u8]) -> Result<Digests, String> {
    let text = String::from_utf8_lossy(content);
    if text.trim().is_empty() {
        return Err(": there are no API keys".to_owned());
    }
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1_usize..);
    lines
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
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
        assert_eq!(parse(b"\n").unwrap_err(), ": there are no API keys");
        assert_eq!(
            parse(b"one\ntwo three").unwrap_err(),
            ":2: an API key must be visible ASCII without spaces"
        );
    }
}
