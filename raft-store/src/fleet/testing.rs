//! Test helpers that are shared by several crates.

use super::{Availability, Member};

/// Builds an active cluster member for tests, which uses its name as its host name and runs the given version.
pub fn member(name: &str, version: &str) -> Member {
    Member {
        name: name.to_owned(),
        region: "fra".to_owned(),
        zone: "a".to_owned(),
        cluster_address: format!("{name}:7400"),
        admin_address: format!("{name}:7401"),
        traffic_address: name.to_owned(),
        labels: Default::default(),
        port_pool: (20_000, 29_999),
        reserved_ports: Vec::new(),
        availability: Availability::Active,
        drain: None,
        weight: 100,
        binary_version: version.to_owned(),
    }
}
