//! Container discovery: the target `docker:app=web` resolves to the running containers with that label. Their addresses
//! and health come from the local container engine through the Docker API, which Podman also implements.

use std::{
    env,
    future::{Future, ready},
    net::SocketAddr,
    path::PathBuf,
    pin::Pin,
    time::Duration,
};

use flotilla_proxy::{Endpoints, Source};
use futures_util::future::try_join_all;
use tokio::time::sleep;

mod endpoints;
mod engine;

use endpoints::{ContainerDetails, Query, endpoint};
use engine::{Engine, EventStream};

/// How often containers are polled when the Docker engine sends no events.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before reconnecting to the Docker engine after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Debounce delay after a Docker event, because containers often start and stop together.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Default Unix socket paths of Docker and Podman.
const DEFAULT_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// The built-in `docker` discovery source.
pub(crate) struct DockerSource;

impl Source for DockerSource {
    fn follow(&self, query: &str, endpoints: Endpoints) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        match Query::parse(query) {
            Ok(query) => Box::pin(watch_containers(query, endpoints)),
            Err(error) => {
                endpoints.set_error(error);
                Box::pin(ready(()))
            }
        }
    }
}

async fn watch_containers(query: Query, endpoints: Endpoints) {
    loop {
        let engine = Engine::new(socket_path());
        // Subscribe before the first listing, so that no later change is missed.
        let mut events = engine.events(&query.filter()).await.ok();
        loop {
            match discover(&engine, &query).await {
                Ok(found) => endpoints.set(found),
                Err(error) => endpoints.set_error(error),
            }
            let Some(stream) = &mut events else { break };
            if !wait_for_change(stream).await {
                break;
            }
            sleep(DEBOUNCE).await;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Waits for a Docker event or for the poll interval to elapse. Returns false if the event stream has ended.
async fn wait_for_change(events: &mut EventStream) -> bool {
    tokio::select! {
        is_open = events.wait_for_event() => is_open,
        () = sleep(POLL_INTERVAL) => true,
    }
}

/// Returns the Unix socket in `DOCKER_HOST` if set, otherwise the first default socket that exists.
fn socket_path() -> PathBuf {
    let configured = env::var("DOCKER_HOST").ok();
    let configured = configured.as_deref().and_then(|host| host.strip_prefix("unix://")).map(PathBuf::from);
    let first_default = || DEFAULT_SOCKETS.iter().map(PathBuf::from).find(|socket| socket.exists());
    configured.or_else(first_default).unwrap_or_else(|| DEFAULT_SOCKETS[0].into())
}

/// Returns the endpoints of the healthy containers that match the query.
async fn discover(engine: &Engine, query: &Query) -> Result<Vec<SocketAddr>, String> {
    let listed = engine.list(&query.filter()).await?;
    let inspected = try_join_all(listed.iter().map(|id| engine.inspect(id))).await?;
    // A container that was removed after the listing is `None`.
    let results: Vec<_> = inspected
        .iter()
        .flatten()
        .map(|container: &ContainerDetails| endpoint(container, query.port))
        .collect();
    let found: Vec<SocketAddr> = results.iter().flatten().copied().flatten().collect();
    match results.into_iter().find_map(Result::err) {
        Some(error) if found.is_empty() => Err(error),
        Some(_) | None => Ok(found),
    }
}
