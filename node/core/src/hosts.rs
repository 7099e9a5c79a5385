//! The hosts that an app takes from wider claims. Performs no I/O.

use std::net::SocketAddr;

use flotilla_raft_store::Fleet;
use flotilla_spec::{ANY_HOST, AppName, AppSpec, Protocol};
use serde::{Deserialize, Serialize};

/// One host of one listener. A restore stores it in the app's port reservation, as a key without ports.
#[derive(Serialize, Deserialize)]
pub struct ListenerHost {
    pub host: String,
    pub address: SocketAddr,
    pub is_shareable: bool,
    pub regions: Vec<String>,
    /// In a reservation, the team that owned the app in the backup.
    pub team: Option<String>,
}

impl ListenerHost {
    pub fn all_of(spec: &AppSpec) -> impl Iterator<Item = Self> {
        spec.listen.iter().flat_map(move |listen| {
            let hosts = flotilla_spec::claims(spec, listen).into_iter().filter(|host| host != ANY_HOST);
            hosts.map(move |host| Self {
                host,
                address: SocketAddr::new(listen.address, listen.port),
                is_shareable: listen.port != 0 && listen.protocol == Protocol::Http,
                regions: spec.placement.regions.clone(),
                team: None,
            })
        })
    }

    /// Returns the hosts that a restore has reserved for an app that it has not created yet.
    pub(crate) fn awaiting_restore(fleet: &Fleet, app: &AppName) -> impl Iterator<Item = Self> {
        let reserved = fleet.port_reservations.get(app).filter(|_| !fleet.apps.contains_key(app));
        reserved.into_iter().flat_map(|all| all.keys()).filter_map(|key| Self::from_key(key))
    }

    pub fn to_key(&self) -> String {
        serde_json::to_string(self).expect("all fields are serializable")
    }

    /// Returns `None` for the name of a node.
    pub fn from_key(key: &str) -> Option<Self> {
        serde_json::from_str(key).ok()
    }
}
