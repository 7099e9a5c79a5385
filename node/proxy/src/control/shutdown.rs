//! Shutdown handling in the proxy's control state: ports are closed, while open connections are still served.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use tokio::time::Instant;

use super::{
    Compiled, Compiler, ControlState, Effect, Phase, PrepareError, port_keys, port_owners::PortStage,
    update_closing_set,
};
use crate::generation::state::ActiveConfig;

impl ControlState {
    /// Closes every port immediately, even those that an app still uses.
    pub(crate) fn close_all(&mut self, now: Instant) -> Vec<Effect> {
        self.ports.retain(|_, port| port.stage != PortStage::Bound);
        self.ports
            .iter_mut()
            .filter(|(_, port)| port.stage != PortStage::Releasing)
            .map(|(key, port)| {
                for (app, owner) in &port.owners {
                    self.closed_ports
                        .entry(Arc::clone(app))
                        .or_default()
                        .push((*key, Arc::clone(&owner.binding)));
                }
                port.close_now(now);
                update_closing_set(&mut self.closing, *key, port);
                Effect::Close { key: *key, listener_id: port.listener.id }
            })
            .collect()
    }

    /// See [`crate::proxy::Proxy::retire_apps`].
    pub(crate) fn retire_apps(&mut self, is_stale: impl Fn(&str) -> bool, is_held: impl Fn(&str) -> bool) {
        let Self { apps, closed_ports, dirty, .. } = self;
        closed_ports.retain(|name, ports| {
            let is_in_use = is_held(name)
                || ports.iter().any(|(_, binding)| binding.connection_limit.count() > 0)
                || apps.get(name).is_some_and(|app| {
                    app.generations.values().any(|entry| entry.generation.users.count() > 0)
                });
            let is_retired = !is_in_use || is_stale(name) && !is_held(name);
            ports.iter().for_each(|(_, binding)| binding.is_retired.store(is_retired, Relaxed));
            if !is_in_use && let Some(app) = apps.get_mut(name) {
                app.generations.values_mut().for_each(|entry| entry.phase = Phase::Removing);
                dirty.insert(Arc::clone(name));
            }
            is_in_use
        });
    }

    pub(crate) fn prepare_remaining(
        &mut self,
        compiled: &Compiled,
        compiler: &Compiler<'_>,
    ) -> Result<(), PrepareError> {
        let config = &compiled.config;
        let is_missing =
            self.entry(&config.app, config.generation).is_none_or(|entry| entry.pools.is_empty());
        if is_missing && self.closed_ports.contains_key(&config.app) {
            self.load_generation(compiled, compiler)?;
        }
        Ok(())
    }

    /// During the proxy's shutdown, switches an app's remaining open connections to a new version of its configuration,
    /// without opening a listening port. Does nothing if the app had no open port before the shutdown.
    pub(crate) fn serve_remaining(
        &mut self,
        compiled: &Compiled,
        compiler: &Compiler<'_>,
    ) -> Result<(), PrepareError> {
        let config = &compiled.config;
        if !self.closed_ports.contains_key(&config.app) {
            return Ok(());
        }
        self.prepare_remaining(compiled, compiler)?;
        let app = self.apps.get_mut(&config.app).expect("a generation of the app is loaded");
        app.set_serving(&[config.generation], None);
        let generation = &app.generations[&config.generation].generation;
        for (key, binding) in &self.closed_ports[&config.app] {
            let Some(current) = binding.active.load_full() else { continue };
            let same_port = port_keys(config).position(|other| other == *key);
            let active = match same_port.filter(|at| config.ports[*at].protocol == current.protocol) {
                Some(at) => ActiveConfig::new(generation, at).with_closing(true),
                None => current.following(generation, *key),
            };
            binding.active.store(Some(Arc::new(active)));
        }
        Ok(())
    }
}
