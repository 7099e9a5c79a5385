//! Derives the specs that result from an edit of an app's targets. Performs no I/O.

use std::sync::Arc;

use flotilla_api::v1::{AddTargetRequest, RemoveTargetRequest, SetTargetsRequest};
use flotilla_raft_store::{App, Fleet, GenerationId, GenerationState, pools_emptied};
use flotilla_spec::{AppSpec, Target};
use tonic::{Code, Status};

use crate::error::{ApiError, status};

/// The name of an app's own `targets`, as in a traffic split.
pub(super) const DEFAULT_POOL: &str = "default";
pub(super) const LAST_TARGET: &str = "E0312";

/// One version of an app, before and after an edit.
pub(super) struct Edited {
    pub(super) generation: GenerationId,
    pub(super) before: Arc<AppSpec>,
    pub(super) after: AppSpec,
}

impl Edited {
    /// Fails only for a violation that the edit has brought in.
    pub(super) fn validate(&self) -> Result<(), ApiError> {
        let tolerated = flotilla_spec::validate(&self.before);
        match flotilla_spec::validate(&self.after).into_iter().find(|found| !tolerated.contains(found)) {
            Some(found) => Err(ApiError::InvalidSpec(format!(
                "app `{}`: {}: {}",
                self.after.name, found.path, found.message
            ))),
            None => Ok(()),
        }
    }
}

/// Whether the app has a version that may yet become the stable one.
pub(super) fn is_rolling_out(fleet: &Fleet, app: &App) -> bool {
    fleet.candidate(&app.spec.name).is_some() && !fleet.has_failed_apply(app)
}

/// Returns the versions that an edit applies to: those that serve or may come to, or else the one in effect.
pub(super) fn versions<'a>(
    fleet: &'a Fleet,
    app: &App,
) -> impl Iterator<Item = (GenerationId, &'a Arc<AppSpec>)> + use<'a> {
    let only = (!is_rolling_out(fleet, app)).then(|| fleet.current_generation(app));
    let all = fleet.generations_of(&app.spec.name);
    all.filter(move |(id, record)| only.map_or(record.state <= GenerationState::Serving, |only| only == *id))
        .map(|(id, record)| (id, &record.spec))
}

/// Returns the versions that `edit` changes. Those without its pool are skipped, unless none has it.
pub(super) fn in_all_versions(
    fleet: &Fleet,
    app: &App,
    edit: impl Fn(&App) -> Result<AppSpec, Status>,
) -> Result<Vec<Edited>, Status> {
    let (mut edited, mut missing) = (Vec::new(), None);
    for (generation, spec) in versions(fleet, app) {
        match edit(&App { spec: Arc::clone(spec), ..app.clone() }) {
            Ok(after) => edited.push(Edited { generation, before: Arc::clone(spec), after }),
            Err(error) if error.code() == Code::NotFound => missing = Some(error),
            Err(error) => return Err(error),
        }
    }
    if let Some(error) = missing.filter(|_| edited.is_empty()) {
        return Err(error);
    }
    edited.retain(|version| version.after != *version.before);
    Ok(edited)
}

pub(super) fn add(spec: &AppSpec, request: &AddTargetRequest) -> Result<AppSpec, Status> {
    check_address(&request.target)?;
    let mut edited = spec.clone();
    let targets = pool_mut(&mut edited, &request.pool).ok_or_else(|| no_such_pool(spec, &request.pool))?;
    if targets.iter().all(|target| target.address != request.target) {
        targets.push(Target::new(&request.target, Target::default_weight()));
    }
    for target in targets.iter_mut().filter(|target| target.address == request.target) {
        target.weight = request.weight.unwrap_or(target.weight);
        target.backup = request.backup.unwrap_or(target.backup);
        target.zone = request.zone.clone().or(target.zone.take());
    }
    Ok(edited)
}

pub(super) fn remove(app: &App, request: &RemoveTargetRequest) -> Result<AppSpec, Status> {
    let RemoveTargetRequest { target: address, pool, .. } = request;
    check_address(address)?;
    if !pool.is_empty() && pool != DEFAULT_POOL && !app.spec.pool.contains_key(pool) {
        return Err(no_such_pool(&app.spec, pool));
    }
    let is_selected =
        |name: &str| pool.is_empty() || pool == if name.is_empty() { DEFAULT_POOL } else { name };
    // The rollout would find this too, but only at its deadline.
    if pools_emptied(app, address, |_| true).into_iter().any(is_selected) {
        return Err(last_target(&app.spec, address));
    }
    let mut edited = AppSpec::clone(&app.spec);
    let named = edited.pool.iter_mut().map(|(name, pool)| (name.as_str(), &mut pool.targets));
    for (_, targets) in named.chain([("", &mut edited.targets)]).filter(|(name, _)| is_selected(name)) {
        targets.retain(|target| target.address != *address);
    }
    Ok(edited)
}

/// A target that the pool has already keeps its settings.
pub(super) fn set(app: &App, request: &SetTargetsRequest) -> Result<AppSpec, Status> {
    let SetTargetsRequest { targets: addresses, pool, .. } = request;
    addresses.iter().try_for_each(|address| check_address(address))?;
    let Some(first) = addresses.first() else {
        return Err(ApiError::InvalidSpec("a pool needs at least one target".to_owned()).into());
    };
    let mut edited = AppSpec::clone(&app.spec);
    let targets = pool_mut(&mut edited, pool).ok_or_else(|| no_such_pool(&app.spec, pool))?;
    let old = std::mem::take(targets);
    let kept = |address: &String| old.iter().find(|target| target.address == *address);
    let weight = |target: &Target| {
        app.targets.get(&target.address).and_then(|it| it.weight_override()).unwrap_or(target.weight)
    };
    if addresses.iter().all(|address| kept(address).is_some_and(|target| weight(target) == 0)) {
        let message = format!("{first} is drained or has weight 0, like all other targets that would remain");
        return Err(status(Code::FailedPrecondition, &message, LAST_TARGET, "undrain one of them first"));
    }
    let new = |address: &String| Target::new(address, Target::default_weight());
    targets.extend(addresses.iter().map(|address| kept(address).cloned().unwrap_or_else(|| new(address))));
    Ok(edited)
}

pub(super) fn last_target(spec: &AppSpec, address: &str) -> Status {
    let message = format!("{address} is the last target of its pool in {} that gets traffic", spec.name);
    let help = "add its replacement first, or undrain another target";
    status(Code::FailedPrecondition, &message, LAST_TARGET, help)
}

fn pool_mut<'a>(spec: &'a mut AppSpec, name: &str) -> Option<&'a mut Vec<Target>> {
    match name {
        "" if !spec.targets.is_empty() || spec.pool.is_empty() => Some(&mut spec.targets),
        DEFAULT_POOL => Some(&mut spec.targets),
        name => Some(&mut spec.pool.get_mut(name)?.targets),
    }
}

/// `HOST:*` stands for one pool per port in a stored spec.
fn check_address(address: &str) -> Result<(), ApiError> {
    match address.ends_with(":*") {
        true => Err(ApiError::InvalidSpec(format!(
            "`{address}` is one target for each port: edit it in the spec"
        ))),
        false => Ok(()),
    }
}

fn no_such_pool(spec: &AppSpec, name: &str) -> Status {
    let message = match name {
        "" => format!("{} has only named pools", spec.name),
        name => format!("{} has no pool `{name}`", spec.name),
    };
    let help = match spec.pool.keys().map(String::as_str).collect::<Vec<_>>().join(", ").as_str() {
        "" => "leave the pool out".to_owned(),
        names => format!("choose one of: {names}"),
    };
    status(Code::NotFound, &message, "E0311", &help)
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change, NodeId, Step, Transition, targets_of};

    use super::*;
    use crate::testing::{TestLog, app, spec};

    const NODE: NodeId = NodeId(1);

    fn apply(log: &mut TestLog, tables: &str) {
        let apply = ApplyApp { spec: spec("web", "80", tables), if_version: None, placed: vec![NODE] };
        log.apply(Change::ApplyApps { apps: vec![apply] }).unwrap();
    }

    fn complete(log: &mut TestLog) {
        let (generation, term) = (log.fleet.apps[&app("web")].wanted, log.fleet.cluster.controller.term);
        let (steps, why) = (vec![(NODE, Step::Done)], String::new());
        for transition in [
            Transition::Advance { app: app("web"), generation, steps, why },
            Transition::Complete { app: app("web"), generation },
        ] {
            log.apply(Change::Coordinate { term, transition }).unwrap();
        }
    }

    /// Adds a target to `pool`, and returns how many each changed version has gained.
    fn added(log: &TestLog, pool: &str) -> Result<Vec<usize>, Code> {
        let request = AddTargetRequest { target: "new:1".into(), pool: pool.into(), ..Default::default() };
        let edited =
            in_all_versions(&log.fleet, &log.fleet.apps[&app("web")], |app| add(&app.spec, &request));
        let count = |it: &Edited| targets_of(&it.after).count() - targets_of(&it.before).count();
        edited.map(|versions| versions.iter().map(count).collect()).map_err(|error| error.code())
    }

    #[test]
    fn an_edit_reaches_each_version_of_a_rollout_that_has_its_pool() {
        let mut log = TestLog::new();
        log.take_control(NODE);
        apply(&mut log, "");
        complete(&mut log);
        assert_eq!([added(&log, ""), added(&log, "ws")], [Ok(vec![1]), Err(Code::NotFound)]);
        apply(&mut log, r#","pool":{"ws":{"targets":["a:1"]}}"#);
        assert_eq!([added(&log, ""), added(&log, "ws")], [Ok(vec![1, 1]), Ok(vec![1])]);
        complete(&mut log);
        assert_eq!(added(&log, ""), Ok(vec![1]));
    }
}
