//! Reports the current usage of the apps' rate limits and concurrency limits, for the API and the metrics.

use std::{cmp::Reverse, collections::BTreeMap};

use flotilla_api::{
    state,
    v1::{Limit, LimitKey},
};
use flotilla_proxy::{LimitKind, LimitUsage, PermitUsage, Proxy};
use flotilla_spec::LimitScope;

/// Number of keys, such as client addresses, that the API lists for each rate or concurrency limit, starting with the
/// most heavily limited.
const TOP_KEYS: usize = 10;

/// Returns the rate and concurrency limits of the apps that this node serves, with their usage on this node.
pub fn local(proxy: &Proxy) -> Vec<Limit> {
    proxy.limit_usage().into_iter().map(to_pb).collect()
}

/// Adds up the usage of each rate or concurrency limit over several nodes. The result is sorted by app, kind of limit
/// and name. Performs no I/O.
pub fn sum(limits: impl IntoIterator<Item = Limit>) -> Vec<Limit> {
    let mut by_id = BTreeMap::<_, Vec<Limit>>::new();
    for limit in limits {
        by_id.entry((limit.app.clone(), limit.kind.clone(), limit.name.clone())).or_default().push(limit);
    }
    by_id.into_values().map(|nodes| sum_over_nodes(&nodes)).collect()
}

fn sum_over_nodes(nodes: &[Limit]) -> Limit {
    let mut counts = BTreeMap::<&str, u64>::new();
    for LimitKey { key, count } in nodes.iter().flat_map(|limit| &limit.top_keys) {
        *counts.entry(key).or_default() += count;
    }
    let mut top_keys: Vec<_> =
        counts.into_iter().map(|(key, count)| LimitKey { key: key.to_owned(), count }).collect();
    top_keys.sort_by_key(|key| Reverse(key.count));
    top_keys.truncate(TOP_KEYS);
    let total = |field: fn(&Limit) -> u64| nodes.iter().map(field).sum();
    Limit {
        allowed: total(|limit| limit.allowed),
        exceeded: total(|limit| limit.exceeded),
        in_use: match nodes[0].kind() {
            Some(state::LimitKind::MaxConnectionsPerIp) => {
                top_keys.first().map_or(0, |busiest| busiest.count)
            }
            _ => total(|limit| limit.in_use),
        },
        leased: total(|limit| limit.leased),
        top_keys,
        ..nodes[0].clone()
    }
}

fn to_pb(LimitUsage { app, scope, limit, kind }: LimitUsage) -> Limit {
    let scope = match scope {
        LimitScope::Node => state::LimitScope::Node,
        LimitScope::Fleet => state::LimitScope::Fleet,
    };
    let base = |kind: state::LimitKind, name| Limit {
        app: app.to_string(),
        kind: kind.into(),
        name,
        scope: scope.into(),
        limit: limit as u64,
        ..Limit::default()
    };
    let permits = |PermitUsage { in_use, leased }, base| Limit {
        in_use: in_use as u64,
        leased: leased.unwrap_or(0) as u64,
        ..base
    };
    match kind {
        LimitKind::Rate(rate) => Limit {
            period_ms: u64::try_from(rate.per.as_millis()).unwrap_or(u64::MAX),
            dry_run: rate.is_dry_run,
            allowed: rate.checked.saturating_sub(rate.exceeded),
            exceeded: rate.exceeded,
            top_keys: rate.top_keys.into_iter().map(|(key, count)| LimitKey { key, count }).collect(),
            ..base(state::LimitKind::Rate, rate.name)
        },
        LimitKind::InFlight(usage) => permits(usage, base(state::LimitKind::MaxInFlight, String::new())),
        LimitKind::Target { pool, address, usage } => {
            permits(usage, base(state::LimitKind::TargetHard, format!("{pool}/{address}")))
        }
        LimitKind::PerClient { busiest } => Limit {
            in_use: busiest.first().map_or(0, |(_, count)| *count as u64),
            top_keys: busiest
                .iter()
                .map(|(ip, count)| LimitKey { key: ip.to_string(), count: *count as u64 })
                .collect(),
            ..base(state::LimitKind::MaxConnectionsPerIp, String::new())
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_client_is_found_across_nodes() {
        let node = |counts: [(&str, u64); 2]| Limit {
            kind: state::LimitKind::MaxConnectionsPerIp.into(),
            in_use: counts[0].1,
            top_keys: counts.map(|(key, count)| LimitKey { key: key.to_owned(), count }).into(),
            ..Limit::default()
        };
        let [total] = &sum([node([("a", 3), ("b", 2)]), node([("c", 3), ("b", 2)])])[..] else { panic!() };
        assert_eq!((total.in_use, total.top_keys[0].key.as_str()), (4, "b"));
    }
}
