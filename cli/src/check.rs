//! `flotilla check`: health checks for a fleet, and preflight checks for a machine that is to join one.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use flotilla_api::{
    state::RolloutState,
    v1::{Finding, HealthReply, ListRolloutsRequest, ListTargetsRequest, NodeSurvey, SurveyRequest, Target},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    health,
    humanize::plural,
    output::OutputArg,
    style::Style,
};

mod rules;

/// Interval at which `flotilla check --wait` repeats its diagnostic checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Check the cluster, its data plane and the machines of its nodes
///
/// Cluster: all nodes know the leader, a change can be committed, and clocks are in sync. Data plane: every assigned
/// port is open, apps are serving, and targets are reachable from every node. Machines: open file limit, disk, kernel
/// settings and certificates.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla check
  flotilla check --wait 30s -o short            in a script, after a change
  flotilla check --pre -f node.toml             on a machine that is to become a node

Exits with 1 if there is a problem; warnings alone do not count.")]
pub(crate) struct Args {
    /// Run preflight checks on this machine before starting a node here; does not query a node
    #[arg(long, conflicts_with_all = ["local", "wait"])]
    pub(crate) pre: bool,
    /// Configuration file (TOML) of the node that will run here, for --pre
    #[arg(short, long, env = "FLOTILLA_NODE_FILE", value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Check only the responding node, which does not need a leader
    #[arg(long)]
    pub(crate) local: bool,
    /// Repeat the checks until there are no problems, for at most this long
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
}

/// The observed state of a cluster, which the diagnostic checks of `flotilla check` evaluate.
#[derive(Debug, Default)]
struct FleetSnapshot {
    surveys: Vec<NodeSurvey>,
    /// The health of the fleet; empty if `flotilla check` examines only one node.
    health: HealthReply,
    targets: Vec<Target>,
    /// The apps whose newest rollout is paused.
    paused: BTreeSet<String>,
    now_ms: u64,
    /// Whether `flotilla check` queried only one node (`--local`) instead of the whole cluster.
    is_local: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Section {
    name: String,
    /// The node whose machine the checks are about.
    node: Option<String>,
    checks: Vec<Check>,
}

impl Section {
    pub(crate) fn new(name: impl Into<String>, checks: Vec<Check>) -> Self {
        Self { name: name.into(), node: None, checks }
    }

    fn of_machine(node: &str, checks: Vec<Check>) -> Self {
        Self { name: format!("machine of {node}"), node: Some(node.to_owned()), checks }
    }
}

/// The result of one diagnostic check of `flotilla check`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Check {
    pub(crate) verdict: Verdict,
    /// The error code of a diagnostic check, which can be looked up with `flotilla explain`; empty if the check passed.
    pub(crate) code: String,
    pub(crate) message: String,
    pub(crate) help: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Pass,
    Warning,
    Problem,
}

impl Check {
    pub(crate) fn pass(message: impl Into<String>) -> Self {
        Self { verdict: Verdict::Pass, code: String::new(), message: message.into(), help: String::new() }
    }

    pub(crate) fn warning(code: &str, message: impl Into<String>, help: &str) -> Self {
        Self { verdict: Verdict::Warning, ..Self::problem(code, message, help) }
    }

    pub(crate) fn problem(code: &str, message: impl Into<String>, help: &str) -> Self {
        let (code, help) = (code.to_owned(), help.to_owned());
        Self { verdict: Verdict::Problem, code, message: message.into(), help }
    }
}

impl From<&Finding> for Check {
    fn from(finding: &Finding) -> Self {
        let Finding { is_problem, code, message, help, certificate: _ } = finding;
        match is_problem {
            true => Self::problem(code, message, help),
            false => Self::warning(code, message, help),
        }
    }
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let deadline = Instant::now() + args.wait.unwrap_or_default();
    loop {
        let snapshot = fetch_snapshot(&client, args.local).await;
        let is_last = Instant::now() + POLL_INTERVAL > deadline;
        match snapshot {
            Ok(snapshot) => {
                let mut sections = rules::evaluate(&snapshot);
                for check in sections.iter_mut().flat_map(|section| &mut section.checks) {
                    check.help = globals.hint_with_context(&check.help);
                }
                if is_last || count(&sections, Verdict::Problem) == 0 {
                    return print_report(&sections, globals);
                }
            }
            Err(failure) if is_last => return Err(failure),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn fetch_snapshot(client: &Client, is_local: bool) -> Result<FleetSnapshot, Failure> {
    let request = SurveyRequest { health: true, only_here: is_local, ..SurveyRequest::default() };
    let mut stream = client.read(async |channel| fleet(channel).survey(request.clone()).await).await?;
    let mut snapshot = FleetSnapshot { is_local, ..FleetSnapshot::default() };
    while let Some(survey) = stream.message().await? {
        snapshot.surveys.push(survey);
    }
    snapshot.surveys.sort_by(|one, other| one.node.cmp(&other.node));
    if !is_local {
        snapshot.health = health::fetch(client).await?;
        let request = ListTargetsRequest::default();
        let targets = client.read(async |channel| fleet(channel).list_targets(request.clone()).await).await?;
        (snapshot.targets, snapshot.now_ms) = (targets.targets, targets.now_ms);
        let request = ListRolloutsRequest::default();
        let rollouts =
            client.read(async |channel| fleet(channel).list_rollouts(request.clone()).await).await?.rollouts;
        let paused = rollouts.into_iter().filter(|rollout| rollout.state() == RolloutState::Paused);
        snapshot.paused = paused.map(|rollout| rollout.app).collect();
    }
    Ok(snapshot)
}

/// Prints the results of the diagnostic checks, and returns a failing exit code if any check found a problem.
pub(crate) fn print_report(sections: &[Section], globals: &GlobalArgs) -> Result<Exit, Failure> {
    let is_short = globals.output_arg == OutputArg::Short;
    globals.output.emit("Check", || document(sections), |style| render(sections, style, is_short))?;
    Ok(if count(sections, Verdict::Problem) == 0 { Exit::Done } else { Exit::Failed })
}

fn count(sections: &[Section], verdict: Verdict) -> usize {
    sections.iter().flat_map(|section| &section.checks).filter(|check| check.verdict == verdict).count()
}

fn document(sections: &[Section]) -> Value {
    let check = |check: &Check| {
        let verdict = match check.verdict {
            Verdict::Pass => "ok",
            Verdict::Warning => "warning",
            Verdict::Problem => "problem",
        };
        let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
        json!({ "result": verdict, "code": non_empty(&check.code), "message": check.message, "help": non_empty(&check.help) })
    };
    let section = |section: &Section| json!({ "name": section.name, "checks": section.checks.iter().map(check).collect::<Vec<_>>() });
    json!({
        "ok": count(sections, Verdict::Problem) == 0,
        "problems": count(sections, Verdict::Problem),
        "warnings": count(sections, Verdict::Warning),
        "sections": sections.iter().map(section).collect::<Vec<_>>(),
    })
}

/// Renders the results of the diagnostic checks. With `is_short`, includes only warnings, problems and the final status
/// line, and lists a result that several machines share once.
fn render(sections: &[Section], style: Style, is_short: bool) -> String {
    let (mut text, mut listed) = (String::new(), BTreeSet::new());
    for Section { name, checks, .. } in sections {
        if !is_short {
            text += &format!("{}\n{}\n", style.bold(name), "-".repeat(name.chars().count()));
        }
        for check @ Check { verdict, code, message, help } in checks {
            if is_short && !listed.insert((code, message)) {
                continue;
            }
            let mark = match verdict {
                Verdict::Pass if is_short => continue,
                Verdict::Pass => style.green("√"),
                Verdict::Warning => style.yellow("‼"),
                Verdict::Problem => style.red("×"),
            };
            let location = if is_short { machines_with(check, sections) } else { String::new() };
            text += &format!("{mark} {location}{message}\n");
            if !help.is_empty() && !is_short {
                text += &format!("    {help} → flotilla explain {code}\n");
            }
        }
    }
    let [problems, warnings] = [Verdict::Problem, Verdict::Warning].map(|verdict| count(sections, verdict));
    let status = match (problems, warnings) {
        (0, 0) => style.green("all checks passed"),
        (0, warnings) => style.yellow(&plural(warnings, "warning")),
        (problems, 0) => style.red(&plural(problems, "problem")),
        (problems, warnings) => {
            format!("{}, {}", style.red(&plural(problems, "problem")), plural(warnings, "warning"))
        }
    };
    format!("{text}Status: {status}\n")
}

/// Returns a prefix such as `n1, n2: ` that lists the nodes reporting the diagnostic result `check`; empty if it is not
/// a host-level check.
fn machines_with(check: &Check, sections: &[Section]) -> String {
    let is_same = |other: &Check| other.code == check.code && other.message == check.message;
    let sections = sections.iter().filter(|section| section.checks.iter().any(is_same));
    let nodes: Vec<_> = sections.filter_map(|section| section.node.as_deref()).collect();
    if nodes.is_empty() { String::new() } else { format!("{}: ", nodes.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_checks_have_hints_and_short_output_shows_only_failed_checks() {
        let checks = vec![
            Check::pass("a leader is known by all 3 nodes (n2, term 7)"),
            Check::problem("W0712", "no node reaches a:1", "flotilla target list web"),
            Check::warning("W0703", "a small backlog", "sysctl"),
        ];
        let sections = [Section::new("cluster", checks)];
        assert_eq!(
            render(&sections, Style::PLAIN, false),
            "\
cluster
-------
√ a leader is known by all 3 nodes (n2, term 7)
× no node reaches a:1
    flotilla target list web → flotilla explain W0712
‼ a small backlog
    sysctl → flotilla explain W0703
Status: 1 problem, 1 warning
"
        );
        let short = "× no node reaches a:1\n‼ a small backlog\nStatus: 1 problem, 1 warning\n";
        assert_eq!(render(&sections, Style::PLAIN, true), short);
        let document = document(&sections);
        assert_eq!((&document["ok"], &document["problems"]), (&json!(false), &json!(1)));
    }

    #[test]
    fn short_output_lists_a_warning_once_with_the_nodes_that_have_it() {
        let sections = [("n1", "a small backlog"), ("n2", "few files"), ("n3", "a small backlog")].map(
            |(node, message)| Section::of_machine(node, vec![Check::warning("W0703", message, "sysctl")]),
        );
        let expected = "‼ n1, n3: a small backlog\n‼ n2: few files\nStatus: 3 warnings\n";
        assert_eq!(render(&sections, Style::PLAIN, true), expected);
    }
}
