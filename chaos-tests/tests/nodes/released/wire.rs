//! What a node of today says to members of version 0.1, and what it makes of what they say, without their program.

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
use tokio::{net::TcpListener, task::JoinSet};

use super::{data, from_hex, text};
use crate::PROGRAM;

/// Code of gRPC for a call that the other side does not know.
const UNIMPLEMENTED: &str = "12";

/// A member that votes for whoever asks, takes all entries, and knows no call that came after version 0.1.
#[derive(Default)]
struct OldMember {
    taken: Mutex<Vec<Command>>,
    unknown: Mutex<BTreeSet<String>>,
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
                        calls.spawn(async move { drop(member.hear(request, respond).await) });
                    }
                });
            }
        });
        member
    }

    async fn hear(&self, request: Request<RecvStream>, mut to: SendResponse<Bytes>) -> Result<(), h2::Error> {
        let path = request.uri().path().to_owned();
        let (mut body, mut message) = (request.into_body(), BytesMut::new());
        while let Some(some) = body.data().await {
            let some = some?;
            body.flow_control().release_capacity(some.len())?;
            message.extend(some);
        }
        let head = Response::builder().header("content-type", "application/grpc");
        // A message begins with a byte for its compression, and four for its length.
        let Some(answer) = self.answer(&path, message.get(5..).unwrap_or_default()) else {
            self.unknown.lock().unwrap().insert(path);
            to.send_response(head.header("grpc-status", UNIMPLEMENTED).body(()).unwrap(), true)?;
            return Ok(());
        };
        let mut stream = to.send_response(head.body(()).unwrap(), false)?;
        let mut framed = BytesMut::new();
        framed.put_u8(0);
        framed.put_u32(u32::try_from(answer.len()).unwrap());
        framed.extend(answer);
        stream.send_data(framed.freeze(), false)?;
        stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from(0))]))
    }

    /// `None` if version 0.1 does not know the call, or this test has no answer to it.
    fn answer(&self, path: &str, message: &[u8]) -> Option<Vec<u8>> {
        match path.strip_prefix("/flotilla.v1.Peer/")? {
            "Vote" => {
                let request = v1::VoteRequest::decode(message).unwrap();
                let reply = v1::VoteReply { vote: request.vote, granted: true, last_log_id: None };
                Some(reply.encode_to_vec())
            }
            "AppendEntries" => {
                let request = v1::AppendEntriesRequest::decode(message).unwrap();
                let mut taken = self.taken.lock().unwrap();
                for entry in request.entries {
                    if let EntryPayload::Normal(batch) = decode_entry(&entry).unwrap().payload {
                        taken.extend(batch.0);
                    }
                }
                let result = Some(v1::append_entries_reply::Result::Success(true));
                Some(v1::AppendEntriesReply { result }.encode_to_vec())
            }
            _ => None,
        }
    }
}

/// What the upgraded node says of itself.
fn announced(taken: &[Command]) -> Option<&Member> {
    taken.iter().find_map(|command| match &command.change {
        Change::UpdateMember { member, .. } => Some(member),
        _ => None,
    })
}

/// A fleet with a member of version 0.1, for [`Fleet::check_supported`].
fn fleet_of_0_1(taken: &[Command]) -> Fleet {
    let announced = announced(taken).expect("n1 says that it is upgraded").clone();
    let member = Member { binary_version: "0.1.0".to_owned(), ..announced };
    let change = Change::InitCluster { id: ClusterId("1".to_owned()), name: String::new(), member };
    let mut fleet = Fleet::default();
    fleet.apply(1, &Command { request: None, time: Timestamp(1), change }).unwrap();
    fleet
}

/// The data of version 0.1, opened by one node, whose former companions are still of that version.
#[tokio::test]
async fn members_of_0_1_elect_a_node_of_today_and_hear_nothing_that_they_do_not_know() {
    if !network::is_own("ip link set lo up") {
        return;
    }
    let mut tasks = JoinSet::new();
    let old = [2, 3].map(|number| OldMember::start(Ipv4Addr::new(127, 0, 0, number), &mut tasks));
    let mut fleet = data::prepare("0.1");
    fleet.node_mut(0).start().await;
    eventually("the node leads", SOON, async || {
        let status = fleet.node(0).status().await.map_err(|err| err.to_string())?;
        if status.leader_name == "n1" { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    eventually("the others hear that the node is upgraded", SOON, async || {
        let heard = old.iter().all(|member| announced(&member.taken.lock().unwrap()).is_some());
        if heard { Ok(()) } else { Err("no new record of n1".to_owned()) }
    })
    .await;
    let app = |more: &str| spec::app("more", "9100", &["127.0.0.1:3001"], more);
    let apply = async |spec: String| {
        let file = fleet.file("more.toml", &spec);
        fleet.cli_at(0, ["app", "apply", "--no-wait", "-f", &file]).await
    };
    apply(app("")).await.exits(0);
    let refusal =
        "n2 runs 0.1.0 and n3 runs 0.1.0, which do not know `timeouts.stream_idle`: upgrade them first";
    apply(app("timeouts = { stream_idle = \"5m\" }")).await.exits(1).says(refusal);
    for member in old {
        let taken = member.taken.lock().unwrap();
        let before = fleet_of_0_1(&taken);
        let applied = taken.iter().any(|command| matches!(command.change, Change::ApplyApps { .. }));
        assert!(applied, "{taken:?}");
        for command in &*taken {
            before.check_supported(&command.change).unwrap();
        }
        // The node asks them things that they do not know, and goes on without an answer.
        assert!(!member.unknown.lock().unwrap().is_empty());
    }
}

/// A line has a message of a leader of version 0.1, and the answer of a follower of that version.
#[tokio::test]
async fn a_node_of_today_follows_a_leader_of_0_1() {
    if !network::is_own("ip link set lo up") {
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
    for line in text("0.1/follower/appends.txt").lines() {
        let (asked, answered) = line.split_once(' ').unwrap();
        let request = v1::AppendEntriesRequest::decode(&*from_hex(asked)).unwrap();
        // It refuses while it opens its store.
        let reply = eventually("the node answers its leader", SOON, async || {
            let answer = leader.clone().append_entries(request.clone()).await;
            answer.map_err(|status| status.message().to_owned())
        });
        let then = v1::AppendEntriesReply::decode(&*from_hex(answered)).unwrap();
        assert_eq!(reply.await.into_inner(), then, "{request:?}");
    }
    for (command, said) in
        [("app history web", "web-history"), ("app history mail", "mail-history"), ("events", "events")]
    {
        let then: Value = serde_json::from_str(&text(&format!("0.1/follower/{said}.json"))).unwrap();
        eventually(&format!("`{command}` says what it said"), SOON, async || {
            let now = fleet.cli(command.split(' ').chain(["-o", "json"])).await.exits(0).json();
            data::keeps(&then, &now, command)
        })
        .await;
    }
}
