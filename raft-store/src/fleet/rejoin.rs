//! Cluster members that rejoin under a new node id, and alarms about the old Raft stores that they archived.
//!
//! A node whose Raft store is stale, corrupt or diverged must never vote under its old id again. It is still the same
//! machine, so its new id inherits all settings and app assignments of the old one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_spec::AppName;
use serde::{Deserialize, Serialize};

use super::{
    ApplyResult, Availability, DRAIN_QUIET, Desired, Drain, DrainPhase, Fleet, LogPosition, Member, NodeId,
    NodeKey, PortId, Timestamp, VoterPreference, assignment::stale,
};
use crate::Reply;

/// Maximum number of alarms about diverged Raft stores in a cluster. At the limit, a new alarm evicts the oldest; the
/// store that the evicted alarm refers to remains on its node.
pub const ALARMS_MAX: usize = 256;

/// The cluster's record of disaster recoveries, and of members that rejoined under a new id. Stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recovery {
    /// The most recent disaster recovery, performed with `cluster recover`.
    pub last: Option<RecoveryPoint>,
    /// Members that a disaster recovery removed from the cluster and that have not rejoined yet.
    pub expected: BTreeMap<NodeId, ExpectedMember>,
    /// Maps the former id of each node that rejoined the cluster to its new id.
    pub replaced: BTreeMap<NodeId, NodeId>,
    /// Alarms about diverged Raft stores, keyed by the log index that raised them. They stay until an operator clears
    /// them.
    pub alarms: BTreeMap<u64, Alarm>,
}

/// The point at which a cluster created by disaster recovery forked from the original cluster's Raft history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPoint {
    /// The index of the last Raft log entry that disaster recovery carried over from the original cluster into the new
    /// one.
    pub index: u64,
    /// Wall-clock time of the cluster's disaster recovery.
    pub time: Timestamp,
}

/// The settings that an operator had made for a member, and the apps that it served, when a disaster recovery removed
/// it from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExpectedMember {
    pub availability: Availability,
    pub ballot: VoterPreference,
    pub apps: BTreeSet<AppName>,
}

/// An alarm that a node moved its Raft store to a backup directory, and that the store holds committed changes that the
/// cluster does not have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Alarm {
    /// Name of the node whose Raft store diverged from the cluster.
    pub node: String,
    /// Name of the subdirectory, such as `lost-1`, to which the node moved its Raft store after the store had diverged
    /// from the cluster's log. It is inside the node's data directory.
    pub store: String,
    /// Wall-clock time at which the cluster raised the alarm that a node's Raft log had diverged from the cluster's
    /// log.
    pub time: Timestamp,
}

/// A Raft command with which a node rejoins the cluster under a new id that replaces its former id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceMember {
    /// The previous id of the node that rejoins the cluster under a new one. It is the id of a current member, or of
    /// one that a disaster recovery has removed and that is [expected](Recovery::expected) to rejoin.
    pub former: NodeId,
    pub member: Member,
    /// The public keys of the node that is rejoining the cluster, with the cluster's data encryption key wrapped for
    /// that node; `None` in a cluster without mTLS.
    pub key: Option<NodeKey>,
    /// Name of the invitation (a stored permission to join, such as a join token) that authorized the node to rejoin
    /// the cluster; `None` if the node needs no invitation.
    pub invitation: Option<String>,
    /// Name of the directory in which the rejoining node archived its old Raft store. It is set only if that store's
    /// log had diverged from the cluster's, in which case the cluster raises an alarm for the operator.
    pub diverged_store: Option<String>,
}

impl Recovery {
    /// The current id of the node that once had the id `node`. A node gets a new id each time it rejoins the cluster.
    pub fn current_id(&self, node: NodeId) -> NodeId {
        // Ids are log indexes, so they increase with each step and the recursion terminates.
        self.replaced.get(&node).map_or(node, |newer| self.current_id(*newer))
    }

    /// Whether `node` rejoined the cluster under a new id, and therefore started with the apps of its former id.
    pub fn has_rejoined(&self, node: NodeId) -> bool {
        self.replaced.values().any(|newer| *newer == node)
    }
}

impl Fleet {
    /// Returns the id of the cluster member with this name, if a disaster recovery removed it and it has not rejoined
    /// yet.
    pub fn expected_member(&self, name: &str) -> Option<NodeId> {
        let is_named = |node: &&NodeId| self.members.get(*node).is_some_and(|member| member.name == name);
        self.recovery.expected.keys().rev().find(is_named).copied()
    }

    /// Atomically ends the cluster membership of a rejoining node's former id, and admits the node under a new id.
    pub(super) fn replace_member(&mut self, at: LogPosition, change: &ReplaceMember) -> ApplyResult {
        let mut next = self.clone();
        next.try_replace_member(at, change)?;
        *self = next;
        Ok(Reply::Member { node: NodeId(at.index) })
    }

    fn try_replace_member(&mut self, at: LogPosition, change: &ReplaceMember) -> ApplyResult {
        let ReplaceMember { former, member, key, invitation, diverged_store } = change;
        let (former, node) = (*former, NodeId(at.index));
        let expected = self.recovery.expected.get(&former).map(|expected| expected.apps.clone());
        let (availability, drain, preference) = self.retire_member(at, former)?;
        match (key, self.trust.is_some()) {
            (Some(key), true) => self.admit_member(at, member, key, invitation.as_deref())?,
            (None, false) => self.add_member(at, node, member)?,
            (Some(_), false) | (None, true) => return Err(stale("mTLS was turned on or off meanwhile")),
        };
        self.members.insert(node, Arc::new(Member { availability, drain, ..member.clone() }));
        if preference != VoterPreference::Open {
            self.ballots.insert(node, preference);
        }
        self.move_assignments(former, node);
        self.reassign_apps(at, node, &expected.unwrap_or_default());
        self.move_balancers(former, node);
        self.revoke_rejoin_invitations(former);
        Arc::make_mut(&mut self.recovery).replaced.insert(former, node);
        let message = format!("node {} rejoined with a new store (id {node}, was {former})", member.name);
        self.record_event(at, None, Some(node), message);
        if let Some(store) = diverged_store {
            self.raise_alarm(at, &member.name, store);
        }
        Ok(Reply::Done)
    }

    /// Marks the old id, `former`, of a node that rejoins under a new id as having left the cluster. Returns the
    /// operator's settings for the old member, such as a drain, so that the new member can inherit them. The apps
    /// assigned to the old id are not unassigned.
    fn retire_member(&mut self, at: LogPosition, former: NodeId) -> Result<MemberSettings, crate::Rejection> {
        if let Some(expected) = Arc::make_mut(&mut self.recovery).expected.remove(&former) {
            let drain = (expected.availability == Availability::Draining).then_some(Drain {
                phase: DrainPhase::Empty,
                since: at.time,
                started: at.time,
                deadline: at.time,
                quiet: DRAIN_QUIET,
                leaves: false,
            });
            return Ok((expected.availability, drain, expected.ballot));
        }
        let before = Member::clone(self.member(former)?);
        let settings = (before.availability, before.drain, self.ballots.remove(&former).unwrap_or_default());
        let left = Member { availability: Availability::Left, drain: None, ..before };
        self.members.insert(former, Arc::new(left));
        self.absences.remove(&former);
        self.revoke_data_key(former);
        Ok(settings)
    }

    fn move_assignments(&mut self, from: NodeId, to: NodeId) {
        if let Some(assignments) = self.assignments.remove(&from) {
            self.assignments.insert(to, assignments);
        }
        let held = self.ports.range((from, *PortId::all().start())..=(from, *PortId::all().end()));
        for ((_, port), owners) in held.map(|(key, owners)| (*key, owners.clone())).collect::<Vec<_>>() {
            self.ports.remove(&(from, port));
            self.ports.insert((to, port), owners);
        }
        for (key, mut rollout) in self.rollouts.clone() {
            if let Some(step) = rollout.steps.get(&from).cloned() {
                let steps = &mut Arc::make_mut(&mut rollout).steps;
                steps.remove(&from);
                steps.insert(to, step);
                self.rollouts.insert(key, rollout);
            }
        }
    }

    /// Assigns a rejoining node the apps that it ran before the cluster's disaster recovery, at their currently serving
    /// config generations.
    fn reassign_apps(&mut self, at: LogPosition, node: NodeId, apps: &BTreeSet<AppName>) {
        for name in apps {
            let serving = self.apps.get(name).filter(|app| !app.deleted).and_then(|app| app.serving);
            let Some(generation) = serving else { continue };
            if let Err(rejection) = self.add_assignment(at, node, name, generation, Desired::Serve) {
                self.record_event(
                    at,
                    Some(name),
                    Some(node),
                    format!("failed to return to its node: {rejection}"),
                );
            }
        }
    }

    fn move_balancers(&mut self, from: NodeId, to: NodeId) {
        for balancer in self.balancers.values_mut().filter(|balancer| balancer.bound_node() == Some(from)) {
            *balancer = Arc::new(balancer.bound_to(to));
        }
    }

    fn raise_alarm(&mut self, at: LogPosition, node: &str, store: &str) {
        let alarms = &mut Arc::make_mut(&mut self.recovery).alarms;
        if alarms.values().any(|alarm| alarm.node == node && alarm.store == store) {
            return;
        }
        if alarms.len() >= ALARMS_MAX {
            alarms.pop_first();
        }
        alarms.insert(at.index, Alarm { node: node.to_owned(), store: store.to_owned(), time: at.wall_time });
        let message = format!("alarm {}: node {node} had diverged; its store is kept in {store}", at.index);
        self.record_event(at, None, Some(NodeId(at.index)), message);
    }

    /// Clears alarms about diverged Raft stores. Unknown alarm ids are ignored, so the command is idempotent.
    pub(super) fn clear_alarms(&mut self, at: LogPosition, ids: &[u64]) -> ApplyResult {
        for id in ids {
            if Arc::make_mut(&mut self.recovery).alarms.remove(id).is_some() {
                self.record_event(at, None, None, format!("alarm {id} cleared"));
            }
        }
        Ok(Reply::Done)
    }
}

/// The operator's settings for a cluster member: its availability, its drain, and whether it should be a Raft voter.
type MemberSettings = (Availability, Option<Drain>, VoterPreference);

#[cfg(test)]
mod tests {

    use flotilla_spec::{Format, parse};

    use super::*;
    use crate::{
        ApplyApp, Balancer, BalancerKind, Change, ClusterId, Command, Identity, Rejection, RolloutState,
        Step, Transition, codec, fleet::testing::member,
    };

    const N2: NodeId = NodeId(2);

    fn write(fleet: &mut Fleet, change: Change) -> ApplyResult {
        let batch = crate::Batch(vec![Command { request: None, time: Timestamp(7), change }]);
        let batch = codec::decode_batch(&codec::encode_batch(&batch)).unwrap();
        let result = fleet.apply(fleet.index + 1, &batch.0[0]);
        assert_eq!(fleet.check(), Ok(()));
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(fleet)).as_ref(), Ok(&*fleet));
        result
    }

    /// Builds a test cluster state with two members. The second is demoted to a non-voter, runs an app on an allocated
    /// port, and manages an nginx load balancer.
    fn fleet() -> Fleet {
        let mut fleet = Fleet::default();
        let (id, name) = (ClusterId("a".to_owned()), "fra".to_owned());
        let text = "[[app]]\nname = \"web\"\nlisten = [0]\ntargets = [\"a:80\"]";
        let spec = parse(text, Format::Toml).unwrap().remove(0);
        let kind = BalancerKind::Nginx { node: N2 };
        let balancer = Balancer::new(kind);
        for change in [
            Change::InitCluster { id, name, member: member("n1", "0.3.0") },
            Change::AddMember { member: member("n2", "0.3.0") },
            Change::ApplyApps {
                apps: vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1), N2] }],
            },
            Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false },
            Change::SetBallot { node: N2, ballot: VoterPreference::Never },
        ] {
            write(&mut fleet, change).unwrap();
        }
        fleet
    }

    fn rejoin(fleet: &mut Fleet, former: NodeId, name: &str, diverged_store: Option<&str>) -> ApplyResult {
        let diverged_store = diverged_store.map(str::to_owned);
        let change = ReplaceMember {
            former,
            member: member(name, "0.3.0"),
            key: None,
            invitation: None,
            diverged_store,
        };
        write(fleet, Change::ReplaceMember(Box::new(change)))
    }

    #[track_caller]
    fn check_settings(fleet: &Fleet, availability: Availability) -> NodeId {
        let node = fleet.recovery.current_id(N2);
        assert_ne!(node, N2);
        assert_eq!(fleet.member(node).unwrap().availability, availability);
        assert_eq!(fleet.ballots, [(node, VoterPreference::Never)].into());
        assert_eq!(fleet.balancers["edge"].kind, BalancerKind::Nginx { node });
        node
    }

    #[test]
    fn a_node_keeps_its_settings_apps_and_ports_however_often_it_rejoins() {
        for availability in [Availability::Active, Availability::Cordoned, Availability::Draining] {
            let mut fleet = fleet();
            write(&mut fleet, Change::SetAvailability { node: N2, availability }).unwrap();
            let assignments = fleet.assignments[&N2].clone();
            for _ in 0..2 {
                let former = fleet.recovery.current_id(N2);
                rejoin(&mut fleet, former, "n2", None).unwrap();
                let node = check_settings(&fleet, availability);
                assert_eq!(fleet.assignments[&node], assignments);
                assert!(fleet.recovery.has_rejoined(node));
                let (_, rollout) = fleet.newest_rollout(&AppName::parse("web").unwrap()).unwrap();
                assert!(rollout.steps.keys().eq(&[NodeId(1), node]));
            }
            assert!(fleet.recovery.alarms.is_empty());
        }
    }

    /// Applies an app on both nodes of the test cluster, and returns the app's name.
    fn apply(fleet: &mut Fleet, name: &str, extra_toml: &str) -> AppName {
        let text = format!("[[app]]\nname = \"{name}\"\nlisten = [0]\ntargets = [\"a:80\"]\n{extra_toml}");
        let spec = parse(&text, Format::Toml).unwrap().remove(0);
        let name = spec.name.clone();
        let apps = vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1), N2] }];
        write(fleet, Change::ApplyApps { apps }).unwrap();
        name
    }

    fn complete(fleet: &mut Fleet, app: &AppName) {
        let (app, generation) = (app.clone(), fleet.apps[app].wanted);
        let steps = vec![(NodeId(1), Step::Done), (N2, Step::Done)];
        let advance = Transition::Advance { app: app.clone(), generation, steps, why: String::new() };
        for transition in [advance, Transition::Complete { app, generation }] {
            write(fleet, Change::Coordinate { term: 0, transition }).unwrap();
        }
    }

    fn recovered(fleet: &Fleet) -> Fleet {
        let survivor = Identity {
            cluster: ClusterId("b".to_owned()),
            cluster_name: "fra".to_owned(),
            node: NodeId(1),
            node_name: "n1".to_owned(),
        };
        fleet.recovered(1_000, Timestamp(7), &survivor)
    }

    #[test]
    fn a_node_keeps_its_settings_apps_and_ports_across_a_recovery() {
        for availability in [Availability::Active, Availability::Cordoned, Availability::Draining] {
            let mut fleet = fleet();
            // Allocated again in the order of their names, the two would swap their ports.
            for app in [AppName::parse("web").unwrap(), apply(&mut fleet, "api", "")] {
                complete(&mut fleet, &app);
            }
            write(&mut fleet, Change::SetAvailability { node: N2, availability }).unwrap();
            let ports = |fleet: &Fleet, node| -> Vec<_> {
                let assignments = fleet.assignments.get(&node).into_iter().flatten();
                assignments.map(|(key, assignment)| (key.clone(), assignment.ports.clone())).collect()
            };
            let before = if availability == Availability::Draining { Vec::new() } else { ports(&fleet, N2) };
            let mut fleet = recovered(&fleet);
            assert_eq!(fleet.expected_member("n2"), Some(N2));
            rejoin(&mut fleet, N2, "n2", None).unwrap();
            assert_eq!(ports(&fleet, check_settings(&fleet, availability)), before);
            assert_eq!(fleet.expected_member("n2"), None);
        }
    }

    #[test]
    fn a_recovery_pauses_a_rollout_that_has_not_been_promoted() {
        for (auto_promote, state) in [(false, RolloutState::Paused), (true, RolloutState::Progressing)] {
            let (mut fleet, web) = (fleet(), AppName::parse("web").unwrap());
            complete(&mut fleet, &web);
            apply(
                &mut fleet,
                "web",
                &format!("rollout = {{ strategy = \"canary\", auto_promote = {auto_promote} }}"),
            );
            assert_eq!(recovered(&fleet).newest_rollout(&web).unwrap().1.state, state);
        }
    }

    #[test]
    fn a_rejected_replacement_changes_nothing() {
        let mut fleet = fleet();
        let before = fleet.clone();
        assert!(matches!(rejoin(&mut fleet, N2, "n1", None), Err(Rejection::NameTaken { .. })));
        assert_eq!(Fleet { index: before.index, ..fleet.clone() }, before);
        write(&mut fleet, Change::SetAvailability { node: N2, availability: Availability::Left }).unwrap();
        assert_eq!(rejoin(&mut fleet, N2, "n2", None), Err(Rejection::NoSuchNode { node: N2 }));
    }

    #[test]
    fn an_alarm_persists_across_rejoins_until_it_is_cleared() {
        let mut fleet = fleet();
        rejoin(&mut fleet, N2, "n2", Some("lost-1")).unwrap();
        let id = fleet.index;
        let former = fleet.recovery.current_id(N2);
        rejoin(&mut fleet, former, "n2", None).unwrap();
        assert!(fleet.recovery.alarms.keys().eq(&[id]));
        for _ in 0..2 {
            write(&mut fleet, Change::ClearAlarms { ids: vec![id] }).unwrap();
            assert!(fleet.recovery.alarms.is_empty());
        }
    }
}
