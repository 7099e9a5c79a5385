//! Consul discovery: the target `consul:SERVICE` resolves to the healthy instances of a service, which are watched with
//! blocking queries of the health API.

use std::{
    collections::BTreeSet,
    env, fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use flotilla_proxy::upstream::resolve_host;
use flotilla_spec::{ConsulService, Family};
use futures_util::{StreamExt as _, future::BoxFuture, stream};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tracing::{info, warn};

pub(crate) use self::connections::ConsulAgent;
use flotilla_node_core::config::ConsulSection;

use self::{
    connections::Subscription,
    instances::{HostNames, Instance, Node},
    recent::{GRACE_PERIOD, RecentInstances},
};
use crate::{
    Transport,
    client::{Client, TlsSettings, percent_encode, read_file, read_text},
    follow::{RateLimit, Snapshot, Watcher},
};

mod connections;
mod instances;
mod recent;

/// How long Consul may hold a blocking query. This bounds the time to detect a dead connection.
const WAIT: Duration = Duration::from_secs(30);
/// The shorter wait time for a Consul blocking query. A blocking query returns early only if Consul's index changes, so
/// this wait time is used when a target's endpoints can change while the index stays the same.
///
/// There are three such cases. Instances are registered by host name, and the names are resolved again after each
/// query. The list of instances is empty, possibly because of the Consul token's ACL policy. Or instances of unknown
/// health are in use, which is allowed only for a limited time.
const SHORT_WAIT: Duration = Duration::from_secs(5);
/// The age from which the data of a Consul server counts as stale.
const LAST_CONTACT_MAX: Duration = Duration::from_secs(30);
/// Minimum interval between two Consul queries, which limits the load when a service changes constantly.
const QUERY_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Timeout for resolving the host name of a Consul service instance. After a timeout, the instance keeps its previous
/// addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of host names of Consul instances that are resolved concurrently.
const LOOKUPS_MAX: usize = 64;

pub(crate) struct ConsulWatcher {
    agent: Arc<ConsulAgent>,
    service: ConsulService,
    subscription: Subscription,
    /// The Consul index of the last response that was used; 0 = none yet.
    index: u64,
    /// The `wait` time of the next Consul blocking query, for which Consul delays its response unless the service
    /// changes. Zero for the first query and after a failure.
    wait: Duration,
    /// Whether the WAN addresses of the Consul instances are used; `None` until the agent's datacenter is known.
    uses_wan_address: Option<bool>,
    recent: RecentInstances,
    /// Until when the endpoints from before a restart stay in use while Consul reports no instance of known health;
    /// `None` once it has reported one.
    grace_until: Option<Instant>,
    /// Whether the server that sent the last response is cut off from its cluster, and so knows of no changes.
    is_cut_off: bool,
    /// Whether Consul instances of unknown health are in use, because the service has no healthy one.
    uses_fallback: bool,
    /// The last logged reasons for skipping healthy Consul service instances that could not be converted to upstream
    /// endpoints.
    skipped: Vec<String>,
    /// The last resolved IP addresses of the Consul service instances that are registered with a host name.
    host_names: HostNames,
    resolve: fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>>,
    /// Whether all addresses in use are those of host names that DNS fails to confirm.
    is_dns_down: bool,
    rate_limit: RateLimit,
}

/// A response to a Consul query that supports blocking, with the metadata from its headers.
struct QueryResponse<T> {
    body: T,
    /// The result's `X-Consul-Index`, which the next blocking query sends to wait for a change. It is at least 1,
    /// because a query with the index 0 would not block.
    index: u64,
    /// Whether the Consul server that responded has a Raft leader, and has had contact with it recently.
    has_leader: bool,
    /// Whether it may come from the agent's streaming view (Consul 1.10), which always says that there is no leader.
    may_be_streamed: bool,
    /// Whether Consul has omitted results that the ACL token may not read.
    is_filtered: bool,
}

/// The response of Consul's `/v1/catalog/node` for a node that exists.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CatalogNode {
    node: Option<Node>,
}

impl Watcher for ConsulWatcher {
    const SOURCE: &'static str = "consul";
    type Settings = Arc<ConsulAgent>;

    fn new(agent: &Arc<ConsulAgent>, query: &str, _: Transport, _: Family) -> Result<Self, String> {
        let service = ConsulService::parse(query)?;
        Ok(Self {
            agent: agent.clone(),
            subscription: agent.subscribe(service.datacenter.as_deref()),
            index: 0,
            wait: Duration::ZERO,
            uses_wan_address: service.uses_wan_address,
            service,
            recent: RecentInstances::default(),
            grace_until: Some(Instant::now() + GRACE_PERIOD),
            is_cut_off: false,
            uses_fallback: false,
            skipped: Vec::new(),
            host_names: HostNames::new(),
            resolve: |name| Box::pin(async move { timeout(LOOKUP_TIMEOUT, resolve_host(&name)).await? }),
            is_dns_down: false,
            rate_limit: RateLimit::default(),
        })
    }

    async fn next(&mut self) -> anyhow::Result<Snapshot> {
        // The wait stays zero after a failure, so that the next query returns immediately.
        let wait = std::mem::take(&mut self.wait);
        let permit = self.subscription.ready(wait, &mut self.rate_limit).await;
        let client = load_client(&self.agent.settings).await?;
        let mut instances = self
            .fetch(&client, wait)
            .await
            .inspect_err(|_| self.recent.record_outage(Instant::now()))
            .with_context(|| format!("failed to query Consul at {client}"))?;
        drop(permit);
        let failed = self.resolve_host_names(&instances).await;
        // An empty list is a deregistration, unless there is a sign that Consul has restarted.
        let is_gone = instances.is_empty() && !self.is_cut_off && !self.recent.follows_outage(Instant::now());
        let is_unknown = instances.iter().all(|instance| {
            instance.is_health_unknown() || instance.is_skipped(&self.service, &self.host_names)
        });
        self.grace_until
            .take_if(|until| is_gone || !is_unknown || failed.is_empty() && *until <= Instant::now());
        let fallback = self.recent.fallback(&self.service, &self.host_names);
        self.log_fallback(fallback.len());
        if !fallback.is_empty() {
            instances = fallback;
        }
        let is_stable = !instances.is_empty() && self.host_names.is_empty() && self.stale_reason().is_none();
        self.wait = if is_stable { WAIT } else { SHORT_WAIT };
        let (snapshot, skipped) = instances::endpoints(&instances, &self.service, &self.host_names);
        let is_confirmed =
            |one: &Instance| one.is_usable(&self.service, &self.host_names) && !failed.contains(one.host());
        let has_addresses = snapshot.is_ok() || self.grace_until.is_some();
        self.is_dns_down = has_addresses && !failed.is_empty() && !instances.iter().any(is_confirmed);
        for reason in skipped.iter().filter(|reason| !self.skipped.contains(reason)) {
            warn!(%reason, "skipping a Consul instance");
        }
        self.skipped = skipped;
        Ok(snapshot)
    }

    async fn ping(agent: &Arc<ConsulAgent>) -> anyhow::Result<()> {
        let client = load_client(&agent.settings).await?;
        client.stream("/v1/status/leader").await.map(drop)
    }

    fn stale_reason(&self) -> Option<String> {
        if self.is_cut_off {
            return Some("the Consul server that responds has no contact with a leader".to_owned());
        }
        let (name, seconds) = (&self.service.name, GRACE_PERIOD.as_secs());
        if self.is_dns_down {
            return Some(format!("failed to resolve the host names of the Consul service `{name}`"));
        }
        (self.uses_fallback || self.grace_until.is_some()).then(|| {
            format!("Consul has no healthy instance of the service `{name}`; its endpoints are removed within {seconds} s")
        })
    }
}

impl ConsulWatcher {
    /// Queries the instances of the Consul service, and returns them with the addresses to connect to. Also updates the
    /// record of recently healthy instances, which stay in use while their Consul agent restarts. A blocking query
    /// waits up to `wait` for a change.
    async fn fetch(&mut self, client: &Client, wait: Duration) -> anyhow::Result<Vec<Instance>> {
        let mut instances = self.query(client, wait).await?;
        let uses_wan_address = match self.uses_wan_address {
            Some(known) => known,
            None => is_remote(client, self.service.datacenter.as_deref()).await?,
        };
        self.uses_wan_address = Some(uses_wan_address);
        if uses_wan_address {
            instances.iter_mut().for_each(Instance::use_wan_address);
        }
        self.recent.update(&instances, &self.service, &self.host_names, Instant::now());
        let datacenter = datacenter_parameter(self.service.datacenter.as_deref());
        for node in self.recent.nodes_of_unlisted() {
            let path = format!("/v1/catalog/node/{}?{datacenter}", percent_encode(&node.name));
            let found = client.get::<Option<CatalogNode>>(&path, Duration::ZERO).await?.into_body();
            if let Some(node) = found.and_then(|found| found.node) {
                self.recent.remove_unlisted_of(&node);
            }
        }
        Ok(instances)
    }

    /// Queries the instances of the Consul service. The query uses the `stale` consistency mode, so any Consul server
    /// may respond, which spreads the load and works without a leader. If the response may be out of date, the query is
    /// repeated on Consul's leader.
    async fn query(&mut self, client: &Client, wait: Duration) -> anyhow::Result<Vec<Instance>> {
        let ConsulService { name, tags, datacenter, .. } = &self.service;
        let tags: String = tags.iter().map(|tag| format!("tag={}&", percent_encode(tag))).collect();
        let path = format!("/v1/health/service/{name}?{tags}{}", datacenter_parameter(datacenter.as_deref()));
        let index = if self.subscription.may_block() && !wait.is_zero() { self.index } else { 0 };
        let mut response = get::<Vec<Instance>>(client, &format!("{path}stale&"), index, wait).await?;
        if !response.has_leader && response.may_be_streamed {
            let path = format!("/v1/status/leader?{}", datacenter_parameter(datacenter.as_deref()));
            let leader = client.get::<String>(path.trim_end_matches(['?', '&']), Duration::ZERO).await;
            response.has_leader = leader.is_ok_and(|leader| !leader.body().is_empty());
        }
        if response.index < self.index || response.body.is_empty() && !response.has_leader {
            response = get(client, &path, 0, Duration::ZERO).await?;
        }
        ensure!(
            !response.body.is_empty() || !response.is_filtered,
            "the token may not read the service: it needs `service:read` and `node:read`"
        );
        (self.index, self.is_cut_off) = (response.index, !response.has_leader);
        Ok(response.body)
    }

    /// Logs when the watcher starts or stops using Consul instances of unknown health. `count` is their number.
    fn log_fallback(&mut self, count: usize) {
        let service = &self.service.name;
        match (std::mem::replace(&mut self.uses_fallback, count > 0), count > 0) {
            (false, true) => {
                warn!(%service, kept = count, "the health of all Consul instances is unknown; keeping them in use");
            }
            (true, false) => info!(%service, "no longer using Consul instances of unknown health"),
            (false, false) | (true, true) => {}
        }
    }

    /// Resolves the host names of the healthy instances in a response, and of those that may be used as a fallback.
    /// Returns those whose lookup has failed, which keep their addresses.
    async fn resolve_host_names(&mut self, instances: &[Instance]) -> BTreeSet<String> {
        let usable = instances
            .iter()
            .chain(self.recent.instances())
            .filter(|instance| instance.weight(&self.service).is_some());
        let names: BTreeSet<String> = usable
            .map(Instance::host)
            .filter(|host| host.parse::<IpAddr>().is_err())
            .map(str::to_owned)
            .collect();
        self.host_names.retain(|name, _| names.contains(name));
        let (resolve, mut failed) = (self.resolve, BTreeSet::new());
        let lookup = move |name: String| async move { (resolve(name.clone()).await, name) };
        let mut lookups = stream::iter(names).map(lookup).buffer_unordered(LOOKUPS_MAX);
        while let Some((result, name)) = lookups.next().await {
            let addresses = self.host_names.entry(name.clone()).or_default();
            match result {
                Err(error) if error.kind() != io::ErrorKind::NotFound => failed.extend([name]),
                result => *addresses = result.unwrap_or_default(),
            }
        }
        failed
    }
}

/// Sends a Consul query that blocks for up to `wait` until the result's index exceeds `index`; 0 = it does not block.
/// `path` must end with `?` or `&`.
async fn get<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    index: u64,
    wait: Duration,
) -> anyhow::Result<QueryResponse<T>> {
    let (path, wait) = match index {
        0 => (path.trim_end_matches(['?', '&']).to_owned(), Duration::ZERO),
        // Consul adds up to a sixteenth of the wait time as jitter.
        _ => (format!("{path}wait={}s&index={index}", wait.as_secs()), wait + wait / 16),
    };
    let (head, body) = client.get(&path, wait).await?.into_parts();
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    let index = header("x-consul-index").and_then(|index| index.parse::<u64>().ok());
    let silence = header("x-consul-lastcontact").and_then(|millis| millis.parse().ok());
    Ok(QueryResponse {
        body,
        index: index.context("the response has no valid X-Consul-Index header")?.max(1),
        has_leader: header("x-consul-knownleader") != Some("false")
            && silence.is_none_or(|millis| Duration::from_millis(millis) < LAST_CONTACT_MAX),
        may_be_streamed: !wait.is_zero()
            && header("x-consul-query-backend") != Some("blocking-query")
            && silence.unwrap_or(0) == 0,
        is_filtered: header("x-consul-results-filtered-by-acls") == Some("true"),
    })
}

/// Returns the query parameter that selects a Consul datacenter, followed by `&`; empty for that of the agent.
fn datacenter_parameter(datacenter: Option<&str>) -> String {
    datacenter.map(|name| format!("dc={}&", percent_encode(name))).unwrap_or_default()
}

/// Whether `datacenter` differs from the Consul agent's own datacenter. That is the first in Consul's list of
/// datacenters, which is sorted by distance. The list is used instead of `/v1/agent/self` because it needs no ACL
/// permission.
async fn is_remote(client: &Client, datacenter: Option<&str>) -> anyhow::Result<bool> {
    let Some(datacenter) = datacenter else { return Ok(false) };
    let all = client.get::<Vec<String>>("/v1/catalog/datacenters", Duration::ZERO).await?.into_body();
    Ok(all.first().is_some_and(|local| !local.eq_ignore_ascii_case(datacenter)))
}

/// Creates a client for the Consul agent. Each call reads the credentials again, so that they can be rotated, and
/// therefore runs on the blocking thread pool.
async fn load_client(settings: &ConsulSection) -> anyhow::Result<Client> {
    let settings = settings.clone();
    spawn_blocking(move || client(settings)).await?
}

/// Creates a client for the Consul agent configured in the node's settings, or else in the `CONSUL_*` environment
/// variables. Blocks while it reads files.
fn client(mut settings: ConsulSection) -> anyhow::Result<Client> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    if settings.address.is_none() {
        let path = |name| variable(name).map(PathBuf::from);
        let scheme = default_scheme(variable("CONSUL_HTTP_SSL").as_deref())?;
        settings = ConsulSection {
            address: variable("CONSUL_HTTP_ADDR").map(|address| {
                if address.contains("://") { address } else { format!("{scheme}://{address}") }
            }),
            token_file: path("CONSUL_HTTP_TOKEN_FILE"),
            ca: path("CONSUL_CACERT").or_else(|| path("CONSUL_CAPATH")),
            server_name: variable("CONSUL_TLS_SERVER_NAME"),
            certificate: path("CONSUL_CLIENT_CERT"),
            key: path("CONSUL_CLIENT_KEY"),
        };
    }
    let ConsulSection { address, token_file, ca, server_name, certificate, key } = settings;
    let address = address.context(
        "Consul is not configured on this node: set `[consul] address` in node.toml, or CONSUL_HTTP_ADDR",
    )?;
    let token = token_file.as_deref().map(read_text).transpose()?.or_else(|| variable("CONSUL_HTTP_TOKEN"));
    let read = |path: Option<PathBuf>| path.as_deref().map(read_file).transpose();
    let tls = TlsSettings {
        ca: ca.as_deref().map(read_cas).transpose()?,
        identity: read(certificate)?.zip(read(key)?),
        server_name,
    };
    Client::new(&address, tls, token)
}

/// Reads the CA certificates in a PEM file, or in all files of a directory.
fn read_cas(path: &Path) -> anyhow::Result<Vec<u8>> {
    let Ok(entries) = fs::read_dir(path) else { return read_file(path) };
    let files = entries.flatten().map(|entry| entry.path()).filter(|file| file.is_file());
    Ok(files.map(|file| read_file(&file)).collect::<anyhow::Result<Vec<_>>>()?.join(&b'\n'))
}

/// Returns the URL scheme for a Consul address that has none, based on the value of `CONSUL_HTTP_SSL`. Fails unless
/// that value is a boolean in Go's syntax, so that a typo cannot cause the Consul ACL token to be sent in clear text.
fn default_scheme(is_tls: Option<&str>) -> anyhow::Result<&'static str> {
    match is_tls.map(str::to_ascii_lowercase).as_deref() {
        Some("1" | "t" | "true") => Ok("https"),
        Some("0" | "f" | "false") | None => Ok("http"),
        Some(other) => bail!("invalid CONSUL_HTTP_SSL `{other}`: expected `true` or `false`"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::join;

    use super::*;
    use crate::mock_server::MockServer;

    #[test]
    fn tls_is_off_only_if_the_variable_is_unset_or_false() {
        let schemes = [Some("True"), Some("t"), Some("FALSE"), None, Some("yes")]
            .map(|value| default_scheme(value).ok());
        assert_eq!(schemes, [Some("https"), Some("https"), Some("http"), Some("http"), None]);
    }

    #[test]
    fn the_cas_are_in_one_file_or_in_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.pem");
        fs::write(&file, "ca").unwrap();
        fs::write(directory.path().join("b.pem"), "ca").unwrap();
        assert_eq!(read_cas(&file).unwrap(), b"ca");
        assert_eq!(read_cas(directory.path()).unwrap(), b"ca\nca");
    }

    /// One scripted exchange with the mock Consul agent: a suffix that the request's URL must end with, the response
    /// headers, and the response body.
    type Exchange<'a> = (&'a str, &'a str, &'a str);

    fn watcher(server: &MockServer, query: &str) -> ConsulWatcher {
        let settings = ConsulSection { address: Some(server.url()), ..ConsulSection::default() };
        ConsulWatcher::new(&Arc::new(ConsulAgent::new(settings)), query, Transport::Tcp, Family::Any).unwrap()
    }

    /// Test helper that returns the Consul watcher's next result as text. Meanwhile, the mock Consul server expects the
    /// request targets in `exchanges`, and responds to each with the given headers and body.
    async fn next(watcher: &mut ConsulWatcher, server: &MockServer, exchanges: &[Exchange<'_>]) -> String {
        let respond = async {
            for (target, headers, body) in exchanges {
                server.respond(target, &format!("200 OK\r\n{headers}\r\n\r\n{body}")).await;
            }
        };
        match join!(watcher.next(), respond).0 {
            Ok(Ok(found)) => found[0].address.to_string(),
            Ok(Err(reason)) => reason,
            Err(error) => format!("{error:#}"),
        }
    }

    /// A response from Consul with one instance, on a node that has a WAN address.
    const INSTANCE: &str = r#"[{"Service": {"Port": 80}, "Checks": [{"CheckID": "serfHealth", "Status": "passing"}],
        "Node": {"Node": "a", "CreateIndex": 2, "Address": "10.0.0.1", "TaggedAddresses": {"wan": "192.0.2.1"}}}]"#;
    const INDEX_7: &str = "X-Consul-Index: 7";

    #[tokio::test]
    async fn queries_are_stale_and_repeated_on_the_leader_if_the_server_may_be_behind() {
        let server = MockServer::start().await;
        let watcher = &mut watcher(&server, "web?tag=a b");
        let (stale, leader) = ("/v1/health/service/web?tag=a%20b&stale", "/v1/health/service/web?tag=a%20b");
        let (no_leader, zero) = ("X-Consul-Index: 9\r\nX-Consul-KnownLeader: false", "X-Consul-Index: 0");
        let filtered = "X-Consul-Index: 9\r\nX-Consul-Results-Filtered-By-ACLs: true";
        let cases: [(&[Exchange<'_>], &str); 8] = [
            (&[(stale, no_leader, "[]"), (leader, INDEX_7, "[]")], "no matching instance"),
            (&[("&stale&wait=5s&index=7", INDEX_7, INSTANCE)], "10.0.0.1:80"),
            (
                &[("&stale&wait=30s&index=7", "X-Consul-Index: 3", "[]"), (leader, INDEX_7, INSTANCE)],
                "10.0.0.1",
            ),
            // Consul has been restored from a snapshot.
            (&[("index=7", zero, INSTANCE), (leader, zero, INSTANCE)], "10.0.0.1"),
            (&[("index=1", no_leader, INSTANCE), ("/v1/status/leader", INDEX_7, r#""""#)], "10.0.0.1"),
            (&[("index=9", filtered, "[]")], "the token may not read the service"),
            (&[(stale, "Server: other", "[]")], "no valid X-Consul-Index"),
            (&[(stale, INDEX_7, "[]"), (leader, INDEX_7, INSTANCE)], "10.0.0.1"),
        ];
        for (exchanges, expected) in cases {
            let found = next(watcher, &server, exchanges).await;
            assert!(found.contains(expected), "{exchanges:?}: {found}");
        }
    }

    #[tokio::test]
    async fn blocking_queries_that_return_at_once_are_paced() {
        let server = MockServer::start().await;
        let (watcher, start) = (&mut watcher(&server, "web"), Instant::now());
        for _ in 0..4 {
            next(watcher, &server, &[("", INDEX_7, INSTANCE)]).await;
        }
        assert!(start.elapsed() >= QUERY_INTERVAL_MIN * 2);
    }

    #[tokio::test]
    async fn wan_addresses_are_the_default_only_in_another_datacenter() {
        let server = MockServer::start().await;
        let exchanges =
            [("stale", INDEX_7, INSTANCE), ("/v1/catalog/datacenters", INDEX_7, r#"["fra", "ams"]"#)];
        for (query, requests, expected) in [
            ("web", 1, "10.0.0.1:80"),
            ("web?dc=fra", 2, "10.0.0.1:80"),
            ("web?dc=ams", 2, "192.0.2.1:80"),
            ("web?dc=ams&address=lan", 1, "10.0.0.1:80"),
            ("web?address=wan", 1, "192.0.2.1:80"),
        ] {
            assert_eq!(next(&mut watcher(&server, query), &server, &exchanges[..requests]).await, expected);
        }
    }

    #[tokio::test]
    async fn responses_are_stale_until_consul_has_an_instance_and_while_its_server_is_cut_off() {
        let server = MockServer::start().await;
        let watcher = &mut watcher(&server, "web");
        let without_port = INSTANCE.replace("80", "0");
        for (headers, body, expected) in [
            ("Server: other", "[]", Some("no healthy instance")),
            (INDEX_7, "[]", Some("no healthy instance")),
            (INDEX_7, &without_port, Some("no healthy instance")),
            (INDEX_7, INSTANCE, None),
            (
                "X-Consul-Index: 7\r\nX-Consul-KnownLeader: false\r\nX-Consul-Query-Backend: blocking-query",
                INSTANCE,
                Some("no contact"),
            ),
            ("X-Consul-Index: 7\r\nX-Consul-LastContact: 45000", INSTANCE, Some("no contact")),
            ("X-Consul-Index: 7\r\nX-Consul-LastContact: 80", INSTANCE, None),
        ] {
            next(watcher, &server, &[("", headers, body)]).await;
            let reason = watcher.stale_reason();
            assert_eq!(reason.is_some(), expected.is_some(), "{headers} {body}: {reason:?}");
            assert!(reason.unwrap_or_default().contains(expected.unwrap_or_default()), "{headers} {body}");
        }
    }

    #[tokio::test]
    async fn a_streamed_response_says_nothing_about_the_leader() {
        let server = MockServer::start().await;
        let watcher = &mut watcher(&server, "web?dc=ams&address=lan");
        next(watcher, &server, &[("stale", INDEX_7, INSTANCE)]).await;
        let streamed = "X-Consul-Index: 7\r\nX-Consul-KnownLeader: false\r\nX-Consul-LastContact: 0\r\nX-Consul-Query-Backend: streaming";
        for (leader, is_stale) in [(r#""10.0.0.9:8300""#, false), (r#""""#, true)] {
            next(
                watcher,
                &server,
                &[("index=7", streamed, INSTANCE), ("/v1/status/leader?dc=ams", INDEX_7, leader)],
            )
            .await;
            assert_eq!(watcher.stale_reason().is_some(), is_stale, "{leader}");
        }
    }

    #[tokio::test]
    async fn the_last_instance_stays_if_its_agent_has_left_but_not_if_it_was_deregistered() {
        let server = MockServer::start().await;
        for (node, expected) in [
            ("null", "10.0.0.1:80"),
            (r#"{"Node": {"Node": "a", "CreateIndex": 8}}"#, "10.0.0.1:80"),
            (r#"{"Node": {"Node": "a", "CreateIndex": 2}}"#, "no matching instance"),
        ] {
            let watcher = &mut watcher(&server, "web");
            next(watcher, &server, &[("stale", INDEX_7, INSTANCE)]).await;
            let exchanges = [("index=7", "X-Consul-Index: 9", "[]"), ("/v1/catalog/node/a?", INDEX_7, node)];
            let found = next(watcher, &server, &exchanges).await;
            assert!(found.contains(expected), "{node}: {found}");
        }
    }

    #[tokio::test]
    async fn a_healthy_consul_without_the_service_overrules_the_stored_endpoints() {
        let server = MockServer::start().await;
        let watcher = &mut watcher(&server, "web");
        next(watcher, &server, &[("", INDEX_7, "[]")]).await;
        assert_eq!(watcher.stale_reason(), None);
    }

    #[tokio::test]
    async fn the_address_of_a_host_name_is_stale_while_dns_fails_and_is_removed_with_the_name() {
        let (server, body) = (MockServer::start().await, INSTANCE.replace("10.0.0.1", "a.test"));
        let watcher = &mut watcher(&server, "web");
        watcher.grace_until = Some(Instant::now());
        for (dns, has_address, is_stale) in [
            ("fails", false, true),
            ("works", true, false),
            ("fails", true, true),
            ("absent", false, false),
            ("fails", false, false),
        ] {
            match dns {
                "works" => watcher.resolve = |_| Box::pin(async { Ok(vec![IpAddr::from([10, 0, 0, 1])]) }),
                "absent" => watcher.resolve = |_| Box::pin(async { Err(io::ErrorKind::NotFound.into()) }),
                _ => watcher.resolve = |_| Box::pin(async { Err(io::ErrorKind::TimedOut.into()) }),
            }
            let found = next(watcher, &server, &[("", INDEX_7, body.as_str())]).await;
            assert_eq!(
                (found == "10.0.0.1:80", watcher.stale_reason().is_some()),
                (has_address, is_stale),
                "{dns}"
            );
        }
    }
}
