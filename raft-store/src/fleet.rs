//! The replicated state machine: `Fleet::apply(index, &Command) -> ApplyResult`, a pure and total function.
//!
//! `apply` does not depend on clocks, randomness or hash order, and cannot crash the process: an invalid command
//! returns a `Rejection` and changes nothing. Large collections are persistent data structures: a clone shares
//! everything with the original, an update copies only the tree nodes on its path, and `OrdMap::diff` of two versions
//! skips shared subtrees. So a change costs no more with 10,000 apps than with ten.
//!
//! Each part of the state has a module that defines it and implements the commands that change it: `app` (apps and
//! their generations), `assignment` (the desired state of each node), `rollout`, `scale`, `member`, `liveness`,
//! `drain`, `balancer`, `certificate`, `acme`, `domain`, `module`, `port`, `rejoin`, `restore`, `sync`, `target`, `team`,
//! `security`. `migration` has everything about earlier releases.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_spec::{AppName, ModuleDigest};
use imbl::{OrdMap, Vector};
use sha2::{Digest as _, Sha256};

use crate::{Change, Command, Rejection, Reply, RequestId, Transition};

mod acme;
mod amend;
mod app;
mod assignment;
mod audit;
mod balancer;
mod certificate;
mod diff;
mod domain;
mod drain;
mod failover;
mod grant;
mod history;
mod id;
mod invariants;
mod issuance;
mod liveness;
mod member;
pub(crate) mod migration;
mod module;
mod node_view;
mod port;
mod port_trust;
mod purge;
mod recover;
mod rejoin;
mod restore;
mod rollout;
mod scale;
mod security;
pub(crate) mod sync;
mod target;
mod team;
pub mod testing;
mod token;

pub use acme::{Authority, Challenge, Issuer, OpenOrder, Order, OrderChange};
pub use amend::AppliedAs;
pub use app::{App, Cause, Generation, GenerationState, HistoryEntry, spec_digest};
pub use assignment::{Assignment, Desired, Traffic, traffic};
pub use audit::{AUDITS_MAX, Audit};
pub use balancer::{BALANCERS_MAX, Balancer, BalancerKind, Exported, ExportedFile, Haproxy};
pub use certificate::{Certificate, CertificateChange, Origin, Root};
pub use domain::{
    DOMAINS_MAX, Dns, DnsMismatch, Domain, DomainCertificate, DomainChange, DomainCounts, Domains,
    IssuerChain, RenewalWindow,
};
pub use drain::{DRAIN_DEADLINE, DRAIN_QUIET, Drain, DrainPhase};
pub use failover::ChosenTarget;
pub use grant::{Grant, GrantKind};
pub use history::{EventId, LostChanges};
pub use id::{ClusterId, GenerationId, NodeId, Timestamp, WallClockOffset};
pub use issuance::{Budget, Budgets, Issuance, IssuanceChange, Pause, PauseScope};
pub use liveness::{Absence, Presence};
pub use member::{Availability, Member, VoterPreference};
use migration::Rule;
pub use migration::{Admission, PREVIOUS_RELEASE, TooNew, describe_new_key, is_supported_release};
pub use module::{MODULE_KEPT_FOR, MODULES_BYTES_MAX, Module, ModuleChange, ModulePart};
pub use port::{PortId, PortOwners};
pub use port_trust::{PortTable, VersionSource};
pub use purge::{CachePurge, CachePurges};
pub use recover::FORMER_MAX;
pub use rejoin::{ALARMS_MAX, Alarm, ExpectedMember, Recovery, RecoveryPoint, ReplaceMember};
pub use restore::{
    Deferral, DeferredBalancer, ListenerHost, PortReservations, PortsByNode, Reservation, RestoreChange,
};
pub use rollout::{Promotion, Rollout, RolloutAction, RolloutState, Step, StopReason};
pub use scale::{Scale, ScaledBy};
pub use security::{
    Blob, ClusterCa, INVITATIONS_MAX, Invitation, Invitee, KeyDigest, NewDataKey, NodeKey, Predecessor, Role,
    SECRETS_MAX, Trust, TrustChange, USER_KEYS_MAX, USERS_MAX, User, host_of,
};
pub use sync::SyncState;
pub use target::{
    TARGETS_SET_MAX, TargetOverride, TargetSetting, all_targets_of, auth_services_of, pools_emptied,
    same_port_targets, targets_of,
};
pub use team::{Object, Owner, Quota, Team, TeamChange, Teams};

/// Maximum number of versions kept per app for `history` and `rollback --to`.
pub const HISTORY_MAX: usize = 10;
/// Maximum number of events kept in the cluster state; the oldest are dropped.
pub const EVENTS_MAX: usize = 1_000;
/// Maximum length of an event message, in bytes; longer messages are truncated.
pub const EVENT_BYTES_MAX: usize = 1 << 10;
/// Maximum number of API clients whose last request is remembered so that a retry is not applied twice. At the limit,
/// the client whose last write is oldest is evicted.
pub const CLIENTS_MAX: usize = 1_024;
/// Maximum number of apps per region. This is a chosen product limit; the data structures could hold more.
pub const APPS_MAX: usize = 10_000;

/// The cluster's entire replicated state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Fleet {
    /// Raft log index of the last command that was applied to this cluster state.
    pub index: u64,
    /// The cluster's monotonic clock as of the last applied command. It never decreases, and no start time recorded in
    /// the cluster state is later than it.
    pub time: Timestamp,
    pub cluster: Cluster,
    pub members: OrdMap<NodeId, Arc<Member>>,
    /// Cluster members that are down or stopped, each with the time at which it went down or stopped.
    pub absences: BTreeMap<NodeId, Absence>,
    /// Operators' preferences for whether particular members are Raft voters. For members without an entry, the cluster
    /// decides automatically.
    pub ballots: BTreeMap<NodeId, VoterPreference>,
    /// The cluster's records of its disaster recoveries, of members that rejoined under a new node id, and of alarms
    /// about changes that exist only in those members' old Raft stores.
    pub recovery: Arc<Recovery>,
    pub apps: OrdMap<AppName, Arc<App>>,
    pub generations: OrdMap<(AppName, GenerationId), Arc<Generation>>,
    /// The apps that own each port of each node. An app owns a port, and the host names that it serves there, for as
    /// long as any of its config generations that use the port is assigned to the node.
    ///
    /// If only older generations of the app still use a port or host name, another app may own it at the same time.
    pub ports: OrdMap<(NodeId, PortId), Arc<PortOwners>>,
    pub assignments: OrdMap<NodeId, OrdMap<(AppName, GenerationId), Arc<Assignment>>>,
    /// Rollouts, keyed by the generation being rolled out. Each generation has one, and only the rollout of an app's
    /// latest generation may be unfinished. A finished rollout is kept as long as its generation.
    pub rollouts: OrdMap<(AppName, GenerationId), Arc<Rollout>>,
    /// WebAssembly filter modules, by digest.
    pub modules: OrdMap<ModuleDigest, Arc<Module>>,
    /// External load balancers, by name.
    pub balancers: BTreeMap<String, Arc<Balancer>>,
    /// External load balancers restored from a backup, by name, that are not added to the cluster until the node
    /// configured to update them has joined.
    pub deferred_balancers: BTreeMap<String, DeferredBalancer>,
    /// Ports reserved for apps restored from a backup, so that listeners with `port = 0` get the same automatically
    /// allocated ports as before.
    pub port_reservations: PortReservations,
    /// The `[[port]]` tables, by port.
    pub port_tables: BTreeMap<u16, PortTable>,
    /// The cluster's keys, users and roles. `None` if mTLS is off, in which case every caller is trusted.
    pub trust: Option<Arc<Trust>>,
    pub teams: Teams,
    /// TLS certificates that every node serves, by name.
    pub certificates: OrdMap<String, Arc<Certificate>>,
    /// The cluster's internal CA, which issues TLS certificates for apps; `None` until an app needs it.
    pub root: Option<Arc<Root>>,
    /// The ACME issuer; `None` if none is configured.
    pub issuer: Option<Arc<Issuer>>,
    /// ACME order state, by host.
    pub orders: OrdMap<String, Arc<Order>>,
    pub domains: Domains,
    pub issuance: Arc<Issuance>,
    pub cache_purges: CachePurges,
    /// The audit log: recent changes requested by users, oldest first.
    pub audit: Vector<Arc<Audit>>,
    /// The routine and the rejected changes, which must not displace the others.
    pub routine_audit: Vector<Arc<Audit>>,
    /// Recent cluster events, oldest first.
    pub events: Vector<Arc<Event>>,
    /// The last request of each client and its result, for deduplicating retries.
    pub requests: OrdMap<String, Arc<CompletedRequest>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// Random id of the cluster; empty until the cluster is initialised.
    pub id: ClusterId,
    /// Human-readable name of the cluster, which is also the name of its region.
    pub name: String,
    /// Only `migration` reads it.
    pub(crate) format_level: u32,
    /// The leader that may advance rollouts, and its Raft term. Rollout commands from the leader of an older term are
    /// rejected.
    pub controller: Controller,
    /// Offset from the cluster's monotonic clock to wall-clock time, as last reported by the leader.
    pub day_offset: WallClockOffset,
    /// The ids that the cluster had before disaster recoveries, oldest first.
    pub formerly: Vec<ClusterId>,
}

/// The leader that controls rollouts, and the Raft term in which it took control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Controller {
    pub term: u64,
    pub node: NodeId,
}

/// A human-readable record of something that happened in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Raft log index of the command that caused the cluster event. Several events may have the same index.
    pub index: u64,
    /// When the event happened, as wall-clock time since the Unix epoch.
    pub time: Timestamp,
    pub app: Option<AppName>,
    pub node: Option<NodeId>,
    /// The team whose sync has reported this event, which names no app.
    pub team: Option<String>,
    pub message: String,
}

/// The sequence number and result of an API client's last write request. If the client retries the request, this result
/// is returned instead of applying the write twice.
#[derive(Clone, Debug, PartialEq)]
pub struct CompletedRequest {
    pub sequence: u64,
    pub answer: ApplyResult,
    /// Raft log index at which a client's last request was applied. When the deduplication cache holds `CLIENTS_MAX`
    /// clients, the one with the lowest index is evicted.
    pub index: u64,
}

pub type ApplyResult = Result<Reply, Rejection>;

/// The log index and timestamps of the command being applied. This is the state machine's only source of time.
#[derive(Clone, Copy)]
struct LogPosition {
    index: u64,
    /// Time on the cluster's monotonic clock, used to measure durations.
    time: Timestamp,
    /// The wall-clock time of the log entry, used only for display.
    wall_time: Timestamp,
}

impl Fleet {
    /// Applies the Raft command at log index `index` to the cluster state. A rejected command changes only the applied
    /// index, the cluster clock, the cache of replies to recent requests, and the audit log.
    pub fn apply(&mut self, index: u64, command: &Command) -> ApplyResult {
        self.index = index;
        // A leader that has not applied the whole log yet may use an earlier timestamp than a previous entry.
        self.time = self.time.max(command.time);
        if let Some(result) = command.request.as_ref().and_then(|request| self.cached_result(request)) {
            return result;
        }
        let has_clock = self.follows(Rule::MonotonicClock);
        let time = if has_clock { self.time } else { command.time };
        let at = LogPosition { index, time, wall_time: self.wall_time(time) };
        let result = self.apply_change(at, &migration::read_change(&command.change));
        if result.is_ok() {
            self.record_writer(&command.change);
            self.record_change(&command.change);
        }
        if !has_clock {
            self.start_clock(command.time);
        }
        if let Some(request) = &command.request {
            self.cache_result(index, request, &result);
        }
        result
    }

    /// Whether `command` changes more than the records of the log itself. A retry of a request that has been applied
    /// counts as a change, because its first attempt may have been one.
    pub fn is_changed_by(&self, command: &Command) -> bool {
        if command.request.as_ref().is_some_and(|request| self.cached_result(request).is_some()) {
            return true;
        }
        let mut after = self.clone();
        let is_applied = after.apply(self.index + 1, command).is_ok();
        let Self { index, time, audit, routine_audit, events, requests, .. } = self.clone();
        is_applied && Self { index, time, audit, routine_audit, events, requests, ..after } != *self
    }

    /// Converts a time on the cluster's monotonic clock to wall-clock time.
    pub fn wall_time(&self, time: Timestamp) -> Timestamp {
        self.cluster.day_offset.to_wall_clock(time)
    }

    /// Returns the SHA-256 digest of the encoded cluster state. Two replicas at the same Raft log index have the same
    /// digest.
    pub fn digest(&self) -> [u8; 32] {
        Sha256::digest(crate::codec::encode_fleet(self)).into()
    }

    fn apply_change(&mut self, at: LogPosition, change: &Change) -> ApplyResult {
        let initialised = !self.cluster.id.0.is_empty();
        if !initialised && !matches!(change, Change::InitCluster { .. } | Change::FoundCluster { .. }) {
            return Err(Rejection::NotInitialised);
        }
        match change {
            Change::InitCluster { id, name, member } => self.init_cluster(at, id, name, member),
            Change::FoundCluster { id, name, member, trust } => {
                self.init_secured_cluster(at, (id, name), member, trust)
            }
            // The command was proposed before mTLS was enabled, or before enabling it began.
            Change::AddMember { .. } if self.trust.is_some() => {
                Err(Rejection::Stale { why: "the cluster now identifies its nodes by their keys".to_owned() })
            }
            Change::AddMember { member } => self.add_member(at, NodeId(at.index), member),
            Change::AdmitMember { member, key, invitation } => {
                self.admit_member(at, member, key, invitation.as_deref())
            }
            Change::ReplaceMember(change) => self.replace_member(at, change),
            Change::ClearAlarms { ids } => self.clear_alarms(at, ids),
            Change::Trust(change) => self.change_trust(at, change),
            Change::Certificate(change) => self.change_certificates(at, change),
            Change::Domain(change) => self.change_domains(at, change.clone()).map(|()| Reply::Done),
            Change::Issuance(change) => Ok(self.change_issuance(change)),
            Change::Finalize => self.finalize(at),
            Change::Module { module, change } => self.change_module(at, *module, change),
            Change::Team(change) => self.change_team(at, change),
            Change::InTeam { team, authorized_at, change } => {
                self.change_in_team(at, team, *authorized_at, change)
            }
            Change::By { who, change } => {
                let result = self.apply_change(at, change);
                self.record_audit_entry(at, who, change, &result);
                result
            }
            Change::UpdateMember { node, member } => self.update_member(at, *node, member),
            Change::SetAvailability { node, availability } => self.set_availability(at, *node, *availability),
            Change::SetBallot { node, ballot } => self.set_voter_preference(at, *node, *ballot),
            Change::DrainNode { node, deadline, quiet, leaves, cut } => {
                self.drain_node(at, *node, (*deadline, *quiet), *leaves, *cut)
            }
            Change::ApplyApps { apps } => self.apply_apps(at, apps, sync::Author::User),
            Change::SyncApps { apps } => self.apply_apps(at, apps, sync::Author::Sync),
            Change::AmendApp { app, if_version, specs } => self.amend_app(at, app, *if_version, specs),
            Change::RestoreApps { apps } => self.restore_apps(at, apps),
            Change::Restore(change) => self.apply_restore(at, change),
            Change::DeleteApp { app, if_version } => self.delete_app(at, app, *if_version),
            Change::Rollback { app, to, if_version, placed } => {
                self.roll_back_app(at, app, *to, *if_version, placed)
            }
            Change::Steer { app, if_version, steer } => {
                self.control_rollout(at, app, *if_version, *steer)?;
                Ok(Reply::Done)
            }
            Change::ScaleApp { app, replicas, if_version } => self.scale_app(at, app, *replicas, *if_version),
            Change::SetTarget { app, target, order } => self.set_target(at, app, target, *order),
            Change::PurgeCache(purge) => self.purge_cache(purge),
            Change::SetServingTarget { app, target, order } => {
                self.set_serving_target(at, app, target, *order)
            }
            Change::PutBalancer { name, balancer, replace } => {
                self.put_balancer(at, name, balancer, *replace)
            }
            Change::SetPorts { ports } => {
                self.set_ports(at, ports);
                Ok(Reply::Done)
            }
            Change::RemoveBalancer { name } => self.remove_balancer(at, name),
            Change::RecordSyncEvent { team, source, message } => {
                self.record_event(at, None, None, format!("sync from {source}: {message}"));
                if let Some(event) = self.events.back_mut() {
                    Arc::make_mut(event).team.clone_from(team);
                }
                Ok(Reply::Done)
            }
            Change::TakeControl { term, node, day_offset } => {
                self.take_control(at, *term, *node, *day_offset)
            }
            Change::Coordinate { term, transition } => {
                let current = self.cluster.controller.term;
                if *term != current {
                    return Err(Rejection::StaleTerm { proposed: *term, current });
                }
                self.apply_transition(at, transition)
            }
        }
    }

    fn apply_transition(&mut self, at: LogPosition, transition: &Transition) -> ApplyResult {
        match transition {
            Transition::Advance { app, generation, steps, why } => {
                self.advance(at, app, *generation, steps, why)
            }
            Transition::Complete { app, generation } => self.complete(at, app, *generation),
            Transition::RollBack { app, generation, reason } => {
                self.roll_back_rollout(at, app, *generation, reason)
            }
            Transition::RolledBack { app, generation, missing } => {
                self.finish_rollback(at, app, *generation, missing)
            }
            Transition::Pause { app, generation, reason } => self.pause(at, app, *generation, reason),
            Transition::AwaitPromotion { app, generation } => self.await_promotion(at, app, *generation),
            Transition::Adopt { app, generation, reason } => self.adopt(at, app, *generation, reason),
            Transition::Replace { app, generation } => self.replace_candidate(at, app, *generation),
            Transition::Assign { node, app, generation, desired } => {
                self.assign(at, *node, app, *generation, *desired)
            }
            Transition::Forget { node, app, generation } => {
                self.remove_assignment(at, *node, app, *generation)
            }
            Transition::Place { app, generation, node } => self.place(at, app, *generation, *node),
            Transition::PlaceStable { app, generation, node } => {
                self.place_stable(at, app, *generation, *node)
            }
            Transition::JoinRollout { app, generation, node } => {
                self.join_rollout(at, app, *generation, *node)
            }
            Transition::Note { app, node, message } => self.record_node_message(at, app, *node, message),
            Transition::ChoosePorts { node, app, generation, taken } => {
                self.replace_ports(at, *node, app, *generation, taken)
            }
            Transition::AdvanceDrain { node, phase, why } => self.advance_drain(at, *node, *phase, why),
            Transition::FailDrain { node, why } => self.fail_drain(at, *node, why),
            Transition::RecordPresence { node, presence, why } => {
                self.record_liveness(at, *node, *presence, why)
            }
            Transition::ChooseTarget { app, pool, chosen } => self.choose_target(at, app, pool, chosen),
            Transition::Scale { app, replicas, short, reason } => {
                self.autoscale(at, app, *replicas, *short, reason)
            }
        }?;
        Ok(Reply::Done)
    }

    fn record_node_message(
        &mut self,
        at: LogPosition,
        app: &AppName,
        node: NodeId,
        message: &str,
    ) -> Result<(), Rejection> {
        if !self.apps.contains_key(app) {
            return Err(Rejection::NoSuchApp { app: app.clone() });
        }
        let text = format!("node {}: {message}", self.node_name(node));
        self.record_event(at, Some(app), Some(node), text);
        Ok(())
    }

    fn cached_result(&self, request: &RequestId) -> Option<ApplyResult> {
        let last = self.requests.get(&request.client)?;
        match request.sequence.cmp(&last.sequence) {
            std::cmp::Ordering::Equal => Some(last.answer.clone()),
            std::cmp::Ordering::Less => Some(Err(Rejection::StaleRequest {
                client: request.client.clone(),
                sequence: request.sequence,
            })),
            std::cmp::Ordering::Greater => None,
        }
    }

    fn cache_result(&mut self, index: u64, request: &RequestId, result: &ApplyResult) {
        if !self.requests.contains_key(&request.client)
            && self.requests.len() >= CLIENTS_MAX
            && let Some(oldest) = self.requests.iter().min_by_key(|(_, last)| last.index)
        {
            let client = oldest.0.clone();
            self.requests.remove(&client);
        }
        let completed = CompletedRequest { sequence: request.sequence, answer: result.clone(), index };
        self.requests.insert(request.client.clone(), Arc::new(completed));
    }

    fn record_event(
        &mut self,
        at: LogPosition,
        app: Option<&AppName>,
        node: Option<NodeId>,
        message: String,
    ) {
        let message = audit::truncate_text(message);
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
        }
        let event =
            Event { index: at.index, time: at.wall_time, app: app.cloned(), node, team: None, message };
        self.events.push_back(Arc::new(event));
    }
}
