//! Fixtures shared by the unit tests and simulations of a node: a state machine driven without Raft, and builders.
#![allow(clippy::unwrap_used, reason = "a test should panic on failure")]

use std::time::Duration;

use flotilla_raft_store::{
    ApplyResult, Assignment, Change, ClusterId, Command, Desired, Fleet, GenerationId, Member, NodeId,
    Timestamp, WallClockOffset,
};
use flotilla_spec::{AppName, AppSpec};

use crate::cluster::observed::{GenerationReport, Obstacle, Readiness, TargetFailure};

#[derive(Default)]
pub struct TestLog {
    pub fleet: Fleet,
    index: u64,
    pub now: Timestamp,
}

impl TestLog {
    pub fn new() -> Self {
        let mut log = Self::default();
        let change =
            Change::InitCluster { id: ClusterId("c1".into()), name: "fra".into(), member: member("n1") };
        log.apply(change).unwrap();
        log
    }

    pub fn apply(&mut self, change: Change) -> ApplyResult {
        self.index += 1;
        let result = self.fleet.apply(self.index, &Command { request: None, time: self.now, change });
        assert_eq!(self.fleet.check(), Ok(()));
        result
    }

    pub fn take_control(&mut self, node: NodeId) {
        let term = self.fleet.cluster.controller.term + 1;
        self.apply(Change::TakeControl { term, node, day_offset: WallClockOffset::default() }).unwrap();
    }

    pub fn advance_time(&mut self, time: Duration) {
        self.now = Timestamp(self.now.0 + u64::try_from(time.as_millis()).unwrap());
    }
}

pub fn member(name: &str) -> Member {
    Member {
        zone: format!("zone-of-{name}"),
        ..flotilla_raft_store::testing::member(name, env!("CARGO_PKG_VERSION"))
    }
}

pub fn app(name: &str) -> AppName {
    AppName::parse(name).unwrap()
}

/// Builds an app spec for tests from two JSON fragments: `listen` holds its listeners, and `tables` any additional
/// settings.
pub fn spec(app: &str, listen: &str, tables: &str) -> AppSpec {
    let json = format!(r#"{{"name":"{app}","listen":[{listen}],"targets":["10.0.0.1:80"]{tables}}}"#);
    AppSpec::from_json(json.as_bytes()).unwrap_or_else(|err| panic!("{json}: {err}"))
}

/// Returns the status that a healthy test node reports for a config generation after reaching the desired state
/// assigned to it; `None` if the node has removed the generation.
pub fn expected_report(
    fleet: &Fleet,
    node: NodeId,
    key: &(AppName, GenerationId),
    assignment: &Assignment,
) -> Option<GenerationReport> {
    let readiness = match assignment.desired {
        Desired::Prepare => Readiness::Ready,
        Desired::Serve if share(fleet, node, key) > 0 => Readiness::Serving,
        Desired::Serve => Readiness::Ready,
        Desired::Drain => Readiness::Draining,
        Desired::Remove => return None,
    };
    let percent = if assignment.desired == Desired::Serve { share(fleet, node, key) } else { 0 };
    Some(GenerationReport { percent, ..report(fleet, key, readiness) })
}

/// Builds a simulated node's status report for one config generation, with defaults for everything but its readiness.
pub fn report(fleet: &Fleet, key: &(AppName, GenerationId), readiness: Readiness) -> GenerationReport {
    GenerationReport {
        readiness,
        percent: if readiness == Readiness::Serving { 100 } else { 0 },
        obstacle: None,
        warnings: Vec::new(),
        digest: fleet.generations.get(key).map_or([0; 32], |generation| generation.digest),
        in_use: 0,
        targets: Vec::new(),
        failover: Vec::new(),
        can_respond: true,
        is_rising: false,
        taken_ports: Vec::new(),
        probes: Vec::new(),
        repairs: 0,
    }
}

fn share(fleet: &Fleet, node: NodeId, key: &(AppName, GenerationId)) -> u8 {
    fleet.traffic(node, &key.0).map_or(0, |traffic| traffic.share_of(key.1))
}

/// Returns an obstacle with this text, or none for an empty one.
pub fn obstacle(text: &str) -> Option<Obstacle> {
    (!text.is_empty()).then(|| Obstacle::Blocked(text.to_owned()))
}

/// Returns a failure of a target with this text, or none for an empty one.
pub fn failure(text: &str) -> Option<TargetFailure> {
    (!text.is_empty()).then(|| TargetFailure::Other(text.to_owned()))
}
