//! Containers as targets: `docker:app=web` stands for the running containers with this label. What they are and how they
//! do is asked of the engine on this machine, by the API of Docker, which the service of Podman speaks as well.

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

/// How long the engine's word is believed if it tells of no change.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause before an engine is asked again that does not answer.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for further changes after one: containers come and go together.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Where Docker and Podman listen unless they are told otherwise.
const DEFAULT_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// The source `docker` of every node.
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
        // Before the first look, so that no change after it is missed.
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

/// Waits until something may have changed. Returns false if the engine tells of no changes any more.
async fn wait_for_change(events: &mut EventStream) -> bool {
    tokio::select! {
        is_open = events.wait_for_event() => is_open,
        () = sleep(POLL_INTERVAL) => true,
    }
}

/// The socket that `DOCKER_HOST` names, as for other programs, or the first one that is there.
fn socket_path() -> PathBuf {
    let configured = env::var("DOCKER_HOST").ok();
    let configured = configured.as_deref().and_then(|host| host.strip_prefix("unix://")).map(PathBuf::from);
    let first_default = || DEFAULT_SOCKETS.iter().map(PathBuf::from).find(|socket| socket.exists());
    configured.or_else(first_default).unwrap_or_else(|| DEFAULT_SOCKETS[0].into())
}

/// Returns the endpoints of the containers that are well.
async fn discover(engine: &Engine, query: &Query) -> Result<Vec<SocketAddr>, String> {
    let listed = engine.list(&query.filter()).await?;
    let inspected = try_join_all(listed.iter().map(|id| engine.inspect(id))).await?;
    // One that has gone since has no answer.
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
