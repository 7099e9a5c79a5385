//! Consul discovery: the target `consul:SERVICE` resolves to the healthy instances of a service, which are watched with
//! blocking queries of the health API.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use flotilla_proxy::upstream::resolve_host;
use flotilla_spec::ConsulService;
use futures_util::{StreamExt as _, stream};
use tokio::{task::spawn_blocking, time::timeout};

use self::instances::Instance;
use super::{
    Transport,
    client::{Client, TlsSettings, percent_encode, read_file, read_text},
    follow::{RateLimit, Snapshot, Watcher},
};
use crate::config::ConsulSection;

mod instances;

/// How long Consul may hold a blocking query. This bounds the time to detect a dead connection.
const WAIT: Duration = Duration::from_secs(30);
/// How long Consul may hold a blocking query when the result can change although Consul's index does not. That happens
/// if instances have host names, which are resolved after each query, or if the list of instances is empty, which may
/// be due to the token's ACL policy.
const SHORT_WAIT: Duration = Duration::from_secs(5);
/// Minimum interval between two Consul queries, which limits the load when a service changes constantly.
const QUERY_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Timeout for resolving the host name of a Consul instance. It then keeps its previous addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of host names of Consul instances that are resolved concurrently.
const LOOKUPS_MAX: usize = 64;

pub(super) struct ConsulWatcher {
    settings: ConsulSection,
    service: ConsulService,
    /// The `index` parameter of the next Consul blocking query; 0 = the query does not block.
    index: u64,
    /// Whether the last Consul query returned any instance of the service.
    has_instances: bool,
    /// The last resolved IP addresses of the Consul service instances that are registered with a host name.
    host_names: BTreeMap<String, Vec<IpAddr>>,
    rate_limit: RateLimit,
}

impl Watcher for ConsulWatcher {
    const SOURCE: &'static str = "consul";
    type Settings = ConsulSection;

    fn new(settings: &ConsulSection, query: &str, _: Transport) -> Result<Self, String> {
        Ok(Self {
            settings: settings.clone(),
            service: ConsulService::parse(query)?,
            index: 0,
            has_instances: false,
            host_names: BTreeMap::new(),
            rate_limit: RateLimit::default(),
        })
    }

    async fn next(&mut self) -> anyhow::Result<Snapshot> {
        // The index stays 0 after a failure, so that the next query returns immediately.
        let index = std::mem::take(&mut self.index);
        self.rate_limit.acquire(QUERY_INTERVAL_MIN).await;
        let settings = self.settings.clone();
        let client = spawn_blocking(move || client(settings)).await??;
        let instances = self
            .query(&client, index)
            .await
            .with_context(|| format!("failed to query Consul at {client}"))?;
        self.resolve_host_names(&instances).await;
        Ok(instances::endpoints(&instances, &self.service, &self.host_names))
    }
}

impl ConsulWatcher {
    /// Returns the instances of the Consul service once they have changed since `index`, or when the blocking query
    /// times out.
    async fn query(&mut self, client: &Client, index: u64) -> anyhow::Result<Vec<Instance>> {
        let wait = if self.has_instances && self.host_names.is_empty() { WAIT } else { SHORT_WAIT };
        let ConsulService { name, tags, datacenter, is_passing_only: _ } = &self.service;
        let filters = tags.iter().map(|tag| ("tag", tag)).chain(datacenter.iter().map(|name| ("dc", name)));
        let filters: String =
            filters.map(|(key, value)| format!("{key}={}&", percent_encode(value))).collect();
        let path = format!("/v1/health/service/{name}?{filters}wait={}s&index={index}", wait.as_secs());
        // Consul adds up to a sixteenth of the wait time as jitter.
        let wait = if index == 0 { Duration::ZERO } else { wait + wait / 16 };
        let (head, instances) = client.get::<Vec<Instance>>(&path, wait).await?.into_parts();
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        ensure!(
            !instances.is_empty() || header("x-consul-results-filtered-by-acls") != Some("true"),
            "the token may not read the service: it needs `service:read` and `node:read`"
        );
        let returned = header("x-consul-index").and_then(|index| index.parse().ok());
        self.index = next_index(index, returned.context("the response has no valid X-Consul-Index header")?);
        self.has_instances = !instances.is_empty();
        Ok(instances)
    }

    async fn resolve_host_names(&mut self, instances: &[Instance]) {
        let usable = instances.iter().filter(|instance| instance.weight(&self.service).is_some());
        let names: BTreeSet<String> = usable
            .map(Instance::host)
            .filter(|host| host.parse::<IpAddr>().is_err())
            .map(str::to_owned)
            .collect();
        let previous = &self.host_names;
        let resolve = |name: String| async move {
            let found = timeout(LOOKUP_TIMEOUT, resolve_host(&name)).await.ok().and_then(Result::ok);
            let addresses = found.or_else(|| previous.get(&name).cloned()).unwrap_or_default();
            (name, addresses)
        };
        self.host_names = stream::iter(names).map(resolve).buffer_unordered(LOOKUPS_MAX).collect().await;
    }
}

/// Returns the index for the next blocking query, by the rules in Consul's "Blocking Queries" page: start over if the
/// index went backwards, and never wait with an index of 0, which would not block.
fn next_index(sent: u64, returned: u64) -> u64 {
    let returned = returned.max(1);
    if returned < sent { 0 } else { returned }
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

/// Returns the scheme for a Consul address without one, from the value of `CONSUL_HTTP_SSL`, which is a Go boolean. Any
/// other value is an error, so that a typo does not send the token in clear text.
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
    use crate::discovery::mock_server::MockServer;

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

    #[tokio::test]
    async fn the_index_is_reset_when_it_decreases_or_a_query_fails_and_is_otherwise_at_least_one() {
        let server = MockServer::start().await;
        let settings = ConsulSection { address: Some(server.url()), ..ConsulSection::default() };
        let mut watcher = ConsulWatcher::new(&settings, "web?tag=a b&dc=fra", Transport::Tcp).unwrap();
        for (sent, headers, expected) in [
            (0, "X-Consul-Index: 7", ""),
            (7, "X-Consul-Index: 7", ""),
            (7, "X-Consul-Index: 3", ""),
            (0, "X-Consul-Index: 0", ""),
            (1, "X-Consul-Index: 0", ""),
            (1, "X-Consul-Index: 9\r\nX-Consul-Results-Filtered-By-ACLs: true", "the token may not read"),
            (0, "Server: other", "no valid X-Consul-Index"),
        ] {
            let target = format!("/v1/health/service/web?tag=a%20b&dc=fra&wait=5s&index={sent}");
            let response = format!("200 OK\r\nContent-Length: 2\r\n{headers}\r\n\r\n[]");
            let (result, _connection) = join!(watcher.next(), server.respond(&target, &response));
            let error = result.err().map(|error| format!("{error:#}")).unwrap_or_default();
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{headers}: {error}"
            );
        }
    }
}
