//! Manual overrides of an app's upstream targets: draining a target, or replacing the weight that the app's spec gives
//! it.
//!
//! An override does not create a new version of the app. It applies to all versions, including later ones, until it is
//! removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use flotilla_spec::{AppName, AppSpec, Target};

use super::{App, ApplyResult, Fleet, LogPosition, Rule, Timestamp, assignment::stale};
use crate::{AppChanged, Outcome, Reply};

/// Maximum number of targets with manual overrides per app.
pub const TARGETS_SET_MAX: usize = 1_000;

/// An operator's manual overrides for an upstream target: whether it is drained, and its weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetSetting {
    /// Wall-clock time since which the target receives no new sessions or requests; `None` if it is not drained.
    pub drained: Option<Timestamp>,
    /// A manually set load balancing weight that replaces the target's weight in the app's spec.
    pub weight: Option<u32>,
}

/// A change to an operator's overrides for an upstream target: drains it, undrains it, or sets its weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetOverride {
    /// Drains the upstream target: stops sending it new sessions and requests.
    Drain,
    /// Resumes sending traffic to the target.
    Undrain,
    /// Sets the load balancing weight of an upstream target; `None` reverts to the weight in the app spec.
    Weigh(Option<u32>),
}

impl TargetSetting {
    fn with_override(self, change: TargetOverride, now: Timestamp) -> Self {
        match change {
            TargetOverride::Drain => Self { drained: self.drained.or(Some(now)), ..self },
            TargetOverride::Undrain => Self { drained: None, ..self },
            TargetOverride::Weigh(weight) => Self { weight, ..self },
        }
    }

    /// The target's manually set weight, if any, which replaces the one in the spec; 0 means that the target receives
    /// no traffic.
    pub fn weight_override(self) -> Option<u32> {
        if self.drained.is_some() { Some(0) } else { self.weight }
    }
}

impl App {
    /// Whether an operator may drain `target` or change its weight. The target must be listed in the app's spec,
    /// already have an override, or be an IP address that a host name in the spec may resolve to. The pattern `HOST:*`
    /// is also allowed. It selects the targets on that host whose port is the same as their listener's.
    pub fn may_set_target(&self, target: &str) -> bool {
        self.has_target(target, all_targets_of(&self.spec))
    }

    fn has_target<'a>(&self, target: &str, mut listed: impl Iterator<Item = (&'a str, &'a Target)>) -> bool {
        let is_host_name = |entry: &Target| {
            entry.address.parse::<SocketAddr>().is_err() && !entry.address.starts_with("unix:")
        };
        let may_resolve_to_target =
            |entry: &Target| is_host_name(entry) && target.parse::<SocketAddr>().is_ok();
        self.targets.contains_key(target)
            || !same_port_targets(&self.spec, target).is_empty()
            || listed.any(|(_, entry)| entry.address == target || may_resolve_to_target(entry))
    }

    /// Returns the operator's overrides of upstream targets (drain state and weight) that apply once the app's spec is
    /// replaced by `next`. All current overrides are kept.
    ///
    /// A target written as `HOST:*` expands to one address per listening port of the app, so a new port in `next` adds
    /// an address. That address inherits any override that all current addresses of the same host share.
    pub(super) fn overrides_for(&self, next: &AppSpec) -> BTreeMap<String, TargetSetting> {
        let current: BTreeSet<_> = same_port_hosts(&self.spec).collect();
        let mut by_host = BTreeMap::new();
        for &(host, target) in &current {
            let setting = self.targets.get(target).copied().unwrap_or_default();
            let common: &mut TargetSetting = by_host.entry(host).or_insert(setting);
            common.drained = common.drained.and(setting.drained);
            common.weight = common.weight.filter(|_| common.weight == setting.weight);
        }
        by_host.retain(|_, common| *common != TargetSetting::default());
        let mut overrides = self.targets.clone();
        for (host, target) in same_port_hosts(next).filter(|entry| !current.contains(entry)) {
            if let Some(common) = by_host.get(host).filter(|_| overrides.len() < TARGETS_SET_MAX) {
                overrides.entry(target.to_owned()).or_insert(*common);
            }
        }
        overrides
    }

    /// Whether the target has been drained manually.
    pub fn is_drained(&self, target: &str) -> bool {
        self.targets.get(target).is_some_and(|setting| setting.drained.is_some())
    }
}

/// Returns all upstream targets of an app spec, each with the name of its pool. The default pool (the spec's top-level
/// `targets` list) has an empty name.
pub fn targets_of(spec: &AppSpec) -> impl Iterator<Item = (&str, &Target)> {
    let named = spec.pool.iter().flat_map(|(name, pool)| pool.targets.iter().map(|one| (name.as_str(), one)));
    spec.targets.iter().map(|target| ("", target)).chain(named)
}

/// Returns the targets of each auth service of an app spec, with the name of its table.
pub fn auth_services_of(spec: &AppSpec) -> impl Iterator<Item = (&str, &[Target])> {
    spec.route.iter().map(|route| &route.access).chain([&spec.access]).flat_map(|access| {
        let forward = access.forward.iter().map(|it| ("access.forward", it.targets.as_slice()));
        forward.chain(access.ext_authz.iter().map(|it| ("access.ext_authz", it.targets.as_slice())))
    })
}

/// Like [`targets_of`], followed by the targets of the auth services.
pub fn all_targets_of(spec: &AppSpec) -> impl Iterator<Item = (&str, &Target)> {
    let of_services = auth_services_of(spec).flat_map(|(name, all)| all.iter().map(move |one| (name, one)));
    targets_of(spec).chain(of_services)
}

/// Expands the pattern `HOST:*` to a set of an app's upstream targets. A target matches if it is on `HOST` and has the
/// same port number as the listener that forwards to it. Returns an empty set if `pattern` has any other form.
pub fn same_port_targets<'a>(spec: &'a AppSpec, pattern: &str) -> BTreeSet<&'a str> {
    let Some(host) = pattern.strip_suffix(":*") else { return BTreeSet::new() };
    same_port_hosts(spec).filter(|(other, _)| *other == host).map(|(_, target)| target).collect()
}

/// Returns the host and the address of each upstream target that uses the same port number as the listener that
/// forwards to it.
fn same_port_hosts(spec: &AppSpec) -> impl Iterator<Item = (&str, &str)> {
    spec.listener_targets().filter_map(|(listen, target)| {
        Some((target.address.strip_suffix(&format!(":{}", listen.port))?, target.address.as_str()))
    })
}

impl Fleet {
    /// Returns a copy of the app with the spec that currently serves traffic in place of its latest spec; `None` if no
    /// version of the app serves traffic yet.
    pub fn with_serving_spec(&self, app: &App) -> Option<App> {
        let serving = self.generation(&app.spec.name, app.serving?).ok()?;
        Some(App { spec: Arc::clone(&serving.spec), ..app.clone() })
    }

    pub(super) fn set_target(
        &mut self,
        at: LogPosition,
        app: &AppName,
        target: &str,
        change: TargetOverride,
    ) -> ApplyResult {
        let record = App::clone(self.live_app(app)?);
        self.set_target_of(at, &record, target, change)
            .unwrap_or_else(|| Err(stale("the app has no such target")))
    }

    pub(super) fn set_serving_target(
        &mut self,
        at: LogPosition,
        app: &AppName,
        target: &str,
        change: TargetOverride,
    ) -> ApplyResult {
        let serving = self.with_serving_spec(self.live_app(app)?);
        let result = serving.and_then(|serving| self.set_target_of(at, &serving, target, change));
        result.unwrap_or_else(|| Err(stale("the serving version has no such target")))
    }

    /// Returns `None` if the app has no such target.
    fn set_target_of(
        &mut self,
        at: LogPosition,
        app: &App,
        target: &str,
        change: TargetOverride,
    ) -> Option<ApplyResult> {
        if app.has_target(target, targets_of(&app.spec)) {
            return Some(self.store_targets(at, &app.spec, target, change));
        }
        (self.follows(Rule::AuthTargetOverrides) && app.may_set_target(target))
            .then(|| self.store_targets(at, &app.spec, target, change).inspect(|_| self.record_rule_use()))
    }

    /// Changes the manual drain or weight override of one upstream target, or of all targets in the app's spec that the
    /// pattern `HOST:*` matches.
    fn store_targets(
        &mut self,
        at: LogPosition,
        spec: &AppSpec,
        target: &str,
        change: TargetOverride,
    ) -> ApplyResult {
        let (app, targets) = (&spec.name, same_port_targets(spec, target));
        if targets.is_empty() {
            return self.store_target(at, app, target, change);
        }
        let before = self.live_app(app)?.targets.clone();
        if before.len() + targets.iter().filter(|target| !before.contains_key(**target)).count()
            > TARGETS_SET_MAX
        {
            return Err(stale("too many targets of the app have manual overrides"));
        }
        for target in targets {
            self.store_target(at, app, target, change)?;
        }
        let record = self.live_app(app)?;
        let outcome = if record.targets == before { Outcome::Unchanged } else { Outcome::Changed };
        let changed =
            AppChanged { app: app.clone(), outcome, version: record.version, generation: record.wanted };
        Ok(Reply::Apps { apps: vec![changed] })
    }

    fn store_target(
        &mut self,
        at: LogPosition,
        app: &AppName,
        target: &str,
        change: TargetOverride,
    ) -> ApplyResult {
        let record = self.live_app(app)?;
        let before = record.targets.get(target).copied().unwrap_or_default();
        let after = before.with_override(change, at.wall_time);
        if before == TargetSetting::default() && record.targets.len() >= TARGETS_SET_MAX {
            return Err(stale("too many targets of the app have manual overrides"));
        }
        let changed = AppChanged {
            app: app.clone(),
            outcome: if before == after { Outcome::Unchanged } else { Outcome::Changed },
            version: record.version,
            generation: record.wanted,
        };
        if before != after {
            if let Some(record) = self.apps.get_mut(app) {
                let targets = &mut Arc::make_mut(record).targets;
                match after == TargetSetting::default() {
                    true => drop(targets.remove(target)),
                    false => drop(targets.insert(target.to_owned(), after)),
                }
            }
            let message = match change {
                TargetOverride::Drain => "manually drained".to_owned(),
                TargetOverride::Undrain => "receives traffic again".to_owned(),
                TargetOverride::Weigh(Some(weight)) => format!("weight manually set to {weight}"),
                TargetOverride::Weigh(None) => "weight reset to that of the spec".to_owned(),
            };
            self.record_event(at, Some(app), None, format!("target {target} {message}"));
        }
        Ok(Reply::Apps { apps: vec![changed] })
    }
}

/// Returns the app's upstream pools that would have no usable target left if `target` stopped receiving traffic. The
/// default pool (the spec's top-level `targets` list) has an empty name. The callback `is_up` returns whether another
/// target could take over. Performs no I/O.
pub fn pools_emptied<'a>(app: &'a App, target: &str, is_up: impl Fn(&str) -> bool) -> BTreeSet<&'a str> {
    let has_weight = |entry: &Target| {
        let setting = app.targets.get(&entry.address).copied().unwrap_or_default();
        setting.weight_override().unwrap_or(entry.weight) > 0
    };
    let same_port = same_port_targets(&app.spec, target);
    let is_changed = |entry: &Target| entry.address == target || same_port.contains(entry.address.as_str());
    let pools = targets_of(&app.spec).filter(|(_, entry)| is_changed(entry) && has_weight(entry));
    let is_last = |pool: &&str| {
        let mut others =
            targets_of(&app.spec).filter(|(pool_name, entry)| pool_name == pool && !is_changed(entry));
        !others.any(|(_, other)| has_weight(other) && is_up(&other.address))
    };
    pools.map(|(pool, _)| pool).filter(is_last).collect()
}
