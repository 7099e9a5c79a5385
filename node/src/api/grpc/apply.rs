//! Builds the Raft command for an `app apply` request: parses and validates the app specs, and chooses the nodes that
//! run each app.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_api::v1::{self, Sender};
use flotilla_raft_store::{
    Admission, App, AppChanged, ApplyApp, Change, Command, Fleet, NodeId, Outcome, PREVIOUS_RELEASE,
    Rejection, Reply, RequestId, ScaledBy,
};
use flotilla_spec::{Acme, AppName, AppSpec, SYNC_LABEL, Violation};
use futures_util::future::try_join_all;
use tonic::Status;

use super::{
    bundles, caller_context::CallerContext, cluster::request_id, fleet::app_name, modules, ports,
    spawn_blocking,
};
use crate::{
    agent::extensions,
    api::{
        context::{ControlPlane, NodeContext},
        convert, migration, secrets,
    },
    balancer::{export::export_warnings, groups, hosts},
    certificates,
    cluster::reports::Reports,
    coordinator::placement::{LivenessSets, Placer},
    error::{ApiError, rejected},
    pace,
    security::teams::{Scope, lost_traffic, new_uses_of_teams, routes_behind_domains},
};

mod sync_hold;

/// One new export settles all of them.
const BALANCER_WARNINGS_MAX: usize = 3;
/// They must fit into the response headers. The rest is only counted.
const TRAFFIC_WARNINGS_MAX: usize = 8;
/// Keeps the reply to an apply of thousands of apps small. `flotilla check` lists all.
const ADVICE_MAX: usize = 100;

/// A spec, and the version of the app that it expects.
type SpecChange = (AppSpec, Option<u64>);

/// Applies app specs for the caller, and returns once the change is committed.
pub(super) async fn commit(
    shared: &NodeContext,
    caller: &CallerContext,
    request: v1::ApplyAppsRequest,
) -> Result<Vec<v1::AppChanged>, Status> {
    let sender = request.sender();
    let changes = spawn_blocking(move || parse_changes(request.apps)).await?;
    ports::check_tables(&caller.fleet(), changes.iter().map(|(spec, _)| spec))?;
    let apps = commit_specs(shared, caller, request_id(request.request), changes, sender).await?;
    if request.now {
        let fleet = caller.fleet();
        let promotions = apps.iter().filter_map(|changed| pace::expedite(&fleet, changed));
        // A rejection means that the rollout has ended in the meantime.
        try_join_all(promotions.map(|promotion| caller.propose(None, promotion))).await?;
    }
    Ok(apps.iter().map(convert::app_changed_to_pb).collect())
}

/// Applies an edit of a stored spec. What validation has come to reject since that was stored does not stop it.
pub(super) async fn commit_edit(
    shared: &NodeContext,
    caller: &CallerContext,
    app: &App,
    mut edited: AppSpec,
) -> Result<Vec<v1::AppChanged>, Status> {
    // A version that was rolled back to may have earlier settings of its port.
    let declares =
        |port: &u16| app.spec.listen.iter().any(|one| one.port == *port && !one.trust().is_empty());
    edited.set_port_trust(|port| app.port_trust.get(&port).filter(|_| declares(&port)));
    let stored = Arc::clone(&app.spec);
    let edited = spawn_blocking(move || check(edited, &flotilla_spec::validate(&stored))).await?;
    let apps = commit_specs(shared, caller, None, vec![(edited, Some(app.version))], Sender::User).await?;
    Ok(apps.iter().map(convert::app_changed_to_pb).collect())
}

async fn commit_specs(
    shared: &NodeContext,
    caller: &CallerContext,
    request: Option<RequestId>,
    changes: Vec<SpecChange>,
    sender: Sender,
) -> Result<Vec<AppChanged>, Status> {
    let (applier, claims) = (caller.clone(), caller.lock_claims().await);
    let change = spawn_blocking(move || admit(&applier, changes, sender)).await?;
    bundles::require_stored(shared, caller, &change).await?;
    let reply = caller.propose(request, change).await?;
    drop(claims);
    let Reply::Apps { apps } = reply.map_err(|rejection| rejected(&rejection))? else {
        return Err(Status::internal("unexpected state machine reply when applying apps"));
    };
    let created = apps.iter().filter(|app| app.outcome == Outcome::Created);
    let created = created.map(|app| (app.app.to_string(), app.generation.0)).collect();
    if shared.restrictions.clear_predecessors(created).await {
        shared.restrictions.confirm(caller.replica()).await;
    }
    for changed in &apps {
        let is_paused = shared.restrictions.is_paused(changed.app.as_str());
        if is_paused && let Some(promotion) = pace::expedite_unless_manual(&caller.fleet(), changed) {
            // A rejection means that the rollout has ended in the meantime.
            drop(caller.propose(None, promotion).await?);
        }
    }
    Ok(apps)
}

/// Builds the Raft command that applies the given app specs. Fails unless the API caller is authorized to apply all of
/// them.
fn admit(caller: &CallerContext, changes: Vec<SpecChange>, sender: Sender) -> Result<Change, Status> {
    let specs: Vec<_> = changes.iter().map(|(spec, _)| spec).collect();
    let action =
        format!("change {}", specs.iter().map(|spec| spec.name.as_str()).collect::<Vec<_>>().join(", "));
    let authorized = caller.authorize(&action, |scope, fleet| scope.check_apply(fleet, &specs))?;
    let fleet = &authorized.fleet;
    specs.iter().try_for_each(|spec| secrets::check_secrets(fleet, spec))?;
    specs.iter().try_for_each(|spec| certificates::check_app(&caller.credentials, fleet, spec))?;
    Ok(authorized.bind(to_change(&caller.control, fleet, changes, sender)?))
}

/// Performs a dry run of applying app specs: computes the resulting changes without modifying the cluster.
pub(super) fn plan(
    caller: &CallerContext,
    request: v1::PlanAppsRequest,
) -> Result<v1::PlanAppsReply, Status> {
    let (sender, changes) = (request.sender(), parse_changes(request.apps)?);
    let stored_fleet = caller.fleet();
    let fleet = ports::with_tables(&stored_fleet, &ports::parse(&request.ports)?, caller.now())?;
    let changed_ports = Vec::from_iter(ports::changed(&stored_fleet, &fleet).into_iter().map(u32::from));
    ports::check_tables(&fleet, changes.iter().map(|(spec, _)| spec))?;
    let scope = Scope::of(&fleet, caller.principal.as_ref())?;
    scope.check_apply(&fleet, &changes.iter().map(|(spec, _)| spec).collect::<Vec<_>>())?;
    let stored = fleet.issuer.as_ref().map(|issuer| &issuer.settings);
    let new_acme = Some(&request.acme[..])
        .filter(|json| !json.is_empty() && serde_json::from_slice::<Acme>(json).ok().as_ref() != stored);
    if let Some(settings) = new_acme {
        // The settings are stored before the apps, so nothing may reject those afterwards.
        certificates::set_issuer(&caller.credentials, &fleet, settings)?;
        changes.iter().try_for_each(|(spec, _)| secrets::check_secrets(&fleet, spec))?;
    }
    let change = to_change(&caller.control, &fleet, changes, sender)?.in_team(scope.team(), fleet.index);
    // Dry run: apply the change to a copy of the fleet state.
    let mut after = fleet.clone();
    for v1::ModuleToCome { module, size } in request.modules {
        after.expect_module(modules::digest(&module)?, size).map_err(|why| rejected(&why))?;
    }
    let command = Command { request: None, time: caller.now(), change };
    let finalizes = matches!(after.admit(&command).map_err(ApiError::from)?, Admission::ProposeAfter(_));
    let mut after = after.finalized().into_owned();
    match after.apply(fleet.index + 1, &command) {
        Ok(Reply::Apps { apps }) => {
            let names: Vec<_> = apps.iter().map(|changed| &changed.app).collect();
            let warnings = change_warnings((&fleet, &after), &names, finalizes);
            let plan = convert::plan_to_pb(&fleet, &after, &apps, warnings);
            Ok(v1::PlanAppsReply {
                changes_acme: new_acme.is_some(),
                changed_ports,
                index: stored_fleet.index,
                ..plan
            })
        }
        Ok(Reply::Done | Reply::Member { .. }) => {
            Err(Status::internal("unexpected state machine reply when planning apps"))
        }
        Err(rejection) => Err(rejected(&rejection)),
    }
}

/// Makes the response to an apply, with the advice about its specs and the warnings about the change.
pub(super) fn reply(
    caller: &CallerContext,
    before: &Fleet,
    apps: Vec<v1::AppChanged>,
) -> Result<tonic::Response<v1::ApplyAppsReply>, Status> {
    let names = apps.iter().map(|changed| app_name(&changed.app)).collect::<Result<Vec<_>, _>>()?;
    let (fleet, names) = (caller.fleet(), Vec::from_iter(&names));
    let advice = names.iter().filter_map(|name| fleet.apps.get(*name)).flat_map(|app| {
        flotilla_spec::warnings(&app.spec)
            .into_iter()
            .map(|warning| format!("app {}: {warning}", app.spec.name))
    });
    let of_change = committed_warnings(caller, before, &names);
    let warnings = advice.take(ADVICE_MAX).chain(of_change.iter().cloned()).collect();
    Ok(tonic::Response::new(v1::ApplyAppsReply { apps, warnings, change_warnings: of_change }))
}

/// Makes the response to a change of `app` that has been committed.
pub(super) fn with_warnings(
    caller: &CallerContext,
    before: &Fleet,
    app: &AppName,
    reply: v1::AppChanged,
) -> tonic::Response<v1::AppChanged> {
    let warnings = committed_warnings(caller, before, &[app]);
    tonic::Response::new(v1::AppChanged { warnings, ..reply })
}

fn committed_warnings(caller: &CallerContext, before: &Fleet, apps: &[&AppName]) -> Vec<String> {
    let after = caller.fleet();
    change_warnings((before, &after), apps, after.is_finalized() && !before.is_finalized())
}

/// Says what a change of `apps` takes from other apps, and requires of the external load balancers.
fn change_warnings((before, after): (&Fleet, &Fleet), apps: &[&AppName], finalizes: bool) -> Vec<String> {
    let mut warnings = lost_traffic(before, after);
    if let Some(more @ 1..) = warnings.len().checked_sub(TRAFFIC_WARNINGS_MAX) {
        warnings.truncate(TRAFFIC_WARNINGS_MAX);
        warnings.push(format!("apps of teams lose {more} more hosts in this way"));
    }
    if finalizes {
        warnings.push(format!("this apply finalizes the upgrade: no node can return to {PREVIOUS_RELEASE}"));
    }
    warnings.extend(export_warnings(before, after, apps).into_iter().take(BALANCER_WARNINGS_MAX));
    let replaced = apps.iter().filter_map(|app| certificates::domains::change_warning(before, after, app));
    warnings.extend(replaced.take(TRAFFIC_WARNINGS_MAX));
    let hidden = apps.iter().flat_map(|app| routes_behind_domains(before, after, app));
    warnings.extend(hidden.take(TRAFFIC_WARNINGS_MAX));
    let uses = apps.iter().flat_map(|app| new_uses_of_teams(before, after, app));
    warnings.extend(uses.take(TRAFFIC_WARNINGS_MAX));
    let overridden = apps.iter().filter(|app| {
        before.apps.get(**app).zip(after.apps.get(**app)).is_some_and(|(old, new)| {
            new.scale.is_some_and(|scale| scale.by == ScaledBy::User)
                && old.spec.placement.replicas != new.spec.placement.replicas
        })
    });
    warnings.extend(overridden.take(TRAFFIC_WARNINGS_MAX).map(|app| {
        format!("a manual count overrides `replicas`; to remove it, run: flotilla app scale {app} --auto")
    }));
    let is_synced = |fleet: &Fleet, app: &AppName| {
        fleet.live_app(app).ok().map(|app| app.spec.labels.contains_key(SYNC_LABEL))
    };
    let released =
        apps.iter().filter(|app| is_synced(before, app).zip(is_synced(after, app)) == Some((true, false)));
    warnings.extend(
        released
            .take(TRAFFIC_WARNINGS_MAX)
            .map(|app| format!("{app} loses its label `synced-from`, so `sync --prune` will not delete it")),
    );
    warnings
}

fn parse_changes(apps: Vec<v1::AppChange>) -> Result<Vec<SpecChange>, Status> {
    let parse = |change: v1::AppChange| {
        let spec = AppSpec::from_json(&change.spec).map_err(|err| ApiError::InvalidSpec(err.to_string()))?;
        migration::check_meaning(&change, &spec)?;
        Ok((check(spec, &[])?, change.if_version))
    };
    apps.into_iter().map(parse).collect()
}

fn check(spec: AppSpec, tolerated: &[Violation]) -> Result<AppSpec, Status> {
    let violations = flotilla_spec::validate(&spec).into_iter().filter(|found| !tolerated.contains(found));
    let all: Vec<_> = violations.map(|found| format!("{}: {}", found.path, found.message)).collect();
    if !all.is_empty() {
        return Err(ApiError::InvalidSpec(format!("app `{}`: {}", spec.name, all.join("; "))).into());
    }
    crate::explain::check_compiles(&spec).map_err(ApiError::InvalidSpec)?;
    Ok(spec)
}

/// Chooses the nodes of each app, and leaves out what sync must not send again.
fn to_change(
    control: &ControlPlane,
    fleet: &Fleet,
    mut changes: Vec<SpecChange>,
    sender: Sender,
) -> Result<Change, Status> {
    sync_hold::prepare(fleet, &mut changes, sender);
    let specs = Vec::from_iter(changes.iter().map(|(spec, _)| spec));
    check_in_fleet(fleet, &specs)?;
    ports::check_versions(fleet, &specs)?;
    let placer = placer(control, fleet, specs.iter().copied());
    let mut placed = Vec::new();
    for spec in specs {
        let nodes = place(&placer, spec, BTreeSet::new())?;
        check_extensions(&control.reports, fleet, spec, &nodes)?;
        placed.push(nodes);
    }
    let apps = changes.into_iter().zip(placed);
    let apps = apps.map(|((spec, if_version), placed)| ApplyApp { spec, if_version, placed }).collect();
    Ok(sync_hold::command(apps, sender))
}

/// Rejects an app spec that needs an extension (such as a custom layer) that one of the app's nodes lacks. Nodes that
/// have not reported to the leader yet are checked during the rollout.
fn check_extensions(
    reports: &Reports,
    fleet: &Fleet,
    spec: &AppSpec,
    placed: &[NodeId],
) -> Result<(), ApiError> {
    let needs = extensions::required_by(spec);
    if needs.is_empty() {
        return Ok(());
    }
    for node in placed {
        let Some((_, report)) = reports.last_report(*node) else { continue };
        if let Some(extension) = needs.iter().find(|extension| !report.extensions.contains(*extension)) {
            let (node, extension) = (fleet.node_name(*node), extension.clone());
            return Err(ApiError::MissingExtension { app: spec.name.clone(), node, extension });
        }
    }
    Ok(())
}

/// Rejects specs whose clients a load balancer would send to the wrong place.
pub(super) fn check_in_fleet(fleet: &Fleet, specs: &[&AppSpec]) -> Result<(), Status> {
    hosts::check(fleet, specs.iter().copied()).map_err(|why| rejected(&why))?;
    Ok(groups::check_apply(fleet, specs).map_err(ApiError::UnsafeBalancer)?)
}

pub(super) fn placer<'a>(
    control: &ControlPlane,
    fleet: &'a Fleet,
    incoming: impl IntoIterator<Item = &'a AppSpec>,
) -> Placer<'a> {
    let observed = control.balancers.observed_if_leader();
    let observed = observed.unwrap_or_else(|| control.reports.observed(std::time::Duration::ZERO));
    Placer::new(fleet, LivenessSets::of(fleet, &observed), incoming)
}

pub(super) fn place(
    placer: &Placer<'_>,
    spec: &AppSpec,
    preferred: BTreeSet<NodeId>,
) -> Result<Vec<NodeId>, Status> {
    let why = "no active node matches its regions and labels".to_owned();
    let placed = Some(placer.place_version(spec, preferred)).filter(|nodes| !nodes.is_empty());
    placed.ok_or_else(|| rejected(&Rejection::NoPlacement { app: spec.name.clone(), why }))
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Target, validate};

    use super::*;

    #[test]
    fn an_edit_of_a_stored_spec_fails_only_for_errors_of_its_own() {
        let json = br#"{"name":"web","listen":["http:80"],"targets":["a:1"],"timeouts":{"tcp_idle":"1s"}}"#;
        let stored = AppSpec::from_stored(json).unwrap();
        let with = |target| AppSpec { targets: vec![Target::new(target, 1)], ..stored.clone() };
        assert!(check(with("b:1"), &[]).is_err());
        assert!(check(with("b:1"), &validate(&stored)).is_ok());
        assert!(check(with("no port"), &validate(&stored)).is_err());
    }
}
