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

mod engine;
mod judge;

use engine::{Engine, Events};
use judge::{Inspected, Query, endpoint};

/// How long the engine's word is believed if it tells of no change.
const LOOK: Duration = Duration::from_secs(5);
/// Pause before an engine is asked again that does not answer.
const RETRY: Duration = Duration::from_secs(2);
/// How long to wait for further changes after one: containers come and go together.
const GATHERED: Duration = Duration::from_millis(100);
/// Where Docker and Podman listen unless they are told otherwise.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// The source `docker` of every node.
pub(crate) struct Containers;

impl Source for Containers {
    fn follow(&self, query: &str, endpoints: Endpoints) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        match Query::parse(query) {
            Ok(query) => Box::pin(follow(query, endpoints)),
            Err(why) => {
                endpoints.set_error(why);
                Box::pin(ready(()))
            }
        }
    }
}

async fn follow(query: Query, endpoints: Endpoints) {
    loop {
        let engine = Engine::at(socket());
        // Before the first look, so that no change after it is missed.
        let mut events = engine.events(&query.filter()).await.ok();
        loop {
            match find(&engine, &query).await {
                Ok(found) => endpoints.set(found),
                Err(why) => endpoints.set_error(why),
            }
            let Some(open) = &mut events else { break };
            if !changes(open).await {
                break;
            }
            sleep(GATHERED).await;
        }
        sleep(RETRY).await;
    }
}

/// Waits until something may have changed. Returns false if the engine tells of no changes any more.
async fn changes(events: &mut Events) -> bool {
    tokio::select! {
        is_open = events.next() => is_open,
        () = sleep(LOOK) => true,
    }
}

/// The socket that `DOCKER_HOST` names, as for other programs, or the first one that is there.
fn socket() -> PathBuf {
    let named = env::var("DOCKER_HOST").ok();
    let named = named.as_deref().and_then(|host| host.strip_prefix("unix://")).map(PathBuf::from);
    let known = || SOCKETS.iter().map(PathBuf::from).find(|socket| socket.exists());
    named.or_else(known).unwrap_or_else(|| SOCKETS[0].into())
}

/// Returns the endpoints of the containers that are well.
async fn find(engine: &Engine, query: &Query) -> Result<Vec<SocketAddr>, String> {
    let listed = engine.list(&query.filter()).await?;
    let inspected = try_join_all(listed.iter().map(|id| engine.inspect(id))).await?;
    // One that has gone since has no answer.
    let judged: Vec<_> =
        inspected.iter().flatten().map(|one: &Inspected| endpoint(one, query.port)).collect();
    let found: Vec<SocketAddr> = judged.iter().flatten().copied().flatten().collect();
    match judged.into_iter().find_map(Result::err) {
        Some(why) if found.is_empty() => Err(why),
        Some(_) | None => Ok(found),
    }
}
