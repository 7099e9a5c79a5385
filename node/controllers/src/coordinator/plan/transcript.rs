//! Transcript tests for rollouts, in `testdata/rollout/*.txt`: input commands, and below `----` the planner's output.
//! Read these first. `UPDATE=1` rewrites the expected output; review the diff.
//!
//! ```text
//! nodes N..                 initial members, all reporting; the first one is the leader
//! join N..                  adds members
//! apply APP listen=P.. ..   settings of [app.rollout] and [app.placement] as key=value; hosts=H,.. of an HTTP port;
//!                           failover=TARGET puts that first in a failover pool;
//!                           APP .. & APP .. are one change
//! rollback APP | delete APP
//! obey [N..]                these nodes, or all that are up, apply their assignments and report
//! report N APP/new READINESS [pins=N] [digest=other] [targets=down] [probe=failing] [: detail]
//!                           a report on the wanted generation; APP/old: on the stable one; APP/candidate
//! traffic N APP/new requests=N [errors=N] [unreached=N] [resets=N] [accepted=N] [rejected=N] [slow=N]
//!                           adds to that generation's counters on the node
//! rate N APP COUNT          the app's requests per second on the node
//! steer APP pause|resume|promote|promote-in-full|abort [VERSION]
//! down N.. | up N..         stops reporting, and is lost after 24h; reports again
//! node N AVAILABILITY
//! version N VERSION         the node now runs this version
//! rack N NAME               the node now has this label, which an app requires with rack=NAME
//! drain N deadline=T quiet=T [leaves]   begins a drain of the node
//! load N connections=N quiet=T          load of the node; quiet grows with time
//! leader N                  elects a new leader, which has received no reports yet
//! tick [TIME] [lost]        time passes, then plan and apply until nothing is left to do; or the
//!                           commands of one plan are lost with the leader that made it
//! asked APP                 prints each node's assignments; * marks the generation that takes the traffic
//! events APP
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::GenerationStats;
use flotilla_raft_store::{
    ApplyApp, Availability, Change, GenerationId, Member, NodeId, Reply, RolloutAction, Step, Transition,
};
use flotilla_spec::AppName;

use super::plan;
use crate::{
    cluster::observed::{
        AppLoad, GenerationReport, Generations, NodeLoad, ObservedNode, ObservedState, ProbeKind,
        ProbeReport, ProbeState, Readiness,
    },
    coordinator::{placement, traffic_window::BakeWindows},
    pace::gated_generations,
    testing::{TestLog, app, expected_report, member, report, spec},
};

const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of consecutive planning rounds that may produce commands in a test. More than that means that the
/// rollout planner is looping.
const ROUNDS_MAX: usize = 20;

struct Scenario {
    log: TestLog,
    leader_for: Duration,
    windows: BakeWindows,
    nodes: BTreeMap<NodeId, Node>,
}

struct Node {
    up: bool,
    /// Whether the current leader has received a periodic status report from the simulated node.
    has_reported: bool,
    live_for: Duration,
    silent_for: Duration,
    applied_index: u64,
    connections: u64,
    quiet_for: Duration,
    generations: Generations,
    stats: BTreeMap<(AppName, GenerationId), GenerationStats>,
    loads: BTreeMap<AppName, AppLoad>,
}

impl Scenario {
    fn run(&mut self, line: &str, out: &mut String) {
        let (line, detail) = line.split_once(": ").unwrap_or((line, ""));
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            ["nodes", names @ ..] => {
                self.log = TestLog::new();
                self.add(NodeId(1));
                self.join(&names[1..]);
                self.log.take_control(NodeId(1));
            }
            ["join", names @ ..] => self.join(names),
            ["apply", apps @ ..] => {
                let apps = apps.split(|action| *action == "&").map(|app| self.parse_app(app[0], &app[1..]));
                let apps = apps.collect();
                self.change(Change::ApplyApps { apps }, out);
            }
            ["rollback", name] => {
                let placed = self.log.fleet.members.keys().copied().collect();
                let change = Change::Rollback { app: app(name), to: None, if_version: None, placed };
                self.change(change, out);
            }
            ["delete", name] => self.change(Change::DeleteApp { app: app(name), if_version: None }, out),
            ["obey", names @ ..] => self.apply_assignments(names),
            ["report", name, generation, readiness, settings @ ..] => {
                self.report(name, generation, readiness, settings, detail);
            }
            ["traffic", name, generation, settings @ ..] => self.traffic(name, generation, settings),
            ["rate", name, of, count] => {
                let (id, load) = (
                    self.node(name),
                    AppLoad { connections: 0, requests_per_second: count.parse().unwrap() },
                );
                self.nodes.get_mut(&id).unwrap().loads.insert(app(of), load);
            }
            ["steer", name, action, version @ ..] => {
                let steer = match *action {
                    "pause" => RolloutAction::Pause,
                    "resume" => RolloutAction::Resume,
                    "promote" => RolloutAction::Promote { full: false },
                    "promote-in-full" => RolloutAction::Promote { full: true },
                    "abort" => RolloutAction::Abort,
                    other => panic!("unknown rollout action: {other}"),
                };
                let if_version = version.first().map(|number| number.parse().unwrap());
                self.change(Change::Steer { app: app(name), if_version, steer }, out);
            }
            ["down", names @ ..] => self.set_up(names, false),
            ["up", names @ ..] => self.set_up(names, true),
            ["node", name, availability] => {
                let availability = match *availability {
                    "active" => Availability::Active,
                    "cordoned" => Availability::Cordoned,
                    "draining" => Availability::Draining,
                    "left" => Availability::Left,
                    other => panic!("unknown availability: {other}"),
                };
                self.change(Change::SetAvailability { node: self.node(name), availability }, out);
            }
            ["rack", name, rack] => {
                let member =
                    Member { labels: [("rack".to_owned(), (*rack).to_owned())].into(), ..member(name) };
                self.change(Change::UpdateMember { node: self.node(name), member }, out);
            }
            ["drain", name, terms @ ..] => {
                let node = self.node(name);
                let time = |key: &str| {
                    let value = terms.iter().find_map(|term| term.strip_prefix(key));
                    humantime::parse_duration(value.unwrap()).unwrap()
                };
                let (deadline, quiet) = (time("deadline="), time("quiet="));
                let leaves = terms.contains(&"leaves");
                self.change(Change::DrainNode { node, deadline, quiet, leaves, cut: false }, out);
            }
            ["load", name, terms @ ..] => {
                let id = self.node(name);
                let node = self.nodes.get_mut(&id).unwrap();
                for term in terms {
                    match term.split_once('=').unwrap() {
                        ("connections", count) => node.connections = count.parse().unwrap(),
                        ("quiet", time) => node.quiet_for = humantime::parse_duration(time).unwrap(),
                        (other, _) => panic!("unknown load setting: {other}"),
                    }
                }
            }
            ["leader", name] => {
                self.log.take_control(self.node(name));
                self.leader_for = Duration::ZERO;
                self.windows = BakeWindows::default();
                self.nodes
                    .values_mut()
                    .for_each(|node| (node.has_reported, node.live_for) = (false, Duration::ZERO));
            }
            ["tick", rest @ ..] => self.tick(rest, out),
            ["asked", name] => self.print_assignments(&app(name), out),
            ["events", name] => {
                let name = app(name);
                let events = self.log.fleet.events.iter().filter(|event| event.app.as_ref() == Some(&name));
                events.for_each(|event| writeln!(out, "{}", event.message).unwrap());
            }
            _ => panic!("unknown command `{line}`"),
        }
    }

    fn node(&self, name: &str) -> NodeId {
        let named = self.log.fleet.members.iter().find(|(_, member)| member.name == name);
        *named.unwrap_or_else(|| panic!("there is no node {name}")).0
    }

    fn add(&mut self, node: NodeId) {
        let applied_index = self.log.fleet.index;
        let state = Node {
            up: true,
            has_reported: true,
            live_for: Duration::ZERO,
            silent_for: Duration::ZERO,
            applied_index,
            connections: 0,
            quiet_for: Duration::ZERO,
            generations: Generations::new(),
            stats: BTreeMap::new(),
            loads: BTreeMap::new(),
        };
        self.nodes.insert(node, state);
    }

    fn join(&mut self, names: &[&str]) {
        for name in names {
            let Reply::Member { node } = self.log.apply(Change::AddMember { member: member(name) }).unwrap()
            else {
                panic!("expected a `Member` reply")
            };
            self.add(node);
        }
    }

    fn parse_app(&self, name: &str, settings: &[&str]) -> ApplyApp {
        let (mut listen, mut failover) = (String::new(), None);
        let (mut rollout, mut placement) = (Vec::new(), Vec::new());
        for setting in settings {
            let (key, value) = setting.split_once('=').unwrap();
            let is_word =
                value.starts_with(|c: char| c.is_ascii_lowercase()) && !["true", "false"].contains(&value);
            let quoted =
                if is_word || value.ends_with(['s', 'm', '%']) { format!("{value:?}") } else { value.into() };
            match key {
                "listen" => listen = value.to_owned(),
                "hosts" => {
                    let hosts: Vec<&str> = value.split(',').collect();
                    listen = format!(r#"{{"port":{listen},"protocol":"http","hosts":{hosts:?}}}"#);
                }
                "failover" => failover = Some(value),
                "replicas" => placement.push(format!("{key:?}:{quoted}")),
                "rack" => placement.push(format!(r#""require":{{"rack":{quoted}}}"#)),
                _ => rollout.push(format!("{key:?}:{quoted}")),
            }
        }
        let (rollout, placement) = (rollout.join(","), placement.join(","));
        let balance = if failover.is_some() { r#","balance":"failover""# } else { "" };
        let mut spec =
            spec(name, &listen, &format!(r#","rollout":{{{rollout}}},"placement":{{{placement}}}{balance}"#));
        spec.targets.splice(..0, failover.map(|first| flotilla_spec::Target::new(first, 100)));
        let fleet = &self.log.fleet;
        let current = placement::nodes_of(fleet, &spec.name);
        let live = self.nodes.iter().filter(|(_, node)| node.up).map(|(id, _)| *id).collect();
        let placed = placement::place(fleet, &spec, &current, &live);
        ApplyApp { spec, if_version: None, placed }
    }

    /// Returns the app's name as a prefix for the output lines of a rollout planner test, if the test has several apps.
    fn app_prefix(&self, app: &AppName) -> String {
        if self.log.fleet.apps.len() > 1 { format!("{app}: ") } else { String::new() }
    }

    fn change(&mut self, change: Change, out: &mut String) {
        match self.log.apply(change) {
            Ok(Reply::Apps { apps }) => {
                for changed in apps {
                    let (outcome, version) =
                        (format!("{:?}", changed.outcome).to_lowercase(), changed.version);
                    let prefix = self.app_prefix(&changed.app);
                    writeln!(out, "{prefix}{outcome}: version {version}, generation {}", changed.generation)
                        .unwrap();
                }
            }
            Ok(Reply::Done | Reply::Member { .. }) => {}
            Err(rejection) => writeln!(out, "{rejection}").unwrap(),
        }
    }

    fn apply_assignments(&mut self, names: &[&str]) {
        let named: BTreeSet<NodeId> = names.iter().map(|name| self.node(name)).collect();
        for (id, node) in self.nodes.iter_mut().filter(|(id, _)| named.is_empty() || named.contains(id)) {
            if !node.up {
                continue;
            }
            let assignment = self.log.fleet.assignments.get(id).into_iter().flatten();
            let reports = assignment.filter_map(|(key, assignment)| {
                Some((key.clone(), Arc::new(expected_report(&self.log.fleet, *id, key, assignment)?)))
            });
            node.generations = reports.collect();
            node.applied_index = self.log.fleet.index;
        }
    }

    fn report(&mut self, name: &str, generation: &str, readiness: &str, settings: &[&str], detail: &str) {
        let id = self.node(name);
        let fleet = &self.log.fleet;
        let key = self.key(generation);
        let node = self.nodes.get_mut(&id).unwrap();
        node.applied_index = fleet.index;
        let readiness = match readiness {
            "preparing" => Readiness::Preparing,
            "ready" => Readiness::Ready,
            "serving" => Readiness::Serving,
            "draining" => Readiness::Draining,
            "rejected" => Readiness::Rejected,
            "gone" => return drop(node.generations.remove(&key)),
            other => panic!("unknown readiness: {other}"),
        };
        let mut report =
            GenerationReport { obstacle: crate::testing::obstacle(detail), ..report(fleet, &key, readiness) };
        for setting in settings {
            match setting.split_once('=') {
                Some(("pins", pins)) => report.in_use = pins.parse().unwrap(),
                Some(("targets", "down")) => report.can_respond = false,
                Some(("probe", "failing")) => report.probes.push(ProbeReport {
                    name: "live".to_owned(),
                    kind: ProbeKind::Liveness,
                    state: ProbeState::Failing,
                    error: Some(detail.to_owned()),
                }),
                Some(("digest", _)) => report.digest = [0; 32],
                _ => panic!("unknown setting `{setting}`"),
            }
        }
        node.generations.insert(key, Arc::new(report));
    }

    /// Adds simulated traffic to the counters of a config generation on a test node.
    fn traffic(&mut self, name: &str, generation: &str, settings: &[&str]) {
        let (id, key) = (self.node(name), self.key(generation));
        let stats = self.nodes.get_mut(&id).unwrap().stats.entry(key).or_default();
        for setting in settings {
            let (what, count) = setting.split_once('=').unwrap();
            let count: u64 = count.parse().unwrap();
            match what {
                "requests" => {
                    stats.requests += count;
                    stats.latency[0] += count;
                }
                "errors" => stats.errors += count,
                "unreached" => stats.unreached += count,
                "resets" => stats.resets += count,
                "accepted" => stats.accepted += count,
                "rejected" => stats.rejected += count,
                "slow" => {
                    stats.latency[0] -= count;
                    stats.latency[12] += count;
                }
                _ => panic!("unknown setting `{setting}`"),
            }
        }
    }

    /// Looks up a config generation by the name that rollout test scripts use for it: `web/new` is the desired
    /// generation of the app `web`, and `web/old` is the one that its rollout started from, or else the preceding
    /// generation.
    fn key(&self, generation: &str) -> (AppName, GenerationId) {
        let (name, generation) = generation.split_once('/').unwrap();
        let fleet = &self.log.fleet;
        let wanted = fleet.apps[&app(name)].wanted;
        let of_app = fleet.generations_of(&app(name)).map(|(generation, _)| generation);
        let before = of_app.filter(|generation| *generation < wanted).max();
        let from = fleet.newest_rollout(&app(name)).and_then(|(_, rollout)| rollout.from);
        let id = match generation {
            "new" => wanted,
            "candidate" => fleet.candidate(&app(name)).unwrap().0,
            _ => from.or(before).unwrap(),
        };
        (app(name), id)
    }

    fn set_up(&mut self, names: &[&str], up: bool) {
        for name in names {
            let id = self.node(name);
            let node = self.nodes.get_mut(&id).unwrap();
            (node.up, node.live_for) = (up, Duration::ZERO);
            // Age the last report, so that the node counts as down immediately.
            node.silent_for = if up { Duration::ZERO } else { REPORT_TIMEOUT + Duration::from_millis(1) };
        }
    }

    fn observed(&mut self) -> ObservedState {
        let reporting = self.nodes.iter().filter(|(_, node)| node.has_reported);
        let reports = reporting.map(|(id, node)| {
            let age = node.silent_for;
            let (live_for, applied_index, generations) =
                (node.live_for, node.applied_index, node.generations.clone());
            let load = Arc::new(NodeLoad {
                quiet_for: node.quiet_for,
                apps: node.loads.clone(),
                ..NodeLoad::default()
            });
            let connections = node.connections;
            // A node reports both versions of a gated rollout from its start.
            let mut stats = node.stats.clone();
            for name in self.log.fleet.apps.keys() {
                for generation in gated_generations(&self.log.fleet, name).into_iter().flatten() {
                    stats.entry((name.clone(), generation)).or_default();
                }
            }
            (
                *id,
                ObservedNode {
                    age,
                    live_for,
                    applied_index,
                    connections,
                    load,
                    generations,
                    stats,
                    ..ObservedNode::default()
                },
            )
        });
        let reports = reports.collect();
        ObservedState {
            windows: self.windows.update(&self.log.fleet, self.log.fleet.apps.keys(), &reports, self.log.now),
            reports,
            leader_for: self.leader_for,
            report_timeout: REPORT_TIMEOUT,
            election_time: Duration::from_secs(15),
            lost_after: Some(Duration::from_hours(24)),
            ..ObservedState::default()
        }
    }

    fn tick(&mut self, rest: &[&str], out: &mut String) {
        let lost = rest.contains(&"lost");
        let time = rest.iter().find(|word| **word != "lost");
        let time = time.map_or(Duration::ZERO, |time| humantime::parse_duration(time).unwrap());
        self.log.advance_time(time);
        self.leader_for += time;
        for node in self.nodes.values_mut() {
            node.live_for += time;
            node.quiet_for += time;
            if node.up {
                node.has_reported |= self.leader_for >= Duration::from_millis(500);
            } else {
                node.silent_for += time;
            }
        }
        for _ in 0..ROUNDS_MAX {
            let observed = self.observed();
            let planned = plan(&self.log.fleet, &observed, self.log.now);
            assert_eq!(planned, plan(&self.log.fleet, &observed, self.log.now), "plan is not deterministic");
            for command in &planned.commands {
                let prefix = command.app().map_or(String::new(), |app| self.app_prefix(app));
                writeln!(
                    out,
                    "{}{prefix}{}",
                    if lost { "lost: " } else { "" },
                    self.format_transition(command)
                )
                .unwrap();
            }
            if lost {
                return;
            }
            if planned.commands.is_empty() {
                for (node, reason) in &planned.drains {
                    writeln!(out, "{} drains: {}", self.log.fleet.node_name(*node), reason.join("; "))
                        .unwrap();
                }
                for waiting in &planned.waiting {
                    let prefix = self.app_prefix(waiting.app());
                    writeln!(out, "{prefix}waiting: {}", waiting.display(&self.log.fleet)).unwrap();
                }
                return;
            }
            let term = self.log.fleet.cluster.controller.term;
            for transition in planned.commands {
                let change = Change::Coordinate { term, transition };
                self.log.apply(change.clone()).unwrap();
                assert!(self.log.apply(change).is_err(), "a repeated command was not rejected");
            }
        }
        panic!("the planner did not converge");
    }

    fn format_transition(&self, command: &Transition) -> String {
        let name = |node: &NodeId| self.log.fleet.node_name(*node);
        match command {
            Transition::Advance { generation, steps, why, .. } => {
                let steps = steps.iter().map(|(node, step)| {
                    let step = match step {
                        Step::Preparing { .. } => "preparing".to_owned(),
                        Step::Ready => "ready".to_owned(),
                        Step::Shifting { percent: 100, .. } => "shifting".to_owned(),
                        Step::Shifting { percent, .. } => format!("shifting {percent} %"),
                        Step::Monitoring { percent: 100, .. } => "monitoring".to_owned(),
                        Step::Monitoring { percent, .. } => format!("monitoring {percent} %"),
                        Step::Done => "done".to_owned(),
                        Step::Failed { reason } => format!("failed ({reason})"),
                    };
                    format!("{} {step}", name(node))
                });
                let suffix = if why.is_empty() { String::new() } else { format!(" ({why})") };
                format!("advance {generation}: {}{suffix}", steps.collect::<Vec<_>>().join(", "))
            }
            Transition::Complete { generation, .. } => format!("complete {generation}"),
            Transition::RollBack { generation, reason, .. } => format!("roll back {generation}: {reason}"),
            Transition::RolledBack { generation, missing, .. } => match missing.as_str() {
                "" => format!("rolled back {generation}"),
                missing => format!("rolled back {generation}, but {missing}"),
            },
            Transition::Pause { generation, reason, .. } => format!("pause {generation}: {reason}"),
            Transition::AwaitPromotion { generation, .. } => format!("await the promotion of {generation}"),
            Transition::Adopt { generation, reason, .. } => format!("adopt {generation}: {reason}"),
            Transition::Replace { generation, .. } => format!("replace {generation}"),
            Transition::Assign { node, generation, desired, .. } => {
                format!("assign {} {generation} {}", name(node), format!("{desired:?}").to_lowercase())
            }
            Transition::Forget { node, generation, .. } => format!("forget {} {generation}", name(node)),
            Transition::Place { node, generation, .. } => format!("place {generation} on {}", name(node)),
            Transition::PlaceStable { node, generation, .. } => {
                format!("place stable {generation} on {}", name(node))
            }
            Transition::JoinRollout { node, generation, .. } => {
                format!("{} joins the rollout to {generation}", name(node))
            }
            Transition::Note { node, message, .. } => format!("note of {}: {message}", name(node)),
            Transition::ChoosePorts { node, generation, taken, .. } => {
                format!("choose other ports for {generation} on {} than {taken:?}", name(node))
            }
            Transition::AdvanceDrain { node, phase, why } => format!("drain {}: {phase}: {why}", name(node)),
            Transition::RecordPresence { node, presence, why } => {
                format!("{} is {}: {why}", name(node), format!("{presence:?}").to_lowercase())
            }
            Transition::FailDrain { node, why } => {
                format!("fail drain {}: {why}", self.log.fleet.node_name(*node))
            }
            Transition::ChooseTarget { app, pool, chosen } => {
                format!("choose {chosen} for pool {pool} of {app}")
            }
            Transition::Scale { app, replicas, short, reason } => {
                format!("scale {app} to {replicas}, {short} short: {reason}")
            }
        }
    }

    fn print_assignments(&self, app: &AppName, out: &mut String) {
        let fleet = &self.log.fleet;
        for node in fleet.members.keys() {
            let assignment = fleet.assignments_of(*node, app).map(|(generation, assignment)| {
                let traffic =
                    match fleet.traffic(*node, app).map_or(0, |traffic| traffic.share_of(generation)) {
                        0 => String::new(),
                        100 => "*".to_owned(),
                        percent => format!(" {percent} %"),
                    };
                format!("{generation} {:?}{traffic}", assignment.desired).to_lowercase()
            });
            let assignment: Vec<String> = assignment.collect();
            if !assignment.is_empty() {
                writeln!(out, "{}: {}", fleet.node_name(*node), assignment.join(", ")).unwrap();
            }
        }
    }
}

/// Replays a test transcript of the rollout planner. Returns it with the input lines unchanged and the output lines
/// regenerated by the planner.
fn replay(text: &str) -> String {
    let mut scenario = Scenario {
        log: TestLog::default(),
        leader_for: Duration::from_secs(60),
        windows: BakeWindows::default(),
        nodes: BTreeMap::new(),
    };
    let mut actual = String::new();
    let mut out = String::new();
    let mut is_output = false;
    for line in text.lines().chain([""]) {
        if line.is_empty() {
            if !out.is_empty() {
                write!(actual, "----\n{out}").unwrap();
                out.clear();
            }
            is_output = false;
            actual.push('\n');
        } else if line == "----" {
            is_output = true;
        } else if !is_output {
            writeln!(actual, "{line}").unwrap();
            if !line.starts_with('#') {
                scenario.run(line, &mut out);
            }
        }
    }
    actual.truncate(actual.trim_end().len());
    actual.push('\n');
    actual
}

#[test]
fn every_scenario_matches_its_transcript() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/rollout");
    let mut scenarios = 0;
    for entry in std::fs::read_dir(&folder).unwrap() {
        let path = entry.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        let actual = replay(&text);
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, &actual).unwrap();
        } else {
            assert_same_text(&text, &actual, &path);
        }
        scenarios += 1;
    }
    assert!(scenarios >= 10, "only {scenarios} transcripts in {}", folder.display());
}

fn assert_same_text(text: &str, actual: &str, path: &std::path::Path) {
    let differs = text.lines().zip(actual.lines()).position(|(was, is)| was != is);
    if text != actual {
        let at = differs.unwrap_or_else(|| text.lines().count().min(actual.lines().count()));
        let line = |prefix: &str| prefix.lines().nth(at).unwrap_or("(the end)").to_owned();
        panic!("{}:{}: expected `{}`, got `{}`", path.display(), at + 1, line(text), line(actual));
    }
}

#[test]
fn every_period_of_a_rollout_ends_on_time() {
    const SHIFT: &str = "obey\ntick\nobey\ntick";
    for (millis, phase) in [(150, 0), (999, 1), (1_000, 999), (1_001, 500), (2_500, 0), (60_001, 750)] {
        let first = format!("nodes n1\napply web listen=80 drain={millis}ms\n{SHIFT}\ntick 1s{phase}ms");
        let drain = format!("{SHIFT}\nobey\nreport n1 web/old draining pins=1");
        for (setting, steps, outcome) in [
            ("min_healthy", SHIFT, "n1 done"),
            ("healthy_deadline", "obey\nreport n1 web/new preparing", "not ready after"),
            ("progress_deadline", "obey\nreport n1 web/new ready digest=other", "no progress for"),
            ("min_healthy=0s drain", drain.as_str(), " remove"),
        ] {
            let change = format!("apply web listen=81 {setting}={millis}ms\n{steps}");
            let text = replay(&format!("{first}\n\n{change}\ntick {}ms\n\ntick 1ms", millis - 1));
            let has_ended = Vec::from_iter(text.split("\n\n").skip(1).map(|block| block.contains(outcome)));
            assert_eq!(has_ended, [false, true], "{text}");
        }
    }
}
