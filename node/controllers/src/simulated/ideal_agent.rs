//! A node agent for large simulations, whose proxy does at once what it is assigned. It visits only changed apps.

use std::sync::Arc;

use flotilla_raft_store::{Desired, Fleet, NodeId};
use prost::Message as _;

use super::{Member, NodeReport};
use crate::{
    cluster::{
        convert,
        observed::{Generations, Readiness},
        reports::GenerationReports,
    },
    testing,
};

#[derive(Default)]
pub struct IdealAgent {
    fleet: Arc<Fleet>,
    generations: Generations,
    /// The leader, sequence number and content of the previous report, which must have arrived.
    reported: Option<(NodeId, u64, Generations)>,
}

impl IdealAgent {
    /// Waits until `member` has applied more of the log than this agent has.
    pub async fn changed(&self, member: &Member) {
        drop(member.replica.fleet.clone().wait_for(|fleet| fleet.index > self.fleet.index).await);
    }

    /// Returns the leader, the report for it, and the report's size in bytes; `None` while there is no leader.
    pub fn report(&mut self, member: &Member) -> Option<(NodeId, NodeReport, usize)> {
        self.reconcile(member.fleet(), member.me());
        let leader = member.replica.leader()?;
        let generations = match self.reported.take().filter(|(to, ..)| *to == leader) {
            Some((_, sequence, previous)) => GenerationReports::diff(sequence, &previous, &self.generations),
            None => GenerationReports::Full(self.generations.clone()),
        };
        let report = member.next_report(self.fleet.index, generations);
        self.reported = Some((leader, report.sequence, self.generations.clone()));
        let bytes = convert::report_to_pb(&report, member.replica.peers.envelope(leader)).encoded_len();
        Some((leader, NodeReport(report), bytes))
    }

    fn reconcile(&mut self, fleet: Arc<Fleet>, me: NodeId) {
        for app in fleet.apps_changed_on(me, &self.fleet) {
            for (generation, _) in self.fleet.assignments_of(me, &app) {
                self.generations.remove(&(app.clone(), generation));
            }
            for (generation, assignment) in fleet.assignments_of(me, &app) {
                let percent = fleet.traffic(me, &app).map_or(0, |traffic| traffic.share_of(generation));
                let readiness = match assignment.desired {
                    Desired::Serve if percent > 0 => Readiness::Serving,
                    Desired::Prepare | Desired::Serve => Readiness::Ready,
                    Desired::Drain => Readiness::Draining,
                    Desired::Remove => continue,
                };
                let key = (app.clone(), generation);
                let mut report = testing::report(&fleet, &key, readiness);
                report.percent = percent;
                self.generations.insert(key, Arc::new(report));
            }
        }
        self.fleet = fleet;
    }
}
