//! Gives the proxy what only this node knows about an app. Performs no I/O.

use std::{
    borrow::Cow,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use flotilla_proxy::{App, NodeSettings};
use flotilla_raft_store::{Fleet, GenerationId};
use flotilla_spec::AppSpec;

use super::wasm_modules::FilterModules;
use crate::{config::Config, security::DecryptedSecrets};

pub(super) fn node_settings(
    config: &Config,
    secrets: &DecryptedSecrets,
    proxy: &flotilla_proxy::Proxy,
) -> NodeSettings {
    let mut node = NodeSettings::with_secrets(&secrets.directory());
    node.traffic_address = config.traffic_address;
    node.certificates = config.certificates.clone();
    node.store = secrets.certificates().clone();
    node.domains = proxy.domains();
    node.sticky_key = secrets.sticky_key().clone();
    node.login_key = secrets.sticky_key().clone();
    node.logs = config.log_directory.clone();
    node.file_roots = Some(config.file_roots.clone());
    node.bundles = crate::bundles::directory(config);
    node.node = config.name.as_str().into();
    node
}

/// Returns a function that resolves a generation, for a blocking thread. `ports` has the port of each listener.
pub(super) fn resolver(
    fleet: &Fleet,
    spec: &Arc<AppSpec>,
    generation: GenerationId,
    node: &NodeSettings,
    ports: &[u16],
    modules: FilterModules,
) -> impl FnOnce() -> App + use<> {
    let mut history = fleet.apps.get(&spec.name).into_iter().flat_map(|app| &app.history);
    let version = history.find(|entry| entry.generation == generation).map(|entry| entry.version);
    let spec = match fleet.effective_spec(spec) {
        Cow::Borrowed(_) => Arc::clone(spec),
        Cow::Owned(effective) => Arc::new(effective),
    };
    let (node, ports) = (node.clone(), ports.to_vec());
    move || App::from_spec_with(&spec, generation.0, &node, &ports, &modules).with_version(version)
}

/// Changes with the settings that the ports of a generation have outside its spec.
pub(super) fn port_trust_digest(fleet: &Fleet, spec: &AppSpec) -> u64 {
    let mut hasher = DefaultHasher::new();
    spec.listen
        .iter()
        .for_each(|listen| fleet.effective_listener(&spec.name, listen).trust().hash(&mut hasher));
    hasher.finish()
}

#[cfg(test)]
mod shared_ports;
