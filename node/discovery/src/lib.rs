//! The built-in service discovery sources: Docker, Kubernetes and Consul.
//!
//! Each source is a `Watcher`, which only queries its API. `follow` reports the results to the proxy, which
//! decides what stays in use, and retries after failures. Every node watches on its own, so
//! endpoints never enter the Raft log and discovery needs no quorum. Only a node that has started without its source
//! queries its `peers`.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

use std::{future::ready, sync::Arc};

use flotilla_node_core::config::Config;
use flotilla_proxy::{Endpoints, Source, Sources};
use flotilla_spec::Target;
use futures_util::future::BoxFuture;

use self::{
    consul::{ConsulAgent, ConsulWatcher},
    docker::DockerWatcher,
    follow::{Watcher, follow},
    kubernetes::{KubernetesApi, KubernetesWatcher},
};

mod client;
mod consul;
mod docker;
mod follow;
mod kubernetes;
#[cfg(test)]
mod mock_server;
mod peers;

pub use peers::EndpointExchange;

/// Name of the service discovery source for Docker containers. An embedding program may replace this source.
const DOCKER: &str = Target::DOCKER_SOURCE;

/// Registers the built-in service discovery sources. Without a node configuration, they use only environment variables
/// and do not cache endpoints on disk. Returns the exchange through which they share endpoints with other nodes.
pub fn register(sources: &mut Sources, config: Option<&Config>) -> Arc<EndpointExchange> {
    let exchange = Arc::<EndpointExchange>::default();
    config.inspect(|config| sources.store_in(config.data_dir.join("discovery")));
    let (kubernetes, consul) =
        config.map(|config| (config.kubernetes.clone(), config.consul.clone())).unwrap_or_default();
    if !sources.names().any(|name| name == DOCKER) {
        sources.register(DOCKER, BuiltIn::<DockerWatcher> { settings: (), exchange: exchange.clone() });
    }
    let settings = Arc::new(KubernetesApi::new(kubernetes));
    sources.register("k8s:", BuiltIn::<KubernetesWatcher> { settings, exchange: exchange.clone() });
    let settings = Arc::new(ConsulAgent::new(consul));
    sources.register("consul:", BuiltIn::<ConsulWatcher> { settings, exchange: exchange.clone() });
    exchange
}

/// A built-in service discovery source, such as Docker, that runs one [`Watcher`] for each upstream target.
struct BuiltIn<W: Watcher> {
    settings: W::Settings,
    exchange: Arc<EndpointExchange>,
}

impl<W: Watcher> Source for BuiltIn<W> {
    fn follow(&self, query: &str, endpoints: Endpoints) -> BoxFuture<'static, ()> {
        match W::new(&self.settings, query, Transport::of(&endpoints), endpoints.family()) {
            Ok(watcher) => {
                let target = format!("{}:{query}", W::SOURCE);
                Box::pin(follow(watcher, self.settings.clone(), target, endpoints, self.exchange.clone()))
            }
            Err(error) => {
                endpoints.clear(error);
                Box::pin(ready(()))
            }
        }
    }

    fn outlives_reboot(&self) -> bool {
        W::SOURCE != DOCKER
    }
}

/// The transport protocol with which an app connects to its discovered endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
