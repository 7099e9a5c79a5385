//! The `Targets` gRPC service, with which deploy scripts edit and observe the targets of an app.

use std::time::Duration;

use flotilla_api::v1::{self, app_changed, targets_client::TargetsClient, targets_server::Targets};
use flotilla_raft_store::{
    App, AppChanged, Change, Fleet, GenerationId, Outcome, TargetOverride, all_targets_of,
};
use flotilla_spec::{AppName, AppSpec};
use tokio::{
    sync::MutexGuard,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Request, Response, Status};

use self::edit::{Edited, is_rolling_out};
use super::{
    apply,
    caller_context::{Authorization, CallerContext},
    fleet::{app_name, clone_request},
    forward::on_leader,
};
use crate::{
    api::{
        context::{ControlPlane, NodeContext},
        migration,
    },
    error::rejected,
    pace,
};

mod activity;
mod amend;
mod edit;
pub(super) mod overrides;
mod trial;

/// How long the removal of a last target waits for an expedited rollout, which may be that of its replacement. It is
/// refused afterwards.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(5);
/// How long a change of a target waits for earlier entries. Without a quorum it fails afterwards.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
const CONFLICT: &str = "E0302";

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl Targets for Service {
    async fn add_target(
        &self,
        request: Request<v1::AddTargetRequest>,
    ) -> Result<Response<v1::AppChanged>, Status> {
        migration::check_may_apply(&self.shared)?;
        let (caller, request) = on_leader!(self, request, TargetsClient::new, add_target);
        let app = app_name(&request.app)?;
        caller.check_app(&app)?;
        let resets = override_resets(&caller.fleet(), &app, std::slice::from_ref(&request.target));
        let adding = caller.named(format!("add target {} to {app}", request.target));
        let changed = self.apply(&adding, &app, |app| edit::add(&app.spec, &request)).await?;
        propose_all(&caller, resets).await?;
        Ok(Response::new(changed))
    }

    async fn remove_target(
        &self,
        request: Request<v1::RemoveTargetRequest>,
    ) -> Result<Response<v1::AppChanged>, Status> {
        migration::check_may_apply(&self.shared)?;
        let (caller, request) = on_leader!(self, request, TargetsClient::new, remove_target);
        let app = app_name(&request.app)?;
        caller.check_app(&app)?;
        let caller = caller.named(format!("remove target {} from {app}", request.target));
        self.apply(&caller, &app, |app| edit::remove(app, &request)).await.map(Response::new)
    }

    async fn set_targets(
        &self,
        request: Request<v1::SetTargetsRequest>,
    ) -> Result<Response<v1::AppChanged>, Status> {
        migration::check_may_apply(&self.shared)?;
        if request.get_ref().check_only {
            let caller = CallerContext::new(self.shared.control_plane()?, &request);
            trial::on_this_node(&self.shared, &caller, request.get_ref()).await?;
            return Ok(Response::new(v1::AppChanged::default()));
        }
        let copy = clone_request(&request);
        let (caller, request) = on_leader!(self, request, TargetsClient::new, set_targets);
        trial::on_all_nodes(&self.shared, &caller, copy).await?;
        let app = app_name(&request.app)?;
        let resets = override_resets(&caller.fleet(), &app, &request.targets);
        let setting = caller.named(format!("set the targets of {app} to {}", request.targets.join(", ")));
        let changed = self.apply(&setting, &app, |app| edit::set(app, &request)).await?;
        propose_all(&caller, resets).await?;
        Ok(Response::new(changed))
    }

    async fn get_target_activity(
        &self,
        request: Request<v1::GetTargetActivityRequest>,
    ) -> Result<Response<v1::TargetActivity>, Status> {
        activity::get(&self.shared, request).await.map(Response::new)
    }
}

impl Service {
    /// Commits an edit: during a rollout as an amendment of its versions, and otherwise as a new version.
    async fn apply(
        &self,
        caller: &CallerContext,
        name: &AppName,
        edit: impl Fn(&App) -> Result<AppSpec, Status>,
    ) -> Result<v1::AppChanged, Status> {
        let (deadline, mut updates) = (Instant::now() + REPLACEMENT_WAIT, caller.replica().fleet.clone());
        let is_expediting =
            |fleet: &Fleet| fleet.candidate(name).is_some_and(|(id, _)| pace::is_expedited(fleet, name, id));
        loop {
            let turn = take_turn(&caller.control).await;
            let fleet = caller.fleet();
            let app = fleet.live_app(name).map_err(|rejection| rejected(&rejection))?;
            let result = match edit::in_all_versions(&fleet, app, &edit) {
                Err(error) => Err(error),
                Ok(versions) if versions.is_empty() => Ok(unchanged(&fleet, app)),
                Ok(versions) if is_rolling_out(&fleet, app) => {
                    Box::pin(amend::commit(caller, &fleet, app, versions)).await
                }
                Ok(mut versions) => Box::pin(self.roll_out(caller, app, versions.remove(0))).await,
            };
            drop(turn);
            match result {
                Err(error) if has_code(&error, CONFLICT) => {}
                Err(error) if has_code(&error, edit::LAST_TARGET) && is_expediting(&fleet) => {
                    let has_ended = updates.wait_for(|fleet| !is_expediting(fleet));
                    if !timeout_at(deadline, has_ended).await.is_ok_and(|fleet| fleet.is_ok()) {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
    }

    async fn roll_out(
        &self,
        caller: &CallerContext,
        app: &App,
        version: Edited,
    ) -> Result<v1::AppChanged, Status> {
        let current = App { spec: version.before, ..app.clone() };
        let changed = apply::commit_edit(&self.shared, caller, &current, version.after).await?;
        let changed = changed.into_iter().next().unwrap_or_default();
        let staged = AppChanged {
            app: app.spec.name.clone(),
            outcome: Outcome::Changed,
            version: changed.version,
            generation: GenerationId(changed.generation),
        };
        let promotion = pace::expedite(&caller.fleet(), &staged);
        if let Some(promotion) = promotion {
            // A rejection means that the rollout has ended in the meantime.
            drop(caller.replica().propose(None, promotion).await?);
        }
        Ok(changed)
    }
}

/// Checks that each edited spec is valid, and that the caller may apply it.
fn admit(caller: &CallerContext, versions: &[Edited]) -> Result<Authorization, Status> {
    versions.iter().try_for_each(Edited::validate)?;
    let name = versions.first().map_or("an app", |version| version.after.name.as_str());
    caller.authorize(&format!("change {name}"), |scope, fleet| {
        versions.iter().try_for_each(|version| scope.check_apply(fleet, &[&version.after]))
    })
}

/// An override outlasts the removal of its target, and is not meant for a new server at the same address.
fn override_resets(fleet: &Fleet, name: &AppName, added: &[String]) -> Vec<Change> {
    let Ok(app) = fleet.live_app(name) else { return Vec::new() };
    let listed = || edit::versions(fleet, app).flat_map(|(_, spec)| all_targets_of(spec));
    let new = added.iter().filter(|address| listed().all(|(_, target)| target.address != **address));
    let resets = new.filter_map(|address| app.targets.get_key_value(address)).flat_map(|(target, old)| {
        let orders = [
            old.weight.and(Some(TargetOverride::Weigh(None))),
            old.drained.and(Some(TargetOverride::Undrain)),
        ];
        orders.into_iter().flatten().map(move |order| Change::SetTarget {
            app: name.clone(),
            target: target.clone(),
            order,
        })
    });
    resets.collect()
}

async fn propose_all(caller: &CallerContext, changes: Vec<Change>) -> Result<(), Status> {
    for change in changes {
        caller.propose(None, change).await?.map_err(|rejection| rejected(&rejection))?;
    }
    Ok(())
}

fn has_code(error: &Status, code: &str) -> bool {
    error.metadata().get("flotilla-code").is_some_and(|found| found == code)
}

/// Makes the last-target guard atomic: until the result is dropped, the fleet has every earlier change of a target, also
/// one whose caller has gone or that another leader proposed, and no other is decided.
pub(super) async fn take_turn(control: &ControlPlane) -> MutexGuard<'_, ()> {
    let turn = control.target_changes.lock().await;
    let mut metrics = control.replica.raft.metrics();
    let last = metrics.borrow().last_log_index;
    let applied = metrics.wait_for(|metrics| metrics.last_applied.map(|id| id.index) >= last);
    drop(timeout(BARRIER_TIMEOUT, applied).await);
    // A new leader knows the endpoints only once the nodes have reported.
    let members = control.replica.fleet().current_members().count();
    let observed = control.reports.observed_if_leader().filter(|observed| observed.reports.len() < members);
    if let Some(left) = observed.map(|observed| observed.report_timeout.saturating_sub(observed.leader_for)) {
        sleep(left).await;
    }
    turn
}

fn unchanged(fleet: &Fleet, app: &App) -> v1::AppChanged {
    let generation = fleet.current_generation(app);
    let entry = app.history.iter().find(|entry| entry.generation == generation);
    v1::AppChanged {
        app: app.spec.name.to_string(),
        outcome: app_changed::Outcome::Unchanged.into(),
        version: entry.map_or(app.version, |entry| entry.version),
        generation: if is_rolling_out(fleet, app) { 0 } else { generation.0 },
        warnings: Vec::new(),
    }
}
