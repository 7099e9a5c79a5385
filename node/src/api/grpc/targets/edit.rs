//! Derives the spec that has one target more or less. Performs no I/O.

use flotilla_api::v1::{AddTargetRequest, RemoveTargetRequest};
use flotilla_raft_store::{App, pools_emptied};
use flotilla_spec::{AppSpec, Target};
use tonic::{Code, Status};

use crate::error::{ApiError, status};

/// The name of an app's own `targets`, as in a traffic split.
pub(super) const DEFAULT_POOL: &str = "default";

pub(super) fn add(spec: &AppSpec, request: &AddTargetRequest) -> Result<AppSpec, Status> {
    check_address(&request.target)?;
    let mut edited = spec.clone();
    let targets = match request.pool.as_str() {
        "" if !spec.targets.is_empty() || spec.pool.is_empty() => &mut edited.targets,
        DEFAULT_POOL => &mut edited.targets,
        name => &mut edited.pool.get_mut(name).ok_or_else(|| no_such_pool(spec, name))?.targets,
    };
    if targets.iter().all(|target| target.address != request.target) {
        targets.push(Target {
            address: request.target.clone(),
            weight: Target::default_weight(),
            zone: None,
            backup: false,
        });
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
        let message =
            format!("{address} is the last target of its pool in {} that gets traffic", app.spec.name);
        let help = "add its replacement first, or undrain another target";
        return Err(status(Code::FailedPrecondition, &message, "E0312", help));
    }
    let mut edited = AppSpec::clone(&app.spec);
    let named = edited.pool.iter_mut().map(|(name, pool)| (name.as_str(), &mut pool.targets));
    for (_, targets) in named.chain([("", &mut edited.targets)]).filter(|(name, _)| is_selected(name)) {
        targets.retain(|target| target.address != *address);
    }
    Ok(edited)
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
