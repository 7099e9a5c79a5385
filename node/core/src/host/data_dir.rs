//! Checks at startup that the data directory is writable, before a Raft store exists in it. Without this check, a
//! joining node would fail to create its store only after the cluster had admitted it, and would then retry forever.

use std::{fs, io, path::Path, time::Duration};

use anyhow::Context as _;

const PROBE_FILE: &str = "writable";
/// For two syncs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the data directory if it is missing, and checks that it is writable.
pub fn prepare(dir: &Path) -> anyhow::Result<()> {
    let probe = dir.join(PROBE_FILE);
    let result =
        fs::create_dir_all(dir).and_then(|()| fs::write(&probe, "")).and_then(|()| fs::remove_file(&probe));
    result.with_context(|| match fs::metadata(dir).map_err(|err| err.kind()) {
        Err(io::ErrorKind::NotFound) => format!("failed to create {}", describe(dir)),
        Ok(_) | Err(_) => format!("failed to write to {}", describe(dir)),
    })
}

/// Whether a write neither succeeds nor fails in time.
pub fn hangs(dir: &Path) -> bool {
    let dir = dir.to_owned();
    let probe =
        move || drop((replace_file(&dir, PROBE_FILE, b"probe"), fs::remove_file(dir.join(PROBE_FILE))));
    super::blocking::with_deadline(PROBE_TIMEOUT, probe).is_none()
}

/// Replaces a small file of the data directory, atomically and durably.
pub fn replace_file(dir: &Path, name: &str, contents: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    let new = path.with_extension("new");
    super::blocking::in_place(|| {
        fs::write(&new, contents)?;
        fs::File::open(&new)?.sync_all()?;
        fs::rename(&new, &path)?;
        fs::File::open(dir)?.sync_all()
    })
}

/// Describes the data directory for error messages: its path, and the settings that change it.
pub fn describe(dir: &Path) -> String {
    let dir = dir.display();
    format!("the data directory {dir} (set with `data_dir` in node.toml, --data-dir or FLOTILLA_DATA_DIR)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_unusable_directory_includes_its_path_and_setting() {
        let home = tempfile::tempdir().unwrap();
        let new = home.path().join("new/deep");
        prepare(&new).unwrap();
        assert_eq!(fs::read_dir(&new).unwrap().count(), 0, "the probe file must be removed");
        let file = home.path().join("file");
        fs::write(&file, "mine").unwrap();
        for dir in [file.clone(), file.join("below")] {
            let error = format!("{:#}", prepare(&dir).unwrap_err());
            let assert_contains = |what: &str| assert!(error.contains(what), "{error}");
            assert_contains(&dir.display().to_string());
            assert_contains("`data_dir` in node.toml");
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
    }
}
