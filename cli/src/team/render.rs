//! Renders teams as text and as JSON.

use flotilla_api::v1::{Grant, Quotas, Team};
use serde_json::{Value, json};

use super::flags::BUNDLE_QUOTA;
use crate::{
    humanize::bytes,
    style::Style,
    table::{self, or_dash, text},
};

pub(super) fn json(team: &Team) -> Value {
    let quotas = |quotas: Option<Quotas>| {
        let Quotas { apps, hosts, secrets, connections, filter_memory, cache_memory } =
            quotas.unwrap_or_default();
        json!({ "apps": apps, "hosts": hosts, "secrets": secrets, "connections": connections, "filterMemory": filter_memory, "cacheMemory": cache_memory })
    };
    json!({
        "name": team.name,
        "grants": crate::json::list(&team.grants, |Grant { kind, value }| json!({ "kind": kind, "value": value })),
        "quotas": quotas(team.quotas),
        "usage": quotas(team.usage),
        "members": team.members,
        "apps": team.apps,
        "secrets": team.secrets,
        "certificates": team.certificates,
    })
}

pub(super) fn table(style: Style, has_headers: bool, teams: &[Team]) -> String {
    let row = |team: &Team| {
        let apps = match team.quotas.unwrap_or_default().apps {
            Some(limit) => format!("{}/{limit}", team.apps.len()),
            None => team.apps.len().to_string(),
        };
        let mut row = vec![text(&team.name), text(apps), text(or_dash(&team.members.join(", ")))];
        row.extend(["host", "port", "target-net"].map(|kind| text(or_dash(&grants_of_kind(team, kind)))));
        row
    };
    let columns = ["TEAM", "APPS", "MEMBERS", "HOSTS", "PORTS", "TARGET-NETS"];
    table::render(style, has_headers.then_some(&columns[..]), teams.iter().map(row).collect())
        .trim_end()
        .to_owned()
}

pub(super) fn describe(team: &Team) -> String {
    let mut lines = vec![format!("team {}", team.name)];
    let mut section = |title: &str, rows: Vec<(&str, String)>| {
        let rows: Vec<_> = rows.into_iter().filter(|(_, value)| !value.is_empty()).collect();
        lines.push(if rows.is_empty() { format!("{title}: none") } else { format!("{title}:") });
        lines.extend(rows.into_iter().map(|(name, value)| format!("  {name:<19}{value}")));
    };
    let mut kinds: Vec<&str> = team.grants.iter().map(|grant| grant.kind.as_str()).collect();
    kinds.retain(|kind| *kind != BUNDLE_QUOTA);
    kinds.dedup();
    section("grants", kinds.into_iter().map(|kind| (kind, grants_of_kind(team, kind))).collect());

    let (limits, used) = (team.quotas.unwrap_or_default(), team.usage.unwrap_or_default());
    let quota = |limit: Option<u64>, used: Option<u64>, show: fn(u64) -> String| match (limit, used) {
        (None, _) => String::new(),
        (Some(limit), Some(used)) => format!("{} ({} used)", show(limit), show(used)),
        (Some(limit), None) => format!("{} on each node", show(limit)),
    };
    let count = |count: u64| count.to_string();
    let bundle_quota =
        team.grants.iter().filter(|it| it.kind == BUNDLE_QUOTA).filter_map(|it| it.value.parse().ok()).min();
    let quotas = vec![
        ("max-apps", quota(limits.apps, used.apps, count)),
        ("max-hosts", quota(limits.hosts, used.hosts, count)),
        ("max-secrets", quota(limits.secrets, used.secrets, count)),
        ("max-connections", quota(limits.connections, used.connections, count)),
        ("max-filter-memory", quota(limits.filter_memory, used.filter_memory, bytes)),
        ("max-cache-memory", quota(limits.cache_memory, used.cache_memory, bytes)),
        (BUNDLE_QUOTA, bundle_quota.map(bytes).unwrap_or_default()),
    ];
    section("quotas", quotas);
    let owned = [("apps", &team.apps), ("secrets", &team.secrets), ("certificates", &team.certificates)];
    section("owns", owned.map(|(kind, names)| (kind, names.join(", "))).into());
    lines.push(format!(
        "members: {}",
        if team.members.is_empty() { "none".to_owned() } else { team.members.join(", ") }
    ));
    lines.join("\n")
}

fn grants_of_kind(team: &Team, kind: &str) -> String {
    let values = team.grants.iter().filter(|grant| grant.kind == kind).map(|grant| grant.value.as_str());
    values.collect::<Vec<_>>().join(", ")
}
