//! Admission control: the connection limits of the node, and the limits and access rules of an app.

use std::{
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    sync::LazyLock,
};

use bytes::Bytes;
use flotilla_net::{close::reset_on_close, metrics};
use flotilla_rules::{fixed_response::FixedResponse, model::Protocol};
use socket2::SockRef;

use super::{
    generation::WorkerConfig,
    port::{LocalBinding, LocalPort},
    session::{AdmittedConnection, AppPermits, SourceLimitPermit},
};
use crate::{
    generation::outcome::Refusal,
    limit::{
        admission::{ConnectionPermit, LimitReached},
        memory::SHARE_FACTOR,
        semaphore::Permit,
    },
    suspension::Decision,
    worker::Worker,
};

/// How many times the share of an app all apps of one group may hold together.
const GROUP_SHARES: usize = 4;

/// Why the proxy rejects a new client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// The connection is rejected because the proxy's memory budget is nearly used up.
    Overload,
    /// The remaining file descriptors are left to the control plane and to checks.
    Descriptors,
    NodeLimit,
    /// The client address has reached the node's per-source connection limit.
    NodeSourceLimit,
    /// The client address has reached the app's per-source connection limit.
    AppSourceLimit,
    AppLimit,
    RateLimited,
    AccessDenied,
    Banned,
    /// The connection is rejected because the app is in maintenance mode and the connection is not HTTP.
    Maintenance,
    ProxyHeader,
    /// The client closed the connection before sending a PROXY header, as TCP health checks and port scans do.
    ClientClosed,
}

/// Applies the connection limits and access rules to a new connection on a port that needs no TLS, PROXY protocol or
/// other listener filter. Returns `None` if the connection was rejected.
pub(crate) fn admit(
    worker: &Worker,
    binding: &LocalBinding,
    worker_config: &WorkerConfig,
    stream: &impl AsFd,
    peer: SocketAddr,
) -> Option<AdmittedConnection> {
    let permit = acquire_node_permit(worker, worker_config, peer.ip());
    let admitted = permit.and_then(|mut permit| {
        permit.descriptors_left = worker.descriptors.room_above(&stream.as_fd());
        admit_to_app(binding, worker_config, permit, peer)
    });
    match admitted {
        Ok(guard) => Some(guard),
        Err(reason) => {
            reject(worker, worker_config, stream, peer, reason);
            None
        }
    }
}

/// Acquires a permit under the node-wide connection limits for a client connection that has no PROXY protocol header.
pub(crate) fn acquire_node_permit(
    worker: &Worker,
    worker_config: &WorkerConfig,
    client: IpAddr,
) -> Result<ConnectionPermit, RejectReason> {
    if worker_config.is_banned_from_all_apps(client) {
        return Err(RejectReason::Banned);
    }
    if worker.shared.overload.is_shedding() {
        return Err(RejectReason::Overload);
    }
    let admission = &worker.shared.admission;
    // A trusted proxy carries many clients, so it is exempt from the per-source limit.
    let permit = if worker_config.shared.trusts(client) {
        admission.admit_without_source()
    } else {
        admission.admit(client)
    };
    Ok(permit?)
}

/// Whether new connections may have to wait for another node, so that [`admit_to_app_or_wait`] must admit them.
pub(crate) fn may_wait(worker_config: &WorkerConfig) -> bool {
    worker_config.limits_session_rate()
        || worker_config.shared.access_rules.as_ref().is_some_and(|rules| rules.shared_limits.is_some())
}

/// Admits a new connection to an app like [`admit_to_app`], but first applies the rate limits of sessions, and waits for
/// a permit if the app has a fleet-wide connection limit per client address. The caller keeps the node's permit.
pub(crate) async fn admit_to_app_or_wait(
    worker: &Worker,
    binding: &LocalBinding,
    worker_config: &WorkerConfig,
    permit: &ConnectionPermit,
    client: SocketAddr,
    is_new_to_group: bool,
) -> Result<AdmittedConnection, RejectReason> {
    let (config, ip) = (&worker_config.shared, client.ip());
    check_restrictions(worker_config, ip)?;
    worker_config.limit_session_rate(worker, ip).await?;
    let mut leased = None;
    if let Some(shared) = config.access_rules.as_ref().and_then(|rules| rules.shared_limits.as_ref())
        && config.admits(ip)
        && !config.trusts(ip)
        && !permit.is_balancer(ip)
    {
        let app = &config.generation.config;
        let acquire = shared.acquire_for_client(&app.app, ip, app.limits.max_connections_per_ip as usize);
        leased = Some(Box::pin(acquire).await.ok_or(RejectReason::AppSourceLimit)?);
    }
    admit_with_lease(binding, worker_config, permit, client, leased, is_new_to_group)
}

/// Checks a new connection against an app's access rules, and acquires permits under the connection limits of the app,
/// its port and its app group.
pub(crate) fn admit_to_app(
    binding: &LocalBinding,
    worker_config: &WorkerConfig,
    permit: ConnectionPermit,
    client: SocketAddr,
) -> Result<AdmittedConnection, RejectReason> {
    check_restrictions(worker_config, client.ip())?;
    Ok(admit_with_lease(binding, worker_config, &permit, client, None, true)?.holding(permit))
}

/// Counts a request that a trusted proxy has forwarded as one connection of its client, as nginx's `limit_conn` does.
pub(crate) async fn admit_forwarded(
    worker: &Worker,
    worker_config: &WorkerConfig,
    client: IpAddr,
) -> Result<Option<SourceLimitPermit>, RejectReason> {
    let config = &worker_config.shared;
    let Some(rules) = &config.access_rules else { return Ok(None) };
    let Some((sources, max)) = &rules.sources else { return Ok(None) };
    let permit = match &rules.shared_limits {
        Some(shared) => shared
            .acquire_for_client(&config.generation.config.app, client, *max)
            .await
            .map(SourceLimitPermit::Fleet),
        None => sources.try_acquire(client, *max).map(SourceLimitPermit::Node),
    };
    if permit.is_none() {
        worker.limit_metrics.per_source.inc();
        worker_config.local.metrics.rejected_limit.inc();
    }
    permit.map(Some).ok_or(RejectReason::AppSourceLimit)
}

fn admit_with_lease(
    binding: &LocalBinding,
    worker_config: &WorkerConfig,
    permit: &ConnectionPermit,
    client: SocketAddr,
    leased: Option<Permit>,
    is_new_to_group: bool,
) -> Result<AdmittedConnection, RejectReason> {
    // The limits are for clients: an app that has reached one is not unhealthy.
    if worker_config.shared.is_probe_listener {
        permit.unassigned.take();
        return Ok(AdmittedConnection::new(worker_config, (None, None)));
    }
    // An app that has used up its share with connections to its targets must not take the rest with clients.
    let held = worker_config.local.metrics.upstream_active.get();
    if held > u64::from(permit.descriptors_left) * SHARE_FACTOR {
        return Err(RejectReason::Descriptors);
    }
    let mut source = leased.map(SourceLimitPermit::Fleet);
    if let Some(rules) = &worker_config.shared.access_rules {
        let ip = client.ip();
        if !worker_config.shared.admits(ip) {
            return Err(RejectReason::AccessDenied);
        }
        if let Some((sources, max)) = &rules.sources
            && source.is_none()
            && !worker_config.shared.trusts(ip)
            && !permit.is_balancer(ip)
        {
            source = Some(SourceLimitPermit::Node(
                sources.try_acquire(ip, *max).ok_or(RejectReason::AppSourceLimit)?,
            ));
        }
    }
    let (app, on_port, in_group) =
        acquire_app_permits(binding, worker_config, is_new_to_group).ok_or(RejectReason::AppLimit)?;
    // The share of a group is larger than that of an app, so that the group's other apps find room in it.
    let held = app.others().max(in_group.as_ref().map_or(0, |group| group.others() / GROUP_SHARES));
    if !permit.is_within_share(held) {
        return Err(RejectReason::NodeLimit);
    }
    permit.unassigned.take();
    Ok(AdmittedConnection::new(worker_config, (Some((app, on_port, in_group)), source)))
}

/// Returns `None` if a limit is reached.
pub(crate) fn acquire_app_permits(
    binding: &LocalBinding,
    worker_config: &WorkerConfig,
    is_new_to_group: bool,
) -> Option<AppPermits> {
    let generation = &worker_config.shared.generation;
    Some((
        generation.connection_limit.try_acquire(generation.config.limits.max_connections as usize)?,
        binding.shared.connection_limit.try_acquire(worker_config.shared.max_connections)?,
        if is_new_to_group { generation.membership.admit().ok()? } else { None },
    ))
}

/// Rejects the connection of a banned client, and a TCP or UDP session of an app in maintenance.
fn check_restrictions(worker_config: &WorkerConfig, ip: IpAddr) -> Result<(), RejectReason> {
    let is_http = worker_config.shared.protocol.is_http();
    if worker_config.is_banned(ip) {
        return Err(RejectReason::Banned);
    }
    if !is_http && matches!(worker_config.suspension(ip), Decision::Reject(_)) {
        return Err(RejectReason::Maintenance);
    }
    Ok(())
}

/// Counts a connection that its app has rejected.
pub(crate) fn record_rejection(
    worker: &Worker,
    worker_config: &WorkerConfig,
    client: SocketAddr,
    reason: RejectReason,
) {
    let metrics = &worker_config.local.metrics;
    worker_config.stats.iter().for_each(|stats| stats.record_refusal(reason.refusal()));
    record_limit_hit(worker, Some(&metrics.app), client, reason);
    match reason {
        RejectReason::Overload | RejectReason::Descriptors => metrics.rejected_overload.inc(),
        RejectReason::NodeLimit
        | RejectReason::AppLimit
        | RejectReason::NodeSourceLimit
        | RejectReason::AppSourceLimit => metrics.rejected_limit.inc(),
        // The rate limit has counted it.
        RejectReason::RateLimited => {}
        RejectReason::AccessDenied => metrics.rejected_access.inc(),
        RejectReason::Banned => metrics.rejected_banned.inc(),
        RejectReason::Maintenance => metrics.rejected_maintenance.inc(),
        RejectReason::ProxyHeader | RejectReason::ClientClosed => metrics.rejected_proxy_header.inc(),
    }
}

/// Counts a connection that was rejected before it named a host. `any_config` is that of any app of the port.
pub(crate) fn record_early_rejection(
    worker: &Worker,
    port: &LocalPort,
    any_config: &WorkerConfig,
    client: SocketAddr,
    reason: RejectReason,
) {
    if port.has_sole_app() {
        return record_rejection(worker, any_config, client, reason);
    }
    record_limit_hit(worker, None, client, reason);
    let label = match reason {
        RejectReason::Overload | RejectReason::Descriptors => "overload",
        RejectReason::Banned => "banned",
        RejectReason::ProxyHeader | RejectReason::ClientClosed => "proxy_header",
        RejectReason::NodeLimit
        | RejectReason::NodeSourceLimit
        | RejectReason::AppSourceLimit
        | RejectReason::AppLimit
        | RejectReason::RateLimited
        | RejectReason::AccessDenied
        | RejectReason::Maintenance => "limit",
    };
    metrics::port_rejected(port.listener.port, label);
}

/// Also logs a warning if the operator may need to change a per-source limit.
fn record_limit_hit(worker: &Worker, app: Option<&str>, client: SocketAddr, reason: RejectReason) {
    if let Some(setting) = reason.source_limit_setting()
        && worker.shared.admission.may_warn(worker.clock.now())
    {
        tracing::warn!(
            address = %client.ip().to_canonical(), app = app.map(tracing::field::display), setting,
            "connection rejected: per-source connection limit reached; if this address is a load balancer, add it to \
             the listener's `trusted_proxies`"
        );
    }
    let limits = &worker.limit_metrics;
    match reason {
        RejectReason::Overload => limits.memory.inc(),
        RejectReason::Descriptors => limits.descriptors.inc(),
        RejectReason::NodeLimit | RejectReason::AppLimit => limits.connections.inc(),
        RejectReason::NodeSourceLimit | RejectReason::AppSourceLimit => limits.per_source.inc(),
        RejectReason::RateLimited
        | RejectReason::AccessDenied
        | RejectReason::Banned
        | RejectReason::Maintenance
        | RejectReason::ProxyHeader
        | RejectReason::ClientClosed => {}
    }
}

pub(crate) fn reject(
    worker: &Worker,
    worker_config: &WorkerConfig,
    stream: &impl AsFd,
    client: SocketAddr,
    reason: RejectReason,
) {
    record_rejection(worker, worker_config, client, reason);
    signal_rejection(worker_config, stream, reason);
}

pub(crate) fn signal_rejection(worker_config: &WorkerConfig, stream: &impl AsFd, reason: RejectReason) {
    let is_plain = worker_config.shared.listener_filters.as_ref().is_none_or(|filters| filters.tls.is_none());
    match (worker_config.shared.protocol, reason) {
        (
            Protocol::Http | Protocol::Http3,
            RejectReason::AppLimit
            | RejectReason::NodeLimit
            | RejectReason::Overload
            | RejectReason::Descriptors,
        ) if is_plain => reject_over_limit(stream),
        (
            Protocol::Http | Protocol::Http3,
            RejectReason::Overload
            | RejectReason::Descriptors
            | RejectReason::NodeLimit
            | RejectReason::NodeSourceLimit
            | RejectReason::AppSourceLimit
            | RejectReason::AppLimit
            | RejectReason::RateLimited,
        ) => {}
        // Reset, so that the client does not mistake the rejection for a normal close without data.
        (Protocol::Tcp | Protocol::Udp, _)
        | (
            Protocol::Http | Protocol::Http3,
            RejectReason::Banned
            | RejectReason::Maintenance
            | RejectReason::AccessDenied
            | RejectReason::ProxyHeader
            | RejectReason::ClientClosed,
        ) => reset_on_close(stream),
    }
}

impl RejectReason {
    /// Returns the response for a request on a connection that is rejected for this reason.
    pub(crate) fn response(self) -> FixedResponse {
        match self {
            RejectReason::Overload
            | RejectReason::Descriptors
            | RejectReason::NodeLimit
            | RejectReason::NodeSourceLimit
            | RejectReason::AppSourceLimit
            | RejectReason::AppLimit
            | RejectReason::RateLimited
            | RejectReason::Maintenance => FixedResponse::OVER_LIMIT,
            RejectReason::Banned
            | RejectReason::AccessDenied
            | RejectReason::ProxyHeader
            | RejectReason::ClientClosed => FixedResponse::FORBIDDEN,
        }
    }

    fn refusal(self) -> Refusal {
        match self {
            RejectReason::AppSourceLimit
            | RejectReason::AppLimit
            | RejectReason::RateLimited
            | RejectReason::AccessDenied
            | RejectReason::Banned
            | RejectReason::Maintenance => Refusal::Ordered,
            RejectReason::ProxyHeader => Refusal::Mismatch,
            RejectReason::Overload
            | RejectReason::Descriptors
            | RejectReason::NodeLimit
            | RejectReason::NodeSourceLimit
            | RejectReason::ClientClosed => Refusal::Unrelated,
        }
    }

    /// Returns the name of the setting that caused a connection to be rejected, if it is a per-source connection limit.
    fn source_limit_setting(self) -> Option<&'static str> {
        match self {
            RejectReason::NodeSourceLimit => Some("max_connections_per_source of the node"),
            RejectReason::AppSourceLimit => Some("limits.max_connections_per_ip of the app"),
            RejectReason::Overload
            | RejectReason::Descriptors
            | RejectReason::NodeLimit
            | RejectReason::AppLimit => None,
            RejectReason::Banned | RejectReason::Maintenance | RejectReason::RateLimited => None,
            RejectReason::AccessDenied | RejectReason::ProxyHeader | RejectReason::ClientClosed => None,
        }
    }
}

impl From<LimitReached> for RejectReason {
    fn from(limit: LimitReached) -> RejectReason {
        match limit {
            LimitReached::Node => RejectReason::NodeLimit,
            LimitReached::Source => RejectReason::NodeSourceLimit,
        }
    }
}

/// Sends a 503 on a client connection that exceeds a connection limit. Best effort: the connection is closed
/// immediately afterwards.
fn reject_over_limit(stream: &impl AsFd) {
    // Serialized once, because this runs for every connection while the node is overloaded.
    static RESPONSE: LazyLock<Bytes> = LazyLock::new(|| FixedResponse::OVER_LIMIT.to_bytes());
    let _ignored = SockRef::from(stream).send_with_flags(&RESPONSE, libc::MSG_NOSIGNAL);
}
