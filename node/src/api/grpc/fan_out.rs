//! Fans out requests that each node handles for itself. The node that receives the request forwards it to all others,
//! and streams their responses as they arrive.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::{DumpRequest, NodeDump, NodeSurvey, SurveyRequest, fleet_client::FleetClient};
use flotilla_raft_store::{Availability, Member, NodeId};
use futures_util::{
    Stream, StreamExt as _,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use tokio::time::{Instant, timeout};
use tonic::{Request, Status, Streaming, transport::Channel};

use super::{fleet, forward};
use crate::{
    api::{context::NodeContext, diagnostics},
    error::ApiError,
    host::clock,
    raft::{peer::channel::PeerChannel, replica::Replica},
    security::teams::Visibility,
};

/// Timeout for another node to send its diagnostics. Collecting its files for a bug report has a separate timeout.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);
const DUMP_TIMEOUT: Duration = Duration::from_secs(20);

/// One node's response to a fanned-out request, or the reason why the node did not respond.
pub(super) trait NodeResponse: Sized + Send + 'static {
    type Request: Clone + Send + Sync + 'static;
    const TIMEOUT: Duration;

    fn unavailable(node: String, reason: String) -> Self;
    fn local(shared: NodeContext, request: &Request<Self::Request>) -> BoxFuture<'static, Self>;
    fn send(
        client: FleetClient<Channel>,
        request: Request<Self::Request>,
    ) -> BoxFuture<'static, Result<Streaming<Self>, Status>>;
    /// Adds timing data to another node's response: the local time at which the request was sent, and the round-trip
    /// time.
    fn with_timing(self, sent_ms: u64, round_trip: Duration) -> Self;
}

impl NodeResponse for NodeSurvey {
    type Request = SurveyRequest;
    const TIMEOUT: Duration = SURVEY_TIMEOUT;

    fn unavailable(node: String, silent: String) -> Self {
        Self { node, silent, ..Self::default() }
    }

    fn local(shared: NodeContext, request: &Request<SurveyRequest>) -> BoxFuture<'static, Self> {
        Box::pin(diagnostics::collect(shared, Visibility::of_request(request), request.get_ref().clone()))
    }

    fn send(
        mut client: FleetClient<Channel>,
        request: Request<SurveyRequest>,
    ) -> BoxFuture<'static, Result<Streaming<Self>, Status>> {
        Box::pin(async move { Ok(client.survey(request).await?.into_inner()) })
    }

    /// Estimates how far a peer's clock is ahead of this node's, from the timestamp in the peer's response. The peer is
    /// assumed to have read its clock halfway through the round trip, so the error is at most half of `round_trip`.
    fn with_timing(self, sent_ms: u64, round_trip: Duration) -> Self {
        let half = u64::try_from(round_trip.as_millis()).unwrap_or(u64::MAX).div_ceil(2);
        let ahead = i128::from(self.time_ms) - i128::from(sent_ms.saturating_add(half));
        let clock_ahead_ms = i64::try_from(ahead).unwrap_or(i64::MAX);
        Self { clock_ahead_ms, clock_error_ms: half, ..self }
    }
}

impl NodeResponse for NodeDump {
    type Request = DumpRequest;
    const TIMEOUT: Duration = DUMP_TIMEOUT;

    fn unavailable(node: String, silent: String) -> Self {
        Self { node, silent, files: Vec::new() }
    }

    fn local(shared: NodeContext, _: &Request<DumpRequest>) -> BoxFuture<'static, Self> {
        // Rendering is slow with thousands of apps, and must not block the runtime thread.
        let task = tokio::task::spawn_blocking(move || diagnostics::dump::collect(&shared));
        Box::pin(async { task.await.unwrap_or_default() })
    }

    fn send(
        mut client: FleetClient<Channel>,
        request: Request<DumpRequest>,
    ) -> BoxFuture<'static, Result<Streaming<Self>, Status>> {
        Box::pin(async move { Ok(client.dump(request).await?.into_inner()) })
    }

    fn with_timing(self, _: u64, _: Duration) -> Self {
        self
    }
}

/// Sends a request to all nodes and streams their responses as they arrive. If `node` is not empty, only the node with
/// that name is queried.
pub(super) fn query_all<A: NodeResponse>(
    shared: &NodeContext,
    request: &Request<A::Request>,
    node: &str,
) -> Result<impl Stream<Item = Result<A, Status>> + Send + use<A>, Status> {
    let replica = shared.replica()?;
    let fleet = replica.fleet();
    let is_selected = |member: &Member| {
        member.availability != Availability::Left && (node.is_empty() || member.name == node)
    };
    let responses = FuturesUnordered::<BoxFuture<'static, A>>::new();
    for (id, member) in fleet.members.iter().filter(|(_, member)| is_selected(member)) {
        if *id == replica.me() {
            responses.push(A::local(shared.clone(), request));
        } else {
            let forwarded = forward::mark(fleet::clone_request(request));
            responses.push(Box::pin(query_peer(replica.clone(), *id, Member::clone(member), forwarded)));
        }
    }
    if responses.is_empty() {
        return Err(ApiError::NoSuchNode(node.to_owned()).into());
    }
    Ok(responses.map(Ok))
}

/// Streams only this node's response to a cluster-wide query, without querying the other nodes.
pub(super) fn query_local<A: NodeResponse>(
    shared: &NodeContext,
    request: &Request<A::Request>,
) -> impl Stream<Item = Result<A, Status>> + Send + use<A> {
    stream::once(A::local(shared.clone(), request)).map(Ok)
}

async fn query_peer<A: NodeResponse>(
    replica: Arc<Replica>,
    node: NodeId,
    member: Member,
    request: Request<A::Request>,
) -> A {
    let Member { name, .. } = member;
    let query = async || {
        let (sent_ms, start) = (clock::now().0, Instant::now());
        let channel = replica
            .peers
            .channel(node, PeerChannel::Forwarded)
            .map_err(|err| Status::unavailable(err.to_string()))?;
        let response =
            A::send(fleet::client(channel), fleet::clone_request(&request)).await?.message().await?;
        Ok::<_, Status>(response.map(|response| response.with_timing(sent_ms, start.elapsed())))
    };
    // The first call on a channel may get the error of a connection attempt that an earlier call has abandoned.
    let response = async {
        match query().await {
            Err(_) => query().await,
            result => result,
        }
    };
    match timeout(A::TIMEOUT, response).await {
        Ok(Ok(Some(response))) => response,
        Ok(Err(_) | Ok(None)) | Err(_) => A::unavailable(name, "it does not respond".to_owned()),
    }
}
