//! The context of an API request that the leader executes. It checks the caller's permissions, and records the caller
//! in the audit log.

use std::{ops::Deref, sync::Arc};

use flotilla_raft_store::{
    ApplyResult, Change, Command, Fleet, Grant, GrantKind, Outcome, Reply, RequestId, TeamChange,
};
use flotilla_spec::AppName;
use tonic::{Request, Status};

use crate::{
    api::{auth, changed::Changed, context::ControlPlane},
    error::ApiError,
    raft::replica::Replica,
    security::{
        Caller, Principal,
        teams::{Denial, Scope, Visibility},
    },
};

#[derive(Clone)]
pub(super) struct CallerContext {
    pub(super) control: Arc<ControlPlane>,
    pub(super) principal: Option<Principal>,
    pub(super) changed: Changed,
    /// What the audit log calls the changes, instead of the state machine's description.
    command: Option<String>,
}

/// Proof that an API caller is authorized to modify the cluster. Holds the cluster state against which the caller's
/// permissions were checked.
pub(super) struct Authorization {
    pub(super) fleet: Arc<Fleet>,
    scope: Scope,
}

impl Deref for CallerContext {
    type Target = Arc<Replica>;

    fn deref(&self) -> &Arc<Replica> {
        &self.control.replica
    }
}

impl CallerContext {
    pub(super) fn new<T>(control: Arc<ControlPlane>, request: &Request<T>) -> Self {
        let extensions = request.extensions();
        Self {
            control,
            principal: extensions.get().cloned(),
            changed: extensions.get().cloned().unwrap_or_default(),
            command: None,
        }
    }

    pub(super) fn named(&self, command: String) -> Self {
        Self { command: Some(command), ..self.clone() }
    }

    /// Ends the grants that name a secret or a certificate, which would otherwise cover the next one with that name.
    pub(super) async fn revoke_grants(&self, kind: GrantKind, name: &str) -> Result<(), ApiError> {
        let (fleet, grant) = (self.fleet(), Grant::Named(kind, name.to_owned()));
        for (team, _) in fleet.teams.iter().filter(|(_, team)| team.grants.contains(&grant)) {
            let (name, revoke, (grant, quotas)) =
                (team.to_owned(), [grant.clone()].into(), Default::default());
            // A rejection means that the grant is gone already.
            drop(self.propose(None, Change::Team(TeamChange::Update { name, grant, revoke, quotas })).await?);
        }
        Ok(())
    }

    /// Ends the grants that were given for a name before a team creates something with it.
    pub(super) async fn revoke_early_grants(&self, kind: GrantKind, name: &str) -> Result<(), ApiError> {
        let is_member =
            Scope::of(&self.fleet(), self.principal.as_ref()).is_ok_and(|scope| scope.team().is_some());
        if is_member { self.revoke_grants(kind, name).await } else { Ok(()) }
    }

    /// Returns this node's Raft replica. Commands that are proposed directly through it are not attributed to the API
    /// caller in the audit log.
    pub(super) fn replica(&self) -> &Replica {
        &self.control.replica
    }

    /// Proposes a change to the cluster state through Raft on behalf of the API caller; see [`Replica::propose`]. In a
    /// cluster with mTLS, the audit log records the caller.
    pub(super) async fn propose(
        &self,
        mut request: Option<RequestId>,
        change: Change,
    ) -> Result<ApplyResult, ApiError> {
        // Scope request ids by user, because different users may pick the same client name. User names contain no `/`.
        if let (Some(id), Some(Principal { caller: Caller::User { name, .. }, .. })) =
            (&mut request, &self.principal)
        {
            id.client = format!("{name}/{}", id.client);
        }
        let change = match &self.principal {
            Some(principal) if self.fleet().trust.is_some() => Change::By {
                who: auth::with_command(principal, self.command.as_deref()),
                change: Box::new(change),
            },
            Some(_) | None => change,
        };
        let command = Command { request, time: self.now(), change };
        // An apply reports its own outcomes, and may be too large for a dry run.
        let is_apply = matches!(
            command.change.inner(),
            Change::ApplyApps { .. } | Change::SyncApps { .. } | Change::RestoreApps { .. }
        );
        let is_changed = is_apply || self.fleet().is_changed_by(&command);
        let result = self.control.replica.propose(command.request, command.change).await?;
        self.changed.record(match &result {
            Ok(Reply::Apps { apps }) => apps.iter().any(|app| app.outcome != Outcome::Unchanged),
            Ok(Reply::Done | Reply::Member { .. }) => is_changed,
            Err(_) => false,
        });
        Ok(result)
    }

    /// Keeps two changes that conflict from both passing their checks. Changes that are not checked for conflicts do not
    /// wait, and so can share a log entry.
    pub(super) async fn lock_claims(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let fleet = self.fleet();
        let is_checked = !fleet.teams.is_empty()
            || Scope::of(&fleet, self.principal.as_ref()).is_ok_and(|scope| scope.is_limited_to_apps());
        if is_checked { Some(self.control.claim_changes.lock().await) } else { None }
    }

    pub(super) fn visibility(&self) -> Visibility {
        Visibility::of(self.principal.as_ref())
    }

    /// Runs the authorization check `check` for the API caller. A denial is written to the audit log, where `action`
    /// describes what the caller attempted.
    pub(super) fn authorize(
        &self,
        action: &str,
        check: impl FnOnce(&Scope, &Fleet) -> Result<(), Denial>,
    ) -> Result<Authorization, Status> {
        let fleet = self.fleet();
        let checked = Scope::of(&fleet, self.principal.as_ref())
            .and_then(|scope| check(&scope, &fleet).map(|()| scope));
        if let (Err(denial), Some(principal)) = (&checked, &self.principal) {
            auth::audit_denial(&self.control.replica, principal, action.to_owned(), denial.message.clone());
        }
        Ok(Authorization { scope: checked?, fleet })
    }

    /// Checks that the caller may operate on an app without changing its spec.
    pub(super) fn check_app(&self, app: &AppName) -> Result<(), Status> {
        self.authorize(&format!("change {app}"), |scope, fleet| scope.check_app(fleet, app, None)).map(drop)
    }
}

impl Authorization {
    /// Marks a cluster state change as made for the API caller's team, if there is one, so that the team owns what the
    /// change creates.
    pub(super) fn bind(&self, change: Change) -> Change {
        change.in_team(self.scope.team(), self.fleet.index)
    }
}
