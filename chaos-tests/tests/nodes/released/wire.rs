//! Peer protocol compatibility between a current node and members of version 0.1, tested without the 0.1 binary.

use std::{
    collections::BTreeSet,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use flotilla_api::v1::{self, peer_client::PeerClient};
use flotilla_chaos_tests::{
    network,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use flotilla_raft_store::{Change, ClusterId, Command, Fleet, Member, Timestamp, codec::raft::decode_entry};
use h2::{
    RecvStream,
    server::{SendResponse, handshake},
};
use http::{HeaderMap, HeaderValue, Request, Response};
use openraft::EntryPayload;
use prost::Message;
use serde_json::Value;
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::{data, from_hex, read_fixture};
use crate::PROGRAM;

/// The gRPC status code for an unknown method.
const UNIMPLEMENTED: &str = "12";

/// A fake member that grants every vote, accepts all entries, reports to the leader, and implements no RPC added after
/// version 0.1.
#[derive(Default)]
struct OldMember {
    received: Mutex<Vec<Command>>,
    unknown_rpcs: Mutex<BTreeSet<String>>,
    /// The cluster id, sender and receiver of the last AppendEntries request.
    last_append: watch::Sender<v1::Envelope>,
}

impl OldMember {
    fn start(address: Ipv4Addr, tasks: &mut JoinSet<()>) -> Arc<Self> {
        let member = Arc::new(Self::default());
        let served = member.clone();
        tasks.spawn(async move {
            let listener = TcpListener::bind((address, 7400)).await.unwrap();
            let mut sessions = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let member = served.clone();
                sessions.spawn(async move {
                    let mut calls = JoinSet::new();
                    let Ok(mut connection) = handshake(stream).await else { return };
                    while let Some(Ok((request, respond))) = connection.accept().await {
                        let member = member.clone();
                        calls.spawn(async move { drop(member.handle(request, respond).await) });
                    }
                });
            }
        });
        tasks.spawn(Self::report(member.last_append.subscribe()));
        member
    }

    /// Sends the fake cluster member's status report to the leader after each AppendEntries request. A leader that gets
    /// no reports assumes that it has lost its quorum.
    async fn report(mut appends: watch::Receiver<v1::Envelope>) {
        let endpoint = tonic::transport::Endpoint::from_static("http://127.0.0.1:7400");
        let (mut leader, mut sequence) = (PeerClient::new(endpoint.connect_lazy()), 0);
        while appends.changed().await.is_ok() {
            let v1::Envelope { cluster_id, from, to } = appends.borrow_and_update().clone();
            let envelope = Some(v1::Envelope { cluster_id, from: to, to: from });
            sequence += 1;
            let report = v1::NodeReport { envelope, sequence, incarnation: 1, ..v1::NodeReport::default() };
            let _retried_after_the_next_append = leader.report(report).await;
        }
    }

    async fn handle(
        &self,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) -> Result<(), h2::Error> {
        let path = request.uri().path().to_owned();
        let (mut body, mut message) = (request.into_body(), BytesMut::new());
        while let Some(chunk) = body.data().await {
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            message.extend(chunk);
        }
        let head = Response::builder().header("content-type", "application/grpc");
        // A message begins with a byte for its compression, and four for its length.
        let Some(response) = self.reply_to(&path, message.get(5..).unwrap_or_default()) else {
            self.unknown_rpcs.lock().unwrap().insert(path);
            respond.send_response(head.header("grpc-status", UNIMPLEMENTED).body(()).unwrap(), true)?;
            return Ok(());
        };
        let mut stream = respond.send_response(head.body(()).unwrap(), false)?;
        let mut framed = BytesMut::new();
        framed.put_u8(0);
        framed.put_u32(u32::try_from(response.len()).unwrap());
        framed.extend(response);
        stream.send_data(framed.freeze(), false)?;
        stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from(0))]))
    }

    /// Returns the reply to an RPC from a fake cluster member that imitates Flotilla 0.1, or `None` if that version
    /// does not have the RPC or the fake does not implement it.
    fn reply_to(&self, path: &str, message: &[u8]) -> Option<Vec<u8>> {
        match path.strip_prefix("/flotilla.v1.Peer/")? {
            "Vote" => {
                let request = v1::VoteRequest::decode(message).unwrap();
                let reply = v1::VoteReply { vote: request.vote, granted: true, last_log_id: None };
                Some(reply.encode_to_vec())
            }
            "AppendEntries" => {
                let request = v1::AppendEntriesRequest::decode(message).unwrap();
                self.last_append.send_replace(request.envelope.unwrap());
                let mut received = self.received.lock().unwrap();
                for entry in request.entries {
                    if let EntryPayload::Normal(batch) = decode_entry(&entry).unwrap().payload {
                        received.extend(batch.0);
                    }
                }
                let result = Some(v1::append_entries_reply::Result::Success(true));
                Some(v1::AppendEntriesReply { result }.encode_to_vec())
            }
            _ => None,
        }
    }
}

/// Returns the member record from the first `UpdateMember` command in `received`, the Raft commands that the test has
/// received from the upgraded node. A node sends this command to update its own entry in the cluster membership.
fn announced_member(received: &[Command]) -> Option<&Member> {
    received.iter().find_map(|command| match &command.change {
        Change::UpdateMember { member, .. } => Some(member),
        _ => None,
    })
}

/// Returns a fleet state whose only member runs version 0.1, so that [`Fleet::check_supported`] can be used to test
/// which changes version 0.1 supports.
fn fleet_of_0_1(received: &[Command]) -> Fleet {
    let announced = announced_member(received).expect("n1 has announced its upgrade").clone();
    let member = Member { binary_version: "0.1.0".to_owned(), ..announced };
    let change = Change::InitCluster { id: ClusterId("1".to_owned()), name: String::new(), member };
    let mut fleet = Fleet::default();
    fleet.apply(1, &Command { request: None, time: Timestamp(1), change }).unwrap();
    fleet
}

/// Tests that cluster members running version 0.1 elect a node running the current version as leader, and that this
/// leader sends them only log entries that version 0.1 supports. The new leader starts on a data directory written by
/// version 0.1.
#[tokio::test]
#[ignore = "long scenario"]
async fn members_of_0_1_elect_a_current_node_and_receive_no_unsupported_entries() {
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let mut tasks = JoinSet::new();
    let old = [2, 3].map(|number| OldMember::start(Ipv4Addr::new(127, 0, 0, number), &mut tasks));
    let mut fleet = data::prepare("0.1");
    fleet.node_mut(0).start().await;
    eventually("the node is the leader", SOON, async || {
        let status = fleet.node(0).status().await.map_err(|err| err.to_string())?;
        if status.leader_name == "n1" { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    eventually("the other members receive the updated member record", SOON, async || {
        let all_received =
            old.iter().all(|member| announced_member(&member.received.lock().unwrap()).is_some());
        if all_received { Ok(()) } else { Err("no new record of n1".to_owned()) }
    })
    .await;
    let app = |extra: &str| spec::app("more", "\"http:9100\"", &["127.0.0.1:3001"], extra);
    let apply = async |spec: String| {
        let file = fleet.file("more.toml", &spec);
        fleet.cli_at(0, ["app", "apply", "--no-wait", "-f", &file]).await
    };
    apply(app("")).await.assert_exit(0);
    let expected_error =
        "n2 runs 0.1.0 and n3 runs 0.1.0, which do not support `timeouts.stream_idle`: upgrade them first";
    apply(app("timeouts = { stream_idle = \"5m\" }")).await.assert_exit(1).assert_contains(expected_error);
    for member in old {
        let received = member.received.lock().unwrap();
        let before = fleet_of_0_1(&received);
        let applied = received.iter().any(|command| matches!(command.change, Change::ApplyApps { .. }));
        assert!(applied, "{received:?}");
        for command in &*received {
            before.check_supported(&command.change).unwrap();
        }
        // The node calls RPCs that the old members do not implement, and continues without a result.
        assert!(!member.unknown_rpcs.lock().unwrap().is_empty());
    }
}

/// Tests that a current node can follow a Raft leader of version 0.1. Each line of the fixture has a request from a 0.1
/// leader and the reply of a 0.1 follower.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_current_node_follows_a_leader_of_0_1() {
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let mut fleet = TestFleet::empty(PROGRAM);
    data::unpack("0.1/follower/data.tar.gz", fleet.directory());
    let data_dir = Some(fleet.directory().join("n3"));
    let node = fleet.prepare(NodeSettings { region: "fra".to_owned(), data_dir, ..NodeSettings::default() });
    fleet.node_mut(node).rename("n3");
    fleet.node_mut(node).move_to(Ipv4Addr::new(127, 0, 0, 3));
    fleet.node_mut(node).start().await;
    let endpoint = tonic::transport::Endpoint::from_static("http://127.0.0.3:7400");
    let leader = PeerClient::new(endpoint.connect().await.unwrap());
    for line in read_fixture("0.1/follower/appends.txt").lines() {
        let (request_hex, reply_hex) = line.split_once(' ').unwrap();
        let request = v1::AppendEntriesRequest::decode(&*from_hex(request_hex)).unwrap();
        // The node rejects requests while it opens its store.
        let reply = eventually("the node replies to the leader", SOON, async || {
            let response = leader.clone().append_entries(request.clone()).await;
            response.map_err(|status| status.message().to_owned())
        });
        let expected = v1::AppendEntriesReply::decode(&*from_hex(reply_hex)).unwrap();
        assert_eq!(reply.await.into_inner(), expected, "{request:?}");
    }
    for (command, fixture) in
        [("app history web", "web-history"), ("app history mail", "mail-history"), ("events", "events")]
    {
        let expected: Value =
            serde_json::from_str(&read_fixture(&format!("0.1/follower/{fixture}.json"))).unwrap();
        eventually(&format!("the output of `{command}` matches version 0.1"), SOON, async || {
            let current = fleet.cli(command.split(' ').chain(["-o", "json"])).await.assert_exit(0).json();
            data::check_preserved(&expected, &current, command)
        })
        .await;
    }
}
