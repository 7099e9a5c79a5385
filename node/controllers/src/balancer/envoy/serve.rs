//! A node's xDS server. The leader serves streams itself; other nodes forward them to the leader.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use flotilla_api::envoy::service::{
    discovery::v3::{
        DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
        aggregated_discovery_service_client::AggregatedDiscoveryServiceClient,
        aggregated_discovery_service_server::{AggregatedDiscoveryService, AggregatedDiscoveryServiceServer},
    },
    endpoint::v3::endpoint_discovery_service_server::{
        EndpointDiscoveryService, EndpointDiscoveryServiceServer,
    },
};
use flotilla_raft_store::{BalancerKind, NodeId};
use futures_util::{
    FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, future,
    stream::{self, BoxStream},
};
use openraft::RaftMetrics;
use tokio::{net::TcpListener, sync::watch};
use tonic::{
    Request, Response, Status, Streaming,
    metadata::MetadataValue,
    transport::{Channel, Server},
};
use tracing::{debug, info};

use super::{
    Subscriber,
    session::{Incremental, Session, StateOfTheWorld, empty_service},
};
use crate::{
    balancer::{
        Balancers,
        desired::{Service, Services},
        fence, leaderless,
        status::Client,
    },
    host::sockets::incoming,
};

/// HTTP/2 keepalive interval of the xDS server, which detects clients that disappear without a FIN.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Maximum concurrent streams per xDS connection. Envoy opens one stream with ADS, or one per upstream cluster without
/// it.
const STREAMS_MAX: u32 = 1_024;
/// Header with the name of the node that forwarded an xDS stream. It prevents a loop between two nodes that disagree
/// about the leader.
const FORWARDED_BY_HEADER: &str = "flotilla-through";
/// How long a node without a leader keeps a stream.
const LEADERLESS_STREAM_TIME: Duration = Duration::from_secs(5);
/// How long a client without endpoints waits for the leader's, before it gets those that this node presumes.
const START_TIMEOUT: Duration = Duration::from_secs(1);

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// The requests of a client, of which the first has been read already. Ends at the first error.
struct Requests<T> {
    first: Option<T>,
    rest: Streaming<T>,
}

impl<T: Unpin> Stream for Requests<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        match self.first.take() {
            Some(first) => Poll::Ready(Some(first)),
            None => self.rest.poll_next_unpin(cx).map(|request| request?.ok()),
        }
    }
}

/// Serves xDS until the future is dropped.
pub(in crate::balancer) async fn run(
    listener: TcpListener,
    state: Arc<Balancers>,
    balancer: String,
) -> Result<(), tonic::transport::Error> {
    let xds = XdsService { state, balancer };
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .max_concurrent_streams(STREAMS_MAX)
        .add_service(AggregatedDiscoveryServiceServer::new(xds.clone()))
        .add_service(EndpointDiscoveryServiceServer::new(xds))
        .serve_with_incoming(incoming(listener))
        .await
}

#[derive(Clone)]
struct XdsService {
    state: Arc<Balancers>,
    balancer: String,
}

/// Whether an xDS stream is served locally or forwarded to the leader.
enum StreamRoute {
    /// The term is `None` if this node has no leader.
    Local {
        term: Option<u64>,
    },
    Forward(Channel),
}

impl XdsService {
    fn route<T>(&self, request: &Request<T>) -> Result<StreamRoute, Status> {
        let state = &self.state;
        if state.presumed.borrow().index > 0 {
            return Ok(StreamRoute::Local { term: None });
        }
        let leader = state.replica.leader().ok_or_else(|| Status::unavailable("no leader is known"))?;
        if leader == state.replica.me() {
            let term = state
                .replica
                .leader_term()
                .ok_or_else(|| Status::unavailable("the leader is not ready yet"))?;
            return Ok(StreamRoute::Local { term: Some(term) });
        }
        if request.metadata().get(FORWARDED_BY_HEADER).is_some() {
            return Err(Status::unavailable("the leader has changed"));
        }
        let fleet = state.replica.fleet();
        let port = fleet.balancers.get(&self.balancer).and_then(|balancer| match &balancer.kind {
            BalancerKind::Envoy { port, .. } => Some(*port),
            BalancerKind::Haproxy(_)
            | BalancerKind::Nginx { .. }
            | BalancerKind::AgentCheck { .. }
            | BalancerKind::Exported(_)
            | BalancerKind::TcpCheck { .. } => None,
        });
        let host = fleet.members.get(&leader).and_then(|member| member.cluster_address.rsplit_once(':'));
        let (Some(port), Some((host, _))) = (port, host) else {
            return Err(Status::unavailable("the leader has no address"));
        };
        let channel = state.replica.peers.connector.plaintext_channel(&format!("{host}:{port}"));
        Ok(StreamRoute::Forward(channel.map_err(|err| Status::unavailable(err.to_string()))?))
    }

    /// Resolves when the Raft leader changes, so that an xDS stream forwarded to the old leader can be ended and Envoy
    /// reconnects. The old leader might otherwise hang without closing the connection.
    fn leader_changed(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut metrics = self.state.replica.raft.metrics();
        let leader = metrics.borrow().current_leader;
        async move {
            let _stopped = metrics.wait_for(|metrics| metrics.current_leader != leader).await;
        }
    }

    fn serve_stream<S: Session>(
        &self,
        term: Option<u64>,
        request: Request<Requests<S::Request>>,
        kind: &'static str,
    ) -> ResponseStream<S::Response> {
        let state = self.state.clone();
        let name = |node: NodeId| state.replica.fleet().node_name(node);
        let forwarded_by = request.metadata().get(FORWARDED_BY_HEADER).and_then(|node| node.to_str().ok());
        let connected_via = forwarded_by.map_or_else(|| name(state.replica.me()), str::to_owned);
        let client = Client { connected_via, kind: kind.to_owned(), ..Client::default() };
        let subscriber = Subscriber { balancer: self.balancer.clone(), client, ..Subscriber::default() };
        if term.is_some() {
            let peer = request.remote_addr().map(tracing::field::display);
            info!(balancer = self.balancer, peer, kind, "xDS client connected");
        }
        let id = state.xds_subscribers.register(subscriber);
        let responder = Responder::<S> {
            requests: request.into_inner(),
            session: S::new(term.unwrap_or(0)),
            services: if term.is_some() { state.subscribe_to_services() } else { state.presumed.subscribe() },
            metrics: state.replica.raft.metrics(),
            term,
            guard: SubscriberGuard { state, id },
            balancer: self.balancer.clone(),
        };
        let responses = stream::unfold(Some(responder), Responder::next_response);
        match term {
            Some(_) => responses.boxed(),
            None => responses.take_until(tokio::time::sleep(LEADERLESS_STREAM_TIME)).boxed(),
        }
    }
}

/// A guard that removes an xDS stream from the registry of subscribers when dropped.
struct SubscriberGuard {
    state: Arc<Balancers>,
    id: u64,
}

impl Drop for SubscriberGuard {
    fn drop(&mut self) {
        self.state.xds_subscribers.unregister(self.id);
    }
}

struct Responder<S: Session> {
    requests: Requests<S::Request>,
    session: S,
    services: watch::Receiver<Arc<Services>>,
    metrics: watch::Receiver<RaftMetrics<NodeId, openraft::BasicNode>>,
    term: Option<u64>,
    balancer: String,
    guard: SubscriberGuard,
}

impl<S: Session> Responder<S> {
    async fn next_response(this: Option<Self>) -> Option<(Result<S::Response, Status>, Option<Self>)> {
        let mut this = this?;
        loop {
            let services =
                visible(&this.guard.state, &this.balancer, &this.services.borrow_and_update().clone());
            if let Some(services) = services
                && let Some(response) = this.session.next_response(&services)
            {
                if let Some(term) = this.term
                    && let Err(reason) = fence(&this.guard.state.replica, term).await
                {
                    debug!(why = reason, "xDS update not sent: leadership not confirmed");
                    return Some((Err(Status::unavailable(reason)), None));
                }
                this.report(1);
                return Some((Ok(response), Some(this)));
            }
            // Cancel-safe: neither the request stream nor the watch channels lose data.
            tokio::select! {
                request = this.requests.next() => match request {
                    Some(request) => {
                        let before = this.session.stream().acknowledged();
                        this.session.handle_request(request);
                        let stream = this.session.stream();
                        if stream.acknowledged() != before && stream.acknowledged() == stream.version() {
                            let made = this.services.borrow().changed_at;
                            crate::telemetry::metrics::record_balancer_delay(&this.balancer, made);
                        }
                        this.report(0);
                    }
                    None => return None,
                },
                changed = this.services.changed() => if changed.is_err() { return None },
                changed = this.metrics.changed(), if this.term.is_some() => {
                    if changed.is_err() || crate::raft::replica::leader_term(&this.metrics.borrow_and_update()) != this.term {
                        return Some((Err(Status::unavailable("this node is no longer the leader")), None));
                    }
                }
            }
        }
    }

    fn report(&self, pushes: u64) {
        let stream = self.session.stream();
        self.guard.state.xds_subscribers.update(self.guard.id, |subscriber| {
            subscriber.client.id.clone_from(&stream.node);
            subscriber.client.sent = stream.version();
            subscriber.client.acknowledged = stream.acknowledged();
            subscriber.client.error = stream.error();
            subscriber.acked.clone_from(&stream.acked);
        });
        if pushes > 0 {
            crate::telemetry::metrics::record_balancer_push(&self.balancer, pushes, "ok");
            self.guard.state.statuses.update(&self.balancer, |status| {
                status.pushes += pushes;
                status.pushed_at = Some(tokio::time::Instant::now());
            });
        }
    }
}

/// Returns the services that a balancer gets. Returns `None` if the balancer has been removed, or if the services have
/// not been computed yet.
fn visible(state: &Balancers, balancer: &str, services: &Services) -> Option<BTreeMap<String, Arc<Service>>> {
    let fleet = state.replica.fleet();
    let settings = fleet.balancers.get(balancer).filter(|_| services.index > 0)?;
    let visible = services.select(&fleet, crate::balancer::groups::Selection::of(settings)).into_iter();
    Some(visible.map(|service| (service.name.clone(), Arc::new(service))).collect())
}

type StreamResult<T> = Result<Response<ResponseStream<T>>, Status>;

impl XdsService {
    fn state_of_the_world(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
        kind: &'static str,
    ) -> ResponseStream<DiscoveryResponse> {
        let forward = |channel, requests| async {
            AggregatedDiscoveryServiceClient::new(channel).stream_aggregated_resources(requests).await
        };
        self.respond::<StateOfTheWorld, _>(request, kind, forward)
    }

    fn incremental(
        &self,
        request: Request<Streaming<DeltaDiscoveryRequest>>,
        kind: &'static str,
    ) -> ResponseStream<DeltaDiscoveryResponse> {
        let forward = |channel, requests| async {
            AggregatedDiscoveryServiceClient::new(channel).delta_aggregated_resources(requests).await
        };
        self.respond::<Incremental, _>(request, kind, forward)
    }

    /// A client that has no endpoints fails all traffic, so it does not wait until the loss of the leader is certain.
    fn respond<S: Session, F>(
        &self,
        request: Request<Streaming<S::Request>>,
        kind: &'static str,
        forward: impl FnOnce(Channel, Request<Requests<S::Request>>) -> F + Send + 'static,
    ) -> ResponseStream<S::Response>
    where
        F: Future<Output = Result<Response<Streaming<S::Response>>, Status>> + Send + 'static,
    {
        let this = self.clone();
        let responses = async move {
            let (metadata, extensions, mut requests) = request.into_parts();
            let Some(first) = requests.message().await? else { return Ok(stream::empty().boxed()) };
            let is_starting = S::is_starting(&first) && !metadata.contains_key(FORWARDED_BY_HEADER);
            let requests = Requests { first: Some(first.clone()), rest: requests };
            let requests = Request::from_parts(metadata, extensions, requests);
            let mut responses =
                this.clone().open::<S, F>(requests, kind, forward).into_stream().try_flatten().boxed();
            if !is_starting {
                return Ok(responses);
            }
            let is_leaderless = this.state.presumed.borrow().index > 0;
            let response = match is_leaderless {
                true => None,
                false => tokio::time::timeout(START_TIMEOUT, responses.next()).await.ok().flatten(),
            };
            if !matches!(response, Some(Ok(_)))
                && let Some(presumed) = this.presumed_response::<S>(first)
            {
                return Ok(stream::once(future::ready(Ok(presumed))).boxed());
            }
            Ok::<_, Status>(stream::iter(response).chain(responses).boxed())
        };
        responses.into_stream().try_flatten().boxed()
    }

    async fn open<S: Session, F>(
        self,
        requests: Request<Requests<S::Request>>,
        kind: &'static str,
        forward: impl FnOnce(Channel, Request<Requests<S::Request>>) -> F,
    ) -> Result<ResponseStream<S::Response>, Status>
    where
        F: Future<Output = Result<Response<Streaming<S::Response>>, Status>>,
    {
        match self.route(&requests)? {
            StreamRoute::Local { term } => Ok(self.serve_stream::<S>(term, requests, kind)),
            StreamRoute::Forward(channel) => {
                let me = self.state.replica.fleet().node_name(self.state.replica.me());
                let me = MetadataValue::try_from(me)
                    .map_err(|_| Status::internal("the node name is not ASCII"))?;
                let mut forwarded = Request::new(requests.into_inner());
                forwarded.metadata_mut().insert(FORWARDED_BY_HEADER, me);
                let responses = forward(channel, forwarded).await?.into_inner();
                Ok(responses.take_until(self.leader_changed()).boxed())
            }
        }
    }

    fn presumed_response<S: Session>(&self, request: S::Request) -> Option<S::Response> {
        let mut services = visible(&self.state, &self.balancer, &leaderless::presume(&self.state)?.services)?;
        let mut session = S::new(0);
        session.handle_request(request);
        // Envoy opens no listener until it has all of its services.
        for name in session.stream().acked.keys() {
            services.entry(name.clone()).or_insert_with(|| Arc::new(empty_service(name)));
        }
        session.next_response(&services)
    }
}

#[tonic::async_trait]
impl AggregatedDiscoveryService for XdsService {
    type StreamAggregatedResourcesStream = ResponseStream<DiscoveryResponse>;
    async fn stream_aggregated_resources(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
    ) -> StreamResult<DiscoveryResponse> {
        Ok(Response::new(self.state_of_the_world(request, "ADS")))
    }

    type DeltaAggregatedResourcesStream = ResponseStream<DeltaDiscoveryResponse>;
    async fn delta_aggregated_resources(
        &self,
        request: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> StreamResult<DeltaDiscoveryResponse> {
        Ok(Response::new(self.incremental(request, "delta ADS")))
    }
}

#[tonic::async_trait]
impl EndpointDiscoveryService for XdsService {
    type StreamEndpointsStream = ResponseStream<DiscoveryResponse>;
    async fn stream_endpoints(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
    ) -> StreamResult<DiscoveryResponse> {
        Ok(Response::new(self.state_of_the_world(request, "EDS")))
    }

    type DeltaEndpointsStream = ResponseStream<DeltaDiscoveryResponse>;
    async fn delta_endpoints(
        &self,
        request: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> StreamResult<DeltaDiscoveryResponse> {
        Ok(Response::new(self.incremental(request, "delta EDS")))
    }
}

/// Returns the xDS bind address. It uses the IP address of the cluster port, which is on a private network.
pub(in crate::balancer) fn address(cluster_listen: SocketAddr, port: u16) -> SocketAddr {
    SocketAddr::new(cluster_listen.ip(), port)
}
