//! Converts what keeps clients out: rules on addresses, `tcp-request`, stick-table limits and user lists.

use std::time::Duration;

use ipnet::IpNet;

use super::{
    acl, action,
    condition::{Condition, Test},
    config::Section,
    context::Context,
    format,
    lexer::Line,
    units,
};
use crate::table::Table;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IpRules {
    /// `None` allows all clients.
    pub(super) allow: Option<Vec<IpNet>>,
    pub(super) deny: Vec<IpNet>,
}

impl IpRules {
    pub(super) fn deny_all() -> Self {
        Self { allow: Some(Vec::new()), deny: Vec::new() }
    }

    /// Returns the lists that reject the clients for which a condition holds, if it tests nothing else.
    pub(super) fn rejecting(condition: &Condition) -> Option<Self> {
        match condition {
            Condition::Constant(rejects) => Some(if *rejects { Self::deny_all() } else { Self::default() }),
            Condition::Test(Test::Source(networks)) => Some(Self { allow: None, deny: networks.clone() }),
            Condition::Not(Test::Source(networks)) => {
                Some(Self { allow: Some(networks.clone()), deny: Vec::new() })
            }
            Condition::Any(parts) => parts.iter().try_fold(Self::default(), |mut all, part| {
                all.restrict(&Self::rejecting(part)?);
                Some(all)
            }),
            Condition::Test(_) | Condition::Not(_) | Condition::All(_) => None,
        }
    }

    /// Admits only the clients that both admit.
    pub(super) fn restrict(&mut self, other: &Self) {
        let within = |narrow: &[IpNet], wide: &[IpNet]| -> Vec<IpNet> {
            narrow.iter().filter(|narrow| wide.iter().any(|wide| wide.contains(*narrow))).copied().collect()
        };
        self.allow = match (self.allow.take(), &other.allow) {
            (Some(own), Some(other)) => Some([within(&own, other), within(other, &own)].concat()),
            (own, other) => own.or(other.clone()),
        };
        self.deny.extend(&other.deny);
        for networks in self.allow.iter_mut().chain([&mut self.deny]) {
            let mut known = std::collections::BTreeSet::new();
            networks.retain(|network| known.insert(*network));
        }
    }

    /// Returns the fields of `access`.
    pub(super) fn table(&self) -> Table {
        let table = match self.allow.as_deref() {
            // An empty `allow` would admit everyone.
            Some([]) => return Table::new().with("deny", vec!["0.0.0.0/0", "::/0"]),
            Some(allow) => Table::new().with("allow", list(allow)),
            None => Table::new(),
        };
        if self.deny.is_empty() { table } else { table.with("deny", list(&self.deny)) }
    }
}

/// Writes networks as a spec lists them.
pub(super) fn list(networks: &[IpNet]) -> Vec<String> {
    let text = |net: &IpNet| {
        if net.prefix_len() == net.max_prefix_len() { net.addr().to_string() } else { net.to_string() }
    };
    networks.iter().map(text).collect()
}

/// Returns each `tcp-request` rule that may reject a client, with the condition under which it is reached and does.
pub(super) fn tcp_rejections<'a>(
    cx: &mut Context<'a>,
    proxy: &'a Section,
    mut limits: Option<&mut Table>,
) -> Vec<(&'a Line, Condition)> {
    let mut rejections = Vec::new();
    for stage in ["tcp-request connection", "tcp-request session", "tcp-request content"] {
        let mut accepted = Condition::NEVER;
        for line in cx.take_all(proxy, stage) {
            let words = line.after(stage).unwrap_or_default();
            let (action, condition) = acl::split(cx, proxy, line, &words);
            let rejected = match action {
                ["accept"] => {
                    accepted = Condition::any([accepted, condition]);
                    continue;
                }
                ["reject" | "silent-drop"]
                    if accepted == Condition::NEVER
                        && set_limit(cx, proxy, line, &condition, limits.as_deref_mut()) =>
                {
                    continue;
                }
                ["reject" | "silent-drop"] => condition,
                _ if action::has_no_effect(action) => continue,
                _ => Condition::all([
                    condition,
                    Condition::unknown("this action is not supported on connections"),
                ]),
            };
            rejections.push((line, Condition::all([!accepted.clone(), rejected])));
        }
    }
    rejections
}

/// Converts the rejection of clients above a counter of their address to a field of `limits`, if the rule is just that.
/// `limits` is `None` in a backend, whose rules do not apply to the whole app.
pub(super) fn set_limit<'a>(
    cx: &mut Context<'a>,
    proxy: &'a Section,
    line: &Line,
    condition: &Condition,
    limits: Option<&mut Table>,
) -> bool {
    let Some(limits) = limits else { return false };
    let Condition::Test(Test::Exceeds { counter, table, limit }) = condition else { return false };
    let tracks = proxy.lines.iter().filter_map(|line| {
        line.words.iter().position(|word| word.starts_with("track-sc")).map(|at| &line.words[at + 1..])
    });
    let tracks: Vec<_> = tracks.collect();
    let owner = match tracks[..] {
        [[key]] if key == "src" => table.as_deref(),
        [[key, keyword, name]] if key == "src" && keyword == "table" => Some(name.as_str()),
        _ => return false,
    };
    let owner =
        owner.map_or(Some(proxy), |name| cx.config.backend(name).or(cx.config.named("frontend", name)));
    let Some(stored) = owner.and_then(|owner| cx.take(owner, "stick-table")) else {
        return false;
    };
    let mut counters = stored.words.iter().flat_map(|word| word.split(',')).map(acl::call);
    let period = counters.find(|(name, _)| name == counter).and_then(|(_, period)| units::duration(period));
    let is_valid = |period: &Duration| (1..=3600).contains(&period.as_secs()) && *limit <= 1_000_000;
    match (counter.as_str(), period.filter(is_valid)) {
        ("conn_cur", _) => limits.set("max_connections_per_ip", *limit),
        ("http_req_rate" | "conn_rate", Some(period)) if proxy.is_http() == (counter == "http_req_rate") => {
            limits.push("rate", Table::new().with("per_second", *limit).with("per", period));
        }
        _ => return false,
    }
    let excess = if counter == "conn_cur" { "get a 503 or are closed" } else { "get a 429" };
    cx.difference(
        line,
        &format!("the limit applies to the whole app, on each node; rejected attempts do not count, and excess requests {excess}"),
    );
    true
}

/// Splits the condition of `http-request auth` into the fields of `access.basic` and the condition under which they apply.
pub(super) fn basic_auth(
    cx: &mut Context<'_>,
    proxy: &Section,
    options: &[&str],
    condition: &Condition,
) -> Option<(Table, Condition)> {
    let list = condition.tests().into_iter().find(|test| matches!(test, Test::Authenticated(_)))?;
    let given = |value| condition.replace(&|test| (test == list).then_some(Condition::Constant(value)));
    let Test::Authenticated(name) = list else { return None };
    let users = cx.config.named("userlist", name).filter(|_| given(true) == Condition::NEVER)?;
    let realm = if let ["realm", realm] = options { realm } else { proxy.name() };
    // Other configurations may have a list of this name.
    let source = format!("{}/{name}", users.header.position.file);
    let secret = crate::names::stored_name(name, &source, &Default::default()).to_string();
    let file = format!("{secret}.htpasswd");
    let names: Vec<_> = cx.take_all(users, "user").iter().map(|line| line.word(1)).collect();
    let advice = format!(
        "passwords must be bcrypt hashes: create {file} with `htpasswd -B`, for {}; the 401 also names a charset",
        names.join(", ")
    );
    cx.difference(&users.header, &advice);
    let table = Table::new().with("file", format!("secret:{secret}"));
    cx.commands.push(crate::Command::SecretPut { name: secret, file });
    Some((table.with("realm", format::literal(realm)?), given(false)))
}
