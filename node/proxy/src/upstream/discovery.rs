//! Sources of endpoints outside DNS, such as containers or a registry: code of the embedding program that targets name.

use std::{collections::BTreeMap, future::Future, net::SocketAddr, pin::Pin, sync::Arc};

use tokio::sync::watch;

use super::{
    Resolution,
    resolve::{NameState, Query, ResolvedAddress, ResolverState, SrvData},
};

/// Name of the source of targets such as `docker:app=web`.
const DOCKER: &str = "docker";
/// Beginning of targets of all other sources: `custom:NAME:QUERY`.
const CUSTOM_PREFIX: &str = "custom:";

/// Finds the endpoints that a target stands for.
pub trait Source: Send + Sync {
    /// Returns a future that follows a target for as long as it is polled: it tells `endpoints` what there is, and again
    /// after every change. `query` is what the target says behind the name of the source.
    ///
    /// Apps that ask the same share one future. It runs on the control runtime, never in the way of traffic, and is
    /// dropped when nobody needs it any more. If it ends, the endpoints stay as they are.
    fn follow(&self, query: &str, endpoints: Endpoints) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// Where a [`Source`] tells what it has found.
pub struct Endpoints(watch::Sender<NameState>);

impl Endpoints {
    /// Replaces the endpoints by these. Those that stay keep their sessions, counts and health.
    pub fn set(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let mut addresses: Vec<SocketAddr> = addresses.into_iter().collect();
        addresses.sort_unstable();
        addresses.dedup();
        let resolved = (0..=u16::MAX).zip(addresses).map(|(host, address)| ResolvedAddress {
            ip: address.ip(),
            host,
            service: Some(SrvData { priority: 0, weight: 1, port: address.port() }),
        });
        NameState { resolution: Resolution::Resolved, addresses: resolved.collect() }.publish(&self.0);
    }

    /// Says why it is not known what there is. The endpoints stay as they were told last.
    pub fn set_error(&self, reason: impl Into<String>) {
        let addresses = Arc::clone(&self.0.borrow().addresses);
        NameState { resolution: Resolution::Failed(reason.into()), addresses }.publish(&self.0);
    }
}

/// The sources that targets can name: `docker:QUERY` for the one called `docker`, `custom:NAME:QUERY` for all others.
#[derive(Clone, Default)]
pub struct Sources(BTreeMap<String, Arc<dyn Source>>);

impl Sources {
    /// Adds a source under a name, in place of one that had it.
    pub fn register(&mut self, name: impl Into<String>, source: impl Source + 'static) {
        self.0.insert(name.into(), Arc::new(source));
    }

    /// Returns the names of all sources.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the name of the source and the query of a target; `None`: it is an address or a name in DNS. A host may be
/// called `docker`, and is then followed by its port.
pub(super) fn parse_target(target: &str) -> Option<(&str, &str)> {
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    match target.strip_prefix(CUSTOM_PREFIX) {
        Some(custom) => custom.split_once(':'),
        None => target.split_once(':').filter(|(name, query)| *name == DOCKER && !is_port(query)),
    }
}

/// Lets the source follow a target, until nothing uses that any more.
pub(super) async fn run_source(
    shared: Arc<ResolverState>,
    resolver_query: Query,
    sender: watch::Sender<NameState>,
) {
    let (name, query) = parse_target(&resolver_query.host).unwrap_or_default();
    let endpoints = Endpoints(sender.clone());
    let mut watcher = match shared.sources.0.get(name) {
        Some(source) => source.follow(query, endpoints),
        None => {
            endpoints.set_error(format!("this program has no source `{name}`"));
            Box::pin(std::future::pending())
        }
    };
    loop {
        // Both are cancel-safe: the future is kept, and the other waits for a condition.
        tokio::select! {
            () = &mut watcher => watcher = Box::pin(std::future::pending()),
            () = sender.closed() => if shared.remove_if_unused(&resolver_query, &sender) { return },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_prefix_selects_the_source_but_docker_with_a_port_is_a_host() {
        for (target, expected) in [
            ("docker:app=web", Some(("docker", "app=web"))),
            ("docker:app=web:3000", Some(("docker", "app=web:3000"))),
            ("docker:3000", None),
            ("custom:consul:web", Some(("consul", "web"))),
            ("custom:consul:", Some(("consul", ""))),
            ("custom:3000", None),
            ("web:3000", None),
            ("srv:_http._tcp.a", None),
        ] {
            assert_eq!(parse_target(target), expected, "{target}");
        }
    }
}
