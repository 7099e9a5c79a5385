//! Applies an edit of targets to all versions of an unfinished rollout.

use flotilla_api::v1;
use flotilla_raft_store::{App, Change, Fleet, Reply, targets_of};
use flotilla_spec::AppSpec;
use tonic::Status;

use super::edit::{self, DEFAULT_POOL, Edited};
use crate::{
    api::{convert, grpc::caller_context::CallerContext},
    cluster::observed::{ObservedState, Readiness, TargetReport, app_range},
    error::rejected,
};

/// Returns the generation 0, because the edit has no rollout of its own.
pub(super) async fn commit(
    caller: &CallerContext,
    fleet: &Fleet,
    app: &App,
    versions: Vec<Edited>,
) -> Result<v1::AppChanged, Status> {
    let authorized = super::admit(caller, &versions)?;
    if let Some(observed) = caller.control.reports.observed_if_leader()
        && let Some(target) = versions.iter().find_map(|it| last_healthy_removed(fleet, &observed, app, it))
    {
        return Err(edit::last_target(&app.spec, target));
    }
    let specs = versions.into_iter().map(|version| (version.generation, version.after)).collect();
    let change = Change::AmendApp { app: app.spec.name.clone(), if_version: app.version, specs };
    let reply = caller.propose(None, authorized.bind(change)).await?;
    match reply.map_err(|rejection| rejected(&rejection))? {
        Reply::Apps { apps } if !apps.is_empty() => {
            Ok(v1::AppChanged { generation: 0, ..convert::app_changed_to_pb(&apps[0]) })
        }
        _ => Err(Status::internal("unexpected state machine reply when amending an app")),
    }
}

/// Returns a removed target without which a pool has no healthy one on some node. The nodes would go on using it, but an
/// amendment has no rollout that could fail.
fn last_healthy_removed<'a>(
    fleet: &Fleet,
    observed: &'a ObservedState,
    app: &App,
    version: &Edited,
) -> Option<&'a str> {
    let nodes = fleet.current_members().filter_map(|(node, _)| observed.recent_report(node));
    let reports = nodes.flat_map(|node| node.generations.range(app_range(&app.spec.name)));
    let mut serving =
        reports.filter(|(key, it)| key.1 == version.generation && it.readiness == Readiness::Serving);
    serving.find_map(|(_, report)| {
        let is_healthy = |one: &&TargetReport| one.available > 0 && !app.is_drained(&one.target);
        let mut healthy = report.targets.iter().filter(is_healthy);
        let last = healthy.find(|removed| {
            let Some(pool) = removed.dependency.pool() else { return false };
            let reported = |target: &str| {
                report.targets.iter().find(|one| one.dependency == removed.dependency && one.target == target)
            };
            // A target that is new has been checked before the edit.
            !addresses(&version.after, pool).any(|kept| reported(kept).is_none_or(|one| is_healthy(&one)))
        });
        last.map(|one| one.target.as_str())
    })
}

fn addresses<'a>(spec: &'a AppSpec, pool: &'a str) -> impl Iterator<Item = &'a str> {
    let pool = if pool == DEFAULT_POOL { "" } else { pool };
    targets_of(spec).filter(move |(name, _)| *name == pool).map(|(_, target)| target.address.as_str())
}
