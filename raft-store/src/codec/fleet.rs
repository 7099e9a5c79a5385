//! Protobuf encoding of the whole replicated state, for snapshots and digests.
//!
//! All data of an app is nested in its record, so its name is written once. Derived data is omitted: the port table is
//! rebuilt from the assignments, and a history entry takes its spec from its generation.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_spec::{AppSpec, ModuleDigest};
use imbl::OrdMap;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    DecodeError, command,
    command::{read_voter_preference, write_voter_preference},
    corrupt, domain, read_app_name, read_app_spec, read_json, read_module_digest, read_port, required,
    restore, write_json,
};
use crate::{
    Absence, App, AppliedAs, Assignment, Audit, CachePurges, Cause, ChosenTarget, Cluster, ClusterId,
    CompletedRequest, Controller, Event, Fleet, Generation, GenerationId, GenerationState, HistoryEntry,
    Module, NodeId, PortReservations, Promotion, Rollout, RolloutState, Scale, ScaledBy, StopReason,
    SyncState, TargetSetting, Timestamp, VoterPreference, WallClockOffset,
    fleet::{migration, sync::FileDigest},
};

pub(crate) mod wire {
    use prost::{Enumeration, Message};

    use super::super::{command::wire as command, reply::wire::Answer, restore::wire as restore};

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Fleet {
        #[prost(uint64, tag = "1")]
        pub(crate) index: u64,
        #[prost(message, optional, tag = "2")]
        pub(crate) cluster: Option<Cluster>,
        #[prost(message, repeated, tag = "3")]
        pub(crate) members: Vec<Member>,
        #[prost(message, repeated, tag = "4")]
        pub(crate) apps: Vec<App>,
        #[prost(message, repeated, tag = "5")]
        pub(crate) events: Vec<Event>,
        #[prost(message, repeated, tag = "6")]
        pub(crate) requests: Vec<Request>,
        #[prost(message, repeated, tag = "20")]
        pub(crate) balancers: Vec<command::Balancer>,
        #[prost(message, repeated, tag = "61")]
        pub(crate) port_reservations: Vec<restore::Reservation>,
        #[prost(message, repeated, tag = "62")]
        pub(crate) deferred_balancers: Vec<restore::DeferredBalancer>,
        /// The `[[port]]` tables, as JSON; absent if there are none.
        #[prost(bytes = "vec", optional, tag = "63")]
        pub(crate) port_tables: Option<Vec<u8>>,
        /// The cluster's security state (CAs, keys and users), as JSON; absent in a cluster without mTLS.
        #[prost(bytes = "vec", optional, tag = "40")]
        pub(crate) trust: Option<Vec<u8>>,
        #[prost(message, repeated, tag = "41")]
        pub(crate) audit: Vec<Audit>,
        /// The records of disaster recoveries, replaced members and data loss alarms, as JSON; absent if there were
        /// none.
        #[prost(bytes = "vec", optional, tag = "42")]
        pub(crate) recovery: Option<Vec<u8>>,
        /// The cluster's teams and the resources that they own, as JSON; absent if there are no teams.
        #[prost(bytes = "vec", optional, tag = "46")]
        pub(crate) teams: Option<Vec<u8>>,
        #[prost(uint64, tag = "70")]
        pub(crate) time: u64,
        #[prost(message, repeated, tag = "130")]
        pub(crate) certificates: Vec<Record>,
        #[prost(message, repeated, tag = "180")]
        pub(crate) modules: Vec<Module>,
        /// The cluster's ACME issuer (the CA that certificates are ordered from), serialized as JSON.
        #[prost(bytes = "vec", optional, tag = "131")]
        pub(crate) issuer: Option<Vec<u8>>,
        #[prost(message, repeated, tag = "132")]
        pub(crate) orders: Vec<Record>,
        /// The cluster's internal CA, encoded as JSON.
        #[prost(bytes = "vec", optional, tag = "133")]
        pub(crate) root: Option<Vec<u8>>,
        #[prost(uint64, tag = "140")]
        pub(crate) cache_purge_count: u64,
        /// The most recent purges of the HTTP caches, each as JSON.
        #[prost(bytes = "vec", repeated, tag = "141")]
        pub(crate) cache_purges: Vec<Vec<u8>>,
        #[prost(message, optional, tag = "210")]
        pub(crate) domains: Option<super::domain::wire::Domains>,
        /// The budgets of the CAs and the account with the second, as JSON.
        #[prost(bytes = "vec", optional, tag = "211")]
        pub(crate) issuance: Option<Vec<u8>>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Module {
        #[prost(bytes = "vec", tag = "1")]
        pub(crate) digest: Vec<u8>,
        #[prost(uint64, tag = "2")]
        pub(crate) size: u64,
        #[prost(message, repeated, tag = "3")]
        pub(crate) parts: Vec<command::ModulePart>,
        #[prost(bool, tag = "4")]
        pub(crate) is_whole: bool,
        #[prost(uint64, tag = "5")]
        pub(crate) begun: u64,
        #[prost(uint64, tag = "6")]
        pub(crate) since: u64,
    }

    /// An entry of a map by name, such as a certificate or an ACME order.
    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Record {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        /// The value, as JSON.
        #[prost(bytes = "vec", tag = "2")]
        pub(crate) content: Vec<u8>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Audit {
        #[prost(uint64, tag = "1")]
        pub(crate) index: u64,
        #[prost(uint64, tag = "2")]
        pub(crate) time: u64,
        #[prost(string, tag = "3")]
        pub(crate) who: String,
        #[prost(string, tag = "4")]
        pub(crate) what: String,
        /// Why the change to the cluster state was rejected; empty if it was applied.
        #[prost(string, tag = "5")]
        pub(crate) refusal: String,
        #[prost(bool, tag = "6")]
        pub(crate) is_routine: bool,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Cluster {
        #[prost(string, tag = "1")]
        pub(crate) id: String,
        #[prost(string, tag = "2")]
        pub(crate) name: String,
        #[prost(uint32, tag = "3")]
        pub(crate) format_level: u32,
        #[prost(uint64, tag = "4")]
        pub(crate) controller_term: u64,
        #[prost(uint64, tag = "5")]
        pub(crate) controller_node: u64,
        #[prost(sint64, tag = "70")]
        pub(crate) day_offset_ms: i64,
        #[prost(string, repeated, tag = "60")]
        pub(crate) formerly: Vec<String>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Member {
        #[prost(uint64, tag = "1")]
        pub(crate) node: u64,
        #[prost(message, optional, tag = "2")]
        pub(crate) member: Option<command::Member>,
        #[prost(message, optional, tag = "3")]
        pub(crate) absence: Option<Absence>,
        #[prost(enumeration = "command::Ballot", tag = "90")]
        pub(crate) ballot: i32,
    }

    #[derive(Clone, Copy, PartialEq, Message)]
    pub(crate) struct Absence {
        #[prost(uint64, tag = "1")]
        pub(crate) since: u64,
        #[prost(bool, tag = "2")]
        pub(crate) planned: bool,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct App {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        #[prost(uint64, tag = "2")]
        pub(crate) version: u64,
        #[prost(uint64, tag = "3")]
        pub(crate) wanted: u64,
        #[prost(uint64, optional, tag = "4")]
        pub(crate) serving: Option<u64>,
        #[prost(message, repeated, tag = "5")]
        pub(crate) history: Vec<HistoryEntry>,
        #[prost(bool, tag = "6")]
        pub(crate) deleted: bool,
        #[prost(message, repeated, tag = "7")]
        pub(crate) generations: Vec<Generation>,
        #[prost(message, optional, tag = "8")]
        pub(crate) scale: Option<Scale>,
        #[prost(message, repeated, tag = "120")]
        pub(crate) targets: Vec<TargetSetting>,
        #[prost(message, repeated, tag = "10")]
        pub(crate) chosen: Vec<ChosenTarget>,
        /// JSON.
        #[prost(bytes = "vec", optional, tag = "11")]
        pub(crate) port_trust: Option<Vec<u8>>,
        #[prost(message, optional, tag = "9")]
        pub(crate) sync: Option<SyncState>,
    }

    #[derive(Clone, Copy, PartialEq, Message)]
    pub(crate) struct SyncState {
        #[prost(fixed64, tag = "1")]
        pub(crate) sent: u64,
        #[prost(bool, tag = "2")]
        pub(crate) held: bool,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct ChosenTarget {
        #[prost(string, tag = "1")]
        pub(crate) pool: String,
        #[prost(string, tag = "2")]
        pub(crate) target: String,
        #[prost(string, tag = "3")]
        pub(crate) address: String,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct TargetSetting {
        #[prost(string, tag = "1")]
        pub(crate) target: String,
        #[prost(uint64, optional, tag = "2")]
        pub(crate) drained: Option<u64>,
        #[prost(uint32, optional, tag = "3")]
        pub(crate) weight: Option<u32>,
    }

    #[derive(Clone, Copy, PartialEq, Message)]
    pub(crate) struct Scale {
        /// The app's replica count; 0 means that it runs on all nodes.
        #[prost(uint32, tag = "1")]
        pub(crate) replicas: u32,
        #[prost(bool, tag = "2")]
        pub(crate) by_user: bool,
        #[prost(uint64, tag = "3")]
        pub(crate) since: u64,
        #[prost(uint32, tag = "4")]
        pub(crate) short: u32,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct HistoryEntry {
        #[prost(uint64, tag = "1")]
        pub(crate) version: u64,
        #[prost(uint64, tag = "2")]
        pub(crate) generation: u64,
        #[prost(uint64, tag = "3")]
        pub(crate) time: u64,
        #[prost(uint64, optional, tag = "4")]
        pub(crate) rolled_back_to: Option<u64>,
        #[prost(enumeration = "RolloutState", optional, tag = "5")]
        pub(crate) outcome: Option<i32>,
        /// The number and the digest that an amended version was applied with.
        #[prost(uint64, optional, tag = "6")]
        pub(crate) applied_version: Option<u64>,
        #[prost(fixed64, tag = "7")]
        pub(crate) applied_digest: u64,
        /// App spec as canonical JSON. Present in an entry of the app's version history only if no stored config
        /// generation holds that spec.
        #[prost(bytes = "vec", optional, tag = "60")]
        pub(crate) spec: Option<Vec<u8>>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Generation {
        #[prost(uint64, tag = "1")]
        pub(crate) id: u64,
        /// App spec as canonical JSON.
        #[prost(bytes = "vec", tag = "2")]
        pub(crate) spec: Vec<u8>,
        #[prost(bytes = "vec", tag = "3")]
        pub(crate) digest: Vec<u8>,
        #[prost(enumeration = "GenerationState", tag = "4")]
        pub(crate) state: i32,
        #[prost(message, optional, tag = "5")]
        pub(crate) rollout: Option<Rollout>,
        #[prost(message, repeated, tag = "6")]
        pub(crate) assignments: Vec<Assignment>,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
    #[repr(i32)]
    pub(crate) enum GenerationState {
        Unknown = 0,
        Staged = 1,
        Serving = 2,
        Draining = 3,
        Retired = 4,
        Failed = 5,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Rollout {
        #[prost(uint64, optional, tag = "1")]
        pub(crate) from: Option<u64>,
        #[prost(enumeration = "RolloutState", tag = "2")]
        pub(crate) state: i32,
        #[prost(message, repeated, tag = "3")]
        pub(crate) steps: Vec<command::NodeStep>,
        #[prost(uint64, tag = "4")]
        pub(crate) started: u64,
        #[prost(uint64, tag = "5")]
        pub(crate) progressed: u64,
        #[prost(string, tag = "6")]
        pub(crate) reason: String,
        #[prost(enumeration = "Promotion", tag = "7")]
        pub(crate) promotion: i32,
        #[prost(enumeration = "StopReason", tag = "8")]
        pub(crate) reason_kind: i32,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
    #[repr(i32)]
    pub(crate) enum StopReason {
        Unset = 0,
        PausedByUser = 1,
        AbortedByUser = 2,
        Failure = 3,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
    #[repr(i32)]
    pub(crate) enum Promotion {
        AsSpecified = 0,
        Promoted = 1,
        Full = 2,
        Awaited = 3,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
    #[repr(i32)]
    pub(crate) enum RolloutState {
        Unknown = 0,
        Progressing = 1,
        Paused = 2,
        RollingBack = 3,
        RolledBack = 4,
        Completed = 5,
        Failed = 6,
        Superseded = 7,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Assignment {
        #[prost(uint64, tag = "1")]
        pub(crate) node: u64,
        #[prost(enumeration = "command::Desired", tag = "2")]
        pub(crate) desired: i32,
        #[prost(uint32, repeated, tag = "3")]
        pub(crate) ports: Vec<u32>,
        #[prost(uint64, tag = "4")]
        pub(crate) index: u64,
        #[prost(uint64, tag = "5")]
        pub(crate) since: u64,
        #[prost(uint32, tag = "6")]
        pub(crate) percent: u32,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Event {
        #[prost(uint64, tag = "1")]
        pub(crate) index: u64,
        #[prost(uint64, tag = "2")]
        pub(crate) time: u64,
        #[prost(string, optional, tag = "3")]
        pub(crate) app: Option<String>,
        #[prost(uint64, optional, tag = "4")]
        pub(crate) node: Option<u64>,
        #[prost(string, tag = "5")]
        pub(crate) message: String,
        /// Empty if there is none.
        #[prost(string, optional, tag = "6")]
        pub(crate) team: Option<String>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Request {
        #[prost(string, tag = "1")]
        pub(crate) client: String,
        #[prost(uint64, tag = "2")]
        pub(crate) sequence: u64,
        #[prost(message, optional, tag = "3")]
        pub(crate) answer: Option<Answer>,
        #[prost(uint64, tag = "4")]
        pub(crate) index: u64,
    }
}

impl From<&Fleet> for wire::Fleet {
    fn from(fleet: &Fleet) -> Self {
        let members = fleet.members.iter();
        let members = members.map(|(node, member)| wire::Member {
            node: node.0,
            member: Some(member.as_ref().into()),
            absence: fleet
                .absences
                .get(node)
                .map(|absence| wire::Absence { since: absence.since.0, planned: absence.planned }),
            ballot: write_voter_preference(fleet.ballots.get(node).copied().unwrap_or_default()),
        });
        // Group the assignments in one pass: a lookup per node and generation would be far slower.
        let mut assignments: BTreeMap<_, Vec<wire::Assignment>> = BTreeMap::new();
        for (node, node_assignments) in &fleet.assignments {
            for (key, assignment) in node_assignments {
                assignments.entry(key).or_default().push(write_assignment(*node, assignment));
            }
        }
        let mut apps: BTreeMap<_, wire::App> =
            fleet.apps.iter().map(|(name, app)| (name, write_app(name.to_string(), app))).collect();
        for (key, generation) in &fleet.generations {
            if let Some(app) = apps.get_mut(&key.0) {
                app.generations.push(wire::Generation {
                    id: key.1.0,
                    spec: generation.spec.to_stored(),
                    digest: generation.digest.to_vec(),
                    state: wire::GenerationState::from(generation.state).into(),
                    rollout: fleet.rollouts.get(key).map(|rollout| rollout.as_ref().into()),
                    assignments: assignments.remove(key).unwrap_or_default(),
                });
            }
        }
        let events = fleet.events.iter().map(|event| wire::Event {
            index: event.index,
            time: event.time.0,
            app: event.app.as_ref().map(ToString::to_string),
            node: event.node.map(|node| node.0),
            message: event.message.clone(),
            team: Some(event.team.clone().unwrap_or_default()),
        });
        let parts = [(&fleet.audit, false), (&fleet.routine_audit, true)].into_iter();
        let mut audit = Vec::from_iter(parts.flat_map(|(part, is_routine)| {
            part.iter().map(move |entry| wire::Audit {
                is_routine,
                index: entry.index,
                time: entry.time.0,
                who: entry.who.clone(),
                what: entry.what.clone(),
                refusal: entry.refusal.clone(),
            })
        }));
        audit.sort_by_key(|entry| entry.index);
        let balancers = fleet.balancers.iter();
        let balancers = balancers.map(|(name, balancer)| command::write_balancer(name, balancer));
        let reservations = fleet.port_reservations.iter();
        let deferred = fleet.deferred_balancers.iter();
        let requests = fleet.requests.iter().map(|(client, last)| wire::Request {
            client: client.clone(),
            sequence: last.sequence,
            answer: Some((&last.answer).into()),
            index: last.index,
        });
        Self {
            domains: domain::write(fleet.domains.iter()),
            issuance: (fleet.issuance != Arc::default()).then(|| write_json(&fleet.issuance)),
            index: fleet.index,
            cluster: Some(wire::Cluster {
                id: fleet.cluster.id.0.clone(),
                name: fleet.cluster.name.clone(),
                format_level: fleet.cluster.format_level,
                controller_term: fleet.cluster.controller.term,
                controller_node: fleet.cluster.controller.node.0,
                day_offset_ms: fleet.cluster.day_offset.0,
                formerly: fleet.cluster.formerly.iter().map(ToString::to_string).collect(),
            }),
            members: members.collect(),
            apps: apps.into_values().collect(),
            events: events.collect(),
            requests: requests.collect(),
            balancers: balancers.collect(),
            port_reservations: reservations
                .map(|(app, ports)| restore::write_reservation(app, ports))
                .collect(),
            deferred_balancers: deferred.map(|(name, one)| restore::write_deferred(name, one)).collect(),
            trust: fleet.trust.as_ref().map(|trust| write_json(trust.as_ref())),
            recovery: (fleet.recovery != Arc::default()).then(|| write_json(fleet.recovery.as_ref())),
            port_tables: (!fleet.port_tables.is_empty()).then(|| write_json(&fleet.port_tables)),
            teams: (!fleet.teams.is_empty()).then(|| write_json(&fleet.teams)),
            time: fleet.time.0,
            cache_purge_count: fleet.cache_purges.count,
            cache_purges: fleet.cache_purges.recent.iter().map(|purge| write_json(purge.as_ref())).collect(),
            audit,
            certificates: write_records(&fleet.certificates),
            modules: fleet.modules.iter().map(|(digest, module)| write_module(*digest, module)).collect(),
            issuer: fleet.issuer.as_ref().map(|issuer| write_json(issuer.as_ref())),
            orders: write_records(&fleet.orders),
            root: fleet.root.as_ref().map(|root| write_json(root.as_ref())),
        }
    }
}

impl TryFrom<wire::Fleet> for Fleet {
    type Error = DecodeError;
    fn try_from(wire: wire::Fleet) -> Result<Self, DecodeError> {
        let cluster = required(wire.cluster, "missing cluster")?;
        migration::wire::check_level(cluster.format_level)?;
        let mut fleet = Self {
            index: wire.index,
            time: Timestamp(wire.time),
            cluster: Cluster {
                id: ClusterId(cluster.id),
                name: cluster.name,
                format_level: cluster.format_level,
                controller: Controller {
                    term: cluster.controller_term,
                    node: NodeId(cluster.controller_node),
                },
                day_offset: WallClockOffset(cluster.day_offset_ms),
                formerly: cluster.formerly.into_iter().map(ClusterId).collect(),
            },
            trust: read_optional(wire.trust)?.map(Arc::new),
            port_tables: read_optional(wire.port_tables)?.unwrap_or_default(),
            teams: read_optional(wire.teams)?.unwrap_or_default(),
            recovery: read_optional(wire.recovery)?.unwrap_or_default(),
            certificates: read_records(wire.certificates)?,
            root: read_optional(wire.root)?.map(Arc::new),
            issuer: read_optional(wire.issuer)?.map(Arc::new),
            orders: read_records(wire.orders)?,
            issuance: read_optional(wire.issuance)?.unwrap_or_default(),
            cache_purges: CachePurges {
                count: wire.cache_purge_count,
                recent: read_all(wire.cache_purges, |purge| read_json(&purge).map(Arc::new))?,
            },
            deferred_balancers: read_all(wire.deferred_balancers, restore::read_deferred)?,
            balancers: read_all(wire.balancers, |balancer| {
                command::read_balancer(balancer).map(|(name, balancer)| (name, Arc::new(balancer)))
            })?,
            modules: read_all(wire.modules, read_module)?,
            events: read_all(wire.events, |wire::Event { index, time, app, node, message, team }| {
                let team = migration::wire::read_event_team(team, &message);
                let app = app.as_deref().map(read_app_name).transpose()?;
                Ok(Arc::new(Event {
                    index,
                    time: Timestamp(time),
                    app,
                    node: node.map(NodeId),
                    team,
                    message,
                }))
            })?,
            audit: read_audit(&wire.audit, |entry| !entry.is_routine),
            routine_audit: read_audit(&wire.audit, |entry| entry.is_routine),
            requests: read_all(wire.requests, |wire::Request { client, sequence, answer, index }| {
                let answer = required(answer, "missing command result")?.into_result()?;
                Ok((client, Arc::new(CompletedRequest { sequence, answer, index })))
            })?,
            // These are filled in below. There is no base value, so that a new field cannot be left out of snapshots.
            members: OrdMap::new(),
            absences: BTreeMap::new(),
            ballots: BTreeMap::new(),
            apps: OrdMap::new(),
            generations: OrdMap::new(),
            assignments: OrdMap::new(),
            rollouts: OrdMap::new(),
            ports: OrdMap::new(),
            domains: Default::default(),
            port_reservations: PortReservations::default(),
        };
        domain::read_into(&mut fleet.domains, wire.domains)?;
        for member in wire.members {
            let decoded = required(member.member, "missing member")?.try_into()?;
            fleet.members.insert(NodeId(member.node), Arc::new(decoded));
            let preference = read_voter_preference(member.ballot)?;
            if preference != VoterPreference::Open {
                fleet.ballots.insert(NodeId(member.node), preference);
            }
            if let Some(wire::Absence { since, planned }) = member.absence {
                fleet.absences.insert(NodeId(member.node), Absence { since: Timestamp(since), planned });
            }
        }
        for app in wire.apps {
            read_app(&mut fleet, app)?;
        }
        for reservation in wire.port_reservations {
            let (app, ports) = restore::read_reservation(reservation)?;
            fleet.port_reservations.insert(app, ports);
        }
        fleet.ports = fleet.held_ports().map_err(|reason| corrupt(&reason))?;
        migration::wire::complete_snapshot(&mut fleet);
        Ok(fleet)
    }
}

fn read_audit(entries: &[wire::Audit], is_in_part: fn(&&wire::Audit) -> bool) -> imbl::Vector<Arc<Audit>> {
    let entries = entries.iter().filter(is_in_part).cloned();
    let read = |wire::Audit { index, time, who, what, refusal, is_routine: _ }| {
        Arc::new(Audit { index, time: Timestamp(time), who, what, refusal })
    };
    entries.map(read).collect()
}

fn write_records<T: Serialize>(map: &OrdMap<String, Arc<T>>) -> Vec<wire::Record> {
    map.iter()
        .map(|(name, value)| wire::Record { name: name.clone(), content: write_json(&**value) })
        .collect()
}

fn read_records<T: DeserializeOwned>(
    records: Vec<wire::Record>,
) -> Result<OrdMap<String, Arc<T>>, DecodeError> {
    read_all(records, |record| Ok((record.name, Arc::new(read_json::<T>(&record.content)?))))
}

fn read_optional<T: DeserializeOwned>(json: Option<Vec<u8>>) -> Result<Option<T>, DecodeError> {
    json.map(|json| read_json(&json)).transpose()
}

fn read_all<W, T, C: FromIterator<T>>(
    all: Vec<W>,
    read: impl Fn(W) -> Result<T, DecodeError>,
) -> Result<C, DecodeError> {
    all.into_iter().map(read).collect()
}

fn write_module(digest: ModuleDigest, module: &Module) -> wire::Module {
    wire::Module {
        digest: digest.0.to_vec(),
        size: module.size,
        parts: module.parts.iter().map(|part| command::write_part(part)).collect(),
        is_whole: module.is_whole,
        begun: module.begun,
        since: module.since.0,
    }
}

fn read_module(wire: wire::Module) -> Result<(ModuleDigest, Arc<Module>), DecodeError> {
    let module = Module {
        size: wire.size,
        parts: wire.parts.into_iter().map(|part| Arc::new(command::read_part(part))).collect(),
        is_whole: wire.is_whole,
        begun: wire.begun,
        since: Timestamp(wire.since),
    };
    Ok((read_module_digest(&wire.digest)?, Arc::new(module)))
}

pub(super) fn write_history(entry: &HistoryEntry) -> wire::HistoryEntry {
    wire::HistoryEntry {
        version: entry.version,
        generation: entry.generation.0,
        time: entry.time.0,
        rolled_back_to: match entry.cause {
            Cause::Applied => None,
            Cause::RolledBackTo { version } => Some(version),
        },
        outcome: entry.outcome.map(|outcome| wire::RolloutState::from(outcome).into()),
        applied_version: entry.applied_as.map(|applied| applied.version),
        applied_digest: entry.applied_as.map_or(0, |applied| applied.digest.0),
        spec: (entry.generation == GenerationId(0)).then(|| entry.spec.to_stored()),
    }
}

/// Decodes an entry of an app's version history. `spec_of` looks up a config generation's spec for entries that do not
/// embed one.
pub(super) fn read_history(
    entry: wire::HistoryEntry,
    spec_of: impl Fn(u64) -> Result<Arc<AppSpec>, DecodeError>,
) -> Result<HistoryEntry, DecodeError> {
    Ok(HistoryEntry {
        version: entry.version,
        generation: GenerationId(entry.generation),
        spec: match entry.spec {
            Some(spec) => Arc::new(read_app_spec(&spec)?),
            None => spec_of(entry.generation)?,
        },
        time: Timestamp(entry.time),
        cause: entry.rolled_back_to.map_or(Cause::Applied, |version| Cause::RolledBackTo { version }),
        outcome: entry.outcome.map(read_rollout_state).transpose()?,
        applied_as: entry
            .applied_version
            .map(|version| AppliedAs { version, digest: FileDigest(entry.applied_digest) }),
    })
}

fn write_app(name: String, app: &App) -> wire::App {
    let history = app.history.iter().map(write_history);
    wire::App {
        name,
        version: app.version,
        wanted: app.wanted.0,
        serving: app.serving.map(|generation| generation.0),
        history: history.collect(),
        deleted: app.deleted,
        generations: Vec::new(),
        scale: app.scale.map(|scale| wire::Scale {
            replicas: command::write_replicas(scale.replicas),
            by_user: scale.by == ScaledBy::User,
            since: scale.since.0,
            short: scale.short,
        }),
        targets: app.targets.iter().map(write_target).collect(),
        chosen: app.chosen.iter().map(write_chosen).collect(),
        port_trust: (!app.port_trust.is_empty()).then(|| write_json(&app.port_trust)),
        sync: app.sync.map(write_sync),
    }
}

pub(super) fn write_sync(state: SyncState) -> wire::SyncState {
    wire::SyncState { sent: state.sent.0, held: state.held }
}

pub(super) fn read_sync(wire: wire::SyncState) -> SyncState {
    SyncState { sent: FileDigest(wire.sent), held: wire.held }
}

pub(super) fn write_chosen((pool, chosen): (&String, &ChosenTarget)) -> wire::ChosenTarget {
    wire::ChosenTarget { pool: pool.clone(), target: chosen.target.clone(), address: chosen.address.clone() }
}

pub(super) fn read_chosen(wire: wire::ChosenTarget) -> (String, ChosenTarget) {
    (wire.pool, ChosenTarget { target: wire.target, address: wire.address })
}

fn write_target((target, setting): (&String, &TargetSetting)) -> wire::TargetSetting {
    let drained = setting.drained.map(|since| since.0);
    wire::TargetSetting { target: target.clone(), drained, weight: setting.weight }
}

fn read_target(wire: wire::TargetSetting) -> (String, TargetSetting) {
    (wire.target, TargetSetting { drained: wire.drained.map(Timestamp), weight: wire.weight })
}

fn read_app(fleet: &mut Fleet, app: wire::App) -> Result<(), DecodeError> {
    let name = read_app_name(&app.name)?;
    for generation in app.generations {
        let key = (name.clone(), GenerationId(generation.id));
        for encoded in generation.assignments {
            let (node, assignment) = read_assignment(encoded)?;
            fleet.assignments.entry(node).or_default().insert(key.clone(), Arc::new(assignment));
        }
        if let Some(rollout) = generation.rollout {
            fleet.rollouts.insert(key.clone(), Arc::new(rollout.try_into()?));
        }
        let digest = generation.digest.try_into().map_err(|_| corrupt("spec digest is not 32 bytes long"))?;
        let state = read_generation_state(generation.state)?;
        let spec = Arc::new(read_app_spec(&generation.spec)?);
        fleet.generations.insert(key, Arc::new(Generation { spec, digest, state }));
    }
    let spec_of = |generation: u64| {
        let record = fleet.generations.get(&(name.clone(), GenerationId(generation)));
        record.map(|record| record.spec.clone()).ok_or_else(|| corrupt("app refers to a missing generation"))
    };
    let history = app.history.into_iter().map(|entry| read_history(entry, spec_of));
    let decoded = App {
        spec: spec_of(app.wanted)?,
        version: app.version,
        wanted: GenerationId(app.wanted),
        serving: app.serving.map(GenerationId),
        history: history.collect::<Result<_, DecodeError>>()?,
        deleted: app.deleted,
        scale: app.scale.map(|scale| Scale {
            replicas: command::read_replicas(scale.replicas),
            by: if scale.by_user { ScaledBy::User } else { ScaledBy::Autoscaler },
            since: Timestamp(scale.since),
            short: scale.short,
        }),
        targets: app.targets.into_iter().map(read_target).collect(),
        chosen: app.chosen.into_iter().map(read_chosen).collect(),
        port_trust: read_optional(app.port_trust)?.unwrap_or_default(),
        sync: app.sync.map(read_sync),
    };
    fleet.apps.insert(name, Arc::new(decoded));
    Ok(())
}

fn write_assignment(node: NodeId, assignment: &Assignment) -> wire::Assignment {
    wire::Assignment {
        node: node.0,
        desired: command::wire::Desired::from(assignment.desired).into(),
        ports: assignment.ports.iter().map(|port| u32::from(*port)).collect(),
        index: assignment.index,
        since: assignment.since.0,
        percent: assignment.percent.into(),
    }
}

fn read_assignment(wire: wire::Assignment) -> Result<(NodeId, Assignment), DecodeError> {
    let assignment = Assignment {
        desired: command::read_desired(wire.desired)?,
        percent: command::read_percent(wire.percent)?,
        ports: wire.ports.into_iter().map(read_port).collect::<Result<_, _>>()?,
        index: wire.index,
        since: Timestamp(wire.since),
    };
    Ok((NodeId(wire.node), assignment))
}

impl From<&Rollout> for wire::Rollout {
    fn from(rollout: &Rollout) -> Self {
        let steps = rollout.steps.iter();
        Self {
            from: rollout.from.map(|generation| generation.0),
            state: wire::RolloutState::from(rollout.state).into(),
            steps: steps.map(|(node, step)| command::write_node_step(*node, step)).collect(),
            started: rollout.started.0,
            progressed: rollout.progressed.0,
            reason: rollout.reason_text(),
            reason_kind: match rollout.reason {
                None => wire::StopReason::Unset,
                Some(StopReason::PausedByUser) => wire::StopReason::PausedByUser,
                Some(StopReason::AbortedByUser) => wire::StopReason::AbortedByUser,
                Some(StopReason::Failure(_)) => wire::StopReason::Failure,
            }
            .into(),
            promotion: match rollout.promotion {
                Promotion::AsSpecified => wire::Promotion::AsSpecified,
                Promotion::Awaited => wire::Promotion::Awaited,
                Promotion::Promoted => wire::Promotion::Promoted,
                Promotion::Full => wire::Promotion::Full,
            }
            .into(),
        }
    }
}

impl TryFrom<wire::Rollout> for Rollout {
    type Error = DecodeError;
    fn try_from(rollout: wire::Rollout) -> Result<Self, DecodeError> {
        Ok(Self {
            from: rollout.from.map(GenerationId),
            state: read_rollout_state(rollout.state)?,
            steps: rollout.steps.into_iter().map(command::read_node_step).collect::<Result<_, _>>()?,
            started: Timestamp(rollout.started),
            progressed: Timestamp(rollout.progressed),
            reason: match wire::StopReason::try_from(rollout.reason_kind) {
                Ok(wire::StopReason::Unset) => migration::wire::read_stop_reason(rollout.reason),
                Ok(wire::StopReason::PausedByUser) => Some(StopReason::PausedByUser),
                Ok(wire::StopReason::AbortedByUser) => Some(StopReason::AbortedByUser),
                Ok(wire::StopReason::Failure) => Some(StopReason::Failure(rollout.reason)),
                Err(_) => return required(None, "unknown reason of a rollout"),
            },
            promotion: match wire::Promotion::try_from(rollout.promotion) {
                Ok(wire::Promotion::AsSpecified) => Promotion::AsSpecified,
                Ok(wire::Promotion::Awaited) => Promotion::Awaited,
                Ok(wire::Promotion::Promoted) => Promotion::Promoted,
                Ok(wire::Promotion::Full) => Promotion::Full,
                Err(_) => return required(None, "unknown rollout promotion"),
            },
        })
    }
}

impl From<GenerationState> for wire::GenerationState {
    fn from(state: GenerationState) -> Self {
        match state {
            GenerationState::Staged => Self::Staged,
            GenerationState::Serving => Self::Serving,
            GenerationState::Draining => Self::Draining,
            GenerationState::Retired => Self::Retired,
            GenerationState::Failed => Self::Failed,
        }
    }
}

fn read_generation_state(number: i32) -> Result<GenerationState, DecodeError> {
    use wire::GenerationState as Wire;
    match Wire::try_from(number) {
        Ok(Wire::Staged) => Ok(GenerationState::Staged),
        Ok(Wire::Serving) => Ok(GenerationState::Serving),
        Ok(Wire::Draining) => Ok(GenerationState::Draining),
        Ok(Wire::Retired) => Ok(GenerationState::Retired),
        Ok(Wire::Failed) => Ok(GenerationState::Failed),
        Ok(Wire::Unknown) | Err(_) => required(None, "unknown generation state"),
    }
}

impl From<RolloutState> for wire::RolloutState {
    fn from(state: RolloutState) -> Self {
        match state {
            RolloutState::Progressing => Self::Progressing,
            RolloutState::Paused => Self::Paused,
            RolloutState::RollingBack => Self::RollingBack,
            RolloutState::RolledBack => Self::RolledBack,
            RolloutState::Completed => Self::Completed,
            RolloutState::Failed => Self::Failed,
            RolloutState::Superseded => Self::Superseded,
        }
    }
}

fn read_rollout_state(number: i32) -> Result<RolloutState, DecodeError> {
    use wire::RolloutState as Wire;
    match Wire::try_from(number) {
        Ok(Wire::Progressing) => Ok(RolloutState::Progressing),
        Ok(Wire::Paused) => Ok(RolloutState::Paused),
        Ok(Wire::RollingBack) => Ok(RolloutState::RollingBack),
        Ok(Wire::RolledBack) => Ok(RolloutState::RolledBack),
        Ok(Wire::Completed) => Ok(RolloutState::Completed),
        Ok(Wire::Failed) => Ok(RolloutState::Failed),
        Ok(Wire::Superseded) => Ok(RolloutState::Superseded),
        Ok(Wire::Unknown) | Err(_) => required(None, "unknown rollout state"),
    }
}
