//! The part of [`Proxy`] that changes the targets of a generation while it runs.

use flotilla_spec::Target;

use super::Proxy;
use crate::{
    control::{Amendment, Compiled, PrepareError, is_checked},
    upstream::TargetStatus,
};

impl Proxy {
    /// Starts to resolve and check the targets of `app`, which is to replace the loaded generation of the same number.
    ///
    /// # Errors
    ///
    /// Fails if there is no such generation, if it has other ports, or if a pool does not start.
    pub fn begin_amendment(&self, app: Compiled) -> Result<Amendment, PrepareError> {
        self.0.state().begin_amendment(app, &self.0.compiler())
    }

    /// Replaces the generation, if its changed pools have been checked and none would lose its last usable target. Returns
    /// whether it has; if not, call it again after [`Proxy::changed`]. Open requests and sessions continue.
    ///
    /// A paused app does not wait: it may resume at any moment, and must not use its old targets then.
    ///
    /// # Errors
    ///
    /// Fails if a file of the app can no longer be loaded. The generation then stays as it is.
    pub fn try_amend(&self, amendment: &mut Amendment) -> Result<bool, PrepareError> {
        let is_paused = self.is_suspended(amendment.app());
        let (mut state, compiler) = (self.0.state(), self.0.compiler());
        if !state.is_ready(amendment, &compiler) && !is_paused {
            return Ok(false);
        }
        let effects = state.finish_amendment(amendment, &compiler)?;
        self.0.apply_effects(effects);
        self.0.reconcile(state);
        Ok(true)
    }

    /// Resolves and checks `targets` once, as a pool of an app would, and sends them no traffic. The result is empty if
    /// the app has no such pool here.
    ///
    /// # Errors
    ///
    /// Fails if the pool's TLS files can no longer be loaded.
    pub async fn try_targets(
        &self,
        app: &str,
        pool: &str,
        targets: &[Target],
    ) -> Result<Vec<TargetStatus>, String> {
        let mut changed = self.changed();
        let started = self.0.state().start_trial(app, pool, targets, &self.0.compiler());
        let pools = started.transpose()?.unwrap_or_default();
        while !pools.iter().all(|pool| is_checked(&pool.upstream)) {
            changed.changed().await.expect("the sender lives as long as the proxy");
        }
        Ok(pools.iter().flat_map(|pool| pool.upstream.status()).collect())
    }
}
