//! The `Targets` gRPC service, with which deploy scripts add, remove and observe single targets.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::{self, app_changed::Outcome, targets_client::TargetsClient, targets_server::Targets};
use flotilla_raft_store::{App, Change, Fleet, TargetOverride, all_targets_of};
use flotilla_spec::{AppName, AppSpec};
use tokio::{
    sync::MutexGuard,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Code, Request, Response, Status};

use super::{
    apply,
    caller_context::CallerContext,
    fleet::{app_name, find_app},
    forward::on_leader,
};
use crate::{
    api::{
        context::{ControlPlane, NodeContext},
        migration,
    },
    error::{rejected, status},
};

mod activity;
mod edit;
pub(super) mod overrides;

/// How long an edit waits for another rollout of its app, unless the request says otherwise.
const WAIT_DEFAULT: Duration = Duration::from_secs(600);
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
        let adding = caller.named(format!("add target {} to {app}", request.target));
        let edit = |app: &App| edit::add(&app.spec, &request);
        let (before, changed) = self.apply(&adding, &app, request.wait_ms, edit).await?;
        // An override outlasts the removal of its target, and is not meant for a new server at the same address.
        let is_new = all_targets_of(&before.spec).all(|(_, target)| target.address != request.target);
        let old = before.targets.get(&request.target).copied().filter(|_| is_new).unwrap_or_default();
        let resets = [
            old.weight.and(Some(TargetOverride::Weigh(None))),
            old.drained.and(Some(TargetOverride::Undrain)),
        ];
        for order in resets.into_iter().flatten() {
            let reset = Change::SetTarget { app: app.clone(), target: request.target.clone(), order };
            caller.propose(None, reset).await?.map_err(|rejection| rejected(&rejection))?;
        }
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
        let edit = |app: &App| edit::remove(app, &request);
        let (_, changed) = self.apply(&caller, &app, request.wait_ms, edit).await?;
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
    /// Applies an edit of the spec that is in effect, and also returns the app as it was. Edits take turns: one that
    /// replaced an unfinished rollout would share its failure, or be rolled back with it.
    async fn apply(
        &self,
        caller: &CallerContext,
        name: &AppName,
        wait_ms: Option<u32>,
        edit: impl Fn(&App) -> Result<AppSpec, Status>,
    ) -> Result<(App, v1::AppChanged), Status> {
        let deadline = Instant::now() + wait_ms.map_or(WAIT_DEFAULT, |ms| Duration::from_millis(ms.into()));
        let mut updates = caller.replica().fleet.clone();
        loop {
            let turn = take_turn(&caller.control).await;
            let fleet = caller.fleet();
            let stored = find_app(&fleet, name)?;
            if stored.deleted {
                return Err(rejected(&flotilla_raft_store::Rejection::NoSuchApp { app: name.clone() }));
            }
            let app = App { spec: Arc::clone(fleet.current_spec(&stored)), ..App::clone(&stored) };
            let spec = edit(&app)?;
            if spec == *app.spec {
                return Ok((app, unchanged(&fleet, &stored)));
            }
            if is_rolling_out(&fleet, name) {
                drop(turn);
                let is_over = updates.wait_for(|fleet| !is_rolling_out(fleet, name));
                if !timeout_at(deadline, is_over).await.is_ok_and(|fleet| fleet.is_ok()) {
                    let message = format!("version {} of {name} is still rolling out", app.version);
                    let help = "nothing was changed; try again when `flotilla rollout status` shows that it has ended";
                    return Err(status(Code::Aborted, &message, CONFLICT, help));
                }
                continue;
            }
            match apply::commit_edit(&self.shared, caller, &app, spec).await {
                Err(error) if error.metadata().get("flotilla-code").is_some_and(|code| code == CONFLICT) => {}
                result => return Ok((app, result?.pop().unwrap_or_default())),
            }
        }
    }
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

fn is_rolling_out(fleet: &Fleet, app: &AppName) -> bool {
    fleet.newest_rollout(app).is_some_and(|(_, rollout)| !rollout.state.is_finished())
}

fn unchanged(fleet: &Fleet, app: &App) -> v1::AppChanged {
    let generation = fleet.current_generation(app);
    let entry = app.history.iter().find(|entry| entry.generation == generation);
    v1::AppChanged {
        app: app.spec.name.to_string(),
        outcome: Outcome::Unchanged.into(),
        version: entry.map_or(app.version, |entry| entry.version),
        generation: generation.0,
        warnings: Vec::new(),
    }
}
