//! The rules of `flotilla check`: evaluates the health of a fleet from its nodes' diagnostics. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::{
    health::{ProblemKind, Severity},
    state::{AppHealthState, HealthSource, NodeHealthState, SubjectType, TargetState},
    v1::{Finding, HealthProblem, NodeSurvey, Target, TargetSetting},
};

use super::{Check, FleetSnapshot, Section};
use crate::humanize::{age, plural, printable};

/// Maximum clock skew between two nodes that `flotilla check` tolerates, in milliseconds. With more skew, the nodes'
/// logs and events appear out of order.
const CLOCK_SKEW_MAX_MS: u64 = 1_000;
/// Number of days that a target may stay drained before `flotilla check` warns about it.
const DRAINED_WARNING_DAYS: u64 = 1;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Diagnostic code for a closed app port. The `flotilla check` report lists it in its data plane section rather than in
/// the section of an individual machine.
const PORT_CLOSED: &str = "W0711";
const CERTIFICATE_EXPIRY: &str = "W0706";
/// The codes of the `flotilla check` diagnostics that concern app specs, ACME orders and teams, and so are the same on
/// every node.
const FLEET_WIDE: [&str; 5] = ["W0715", "W0716", "W0717", "W0740", "W0741"];

pub(super) fn evaluate(snapshot: &FleetSnapshot) -> Vec<Section> {
    let mut sections = vec![
        Section::new("cluster", check_cluster(snapshot)),
        Section::new("data plane", check_data_plane(snapshot)),
    ];
    for survey in snapshot.surveys.iter().filter(|survey| survey.silent.is_empty()) {
        let machine_findings = survey
            .findings
            .iter()
            .filter(|finding| finding.code != PORT_CLOSED && !FLEET_WIDE.contains(&finding.code.as_str()))
            .filter(|finding| !is_reported_for_fleet(finding, &snapshot.health.problems));
        let mut checks: Vec<Check> = machine_findings.map(Check::from).collect();
        if checks.is_empty() {
            checks.push(Check::pass("open file limit, disk, kernel settings and certificates are OK"));
        }
        sections.push(Section::of_machine(&survey.node, checks));
    }
    sections
}

/// Whether a node's diagnostic finding is the expiry of a certificate that is already listed as a fleet-wide problem,
/// so that it is reported only once.
fn is_reported_for_fleet(finding: &Finding, problems: &[HealthProblem]) -> bool {
    let is_same = |problem: &HealthProblem| {
        problem.subject_type() == SubjectType::Certificate && problem.subject == finding.certificate
    };
    !finding.certificate.is_empty() && problems.iter().any(is_same)
}

fn check_cluster(snapshot: &FleetSnapshot) -> Vec<Check> {
    let mut checks: Vec<Check> = snapshot.health.problems.iter().filter_map(check_node_problem).collect();
    let is_known_to_be_off = |survey: &&NodeSurvey| {
        let node = snapshot.health.nodes.iter().find(|node| node.name == survey.node);
        node.is_some_and(|node| {
            matches!(
                node.state(),
                Some(NodeHealthState::Down | NodeHealthState::Stopped | NodeHealthState::Drained)
            )
        })
    };
    checks.extend(
        snapshot.surveys.iter().filter(|survey| !is_known_to_be_off(survey)).filter_map(check_responded),
    );
    let responses: Vec<&NodeSurvey> =
        snapshot.surveys.iter().filter(|survey| survey.silent.is_empty()).collect();
    checks.push(check_leader(&responses));
    if !snapshot.is_local {
        checks.push(check_commit(&responses));
        checks.push(check_clocks(&responses));
    }
    let versions: BTreeSet<&str> = snapshot
        .surveys
        .iter()
        .map(|survey| survey.version.as_str())
        .filter(|version| !version.is_empty())
        .collect();
    if versions.len() > 1 {
        let versions = versions.into_iter().collect::<Vec<_>>().join(" and ");
        let message =
            format!("nodes run versions {versions}: new features are unavailable until all are upgraded");
        checks.push(Check::warning("W0723", message, "finish the upgrade: flotilla node list"));
    }
    checks
}

/// Reports a node that returned no diagnostics.
fn check_responded(survey: &NodeSurvey) -> Option<Check> {
    let message = format!("no diagnostics from {}: {}", survey.node, survey.silent);
    (!survey.silent.is_empty()).then(|| Check::problem("W0720", message, "flotilla node list"))
}

fn check_leader(responses: &[&NodeSurvey]) -> Check {
    let known: BTreeSet<&str> = responses.iter().map(|survey| survey.leader.as_str()).collect();
    let help = "flotilla cluster status";
    match known.into_iter().collect::<Vec<_>>()[..] {
        [] => Check::problem("W0721", "no node reports a leader", help),
        [""] => Check::problem("W0721", "no node knows a leader, so nothing can be changed", help),
        [name] => {
            let term = responses.iter().map(|survey| survey.term).max().unwrap_or(0);
            let nodes = match responses.len() {
                1 => "1 node".to_owned(),
                count => format!("all {count} nodes"),
            };
            Check::pass(format!("a leader is known by {nodes} ({name}, term {term})"))
        }
        [..] => {
            let views = responses.iter().map(|survey| match survey.leader.as_str() {
                "" => format!("{} knows none", survey.node),
                leader => format!("{} follows {leader}", survey.node),
            });
            let views = views.collect::<Vec<_>>().join(", ");
            Check::problem("W0721", format!("nodes disagree on the leader: {views}"), help)
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "one decimal is shown")]
fn check_commit(responses: &[&NodeSurvey]) -> Check {
    let commit_us = responses.iter().find_map(|survey| survey.agreed_us);
    if let Some(micros) = commit_us {
        return Check::pass(format!("the cluster commits a change in {:.1} ms", micros as f64 / 1000.0));
    }
    let reason = responses.iter().map(|survey| survey.disagreed.as_str()).find(|reason| !reason.is_empty());
    let message =
        format!("the cluster failed to commit a change: {}", reason.unwrap_or("no leader responds"));
    Check::problem("W0721", message, "flotilla cluster status")
}

fn check_clocks(responses: &[&NodeSurvey]) -> Check {
    let ahead = || responses.iter().map(|survey| (survey.clock_ahead_ms, &survey.node));
    let (Some((least, slowest)), Some((most, fastest))) = (ahead().min(), ahead().max()) else {
        return Check::problem("W0722", "no node reports its time", "flotilla node list");
    };
    let error = responses.iter().map(|survey| survey.clock_error_ms).max().unwrap_or(0);
    let skew = most.abs_diff(least);
    if skew <= CLOCK_SKEW_MAX_MS + error {
        return Check::pass(format!("clocks agree within {} ms", skew.max(error).max(1)));
    }
    let message = format!("the clock of {fastest} is {} ahead of that of {slowest}", age(skew));
    Check::warning("W0722", message, "synchronize the clocks with an NTP service such as chrony")
}

fn check_data_plane(snapshot: &FleetSnapshot) -> Vec<Check> {
    let findings = snapshot.surveys.iter().flat_map(|survey| {
        survey.findings.iter().filter(|finding| finding.code == PORT_CLOSED).map(|finding| {
            let check = Check::from(finding);
            Check { message: format!("{}: {}", survey.node, check.message), ..check }
        })
    });
    let mut checks: Vec<Check> = findings.collect();
    if checks.is_empty() {
        let ports = snapshot.surveys.iter().map(|survey| survey.ports_open as usize).sum();
        checks.push(Check::pass(format!("{} open, all that the apps need", plural(ports, "port"))));
    }
    let specs = snapshot.surveys.iter().flat_map(|survey| &survey.findings);
    let fleet_findings: BTreeMap<&str, &Finding> = specs
        .filter(|finding| FLEET_WIDE.contains(&finding.code.as_str()))
        .map(|finding| (finding.message.as_str(), finding))
        .collect();
    checks.extend(fleet_findings.into_values().map(Check::from));
    if snapshot.is_local {
        return checks;
    }
    if snapshot.health.source() == HealthSource::Local {
        let message = "the health of apps and targets is unknown without a leader";
        checks.push(Check::warning("W0721", message, "flotilla cluster status"));
        return checks;
    }
    let problems: Vec<Check> = snapshot
        .health
        .problems
        .iter()
        .filter_map(|problem| check_traffic_problem(problem, &snapshot.paused))
        .collect();
    let has = |code| problems.iter().any(|check| check.code == code);
    let apps = &snapshot.health.apps;
    if !has("W0713")
        && apps
            .iter()
            .all(|app| !matches!(app.state(), Some(AppHealthState::Down | AppHealthState::Degraded)))
    {
        checks.push(Check::pass(format!("{} in the desired state", plural(apps.len(), "app"))));
    }
    if !has("W0712")
        && snapshot
            .targets
            .iter()
            .all(|target| !matches!(target.state(), Some(TargetState::Down | TargetState::PartlyUp)))
    {
        let is_partial = snapshot.targets.iter().any(|target| !target.unknown_nodes.is_empty());
        let nodes = if is_partial { "that reports" } else { "that needs them" };
        let count = plural(snapshot.targets.len(), "target");
        checks.push(Check::pass(format!("{count} reachable from every node {nodes}")));
    }
    checks.extend(problems);
    checks.extend(snapshot.targets.iter().filter_map(|target| check_drained(target, snapshot.now_ms)));
    checks
}

/// Converts a health problem of a node or of the quorum to a result of `flotilla check`. Alarms and disk problems are
/// skipped, because each node's diagnostics report them.
fn check_node_problem(problem: &HealthProblem) -> Option<Check> {
    let message = printable(&problem.message);
    match problem.kind()? {
        ProblemKind::NodeDown | ProblemKind::NodeStopped | ProblemKind::NodeUnreachable => {
            Some(Check::problem("W0720", message, &problem.hint))
        }
        ProblemKind::NodeOverloaded => Some(Check::problem("W0725", message, &problem.hint)),
        ProblemKind::NodePanicked => Some(Check::warning("W0726", message, &problem.hint)),
        ProblemKind::NodeFault | ProblemKind::DrainStuck => {
            Some(Check::warning("W0729", message, &problem.hint))
        }
        ProblemKind::QuorumAtRisk => Some(Check::warning("W0721", message, &problem.hint)),
        _ => None,
    }
}

/// Converts a health problem of apps, targets, certificates or external load balancers to a result of `flotilla check`.
fn check_traffic_problem(problem: &HealthProblem, paused: &BTreeSet<String>) -> Option<Check> {
    let severity = problem.known_severity();
    let is_critical = severity == Severity::Critical;
    let (code, fails) = match problem.kind()? {
        ProblemKind::TargetDown | ProblemKind::NodeConnectivity => ("W0712", true),
        ProblemKind::DiscoveryError => ("W0712", false),
        ProblemKind::AppDown | ProblemKind::AppDegraded | ProblemKind::FailoverSplit => ("W0713", true),
        ProblemKind::RolloutFailed | ProblemKind::RolloutStuck | ProblemKind::MoveStuck => {
            ("W0713", is_critical)
        }
        // A rollout that only waits to be promoted has the same kind.
        ProblemKind::RolloutPaused if problem.apps.iter().any(|app| paused.contains(app)) => ("W0713", false),
        ProblemKind::CertificateExpired | ProblemKind::CertificateExpiring => {
            (CERTIFICATE_EXPIRY, is_critical)
        }
        // The findings of the nodes report a failed order until the certificate is about to expire.
        ProblemKind::CertificateError if is_critical => (CERTIFICATE_EXPIRY, true),
        ProblemKind::BalancerError => ("W0718", false),
        _ => return None,
    };
    let (message, help) = (printable(&problem.message), printable(&problem.hint));
    Some(if fails { Check::problem(code, message, &help) } else { Check::warning(code, message, &help) })
}

fn check_drained(target: &Target, now_ms: u64) -> Option<Check> {
    let (name, app) = (printable(&target.target), &target.app);
    let TargetSetting { drained_ms, .. } = target.setting.as_ref()?;
    let for_ms = now_ms.saturating_sub((*drained_ms)?);
    let message = format!("target {name} of {app} has been drained for {}", age(for_ms));
    let help = format!("when it is repaired: flotilla target undrain {app} {name}");
    (for_ms >= DRAINED_WARNING_DAYS * DAY_MS).then(|| Check::warning("W0714", message, &help))
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::NodeHealth;

    use super::*;

    fn survey(node: &str) -> NodeSurvey {
        NodeSurvey {
            node: node.to_owned(),
            version: "0.2.0".to_owned(),
            leader: "n1".to_owned(),
            term: 7,
            agreed_us: (node == "n1").then_some(2_100),
            ports_open: 2,
            ..NodeSurvey::default()
        }
    }

    #[track_caller]
    fn check(snapshot: &FleetSnapshot, expected: &[(&str, &str)]) {
        let sections = evaluate(snapshot);
        let checks = sections.iter().flat_map(|section| &section.checks);
        let found: Vec<_> = checks.filter(|check| !check.code.is_empty()).collect();
        assert_eq!(found.len(), expected.len(), "{found:#?}");
        for (check, (code, text)) in found.iter().zip(expected) {
            assert!(check.code == *code && check.message.contains(text), "{text}: {check:?}");
        }
    }

    #[test]
    fn a_healthy_fleet_passes_all_checks_and_each_problem_is_reported() {
        let healthy =
            || FleetSnapshot { surveys: ["n1", "n2", "n3"].map(survey).into(), ..FleetSnapshot::default() };
        check(&healthy(), &[]);
        let with = |change: fn(&mut FleetSnapshot)| {
            let mut snapshot = healthy();
            change(&mut snapshot);
            snapshot
        };
        check(&with(|snapshot| snapshot.surveys[1].leader = "n3".into()), &[("W0721", "n2 follows n3")]);
        check(
            &with(|snapshot| {
                snapshot.surveys.iter_mut().for_each(|one| (one.leader, one.agreed_us) = ("".into(), None))
            }),
            &[("W0721", "no node knows a leader"), ("W0721", "failed to commit a change")],
        );
        check(
            &with(|snapshot| snapshot.surveys[2].clock_ahead_ms = -90_000),
            &[("W0722", "1m30s ahead of that of n3")],
        );
        // With a round trip of two seconds, the measured offset does not prove any skew.
        check(
            &with(|snapshot| {
                (snapshot.surveys[2].clock_ahead_ms, snapshot.surveys[2].clock_error_ms) = (1_500, 1_000)
            }),
            &[],
        );
        let silent = |snapshot: &mut FleetSnapshot| {
            snapshot.surveys[2] = NodeSurvey {
                node: "n3".into(),
                silent: "it does not answer".into(),
                ..NodeSurvey::default()
            };
        };
        check(&with(silent), &[("W0720", "no diagnostics from n3: it does not answer")]);
        let mut down = with(silent);
        down.health.nodes =
            vec![NodeHealth { name: "n3".into(), state: "drained".into(), ..NodeHealth::default() }];
        check(&down, &[]);
        down.health.nodes[0].state = "down".into();
        down.health.problems =
            vec![HealthProblem::new(ProblemKind::NodeDown, Severity::Warning, "n3", "n3 is down".into())];
        check(&down, &[("W0720", "n3 is down")]);
        check(
            &with(|snapshot| snapshot.surveys[2].version = "0.1.0".into()),
            &[("W0723", "versions 0.1.0 and 0.2.0")],
        );
        let closed = |snapshot: &mut FleetSnapshot| {
            let message = "port 80 of app web is not open".into();
            snapshot.surveys[1].findings =
                vec![Finding { is_problem: true, code: "W0711".into(), message, ..Finding::default() }];
        };
        check(&with(closed), &[("W0711", "n2: port 80")]);
        let dangerous = |snapshot: &mut FleetSnapshot| {
            let finding = Finding {
                is_problem: false,
                code: "W0715".into(),
                message: "app web: `upstream.tls` believes any certificate".into(),
                ..Finding::default()
            };
            snapshot.surveys.iter_mut().for_each(|survey| survey.findings = vec![finding.clone()]);
        };
        check(&with(dangerous), &[("W0715", "app web")]);
        let targets = |snapshot: &mut FleetSnapshot| {
            let message = "a:1 is down on node n2".into();
            snapshot.health.problems =
                vec![HealthProblem::new(ProblemKind::TargetDown, Severity::Warning, "a:1", message)];
            let setting = TargetSetting { drained_ms: Some(0), ..TargetSetting::default() };
            let target = Target { app: "web".into(), target: "a:1".into(), ..Target::default() };
            snapshot.targets = vec![
                Target { state: "partly up".into(), ..target.clone() },
                Target { state: "drained".into(), setting: Some(setting), ..target },
            ];
            snapshot.now_ms = 3 * DAY_MS;
        };
        check(&with(targets), &[("W0712", "down on node n2"), ("W0714", "drained for 3d")]);
    }

    #[test]
    fn only_the_expiry_of_the_same_certificate_is_a_duplicate() {
        let problems =
            [HealthProblem::new(ProblemKind::CertificateExpiring, Severity::Warning, "shop", String::new())];
        let is_duplicate = |name: &str| {
            is_reported_for_fleet(&Finding { certificate: name.into(), ..Finding::default() }, &problems)
        };
        assert_eq!(["shop", "blog", ""].map(is_duplicate), [true, false, false]);
    }
}
