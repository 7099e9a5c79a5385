//! Renders domains. Performs no I/O.

use flotilla_api::{
    state::DomainState,
    v1::{DnsRecord, Domain, DomainSummary},
};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::{
    humanize::{age, local_time, plural, printable, rfc3339},
    json,
    style::Style,
    table::{self, or_dash, text},
};

/// A change of more domains only counts them.
const LISTED_MAX: usize = 10;

pub(super) fn state_text(domain: &Domain) -> &str {
    if domain.state() == DomainState::WaitingForDns { "waiting for DNS" } else { &domain.state }
}

pub(super) fn to_json(domain: &Domain) -> Value {
    let time = |ms: u64| (ms > 0).then(|| rfc3339(ms));
    let record = |it: &DnsRecord| json!({ "name": it.name, "type": it.r#type, "value": it.value });
    json!({
        "host": domain.host,
        "app": domain.app,
        "state": domain.state,
        "reason": domain.reason,
        "records": json::list(&domain.records, record),
        "found": domain.found,
        "nextTry": time(domain.next_try_ms),
        "added": time(domain.added_ms),
        "onDemand": domain.on_demand,
        "issuer": domain.issuer,
        "notAfter": time(domain.not_after_ms),
    })
}

pub(super) fn table(style: Style, has_headers: bool, all: &[Domain]) -> String {
    let zone = TimeZone::system();
    let row = |domain: &Domain| {
        let (expiry, reason) = (time(domain.not_after_ms, &zone), or_dash(&printable(&domain.reason)));
        vec![text(&domain.host), text(&domain.app), table::state(&domain.state), text(expiry), text(reason)]
    };
    let columns = ["DOMAIN", "APP", "STATE", "EXPIRES", "REASON"];
    table::render(style, has_headers.then_some(&columns[..]), all.iter().map(row).collect())
        .trim_end()
        .to_owned()
}

pub(super) fn describe(domain: &Domain) -> String {
    let zone = TimeZone::system();
    let next = match domain.state() {
        Some(DomainState::WaitingForDns) => "next check",
        _ if domain.reason.is_empty() => "renewal",
        _ => "next try",
    };
    let origin = if domain.on_demand { ", on demand" } else { "" };
    let mut lines = vec![
        ("domain", domain.host.clone()),
        ("app", domain.app.clone()),
        ("added", time(domain.added_ms, &zone) + origin),
        ("state", state_text(domain).to_owned()),
        ("reason", or_dash(&domain.reason)),
    ];
    let mut previous = None;
    for DnsRecord { name, r#type, value } in &domain.records {
        let label = match previous.replace(r#type.as_str()) {
            None => "DNS record",
            Some("CNAME") => "or",
            Some(_) => "and",
        };
        lines.push((label, format!("{name}. {type} {value}{}", if r#type == "CNAME" { "." } else { "" })));
    }
    lines.extend([
        ("issuer", or_dash(&domain.issuer)),
        ("expires", time(domain.not_after_ms, &zone)),
        (next, time(domain.next_try_ms, &zone)),
    ]);
    Vec::from_iter(lines.iter().map(|(label, value)| format!("{label:<11} {}", printable(value)))).join("\n")
}

pub(super) fn change(style: Style, verb: &str, count: usize, domains: &[Domain]) -> String {
    let headline = match count {
        0 => "no domain was changed".to_owned(),
        _ => format!("{} {verb} {}", style.green("✓"), plural(count, "domain")),
    };
    match domains.len() {
        1..=LISTED_MAX => format!("{headline}\n{}", table(style, true, domains)),
        _ => headline,
    }
}

pub(crate) fn summary_json(summary: &DomainSummary) -> Value {
    json!({
        "active": summary.active,
        "ordering": summary.ordering,
        "waitingForDns": summary.waiting_for_dns,
        "failing": summary.failing,
        "queuedOrders": summary.queued_orders,
        "queueMs": summary.queue_ms,
        "pause": summary.pause,
    })
}

/// Returns the lines for `flotilla status`, each with its title.
pub(crate) fn summary(summary: &DomainSummary) -> Vec<(&'static str, String)> {
    let DomainSummary { active, ordering, waiting_for_dns, failing, queued_orders, queue_ms, pause } =
        summary;
    let counts = [
        (active, "active"),
        (ordering, "ordering"),
        (waiting_for_dns, "waiting for DNS"),
        (failing, "failing"),
    ];
    let counts =
        counts.iter().filter(|(count, _)| **count > 0).map(|(count, state)| format!("{count} {state}"));
    let mut queue = format!("{queued_orders} queued");
    if *queued_orders > 0 && *queue_ms > 0 {
        queue += &format!(", for about {} within the CA's limits", age(*queue_ms));
    }
    if !pause.is_empty() {
        queue += &format!("; paused: {}", printable(pause));
    }
    let has_queue = *queued_orders > 0 || !pause.is_empty();
    let lines = [
        ("Domains", Vec::from_iter(counts).join(", ")),
        ("Orders", if has_queue { queue } else { String::new() }),
    ];
    lines.into_iter().filter(|(_, text)| !text.is_empty()).collect()
}

fn time(ms: u64, zone: &TimeZone) -> String {
    if ms == 0 { or_dash("") } else { local_time(ms, zone) }
}
