//! The CLI's gRPC client: node selection, failover, timeouts and retries.
//!
//! Any node can handle a request, so a request fails over to the next node if one does not respond. A write is retried
//! with the same request id, which the cluster uses to apply it only once.

use std::{
    cell::Cell,
    pin::Pin,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use flotilla_api::{
    CHANGED_KEY, CLUSTER_KEY, Token,
    state::ClusterHealth,
    v1::{
        ClusterStatusReply, ClusterStatusRequest, ListNodesRequest, RequestId,
        certificates_client::CertificatesClient, cluster_client::ClusterClient, fleet_client::FleetClient,
        restrictions_client::RestrictionsClient,
    },
};
use futures_util::future::select_ok;
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};
use tonic::{
    Code, Response, Status,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};
use tracing::debug;

use self::store::Contexts;
use crate::{
    exit::{self, Exit, Failure},
    output::Output,
};

mod diagnose;
pub(crate) mod dial;
pub(crate) mod enrol;
pub(crate) mod key;
pub(crate) mod store;

use diagnose::WrongService;
use dial::{Dialer, Scope, SlowHandshake};

/// Address of the local node, used when neither `--addr` nor a CLI context (saved cluster connection) is set.
pub(crate) const DEFAULT_ADDRESS: &str = "127.0.0.1:7400";

/// How long the CLI waits for a TLS handshake with a node before it tries the next node. Slow nodes get more time if no
/// other one responds.
const FAILOVER_AFTER: Duration = Duration::from_secs(2);
/// Timeout for one attempt of the CLI's gRPC call to a node, so that a stuck node cannot use up the whole `--timeout`.
/// For a write, it doubles each time that it expires, so that a slow write can complete.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval and timeout of HTTP/2 keep-alives. A watch stream may be idle for minutes; keep-alives detect a dead node
/// within seconds.
const KEEPALIVE: Duration = Duration::from_secs(3);
/// Backoff before the CLI's first retry of a request that changes the cluster state. It doubles with each retry, up to
/// [`RETRY_MAX`].
const RETRY_FIRST: Duration = Duration::from_millis(100);
/// Maximum backoff between the CLI's retries of a write request.
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Maximum size in bytes of a gRPC response that the CLI accepts. With 10,000 apps, the response to `app list` is a few
/// MiB.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The error code returned by a node that belongs to no cluster yet. Other nodes in the client's address list may still
/// belong to one.
const NO_CLUSTER: &str = "E0502";
/// Error code of a node that is still starting. It has not processed the request, so a retry is safe.
const STARTING: &str = "E0507";

const NO_ADDRESS: &str = "no node address: --addr or FLOTILLA_ADDR is set but empty";

pub(crate) type Fleet = FleetClient<Channel>;
pub(crate) type Cluster = ClusterClient<Channel>;
pub(crate) type Certificates = CertificatesClient<Channel>;

/// A type-erased RPC that stores its response for the caller. Erasing the response type lets the failover and retry
/// logic be compiled once instead of about eighty times.
type ErasedCall<'a> = dyn Fn(Channel) -> Pin<Box<dyn Future<Output = Result<(), Status>> + 'a>> + 'a;

/// A cluster client that sends each request to whichever node responds.
pub(crate) struct Client {
    nodes: Vec<Node>,
    dialer: Dialer,
    /// Index of the node to which the CLI sends a request first: the one that responded last.
    preferred: AtomicUsize,
    /// Random id of this CLI client, which is part of the ids that the cluster uses to deduplicate its requests.
    client_id: String,
    sequence: AtomicU64,
    has_changed: AtomicBool,
    /// How long a read may take on all nodes together.
    timeout: Duration,
    /// Where a write names its cluster.
    output: Option<Output>,
}

/// An open gRPC response stream, and the index of the node that serves it in the CLI's list of nodes.
pub(crate) struct OpenedStream<T> {
    pub(crate) node: usize,
    pub(crate) stream: T,
}

struct Node {
    address: String,
    dialer: Dialer,
    /// Connection to the node. It is established on first use and reconnects automatically.
    channel: OnceCell<Channel>,
    /// A second gRPC connection to the node, which presents a client certificate that the user obtained after the first
    /// connection was established, for example because mTLS was enabled in the meantime. It replaces the first
    /// connection.
    authenticated_channel: Mutex<Option<Channel>>,
}

struct ConnectError {
    reason: String,
    is_slow_handshake: bool,
}

/// Why a node is currently unable to handle a request.
enum Unavailable {
    /// The CLI failed to connect to the node, so the request was never sent.
    ConnectFailed(ConnectError),
    /// The CLI's gRPC request was sent and its outcome is unknown, or the node returned a retryable error.
    Transient(Status),
    /// The node that the CLI contacted is not a member of any cluster.
    NoCluster(Status),
    /// Something other than a node's gRPC API is listening at the address.
    WrongService(WrongService),
}

impl Client {
    /// Creates a client for the nodes at `addresses`, which are tried in order and connected lazily. If `addresses` is
    /// empty, every request fails with a usage error.
    pub(crate) fn new(addresses: &[String]) -> Self {
        Self::with_context(addresses, None)
    }

    /// Creates a client that reaches only the cluster of `context`. Without one, it presents the saved certificate for
    /// whichever cluster is at `addresses`.
    pub(crate) fn with_context(addresses: &[String], context: Option<&str>) -> Self {
        Self::with_dialer(
            addresses,
            Dialer::load(context.map_or(Scope::Any, |name| Scope::Context(name.to_owned()))),
        )
    }

    /// Creates a client that presents the certificate in `context`, and never falls back to another one or to none.
    pub(crate) fn with_only(addresses: &[String], context: store::Context) -> Self {
        Self::with_dialer(addresses, Dialer::with_only(context))
    }

    /// Creates a client for a node that is about to create or join a cluster, and may or may not be a member yet.
    pub(crate) fn for_joining_node(addresses: &[String]) -> Self {
        Self::with_dialer(addresses, Dialer::load(Scope::Joining))
    }

    /// Creates a client for a user who has a token but no certificate. It connects only to nodes of the token's cluster.
    pub(crate) fn with_token(addresses: &[String], token: &Token) -> Result<Self, Failure> {
        let dialer = Dialer::with_token(token).map_err(Failure::usage)?;
        Ok(Self::with_dialer(addresses, dialer))
    }

    fn with_dialer(addresses: &[String], dialer: Dialer) -> Self {
        Self {
            nodes: addresses.iter().map(|address| Node::new(address, &dialer)).collect(),
            dialer,
            preferred: AtomicUsize::new(0),
            client_id: format!("{:016x}", rand::random::<u64>()),
            sequence: AtomicU64::new(0),
            has_changed: AtomicBool::new(false),
            timeout: ATTEMPT_TIMEOUT,
            output: None,
        }
    }

    /// Sets how long a read may take. Writes have their own timeout.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub(crate) fn with_output(self, output: Output) -> Self {
        Self { output: Some(output), ..self }
    }

    /// Address of the node that has responded last.
    pub(crate) fn last_address(&self) -> &str {
        self.nodes.get(self.preferred.load(Ordering::Relaxed)).map_or("", |node| node.address.as_str())
    }

    /// Address of the first node in the CLI's list, which [`Client::call_first_node`] calls; empty if the list is
    /// empty.
    pub(crate) fn first_address(&self) -> &str {
        self.nodes.first().map_or("", |node| node.address.as_str())
    }

    /// Returns a new idempotency id for a write: the cluster applies each id only once. The ids of one client increase.
    pub(crate) fn request_id(&self) -> RequestId {
        RequestId {
            client: self.client_id.clone(),
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed) + 1,
        }
    }

    /// Chooses a node with a confirmed leader, for a watch or a read that may feed a later write. Returns whether there is one.
    pub(crate) async fn find_leader(&self) -> Result<bool, Failure> {
        let ask = async |channel| {
            fleet(channel).cluster_status(ClusterStatusRequest { confirm_leader: true }).await
        };
        match self.read(ask).await {
            Ok(reply) => Ok(reply.leader != 0),
            Err(failure @ Failure { exit: Exit::Unreachable, .. }) => Err(failure),
            // The read itself reports any other error.
            Err(failure) => Ok(failure.exit != Exit::NoLeader),
        }
    }

    /// Sends a read request to each node in turn, until one responds.
    pub(crate) async fn read<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        with_erased_call(&call, async |call| self.read_erased(call).await).await
    }

    /// Returns the status of the cluster from a node that has a leader, or else from the first that responds. Later
    /// requests go to the same node.
    pub(crate) async fn cluster_status(&self) -> Result<ClusterStatusReply, Failure> {
        let ask = async || {
            self.read(async |channel| fleet(channel).cluster_status(ClusterStatusRequest::default()).await)
                .await
        };
        // The health is unknown to a node whose leader does not respond to it.
        self.prefer(ask, |reply, first| {
            reply.leader != 0 && reply.health() != ClusterHealth::Unknown && reply.id == first.id
        })
        .await
    }

    /// Repeats a read on further nodes until `is_current` accepts the reply, and otherwise returns the first, which is
    /// its second argument. Later requests go to the same node.
    pub(crate) async fn prefer<T>(
        &self,
        ask: impl AsyncFn() -> Result<T, Failure>,
        is_current: impl Fn(&T, &T) -> bool,
    ) -> Result<T, Failure> {
        let (reply, first) = (ask().await?, self.preferred.load(Ordering::Relaxed));
        let mut asked = first;
        while !is_current(&reply, &reply) && asked + 1 < self.nodes.len() {
            self.fail_over_from(asked);
            match (ask().await, self.preferred.load(Ordering::Relaxed)) {
                (Ok(other), _) if is_current(&other, &reply) => return Ok(other),
                (Ok(_), node) if node > asked => asked = node,
                _ => break,
            }
        }
        self.preferred.store(first, Ordering::Relaxed);
        Ok(reply)
    }

    async fn read_erased(&self, call: &ErasedCall<'_>) -> Result<(), Failure> {
        // A read is not repeated, so each node gets its share of `--timeout`.
        let nodes = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX).max(1);
        let limit = ATTEMPT_TIMEOUT.max(self.timeout / nodes);
        match self.try_each_node(limit, Instant::now() + self.timeout, call).await? {
            Ok(()) => Ok(()),
            Err(errors) => Err(unavailable_failure(&errors).await),
        }
    }

    /// Sends a request that changes the cluster state, and retries it for up to `limit` while its outcome is unknown or
    /// there is no leader. The callback `call` must send the same request id each time, so that the cluster applies the
    /// request only once. Does not retry if no node was ever reached, since there may be no cluster at all.
    pub(crate) async fn write<T>(
        &self,
        limit: Duration,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let call =
            async |channel| call(channel).await.inspect(|response| self.record_change(response.metadata()));
        with_erased_call(&call, async |call| self.write_erased(limit, call).await).await
    }

    /// A write counts as a change unless the node says otherwise.
    fn record_change(&self, response: &MetadataMap) {
        self.has_changed
            .fetch_or(response.get(CHANGED_KEY).is_none_or(|value| value != "false"), Ordering::Relaxed);
        let cluster = response.get_bin(CLUSTER_KEY).and_then(|name| name.to_bytes().ok());
        if let (Some(output), Some(name)) = (&self.output, cluster) {
            output.name_cluster(&String::from_utf8_lossy(&name));
        }
    }

    /// Whether any write of this client has changed something.
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed.load(Ordering::Relaxed)
    }

    async fn write_erased(&self, limit: Duration, call: &ErasedCall<'_>) -> Result<(), Failure> {
        let deadline = Instant::now() + limit;
        let (mut backoff, mut attempt_timeout) = (RETRY_FIRST, ATTEMPT_TIMEOUT);
        let (mut reached, mut errors) = (false, Vec::new());
        loop {
            let started = Instant::now();
            let remaining = deadline.saturating_duration_since(started);
            match self.try_each_node(remaining.min(attempt_timeout), deadline, call).await? {
                Ok(()) => return Ok(()),
                // The deadline has cut this attempt short, so the previous one says more about the cause.
                Err(_) if reached && Instant::now() >= deadline => {}
                Err(latest) => errors = latest,
            }
            if started.elapsed() >= attempt_timeout {
                attempt_timeout *= 2;
            }
            reached |= errors.iter().any(|(_, error)| matches!(error, Unavailable::Transient(_)));
            if !reached {
                return Err(unavailable_failure(&errors).await);
            }
            if Instant::now() + backoff >= deadline {
                return Err(unavailable_failure(&errors).await.help(
                    "the change may or may not have been applied: check before you retry, for example with \
                     `flotilla app list`",
                ));
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(RETRY_MAX);
        }
    }

    /// Sends a request only to the first node in the CLI's address list, without failover, for operations that must not
    /// run on two nodes. Retries only while that node is still starting and has not processed the request.
    pub(crate) async fn call_first_node<T>(
        &self,
        limit: Duration,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        with_erased_call(&call, async |call| self.call_first_node_erased(limit, call).await).await
    }

    async fn call_first_node_erased(&self, limit: Duration, call: &ErasedCall<'_>) -> Result<(), Failure> {
        let node = self.nodes.first().ok_or_else(no_address_failure)?;
        let deadline = Instant::now() + limit;
        let error = loop {
            let started = Instant::now();
            let remaining = deadline.saturating_duration_since(started);
            match node.send(remaining, remaining, call).await {
                Err(reason) => break Unavailable::ConnectFailed(reason),
                Ok(Ok(())) => return Ok(()),
                // A retry needs time for its response, or a timeout would hide this error.
                Ok(Err(status))
                    if exit::server_code(&status) == Some(STARTING)
                        && Instant::now() + RETRY_FIRST + 2 * started.elapsed() < deadline =>
                {
                    sleep(RETRY_FIRST).await;
                }
                Ok(Err(status)) => break Unavailable::Transient(status),
            }
        };
        Err(match error {
            Unavailable::Transient(status) if exit::server_code(&status).is_some() => status.into(),
            error => unavailable_failure(&[(node.address.clone(), error)]).await,
        })
    }

    /// Opens a gRPC response stream from the client's currently preferred node. After a failure, the next call tries
    /// the next node.
    pub(crate) async fn open_stream<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<OpenedStream<T>, Status> {
        if self.nodes.is_empty() {
            return Err(Status::invalid_argument(NO_ADDRESS));
        }
        let node = self.preferred.load(Ordering::Relaxed) % self.nodes.len();
        let Node { address, .. } = &self.nodes[node];
        let handshake = self.handshake_timeout(Instant::now() + self.timeout);
        let opened = with_erased_call(&call, async |call| {
            match self.nodes[node].send(ATTEMPT_TIMEOUT, handshake, call).await {
                Err(error) => Err(Status::unavailable(format!("{address}: {}", error.reason))),
                Ok(result) => result,
            }
        })
        .await;
        if opened.is_err() {
            self.fail_over_from(node);
        }
        Ok(OpenedStream { node, stream: opened? })
    }

    /// Makes the client send its next request to the node that follows `node` in its address list. Call this when a
    /// stream from `node` has failed.
    pub(crate) fn fail_over_from(&self, node: usize) {
        self.preferred.store((node + 1) % self.nodes.len(), Ordering::Relaxed);
    }

    /// Discovers the addresses of the other nodes, as fallbacks for those that the user gave. An address that is
    /// unreachable from this machine only costs a connect timeout.
    pub(crate) async fn discover_nodes(&mut self) {
        let result = self.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await;
        let Ok(reply) = result else { return };
        for node in reply.nodes {
            if !node.cluster_address.is_empty()
                && self.nodes.iter().all(|known| known.address != node.cluster_address)
            {
                self.nodes.push(Node::new(&node.cluster_address, &self.dialer));
            }
        }
    }

    /// Timeout for the first TLS handshake with a node: short if there is another node to fail over to.
    fn handshake_timeout(&self, deadline: Instant) -> Duration {
        if self.nodes.len() > 1 { FAILOVER_AFTER } else { deadline.saturating_duration_since(Instant::now()) }
    }

    /// Sends an API call to each node in turn, once, until one responds. If none does, waits until `deadline` for the
    /// nodes that are still connecting.
    ///
    /// Returns `Ok(Err(_))`, with the reason for each node, if all nodes were unavailable. Returns `Err` for a failure
    /// that must not be retried.
    async fn try_each_node(
        &self,
        limit: Duration,
        deadline: Instant,
        call: &ErasedCall<'_>,
    ) -> Result<Result<(), Vec<(String, Unavailable)>>, Failure> {
        if self.nodes.is_empty() {
            return Err(no_address_failure());
        }
        let first = self.preferred.load(Ordering::Relaxed);
        let (mut errors, mut slow) = (Vec::new(), Vec::new());
        for offset in 0..self.nodes.len() {
            let index = (first + offset) % self.nodes.len();
            let Some(error) = self.try_node(index, limit, self.handshake_timeout(deadline), call).await?
            else {
                return Ok(Ok(()));
            };
            if matches!(&error, Unavailable::ConnectFailed(error) if error.is_slow_handshake) {
                slow.push((offset, index));
            }
            // The next call must not wait for it again, even if this one fails.
            let next = (index + 1) % self.nodes.len();
            let _moved = self.preferred.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
            errors.push((self.nodes[index].address.clone(), error));
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        // A node that responded may have a leader soon, and a retry there beats waiting for one that may be frozen.
        let has_response = errors.iter().any(|(_, error)| matches!(error, Unavailable::Transient(_)));
        if slow.is_empty() || has_response || remaining.is_zero() {
            return Ok(Err(errors));
        }
        let connecting = slow.into_iter().map(|(offset, index)| {
            Box::pin(async move { self.nodes[index].channel(remaining).await.map(|_| (offset, index)) })
        });
        if let Ok((offset, index)) = select_ok(connecting).await.map(|(winner, _)| winner) {
            match self.try_node(index, limit, remaining, call).await? {
                None => return Ok(Ok(())),
                Some(error) => errors[offset].1 = error,
            }
        }
        Ok(Err(errors))
    }

    /// Sends a gRPC call to one cluster node. Returns `None` on success, or else the reason why the node is
    /// unavailable.
    async fn try_node(
        &self,
        index: usize,
        limit: Duration,
        handshake: Duration,
        call: &ErasedCall<'_>,
    ) -> Result<Option<Unavailable>, Failure> {
        let node = &self.nodes[index];
        let error = match node.send(limit, handshake, call).await {
            Err(reason) => Unavailable::ConnectFailed(reason),
            Ok(Ok(())) => {
                self.preferred.store(index, Ordering::Relaxed);
                return Ok(None);
            }
            Ok(Err(status)) if exit::is_transient(&status) => Unavailable::Transient(status),
            Ok(Err(status)) if exit::server_code(&status) == Some(NO_CLUSTER) => {
                Unavailable::NoCluster(status)
            }
            Ok(Err(status)) if exit::server_code(&status).is_some() => return Err(status.into()),
            Ok(Err(status)) => match diagnose::identify(&node.address).await {
                Some(service) => Unavailable::WrongService(service),
                None => return Err(status.into()),
            },
        };
        debug!(address = node.address, reason = %error.reason(), "node unavailable");
        Ok(Some(error))
    }
}

impl Node {
    fn new(address: &str, dialer: &Dialer) -> Self {
        let (channel, authenticated_channel) = (OnceCell::new(), Mutex::default());
        Self { address: address.to_owned(), dialer: dialer.clone(), channel, authenticated_channel }
    }

    /// Returns the connection to the node, connecting first if necessary. `handshake` is the TLS handshake timeout.
    async fn channel(&self, handshake: Duration) -> Result<Channel, ConnectError> {
        let authenticated = self.authenticated_channel().clone();
        match authenticated {
            Some(channel) => Ok(channel),
            None => self.channel.get_or_try_init(|| self.connect(&self.dialer, handshake)).await.cloned(),
        }
    }

    fn authenticated_channel(&self) -> MutexGuard<'_, Option<Channel>> {
        self.authenticated_channel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a gRPC call to one node, and retries once with a new client certificate if the node rejects it as
    /// unauthenticated. Returns a nested `Result` whose outer error is the reason why connecting failed.
    async fn send(
        &self,
        limit: Duration,
        handshake: Duration,
        call: &ErasedCall<'_>,
    ) -> Result<Result<(), Status>, ConnectError> {
        let result = attempt(limit, call, self.channel(handshake).await?).await;
        // The node does not process unauthenticated requests, so a retry is safe.
        let Some(status) = result.as_ref().err().filter(|status| status.code() == Code::Unauthenticated)
        else {
            return Ok(result);
        };
        // A stale certificate must not lock root out of its node.
        if let Some(dialer) = self.dialer.without_stale_certificate()
            && let Ok(channel) = self.connect(&dialer, handshake).await
        {
            *self.authenticated_channel() = Some(channel.clone());
            return Ok(attempt(limit, call, channel).await);
        }
        // Boxed because the future is recursive: enrolment itself sends a request to a node.
        let other: Pin<Box<dyn Future<Output = _>>> = Box::pin(self.other_credentials());
        let dialer = match other.await {
            Ok(Some(dialer)) => dialer,
            Ok(None) => return Ok(result),
            Err(Failure { message: reason, .. }) => {
                let message =
                    format!("{}\n  failed to get a certificate with the token: {reason}", status.message());
                return Ok(Err(Status::with_metadata(status.code(), message, status.metadata().clone())));
            }
        };
        let channel = self.connect(&dialer, handshake.max(ATTEMPT_TIMEOUT)).await?;
        *self.authenticated_channel() = Some(channel.clone());
        Ok(attempt(limit, call, channel).await)
    }

    /// Returns a certificate to try after a rejection: one that was saved meanwhile, or one for the token in the
    /// environment.
    async fn other_credentials(&self) -> Result<Option<Dialer>, Failure> {
        let addresses = [self.address.clone()];
        // A cluster keeps only the newest keys of a user, so other jobs with the same token may have displaced this one's.
        if let Some(token) = self.dialer.issuing_token() {
            return Ok(Some(Dialer::with_only(
                enrol::issue_for_token(&token, &addresses, ATTEMPT_TIMEOUT).await?,
            )));
        }
        if self.dialer.is_for_token() || self.authenticated_channel().is_some() {
            return Ok(None);
        }
        if self.dialer.with_certificate_for(&self.address).is_none()
            && let Some(token) = enrol::from_environment()?
        {
            enrol::redeem_token(&token, None, &addresses, ATTEMPT_TIMEOUT).await?;
        }
        Ok(self.dialer.with_certificate_for(&self.address))
    }

    async fn connect(&self, dialer: &Dialer, handshake: Duration) -> Result<Channel, ConnectError> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address))
            .map_err(|_| ConnectError {
                reason: "invalid address: expected `host:port`".to_owned(),
                is_slow_handshake: false,
            })?
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true);
        let dialer = dialer.clone();
        let handshake = handshake.max(FAILOVER_AFTER);
        let connector = tower::service_fn(move |uri| dialer.clone().connect(uri, handshake));
        endpoint.connect_with_connector(connector).await.map_err(|err| root_cause(&err))
    }
}

impl Unavailable {
    fn reason(&self) -> &str {
        match self {
            Self::ConnectFailed(error) => &error.reason,
            Self::Transient(status) | Self::NoCluster(status) => status.message(),
            Self::WrongService(service) => service.description(),
        }
    }
}

pub(crate) fn fleet(channel: Channel) -> Fleet {
    FleetClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn restrictions(channel: Channel) -> RestrictionsClient<Channel> {
    RestrictionsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn cluster(channel: Channel) -> Cluster {
    ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn certificates(channel: Channel) -> Certificates {
    CertificatesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Wraps the RPC `call` so that its response type is erased, runs it through the callback `send`, and returns the typed
/// response.
async fn with_erased_call<T, E>(
    call: &impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    send: impl AsyncFnOnce(&ErasedCall<'_>) -> Result<(), E>,
) -> Result<T, E> {
    let response = Cell::new(None);
    let slot = &response;
    send(&|channel| {
        Box::pin(async move {
            slot.set(Some(call(channel).await?.into_inner()));
            Ok(())
        })
    })
    .await?;
    Ok(response.take().expect("a successful call stores its response"))
}

async fn attempt(limit: Duration, call: &ErasedCall<'_>, channel: Channel) -> Result<(), Status> {
    match timeout(limit, call(channel)).await {
        Ok(result) => result,
        Err(_) => Err(Status::deadline_exceeded(format!("no response within {limit:.1?}"))),
    }
}

fn no_address_failure() -> Failure {
    Failure::usage(NO_ADDRESS).help(
        "specify a node, as in `--addr 10.0.0.1:7400`; if neither is set, the default is 127.0.0.1:7400",
    )
}

/// Combines the errors that the CLI got for each node it tried into one failure. An error returned by a node takes
/// precedence over connection errors.
async fn unavailable_failure(errors: &[(String, Unavailable)]) -> Failure {
    let node_status = errors.iter().find_map(|(_, error)| match error {
        Unavailable::Transient(status) if exit::server_code(status).is_some() => Some(status.clone()),
        Unavailable::Transient(_)
        | Unavailable::NoCluster(_)
        | Unavailable::ConnectFailed(_)
        | Unavailable::WrongService(_) => None,
    });
    let no_cluster = || {
        errors.iter().find_map(|(_, error)| match error {
            Unavailable::NoCluster(status) => Some(status.clone()),
            Unavailable::Transient(_) | Unavailable::ConnectFailed(_) | Unavailable::WrongService(_) => None,
        })
    };
    let node_status = node_status.or_else(no_cluster);
    if let Some(status) = node_status {
        return status.into();
    }
    let addresses: Vec<&str> = errors.iter().map(|(address, _)| address.as_str()).collect();
    let timed_out = errors.iter().any(|(_, error)| match error {
        Unavailable::Transient(status) => status.code() == Code::DeadlineExceeded,
        Unavailable::ConnectFailed(error) => error.is_slow_handshake,
        Unavailable::NoCluster(_) | Unavailable::WrongService(_) => false,
    });
    let problem = if timed_out { "no response from" } else { "failed to connect to" };
    let mut message = format!("{problem} {}", addresses.join(", "));
    let mut admin = None;
    for (address, error) in errors {
        let service = match error {
            Unavailable::WrongService(service) => Some(*service),
            Unavailable::Transient(_) => diagnose::identify(address).await,
            Unavailable::NoCluster(_) | Unavailable::ConnectFailed(_) => None,
        };
        admin = admin.or((service == Some(WrongService::AdminPort)).then_some(address));
        message +=
            &format!("\n  {address}: {}", service.map_or(error.reason(), |service| service.description()));
    }
    let help = match admin.and_then(|address| address.rsplit_once(':')) {
        Some((host, _)) => format!("use the port of [cluster] listen instead: --addr {host}:7400"),
        None if timed_out => "the node may be waiting for a quorum, overloaded or frozen: run `flotilla cluster status`, or raise --timeout".to_owned(),
        None if addresses == [DEFAULT_ADDRESS] && Contexts::load().all.iter().any(|(_, known)| known.addresses != addresses) => {
            "choose a cluster with --context NAME or `flotilla context use NAME`; `flotilla context list` shows the names. Or set a node's address with --addr".to_owned()
        }
        None => "is a node running there? Start a local cluster with `flotilla dev`, or set a node's address with \
                 --addr or FLOTILLA_ADDR"
            .to_owned(),
    };
    Failure::new(Exit::Unreachable, message).code("E0400").help(help)
}

/// Returns the innermost cause of an error. For example, "connection refused" is wrapped in four layers
/// that only say "transport error".
fn root_cause(err: &tonic::transport::Error) -> ConnectError {
    let mut cause: &dyn std::error::Error = err;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = cause.to_string();
    // An error of the OS is capitalised, and its "(os error 111)" suffix is of no use to users.
    let reason =
        text.split_once(" (os error").map_or_else(|| text.clone(), |(message, _)| message.to_lowercase());
    let inner = cause.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    ConnectError { reason, is_slow_handshake: inner.is_some_and(|inner| inner.is::<SlowHandshake>()) }
}
