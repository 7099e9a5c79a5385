//! Resolves the node's advertised host name again while the node runs, so that load balancers get its current address.
//! The DNS record of a pod, for example, may appear only after the pod has started.

use std::{
    future::pending,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::{net::lookup_host, sync::watch, time::sleep};
use tracing::{debug, info};

use crate::config::Config;

/// Time between two DNS lookups of the host name that this node advertises as its address.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps `address`, at which load balancers reach this node's apps, up to date by resolving the node's advertised host
/// name. While that name does not resolve, the last address is kept.
pub async fn run(config: Arc<Config>, address: watch::Sender<String>) -> anyhow::Result<()> {
    let name = &config.cluster_advertise;
    if !config.is_traffic_advertise_derived || name.parse::<SocketAddr>().is_ok() {
        return pending().await;
    }
    loop {
        // The system resolver has its own timeout. Another one here would leave its blocked threads behind.
        match lookup_host(name).await {
            Ok(found) => {
                let found: Vec<IpAddr> = found.map(|found| found.ip()).collect();
                let new = replacement(&address.borrow(), &found);
                if let Some(new) = new {
                    info!(name, address = %new, "the advertised name resolves to a new address");
                    address.send_replace(new.to_string());
                }
            }
            Err(error) => debug!(name, %error, "failed to resolve the advertised name"),
        }
        sleep(RESOLVE_INTERVAL).await;
    }
}

/// Returns the node's new IP address after its advertised host name was resolved again, or `None` if `current` is still
/// among the results. A DNS server that rotates its records therefore causes no change.
fn replacement(current: &str, resolved: &[IpAddr]) -> Option<IpAddr> {
    let is_valid = current.parse().is_ok_and(|current| resolved.contains(&current));
    resolved.first().copied().filter(|_| !is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_changes_only_when_the_name_no_longer_resolves_to_it() {
        let [a, b] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        assert_eq!(replacement("n1.test", &[a, b]), Some(a));
        assert_eq!(replacement("10.0.0.1", &[b, a]), None);
        assert_eq!(replacement("10.0.0.1", &[b]), Some(b));
        assert_eq!(replacement("10.0.0.1", &[]), None);
    }
}
