//! Collects the data from which the fleet's health is computed, from this node's components.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_api::v1;
use flotilla_raft_store::Fleet;
use tokio::time::Instant;

use super::context::{ControlPlane, NodeContext};
use crate::{
    balancer::status::{Health, Status},
    certificates,
    cluster::observed::ObservedState,
    coordinator::plan::WaitStatus,
    health::{self, BalancerError, HealthInput},
    security::teams::Visibility,
};

/// How long the cached certificate list is reused while the replicated state is unchanged. It must expire, because the
/// choice of an app's certificate also depends on the current time.
const CERTIFICATES_TTL: Duration = Duration::from_secs(10);

/// Caches the certificate list with the Raft log index and time at which it was built, because building it parses every
/// certificate and app spec.
#[derive(Default)]
pub(crate) struct CertificateCache(Mutex<Option<(u64, Instant, v1::ListCertificatesReply)>>);

/// Returns the status reports that the nodes have sent to the leader; `None` unless this node is the leader and has a
/// quorum.
pub(crate) fn current_reports(control: &ControlPlane) -> Option<ObservedState> {
    // A node that has just been elected has not started to coordinate yet.
    control.replica.is_leading().then(|| {
        control.reports.observed_if_leader().unwrap_or_else(|| control.reports.observed(Duration::ZERO))
    })
}

/// Returns what the rollouts are waiting for, sorted by app; `None` unless this node is the leader and has a quorum.
pub(crate) fn current_waits(control: &ControlPlane) -> Option<Arc<Vec<WaitStatus>>> {
    control.replica.is_leading().then(|| control.coordinator.waiting.borrow().clone())
}

/// Computes the health of the fleet as far as this node knows it. If `app` is not empty, only the app with that name is
/// included.
pub(crate) fn compute(
    node: &NodeContext,
    control: &ControlPlane,
    visibility: &Visibility,
    app: &str,
) -> v1::HealthReply {
    let replica = &control.replica;
    let (fleet, observed) = (replica.fleet(), current_reports(control));
    let voters: BTreeSet<_> =
        replica.raft.metrics().borrow().membership_config.membership().voter_ids().collect();
    let waiting = current_waits(control).unwrap_or_default();
    // Members of a team have no access to balancers.
    let balancers = fleet.balancers.keys().filter(|_| observed.is_some() && visibility.team().is_none());
    let balancers: Vec<_> = balancers
        .filter_map(|name| {
            let unfit = crate::balancer::validate::check_fit(&fleet, &fleet.balancers[name]).err();
            let unfit = unfit.map(|reason| BalancerError { name: name.clone(), reason });
            unfit.or_else(|| balancer_error(name, &control.balancers.statuses.get(name)?))
        })
        .collect();
    let leader = replica.leader_status();
    health::evaluate(&HealthInput {
        fleet: &fleet,
        observed: observed.as_ref(),
        me: replica.me(),
        without_leader_for: if leader.leader.is_some() { Duration::ZERO } else { leader.since.elapsed() },
        quorum_fault: replica.quorum_fault().as_deref(),
        own_disk_problem: &replica.disk().problem,
        has_inexact_limits: !node.proxy.shared_limits().is_exact(),
        shows_files: visibility.team().is_none(),
        voters: &voters,
        now: replica.now(),
        waiting: &waiting,
        alarms: &replica.alarms(),
        balancers: &balancers,
        certificates: &control.certificate_cache.list(&fleet, visibility),
        domains: &control.domains,
        suspension: &|name| node.restrictions.suspension(name),
        includes_app: &|name| (app.is_empty() || name == app) && visibility.shows_app(&fleet, name),
    })
}

fn balancer_error(name: &str, status: &Status) -> Option<BalancerError> {
    let reason = match (status.health, status.problems.first()) {
        (Health::Unknown | Health::InSync | Health::Polling, _) | (Health::Drifting, None) => return None,
        (Health::Drifting | Health::Failing | Health::Waiting, Some(problem)) => problem,
        (Health::Failing, None) => "the last update failed",
        (Health::Waiting, None) => "no Envoy instance is connected",
    };
    Some(BalancerError { name: name.to_owned(), reason: reason.to_owned() })
}

impl CertificateCache {
    /// Returns a `ListCertificatesReply` with the TLS certificates that the API caller may see. The reply's list of
    /// host names is left empty.
    pub(crate) fn list(&self, fleet: &Fleet, visibility: &Visibility) -> v1::ListCertificatesReply {
        if fleet.certificates.is_empty() && fleet.orders.is_empty() {
            return v1::ListCertificatesReply::default();
        }
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cached =
            lock().clone().filter(|(index, at, _)| *index == fleet.index && at.elapsed() < CERTIFICATES_TTL);
        let mut listed = cached.map_or_else(
            || {
                let all = certificates::list(
                    fleet,
                    &Visibility::default(),
                    &v1::ListCertificatesRequest::default(),
                );
                let all = v1::ListCertificatesReply { hosts: Vec::new(), ..all.unwrap_or_default() };
                *lock() = Some((fleet.index, Instant::now(), all.clone()));
                all
            },
            |(_, _, listed)| listed,
        );
        visibility.filter_certificates(fleet, &mut listed);
        listed
    }
}
