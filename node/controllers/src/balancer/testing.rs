//! A fleet of three nodes with their reports, for the tests of the balancer's decisions.

use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{
    ApplyApp, Blob, Certificate, Change, DrainPhase, Fleet, GenerationId, Issuer, Member, NodeId, Origin,
    Step, Timestamp, Transition,
};

use super::desired::{Services, desired};
use crate::{
    cluster::observed::{ObservedNode, ObservedState},
    testing::{self, TestLog, app, spec},
};

pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

pub(crate) struct Scenario {
    pub log: TestLog,
    pub observed: ObservedState,
}

impl Default for Scenario {
    fn default() -> Self {
        let mut log = TestLog::new();
        for name in ["n2", "n3"] {
            log.apply(Change::AddMember { member: member(name) }).unwrap();
        }
        log.apply(Change::UpdateMember { node: NodeId(1), member: member("n1") }).unwrap();
        log.take_control(NodeId(1));
        let (leader_for, report_timeout) = (Duration::from_secs(9), Duration::from_secs(1));
        Self { log, observed: ObservedState { leader_for, report_timeout, ..ObservedState::default() } }
    }
}

impl Scenario {
    /// Applies an app on all nodes, and completes its rollout.
    pub(crate) fn deploy(&mut self, name: &str, listen: &str, tables: &str) {
        self.apply(name, listen, tables, &NODES);
        self.roll_out(name);
    }

    pub(crate) fn apply(
        &mut self,
        name: &str,
        listen: &str,
        tables: &str,
        placed: &[NodeId],
    ) -> GenerationId {
        let apps =
            vec![ApplyApp { spec: spec(name, listen, tables), if_version: None, placed: placed.to_vec() }];
        self.log.apply(Change::ApplyApps { apps }).unwrap();
        self.log.fleet.apps[&app(name)].wanted
    }

    /// Makes every node report that it has reached what it is assigned.
    pub(crate) fn report_assignments(&mut self) {
        for node in NODES {
            let assigned = self.log.fleet.assignments.get(&node).into_iter().flatten();
            let generations = assigned.filter_map(|(key, assignment)| {
                Some((
                    key.clone(),
                    Arc::new(testing::expected_report(&self.log.fleet, node, key, assignment)?),
                ))
            });
            self.observed
                .reports
                .insert(node, ObservedNode { generations: generations.collect(), ..ObservedNode::default() });
        }
    }

    pub(crate) fn report(&mut self, node: NodeId) -> &mut ObservedNode {
        self.observed.reports.get_mut(&node).unwrap()
    }

    pub(crate) fn label(&mut self, node: NodeId, key: &str, value: &str) {
        let labels = [(key.to_owned(), value.to_owned())].into();
        let member = Member { labels, ..Member::clone(&self.log.fleet.members[&node]) };
        self.log.apply(Change::UpdateMember { node, member }).unwrap();
    }

    pub(crate) fn fail_targets(&mut self, node: NodeId, name: &str) {
        let generations = &mut self.report(node).generations;
        for key in generations.clone().keys().filter(|(of, _)| of.as_str() == name) {
            Arc::make_mut(generations.get_mut(key).unwrap()).can_respond = false;
        }
        self.report(node).rotation.impaired.down.insert(app(name));
    }

    /// Completes an app's rollout in one step.
    pub(crate) fn roll_out(&mut self, name: &str) {
        let (generation, rollout) = self.log.fleet.newest_rollout(&app(name)).unwrap();
        let left = rollout.steps.iter().filter(|(_, step)| **step != Step::Done);
        let nodes: Vec<NodeId> = left.map(|(node, _)| *node).collect();
        self.shift(name, generation, &nodes);
        self.coordinate(Transition::Complete { app: app(name), generation });
        self.report_assignments();
    }

    pub(crate) fn shift(&mut self, name: &str, generation: GenerationId, nodes: &[NodeId]) {
        let steps = nodes.iter().map(|node| (*node, Step::Done)).collect();
        self.coordinate(Transition::Advance { app: app(name), generation, steps, why: String::new() });
    }

    /// Starts a drain if there is none, and takes it to `phase`.
    pub(crate) fn drain(&mut self, node: NodeId, phase: DrainPhase) {
        let availability = flotilla_raft_store::Availability::Draining;
        self.log.apply(Change::SetAvailability { node, availability }).unwrap();
        if phase != DrainPhase::LameDuck {
            self.coordinate(Transition::AdvanceDrain { node, phase, why: String::new() });
        }
    }

    pub(crate) fn coordinate(&mut self, transition: Transition) {
        let term = self.log.fleet.cluster.controller.term;
        self.log.apply(Change::Coordinate { term, transition }).unwrap();
    }

    pub(crate) fn services(&self) -> Services {
        desired(&self.log.fleet, &self.observed)
    }
}

pub(crate) fn member(name: &str) -> Member {
    let address = format!("10.0.0.{}", name.trim_start_matches('n'));
    Member { admin_address: format!("{address}:7401"), traffic_address: address, ..testing::member(name) }
}

/// A listener on which apps share a port by host name.
pub(crate) fn shared(port: u16, host: &str) -> String {
    format!(r#"{{"port":{port},"protocol":"http","hosts":["{host}"]}}"#)
}

pub(crate) fn set_issuer(fleet: &mut Fleet) {
    fleet.issuer = Some(Issuer { settings: flotilla_spec::Acme::default(), account: Blob::default() }.into());
}

/// Stores a certificate for `shop.example`.
pub(crate) fn issue(fleet: &mut Fleet) {
    let certificate = Certificate {
        chain: String::new(),
        key: Blob::default(),
        origin: Origin::Ordered,
        directory: None,
        since: Timestamp(5),
    };
    fleet.certificates.insert("shop.example".to_owned(), certificate.into());
}
