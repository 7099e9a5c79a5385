//! Tests the Raft store's handling of its data directory and disk: node identity, locking, free space, and a full disk.

#![allow(clippy::print_stdout, reason = "tests may print")]

use std::{path::Path, process::Command, time::Duration};

use flotilla_raft_store::{
    Change, ClusterId, Command as Written, FsyncObserver, NodeId, OpenError, RECOVERY_INDEX_GAP, Store,
    StoreOptions, Timestamp,
};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};

use crate::support::*;

#[tokio::test]
async fn an_empty_directory_has_no_identity_and_does_not_open() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(Store::read_identity(dir.path()).unwrap(), None);
    assert_eq!(Store::read_identity(&dir.path().join("absent")).unwrap(), None);
    assert!(matches!(open(dir.path()).await, Err(OpenError::Absent { .. })));
}

#[tokio::test]
async fn a_store_can_be_created_only_once() {
    let dir = tempfile::tempdir().unwrap();
    close(create(&dir.path().join("new/deep")).await).await;
    assert_eq!(Store::read_identity(&dir.path().join("new/deep")).unwrap(), Some(identity()));
    let again = Store::create(&dir.path().join("new/deep"), &identity(), StoreOptions::default()).await;
    assert!(matches!(again, Err(OpenError::Exists { .. })));
}

#[tokio::test]
async fn a_directory_of_another_cluster_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    close(create(dir.path()).await).await;
    let expected = ClusterId("another".to_owned());
    let options = StoreOptions { cluster: Some(expected.clone()), ..Default::default() };
    match Store::open(dir.path(), options).await.map(drop) {
        Err(OpenError::OtherCluster { found, expected: wanted }) => {
            assert_eq!((found, wanted), (identity().cluster, expected));
        }
        other => panic!("{other:?}"),
    }
    let options = StoreOptions { cluster: Some(identity().cluster), ..Default::default() };
    Store::open(dir.path(), options).await.unwrap();
}

#[tokio::test]
async fn a_store_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let opened = create(dir.path()).await;
    let second = open(dir.path()).await.map(drop);
    assert!(matches!(second, Err(OpenError::Locked { pid: Some(pid), .. }) if pid == std::process::id()));
    assert_eq!(Store::read_identity(dir.path()).unwrap(), Some(identity()), "readable without the lock");
    close(opened).await;
    open(dir.path()).await.unwrap();
}

#[tokio::test]
async fn the_free_space_check_uses_the_configured_minimum() {
    let dir = tempfile::tempdir().unwrap();
    let opened = create(dir.path()).await;
    let free = opened.status.free_bytes().unwrap();
    close(opened).await;
    for (min, expected) in [(0, true), (free * 2, false)] {
        let options = StoreOptions { free_space_min_bytes: min, ..Default::default() };
        let opened = Store::open(dir.path(), options).await.unwrap();
        assert_eq!(opened.status.has_free_space(), expected);
        close(opened).await;
    }
}

#[tokio::test]
async fn each_append_is_one_observed_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (sender, syncs) = std::sync::mpsc::channel::<Duration>();
    let observer = FsyncObserver(std::sync::Arc::new(move |elapsed| sender.send(elapsed).unwrap()));
    let options = StoreOptions { on_fsync: Some(observer), ..Default::default() };
    let mut opened = Store::create(dir.path(), &identity(), options).await.unwrap();
    append(&mut opened.log, 0..64).await;
    append(&mut opened.log, 64..65).await;
    close(opened).await;
    assert_eq!(syncs.iter().count(), 2);
}

/// A 24 MiB tmpfs that is unmounted on drop.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    /// Mounts a small tmpfs for the test. Returns `None` without permission to mount.
    fn mount() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=24m", "tmpfs"])
            .arg(dir.path())
            .output()
            .is_ok_and(|output| output.status.success());
        // Dropping the guard unmounts, so it must not exist unless the mount has succeeded.
        if mounted { Some(Self(dir)) } else { None }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(self.0.path()).status();
        assert!(unmounted.is_ok_and(|status| status.success()));
    }
}

#[tokio::test]
async fn a_full_disk_stops_the_store_and_loses_nothing() {
    let Some(disk) = SmallDisk::mount() else {
        flotilla_panics::skip("needs root, to mount a small disk");
        return;
    };
    let dir = disk.0.path().join("store");
    let mut opened = create(&dir).await;
    append(&mut opened.log, 0..20).await;
    opened.log.save_vote(&vote(2)).await.unwrap();
    let mut acked = 19;
    let poisoned = opened.status.poisoned();
    let filler = disk.0.path().join("filler");
    fill(&filler, 0);
    assert!(!opened.status.has_free_space(), "the soft limit is reached first");
    while poisoned.borrow().is_none() {
        match opened.log.blocking_append([entry_with_size(acked + 1, 300_000)]).await {
            Ok(()) => acked += 1,
            Err(_) => assert!(poisoned.borrow().is_some()),
        }
        assert!(acked < 200, "the disk never filled up");
    }
    opened.log.blocking_append([entry(acked + 1)]).await.unwrap_err();
    opened.log.save_vote(&vote(3)).await.unwrap_err();
    close(opened).await;

    // The disk is still full: opening fails, but the store is not reported as lost.
    assert!(matches!(open(&dir).await.map(drop), Err(OpenError::NoSpace { .. })));

    std::fs::remove_file(filler).unwrap();
    let mut opened = open(&dir).await.unwrap();
    let last = opened.log.get_log_state().await.unwrap().last_log_id.unwrap().index;
    assert!(last >= acked, "{acked} was acknowledged, {last} is the last");
    let entries = openraft::RaftLogReader::try_get_log_entries(&mut opened.log, 0..20).await.unwrap();
    assert_eq!(entries, (0..20).map(entry).collect::<Vec<_>>());
    let vote_now = opened.log.read_vote().await.unwrap().unwrap();
    assert!(vote_now == vote(2) || vote_now == vote(3));
    append(&mut opened.log, last + 1..last + 5).await;
}

/// Fills the test disk until only `leave` bytes are free.
fn fill(path: &Path, leave: u64) {
    use std::io::Write;
    let mut file = std::fs::File::create(path).unwrap();
    while file.write_all(&[1; 4_096]).is_ok() {}
    let len = file.metadata().unwrap().len();
    file.set_len(len.saturating_sub(leave)).unwrap();
}

/// Checks that when only one of three Raft voters survives, disaster recovery keeps that voter's entire log. This
/// includes a last entry that the survivor does not know to be committed, because the old leader may already have
/// reported it as successful.
#[tokio::test]
async fn a_survivor_recovers_the_cluster_with_its_entire_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = create(dir.path()).await;
    let (id, name) = (identity().cluster, "berlin".to_owned());
    let member = |name| flotilla_raft_store::Member { binary_version: "0.3.0".to_owned(), ..member(name) };
    let changes = [
        Change::InitCluster { id: id.clone(), name, member: member("n1") },
        Change::AddMember { member: member("n2") },
        Change::AddMember { member: member("n7") },
        Change::AddMember { member: member("n8") },
    ];
    let entry =
        |(index, change)| normal(index, vec![Written { request: None, time: Timestamp(index), change }]);
    // A member's ID is the index of its log entry, so `n7` has ID 7.
    let at = [0, 1, 7, 8];
    let filled = (2..7).map(|index| normal(index, Vec::new()));
    let mut entries: Vec<_> = at.into_iter().zip(changes).map(entry).chain(filled).collect();
    entries.sort_by_key(|entry| entry.log_id.index);
    opened.log.blocking_append(entries.clone()).await.unwrap();
    opened.log.save_vote(&vote(5)).await.unwrap();
    opened.log.save_committed(Some(log_id(7))).await.unwrap();
    entries.pop();
    opened.state_machine.apply(entries).await.unwrap();
    close(opened).await;

    let (new, address) = (ClusterId("new".to_owned()), "127.0.0.1:7400");
    let recovered = Store::recover(
        dir.path(),
        StoreOptions::default(),
        new.clone(),
        address,
        Timestamp(99),
        Timestamp(5_000),
    )
    .await
    .unwrap();
    assert_eq!((&recovered.cluster, recovered.node), (&new, identity().node));
    assert_eq!(Store::read_identity(dir.path()).unwrap(), Some(recovered));

    for time in ["first", "second"] {
        let opened = open(dir.path()).await.unwrap();
        assert!(opened.has_led, "the node starts an election immediately");
        let fleet = opened.fleet.clone();
        let (network, status) = (Network::default(), opened.status.clone());
        let raft = start(opened, &network).await;
        raft.wait(TIMEOUT)
            .state(openraft::ServerState::Leader, "the only voter becomes leader")
            .await
            .unwrap();
        let index = raft.metrics().borrow().last_log_index.unwrap();
        assert!(index > RECOVERY_INDEX_GAP && index < RECOVERY_INDEX_GAP + 20, "{index}");
        let fleet = fleet.borrow().clone();
        assert_eq!((&fleet.cluster.id, &fleet.cluster.formerly[..]), (&new, &[id.clone()][..]), "{time}");
        let remaining: Vec<_> = fleet.members.keys().filter(|node| fleet.member(**node).is_ok()).collect();
        assert_eq!(remaining, [&NodeId(7)]);
        // The node was down for a while, which the cluster's clock has not counted.
        assert_eq!(
            (fleet.time, fleet.recovery.last.map(|last| last.time)),
            (Timestamp(99), Some(Timestamp(5_000)))
        );
        // The uncommitted entry was applied too: that node became a member before it was removed.
        assert!(fleet.members.contains_key(&NodeId(8)));
        raft.shutdown().await.unwrap();
        drop((raft, network));
        tokio::time::timeout(Duration::from_secs(10), status.closed()).await.unwrap();
    }
    assert!(dir.path().join("lost-1/node.a").exists(), "the old store is kept");
}
