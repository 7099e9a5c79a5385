//! Saves client bans, app pauses and maintenance periods in the data directory, so that they survive a restart of the
//! whole fleet and a binary upgrade.
//!
//! They expire by the monotonic clock. The wall clock is used only on loading, to subtract the time for which the node
//! was stopped.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_api::v1::SavedRestrictions;
use prost::Message as _;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    Restrictions, Transaction,
    map::{self, VersionVector},
};
use crate::{
    host::{blocking, data_dir},
    migration,
};

const FILE: &str = "restrictions";
/// Throttles saving the client bans to disk. The delay before the next save is this factor times how long the last save
/// held the lock on the ban list. A longer list is therefore saved less often.
const PAUSE_FACTOR: u32 = 10;
/// Shortest and longest delay between two saves of the bans, app pauses and maintenance to disk, while they keep
/// changing.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Delay before retrying after a failure to save client bans, app pauses and maintenance settings to disk.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the old process, which drains its connections after a binary upgrade, polls for changes to the file that
/// stores client bans, app pauses and maintenance periods.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);

/// Loads the bans, app pauses and maintenance entries saved on disk, merges them with the current ones and applies them
/// to the proxy. If the file is unreadable, the node gets the entries from the other nodes. Blocks the thread.
pub fn load(restrictions: &Restrictions, dir: &Path) {
    if let Some(saved) = read(dir) {
        restore(restrictions, saved);
    }
}

fn read(dir: &Path) -> Option<SavedRestrictions> {
    let saved = fs::read(dir.join(FILE)).and_then(|bytes| Ok(SavedRestrictions::decode(&bytes[..])?));
    if let Err(error) = &saved
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!(%error, "failed to read the saved bans, pauses and maintenance");
    }
    saved.ok()
}

/// Restores the client bans, app pauses and maintenance entries that the node saved to disk, and merges them with the
/// current ones. The time since they were saved is subtracted from their remaining durations. Blocks the thread.
pub fn restore(restrictions: &Restrictions, SavedRestrictions { saved_ms, mut runs }: SavedRestrictions) {
    restrictions.transact_blocking(|transaction| {
        map::age(&mut runs, transaction.now.wall.saturating_sub(saved_ms));
        transaction.merge(runs);
        transaction.map.reset_versions();
        let removed = transaction.map.removed_bans(transaction.now).map(|(ban, age, ends)| {
            (
                ban.clone(),
                Duration::from_millis(age),
                restrictions.instant_at(ends, transaction.now.monotonic),
            )
        });
        restrictions.proxy.bans().restore_exemptions(removed);
    });
}

/// Deletes the file of saved client bans, app pauses and maintenance periods, once the node no longer belongs to the
/// cluster that they came from.
pub fn remove(dir: &Path) {
    if let Err(error) = blocking::remove_file(&dir.join(FILE)) {
        warn!(error = format!("{error:#}"), "failed to remove the saved bans, pauses and maintenance");
    }
}

/// Saves the bans, app pauses and maintenance settings to disk after each change, and a last time when `stop` is
/// cancelled.
pub async fn persist(
    restrictions: Arc<Restrictions>,
    dir: PathBuf,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let write = |saved: SavedRestrictions| {
        let dir = dir.clone();
        async { spawn_blocking(move || data_dir::replace_file(&dir, FILE, &saved.encode_to_vec())).await? }
    };
    persist_with(&restrictions, write, stop).await;
    Ok(())
}

/// Passes a copy of the bans, app pauses and maintenance settings to the function `write` after each change, and a last
/// time when `stop` is cancelled.
pub(crate) async fn persist_with<F: Future<Output = io::Result<()>>>(
    restrictions: &Arc<Restrictions>,
    write: impl Fn(SavedRestrictions) -> F,
    stop: CancellationToken,
) {
    let mut changes = restrictions.changes.subscribe();
    let (mut on_disk, concern) = (0, flotilla_proxy::Concern::default());
    loop {
        stop.run_until_cancelled(async { changes.wait_for(|changes| *changes != on_disk).await.is_ok() })
            .await;
        let (current, is_last, mut pause) = (*changes.borrow(), stop.is_cancelled(), RETRY_DELAY);
        if current != on_disk {
            let (saved, locked) = restrictions.transact(snapshot).await;
            let result = write(saved).await;
            match &result {
                Ok(()) => {
                    (on_disk, pause) = (current, (locked * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
                    concern.clear();
                }
                Err(error) => {
                    concern.raise(&format!(
                        "failed to save the bans, pauses and maintenance; they stay in effect: {error}"
                    ));
                }
            }
            restrictions.saved.send_replace(current);
        }
        if is_last {
            return;
        }
        stop.run_until_cancelled(sleep(pause)).await;
    }
}

/// Returns a snapshot of the client bans, app pauses and maintenance periods for saving to disk, and the time that it
/// took to create the snapshot.
fn snapshot(Transaction { map, now, .. }: &mut Transaction<'_>) -> (SavedRestrictions, Duration) {
    let started = Instant::now();
    let runs = map.missing(&VersionVector::new(), None, usize::MAX, now.monotonic);
    let runs = migration::restrictions::with_old_forms(runs);
    (SavedRestrictions { saved_ms: now.wall, runs }, started.elapsed())
}

/// Reloads the client bans, app pauses and maintenance settings from disk whenever the new process of a binary upgrade
/// saves them, until the future is dropped.
///
/// This runs in the old process, which is no longer a cluster member and so gets no updates from other nodes. While it
/// drains, it must still close the connections of banned clients, and forward its queued requests when a paused app
/// resumes.
///
/// `before_change` is called periodically, and also between reading an update and applying it.
pub async fn follow(restrictions: &Arc<Restrictions>, dir: &Path, mut before_change: impl AsyncFnMut()) -> ! {
    let mut loaded = None;
    loop {
        let dir = dir.to_owned();
        let read_if_changed = move || {
            let current =
                fs::metadata(dir.join(FILE)).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()));
            (current, if current == loaded { None } else { read(&dir) })
        };
        let (current, saved) = spawn_blocking(read_if_changed).await.unwrap_or((loaded, None));
        before_change().await;
        if let Some(saved) = saved {
            let restrictions = Arc::clone(restrictions);
            drop(spawn_blocking(move || restore(&restrictions, saved)).await);
        }
        loaded = current;
        sleep(FOLLOW_INTERVAL).await;
    }
}
