//! Sees whether anything in a folder has changed.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::sleep;

/// How long a folder must stay as it is before it is read: a checkout writes its files one by one.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// How deep pages for errors may lie below the specs that name them.
const DEPTH_MAX: usize = 4;
/// Most files that are looked at. A folder with more of them is not one of specs.
const FILES_MAX: usize = 100_000;

/// The state of all files of some folders, or why they cannot be read.
pub(super) type Snapshot = Result<Vec<FileStamp>, String>;

/// A file with its inode, its length, and when it was written; `None`: a link to nothing.
pub(super) type FileStamp = (PathBuf, Option<(u64, u64, i64, i64)>);

/// Looks at the folders. Two results differ once a file was changed, added, taken away or replaced, be it by a link on
/// the way to it, as in a mounted ConfigMap.
pub(super) fn take_snapshot(dirs: &[String]) -> Snapshot {
    let mut stamps = Vec::new();
    for dir in dirs {
        walk(Path::new(dir), 0, &mut stamps).map_err(|error| format!("read {dir}: {error}"))?;
    }
    stamps.sort_unstable();
    Ok(stamps)
}

/// Waits until the folders stay as they are, and returns that state.
pub(super) async fn wait_until_stable(dirs: &[String]) -> Snapshot {
    let mut before = take_snapshot(dirs);
    loop {
        sleep(DEBOUNCE_INTERVAL).await;
        let now = take_snapshot(dirs);
        if now == before {
            return now;
        }
        before = now;
    }
}

fn walk(dir: &Path, depth: usize, stamps: &mut Vec<FileStamp>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // Such as `.git`, and `..data` of a ConfigMap, whose files are linked from where they are expected.
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        let path = entry.path();
        match fs::metadata(&path) {
            Ok(metadata) if metadata.is_dir() && depth < DEPTH_MAX => walk(&path, depth + 1, stamps)?,
            Ok(metadata) if metadata.is_dir() => {}
            Ok(metadata) => {
                stamps.push((
                    path,
                    Some((metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec())),
                ));
            }
            Err(_) => stamps.push((path, None)),
        }
        if stamps.len() > FILES_MAX {
            return Err(io::Error::other(format!("it has more than {FILES_MAX} files")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn every_change_is_detected_including_a_swapped_symlink() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let dirs = [at("apps").display().to_string()];
        assert!(take_snapshot(&dirs).unwrap_err().contains("No such file"));
        // As the kubelet mounts a ConfigMap.
        for version in ["..1", "..2"] {
            fs::create_dir_all(at("apps").join(version)).unwrap();
            fs::write(at("apps").join(version).join("web.toml"), "same").unwrap();
        }
        symlink("..1", at("apps/..data")).unwrap();
        symlink("..data/web.toml", at("apps/web.toml")).unwrap();
        let first = take_snapshot(&dirs);
        assert_eq!(first.as_ref().unwrap().len(), 1);
        assert_eq!(take_snapshot(&dirs), first);
        symlink("..2", at("apps/..new")).unwrap();
        fs::rename(at("apps/..new"), at("apps/..data")).unwrap();
        let second = take_snapshot(&dirs);
        assert_ne!(second, first);
        fs::create_dir(at("apps/pages")).unwrap();
        fs::write(at("apps/pages/sorry.html"), "sorry").unwrap();
        assert_ne!(take_snapshot(&dirs), second);
    }
}
