//! Aggregates the traffic history of apps across all nodes.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::{TrafficHistoryReply, TrafficHistoryRequest, TrafficReply, WatchTrafficRequest};
use flotilla_raft_store::{GenerationId, NodeId, Rejection};
use flotilla_spec::AppName;
use futures_util::{Stream, future::join_all};
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use super::{fleet, forward};
use crate::{
    api::context::NodeContext,
    error::{ApiError, rejected},
    host::clock,
    raft::{peer::channel::PeerChannel, replica::Replica},
    security::teams::Visibility,
    telemetry::traffic_history::{
        Resolution, STEP_MS, Selection, Steps, current_step, merge, steps_to_pb, sum_nodes,
    },
};

/// How long this node waits for a peer's traffic history while it serves an API request. After that, it responds
/// without that peer's data.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// Allowance for clock skew between nodes: how much later than on this node the same traffic sampling interval may end
/// on another node.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_millis(500);

struct TrafficWatch {
    shared: NodeContext,
    replica: Arc<Replica>,
    request: Request<WatchTrafficRequest>,
    is_first: bool,
}

/// Returns the traffic history of this node alone, for the apps that the API caller may see.
pub(super) fn local(shared: &NodeContext, request: &Request<WatchTrafficRequest>) -> TrafficReply {
    let (fleet, visibility) = (shared.fleet().unwrap_or_default(), Visibility::of_request(request));
    let is_visible =
        |app: &AppName, generation: GenerationId| visibility.shows_entry(&fleet, app.as_str(), generation.0);
    shared.traffic.steps_after(request.get_ref().after, is_visible)
}

/// The traffic history of this node alone, with latency histograms, for the apps that the caller may see.
pub(super) fn local_history(
    shared: &NodeContext,
    request: &Request<TrafficHistoryRequest>,
) -> TrafficHistoryReply {
    let (fleet, visibility) = (shared.fleet().unwrap_or_default(), Visibility::of_request(request));
    let is_visible =
        |app: &AppName, generation: GenerationId| visibility.shows_entry(&fleet, app.as_str(), generation.0);
    let selection = match (AppName::parse(&request.get_ref().app), visibility.team()) {
        (Ok(app), _) => Selection::App(app),
        (Err(_), Some(_)) => Selection::Team,
        (Err(_), None) => Selection::All,
    };
    let points = shared.traffic.series(resolution(request.get_ref()), &selection, is_visible);
    TrafficHistoryReply { points, ..TrafficHistoryReply::default() }
}

/// Sums the traffic history of the selected nodes. A node that does not respond in time is reported as missing.
pub(super) async fn history(
    shared: &NodeContext,
    request: Request<TrafficHistoryRequest>,
) -> Result<TrafficHistoryReply, Status> {
    let replica = shared.replica()?;
    let fleet = replica.fleet();
    let request = forward::mark(request);
    let TrafficHistoryRequest { app, node, recent: _ } = request.get_ref();
    if !app.is_empty() {
        let name = AppName::parse(app).map_err(|err| Status::invalid_argument(err.to_string()))?;
        if !fleet.apps.contains_key(&name) || !Visibility::of_request(&request).shows_app(&fleet, app) {
            return Err(rejected(&Rejection::NoSuchApp { app: name }));
        }
    }
    // The newest step may not have ended on every node yet.
    let until_ms = clock::now().0.saturating_sub(CLOCK_SKEW_ALLOWANCE.as_millis().try_into().unwrap_or(0));
    let query = async |id: NodeId| {
        if id == replica.me() {
            return Some(local_history(shared, &request));
        }
        let mut client = fleet::client(replica.peers.channel(id, PeerChannel::Forwarded).ok()?);
        let response =
            timeout(PEER_TIMEOUT, client.get_traffic_history(fleet::clone_request(&request))).await;
        Some(response.ok()?.ok()?.into_inner())
    };
    let mut queries = Vec::new();
    for (id, member) in fleet.current_members().filter(|(_, member)| node.is_empty() || member.name == *node)
    {
        let (name, reply) = (member.name.clone(), query(id));
        queries.push(async move { (name, reply.await.unwrap_or_default().points) });
    }
    if queries.is_empty() {
        return Err(ApiError::NoSuchNode(node.clone()).into());
    }
    let by_node = join_all(queries).await.into_iter().collect();
    Ok(sum_nodes(resolution(request.get_ref()), until_ms, &by_node))
}

fn resolution(request: &TrafficHistoryRequest) -> Resolution {
    if request.recent { Resolution::FiveSeconds } else { Resolution::Minute }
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
        let others = fleet.current_members().filter(|(node, _)| *node != self.replica.me());
        let response =
            join_all(others.map(async |(node, member)| (&member.name, self.query_peer(node).await))).await;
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
