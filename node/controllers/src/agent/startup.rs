//! Decides which listening ports stay closed while a starting node loads its apps into the proxy. Performs no I/O.
//!
//! Apps are loaded one by one, in name order. If a port that several apps share accepted connections as soon as its
//! first app was loaded, clients of the other apps would get a 404 or a TLS alert. While the port stays closed, clients
//! connect to another node or, during a hot restart, to the old process.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_spec::AppName;

/// Delays the opening of shared ports at start-up until all of their apps are loaded. Apps are loaded in name order, so
/// this maps each shared port to the last of its apps in that order. The port opens once that app is loaded.
#[derive(Default)]
pub(super) struct SharedPorts(BTreeMap<u16, AppName>);

impl SharedPorts {
    /// Finds the ports that several apps share. `assigned` yields the app and the ports of every config generation
    /// assigned to this node.
    pub(super) fn new<'a>(assigned: impl IntoIterator<Item = (&'a AppName, &'a [u16])>) -> Self {
        let mut apps = BTreeMap::<u16, BTreeSet<&AppName>>::new();
        for (app, ports) in assigned {
            for port in ports {
                apps.entry(*port).or_default().insert(app);
            }
        }
        let shared = apps.into_iter().filter(|(_, apps)| apps.len() > 1);
        Self(shared.filter_map(|(port, mut apps)| Some((port, apps.pop_last()?.clone()))).collect())
    }

    /// At startup, allows a port shared by several apps to open once the node has processed the configuration of all of
    /// them, whether it was accepted or rejected. `pending` holds the apps not yet processed.
    pub(super) fn release(&mut self, pending: &BTreeSet<AppName>) {
        self.0.retain(|_, last| pending.contains(last));
    }

    pub(super) fn waiting(&self) -> BTreeSet<u16> {
        self.0.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_port_waits_for_its_last_app_and_a_port_of_one_app_for_none() {
        let [a, b, c] = ["a", "b", "c"].map(|name| AppName::parse(name).unwrap());
        let assigned: [(_, &[u16]); 4] = [(&a, &[25, 80, 443]), (&a, &[80, 81]), (&b, &[25]), (&c, &[443])];
        let mut ports = SharedPorts::new(assigned);
        assert_eq!(ports.waiting(), [25, 443].into());
        ports.release(&[c].into());
        assert_eq!(ports.waiting(), [443].into());
        ports.release(&[].into());
        assert_eq!(ports.waiting(), [].into());
    }
}
