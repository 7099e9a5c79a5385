//! Collects this node's part of a cluster-wide diagnostics report: its traffic, and the problems that it has found.

use std::collections::BTreeSet;

use flotilla_api::v1;
use flotilla_proxy::{certificate::select::Kind, metrics::LATENCY_BUCKETS};
use flotilla_raft_store::{Change, Fleet, NodeId, WallClockOffset};
use flotilla_spec::AppName;
use tokio::time::Instant;

use crate::{
    api::{context::NodeContext, convert},
    balancer::pollers::CheckFault,
    certificates,
    host::{blocking::in_place, clock},
    raft::replica::Replica,
    security::teams::Visibility,
};

pub(crate) mod dump;
mod ports;
pub(crate) mod preflight;
mod teams;

use preflight::HostInfo;

/// The names of the Prometheus counters and gauges for the traffic of apps and upstream targets.
const TRAFFIC_METRICS: [&str; 4] = [
    "flotilla_received_bytes_total",
    "flotilla_sent_bytes_total",
    "flotilla_target_load",
    "flotilla_target_requests_total",
];
/// Maximum number of failing ACME orders that a node lists in its diagnostics.
const FAILING_ORDERS_MAX: usize = 20;

/// A problem or warning found by a diagnostic check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Whether the diagnostic finding is a problem that causes harm now, rather than a warning.
    pub is_problem: bool,
    /// The code of the diagnostic finding, which can be looked up with `flotilla explain`.
    pub code: &'static str,
    pub message: String,
    /// Advice on how to resolve the diagnostic finding.
    pub help: String,
}

/// Collects the diagnostics of this node only.
pub(crate) async fn collect(
    shared: NodeContext,
    visibility: Visibility,
    request: v1::SurveyRequest,
) -> v1::NodeSurvey {
    let replica = shared.replica().ok();
    let fleet = shared.fleet().unwrap_or_default();
    let me = replica.as_ref().map(|replica| replica.me());
    let leader = replica.as_ref().and_then(|replica| replica.leader());
    let mut survey = v1::NodeSurvey {
        node: shared.config.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        leader: leader.map(|leader| fleet.node_name(leader)).unwrap_or_default(),
        term: replica.as_ref().map_or(0, |replica| replica.raft.metrics().borrow().current_term),
        connections: shared.proxy.connections(),
        ..v1::NodeSurvey::default()
    };
    if request.traffic {
        add_traffic(&shared, &mut survey);
    }
    if request.endpoints {
        survey.endpoints = convert::endpoints_to_pb(&fleet, &shared.proxy.status(), &request.app);
    }
    visibility.filter_survey(&fleet, &mut survey);
    if request.health {
        add_health(&shared, &fleet, me, &mut survey);
        survey.findings.extend(replica.iter().flat_map(|replica| replica.alarms()).map(alarm_finding));
        survey.findings.extend(replica.as_ref().and_then(|replica| disk_finding(replica.disk())));
        if visibility.team().is_some() {
            // These findings are for operators, and may name the apps and hosts of other teams.
            survey.findings.clear();
        }
        let local = in_place(|| teams::local_findings(&shared.proxy, &fleet, &visibility));
        survey.findings.extend(local.into_iter().map(convert::finding_to_pb));
        if let Some(replica) = replica.filter(|replica| replica.leader_term().is_some()) {
            // This reads every spec once for each team.
            let findings = tokio::task::spawn_blocking(move || teams::findings(&fleet, &visibility)).await;
            survey.findings.extend(findings.into_iter().flatten().map(convert::finding_to_pb));
            match measure_commit_latency(&replica).await {
                Ok(micros) => survey.agreed_us = Some(micros),
                Err(error) => survey.disagreed = error,
            }
        }
    }
    // Read the clock last, so that the caller's estimate of the clock offset is accurate.
    survey.time_ms = clock::now().0;
    survey
}

fn alarm_finding(alarm: v1::Alarm) -> v1::Finding {
    let help = "flotilla cluster alarm list".to_owned();
    convert::finding_to_pb(Finding { is_problem: true, code: "W0724", message: alarm.message, help })
}

/// Returns a diagnostic finding if the node's disk is read-only or failing. Such a disk may have free space, so the
/// checks of the host's resources do not detect it.
fn disk_finding(disk: crate::raft::disk::DiskStatus) -> Option<v1::Finding> {
    let help = "free up space, or remount the disk read-write; the node does not need a restart".to_owned();
    let finding = Finding { is_problem: true, code: "W0702", message: disk.problem, help };
    disk.is_unwritable.then(|| convert::finding_to_pb(finding))
}

fn add_traffic(shared: &NodeContext, survey: &mut v1::NodeSurvey) {
    let readings = shared.exporter.read(&TRAFFIC_METRICS);
    survey.latency_bounds = LATENCY_BUCKETS.to_vec();
    survey.apps =
        convert::app_traffic_to_pb(shared.proxy.all_generation_stats(), shared.proxy.loads(), &readings);
    survey.targets = convert::target_traffic_to_pb(&readings);
}

fn add_health(shared: &NodeContext, fleet: &Fleet, me: Option<NodeId>, survey: &mut v1::NodeSurvey) {
    let now = clock::now();
    let facts = crate::host::blocking::in_place(|| {
        HostInfo::read(&shared.config.data_dir, shared.config.free_space_min_bytes)
    });
    survey.findings.extend(preflight::check_host(&facts).into_iter().map(convert::finding_to_pb));
    for entry in shared.proxy.certificates() {
        #[allow(clippy::cast_precision_loss, reason = "seconds stay far below 2^53")]
        let valid = entry.facts.not_before as f64..entry.facts.not_after as f64;
        let Some(finding) = preflight::check_expiry(&entry.name, valid, now) else { continue };
        let finding = match entry.kind {
            Kind::Imported => finding,
            Kind::Acme | Kind::Internal => Finding {
                help: format!(
                    "it should have been renewed automatically; to see why not, run: flotilla cert inspect {}",
                    entry.name
                ),
                ..finding
            },
        };
        survey
            .findings
            .push(v1::Finding { certificate: entry.name.clone(), ..convert::finding_to_pb(finding) });
    }
    let mut failing: Vec<_> = certificates::failing_orders(fleet).collect();
    failing.sort_by_key(|order| !order.is_renewal);
    let mut findings: Vec<_> = failing.iter().take(FAILING_ORDERS_MAX).map(order_finding).collect();
    if let Some(me) = me {
        let assigned = fleet.assignments.get(&me).into_iter().flat_map(|assigned| assigned.keys());
        let apps: BTreeSet<&AppName> = assigned.map(|(app, _)| app).collect();
        findings.extend(
            apps.iter()
                .filter_map(|app| fleet.apps.get(*app))
                .flat_map(|app| warnings(fleet.current_spec(app))),
        );
        let status = shared.proxy.status_of(apps.into_iter().map(AppName::as_str));
        let open = ports::check(fleet, me, &status);
        survey.ports_open = open.count;
        findings.extend(open.missing);
    }
    if let Some(serving) = shared.serving.borrow().as_ref() {
        let faults = serving.readiness.pollers.faults(tokio::time::Instant::now());
        findings.extend(faults.into_iter().map(|fault| check_finding(fault, shared.config.balancer_delay)));
    }
    survey.findings.extend(findings.into_iter().map(convert::finding_to_pb));
}

fn check_finding(fault: CheckFault, delay: std::time::Duration) -> Finding {
    let (code, message, help) = match fault {
        CheckFault::Slow { source, interval } => (
            "W0727",
            format!(
                "{source} checks the node every {:.0} s, too slowly for a `balancer_delay` of {}",
                interval.as_secs_f64(),
                humantime::format_duration(delay)
            ),
            "if it is a load balancer, set `[traffic] balancer_delay` to its interval times its threshold, plus its timeout",
        ),
        CheckFault::UnknownParameter { source, parameter } => (
            "W0728",
            format!("{source} checks /readyz with {parameter:?}, which is ignored"),
            "correct the check: the parameters are `port`, `app` and `draining=ok`",
        ),
    };
    Finding { is_problem: false, code, message, help: help.to_owned() }
}

fn order_finding(
    &certificates::FailingOrder { host, problem, is_renewal }: &certificates::FailingOrder<'_>,
) -> Finding {
    let action = if is_renewal { "renew the" } else { "get a" };
    Finding {
        is_problem: false,
        code: "W0717",
        message: format!("failed to {action} certificate for {host}: {problem}"),
        help: format!("it is retried automatically; to retry now, run: flotilla cert renew {host}"),
    }
}

/// Returns the advice about an app's spec, and what would be wrong with it if it were applied now.
fn warnings(spec: &flotilla_spec::AppSpec) -> impl Iterator<Item = Finding> {
    let name = &spec.name;
    let advice = flotilla_spec::warnings(spec).into_iter().map(move |warning| Finding {
        is_problem: false,
        code: "W0715",
        message: format!("app {name}: {warning}"),
        help: format!("change the spec unless this is intended: flotilla app get {name}"),
    });
    advice.chain(flotilla_spec::validate(spec).into_iter().map(move |found| Finding {
        is_problem: false,
        code: "W0716",
        message: format!("app {name}: {}: {}", found.path, found.message),
        help: found.help.unwrap_or_default(),
    }))
}

/// Commits a no-op through Raft and returns the latency in microseconds. The no-op is a `TakeControl` command with an
/// outdated Raft term. It is committed to the log, but the state machine of every Flotilla version then rejects it in
/// the same way.
async fn measure_commit_latency(replica: &Replica) -> Result<u64, String> {
    let start = Instant::now();
    let change = Change::TakeControl { term: 0, node: replica.me(), day_offset: WallClockOffset::default() };
    match replica.propose(None, change).await {
        // The state machine rejects the command, but it has been committed.
        Ok(_) => Ok(u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX)),
        Err(error) => Err(error.to_string()),
    }
}
