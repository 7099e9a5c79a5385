//! The built-in service discovery sources: Docker, Kubernetes and Consul.
//!
//! Each source is a `Watcher`, which only queries its API. `follow` publishes the results, retries after failures, and
//! keeps the last known endpoints in use, which `cache` stores across restarts. Every node watches on its own, so
//! endpoints never enter the Raft log and discovery needs no quorum.

use std::{future::ready, sync::Arc};

use flotilla_proxy::{Endpoints, Source, Sources};
use futures_util::future::BoxFuture;

use self::{
    cache::Cache,
    consul::{ConsulAgent, ConsulWatcher},
    docker::DockerWatcher,
    follow::{Watcher, follow},
    kubernetes::KubernetesWatcher,
};
use crate::config::Config;

mod cache;
mod client;
mod consul;
mod docker;
mod follow;
mod kubernetes;
#[cfg(test)]
mod mock_server;

/// Name of the service discovery source for Docker containers. An embedding program may replace this source.
pub(crate) const DOCKER: &str = "docker";

/// Registers the built-in service discovery sources. Without a node configuration, they use only environment variables
/// and do not cache endpoints on disk.
pub(crate) fn register(sources: &mut Sources, config: Option<&Config>) {
    let cache = config.map(|config| Arc::new(Cache::new(config.data_dir.join("discovery"))));
    let (kubernetes, consul) =
        config.map(|config| (config.kubernetes.clone(), config.consul.clone())).unwrap_or_default();
    if !sources.names().any(|name| name == DOCKER) {
        sources.register(DOCKER, BuiltIn::<DockerWatcher> { settings: (), cache: cache.clone() });
    }
    sources.register("k8s:", BuiltIn::<KubernetesWatcher> { settings: kubernetes, cache: cache.clone() });
    let agent = Arc::new(ConsulAgent::new(consul));
    sources.register("consul:", BuiltIn::<ConsulWatcher> { settings: agent, cache });
}

/// A built-in service discovery source, such as Docker, that runs one [`Watcher`] for each upstream target.
struct BuiltIn<W: Watcher> {
    settings: W::Settings,
    cache: Option<Arc<Cache>>,
}

impl<W: Watcher> Source for BuiltIn<W> {
    fn follow(&self, query: &str, endpoints: Endpoints) -> BoxFuture<'static, ()> {
        match W::new(&self.settings, query, Transport::of(&endpoints)) {
            Ok(watcher) => {
                Box::pin(follow(watcher, format!("{}:{query}", W::SOURCE), endpoints, self.cache.clone()))
            }
            Err(error) => {
                endpoints.set_error(error);
                Box::pin(ready(()))
            }
        }
    }
}

/// The transport protocol with which an app connects to its discovered endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    fn of(endpoints: &Endpoints) -> Self {
        if endpoints.is_udp() { Self::Udp } else { Self::Tcp }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
        }
    }
}
