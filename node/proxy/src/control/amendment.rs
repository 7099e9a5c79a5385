//! Changes the targets of a loaded generation, without a gap in which a pool has none, or the settings of its ports.
//!
//! The changed pools start beside the running ones. Once they are no worse, a generation that is built on them takes the
//! place of the loaded one, with its number, phase, share and counters.

use std::sync::Arc;

use flotilla_spec::{Balance, ProxyMode, Target};

use super::{
    Compiled, Compiler, ControlState, Effect, Phase, PrepareError, TrafficShares, compile, port_keys,
};
use crate::upstream::{Resolution, TargetOverrides, TargetStatus, Upstream, pool::RunningPool};

/// A new configuration for a loaded generation, whose targets are being resolved and checked. Dropping it ends that.
pub struct Amendment {
    compiled: Compiled,
    pools: Vec<Arc<RunningPool>>,
    /// What `pools` were given last.
    overrides: Arc<TargetOverrides>,
}

impl Amendment {
    pub(crate) fn app(&self) -> &str {
        &self.compiled.config.app
    }
}

impl ControlState {
    pub(crate) fn begin_amendment(
        &self,
        compiled: Compiled,
        compiler: &Compiler<'_>,
    ) -> Result<Amendment, PrepareError> {
        let config = &compiled.config;
        let loaded = self.entry(&config.app, config.generation).map(|entry| &entry.generation);
        let Some(loaded) = loaded.filter(|loaded| port_keys(&loaded.config).eq(port_keys(config))) else {
            let (app, generation) = (&config.app, config.generation);
            return Err(PrepareError::Invalid(format!(
                "`{app}` has no generation {generation} with these ports"
            )));
        };
        let (running, overrides) = (self.apps[&config.app].pools(), self.overrides_of(&config.app));
        let pools = compile::start_pools(config, &running, &loaded.membership, &overrides, compiler)
            .map_err(PrepareError::Invalid)?;
        Ok(Amendment { compiled, pools, overrides })
    }

    /// Whether each changed pool has its first results, and has a usable target if it had one. A port also accepts optional
    /// PROXY headers for as long as they arrive, because it would read them as the client's data.
    pub(crate) fn is_ready(&self, amendment: &mut Amendment, compiler: &Compiler<'_>) -> bool {
        let Amendment { compiled: Compiled { config, .. }, pools, overrides } = amendment;
        if self.port_that_loses_headers(config, ProxyMode::Accept).is_some() {
            return false;
        }
        let current = self.overrides_of(&config.app);
        if current != *overrides {
            pools.iter().for_each(|pool| pool.set_overrides(&current, compiler));
            *overrides = current;
        }
        let loaded = self.entry(&config.app, config.generation).map_or(&[][..], |entry| &entry.pools);
        pools.iter().filter(|new| !loaded.iter().any(|old| Arc::ptr_eq(old, new))).all(|new| {
            let mut old = loaded.iter().filter(|old| old.name == new.name);
            is_checked(&new.upstream)
                && (is_usable(new, overrides) || !old.any(|old| is_usable(old, overrides)))
        })
    }

    pub(crate) fn finish_amendment(
        &mut self,
        amendment: &Amendment,
        compiler: &Compiler<'_>,
    ) -> Result<Vec<Effect>, PrepareError> {
        let Amendment { compiled: compiled @ Compiled { config, .. }, pools, .. } = amendment;
        let (name, number) = (&config.app, config.generation);
        let loaded = self.entry(name, number).map(|entry| Arc::clone(&entry.generation));
        let Some(loaded) = loaded.filter(|loaded| loaded.config.digest != config.digest) else {
            return Ok(Vec::new());
        };
        let built = self.build_generation(compiled, pools, Some(loaded), compiler)?;
        let entry = self.entry_mut(name, number).expect("the generation is loaded");
        (entry.generation, entry.pools) = built;
        let is_serving = entry.phase == Phase::Serving;
        // The networks that the app may connect to can have changed since the pools started.
        self.update_pools(name, compiler);
        let app = self.apps.get_mut(name).expect("the generation is loaded");
        app.share_logins();
        if !is_serving {
            return Ok(Vec::new());
        }
        match app.shares {
            Some(shares @ TrafficShares { newer, older, .. }) => {
                app.set_serving(&[newer, older], Some(shares))
            }
            None => app.set_serving(&[number], None),
        }
        let Some(closed) = self.closed_ports.get(name) else {
            return Ok(port_keys(config).filter_map(|key| self.switch_port(name, key)).collect());
        };
        let app = &self.apps[name];
        for (key, binding) in closed {
            let Some(current) = binding.active.load_full() else { continue };
            let active = match app.desired_config(*key).filter(|it| it.protocol == current.protocol) {
                Some(active) => active.with_closing(true),
                None => current.following(&app.generations[&number].generation, *key),
            };
            binding.active.store(Some(Arc::new(active)));
        }
        Ok(Vec::new())
    }

    /// Starts a pool without traffic that checks `targets` as the app's oldest pool of that name would. Returns `None` if
    /// no generation that runs has one.
    pub(crate) fn start_trial(
        &self,
        app: &str,
        pool: &str,
        targets: &[Target],
        compiler: &Compiler<'_>,
    ) -> Option<Result<Vec<Arc<RunningPool>>, String>> {
        let mut running = self.apps.get(app)?.generations.values().filter(|entry| !entry.is_leaving());
        let (generation, mut settings) = running.find_map(|entry| {
            let found = entry.pools.iter().find(|it| it.name == pool)?;
            Some((&entry.generation, (*found.config).clone()))
        })?;
        // It must neither choose a failover target nor open connections in advance.
        (settings.targets, settings.balance, settings.upstream.warm) =
            (targets.to_vec(), Balance::default(), 0);
        let config = generation.config.clone().with_pools([(pool.to_owned(), settings)].into());
        Some(compile::start_pools(&config, &[], &generation.membership, &Arc::default(), compiler))
    }
}

/// Whether every target has had its first lookup, and every endpoint its first check.
pub(crate) fn is_checked(upstream: &Upstream) -> bool {
    let is_pending =
        |target: &TargetStatus| target.resolution == Resolution::Pending || target.has_unchecked_endpoint();
    !upstream.status().iter().any(is_pending)
}

fn is_usable(pool: &RunningPool, overrides: &TargetOverrides) -> bool {
    pool.upstream.status().iter().zip(&pool.config.targets).any(|(status, target)| {
        let weight = overrides.weight(&target.address).unwrap_or(target.weight);
        let mut available = status.endpoints.iter().filter(|endpoint| endpoint.available == Some(true));
        available.any(|endpoint| overrides.weight(&endpoint.address.to_string()).unwrap_or(weight) > 0)
    })
}
