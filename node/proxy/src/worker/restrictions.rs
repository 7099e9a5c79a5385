//! Applies client bans, app pauses and maintenance mode to the clients of a port. They never apply to the node's own
//! health probes.

use std::{net::IpAddr, time::Duration};

use flotilla_net::runtime::client::Client;

use super::generation::WorkerConfig;
use crate::{suspension::Decision, worker::Worker};

impl WorkerConfig {
    /// Returns the identity under which a client of this app is looked up in the ban list; `None` if the client is
    /// exempt from bans, as a trusted proxy is.
    #[inline]
    pub(crate) fn client(&self, ip: IpAddr) -> Option<Client> {
        let is_exempt = self.shared.is_probe_listener || self.shared.trusts(ip);
        (!is_exempt).then_some(Client { ip, app: Some(self.local.app_id) })
    }

    /// Whether a client is banned from this app, or from all apps.
    #[inline]
    pub(crate) fn is_banned(&self, ip: IpAddr) -> bool {
        self.local.bans.contains(Client { ip, app: Some(self.local.app_id) }) && self.client(ip).is_some()
    }

    pub(crate) fn is_banned_from_all_apps(&self, ip: IpAddr) -> bool {
        self.local.bans.contains(Client { ip, app: None }) && self.client(ip).is_some()
    }

    /// Bans a client from this app, unless it is a trusted proxy; see [`crate::Bans::ban_client`].
    pub(crate) fn ban_client(&self, worker: &Worker, ip: IpAddr, duration: Duration) -> bool {
        self.client(ip).is_some()
            && worker.shared.bans.ban_client(ip, &self.local.generation.config.app, duration)
    }

    /// Decides whether a new request or session is served, held because the app is paused, or rejected because it is in
    /// maintenance.
    #[inline(always)]
    pub(crate) fn suspension(&self, ip: IpAddr) -> Decision {
        match self.shared.is_probe_listener {
            true => Decision::Serve,
            false => self.local.suspensions.decide(&self.local.metrics.app, ip),
        }
    }
}
