//! The gRPC service that manages teams.

use std::collections::BTreeSet;

use flotilla_api::v1::{self, teams_client::TeamsClient, teams_server::Teams};
use flotilla_raft_store::{Change, Command, Fleet, Object, TeamChange};
use flotilla_spec::AppName;
use tonic::{Code, Request, Response, Status};

use super::{
    caller_context::CallerContext, cluster::request_id, fleet::app_name, forward::on_leader, spawn_blocking,
};
use crate::{
    api::{context::NodeContext, convert},
    error::{rejected, status},
    security::teams::{self, Denial},
};

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl Teams for Service {
    async fn update_team(
        &self,
        request: Request<v1::UpdateTeamRequest>,
    ) -> Result<Response<v1::Team>, Status> {
        let (caller, request) = on_leader!(self, request, TeamsClient::new, update_team);
        let v1::UpdateTeamRequest { request, name, create, grant, revoke, quotas, force } = request;
        match create {
            true => drop(
                AppName::parse(&name)
                    .map_err(|error| invalid(&format!("invalid team name {name:?}: {}", error.why)))?,
            ),
            false => drop(describe(&caller.fleet(), &name)?),
        }
        // Not in `Grant::parse`, so that such a grant can still be revoked.
        if let Some(bad) = grant.iter().find(|it| it.kind == "secret" && it.value.contains([',', ':', ' '])) {
            return Err(invalid(&format!(
                "invalid secret grant {:?}: expected one name, without `secret:`",
                bad.value
            )));
        }
        let change = TeamChange::Update {
            name: name.clone(),
            grant: convert::grants(&grant).map_err(|reason| invalid(&reason))?,
            revoke: convert::grants(&revoke).map_err(|reason| invalid(&reason))?,
            quotas: convert::quotas(quotas.unwrap_or_default()),
        };
        let hint = (!force).then_some("--force makes the change anyway");
        let warnings = check_consequences(&caller, &name, &change, hint).await?;
        propose(&caller, request, change).await?;
        Ok(Response::new(v1::Team { warnings, ..describe(&caller.fleet(), &name)? }))
    }

    async fn list_teams(
        &self,
        request: Request<v1::ListTeamsRequest>,
    ) -> Result<Response<v1::ListTeamsReply>, Status> {
        let (caller, request) = on_leader!(self, request, TeamsClient::new, list_teams);
        let (fleet, visibility) = (caller.fleet(), caller.visibility());
        let teams = spawn_blocking(move || {
            let names = fleet.teams.iter().map(|(name, _)| name);
            let names = names.filter(|name| visibility.team().is_none_or(|own| own == *name));
            let names: Vec<_> =
                names.filter(|name| request.name.is_empty() || request.name == *name).collect();
            if names.is_empty() && !request.name.is_empty() {
                return Err(not_found(&request.name));
            }
            names.into_iter().map(|name| describe(&fleet, name)).collect()
        });
        Ok(Response::new(v1::ListTeamsReply { teams: teams.await? }))
    }

    async fn remove_team(
        &self,
        request: Request<v1::RemoveTeamRequest>,
    ) -> Result<Response<v1::RemoveTeamReply>, Status> {
        let (caller, request) = on_leader!(self, request, TeamsClient::new, remove_team);
        propose(&caller, request.request, TeamChange::Remove { name: request.name }).await?;
        Ok(Response::new(v1::RemoveTeamReply {}))
    }

    async fn assign_to_team(
        &self,
        request: Request<v1::AssignToTeamRequest>,
    ) -> Result<Response<v1::Team>, Status> {
        let (caller, request) = on_leader!(self, request, TeamsClient::new, assign_to_team);
        let v1::AssignToTeamRequest { request, name, apps, secrets, certificates, release } = request;
        describe(&caller.fleet(), &name)?;
        let mut objects =
            apps.iter().map(|app| app_name(app).map(Object::App)).collect::<Result<BTreeSet<_>, _>>()?;
        objects.extend(
            secrets.into_iter().map(Object::Secret).chain(certificates.into_iter().map(Object::Certificate)),
        );
        if objects.is_empty() {
            return Err(invalid("no app, secret or certificate was specified"));
        }
        let change = match release {
            true => TeamChange::Release { name: name.clone(), objects },
            false => TeamChange::Assign { name: name.clone(), objects },
        };
        let warnings =
            check_consequences(&caller, &name, &change, Some("then run this command again")).await?;
        propose(&caller, request, change).await?;
        Ok(Response::new(v1::Team { warnings, ..describe(&caller.fleet(), &name)? }))
    }
}

async fn propose(
    caller: &CallerContext,
    request: Option<v1::RequestId>,
    change: TeamChange,
) -> Result<(), Status> {
    let result = caller.propose(request_id(request), Change::Team(change)).await?;
    result.map(drop).map_err(|rejection| rejected(&rejection))
}

/// Checks the effect of applying `change`, an edit of the settings of `team`. Returns a warning for each app and
/// certificate that would then exceed its team's permissions or conflict with another team's.
///
/// If `hint` is set, such a violation within `team` itself is returned as an error instead, with `hint` as its help
/// text.
async fn check_consequences(
    caller: &CallerContext,
    team: &str,
    change: &TeamChange,
    hint: Option<&'static str>,
) -> Result<Vec<String>, Status> {
    let (before, team) = (caller.fleet(), team.to_owned());
    let command = Command { request: None, time: caller.now(), change: Change::Team(change.clone()) };
    spawn_blocking(move || {
        let mut after = Fleet::clone(&before);
        // A rejected change alters nothing here, and is reported when it is proposed.
        drop(after.apply(before.index + 1, &command));
        let existing = teams::violations(&before);
        let mut warnings = teams::lost_traffic(&before, &after);
        for (object, Denial { code, message, help }) in teams::violations(&after) {
            let owner = after.teams.team_of(&object);
            if existing.contains_key(&object) && before.teams.team_of(&object) == owner {
                continue;
            }
            if let Some(hint) = hint.filter(|_| owner == Some(&team)) {
                let message = format!("nothing was changed, because this would be the result: {message}");
                return Err(status(Code::FailedPrecondition, &message, code, &format!("{help}; {hint}")));
            }
            warnings.push(format!("{message}; {help}"));
        }
        Ok(warnings)
    })
    .await
}

fn describe(fleet: &Fleet, name: &str) -> Result<v1::Team, Status> {
    convert::team_to_pb(fleet, name).ok_or_else(|| not_found(name))
}

fn not_found(name: &str) -> Status {
    let help = "`flotilla team list` shows the teams, and `flotilla team add` creates one";
    status(Code::NotFound, &format!("team {name} does not exist"), "E0622", help)
}

fn invalid(reason: &str) -> Status {
    status(Code::InvalidArgument, reason, "E0622", "see `flotilla team add --help`")
}
