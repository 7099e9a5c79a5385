//! Extensions that an embedding program registers and that app specs refer to by name: middleware layers, request
//! signers, load balancing strategies and service discovery sources.

use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock, OnceLock},
};

use flotilla_proxy::{Extensions, Strategies};
use flotilla_spec::{AppSpec, Policy, Target};

static REGISTERED: OnceLock<Extensions> = OnceLock::new();

/// The names of the extensions (such as custom middleware layers and service discovery sources) registered in this
/// process, in the format returned by [`required_by`].
static NAMES: LazyLock<Arc<BTreeSet<String>>> =
    LazyLock::new(|| Arc::new(REGISTERED.get().map(names_of).unwrap_or_default()));

/// Registers an embedding program's extensions, such as middleware layers and request signers, that app specs can refer
/// to by name. They apply to all nodes of this process. Call it before the first node starts; only the first call has
/// an effect.
pub fn extend(extensions: Extensions) {
    drop(REGISTERED.set(extensions));
}

pub fn registered() -> Extensions {
    REGISTERED.get().cloned().unwrap_or_default()
}

pub fn names() -> Arc<BTreeSet<String>> {
    NAMES.clone()
}

fn names_of(extensions: &Extensions) -> BTreeSet<String> {
    let Extensions { strategies, layers, signers, sources } = extensions;
    let defaults = Strategies::default();
    let built_in: BTreeSet<&str> = defaults.names().collect();
    let strategies = strategies.names().filter(|name| !built_in.contains(name)).map(strategy);
    let layers = layers.names().map(layer);
    let sources = sources.names().filter(|name| *name != Target::DOCKER_SOURCE).map(source);
    strategies.chain(layers).chain(signers.names().map(signer)).chain(sources).collect()
}

fn strategy(name: &str) -> String {
    format!("balance strategy `{name}`")
}

fn layer(name: &str) -> String {
    format!("layer `{name}`")
}

fn signer(name: &str) -> String {
    format!("signer `{name}`")
}

fn source(name: &str) -> String {
    format!("source of targets `{name}`")
}

/// Returns the names of the extensions (such as custom layers and discovery sources) that a node needs to serve an app,
/// excluding the built-in ones. Performs no I/O.
pub fn required_by(spec: &AppSpec) -> Vec<String> {
    let own_balances = spec.pool.values().filter_map(|pool| pool.balance.as_ref());
    let custom_strategies =
        [&spec.balance].into_iter().chain(own_balances).filter_map(|balance| match &balance.policy {
            Policy::Custom(name) => Some(strategy(name)),
            Policy::P2c
            | Policy::PeakEwma
            | Policy::LeastConn
            | Policy::Random
            | Policy::RoundRobin
            | Policy::Maglev
            | Policy::RingHash
            | Policy::Rendezvous
            | Policy::Failover => None,
        });
    let layers = spec.layers.iter().map(|name| layer(name));
    let targets = spec.targets.iter().chain(spec.pool.values().flat_map(|pool| &pool.targets));
    let targets = targets.filter(|target| target.registry().is_none());
    let mut sources: Vec<String> = targets
        .filter_map(Target::source)
        .filter(|name| *name != Target::DOCKER_SOURCE)
        .map(source)
        .collect();
    sources.dedup();
    custom_strategies
        .chain(layers)
        .chain(spec.access_tables().filter_map(|(_, access)| access.signer.as_deref()).map(signer))
        .chain(sources)
        .collect()
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::{Layers, layers::Next};
    use flotilla_spec::{Format, parse};
    use tower::layer::layer_fn;

    use super::*;

    #[test]
    fn required_and_registered_extensions_use_the_same_names() {
        let text = "[[app]]\nname = \"web\"\nlisten = [\"http:80\"]\ntargets = [\"custom:consul:web\", \"docker:app=web\", \"k8s:a/b\"]\nlayers = [\"tag\"]\n\
                    [app.balance]\npolicy = \"custom:first\"\n[app.access]\nsigner = \"hmac\"";
        let required = required_by(&parse(text, Format::Toml).unwrap().remove(0));
        let all = ["balance strategy `first`", "layer `tag`", "signer `hmac`", "source of targets `consul`"];
        assert_eq!(required, all);
        let mut layers = Layers::default();
        layers.register("tag", layer_fn(|next: Next| next));
        let extensions = Extensions { layers, ..Extensions::default() };
        assert_eq!(names_of(&extensions), [required[1].clone()].into());
        assert_eq!(names_of(&Extensions::default()), BTreeSet::new());
    }
}
