//! Manual and automatic scaling: replica counts that override the one in an app's spec.

use std::sync::Arc;

use flotilla_spec::{AppName, AppSpec, Replicas};

use super::{ApplyResult, Fleet, LogPosition, Rule, Timestamp, assignment::stale};
use crate::{AppChanged, Outcome, Rejection, Reply};

/// A replica count that overrides the one in an app's spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scale {
    pub replicas: Replicas,
    pub by: ScaledBy,
    /// When the app's replica count last changed; the autoscaler's `cooldown` is measured from this time.
    pub since: Timestamp,
    /// Number of the app's replicas for which no node had capacity at the autoscaler's last decision.
    pub short: u32,
}

/// Whether a user or the autoscaler set the replica count of an app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaledBy {
    /// The replica count was set by a user with `app scale`, and applies until the user removes it.
    User,
    /// The replica count was set by the autoscaler, following the rules in the spec. It is ignored if the spec has no
    /// such rules.
    Autoscaler,
}

impl Fleet {
    /// The number of nodes that an app with this spec should run on, including manual and automatic scaling.
    pub fn replicas(&self, spec: &AppSpec) -> Replicas {
        // A load balancer chooses a node before the path is known. A count may be left from an earlier version of the app.
        if spec.has_path_prefix() {
            return Replicas::All;
        }
        let app = self.apps.get(&spec.name).filter(|app| !app.deleted);
        match (app.and_then(|app| app.scale), &spec.placement.autoscale) {
            (Some(Scale { by: ScaledBy::User, replicas, .. }), _) => replicas,
            (Some(Scale { by: ScaledBy::Autoscaler, replicas: Replicas::Count(count), .. }), Some(rules)) => {
                Replicas::Count(count.min(rules.max).max(rules.min))
            }
            (_, Some(rules)) => Replicas::Count(rules.min),
            (_, None) => spec.placement.replicas,
        }
    }

    /// Sets an app's replica count manually. `None` reverts to the setting in the app's spec; if that enables
    /// autoscaling, it continues from the current count.
    pub(super) fn scale_app(
        &mut self,
        at: LogPosition,
        app: &AppName,
        replicas: Option<Replicas>,
        if_version: Option<u64>,
    ) -> ApplyResult {
        self.check_version(app, if_version)?;
        let record = self.live_app(app)?;
        let before = record.scale;
        let scale = match replicas {
            Some(replicas) => Some(Scale { replicas, by: ScaledBy::User, since: at.time, short: 0 }),
            None => before.filter(|_| record.spec.placement.autoscale.is_some()).map(|scale| Scale {
                by: ScaledBy::Autoscaler,
                since: at.time,
                short: 0,
                ..scale
            }),
        };
        let is_unchanged =
            before.map(|scale| (scale.replicas, scale.by)) == scale.map(|scale| (scale.replicas, scale.by));
        let changed = AppChanged {
            app: app.clone(),
            outcome: if is_unchanged { Outcome::Unchanged } else { Outcome::Changed },
            version: record.version,
            generation: record.wanted,
        };
        if !is_unchanged {
            let message = match replicas {
                Some(replicas) => format!("manually scaled to {}", format_replicas(replicas)),
                None => "manual scaling removed".to_owned(),
            };
            self.set_scale(app, scale);
            self.record_event(at, Some(app), None, message);
        }
        Ok(Reply::Apps { apps: vec![changed] })
    }

    /// Applies the autoscaler's new replica count to an app. `reason` becomes the text of the recorded event.
    pub(super) fn autoscale(
        &mut self,
        at: LogPosition,
        app: &AppName,
        replicas: u32,
        short: u32,
        reason: &str,
    ) -> Result<(), Rejection> {
        let record = self.live_app(app)?;
        let is_rolled_back = record.spec.placement.autoscale.is_none();
        if is_rolled_back
            && (!self.follows(Rule::AutoscaleAfterFailure)
                || self.current_spec(record).placement.autoscale.is_none())
        {
            return Err(stale("the app has no autoscaling"));
        }
        let before = record.scale;
        if before.is_some_and(|scale| scale.by == ScaledBy::User) {
            return Err(stale("the app was scaled manually"));
        }
        let replicas = Replicas::Count(replicas);
        let count_changed = before.is_none_or(|scale| scale.replicas != replicas);
        if !count_changed && before.is_some_and(|scale| scale.short == short) {
            return Err(stale("the app has that many replicas already"));
        }
        if is_rolled_back {
            self.record_rule_use();
        }
        let since = before.filter(|_| !count_changed).map_or(at.time, |scale| scale.since);
        self.set_scale(app, Some(Scale { replicas, by: ScaledBy::Autoscaler, since, short }));
        self.record_event(at, Some(app), None, reason.to_owned());
        Ok(())
    }

    fn set_scale(&mut self, app: &AppName, scale: Option<Scale>) {
        if let Some(record) = self.apps.get_mut(app) {
            Arc::make_mut(record).scale = scale;
        }
    }
}

fn format_replicas(replicas: Replicas) -> String {
    match replicas {
        Replicas::All => "all nodes".to_owned(),
        Replicas::Count(1) => "1 replica".to_owned(),
        Replicas::Count(count) => format!("{count} replicas"),
    }
}
