//! The target that all nodes use in a pool with `balance = "failover"`. The leader chooses it.

use std::{collections::BTreeMap, fmt, sync::Arc};

use flotilla_spec::{AppName, AppSpec};

use super::{App, Fleet, LogPosition};
use crate::Rejection;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChosenTarget {
    /// As written in the spec.
    pub target: String,
    /// One of the addresses to which the target resolves.
    pub address: String,
}

impl fmt::Display for ChosenTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { target, address } = self;
        if target == address { f.write_str(target) } else { write!(f, "{target} at {address}") }
    }
}

impl Fleet {
    pub(super) fn choose_target(
        &mut self,
        at: LogPosition,
        app: &AppName,
        pool: &str,
        chosen: &ChosenTarget,
    ) -> Result<(), Rejection> {
        let record = self.apps.get_mut(app).ok_or_else(|| Rejection::NoSuchApp { app: app.clone() })?;
        let message = match Arc::make_mut(record).chosen.insert(pool.to_owned(), chosen.clone()) {
            Some(before) if before == *chosen => return Ok(()),
            Some(before) => format!("failover of pool `{pool}` from {before} to {chosen}"),
            None => format!("pool `{pool}` uses target {chosen}"),
        };
        self.record_event(at, Some(app), None, message);
        Ok(())
    }

    /// Returns the choices that the next version of an app inherits: those of the pools that still fail over.
    pub(super) fn choices_in_use(&self, app: &App) -> BTreeMap<String, ChosenTarget> {
        let fails_over =
            |spec: &AppSpec, name: &str| spec.pools().any(|it| it.name == name && it.balance.is_failover());
        let mut chosen = app.chosen.clone();
        chosen.retain(|pool, _| self.specs_in_use(app).any(|spec| fails_over(spec, pool)));
        chosen
    }
}
