//! Container discovery: the target `docker:app=web` resolves to the running containers with that label. Their addresses
//! and health come from the local container engine through the Docker API, which Podman also implements.

use std::{collections::BTreeMap, env, net::SocketAddr, time::Duration};

use anyhow::anyhow;
use flotilla_proxy::DiscoveredEndpoint;
use flotilla_spec::Family;
use futures_util::{StreamExt as _, stream};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::warn;

use crate::{
    Transport,
    follow::{RateLimit, Snapshot, Watcher},
};

mod address;
mod endpoints;
mod engine;
mod interfaces;

use endpoints::{Host, Query, endpoint};
use engine::{Engine, EventStream};

/// How often containers are polled when the Docker engine sends no events.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between two subscriptions to the engine's events, in case it ends or refuses each of them.
const SUBSCRIBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long an engine that has ended its event stream may take to accept a new one before it counts as away. With
/// socket activation, an engine that restarts accepts connections, and responds only after its containers have started.
const RESUBSCRIBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Debounce delay after a Docker event, because containers often start and stop together.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// How long unfinished inspections may delay the changes of other containers.
const INSPECTION_WAIT: Duration = Duration::from_millis(250);
/// Maximum number of containers that are inspected concurrently.
const INSPECTIONS_MAX: usize = 16;

/// The discovered endpoint of each Docker container, by container id. `Ok(None)` means that the container is not
/// healthy; `Err` says why it has no endpoint.
type Containers = BTreeMap<String, Result<Option<Container>, String>>;

#[derive(Clone, Copy, PartialEq)]
struct Container {
    address: SocketAddr,
    stop_signal: i32,
}

pub(crate) struct DockerWatcher {
    query: Query,
    containers: Containers,
    /// The Docker engine that was last queried for containers, and the stream of its events. The stream is
    /// `None` if the engine refused the subscription. The whole field is `None` initially and after a failure.
    connection: Option<(Engine, Option<EventStream>)>,
    subscriptions: RateLimit,
    /// Whether the last inspections were abandoned or skipped, and are due at once.
    is_interrupted: bool,
}

impl Watcher for DockerWatcher {
    const SOURCE: &'static str = super::DOCKER;
    type Settings = ();

    fn new((): &(), query: &str, transport: Transport, family: Family) -> Result<Self, String> {
        let query = Query { is_udp: transport == Transport::Udp, family, ..Query::parse(query)? };
        Ok(Self {
            query,
            containers: Containers::new(),
            connection: None,
            subscriptions: RateLimit::default(),
            is_interrupted: false,
        })
    }

    async fn next(&mut self) -> anyhow::Result<Snapshot> {
        let is_due = std::mem::take(&mut self.is_interrupted);
        let stopping = self
            .connection
            .as_ref()
            .and_then(|(_, events)| events.as_ref())
            .map_or(0, |it| it.stopping.len());
        let ((engine, mut events), is_current) = match self.connection.take() {
            Some((engine, Some(mut events))) => match is_due || self.wait_for_change(&mut events).await {
                // A server that is stopping may leave new connections in its backlog, so this is not debounced.
                true if events.stopping.len() > stopping => {
                    let found = snapshot(&self.containers, Some(&events));
                    (self.connection, self.is_interrupted) = (Some((engine, Some(events))), true);
                    return Ok(found);
                }
                true => {
                    sleep(DEBOUNCE).await;
                    ((engine, Some(events)), true)
                }
                false => (self.connect(RESUBSCRIBE_TIMEOUT).await?, false),
            },
            Some((_, None)) | None => (self.connect(Duration::MAX).await?, false),
        };
        // After a gap in the events, every container may have another address.
        self.containers = self.discover(&engine, events.as_mut().filter(|_| is_current)).await?;
        events.iter_mut().for_each(|events| events.stopping.retain(|id| self.containers.contains_key(id)));
        let found = snapshot(&self.containers, events.as_ref());
        self.connection = Some((engine, events));
        Ok(found)
    }
}

impl DockerWatcher {
    /// Subscribes to events before the first listing, so that no later change is missed.
    async fn connect(&mut self, limit: Duration) -> anyhow::Result<(Engine, Option<EventStream>)> {
        self.subscriptions.acquire(SUBSCRIBE_INTERVAL).await;
        let engine = Engine::new(spawn_blocking(|| address::client(|name| env::var(name).ok())).await??);
        let events = timeout(limit, engine.events()).await;
        let events = events.map_err(|_| anyhow!("the container engine has stopped responding"))?.ok();
        Ok((engine, events))
    }

    /// Waits for a Docker event or for the poll interval to elapse. Returns false if the event stream has ended.
    async fn wait_for_change(&mut self, events: &mut EventStream) -> bool {
        timeout(POLL_INTERVAL, events.wait_for_event(&self.query, &self.containers)).await.unwrap_or(true)
    }

    /// Returns the running containers that match the query. A container that cannot be inspected keeps its entry. With
    /// `events`, a change of another container ends the wait for it.
    async fn discover(
        &mut self,
        engine: &Engine,
        mut events: Option<&mut EventStream>,
    ) -> anyhow::Result<Containers> {
        let (query, previous) = (&self.query, &self.containers);
        let mut listed = engine.list(&query.filter()).await?;
        listed.sort_by_key(|id| previous.contains_key(id));
        let mut current: Containers =
            listed.iter().filter_map(|id| Some((id.clone(), previous.get(id)?.clone()))).collect();
        // An engine that fails all inspections has an outage. That keeps all containers, so none may have stopped.
        let (may_be_outage, mut not_failed) = (current.len() == previous.len(), listed.len());
        let host = &Host { is_rootless: engine.is_rootless().await, interfaces: interfaces::list() };
        let resolve = |id: String| async move { (inspect(engine, query, host, &id, previous).await, id) };
        let mut results = stream::iter(listed).map(resolve).buffer_unordered(INSPECTIONS_MAX);
        let deadline = Instant::now() + INSPECTION_WAIT;
        loop {
            let change = async {
                let events = events.as_mut()?;
                sleep_until(deadline).await;
                Some(current != *previous || events.wait_for_event(query, previous).await)
            };
            // Cancel-safe: the stream keeps its inspections, and a relevant event ends its arm.
            let next = tokio::select! {
                next = results.next() => next,
                Some(has_changed) = change => {
                    self.is_interrupted = has_changed;
                    None
                }
            };
            match next {
                None => return Ok(current),
                Some((Ok(found), id)) => drop(current.insert(id, found)),
                Some((Err(error), _)) if may_be_outage && not_failed == 1 => return Err(error),
                Some((Err(error), id)) => {
                    not_failed -= 1;
                    current.entry(id).or_insert_with(|| Err(format!("{error:#}")));
                }
            }
        }
    }
}

/// Determines the endpoint address of one Docker container. The outer error is a failed Docker API request; the inner
/// one is the reason why the container has no endpoint. A problem is logged only if the result differs from the one in
/// `previous`.
async fn inspect(
    engine: &Engine,
    query: &Query,
    host: &Host,
    id: &str,
    previous: &Containers,
) -> anyhow::Result<Result<Option<Container>, String>> {
    // The container may have been removed after the listing.
    let Some(mut container) = engine.inspect(id).await? else { return Ok(Ok(None)) };
    if let Some(owner) = container.network_owner()
        && let Some(owner) = engine.inspect(owner).await?
    {
        container.use_network_of(owner);
    }
    container.retain_family(query.family);
    let stop_signal = container.stop_signal();
    let result =
        endpoint(&container, query, host).map(|at| at.map(|address| Container { address, stop_signal }));
    if previous.get(id) != Some(&result) {
        match (&result, container.labeled_port()) {
            (Err(error), _) => warn!(error, "skipping a container"),
            (Ok(Some(_)), Err(error)) => warn!(error, "ignoring the port label of a container"),
            (Ok(_), _) => {}
        }
    }
    Ok(result)
}

/// Returns the addresses of the discovered Docker containers as endpoints, or the first container's error if none has a
/// usable address.
fn snapshot(containers: &Containers, events: Option<&EventStream>) -> Snapshot {
    let found = Vec::from_iter(containers.iter().filter_map(|(id, container)| {
        let mut endpoint = DiscoveredEndpoint::new(container.as_ref().ok()?.as_ref()?.address);
        endpoint.is_terminating = events.is_some_and(|events| events.stopping.contains(id));
        Some(endpoint)
    }));
    match containers.values().find_map(|result| result.as_ref().err()) {
        Some(error) if found.is_empty() => Err(error.clone()),
        Some(_) | None => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, join};

    use super::*;
    use crate::{
        client::{Client, TlsSettings},
        mock_server::MockServer,
    };

    #[tokio::test]
    async fn a_hung_inspection_delays_neither_a_removal_nor_an_event() {
        for (known, event) in [("a b", ""), ("a", "{}\n")] {
            let server = MockServer::start().await;
            let engine = Engine::new(Client::new(&server.url(), TlsSettings::default(), None).unwrap());
            let (events, mut stream) = join!(engine.events(), server.respond("", "200 OK\r\n\r\n"));
            let mut watcher = DockerWatcher::new(&(), "app=web", Transport::Tcp, Family::Any).unwrap();
            let container = Container { address: ([10, 0, 0, 1], 80).into(), stop_signal: 15 };
            watcher.containers = known.split(' ').map(|id| (id.to_owned(), Ok(Some(container)))).collect();
            (watcher.connection, watcher.is_interrupted) = (Some((engine, events.ok())), true);
            let respond = async {
                server.respond("", "200 OK\r\n\r\n[{\"Id\": \"a\"}]").await;
                server.respond("/info", "200 OK\r\n\r\n{}").await;
                stream.write_all(event.as_bytes()).await.unwrap();
            };
            assert_eq!(join!(watcher.next(), respond).0.unwrap().unwrap().len(), 1);
            assert!(watcher.is_interrupted, "{known}");
        }
    }

    #[tokio::test]
    async fn a_container_is_terminating_from_its_stop_signal_until_it_starts_again() {
        let server = MockServer::start().await;
        let engine = Engine::new(Client::new(&server.url(), TlsSettings::default(), None).unwrap());
        let (events, mut stream) = join!(engine.events(), server.respond("", "200 OK\r\n\r\n"));
        let mut watcher = DockerWatcher::new(&(), "app=web", Transport::Tcp, Family::Any).unwrap();
        let container = Container { address: ([10, 0, 0, 1], 80).into(), stop_signal: 3 };
        watcher.containers = ["a", "b", "c"].map(|id| (id.to_owned(), Ok(Some(container)))).into();
        watcher.connection = Some((engine, events.ok()));
        let sent = [("kill", "a", "1"), ("kill", "b", "3"), ("kill", "c", "3"), ("start", "c", "")];
        let lines = sent.map(|(action, id, signal)| {
            let actor = serde_json::json!({ "ID": id, "Attributes": { "signal": signal } });
            format!("{}\n", serde_json::json!({ "Action": action, "Actor": actor }))
        });
        stream.write_all(lines.concat().as_bytes()).await.unwrap();
        let found = watcher.next().await.unwrap().unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|one| one.is_terminating)), [false, true, false]);
    }
}
