//! Renders Prometheus scrape targets for the nodes, for `file_sd_configs` and `http_sd_configs`. Performs no I/O.

use std::net::{IpAddr, SocketAddr};

use flotilla_raft_store::{Availability, Fleet, Member};
use serde_json::{Value, json};

use super::{Export, pretty};

/// Returns Prometheus scrape targets for all cluster members. A node whose admin port listens only on loopback is
/// replaced by an explanatory note, because the target 127.0.0.1 would make Prometheus scrape its own host.
pub fn prometheus_sd(fleet: &Fleet) -> Export {
    let current_members = fleet.members.values().filter(|member| member.availability != Availability::Left);
    let mut groups: Vec<Value> = Vec::new();
    let mut notes = Vec::new();
    for member in current_members {
        match scrape_address(member) {
            Ok(address) => groups.push(json!({
                "targets": [address],
                "labels": { "node": member.name, "region": member.region, "zone": member.zone },
            })),
            Err(reason) => notes.push(reason),
        }
    }
    Export { text: pretty(&json!(groups)), notes }
}

/// Returns the address at which other hosts can scrape a node's metrics, or the reason why there is none.
fn scrape_address(member: &Member) -> Result<String, String> {
    let Ok(admin) = member.admin_address.parse::<SocketAddr>() else {
        return Ok(member.admin_address.clone());
    };
    let host = member.cluster_address.rsplit_once(':').map_or("", |(host, _)| host);
    match admin.ip().to_canonical() {
        ip if ip.is_unspecified() => Ok(format!("{host}:{}", admin.port())),
        // A single-host development cluster is scraped at its loopback address.
        ip if ip.is_loopback() && !is_loopback(host) => Err(format!(
            "node {} is omitted: its metrics at {admin} are only reachable locally. Set `[admin] listen = \"{host}:{}\"` \
             in its node.toml and restart it",
            member.name,
            admin.port()
        )),
        _ => Ok(admin.to_string()),
    }
}

fn is_loopback(host: &str) -> bool {
    let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    #[test]
    fn the_scrape_address_is_reachable_from_other_hosts() {
        for (cluster, admin, expected) in [
            ("10.0.0.11:7400", "10.0.0.11:7401", Some("10.0.0.11:7401")),
            ("10.0.0.11:7400", "10.0.9.11:9000", Some("10.0.9.11:9000")),
            ("10.0.0.11:7400", "0.0.0.0:7401", Some("10.0.0.11:7401")),
            ("n1.example:7400", "[::]:7401", Some("n1.example:7401")),
            ("[fd00::1]:7400", "[::]:7401", Some("[fd00::1]:7401")),
            ("10.0.0.11:7400", "127.0.0.1:7401", None),
            ("[fd00::1]:7400", "[::1]:7401", None),
            ("127.0.0.2:7400", "127.0.0.2:7401", Some("127.0.0.2:7401")),
            ("[::1]:7400", "[::1]:7401", Some("[::1]:7401")),
        ] {
            let member = Member {
                cluster_address: cluster.to_owned(),
                admin_address: admin.to_owned(),
                ..member("n1")
            };
            match (scrape_address(&member), expected) {
                (Ok(address), Some(expected)) => assert_eq!(address, expected),
                (Err(reason), None) => {
                    let (host, _) = cluster.rsplit_once(':').unwrap();
                    assert!(reason.contains(&format!("`[admin] listen = \"{host}:7401\"`")), "{reason}");
                }
                (other, _) => panic!("{cluster}, {admin}: {other:?}"),
            }
        }
    }
}
