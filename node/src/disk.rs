//! What the disk under a node's store allows. It ends changes, never traffic.
//!
//! | free space, store | the node |
//! |---|---|
//! | below `[limits] free_space_min_bytes` | proposes nothing, and hands leadership to one that has room |
//! | nearly none | takes no log entries either, and goes on when there is room |
//! | cannot be read or written | closes its store, serves what it served last, and opens the store again when it can |

use std::{sync::Arc, time::Duration};

use flotilla_raft_store::StoreStatus;
use tracing::{info, warn};

use crate::replica::Replica;

const LOOK: Duration = Duration::from_secs(1);

/// What a node says of its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Disk {
    /// What is wrong with the disk, in words for people; empty = nothing.
    pub(crate) trouble: String,
    /// Whether the node takes no changes because of its disk. It goes on serving what it has.
    pub(crate) is_stuck: bool,
    /// Whether the disk is nearly full or has failed, so that the node should not lead.
    pub(crate) is_short: bool,
}

impl Disk {
    /// Describes the disk of an open store.
    pub(crate) fn of(store: &StoreStatus) -> Self {
        let free = || store.free_bytes().map_or("nobody knows how much".to_owned(), megabytes);
        let dir = store.dir().display();
        if !store.has_space_for(0) {
            let trouble = format!(
                "the disk of {dir} is full ({} free): the node serves on, and takes no changes",
                free()
            );
            return Self { trouble, is_stuck: true, is_short: true };
        }
        if !store.has_free_space() {
            let trouble = format!("the disk of {dir} is nearly full ({} free)", free());
            return Self { trouble, is_stuck: false, is_short: true };
        }
        Self::default()
    }

    /// Describes the disk of a store that is not open.
    pub(crate) fn failed(why: &str) -> Self {
        let trouble = format!("the store is closed, the node serves on, and takes no changes: {why}");
        Self { trouble, is_stuck: true, is_short: true }
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// Says once in the log what is wrong, and once that it is over.
pub(crate) async fn watch(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut before = Disk::default();
    loop {
        look.tick().await;
        let now = replica.disk();
        match (before.is_short, now.is_short) {
            (true, false) => info!("the disk has room again"),
            _ if (before.is_short, before.is_stuck) != (now.is_short, now.is_stuck) => {
                warn!(trouble = now.trouble, "disk");
            }
            _ => {}
        }
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::StoreOptions;

    use super::*;

    #[test]
    fn a_disk_without_room_is_named_and_one_with_room_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let check = |free_space_min_bytes, is_short, is_stuck| {
            let options = StoreOptions { free_space_min_bytes, ..StoreOptions::default() };
            let disk = Disk::of(&StoreStatus::absent(dir.path(), &options));
            assert_eq!((disk.is_short, disk.is_stuck), (is_short, is_stuck), "{disk:?}");
            assert_eq!(disk.trouble.contains(&dir.path().display().to_string()), is_short, "{disk:?}");
        };
        check(0, false, false);
        check(u64::MAX, true, false);
    }
}
