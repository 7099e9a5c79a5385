//! Builds the table rows of `flotilla top limits`.

use std::time::Duration;

use flotilla_api::{
    health::ProblemKind,
    state::LimitScope,
    v1::{Limit, ListLimitsReply},
};
use serde_json::json;
use tokio::time::Instant;

use super::{Row, rates::rate, rows::format_rate};
use crate::{
    client::Client,
    humanize::{duration, printable},
    table::{number, or_dash, text},
};

pub(super) const COLUMNS: [&str; 9] =
    ["APP", "KIND", "NAME", "SCOPE", "LIMIT", "IN USE", "ALLOWED/S", "EXCEEDED/S", "TOP KEYS"];
/// Number of rate or concurrency limit keys, such as client addresses, shown in a table row of `flotilla top limits`;
/// the most limited ones are chosen. JSON output has more.
const KEYS_SHOWN: usize = 3;

/// A sample of the usage of all rate and concurrency limits in a region, with the time at which it was received.
pub(super) type LimitSample = (ListLimitsReply, Instant);

/// Returns why the fleet-wide limits are not enforced exactly, if they are not.
pub(super) async fn inexactness(client: &Client, reply: &ListLimitsReply) -> Option<String> {
    reply.limits.iter().find(|limit| limit.scope() == LimitScope::Fleet)?;
    // Only a leader knows the fleet's health, and there may be none.
    if !reply.unreachable.is_empty() {
        return Some(
            "fleet-wide limits are not enforced exactly while a node that serves is unreachable".to_owned(),
        );
    }
    let mut problems = crate::health::fetch(client).await.ok()?.problems.into_iter();
    problems.find(|problem| problem.kind == ProblemKind::LimitsInexact.name()).map(|problem| problem.message)
}

pub(super) fn rows(before: Option<&LimitSample>, (now, now_time): &LimitSample) -> Vec<Row> {
    // The counters are sums over the nodes that responded.
    let before = before.filter(|(before, _)| before.unreachable == now.unreachable);
    let row = |limit: &Limit| {
        let is_rate = limit.period_ms > 0;
        let per_second = |count: fn(&Limit) -> u64| {
            let (before, time) = before.filter(|_| is_rate)?;
            let is_same =
                |old: &&Limit| (&old.app, &old.kind, &old.name) == (&limit.app, &limit.kind, &limit.name);
            let requests = count(limit).checked_sub(count(before.limits.iter().find(is_same)?))?;
            Some(rate(requests, (*now_time - *time).as_secs_f64()))
        };
        let (allowed, exceeded) = (per_second(|limit| limit.allowed), per_second(|limit| limit.exceeded));
        let period = if is_rate {
            format!("/{}", duration(Duration::from_millis(limit.period_ms)))
        } else {
            String::new()
        };
        let keys = limit
            .top_keys
            .iter()
            .take(KEYS_SHOWN)
            .map(|top| format!("{} ({})", printable(&top.key), top.count));
        let cells = vec![
            text(&limit.app),
            text(if limit.dry_run { "rate (dry run)" } else { &limit.kind }),
            text(or_dash(&printable(&limit.name))),
            text(&limit.scope),
            number(format!("{}{period}", limit.limit)),
            number(if is_rate { "-".to_owned() } else { limit.in_use.to_string() }),
            number(format_rate(allowed.unwrap_or(0.0))),
            number(format_rate(exceeded.unwrap_or(0.0))),
            text(or_dash(&keys.collect::<Vec<_>>().join(", "))),
        ];
        let json = json!({
            "app": limit.app,
            "kind": limit.kind,
            "name": limit.name,
            "scope": limit.scope,
            "limit": limit.limit,
            "periodMs": is_rate.then_some(limit.period_ms),
            "dryRun": limit.dry_run,
            "inUse": (!is_rate).then_some(limit.in_use),
            "allowedPerSecond": allowed,
            "exceededPerSecond": exceeded,
            "topKeys": limit.top_keys.iter().map(|top| json!({ "key": top.key, "count": top.count })).collect::<Vec<_>>(),
        });
        Row { rate: allowed.unwrap_or(0.0) + exceeded.unwrap_or(0.0), cells, json }
    };
    now.limits.iter().map(row).collect()
}
