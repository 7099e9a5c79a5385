//! Moves Raft stores that must no longer participate in Raft to a subdirectory `lost-N` of the data directory. They are
//! never deleted.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::{DirLock, OpenError, Store, StoreOptions, recover::replay, sync_dir};
use crate::Fleet;

const PREFIX: &str = "lost-";

impl Store {
    /// Moves the Raft store in `dir` to a new numbered subdirectory, `lost-N`, leaving `dir` without a store. Returns
    /// the new path.
    pub fn set_aside(dir: &Path) -> Result<PathBuf, OpenError> {
        let (_lock, _closed) = DirLock::acquire(dir)?;
        Ok(move_store_aside(dir)?)
    }

    /// Names of the subdirectories of `dir` to which damaged or stale Raft stores were moved, oldest first.
    pub fn list_set_aside(dir: &Path) -> io::Result<Vec<String>> {
        Ok(store_numbers(dir)?.into_iter().map(|number| format!("{PREFIX}{number}")).collect())
    }

    /// Reads the cluster state from a Raft store that the node has stopped using and archived in a `lost-N` directory.
    /// Log entries that are not known to be committed are applied too, because a leader may already have reported them
    /// as successful.
    pub async fn read_set_aside(store: &Path) -> Result<Fleet, OpenError> {
        Ok(replay(store, StoreOptions::default()).await?.fleet)
    }
}

/// Archives the Raft store: moves its files into a new `lost-N` directory, numbered above all existing ones, and
/// returns that directory's path.
pub(super) fn move_store_aside(dir: &Path) -> io::Result<PathBuf> {
    let destination = dir.join(format!("{PREFIX}{}", store_numbers(dir)?.last().map_or(1, |last| last + 1)));
    std::fs::create_dir(&destination)?;
    // Move the identity first: without it the directory counts as empty, whatever else it contains.
    for part in ["node.a", "node.b", "mark.a", "mark.b", "log", "snapshots"] {
        match std::fs::rename(dir.join(part), destination.join(part)) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
            Ok(()) | Err(_) => {}
        }
    }
    sync_dir(&destination)?;
    sync_dir(dir)?;
    Ok(destination)
}

fn store_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
