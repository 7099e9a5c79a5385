//! Tests the proposer, which batches commands into Raft log entries, against a real Raft instance and a real store.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_raft_store::{
    Change, Command, FsyncObserver, Identity, NodeId, ProposeError, ProposeOptions, Proposer, Rejection,
    Reply, RequestId, Store, StoreOptions, Timestamp, Transition, types::Raft,
};
use flotilla_spec::AppName;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::support::*;

/// A single-node cluster that counts the fsyncs of its log.
struct Node {
    raft: Raft,
    proposer: Proposer,
    network: Network,
    syncs: Arc<AtomicU64>,
    tasks: JoinSet<()>,
    _dir: TempDir,
}

async fn node() -> Node {
    let dir = tempfile::tempdir().unwrap();
    let syncs = Arc::new(AtomicU64::new(0));
    let count = syncs.clone();
    let on_fsync = FsyncObserver(Arc::new(move |_elapsed| {
        count.fetch_add(1, Ordering::Relaxed);
    }));
    let options = StoreOptions { on_fsync: Some(on_fsync), ..Default::default() };
    let opened = Store::create(dir.path(), &identity(), options).await.unwrap();
    let network = Network::default();
    let raft = start(opened, &network).await;
    let (proposer, task) = Proposer::new(raft.clone(), ProposeOptions::default());
    let mut tasks = JoinSet::new();
    tasks.spawn(task.run());
    Node { raft, proposer, network, syncs, tasks, _dir: dir }
}

async fn leader() -> Node {
    let node = node().await;
    become_leader(&node.raft).await;
    node
}

fn delete(app: usize) -> Command {
    let app = AppName::parse(&format!("app{app}")).unwrap();
    Command { request: None, time: Timestamp(1), change: Change::DeleteApp { app, if_version: None } }
}

#[tokio::test]
async fn a_node_that_is_not_the_leader_proposes_nothing() {
    let node = node().await;
    assert_eq!(node.proposer.propose(delete(1)).await, Err(ProposeError::NotLeader { leader: None }));
    assert_eq!(node.raft.metrics().borrow().last_log_index, None);
}

#[tokio::test]
async fn every_writer_gets_the_result_of_its_own_command() {
    let node = leader().await;
    let Identity { cluster, cluster_name, .. } = identity();
    let init = Change::InitCluster { id: cluster, name: cluster_name, member: member("n1") };
    let init = Command { request: None, time: Timestamp(1), change: init };
    assert_eq!(node.proposer.propose(init).await, Ok(Ok(Reply::Member { node: NodeId(1) })));

    let before = node.syncs.load(Ordering::Relaxed);
    let results = join_all((0..64).map(|app| node.proposer.propose(delete(app)))).await;
    for (app, result) in results.into_iter().enumerate() {
        let app = AppName::parse(&format!("app{app}")).unwrap();
        assert_eq!(result, Ok(Err(Rejection::NoSuchApp { app })));
    }
    let syncs = node.syncs.load(Ordering::Relaxed) - before;
    assert!(syncs <= 3, "64 writers took {syncs} syncs");
}

#[tokio::test]
async fn a_retry_with_the_same_request_id_gets_the_original_result() {
    let node = leader().await;
    let request = Some(RequestId { client: "cli".to_owned(), sequence: 1 });
    let Identity { cluster, cluster_name, .. } = identity();
    let init = Change::InitCluster { id: cluster, name: cluster_name, member: member("n1") };
    let init = Command { request, time: Timestamp(1), change: init };
    let first = node.proposer.propose(init.clone()).await;
    assert!(matches!(first, Ok(Ok(_))));
    assert_eq!(node.proposer.propose(init).await, first);
}

#[tokio::test]
async fn a_command_too_large_to_replicate_is_rejected() {
    let node = leader().await;
    let reason = "x".repeat(4 << 20);
    let transition = Transition::RollBack { app: AppName::parse("a").unwrap(), generation: 1.into(), reason };
    let command =
        Command { request: None, time: Timestamp(1), change: Change::Coordinate { term: 1, transition } };
    assert!(matches!(node.proposer.propose(command).await, Err(ProposeError::TooLarge { .. })));
}

#[tokio::test]
async fn proposing_after_raft_has_stopped_is_a_fatal_error() {
    let node = leader().await;
    node.raft.shutdown().await.unwrap();
    assert!(matches!(node.proposer.propose(delete(1)).await, Err(ProposeError::Fatal(_))));
}

#[tokio::test]
async fn a_write_without_a_quorum_has_an_unknown_outcome_and_the_next_one_fails_fast() {
    for millis in [500, 2_000, 8_000] {
        if check_write_without_quorum(Duration::from_millis(millis)).await {
            return;
        }
    }
    panic!("a write failed although the follower had just responded");
}

/// Returns `false` if a timeout expired while the quorum existed, which a stall of the machine can cause.
async fn check_write_without_quorum(quorum_timeout: Duration) -> bool {
    let mut node = leader().await;
    let dir = tempfile::tempdir().unwrap();
    let mut second = identity();
    second.node = 9.into();
    let opened = Store::create(dir.path(), &second, StoreOptions::default()).await.unwrap();
    let follower = start(opened, &node.network).await;
    // The follower must not start an election after a stall.
    follower.runtime_config().elect(false);
    node.raft.add_learner(second.node, openraft::BasicNode::new("here"), true).await.unwrap();
    node.raft.change_membership(BTreeSet::from([identity().node, second.node]), false).await.unwrap();

    let (proposer, task) = Proposer::new(follower.clone(), ProposeOptions::default());
    node.tasks.spawn(task.run());
    follower.wait(TIMEOUT).current_leader(identity().node, "knows the leader").await.unwrap();
    let leader = Some(identity().node);
    assert_eq!(proposer.propose(delete(1)).await, Err(ProposeError::NotLeader { leader }));

    let options = ProposeOptions { write_timeout: quorum_timeout * 6 / 5, quorum_timeout };
    let (proposer, task) = Proposer::new(node.raft.clone(), options);
    node.tasks.spawn(task.run());
    let with_quorum = proposer.propose(delete(1)).await;
    node.network.peers.lock().unwrap().remove(&second.node);
    follower.shutdown().await.unwrap();
    let without_quorum = proposer.propose(delete(1)).await;
    let was_in_time = with_quorum.is_ok() && without_quorum != Err(ProposeError::NoQuorum);
    if was_in_time {
        assert!(matches!(with_quorum, Ok(Err(_))));
        assert_eq!(without_quorum, Err(ProposeError::Unknown));
        assert_eq!(proposer.propose(delete(2)).await, Err(ProposeError::NoQuorum));
    }
    node.raft.shutdown().await.unwrap();
    was_in_time
}
