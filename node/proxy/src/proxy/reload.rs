//! The part of [`Proxy`] that keeps the two processes of a hot restart consistent.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::Proxy;

impl Proxy {
    /// Identifies the files of certificate directories that are served.
    pub fn certificate_files(&self) -> BTreeSet<String> {
        let (ports, mut files) = (self.0.state().reloadables().tls, BTreeSet::new());
        ports.iter().for_each(|tls| files.extend(tls.current().directory().served.keys().cloned()));
        files
    }

    /// Fails if one of the old process's [`Proxy::certificate_files`] exists but cannot be loaded.
    pub fn check_certificate_files(&self, served: &BTreeSet<String>) -> Result<(), String> {
        let ports = self.0.state().reloadables().tls;
        ports.iter().try_for_each(|tls| tls.current().directory().check(served))
    }

    /// During a shutdown, starts the drain timeout for the sessions of each app and port for which `is_removed` holds.
    pub fn drain_removed_ports(&self, is_removed: impl Fn(&str, u16) -> bool) {
        self.0.state().drain_removed_ports(is_removed, Instant::now());
        self.0.control_wakeup.notify_one();
    }

    /// During a long shutdown, unloads the apps that have no client left, which ends their health checks. A further request
    /// for one of them, or for an app that `is_stale`, closes its connection instead. Sessions and held requests continue.
    pub fn retire_apps(&self, is_stale: impl Fn(&str) -> bool) {
        let mut state = self.0.state();
        state.retire_apps(is_stale, |app| self.0.shared.suspensions.held(app) > 0);
        self.0.reconcile(state);
    }
}
