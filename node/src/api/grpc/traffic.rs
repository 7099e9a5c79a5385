//! Aggregates the traffic history of apps across all nodes.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::{TrafficReply, WatchTrafficRequest};
use flotilla_raft_store::{Availability, NodeId};
use futures_util::{Stream, future::join_all};
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use super::{fleet, forward};
use crate::{
    api::context::NodeContext,
    host::clock,
    raft::{peer::channel::PeerChannel, replica::Replica},
    security::teams::Visibility,
    telemetry::traffic_history::{STEP_MS, Steps, current_step, merge, steps_to_pb},
};

/// How long a peer may take to send its traffic history. After that, the reply is sent without that peer's traffic.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// How much later a traffic sampling interval may end on another node because of clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_millis(500);

struct TrafficWatch {
    shared: NodeContext,
    replica: Arc<Replica>,
    request: Request<WatchTrafficRequest>,
    is_first: bool,
}

/// The traffic of this node alone, for the apps that the caller may see.
pub(super) fn local(shared: &NodeContext, request: &Request<WatchTrafficRequest>) -> TrafficReply {
    let (fleet, visibility) = (shared.fleet().unwrap_or_default(), Visibility::of_request(request));
    let mut reply = shared.traffic.steps_after(request.get_ref().after);
    reply.apps.retain(|traffic| visibility.shows_app(&fleet, &traffic.app));
    reply
}

pub(super) fn aggregate(
    shared: &NodeContext,
    replica: &Arc<Replica>,
    request: Request<WatchTrafficRequest>,
) -> impl Stream<Item = Result<TrafficReply, Status>> + Send + use<> {
    let watch = TrafficWatch {
        shared: shared.clone(),
        replica: replica.clone(),
        request: forward::mark(request),
        is_first: true,
    };
    futures_util::stream::unfold(Some(watch), async |watch| {
        let mut watch = watch?;
        if !std::mem::take(&mut watch.is_first) {
            let (_, remaining) = current_step(clock::now().0);
            sleep(remaining + CLOCK_SKEW_ALLOWANCE).await;
        }
        let reply = watch.collect().await;
        watch.request.get_mut().after = reply.index;
        let follow = watch.request.get_ref().follow;
        Some((Ok(reply), follow.then_some(watch)))
    })
}

impl TrafficWatch {
    /// Sums the traffic statistics of all nodes, for the sampling intervals that have ended since the last reply to the
    /// watching API client.
    async fn collect(&self) -> TrafficReply {
        let after = self.request.get_ref().after;
        let local_reply = local(&self.shared, &self.request);
        let fleet = self.replica.fleet();
        let others = fleet.members.iter().filter(|(node, member)| {
            member.availability != Availability::Left && **node != self.replica.me()
        });
        let response =
            join_all(others.map(async |(node, member)| (&member.name, self.query_peer(*node).await))).await;
        let mut steps = Steps::new();
        merge(&mut steps, &local_reply.apps);
        let mut silent = Vec::new();
        for (name, response) in response {
            match response {
                Some(response) => merge(&mut steps, &response.apps),
                None => silent.push(name.clone()),
            }
        }
        // A node whose clock is ahead may already report the next step.
        steps.retain(|step, _| (after + 1..=local_reply.index).contains(step));
        TrafficReply {
            index: local_reply.index.max(after),
            step_ms: STEP_MS,
            apps: steps_to_pb(&steps, false),
            silent,
        }
    }

    async fn query_peer(&self, node: NodeId) -> Option<TrafficReply> {
        let response = async {
            let channel = self.replica.peers.channel(node, PeerChannel::Forwarded).ok()?;
            let request = fleet::clone_request(&self.request);
            fleet::client(channel).watch_traffic(request).await.ok()?.into_inner().message().await.ok()?
        };
        timeout(PEER_TIMEOUT, response).await.ok()?
    }
}
