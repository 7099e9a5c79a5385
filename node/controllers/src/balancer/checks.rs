//! The ports that every node opens for external load balancers: HAProxy agent checks, TCP health check ports and xDS.
//!
//! Check results come from `local`, so they are available without a leader or a quorum.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::Concern;
use flotilla_raft_store::{Balancer, BalancerKind};
use flotilla_spec::AppName;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::Semaphore,
    task::{AbortHandle, JoinSet},
};
use tracing::info;

use super::{
    Balancers, envoy,
    local::{Subject, parse_port},
    names,
    pollers::Check,
    readiness::Health,
};
use crate::{config::Config, host::sockets};

/// Delay before retrying to open a health check port.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent load balancer health checks on one port; further ones wait. HAProxy runs one at a time
/// per server and thread.
const CHECKS_MAX: usize = 256;
/// Timeout for serving one load balancer health check, from accepting the connection to sending the response.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of the line that an HAProxy agent check may send, in bytes.
const NAME_BYTES_MAX: usize = 128;
/// Idle time after which a line that an HAProxy agent check sent without a trailing newline is considered
/// complete.
const NAME_IDLE_TIMEOUT: Duration = Duration::from_millis(50);
/// How long to wait, after responding to a health check, for the load balancer to close the connection first.
const LINGER: Duration = Duration::from_millis(500);

pub async fn run(state: Arc<Balancers>, config: Arc<Config>) -> anyhow::Result<()> {
    let mut served = state.local.served.clone();
    let mut retry = tokio::time::interval(RETRY_INTERVAL);
    retry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut ports = Ports::default();
    loop {
        let fleet = served.borrow_and_update().fleet.clone();
        ports.open(&state, &config, &fleet.balancers);
        // Cancel-safe: watch channels and intervals keep their state.
        tokio::select! {
            changed = served.changed() => changed?,
            _ = retry.tick(), if !fleet.balancers.is_empty() => {}
        }
    }
}

/// The open ports for load balancer health checks, with one task for each.
#[derive(Default)]
struct Ports {
    open: BTreeMap<String, (Arc<Balancer>, AbortHandle)>,
    /// Each ends with its error, if any.
    tasks: JoinSet<Option<String>>,
    /// The errors of the last attempts.
    failures: BTreeMap<String, Concern>,
}

impl Ports {
    fn open(&mut self, state: &Arc<Balancers>, config: &Config, balancers: &BTreeMap<String, Arc<Balancer>>) {
        let mut earlier = std::mem::take(&mut self.failures);
        for error in std::iter::from_fn(|| self.tasks.try_join_next()).flatten().flatten() {
            let concern = earlier.remove(&error).unwrap_or_default();
            concern.raise(&error);
            self.failures.insert(error, concern);
        }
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
                | BalancerKind::Exported(_)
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

async fn serve(
    state: Arc<Balancers>,
    name: String,
    settings: Arc<Balancer>,
    address: SocketAddr,
) -> Option<String> {
    let result = match &settings.kind {
        BalancerKind::AgentCheck { .. } => serve_agent_checks(&state, &settings, address).await,
        BalancerKind::TcpCheck { closes_on_drain, .. } => {
            listen_while_healthy(&state, settings.apps.first()?, *closes_on_drain, address).await
        }
        BalancerKind::Envoy { .. } => match sockets::listen(address) {
            Ok((listener, is_open)) => {
                let serving = envoy::serve::run(listener, state, name.clone());
                is_open.hold_during(serving).await.map_err(std::io::Error::other)
            }
            Err(err) => Err(err),
        },
        BalancerKind::Haproxy(_) | BalancerKind::Nginx { .. } | BalancerKind::Exported(_) => return None,
    };
    result.err().map(|error| format!("failed to serve the port of balancer {name} on {address}: {error}"))
}

/// Keeps the port for a load balancer's TCP health checks open while the app is serving. Otherwise the port is closed,
/// so that the checks are refused immediately.
async fn listen_while_healthy(
    state: &Balancers,
    app: &AppName,
    closes_on_drain: bool,
    address: SocketAddr,
) -> std::io::Result<()> {
    let subject = Subject::App(app.clone());
    loop {
        state.local.wait_for(&subject, |health| should_listen(health, closes_on_drain)).await;
        let (listener, _is_open) = sockets::listen(address)?;
        info!(%app, %address, "check port is open");
        let closed = state.local.wait_for(&subject, |health| !should_listen(health, closes_on_drain));
        tokio::pin!(closed);
        loop {
            // Cancel-safe: a pending connection is accepted in the next iteration, or reset when the port closes.
            tokio::select! {
                accepted = listener.accept() => {
                    state.local.record_check(accepted?.1.ip(), subject.clone(), Check::Tcp);
                }
                () = &mut closed => break,
            }
        }
        info!(%app, %address, "check port is closed");
    }
}

fn should_listen(health: Option<Health>, closes_on_drain: bool) -> bool {
    match health {
        Some(Health::Ready | Health::Challenge) => true,
        Some(Health::Drain) => !closes_on_drain,
        Some(Health::Outdated | Health::Down | Health::Starting | Health::Closing) | None => false,
    }
}

async fn serve_agent_checks(
    state: &Arc<Balancers>,
    settings: &Arc<Balancer>,
    address: SocketAddr,
) -> std::io::Result<()> {
    let (listener, _is_open) = sockets::listen(address)?;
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
    let subject = match settings.apps.len() {
        1 => settings.apps.first().cloned().map(Subject::App),
        _ => parse_request(&read_line(&mut stream).await?).filter(|subject| match subject {
            Subject::App(app) | Subject::AppOnPort(app, _) => {
                settings.apps.is_empty() || settings.apps.contains(app)
            }
            Subject::Node | Subject::Port(_) => true,
        }),
    };
    let verdict = subject.as_ref().map(|subject| state.local.evaluate(subject));
    let response = match &verdict {
        Some(verdict) => agent_check_response(verdict.health, weight(state)),
        None => NO_SUCH_APP.to_owned(),
    };
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    if let Some(subject) = subject {
        state.local.record_check(source, subject, Check::Agent);
    }
    // Closing with unread data would reset the connection, and the response could be lost.
    let _ignored = tokio::time::timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    Ok(())
}

/// Parses an app's name, a backend's such as `tcp_443` or `tcp_443.web`, or the parameters of `/readyz`: `port=443`,
/// `app=web` or `port=443&app=web`.
fn parse_request(line: &str) -> Option<Subject> {
    if !line.contains('=') {
        return names::parse(line.trim());
    }
    let (mut app, mut port) = (None, None);
    for parameter in line.trim().split('&') {
        match parameter.split_once('=').unwrap_or(("app", parameter)) {
            ("app", name) => app = Some(AppName::parse(name).ok()?),
            ("port", text) => port = Some(parse_port(text)?),
            _ => return None,
        }
    }
    Some(Subject::new(app, port))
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
fn agent_check_response(health: Option<Health>, weight: u32) -> String {
    match health {
        Some(Health::Ready | Health::Challenge) => format!("ready up {weight}%\n"),
        Some(Health::Outdated | Health::Drain | Health::Closing) => "up drain\n".to_owned(),
        Some(Health::Down | Health::Starting) => "ready down #no target answers\n".to_owned(),
        None => "maint\n".to_owned(),
    }
}

fn weight(state: &Balancers) -> u32 {
    let served = state.local.served.borrow();
    served.fleet.members.get(&served.identity.node).map_or(100, |member| member.weight.clamp(1, 100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_check_responses_use_haproxy_keywords() {
        for (health, expected) in [
            (Some(Health::Ready), "ready up 75%\n"),
            (Some(Health::Challenge), "ready up 75%\n"),
            (Some(Health::Drain), "up drain\n"),
            (Some(Health::Down), "ready down #no target answers\n"),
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
            (Some(Health::Ready), true, true),
            (Some(Health::Challenge), true, true),
            (Some(Health::Drain), true, false),
            (Some(Health::Closing), false, false),
            (Some(Health::Down), false, false),
            (None, false, false),
        ] {
            assert_eq!(
                (should_listen(health, false), should_listen(health, true)),
                (lenient, strict),
                "{health:?}"
            );
        }
    }

    #[test]
    fn an_agent_check_names_an_app_or_a_port_and_no_app_name_is_a_port() {
        use flotilla_raft_store::PortId;
        let app = |name| AppName::parse(name).unwrap();
        for (line, expected) in [
            ("web\r", Some(Subject::App(app("web")))),
            ("web-9", Some(Subject::App(app("web-9")))),
            ("443", Some(Subject::App(app("443")))),
            ("port=443", Some(Subject::Port(PortId::tcp(443)))),
            ("port=udp:53&app=dns", Some(Subject::AppOnPort(app("dns"), PortId::udp(53)))),
            ("", None),
            ("tcp_443", Some(Subject::Port(PortId::tcp(443)))),
            ("udp_53.dns", Some(Subject::AppOnPort(app("dns"), PortId::udp(53)))),
            ("port=https", None),
            ("prot=443", None),
        ] {
            assert_eq!(parse_request(line), expected, "{line}");
        }
    }
}
