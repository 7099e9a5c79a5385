//! Answers the first visitor of a name: adds it as a domain if its app approves it, and checks its DNS records at once.
//!
//! Each node filters the names, and sends the rest to the leader. The leader calls the app's `ask` endpoint and adds the
//! record. From there on it is a domain like any other.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::ControlFlow::{self, Break, Continue},
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use flotilla_api::v1::{AskDomainReply, AskDomainRequest, peer_domains_client::PeerDomainsClient};
use flotilla_node_core::{
    host::{blocking::in_place, http_client::Remote},
    raft::{peer::channel::PeerChannel, replica::Replica},
    security::teams::{self, DomainAdmission, Scope},
    telemetry::metrics::record_domain_question,
};
use flotilla_proxy::{
    Proxy,
    domains::Demand,
    upstream::{connect_allowed, one_shot},
};
use flotilla_raft_store::{Change, DomainChange, Fleet};
use flotilla_spec::{AppName, parse_domain};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::{Request, StatusCode, Uri, header};
use http_body_util::Full;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, info, warn};

use super::{
    Progress,
    default_apps::DefaultApps,
    gate::{Gate, Recent},
    is_stuck, lock, spec_of,
    tasks::check_dns,
    waits_for_dns,
};
use crate::acme::propose_change;

const ASK_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
/// Handshakes that find this many in the queue fail at once.
const QUEUED_MAX: usize = 1_024;
/// An app with this many domains that handshakes have added and that lack a certificate loses some.
const PENDING_MAX: usize = 1_000;
const REFUSAL_KEPT: Duration = Duration::from_secs(60);
const FAILURE_KEPT: Duration = Duration::from_secs(2);
/// Visitors of a domain whose records are wrong cause one check in this time on each node.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TICK: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(3600);
const PROBE_INTERVAL_WITH_FAULT: Duration = Duration::from_secs(30);
const PROBES_MAX: usize = 8;

pub struct OnDemand {
    replica: Arc<Replica>,
    progress: Arc<Progress>,
    default_apps: DefaultApps,
    claim_changes: Arc<tokio::sync::Mutex<()>>,
    /// By app and name. The leader's also spares the app the questions of other nodes.
    refusals: Mutex<Recent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Added,
    /// It is a domain, but its records lead elsewhere.
    WaitsForDns,
    Refused,
    Failed,
}

/// What the leader is asked about a name. Each kind has its own rate limits.
#[derive(Clone, Copy)]
enum Question {
    Approval,
    Dns,
}

#[derive(Default)]
struct Limits {
    approvals: Gate,
    dns_checks: Gate,
    /// The domains whose records were just found to be wrong.
    checked: Recent,
}

impl OnDemand {
    pub fn new(
        replica: Arc<Replica>,
        progress: Arc<Progress>,
        default_apps: DefaultApps,
        claim_changes: Arc<tokio::sync::Mutex<()>>,
    ) -> Self {
        Self { replica, progress, default_apps, claim_changes, refusals: Mutex::default() }
    }

    pub async fn run(self: Arc<Self>, proxy: Proxy) -> anyhow::Result<()> {
        let (sender, demands) = mpsc::channel(QUEUED_MAX);
        let _registration = proxy.domains().set_on_demand(move |demand| {
            let (reply, is_coming) = oneshot::channel();
            // Dropping the reply fails the handshake.
            drop(sender.try_send((demand, reply)));
            is_coming.map(|result| result.unwrap_or(false)).boxed()
        });
        // Neither future ends.
        tokio::select! {
            result = self.filter(demands) => result,
            () = self.probe_endpoints() => Ok(()),
        }
    }

    /// Runs on the leader. The first of `apps` that approves the name gets it.
    pub async fn decide(&self, host: &str, mut apps: Vec<AppName>) -> Verdict {
        if self.replica.fleet().domains.get(host).is_some() {
            return self.check_domain(host).await;
        }
        let faults = self.progress.ask_faults();
        apps.sort_by_key(|app| {
            faults.get(app).map(|it| (it.approves_any_name, it.error.is_some())).unwrap_or_default()
        });
        let mut verdict = Verdict::Refused;
        for app in apps {
            if lock(&self.refusals).contains((app.as_str(), host), Instant::now()) {
                continue;
            }
            match self.add_if_approved(host, &app).await {
                Ok(true) => return self.check_domain(host).await,
                Ok(false) => lock(&self.refusals).insert((app.as_str(), host), Instant::now() + REFUSAL_KEPT),
                Err(error) => {
                    debug!(%app, host, error = format!("{error:#}"), "failed to add a domain on demand");
                    verdict = Verdict::Failed;
                }
            }
        }
        verdict
    }

    async fn check_domain(&self, host: &str) -> Verdict {
        let is_waiting =
            |fleet: Arc<Fleet>| fleet.domains.get(host).is_some_and(|it| waits_for_dns(&fleet, it));
        if !is_waiting(self.replica.fleet()) {
            return Verdict::Added;
        }
        match check_dns(&self.replica, &self.progress, host).await {
            Ok(true) => Verdict::Added,
            Ok(false) => Verdict::WaitsForDns,
            Err(_) => Verdict::Failed,
        }
    }

    async fn filter(
        self: &Arc<Self>,
        mut demands: mpsc::Receiver<(Demand, oneshot::Sender<bool>)>,
    ) -> anyhow::Result<()> {
        let (mut limits, mut questions) = (Limits::default(), JoinSet::new());
        let mut waiting = HashMap::<String, Vec<oneshot::Sender<bool>>>::new();
        loop {
            // Cancel-safe: the channel and the set keep their items.
            tokio::select! {
                Some((demand, reply)) = demands.recv() => match waiting.get_mut(&demand.host) {
                    Some(replies) => replies.push(reply),
                    None => match self.screen(&demand, &mut limits) {
                        Break(is_coming) => drop(reply.send(is_coming)),
                        Continue(question) => {
                            waiting.insert(demand.host.clone(), vec![reply]);
                            let this = self.clone();
                            questions.spawn(async move { (question, this.ask_leader(&demand).await, demand) });
                        }
                    },
                },
                Some(done) = questions.join_next() => {
                    let (question, verdict, demand) = done?;
                    match question {
                        Question::Approval => self.remember(verdict, &demand, &mut limits.approvals),
                        Question::Dns if verdict == Verdict::Added => {
                            limits.dns_checks.approve(&demand.host, demand.client, Instant::now());
                        }
                        Question::Dns => limits.checked.insert(&demand.host, Instant::now() + RECHECK_INTERVAL),
                    }
                    for reply in waiting.remove(&demand.host).unwrap_or_default() {
                        let _timed_out = reply.send(verdict == Verdict::Added);
                    }
                }
                else => return Ok(()),
            }
        }
    }

    /// Breaks with whether a certificate is on its way, if that needs no question.
    fn screen(
        &self,
        Demand { host, apps, client }: &Demand,
        limits: &mut Limits,
    ) -> ControlFlow<bool, Question> {
        let (fleet, now) = (self.replica.fleet(), Instant::now());
        let has_leader =
            self.replica.leader().is_some_and(|it| it != self.replica.me() || self.replica.has_quorum());
        let nodes = u32::try_from(fleet.current_members().count()).unwrap_or(u32::MAX);
        let result = match fleet.domains.get(host) {
            Some(domain) if !has_leader || !waits_for_dns(&fleet, domain) => return Break(has_leader),
            Some(_)
                if limits.checked.contains(host, now)
                    || !limits.dns_checks.admits(host, *client, nodes, now) =>
            {
                return Break(false);
            }
            Some(_) => return Continue(Question::Dns),
            None if !has_leader => "failed",
            None if parse_domain(host).is_err() => "cached",
            None if apps.iter().all(|app| lock(&self.refusals).contains((&**app, host.as_str()), now)) => {
                "cached"
            }
            None if !limits.approvals.admits(host, *client, nodes, now) => "limited",
            None => return Continue(Question::Approval),
        };
        record_domain_question(result);
        Break(false)
    }

    fn remember(&self, verdict: Verdict, Demand { host, apps, client }: &Demand, gate: &mut Gate) {
        let (result, kept) = match verdict {
            Verdict::Added | Verdict::WaitsForDns => ("added", Duration::ZERO),
            Verdict::Refused => ("refused", REFUSAL_KEPT),
            Verdict::Failed => ("failed", FAILURE_KEPT),
        };
        record_domain_question(result);
        let (mut refusals, now) = (lock(&self.refusals), Instant::now());
        if kept.is_zero() {
            return gate.approve(host, *client, now);
        }
        for key in apps.iter().map(|app| (&**app, host.as_str())) {
            if !refusals.contains(key, now) {
                refusals.insert(key, now + kept);
            }
        }
    }

    async fn ask_leader(&self, Demand { host, apps, .. }: &Demand) -> Verdict {
        let call = async {
            let leader = self.replica.leader()?;
            if leader == self.replica.me() {
                return Some(
                    self.decide(host, apps.iter().filter_map(|app| AppName::parse(app).ok()).collect()).await,
                );
            }
            let (envelope, apps) =
                (self.replica.peers.envelope(leader), apps.iter().map(ToString::to_string).collect());
            let mut client =
                PeerDomainsClient::new(self.replica.peers.channel(leader, PeerChannel::Forwarded).ok()?);
            let reply =
                client.ask_domain(AskDomainRequest { envelope, host: host.clone(), apps }).await.ok()?;
            Some(match reply.into_inner() {
                AskDomainReply { added: false, .. } => Verdict::Refused,
                AskDomainReply { waits_for_dns: true, .. } => Verdict::WaitsForDns,
                AskDomainReply { .. } => Verdict::Added,
            })
        };
        timeout(LEADER_TIMEOUT, call).await.ok().flatten().unwrap_or(Verdict::Failed)
    }

    async fn add_if_approved(&self, host: &str, app: &AppName) -> anyhow::Result<bool> {
        let fleet = self.replica.fleet();
        // The app must not learn the names that it could not have.
        if !teams::grants_allow_domain(&fleet, app, host) {
            return Ok(false);
        }
        if !self.ask(&fleet, app, host).await? {
            return Ok(false);
        }
        let (hosts, scope) = (vec![host.to_owned()], Scope::of_app(app));
        let sites =
            self.default_apps.sites(&self.replica, &scope, app, &hosts).await.inspect_err(|error| {
                lock(&self.progress.ask_faults).entry(app.clone()).or_default().error =
                    Some(error.to_string());
            })?;
        let is_admitted =
            |fleet: &Fleet| in_place(|| DomainAdmission::new(fleet, &scope, app, &sites).check(host)).is_ok();
        if fleet.domains.counts(app).pending_on_demand >= PENDING_MAX && is_admitted(&fleet) {
            propose_change(&self.replica, make_room(&fleet, app).into()).await?;
        }
        let _claims = if fleet.teams.is_empty() { None } else { Some(self.claim_changes.lock().await) };
        let fleet = self.replica.fleet();
        if !is_admitted(&fleet) {
            return Ok(false);
        }
        let add =
            DomainChange::Add { app: app.clone(), hosts, moved_from: BTreeSet::new(), is_on_demand: true };
        let change = Change::By { who: format!("the ask endpoint of {app}"), change: Box::new(add.into()) };
        // Rejected commands would fill the audit log.
        let command =
            flotilla_raft_store::Command { request: None, time: fleet.time, change: change.clone() };
        Fleet::clone(&fleet).apply(fleet.index + 1, &command).inspect_err(|rejection| {
            lock(&self.progress.ask_faults).entry(app.clone()).or_default().error =
                Some(rejection.to_string());
        })?;
        propose_change(&self.replica, change).await?;
        info!(%app, host, "domain added on demand");
        Ok(true)
    }

    /// Calls the app's endpoint, and records whether that works.
    async fn ask(&self, fleet: &Fleet, app: &AppName, host: &str) -> anyhow::Result<bool> {
        let url = ask_url(fleet, app).context("the app has no `ask`")?;
        let status = timeout(ASK_TIMEOUT, get(fleet, app, url, host))
            .await
            .context("no response in time")
            .and_then(|it| it);
        let is_busy = |status| [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status);
        let result = status.and_then(|status| match status {
            _ if status.is_success() => Ok(true),
            _ if status.is_client_error() && !is_busy(status) => Ok(false),
            _ => anyhow::bail!("it returned {status}"),
        });
        let error = result.as_ref().err().map(|error| format!("{error:#}"));
        lock(&self.progress.ask_faults).entry(app.clone()).or_default().error = error;
        result
    }

    /// On the leader, asks each endpoint for a name that no customer has.
    async fn probe_endpoints(&self) {
        let (mut apps, mut endpoints) = (None, BTreeMap::<(AppName, String), Option<Instant>>::new());
        loop {
            sleep(PROBE_TICK).await;
            let (fleet, is_leader) = (self.replica.fleet(), self.replica.leader_term().is_some());
            let seen = std::mem::replace(&mut apps, is_leader.then(|| fleet.apps.clone()));
            if !seen.zip(apps.as_ref()).is_some_and(|(seen, apps)| seen.ptr_eq(apps)) {
                let all = apps.iter().flatten().filter(|(_, app)| app.serving.is_some());
                let all = all.filter_map(|(app, _)| Some((app.clone(), ask_url(&fleet, app)?.to_owned())));
                endpoints = all.map(|key| (key.clone(), endpoints.get(&key).copied().flatten())).collect();
                lock(&self.progress.ask_faults)
                    .retain(|app, _| endpoints.keys().any(|(known, _)| known == app));
            }
            let faults = self.progress.ask_faults();
            let mut due = Vec::new();
            for ((app, _), probed_at) in &mut endpoints {
                let has_fault = faults.get(app).is_some_and(|faults| *faults != Default::default());
                let interval = if has_fault { PROBE_INTERVAL_WITH_FAULT } else { PROBE_INTERVAL };
                if probed_at.is_none_or(|at| at.elapsed() >= interval) {
                    *probed_at = Some(Instant::now());
                    due.push(app.clone());
                }
            }
            stream::iter(due).for_each_concurrent(PROBES_MAX, |app| self.probe(&fleet, app)).await;
        }
    }

    async fn probe(&self, fleet: &Fleet, app: AppName) {
        let name = format!("flotilla-probe-{:016x}.example.com", rand::random::<u64>());
        let Ok(is_approved) = self.ask(fleet, &app, &name).await else { return };
        let mut faults = lock(&self.progress.ask_faults);
        if !std::mem::replace(&mut faults.entry(app.clone()).or_default().approves_any_name, is_approved)
            && is_approved
        {
            warn!(%app, "the ask endpoint approves a random name");
        }
    }
}

/// Removes a tenth of the pending domains: those that are stuck, and else the oldest. A handshake adds them again.
fn make_room(fleet: &Fleet, app: &AppName) -> DomainChange {
    let pending = fleet.domains.iter().filter(|(_, it)| it.app == *app && it.is_pending_on_demand());
    let mut pending = Vec::from_iter(pending);
    pending.sort_by_key(|(_, domain)| (!is_stuck(domain), domain.added_at));
    let removed = pending.into_iter().take(PENDING_MAX / 10);
    DomainChange::Remove { domains: removed.map(|(host, _)| (host.to_string(), app.clone())).collect() }
}

fn ask_url<'a>(fleet: &'a Fleet, app: &AppName) -> Option<&'a str> {
    spec_of(fleet, app)?.domains.as_ref()?.ask.as_deref()
}

async fn get(fleet: &Fleet, app: &AppName, url: &str, host: &str) -> anyhow::Result<StatusCode> {
    let uri: Uri = format!("{url}{}domain={host}", if url.contains('?') { '&' } else { '?' }).parse()?;
    let (remote, networks) = (Remote::parse(url, None, None)?, teams::networks_of_app(fleet, app));
    let allows = |ip| networks.as_ref().is_none_or(|networks| networks.allows(ip));
    let stream =
        remote.secure(connect_allowed(&remote.host, remote.port, allows).await?, b"http/1.1").await?;
    let request = Request::get(format!("{}?{}", uri.path(), uri.query().unwrap_or_default()))
        .header(header::HOST, uri.authority().map_or("", |authority| authority.as_str()))
        .header(header::USER_AGENT, "flotilla")
        .body(Full::<Bytes>::default())?;
    Ok(one_shot::send(stream, request).await?.status())
}

#[test]
fn stuck_domains_make_room_for_a_new_one() {
    use flotilla_raft_store::{Dns, DnsMismatch, Domain, Timestamp};
    let (mut fleet, app) = (Fleet::default(), flotilla_node_core::testing::app("web"));
    for number in 0..1_100 {
        let dns = if number == 900 {
            Dns::Differs { found: DnsMismatch::Answer("no record".to_owned()), since: Timestamp(0) }
        } else {
            Dns::Matches
        };
        let domain =
            Domain { is_on_demand: number >= 100, dns, ..Domain::new(app.clone(), Timestamp(number)) };
        fleet.domains.insert(&format!("{number}.test"), domain);
    }
    let DomainChange::Remove { domains } = make_room(&fleet, &app) else { panic!() };
    assert_eq!((domains.len(), &*domains[0].0, &*domains[1].0), (100, "900.test", "100.test"));
}
