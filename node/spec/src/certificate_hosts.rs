//! The names that the certificates of an app are for.

use std::collections::HashSet;

use crate::{ANY_HOST, AppName, AppSpec, Listen, claims, split_claim};

impl Listen {
    /// Returns the hosts as they appear in certificates: in lower case, without a path prefix, a trailing dot or IPv6
    /// brackets, and each once.
    pub fn certificate_hosts(&self) -> impl Iterator<Item = String> {
        let mut seen = HashSet::new();
        let hosts = self
            .hosts
            .iter()
            .map(|claim| split_claim(claim).0.trim_end_matches('.').trim_matches(['[', ']']));
        hosts.map(str::to_ascii_lowercase).filter(move |host| seen.insert(host.clone()))
    }
}

impl AppSpec {
    /// Like [`Listen::certificate_hosts`], but also for an app that names its hosts only in routes. Empty if the listener
    /// serves every host.
    pub fn served_hosts(&self, listen: &Listen) -> Vec<String> {
        if !listen.hosts.is_empty() {
            return listen.certificate_hosts().collect();
        }
        let hosts = claims(self, listen).into_iter().filter(|host| host != ANY_HOST).collect();
        Listen { hosts, ..Listen::default() }.certificate_hosts().collect()
    }
}

impl AppName {
    /// Returns the name in the client certificate that the app presents to its targets.
    pub fn client_identity(&self) -> String {
        format!("{self}.app.internal")
    }
}
