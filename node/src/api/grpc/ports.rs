//! Stores `[[port]]` tables, and checks apps against the settings that their ports will have.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::v1;
use flotilla_raft_store::{Change, Command, Fleet, Timestamp, VersionSource};
use flotilla_spec::{AppSpec, Port, PortTrusts, validate_trust};
use tonic::Status;

use super::{caller_context::CallerContext, cluster::request_id};
use crate::{
    balancer::{clients, export::export_warnings},
    error::{ApiError, rejected},
};

/// How long the reply waits for the live nodes. The others get the settings when they catch up.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn set(
    caller: &CallerContext,
    request: v1::SetPortsRequest,
) -> Result<v1::SetPortsReply, Status> {
    let (before, ports) = (caller.fleet(), parse(&request.ports)?);
    let after = with_tables(&before, &ports, caller.now())?;
    let apps = ports.keys().filter_map(|port| before.owners_of(*port).next()).map(|(_, app)| &app.spec.name);
    let warnings = export_warnings(&before, &after, &Vec::from_iter(apps));
    let result = caller.propose(request_id(request.request), Change::SetPorts { ports }).await?;
    result.map_err(|rejection| rejected(&rejection))?;
    let (fleet, deadline) = (caller.fleet(), tokio::time::Instant::now() + APPLY_TIMEOUT);
    let is_behind = || {
        let observed = caller.control.reports.observed(Duration::ZERO);
        fleet
            .members
            .keys()
            .filter_map(|node| observed.live(*node))
            .any(|one| one.applied_index < fleet.index)
    };
    while is_behind() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(v1::SetPortsReply { warnings })
}

/// Parses the JSON of some tables; empty means none.
pub(super) fn parse(json: &[u8]) -> Result<PortTrusts, Status> {
    let invalid = |reason: String| ApiError::InvalidSpec(format!("`[[port]]`: {reason}"));
    let tables: Vec<Port> = if json.is_empty() {
        Vec::new()
    } else {
        serde_json::from_slice(json).map_err(|err| invalid(err.to_string()))?
    };
    let mut ports = PortTrusts::new();
    tables.iter().try_for_each(|table| table.add_to(&mut ports)).map_err(|(_, reason)| invalid(reason))?;
    Ok(ports)
}

/// Returns the fleet as it will be with these tables. Fails if they do not suit one of its apps.
pub(super) fn with_tables(before: &Fleet, ports: &PortTrusts, time: Timestamp) -> Result<Fleet, Status> {
    let mut after = before.clone();
    if !ports.is_empty() {
        let command = Command { request: None, time, change: Change::SetPorts { ports: ports.clone() } };
        after.apply(before.index + 1, &command).map_err(|rejection| rejected(&rejection))?;
    }
    for port in changed(before, &after) {
        for (_, app) in before.owners_of(port).filter(|(_, app)| !app.deleted) {
            check(before, &after.effective_spec(before.current_spec(app)))?;
        }
    }
    Ok(after)
}

/// Returns the ports whose tables differ, or that have lost settings which no listener declares.
pub(super) fn changed(before: &Fleet, after: &Fleet) -> BTreeSet<u16> {
    let (old, new) = (before.port_settings(), after.port_settings());
    let differs = |port: &u16| {
        old.get(port) != new.get(port) || before.port_tables.get(port) != after.port_tables.get(port)
    };
    old.keys().chain(new.keys()).copied().filter(differs).collect()
}

/// Rejects a listener that contradicts the table of its port.
pub(super) fn check_tables<'a>(
    fleet: &Fleet,
    specs: impl IntoIterator<Item = &'a AppSpec>,
) -> Result<(), ApiError> {
    let mismatch = |spec: &AppSpec| {
        let reason =
            spec.listen.iter().find_map(|one| one.mismatch_with(&fleet.port_tables.get(&one.port)?.trust))?;
        Some(ApiError::InvalidSpec(format!("app `{}`: {reason}", spec.name)))
    };
    specs.into_iter().find_map(mismatch).map_or(Ok(()), Err)
}

/// Checks new versions, and the apps that follow them, with the settings that their ports will have.
pub(super) fn check_versions(fleet: &Fleet, specs: &[&AppSpec]) -> Result<(), Status> {
    let is_new =
        |spec: &&&AppSpec| !fleet.live_app(&spec.name).is_ok_and(|app| **fleet.current_spec(app) == ***spec);
    let versions = Vec::from_iter(specs.iter().filter(is_new).map(|spec| (*spec, VersionSource::Apply)));
    let mut recorded = fleet.resolve_port_trust(&versions).map_err(|rejection| rejected(&rejection))?;
    for (spec, _) in versions {
        check(fleet, &fleet.spec_with(spec, recorded.remove(&spec.name).as_ref()))?;
    }
    for (app, recorded) in recorded {
        check(fleet, &fleet.spec_with(fleet.current_spec(&fleet.apps[&app]), Some(&recorded)))?;
    }
    Ok(())
}

/// Rejects an earlier version that would not work behind a registered load balancer.
pub(super) fn check_rollback(fleet: &Fleet, spec: &AppSpec) -> Result<(), Status> {
    let recorded =
        fleet.resolve_port_trust(&[(spec, VersionSource::Rollback)]).map_err(|why| rejected(&why))?;
    let effective = fleet.spec_with(spec, recorded.get(&spec.name));
    Ok(clients::check_change(fleet, &effective).map_err(ApiError::UnsafeBalancer)?)
}

fn check(before: &Fleet, effective: &AppSpec) -> Result<(), ApiError> {
    let known = || {
        let app = before.live_app(&effective.name).ok();
        app.map(|app| validate_trust(&before.effective_spec(before.current_spec(app)))).unwrap_or_default()
    };
    if let Some(found) = validate_trust(effective).into_iter().find(|found| !known().contains(found)) {
        return Err(ApiError::InvalidSpec(format!(
            "app `{}`: {}: {}",
            effective.name, found.path, found.message
        )));
    }
    clients::check_change(before, effective).map_err(ApiError::UnsafeBalancer)
}
