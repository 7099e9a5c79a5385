//! The gRPC service that manages teams.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_api::v1::{self, teams_client::TeamsClient, teams_server::Teams};
use flotilla_proxy::upstream::resolve_host;
use flotilla_raft_store::{Change, Command, Fleet, Grant, Object, TeamChange};
use flotilla_spec::{AppName, Resource};
use futures_util::{StreamExt as _, stream};
use tonic::{Code, Request, Response, Status};

use super::{
    caller_context::CallerContext, cluster::request_id, fleet::app_name, forward::on_leader, spawn_blocking,
};
use crate::{
    api::{context::NodeContext, convert},
    cluster::observed::{Readiness, app_range},
    error::{rejected, status},
    security::teams::{self, Denial, ResolvedName},
};

/// How long a change waits for DNS. Names without a response by then are not checked.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_LOOKUPS_MAX: usize = 32;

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
        let [grant, revoke] =
            [grant, revoke].map(|it| convert::grants(&it).map_err(|reason| invalid(&reason)));
        let (mut grant, mut revoke) = (grant?, revoke?);
        teams::replace_bundle_quota(caller.fleet().teams.get(&name), &mut grant, &mut revoke);
        let change = TeamChange::Update {
            name: name.clone(),
            grant,
            revoke,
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
    let names = resolve_names(caller, &before, change).await;
    let command = Command { request: None, time: caller.now(), change: Change::Team(change.clone()) };
    spawn_blocking(move || {
        let mut after = Fleet::clone(&before);
        // A rejected change alters nothing here, and is reported when it is proposed.
        drop(after.apply(before.index + 1, &command));
        teams::check_bundle_growth(&before, &after, &team)
            .map_err(|it| status(Code::FailedPrecondition, &it.message, it.code, &it.help))?;
        let mut warnings = teams::lost_traffic(&before, &after);
        for (object, Denial { code, message, help }) in teams::new_violations(&before, &after, &names) {
            if let Some(hint) = hint.filter(|_| after.teams.team_of(&object) == Some(&team)) {
                let message = format!("nothing was changed, because this would be the result: {message}");
                return Err(status(Code::FailedPrecondition, &message, code, &format!("{help}; {hint}")));
            }
            warnings.push(format!("{message}; {help}"));
        }
        Ok(warnings)
    })
    .await
}

/// Returns the addresses behind the names of the apps that may lose a network by `change`. Nodes report those of working
/// targets. This node looks up the rest, such as JWKS servers.
async fn resolve_names(
    caller: &CallerContext,
    fleet: &Fleet,
    change: &TeamChange,
) -> BTreeMap<AppName, BTreeSet<ResolvedName>> {
    let objects = match change {
        TeamChange::Assign { objects, .. } => Vec::from_iter(objects),
        TeamChange::Update { name, revoke, .. }
            if revoke.iter().any(|it| matches!(it, Grant::TargetNet(_))) =>
        {
            fleet.teams.objects_of(name).collect()
        }
        TeamChange::Update { .. } | TeamChange::Remove { .. } | TeamChange::Release { .. } => Vec::new(),
    };
    let observed = caller.control.reports.observed_if_leader().unwrap_or_default();
    let (mut names, mut lookups) = (BTreeMap::<_, BTreeSet<ResolvedName>>::new(), Vec::new());
    for object in objects {
        let Object::App(app) = object else { continue };
        let own = names.entry(app.clone()).or_default();
        let nodes = fleet.members.keys().filter_map(|node| observed.recent_report(*node));
        let reports = nodes.flat_map(|node| node.generations.range(app_range(app))).map(|(_, report)| report);
        for target in reports.filter(|it| it.readiness <= Readiness::Serving).flat_map(|it| &it.targets) {
            let ips = target.addresses.iter().filter_map(|address| host_of(address).parse().ok());
            own.extend(ips.map(|ip| ResolvedName { name: target.target.clone(), addresses: vec![ip] }));
        }
        let specs = fleet.apps.get(app).into_iter().flat_map(|app| fleet.specs_in_use(app));
        for reference in specs.flat_map(|spec| flotilla_spec::resources(spec)) {
            if let Resource::Address(host) = reference.resource
                && host.parse::<std::net::IpAddr>().is_err()
                && !own.iter().any(|known| host_of(&known.name) == host)
            {
                lookups.push(look_up(app.clone(), host.to_owned()));
            }
        }
    }
    let lookups = stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS_MAX);
    for (app, name) in lookups.take_until(tokio::time::sleep(LOOKUP_TIMEOUT)).collect::<Vec<_>>().await {
        names.entry(app).or_default().insert(name);
    }
    names
}

async fn look_up(app: AppName, name: String) -> (AppName, ResolvedName) {
    (app, ResolvedName { addresses: resolve_host(&name).await.unwrap_or_default(), name })
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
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
