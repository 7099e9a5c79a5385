//! The ports that every node opens for external load balancers: HAProxy agent checks, TCP health check ports and xDS.
//!
//! Check results depend only on the node's running state and the committed fleet state (see `app_health`), so they are
//! available without a leader or a quorum.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_proxy::Proxy;
use flotilla_raft_store::{Balancer, BalancerKind, Fleet, NodeId};
use flotilla_spec::AppName;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::{Semaphore, watch},
    task::{AbortHandle, JoinSet},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{
    Balancers,
    app_health::{AppHealth, AppHealthMap, awaiting_challenges, evaluate_app_health},
    envoy,
};
use crate::{
    config::Config,
    host::{resync, sockets},
};

/// Delay before retrying to open a health check port.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node recomputes the health that it reports to external load balancers for all apps, rather than only for
/// changed ones. With many apps, the interval is longer.
const FULL_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent load balancer health checks on one port; further ones wait. HAProxy runs one at a time
/// per server and thread.
const CHECKS_MAX: usize = 256;
/// Timeout for serving one load balancer health check, from accepting the connection to sending the response.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of the app name that an HAProxy agent check may send, in bytes.
const NAME_BYTES_MAX: usize = 128;
/// Idle time after which an app name that an HAProxy agent check sent without a trailing newline is considered
/// complete.
const NAME_IDLE_TIMEOUT: Duration = Duration::from_millis(50);
/// How long to wait, after responding to a health check, for the load balancer to close the connection first.
const LINGER: Duration = Duration::from_millis(500);
/// How long an external HAProxy counts as active after it last sent an agent check (`agent-check`) to this node.
const SOURCE_TTL: Duration = Duration::from_secs(10);
/// Maximum number of source addresses of HAProxy agent checks that are tracked per app; further addresses share one
/// entry.
const SOURCES_MAX: usize = 64;

pub async fn run(
    state: Arc<Balancers>,
    proxy: Proxy,
    config: Arc<Config>,
    stopping: CancellationToken,
) -> anyhow::Result<()> {
    let mut fleet = state.replica.fleet.clone();
    let mut running = proxy.changes();
    let mut retry = tokio::time::interval(RETRY_INTERVAL);
    retry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut previous = Arc::<Fleet>::default();
    let mut last_full_refresh = Instant::now();
    let mut ports = Ports::default();
    let mut stopped = false;
    let mut awaiting = BTreeSet::new();
    loop {
        let current = fleet.borrow_and_update().clone();
        let mut apps = current.apps_changed_on(state.replica.me(), &previous);
        apps.extend(running.take().iter().filter_map(|app| AppName::parse(app).ok()));
        // Challenge ports belong to no app, so these apps get no change event when the ports open or close.
        apps.append(&mut awaiting);
        let is_full_refresh = stopping.is_cancelled()
            || current.members != previous.members
            || last_full_refresh.elapsed() >= resync::period(FULL_REFRESH_INTERVAL, current.apps.len());
        let is_suspended = |app: &str| proxy.is_suspended(app);
        let mut app_health = if is_full_refresh {
            last_full_refresh = Instant::now();
            evaluate_app_health(
                &current,
                state.replica.me(),
                &proxy.status(),
                stopping.is_cancelled(),
                is_suspended,
            )
        } else {
            let status = proxy.status_of(apps.iter().map(AppName::as_str));
            let fresh = evaluate_app_health(&current, state.replica.me(), &status, false, is_suspended);
            let mut app_health = AppHealthMap::clone(&state.app_health.borrow());
            for app in apps {
                match fresh.get(&app) {
                    Some(health) => drop(app_health.insert(app, *health)),
                    None => drop(app_health.remove(&app)),
                }
            }
            app_health
        };
        if stopping.is_cancelled() {
            // A stopping node closes its ports one by one; report its apps as draining until the process exits.
            for app in state.app_health.borrow().keys() {
                app_health.entry(app.clone()).or_insert(AppHealth::Drain);
            }
        } else {
            awaiting = awaiting_challenges(&current, state.replica.me(), |port| proxy.is_listening(port));
            for app in &awaiting {
                app_health.entry(app.clone()).or_insert(AppHealth::Challenge);
            }
        }
        state.app_health.send_if_modified(|previous| {
            let changed = **previous != app_health;
            if changed {
                *previous = Arc::new(app_health);
            }
            changed
        });
        ports.open(&state, &config, &current.balancers);
        previous = current;
        // Cancel-safe: watch channels and intervals keep their state.
        tokio::select! {
            changed = fleet.changed() => changed?,
            () = running.changed() => {}
            () = stopping.cancelled(), if !stopped => {}
            _ = retry.tick() => {}
        }
        stopped = stopping.is_cancelled();
    }
}

/// The open ports for load balancer health checks, with one task for each.
#[derive(Default)]
struct Ports {
    open: BTreeMap<String, (Arc<Balancer>, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl Ports {
    fn open(&mut self, state: &Arc<Balancers>, config: &Config, balancers: &BTreeMap<String, Arc<Balancer>>) {
        while self.tasks.try_join_next().is_some() {}
        self.open.retain(|name, (settings, task)| {
            let same =
                balancers.get(name).is_some_and(|wanted| Arc::ptr_eq(wanted, settings) || wanted == settings);
            if !same {
                task.abort();
            }
            same && !task.is_finished()
        });
        for (name, settings) in balancers {
            let Some(port) = settings.kind.port().filter(|_| !self.open.contains_key(name)) else { continue };
            let address = match settings.kind {
                BalancerKind::Envoy { .. } => envoy::serve::address(config.cluster_listen, port),
                BalancerKind::AgentCheck { .. }
                | BalancerKind::TcpCheck { .. }
                | BalancerKind::Haproxy(_)
                | BalancerKind::Nginx { .. } => traffic_address(config.traffic_address, port),
            };
            let task = self.tasks.spawn(serve(state.clone(), name.clone(), settings.clone(), address));
            self.open.insert(name.clone(), (settings.clone(), task));
        }
    }
}

/// Returns the address on which the node serves health checks for external load balancers. It uses the same IP address
/// as the apps, so that any load balancer that can reach the apps can also reach `port`.
fn traffic_address(traffic: Option<IpAddr>, port: u16) -> SocketAddr {
    (traffic.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port).into()
}

async fn serve(state: Arc<Balancers>, name: String, settings: Arc<Balancer>, address: SocketAddr) {
    let result = match &settings.kind {
        BalancerKind::AgentCheck { .. } => serve_agent_checks(&state, &settings, address).await,
        BalancerKind::TcpCheck { closes_on_drain, .. } => match settings.apps.first() {
            Some(app) => listen_while_healthy(&state, app, *closes_on_drain, address).await,
            None => return,
        },
        BalancerKind::Envoy { .. } => match sockets::listen(address).await {
            Ok((listener, is_open)) => {
                let serving = envoy::serve::run(listener, state, name.clone());
                is_open.hold_during(serving).await.map_err(std::io::Error::other)
            }
            Err(err) => Err(err),
        },
        BalancerKind::Haproxy(_) | BalancerKind::Nginx { .. } => return,
    };
    if let Err(err) = result {
        warn!(balancer = name, %address, error = %err, "failed to serve the balancer port; retrying");
    }
}

/// Keeps the port for a load balancer's TCP health checks open while the app is serving. Otherwise the port is closed,
/// so that the checks are refused immediately.
async fn listen_while_healthy(
    state: &Balancers,
    app: &AppName,
    closes_on_drain: bool,
    address: SocketAddr,
) -> std::io::Result<()> {
    let mut app_health = state.app_health.subscribe();
    loop {
        let is_healthy =
            |app_health: &Arc<AppHealthMap>| should_listen(app_health.get(app).copied(), closes_on_drain);
        if app_health.wait_for(is_healthy).await.is_err() {
            return Ok(());
        }
        let (listener, _is_open) = sockets::listen(address).await?;
        info!(%app, %address, "check port is open");
        loop {
            // Cancel-safe: a pending connection is accepted in the next iteration, or reset when the port closes.
            tokio::select! {
                accepted = listener.accept() => drop(accepted?),
                changed = app_health.changed() => if changed.is_err() { return Ok(()) },
            }
            if !is_healthy(&app_health.borrow_and_update()) {
                break;
            }
        }
        info!(%app, %address, "check port is closed");
    }
}

fn should_listen(health: Option<AppHealth>, closes_on_drain: bool) -> bool {
    match health {
        Some(AppHealth::Ready | AppHealth::Challenge) => true,
        Some(AppHealth::Drain) => !closes_on_drain,
        Some(AppHealth::Down) | None => false,
    }
}

async fn serve_agent_checks(
    state: &Arc<Balancers>,
    settings: &Arc<Balancer>,
    address: SocketAddr,
) -> std::io::Result<()> {
    let (listener, _is_open) = sockets::listen(address).await?;
    let permits = Arc::new(Semaphore::new(CHECKS_MAX));
    let mut checks = JoinSet::new();
    loop {
        while checks.try_join_next().is_some() {}
        let Ok(permit) = permits.clone().acquire_owned().await else { return Ok(()) };
        let (stream, peer) = listener.accept().await?;
        let (state, settings) = (state.clone(), settings.clone());
        checks.spawn(async move {
            let _permit = permit;
            // Errors are ignored, because the balancer repeats an aborted check.
            let _gone =
                tokio::time::timeout(CHECK_TIMEOUT, handle_agent_check(&state, &settings, stream, peer.ip()))
                    .await;
        });
    }
}

async fn handle_agent_check(
    state: &Balancers,
    settings: &Balancer,
    mut stream: TcpStream,
    source: IpAddr,
) -> std::io::Result<()> {
    let app = match settings.apps.len() {
        1 => settings.apps.first().cloned(),
        _ => {
            let app = AppName::parse(read_line(&mut stream).await?.trim()).ok();
            app.filter(|app| settings.apps.is_empty() || settings.apps.contains(app))
        }
    };
    let health = app.as_ref().and_then(|app| state.app_health.borrow().get(app).copied());
    let response = match app {
        Some(_) => agent_check_response(health, weight(state)),
        None => NO_SUCH_APP.to_owned(),
    };
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    if let Some(app) = app {
        state.agent_check_clients.record(&app, source, health, Instant::now());
    }
    // Closing with unread data would reset the connection, and the response could be lost.
    let _ignored = tokio::time::timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    Ok(())
}

/// Reads the request of an HAProxy agent check, up to the newline. HAProxy sends the string configured as `agent-send`
/// verbatim, usually with a newline.
async fn read_line(stream: &mut TcpStream) -> std::io::Result<String> {
    let mut line = [0; NAME_BYTES_MAX];
    let mut length = 0;
    while length < line.len() && !line[..length].contains(&b'\n') {
        let read_timeout = if length == 0 { CHECK_TIMEOUT } else { NAME_IDLE_TIMEOUT };
        match tokio::time::timeout(read_timeout, stream.read(&mut line[length..])).await {
            Ok(Ok(0)) | Err(_) => break,
            Ok(read) => length += read?,
        }
    }
    let line = &line[..length];
    let end = line.iter().position(|byte| *byte == b'\n').unwrap_or(length);
    Ok(String::from_utf8_lossy(&line[..end]).into_owned())
}

const NO_SUCH_APP: &str = "down #no such app\n";

/// Formats the response to an HAProxy agent check.
///
/// HAProxy keeps earlier states until they are cancelled, so the response includes `ready` to cancel `drain` or
/// `maint`, and `up` to cancel `down`. The `#` that introduces a reason text needs a space before it, because HAProxy
/// splits words only at whitespace or a comma (configuration.txt, agent-check).
fn agent_check_response(health: Option<AppHealth>, weight: u32) -> String {
    match health {
        Some(AppHealth::Ready | AppHealth::Challenge) => format!("ready up {weight}%\n"),
        Some(AppHealth::Drain) => "up drain\n".to_owned(),
        Some(AppHealth::Down) => "ready down #no target answers\n".to_owned(),
        None => "maint\n".to_owned(),
    }
}

fn weight(state: &Balancers) -> u32 {
    state
        .replica
        .fleet
        .borrow()
        .members
        .get(&state.replica.me())
        .map_or(100, |member| member.weight.clamp(1, 100))
}

/// For each source address, the time of its last HAProxy agent check for an app, and the health status that was sent in
/// response.
type Sources = BTreeMap<IpAddr, (Instant, Option<AppHealth>)>;

/// The load balancers that send HAProxy agent checks to this node, and the last response that each received.
#[derive(Default)]
pub(crate) struct AgentCheckClients {
    by_app: Mutex<BTreeMap<AppName, Sources>>,
    changed: watch::Sender<()>,
}

impl AgentCheckClients {
    fn record(&self, app: &AppName, source: IpAddr, reported: Option<AppHealth>, now: Instant) {
        let mut by_app = self.by_app.lock().unwrap_or_else(PoisonError::into_inner);
        let sources = by_app.entry(app.clone()).or_default();
        sources.retain(|_, (at, _)| now.duration_since(*at) <= SOURCE_TTL);
        let source = match sources.len() < SOURCES_MAX || sources.contains_key(&source) {
            true => source,
            false => Ipv6Addr::UNSPECIFIED.into(),
        };
        let has_changed =
            sources.insert(source, (now, reported)).map(|(_, previous)| previous) != Some(reported);
        drop(by_app);
        if has_changed {
            self.changed.send_replace(());
        }
    }

    /// Returns the apps that are draining on this node and whose drain status has been sent to every HAProxy instance
    /// that polls them with agent checks.
    pub(crate) fn confirmed_drains(&self, app_health: &AppHealthMap, now: Instant) -> BTreeSet<AppName> {
        let by_app = self.by_app.lock().unwrap_or_else(PoisonError::into_inner);
        if by_app.is_empty() {
            return BTreeSet::new();
        }
        let is_confirmed = |app: &AppName| {
            let Some(sources) = by_app.get(app) else { return false };
            let mut active =
                sources.values().filter(|(at, _)| now.duration_since(*at) <= SOURCE_TTL).peekable();
            active.peek().is_some() && active.all(|(_, reported)| *reported != Some(AppHealth::Ready))
        };
        let drains = app_health.iter().filter(|(_, health)| **health == AppHealth::Drain);
        drains.map(|(app, _)| app).filter(|app| is_confirmed(app)).cloned().collect()
    }

    /// Returns the addresses of the external load balancers that have recently sent this node an HAProxy agent check.
    pub(crate) fn sources(&self, now: Instant) -> BTreeSet<IpAddr> {
        let by_app = self.by_app.lock().unwrap_or_else(PoisonError::into_inner);
        let active = by_app.values().flatten().filter(|(_, (at, _))| now.duration_since(*at) <= SOURCE_TTL);
        active.map(|(source, _)| *source).filter(|source| !source.is_unspecified()).collect()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

/// Returns the `(node, app)` pairs that may still receive new sessions from load balancers that use HAProxy agent
/// checks. A pair is left out once every such load balancer has received a `drain` response for it.
pub(super) fn routed_pairs<'a>(
    services: impl Iterator<Item = &'a super::desired::Service>,
    confirmed_drains: impl Fn(NodeId) -> BTreeSet<AppName>,
) -> BTreeSet<(NodeId, AppName)> {
    let mut by_node: BTreeMap<NodeId, BTreeSet<AppName>> = BTreeMap::new();
    let mut routed = BTreeSet::new();
    for service in services {
        for endpoint in &service.endpoints {
            let confirmed_drains =
                by_node.entry(endpoint.node).or_insert_with(|| confirmed_drains(endpoint.node));
            if !confirmed_drains.contains(&service.app) {
                routed.insert((endpoint.node, service.app.clone()));
            }
        }
    }
    routed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_check_responses_use_haproxy_keywords() {
        for (health, expected) in [
            (Some(AppHealth::Ready), "ready up 75%\n"),
            (Some(AppHealth::Challenge), "ready up 75%\n"),
            (Some(AppHealth::Drain), "up drain\n"),
            (Some(AppHealth::Down), "ready down #no target answers\n"),
            (None, "maint\n"),
        ] {
            assert_eq!(agent_check_response(health, 75), expected);
            assert_valid_agent_response(expected);
        }
        assert_valid_agent_response(NO_SUCH_APP);
    }

    /// Asserts that a response to an HAProxy agent check is valid, by parsing it as HAProxy's
    /// `tcpcheck_agent_expect_recv` does.
    fn assert_valid_agent_response(response: &str) {
        let line = response.strip_suffix('\n').expect("HAProxy ignores a line without a newline");
        for word in line.split([' ', '\t', ',']).take_while(|word| !word.starts_with('#')) {
            let is_share = word.strip_suffix('%').is_some_and(|share| share.parse::<u8>().is_ok());
            assert!(
                is_share || ["up", "down", "ready", "drain", "maint"].contains(&word),
                "{word:?} in {response:?}"
            );
        }
    }

    #[test]
    fn a_check_port_is_open_while_the_app_serves_and_on_drain_as_configured() {
        for (health, lenient, strict) in [
            (Some(AppHealth::Ready), true, true),
            (Some(AppHealth::Challenge), true, true),
            (Some(AppHealth::Drain), true, false),
            (Some(AppHealth::Down), false, false),
            (None, false, false),
        ] {
            assert_eq!(
                (should_listen(health, false), should_listen(health, true)),
                (lenient, strict),
                "{health:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_is_confirmed_when_every_polling_balancer_has_received_it() {
        let web = AppName::parse("web").unwrap();
        let agents = AgentCheckClients::default();
        let drains = AppHealthMap::unit(web.clone(), AppHealth::Drain);
        let is_confirmed = || agents.confirmed_drains(&drains, Instant::now()).contains(&web);
        let [first, second] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        assert!(!is_confirmed(), "no balancer has checked, so the drain is not confirmed");
        agents.record(&web, first, Some(AppHealth::Ready), Instant::now());
        agents.record(&web, second, Some(AppHealth::Ready), Instant::now());
        agents.record(&web, first, Some(AppHealth::Drain), Instant::now());
        assert!(!is_confirmed(), "the second balancer has not checked again yet");
        agents.record(&web, second, Some(AppHealth::Drain), Instant::now());
        assert!(is_confirmed());
        agents.record(&web, second, Some(AppHealth::Ready), Instant::now());
        assert!(!is_confirmed());
        tokio::time::advance(SOURCE_TTL / 2).await;
        agents.record(&web, first, Some(AppHealth::Drain), Instant::now());
        tokio::time::advance(SOURCE_TTL / 2 + Duration::from_secs(1)).await;
        assert!(is_confirmed(), "the second balancer has expired");
    }
}
