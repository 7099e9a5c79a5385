//! The `[files]` section of the node config.

use std::path::{Component, Path, PathBuf};

use serde::Deserialize;

use super::Problems;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FilesSection {
    /// The directories in and below which routes may serve files. Default: none, because a spec must not be able to
    /// publish whatever the node can read.
    pub roots: Vec<PathBuf>,
}

impl FilesSection {
    /// `private` has the settings that name the directories with the node's keys.
    pub(super) fn resolve(self, private: [(&str, &Path); 2], problems: &mut Problems) -> Vec<PathBuf> {
        for root in &self.roots {
            let is_plain = root.is_absolute() && root.components().all(|part| part != Component::ParentDir);
            problems.require(is_plain, || {
                format!("[files] roots: {root:?} must be an absolute path without `..`")
            });
            for (setting, directory) in private {
                let (real, directory) = (real_path(root), real_path(directory));
                problems.require(!directory.starts_with(&real) && !real.starts_with(&directory), || {
                    format!("[files] roots: {root:?} overlaps with {setting}, so an app could publish the node's keys")
                });
            }
        }
        self.roots
    }
}

/// Follows the links in as much of the path as exists.
fn real_path(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |start: &Path| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?));
    path.ancestors().find_map(resolve).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use crate::config::ConfigFile;

    #[test]
    fn a_root_is_absolute_and_apart_from_the_keys() {
        let disk = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", disk.path().join("link")).unwrap();
        for (root, expected) in [
            (disk.path().join("link/tls/new").to_str().unwrap(), "overlaps with [certificates] directory"),
            ("/srv/www", ""),
            ("/var/lib/flotilla-sites", ""),
            ("www", "must be an absolute path"),
            ("/srv/../var", "must be an absolute path"),
            ("/", "overlaps with data_dir"),
            ("/var/lib/flotilla/raft", "overlaps with data_dir"),
            ("/etc", "overlaps with [certificates] directory"),
        ] {
            let text = format!(
                "name = 'n1'\ncluster.listen = '127.0.0.1:7400'\ncertificates.directory = '/etc/tls'\nfiles.roots = ['{root}']"
            );
            let error =
                toml::from_str::<ConfigFile>(&text).unwrap().resolve().err().map(|error| error.to_string());
            assert_eq!(error.is_some(), !expected.is_empty(), "{root}: {error:?}");
            assert!(error.unwrap_or_default().contains(expected), "{root}");
        }
    }
}
