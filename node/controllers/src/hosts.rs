//! The hosts that an app takes from wider claims. Performs no I/O.

use std::net::SocketAddr;

use flotilla_spec::{ANY_HOST, AppSpec, Protocol};
use serde::{Deserialize, Serialize};

/// One host of one listener. A restore stores it in the app's port reservation, as a key without ports.
#[derive(Serialize, Deserialize)]
pub struct ListenerHost {
    pub host: String,
    pub address: SocketAddr,
    pub is_shareable: bool,
    pub(crate) regions: Vec<String>,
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
            })
        })
    }

    pub fn to_key(&self) -> String {
        serde_json::to_string(self).expect("all fields are serializable")
    }

    /// Returns `None` for the name of a node.
    pub fn from_key(key: &str) -> Option<Self> {
        serde_json::from_str(key).ok()
    }
}
