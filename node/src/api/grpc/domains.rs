//! The gRPC services of customer domains.

use std::collections::BTreeSet;

use flotilla_api::{
    state::DomainState,
    v1::{self, domains_client::DomainsClient, domains_server::Domains, peer_domains_server::PeerDomains},
};
use flotilla_raft_store::{Domain, DomainChange, Fleet};
use flotilla_spec::{AppName, parse_domain};
use tonic::{Code, Request, Response, Status};

use super::{
    caller_context::CallerContext,
    cluster::request_id,
    fleet::app_name,
    forward::{self, Leader, on_leader},
    peers,
};
use crate::{
    api::context::NodeContext,
    certificates::domains::{Policy, first_host_of_others, on_demand::Verdict, status::Survey},
    error::{ApiError, rejected, status},
    host::blocking::in_place,
    security::teams::Scope,
};

/// Keeps a log entry and a reply small.
const HOSTS_MAX: usize = 1_000;

type RpcResult<T> = Result<Response<T>, Status>;

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

/// Reads on the leader, which knows the queue and the caller's last write. Without one, it reads this node's state.
macro_rules! reader {
    ($self:ident, $request:ident, $method:ident) => {{
        let control = $self.shared.control_plane()?;
        if let Ok(Leader::Other(channel)) = forward::leader(&control.replica, &$request) {
            let mut leader = DomainsClient::new(channel).max_decoding_message_size(super::APPLY_BYTES_MAX);
            return forward::until_leader_changes(&control.replica, leader.$method(forward::mark($request)))
                .await;
        }
        forward::check_whole_state(&control.replica)?;
        (CallerContext::new(control, &$request), $request.into_inner())
    }};
}

#[tonic::async_trait]
impl Domains for Service {
    async fn add_domains(&self, request: Request<v1::AddDomainsRequest>) -> RpcResult<v1::DomainsChanged> {
        let (caller, request) = on_leader!(self, request, DomainsClient::new, add_domains);
        let (app, hosts) = (app_name(&request.app)?, parse_hosts(&request.hosts)?);
        let scope = Scope::of(&caller.fleet(), caller.principal.as_ref())?;
        // Before the lock, so that a slow node delays no apply.
        let sites = caller.control.default_apps.sites(&caller, &scope, &app, &hosts).await;
        let _claims = caller.lock_claims().await;
        let check = |scope: &Scope, fleet: &Fleet| {
            scope.check_domains(fleet, &app, &hosts, sites.as_ref().unwrap_or(&BTreeSet::new()))
        };
        let fleet = in_place(|| caller.authorize(&format!("add domains to {app}"), check))?.fleet;
        sites.map_err(|error| {
            conflict(&error.to_string(), "try again, or have an admin grant the names with `--domain`")
        })?;
        fleet.live_app(&app).map_err(|rejection| rejected(&rejection))?;
        if Policy::of(&fleet, &app).is_none() {
            return Err(conflict(&format!("app {app} takes no domains"), "add `domains = {}` to its spec"));
        }
        if let Some(host) = first_host_of_others(&fleet, &app, &hosts) {
            return Err(conflict(
                &format!("another app has {host} in its `hosts`"),
                "remove it from that app first",
            ));
        }
        let (mut moved_from, scope) = (BTreeSet::new(), Scope::of(&fleet, caller.principal.as_ref())?);
        for (host, domain) in records(&fleet, &hosts).filter(|(_, domain)| domain.app != app) {
            if scope.check_domains_of(&fleet, &domain.app).is_err() {
                return Err(conflict(
                    &format!("domain {host} belongs to another app"),
                    "an operator can remove it",
                ));
            }
            if !request.r#move {
                let message = format!("domain {host} belongs to app {}", domain.app);
                return Err(conflict(&message, "--move gives it to this app, with its certificate"));
            }
            if fleet.apps.get(&app).is_some_and(|it| it.serving.is_none()) {
                return Err(conflict(
                    &format!("app {app} does not serve yet"),
                    "move the domain after its rollout",
                ));
            }
            moved_from.insert(domain.app.clone());
        }
        let is_new =
            |host: &&String| fleet.domains.get(host).is_none_or(|it| it.app != app || it.is_on_demand);
        let added = Vec::from_iter(hosts.iter().filter(is_new).cloned());
        let (count, change) =
            (added.len(), DomainChange::Add { app, hosts: added, moved_from, is_on_demand: false });
        commit(&caller, request.request, change, count, &hosts).await
    }

    async fn retry_domains(
        &self,
        request: Request<v1::RetryDomainsRequest>,
    ) -> RpcResult<v1::DomainsChanged> {
        let (caller, request) = on_leader!(self, request, DomainsClient::new, retry_domains);
        let hosts = parse_hosts(&request.hosts)?;
        let domains = changeable(&caller, &hosts, "")?;
        let found = BTreeSet::from_iter(domains.iter().map(|(host, _)| host));
        if let Some(host) = hosts.iter().find(|host| !found.contains(host)) {
            return Err(not_found(host));
        }
        commit(
            &caller,
            request.request,
            DomainChange::Retry { domains, renews: request.renew },
            hosts.len(),
            &hosts,
        )
        .await
    }

    async fn remove_domains(
        &self,
        request: Request<v1::RemoveDomainsRequest>,
    ) -> RpcResult<v1::DomainsChanged> {
        let (caller, request) = on_leader!(self, request, DomainsClient::new, remove_domains);
        let domains = changeable(&caller, &parse_hosts(&request.hosts)?, &request.app)?;
        let count = domains.len();
        commit(&caller, request.request, DomainChange::Remove { domains }, count, &[]).await
    }

    async fn list_domains(
        &self,
        request: Request<v1::ListDomainsRequest>,
    ) -> RpcResult<v1::ListDomainsReply> {
        let (caller, request) = reader!(self, request, list_domains);
        let v1::ListDomainsRequest { app, state, after, limit, hosts, search } = request;
        if !state.is_empty() && DomainState::parse(&state).is_none() {
            return Err(invalid(
                &format!("unknown state {state:?}"),
                "use waiting_for_dns, ordering, active or failing",
            ));
        }
        let (fleet, hosts, search) = (caller.fleet(), parse_hosts(&hosts)?, search.to_ascii_lowercase());
        let (survey, limit) = (
            survey(&caller, &fleet, &app)?,
            if limit == 0 { HOSTS_MAX } else { HOSTS_MAX.min(limit as usize) },
        );
        let all =
            fleet.domains.after(&after).take_while(|_| hosts.is_empty()).map(|(host, it)| (&**host, &**it));
        let mut listed = all
            .chain(records(&fleet, &hosts).filter(|(host, _)| *host > after.as_str()))
            .filter(|(host, domain)| {
                host.contains(&search)
                    && survey.state(host, domain).is_some_and(|it| state.is_empty() || it.name() == state)
            });
        Ok(Response::new(in_place(|| {
            let domains = Vec::from_iter(
                listed.by_ref().take(limit).filter_map(|(host, it)| survey.describe(host, it)),
            );
            let next = listed.next().and(domains.last()).map(|last| last.host.clone()).unwrap_or_default();
            v1::ListDomainsReply { domains, next }
        })))
    }

    async fn get_domain(&self, request: Request<v1::GetDomainRequest>) -> RpcResult<v1::Domain> {
        let (caller, request) = reader!(self, request, get_domain);
        let mut found = describe(&caller, &parse_hosts(std::slice::from_ref(&request.host))?)?;
        found.pop().map(Response::new).ok_or_else(|| not_found(&request.host))
    }

    async fn summarize_domains(
        &self,
        request: Request<v1::SummarizeDomainsRequest>,
    ) -> RpcResult<v1::DomainSummary> {
        let (caller, request) = reader!(self, request, summarize_domains);
        let fleet = caller.fleet();
        let survey = survey(&caller, &fleet, &request.app)?;
        Ok(Response::new(in_place(|| survey.summary())))
    }
}

#[tonic::async_trait]
impl PeerDomains for peers::Service {
    async fn ask_domain(&self, request: Request<v1::AskDomainRequest>) -> RpcResult<v1::AskDomainReply> {
        let v1::AskDomainRequest { envelope, host, apps } = request.into_inner();
        if !self.check_envelope(envelope.as_ref())?.0.is_leading() {
            return Err(ApiError::NoLeader.into());
        }
        let host = parse_domain(&host).map_err(Status::invalid_argument)?;
        let apps = apps.iter().map(|app| app_name(app)).collect::<Result<_, _>>()?;
        match self.shared.control_plane()?.on_demand.decide(&host, apps).await {
            Verdict::Failed => Err(Status::unavailable("failed to ask the app")),
            verdict => Ok(Response::new(v1::AskDomainReply {
                added: verdict != Verdict::Refused,
                waits_for_dns: verdict == Verdict::WaitsForDns,
            })),
        }
    }

    async fn match_certificates(
        &self,
        request: Request<v1::MatchCertificatesRequest>,
    ) -> RpcResult<v1::MatchCertificatesReply> {
        let v1::MatchCertificatesRequest { envelope, hosts, apps, index } = request.into_inner();
        let fleet = self.check_envelope(envelope.as_ref())?.0.fleet();
        let apps = apps.iter().map(|app| app_name(app)).collect::<Result<Vec<_>, _>>()?;
        let hosts = self.shared.control_plane()?.default_apps.matching(&fleet, &apps, &hosts, index).await;
        let hosts = hosts.map_err(|_| Status::unavailable("the node has not loaded the apps yet"))?;
        Ok(Response::new(v1::MatchCertificatesReply { hosts }))
    }
}

async fn commit(
    caller: &CallerContext,
    id: Option<v1::RequestId>,
    change: DomainChange,
    count: usize,
    hosts: &[String],
) -> RpcResult<v1::DomainsChanged> {
    match count {
        0 => caller.changed.record(false),
        _ => drop(
            caller.propose(request_id(id), change.into()).await?.map_err(|rejection| rejected(&rejection))?,
        ),
    }
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    Ok(Response::new(v1::DomainsChanged { count, domains: in_place(|| describe(caller, hosts))? }))
}

/// Returns the domains among `hosts` that the caller can see, and fails if it may not change one of them.
fn changeable(caller: &CallerContext, hosts: &[String], app: &str) -> Result<Vec<(String, AppName)>, Status> {
    let fleet = caller.fleet();
    let survey = survey(caller, &fleet, app)?;
    let visible = records(&fleet, hosts).filter(|(host, domain)| survey.state(host, domain).is_some());
    let domains = Vec::from_iter(visible.map(|(host, domain)| (host.to_owned(), domain.app.clone())));
    BTreeSet::from_iter(domains.iter().map(|(_, app)| app)).into_iter().try_for_each(|app| {
        caller
            .authorize(&format!("change {app}"), |scope, fleet| scope.check_domains_of(fleet, app))
            .map(drop)
    })?;
    Ok(domains)
}

fn describe(caller: &CallerContext, hosts: &[String]) -> Result<Vec<v1::Domain>, Status> {
    let fleet = caller.fleet();
    let survey = survey(caller, &fleet, "")?;
    Ok(records(&fleet, hosts).filter_map(|(host, domain)| survey.describe(host, domain)).collect())
}

/// An empty `app` stands for all.
fn survey<'a>(caller: &CallerContext, fleet: &'a Fleet, app: &str) -> Result<Survey<'a>, Status> {
    let visibility = caller.visibility();
    if !app.is_empty() {
        let app = app_name(app)?;
        let is_known = fleet.apps.contains_key(&app) || fleet.domains.counts(&app).all > 0;
        if !is_known || !visibility.shows_app(fleet, app.as_str()) {
            return Err(rejected(&flotilla_raft_store::Rejection::NoSuchApp { app }));
        }
    }
    let includes = |name: &str| (app.is_empty() || name == app) && visibility.shows_app(fleet, name);
    Ok(Survey::new(fleet, &caller.control.domains, caller.now(), includes))
}

fn records<'a>(fleet: &'a Fleet, hosts: &'a [String]) -> impl Iterator<Item = (&'a str, &'a Domain)> {
    hosts.iter().filter_map(|host| Some((host.as_str(), &**fleet.domains.get(host)?)))
}

/// Returns them sorted, and each once.
fn parse_hosts(hosts: &[String]) -> Result<Vec<String>, Status> {
    if hosts.len() > HOSTS_MAX {
        return Err(invalid(
            &format!("{} domains are too many for one request", hosts.len()),
            "send 1,000 at a time",
        ));
    }
    let parsed: Result<BTreeSet<_>, _> = hosts.iter().map(|host| parse_domain(host)).collect();
    parsed.map(Vec::from_iter).map_err(|error| invalid(&error, "nothing was changed"))
}

fn invalid(message: &str, help: &str) -> Status {
    status(Code::InvalidArgument, message, "E0630", help)
}

fn conflict(message: &str, help: &str) -> Status {
    status(Code::FailedPrecondition, message, "E0631", help)
}

fn not_found(host: &str) -> Status {
    status(
        Code::NotFound,
        &format!("there is no domain {host}"),
        "E0630",
        "`flotilla domain list` lists the domains",
    )
}
