//! Finds the sites of another owner's app without `hosts`, which a new domain must not take.
//!
//! The names are in that app's certificates, which may be files that only its nodes have. The leader queries those nodes
//! when it admits a domain, and so has no copy that an election or an apply could outdate. An admitted domain stays.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    time::Duration,
};

use anyhow::ensure;
use flotilla_api::v1::{MatchCertificatesRequest, peer_domains_client::PeerDomainsClient};
use flotilla_node_core::{
    cluster::observed::{Readiness, RunningState, app_range},
    host::blocking::in_place,
    raft::{peer::channel::PeerChannel, replica::Replica},
    security::{
        app_certificates::origin_of,
        teams::{Denial, Scope, certificate_denial, is_site_of},
    },
};
use flotilla_proxy::{Proxy, certificate::store::wildcard_of};
use flotilla_raft_store::{App, Desired, Fleet, NodeId};
use flotilla_spec::{ANY_HOST, AppName, AppSpec, Listen, claims};
use futures_util::future::join_all;
use tokio::{sync::watch, time::timeout};

/// A node that takes longer counts as down.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Keeps a query below gRPC's 4 MiB.
const HOSTS_PER_QUERY: usize = 10_000;

/// By team: the domains of a backup that are sites of other owners, or why that is unknown.
pub type SitesByTeam = BTreeMap<String, anyhow::Result<BTreeSet<String>>>;

#[derive(Clone)]
pub struct DefaultApps {
    pub proxy: Proxy,
    pub running: watch::Receiver<RunningState>,
}

impl DefaultApps {
    /// Runs on the leader. Returns those of the new `hosts` that are sites which the caller must not give to `app`.
    pub async fn sites(
        &self,
        replica: &Replica,
        scope: &Scope,
        app: &AppName,
        hosts: &[String],
    ) -> anyhow::Result<BTreeSet<String>> {
        let fleet = replica.fleet();
        let is_new = |host: &&String| fleet.domains.get(host).is_none_or(|domain| domain.app != *app);
        let hosts = hosts.iter().filter(is_new).filter(|host| scope.needs_unused_name(&fleet, app, host));
        let hosts = Vec::from_iter(hosts.cloned());
        if hosts.is_empty() {
            return Ok(BTreeSet::new());
        }
        let rivals = in_place(|| rivals_of(&fleet, |other| scope.may_take_from(&fleet, app, other)));
        self.query_all(replica, &fleet, &rivals, &hosts).await
    }

    /// Like [`Self::sites`], for the domains that a restore would add. Their apps and teams need not exist yet.
    pub async fn sites_in_backup(&self, replica: &Replica, backup: &Fleet) -> SitesByTeam {
        let (fleet, mut by_team) = (&*replica.fleet(), BTreeMap::<String, Vec<String>>::new());
        in_place(|| {
            for (host, saved) in backup.domains.iter() {
                let exists = fleet.apps.contains_key(&saved.app);
                let teams = if exists { &fleet.teams } else { &backup.teams };
                if let Some(team) = teams.team_of_app(&saved.app)
                    && (!exists || fleet.domains.get(host).is_none())
                {
                    by_team.entry(team.to_owned()).or_default().push(host.to_string());
                }
            }
        });
        let mut queries = Vec::new();
        for (team, hosts) in by_team {
            let rivals = in_place(|| {
                rivals_of(fleet, |other| fleet.teams.team_of_app(&other.name) == Some(team.as_str()))
            });
            queries.push(async move {
                let mut sites = BTreeSet::new();
                for part in hosts.chunks(HOSTS_PER_QUERY) {
                    match self.query_all(replica, fleet, &rivals, part).await {
                        Ok(found) => sites.extend(found),
                        Err(error) => return (team, Err(error)),
                    }
                }
                (team, Ok(sites))
            });
        }
        join_all(queries).await.into_iter().collect()
    }

    /// Fails if no node of an app without a team responds; a team's app must not be able to block other teams in that way.
    async fn query_all(
        &self,
        replica: &Replica,
        fleet: &Fleet,
        rivals: &[&App],
        hosts: &[String],
    ) -> anyhow::Result<BTreeSet<String>> {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for rival in rivals {
            let nodes = nodes_of(fleet, &rival.spec.name);
            let is_present = |node: &NodeId| !fleet.absences.contains_key(node);
            // A node that has returned counts as absent for a while, and may be the only one that can respond.
            let tries_absent =
                !nodes.iter().any(is_present) && fleet.teams.team_of_app(&rival.spec.name).is_none();
            for node in nodes.into_iter().filter(|node| tries_absent || is_present(node)) {
                by_node.entry(node).or_default().push(rival.spec.name.clone());
            }
        }
        // An apply assigns its generation at once, and that has the index of the apply as its id.
        let index = rivals.iter().map(|rival| rival.wanted.0).max().unwrap_or_default();
        let queries = by_node.iter().map(|(node, apps)| {
            let query = timeout(QUERY_TIMEOUT, self.query(replica, *node, apps, hosts, index));
            async move { Some((*node, query.await.ok()?.ok()?)) }
        });
        let replies = BTreeMap::from_iter(join_all(queries).await.into_iter().flatten());
        let names = rivals.iter().map(|rival| &rival.spec.name);
        for name in names.filter(|name| fleet.teams.team_of_app(name).is_none()) {
            let nodes = nodes_of(fleet, name);
            ensure!(
                nodes.is_empty() || nodes.iter().any(|node| replies.contains_key(node)),
                "failed to compare the names with the certificates of an app without `hosts`: no response from {}",
                Vec::from_iter(nodes.iter().map(|node| fleet.node_name(*node))).join(", ")
            );
        }
        Ok(replies.into_values().flatten().collect())
    }

    /// Returns the `hosts` that a certificate of `apps` covers on this node, once that has loaded them as of `index`.
    pub async fn matching(
        &self,
        fleet: &Fleet,
        apps: &[AppName],
        hosts: &[String],
        index: u64,
    ) -> anyhow::Result<Vec<String>> {
        // Generations with filters are compiled in the background.
        let is_loading = |state: &RunningState, app: &AppName| {
            state.generations.range(app_range(app)).any(|((_, id), report)| {
                report.readiness == Readiness::Preparing
                    && self.proxy.generation_stats(app.as_str(), id.0).is_none()
            })
        };
        let awaited = Vec::from_iter(apps.iter().filter(|app| fleet.teams.team_of_app(app).is_none()));
        let mut running = self.running.clone();
        loop {
            let state = running.borrow_and_update().clone();
            if state.applied >= index && !awaited.iter().any(|app| is_loading(&state, app)) {
                break;
            }
            timeout(QUERY_TIMEOUT, running.changed()).await??;
        }
        let sites = in_place(|| sites_of(&self.proxy, fleet, apps.iter()));
        Ok(hosts.iter().filter(|host| is_covered(&sites, host)).cloned().collect())
    }

    async fn query(
        &self,
        replica: &Replica,
        node: NodeId,
        apps: &[AppName],
        hosts: &[String],
        index: u64,
    ) -> anyhow::Result<Vec<String>> {
        if node == replica.me() {
            return self.matching(&replica.fleet(), apps, hosts, index).await;
        }
        let (envelope, apps) = (replica.peers.envelope(node), apps.iter().map(ToString::to_string).collect());
        let request = MatchCertificatesRequest { envelope, hosts: hosts.to_vec(), apps, index };
        let mut client = PeerDomainsClient::new(replica.peers.channel(node, PeerChannel::Forwarded)?);
        Ok(client.match_certificates(request).await?.into_inner().hosts)
    }
}

/// Returns, for each app, a domain that this node's certificates would keep from being added now.
pub fn conflicts(proxy: &Proxy, fleet: &Fleet) -> Vec<(AppName, Denial)> {
    let of_teams = fleet.domains.apps().filter(|app| fleet.teams.team_of_app(app).is_some());
    let conflict = |app: &AppName| {
        let scope = Scope::default();
        let rivals = rivals_of(fleet, |other| scope.may_take_from(fleet, app, other));
        let sites = sites_of(proxy, fleet, rivals.into_iter().map(|rival| &rival.spec.name));
        let (host, _) = fleet.domains.iter().take_while(|_| !sites.is_empty()).find(|(host, domain)| {
            domain.app == *app && is_covered(&sites, host) && scope.needs_unused_name(fleet, app, host)
        })?;
        Some((app.clone(), certificate_denial(fleet, app, host)))
    };
    of_teams.filter_map(conflict).collect()
}

/// Returns the apps of other owners that have no `hosts`, and certificates that the cluster does not issue.
fn rivals_of(fleet: &Fleet, is_own: impl Fn(&AppSpec) -> bool) -> Vec<&App> {
    let is_default = |spec: &AppSpec, listen: &Listen| {
        listen.tls.is_some() && origin_of(listen).is_none() && claims(spec, listen).contains(ANY_HOST)
    };
    let is_rival = |other: &&App| {
        !other.deleted
            && fleet.specs_in_use(other).any(|spec| spec.listen.iter().any(|it| is_default(spec, it)))
            && !is_own(&other.spec)
    };
    fleet.apps.values().map(|other| &**other).filter(is_rival).collect()
}

fn nodes_of(fleet: &Fleet, app: &AppName) -> Vec<NodeId> {
    let runs = |node: &NodeId| fleet.assignments_of(*node, app).any(|(_, it)| it.desired <= Desired::Serve);
    fleet.assignments.keys().copied().filter(runs).collect()
}

fn sites_of<'a>(proxy: &Proxy, fleet: &Fleet, apps: impl Iterator<Item = &'a AppName>) -> HashSet<String> {
    let mut sites = HashSet::new();
    for app in apps {
        let patterns = proxy.catch_all_certificate_hosts(app.as_str());
        sites.extend(patterns.into_iter().filter(|pattern| is_site_of(fleet, app, pattern)));
    }
    sites
}

fn is_covered(sites: &HashSet<String>, host: &str) -> bool {
    sites.contains(host) || wildcard_of(host).is_some_and(|wildcard| sites.contains(&wildcard))
}
