//! Takes snapshots of the spec directories of `flotilla sync`, to detect changes.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::sleep;

/// How long a watched directory of app specs must stay unchanged before it is read, because a version control checkout
/// writes its files one by one.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Subdirectories may hold error pages and the files of bundles. Links to them are followed to this depth, which ends loops.
const DEPTH_MAX: usize = 4;
/// Maximum number of files that are scanned for spec changes. With more files the scan fails, because the directory is
/// unlikely to be a directory of specs.
const FILES_MAX: usize = flotilla_bundle::FILES_MAX;

/// The path, inode, length and modification time of every file in a set of directories, or the error from reading them.
pub(super) type Snapshot = Result<Vec<FileStamp>, String>;

/// A file's path with its inode, length and modification time. The metadata is `None` for a dangling symlink.
pub(super) type FileStamp = (PathBuf, Option<(u64, u64, i64, i64)>);

/// Returns a snapshot of the metadata of the files in the spec directories. It changes when a file is modified, added,
/// removed or replaced, including by swapping a symlink in its path, as in a mounted ConfigMap.
pub(super) fn take_snapshot(dirs: &[String]) -> Snapshot {
    let mut stamps = Vec::new();
    for dir in dirs {
        walk(Path::new(dir), 0, &mut stamps).map_err(|error| format!("failed to read {dir}: {error}"))?;
    }
    stamps.sort_unstable();
    Ok(stamps)
}

/// Waits until the spec directories stop changing, and returns a snapshot of their files' metadata.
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
        // Skip hidden entries such as `.git` and a ConfigMap's `..data`, whose files are reached through symlinks.
        if !flotilla_bundle::is_visible(entry.file_name().as_encoded_bytes()) {
            continue;
        }
        let path = entry.path();
        match fs::metadata(&path) {
            Ok(metadata) if metadata.is_dir() && (depth < DEPTH_MAX || !path.is_symlink()) => {
                walk(&path, depth + 1, stamps)?
            }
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
            return Err(io::Error::other(format!("the directory has more than {FILES_MAX} files")));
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
        // Use the layout that the kubelet creates for a ConfigMap.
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
        fs::create_dir_all(at("apps/dist/.well-known/a/b/c")).unwrap();
        fs::write(at("apps/dist/.well-known/a/b/c/sorry.html"), "sorry").unwrap();
        assert_ne!(take_snapshot(&dirs), second);
    }
}
