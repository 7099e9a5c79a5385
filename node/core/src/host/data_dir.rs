//! Keeps the data directory private, and checks at startup that it is writable, before a Raft store exists in it. Without
//! this check, a joining node would fail to create its store only after the cluster had admitted it, and would then retry forever.

use std::{fs, io, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

use anyhow::Context as _;
use tracing::warn;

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

/// Gives the data directory mode 0700, because specs may contain credentials. A node that cannot still serves, as on a
/// read-only disk or a volume of another owner.
pub fn make_private(dir: &Path) {
    const STICKY: u32 = 0o1000;
    let restrict = || match fs::metadata(dir)?.permissions().mode() {
        mode if mode & 0o077 == 0 => Ok(()),
        // Other programs need `/tmp` and `/`.
        mode if mode & STICKY != 0 || dir.canonicalize()?.parent().is_none() => {
            Err(io::Error::other("it is shared with other programs; use a directory below it"))
        }
        mode => fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o077)),
    };
    if let Err(error) = super::blocking::in_place(restrict) {
        warn!(%error, directory = %dir.display(), "failed to give the data directory mode 0700");
    }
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
    fn only_the_owner_keeps_access_except_to_a_shared_directory() {
        let dir = tempfile::tempdir().unwrap();
        for (before, after) in [(0o755, 0o700), (0o750, 0o700), (0o700, 0o700), (0o1777, 0o1777)] {
            fs::set_permissions(&dir, fs::Permissions::from_mode(before)).unwrap();
            make_private(dir.path());
            assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o7777, after, "{before:o}");
        }
    }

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
