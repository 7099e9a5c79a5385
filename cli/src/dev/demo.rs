//! The demo app: three targets that respond with their names, and two versions of its spec.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_api::{
    state::{Desired, RolloutState},
    v1::{ApplyAppsRequest, ListPortsRequest},
};
use flotilla_node::proxy::upstream::one_shot;
use flotilla_spec::Format;
use http_body_util::{Empty, Full};
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    header::{CONTENT_TYPE, HOST},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{POLL_INTERVAL, START_TIMEOUT, layout::Layout, startup_failure};
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    follow::{self, RolloutRef},
};

pub(super) const APP: &str = "hello";
const TARGET_COUNT: usize = 3;
/// Maximum number of concurrent connections to each of the demo app's HTTP servers. Further connections wait in the
/// listen backlog.
const CONNECTIONS_MAX: usize = 4096;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Details of the running demo app, which `flotilla dev` prints in its startup banner.
pub(super) struct Demo {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) targets: usize,
    /// The spec file with the next version of the demo app, which the user can apply to try a rollout.
    pub(super) next_spec_file: PathBuf,
    pub(super) elapsed: Duration,
}

/// Applies the demo app, and waits until it responds on every node.
pub(super) async fn start(
    client: &Client,
    layout: &Layout,
    targets: &Targets,
    port: u16,
    data_dir: &Path,
) -> Result<Demo, Failure> {
    let started = Instant::now();
    let port = layout.demo_port(port);
    apply(client, &spec(port, &targets.addresses)).await?;
    let addresses = wait_until_serving(client, layout).await?;
    let next_spec_file = data_dir.join("hello-v2.toml");
    fs::write(&next_spec_file, next_spec(port, &targets.addresses))?;
    Ok(Demo { addresses, targets: targets.addresses.len(), next_spec_file, elapsed: started.elapsed() })
}

async fn apply(client: &Client, toml: &str) -> Result<(), Failure> {
    let specs = flotilla_spec::parse(toml, Format::Toml)
        .map_err(|_| Failure::new(Exit::Failed, "the demo app is not a valid spec"))?;
    let apps = crate::app::apply::app_changes(&specs, None)?;
    let request = ApplyAppsRequest { request: Some(client.request_id()), apps, ..Default::default() };
    let reply =
        client.write(START_TIMEOUT, async |channel| fleet(channel).apply_apps(request.clone()).await).await?;
    let deadline = Instant::now() + START_TIMEOUT;
    for app in reply.apps {
        let rollout_ref = RolloutRef { app: app.app, generation: app.generation };
        let rollout = follow::wait_until_finished(client, &rollout_ref, deadline).await?;
        if rollout.state() != RolloutState::Completed {
            return Err(startup_failure(&format!("the demo app failed to roll out: {}", rollout.reason)));
        }
    }
    Ok(())
}

/// The HTTP servers that are the targets of the demo app. They run until this value is dropped.
pub(super) struct Targets {
    addresses: Vec<SocketAddr>,
    _accept_tasks: JoinSet<()>,
}

impl Targets {
    pub(super) async fn start() -> Result<Self, Failure> {
        let mut accept_tasks = JoinSet::new();
        let mut addresses = Vec::new();
        for number in 1..=TARGET_COUNT {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            addresses.push(listener.local_addr()?);
            accept_tasks.spawn(accept(listener, format!("target-{number}")));
        }
        Ok(Self { addresses, _accept_tasks: accept_tasks })
    }
}

async fn accept(listener: TcpListener, name: String) {
    let mut connections = JoinSet::new();
    loop {
        while connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        while connections.try_join_next().is_some() {}
        // Accepting can fail if the process is out of file descriptors; a later attempt may succeed.
        let Ok((stream, _)) = listener.accept().await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let name = name.clone();
        connections.spawn(async move {
            let reply = service_fn(|request| {
                let reply = handle_request(&request, &name);
                async { Ok::<_, !>(reply) }
            });
            // An error here means that the client disconnected, which can be ignored.
            drop(http1::Builder::new().serve_connection(TokioIo::new(stream), reply).await);
        });
    }
}

fn handle_request(request: &Request<Incoming>, name: &str) -> Response<Full<Bytes>> {
    let body = match request.uri().path() {
        "/healthz" => "ok\n".to_owned(),
        _ => format!("hello from {name}\n"),
    };
    let response = Response::builder().header(CONTENT_TYPE, "text/plain").header("x-target", name);
    response.body(Full::from(body)).expect("target names are valid header values")
}

/// Returns the first version of the demo app's spec. Its rollout needs no observation period, because there is no
/// previous version to compare it with.
fn spec(port: u16, targets: &[SocketAddr]) -> String {
    spec_toml("Three targets that respond with their names.", port, targets)
}

/// Returns the second version of the demo app's spec, for the user to apply. It removes the backend named `target-1`.
fn next_spec(port: u16, targets: &[SocketAddr]) -> String {
    spec_toml("The second version leaves target-1 out.", port, targets.get(1..).unwrap_or_default())
}

fn spec_toml(description: &str, port: u16, targets: &[SocketAddr]) -> String {
    let targets: Vec<String> = targets.iter().map(|target| format!("\"{target}\"")).collect();
    format!(
        "[[app]]\nname = \"{APP}\"\ndescription = \"{description}\"\nlisten = [\"http:{port}\"]\n\
         targets = [{}]\ncheck = {{ type = \"http\", path = \"/healthz\", interval = \"1s\", rise = 1 }}\n\n\
         [app.rollout]\nmin_healthy = \"0s\"\ndrain = \"5s\"\n",
        targets.join(", ")
    )
}

/// Waits until the demo app responds on every node, and returns its addresses.
async fn wait_until_serving(client: &Client, layout: &Layout) -> Result<Vec<SocketAddr>, Failure> {
    let request = ListPortsRequest { app: APP.to_owned() };
    let reply = client.read(async |channel| fleet(channel).list_ports(request.clone()).await).await?;
    let ip_of = |name: &str| -> Option<IpAddr> {
        layout.nodes.iter().find(|node| node.name == name).map(|node| node.traffic)
    };
    let mut addresses: Vec<SocketAddr> = reply
        .ports
        .iter()
        .filter(|port| port.desired() == Desired::Serve)
        .filter_map(|port| Some(SocketAddr::new(ip_of(&port.node)?, u16::try_from(port.port).ok()?)))
        .collect();
    addresses.sort();
    addresses.dedup();
    let deadline = Instant::now() + START_TIMEOUT;
    for address in &addresses {
        while !responds_ok(*address).await {
            if Instant::now() > deadline {
                return Err(startup_failure(&format!("the demo app is not responding at http://{address}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(addresses)
}

async fn responds_ok(address: SocketAddr) -> bool {
    let probe = async {
        let stream = TcpStream::connect(address).await.ok()?;
        let request = Request::get("/").header(HOST, address.to_string()).body(Empty::new()).ok()?;
        Some(one_shot::send(stream, request).await.ok()?.status() == 200)
    };
    timeout(PROBE_TIMEOUT, probe).await.is_ok_and(|is_ok| is_ok == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_are_valid_and_differ_in_their_targets() {
        let targets: Vec<SocketAddr> =
            [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port))).to_vec();
        let parse =
            |text: String| flotilla_spec::parse(&text, flotilla_spec::Format::Toml).unwrap().remove(0);
        let (first, next) = (parse(spec(8080, &targets)), parse(next_spec(8080, &targets)));
        assert_eq!(first.targets.len(), 3);
        assert_eq!(next.targets[..], first.targets[1..]);
        assert_eq!(first.name, next.name);
    }

    #[tokio::test]
    async fn targets_respond_over_http() {
        let targets = Targets::start().await.unwrap();
        assert_eq!(targets.addresses.len(), TARGET_COUNT);
        for address in &targets.addresses {
            assert!(responds_ok(*address).await);
        }
    }
}
