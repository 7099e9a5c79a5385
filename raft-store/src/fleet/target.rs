//! Targets that people have taken out of service, or weigh otherwise than the spec of their app does.
//!
//! That is no new version of the app: it holds for all generations, also for later ones, until it is taken back.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use flotilla_spec::{AppName, AppSpec, Target};

use super::{App, ApplyResult, Fleet, LogPosition, Timestamp, assignment::stale};
use crate::{AppChanged, Outcome, Reply};

/// Most targets of an app that people may have decided about.
pub const TARGETS_SET_MAX: usize = 1_000;

/// What people have decided about a target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetSetting {
    /// Time of day since which the target gets no new sessions and requests; `None` = it gets its share.
    pub drained: Option<Timestamp>,
    /// Weight that replaces the one in the spec.
    pub weight: Option<u32>,
}

/// A decision about a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetOverride {
    /// The target gets no new sessions and requests.
    Drain,
    /// The target gets its share again.
    Undrain,
    /// The target has this weight; `None` = the one in the spec.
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

    /// The weight that the target has now instead of the one in the spec; 0 = it gets nothing.
    pub fn weight_override(self) -> Option<u32> {
        if self.drained.is_some() { Some(0) } else { self.weight }
    }
}

impl App {
    /// Whether people may decide about a target of this name: it is in the spec, was decided about before, or may be an
    /// address behind one of the names in the spec.
    pub fn may_set_target(&self, target: &str) -> bool {
        let is_host_name = |entry: &Target| {
            entry.address.parse::<SocketAddr>().is_err() && !entry.address.starts_with("unix:")
        };
        let may_resolve_to_target =
            |entry: &Target| is_host_name(entry) && target.parse::<SocketAddr>().is_ok();
        self.targets.contains_key(target)
            || targets_of(&self.spec)
                .any(|(_, entry)| entry.address == target || may_resolve_to_target(entry))
    }

    /// Whether people have taken the target out of service.
    pub fn is_drained(&self, target: &str) -> bool {
        self.targets.get(target).is_some_and(|setting| setting.drained.is_some())
    }
}

/// All targets of a spec with the names of their pools. The pool of `targets` has no name.
pub fn targets_of(spec: &AppSpec) -> impl Iterator<Item = (&str, &Target)> {
    let named = spec.pool.iter().flat_map(|(name, pool)| pool.targets.iter().map(|one| (name.as_str(), one)));
    spec.targets.iter().map(|target| ("", target)).chain(named)
}

impl Fleet {
    /// The app with its serving spec in place of the wanted one; `None` if nothing serves yet.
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
        if !self.live_app(app)?.may_set_target(target) {
            return Err(stale("the app has no such target"));
        }
        self.store_target(at, app, target, change)
    }

    pub(super) fn set_serving_target(
        &mut self,
        at: LogPosition,
        app: &AppName,
        target: &str,
        change: TargetOverride,
    ) -> ApplyResult {
        if !self.with_serving_spec(self.live_app(app)?).is_some_and(|app| app.may_set_target(target)) {
            return Err(stale("the serving version has no such target"));
        }
        self.store_target(at, app, target, change)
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
            return Err(stale("too many targets of the app are set by hand"));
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
                TargetOverride::Drain => "drained by hand".to_owned(),
                TargetOverride::Undrain => "takes traffic again".to_owned(),
                TargetOverride::Weigh(Some(weight)) => format!("has weight {weight} by hand"),
                TargetOverride::Weigh(None) => "has the weight of its spec again".to_owned(),
            };
            self.record_event(at, Some(app), None, format!("target {target} {message}"));
        }
        Ok(Reply::Apps { apps: vec![changed] })
    }
}

/// Pools of the app that would have no target left to send anything to if `target` got nothing. The pool of `targets`
/// has no name. `is_up` tells whether a target could take over. PURE.
pub fn pools_emptied<'a>(app: &'a App, target: &str, is_up: impl Fn(&str) -> bool) -> BTreeSet<&'a str> {
    let has_weight = |entry: &Target| {
        let setting = app.targets.get(&entry.address).copied().unwrap_or_default();
        setting.weight_override().unwrap_or(entry.weight) > 0
    };
    let pools = targets_of(&app.spec).filter(|(_, entry)| entry.address == target && has_weight(entry));
    let is_last = |pool: &&str| {
        let mut others =
            targets_of(&app.spec).filter(|(pool_name, entry)| pool_name == pool && entry.address != target);
        !others.any(|(_, other)| has_weight(other) && is_up(&other.address))
    };
    pools.map(|(pool, _)| pool).filter(is_last).collect()
}
