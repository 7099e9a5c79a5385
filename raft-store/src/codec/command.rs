//! Protobuf encoding of Raft state machine commands.

use std::time::Duration;

use flotilla_spec::Replicas;

use super::{
    DecodeError, corrupt, fleet, read_app_name, read_app_spec, read_json, required, restore, write_json,
};
use crate::{
    ApplyApp, Batch, Change, ClusterId, Command, GenerationId, IssuanceChange, NodeId, RequestId, RestoreApp,
    TargetOverride, Timestamp, WallClockOffset, fleet::migration,
};

mod balancer;
mod member;
mod module;
mod transition;
#[allow(clippy::enum_variant_names, reason = "oneof variants are named after the commands")]
pub(super) mod wire;

pub(super) use balancer::{read_balancer, write_balancer};
pub(super) use member::{read_voter_preference, write_voter_preference};
pub(super) use module::{read_part, write_part};
pub(super) use transition::{read_desired, read_node_step, read_percent, write_node_step};

use member::read_availability;
use transition::{read_rollout_action, read_transition, write_rollout_action, write_transition};

impl From<&Batch> for wire::Batch {
    fn from(batch: &Batch) -> Self {
        Self { commands: batch.0.iter().map(Into::into).collect() }
    }
}

impl TryFrom<wire::Batch> for Batch {
    type Error = DecodeError;
    fn try_from(batch: wire::Batch) -> Result<Self, DecodeError> {
        batch.commands.into_iter().map(TryInto::try_into).collect::<Result<_, _>>().map(Self)
    }
}

impl From<&Command> for wire::Command {
    fn from(command: &Command) -> Self {
        Self {
            request: command.request.as_ref().map(|request| wire::RequestId {
                client: request.client.clone(),
                sequence: request.sequence,
            }),
            time: command.time.0,
            change: Some((&command.change).into()),
        }
    }
}

impl TryFrom<wire::Command> for Command {
    type Error = DecodeError;
    fn try_from(command: wire::Command) -> Result<Self, DecodeError> {
        let request = command.request.map(|id| RequestId { client: id.client, sequence: id.sequence });
        let change = required(command.change, "unknown command")?.try_into()?;
        Ok(Self { request, time: Timestamp(command.time), change })
    }
}

impl From<&Change> for wire::Change {
    fn from(change: &Change) -> Self {
        match change {
            Change::InitCluster { id, name, member } => Self::InitCluster(wire::InitCluster {
                id: id.0.clone(),
                name: name.clone(),
                member: Some(member.into()),
            }),
            Change::FoundCluster { id, name, member, trust } => Self::FoundCluster(wire::FoundCluster {
                cluster: Some(wire::InitCluster {
                    id: id.0.clone(),
                    name: name.clone(),
                    member: Some(member.into()),
                }),
                trust: write_json(trust),
            }),
            Change::AddMember { member } => Self::AddMember(member.into()),
            Change::AdmitMember { member, key, invitation } => Self::AdmitMember(wire::AdmitMember {
                member: Some(member.into()),
                key: write_json(key),
                invitation: invitation.clone(),
            }),
            Change::ReplaceMember(change) => Self::ReplaceMember(change.as_ref().into()),
            Change::ClearAlarms { ids } => Self::ClearAlarms(wire::ClearAlarms { ids: ids.clone() }),
            Change::Trust(change) => Self::Trust(write_json(change)),
            Change::Certificate(change) => Self::Certificate(write_json(change)),
            Change::Module { module, change } => Self::Module(module::write(module, change)),
            Change::Team(change) => Self::Team(write_json(change)),
            Change::InTeam { team, authorized_at, change } => Self::InTeam(Box::new(wire::InTeam {
                team: team.clone(),
                authorized_at: *authorized_at,
                change: Some(change.as_ref().into()),
            })),
            Change::By { who, change } => {
                Self::By(Box::new(wire::By { who: who.clone(), change: Some(change.as_ref().into()) }))
            }
            Change::UpdateMember { node, member } => {
                Self::UpdateMember(wire::UpdateMember { node: node.0, member: Some(member.into()) })
            }
            Change::SetAvailability { node, availability } => Self::SetAvailability(wire::SetAvailability {
                node: node.0,
                availability: wire::Availability::from(*availability).into(),
            }),
            Change::SetBallot { node, ballot } => {
                Self::SetBallot(wire::SetBallot { node: node.0, ballot: write_voter_preference(*ballot) })
            }
            Change::DrainNode { node, deadline, quiet, leaves, cut } => Self::DrainNode(wire::DrainNode {
                node: node.0,
                deadline_ms: millis(*deadline),
                quiet_ms: millis(*quiet),
                leaves: *leaves,
                cut: *cut,
            }),
            Change::ScaleApp { app, replicas, if_version } => Self::ScaleApp(wire::ScaleApp {
                app: app.to_string(),
                replicas: replicas.map(write_replicas),
                if_version: *if_version,
            }),
            Change::SetTarget { app, target, order } => Self::SetTarget(wire::SetTarget {
                app: app.to_string(),
                target: target.clone(),
                order: Some(write_target_override(*order)),
            }),
            Change::SetServingTarget { app, target, order } => Self::SetServingTarget(wire::SetTarget {
                app: app.to_string(),
                target: target.clone(),
                order: Some(write_target_override(*order)),
            }),
            Change::PurgeCache(purge) => Self::PurgeCache(write_json(purge)),
            Change::ApplyApps { apps } => Self::ApplyApps(write_apps(apps)),
            Change::SyncApps { apps } => Self::SyncApps(write_apps(apps)),
            Change::AmendApp { app, if_version, specs } => {
                let specs = specs
                    .iter()
                    .map(|(id, spec)| wire::AmendedSpec { generation: id.0, spec: spec.to_stored() });
                Self::AmendApp(wire::AmendApp {
                    app: app.to_string(),
                    if_version: *if_version,
                    specs: specs.collect(),
                })
            }
            Change::RestoreApps { apps } => {
                Self::RestoreApps(wire::RestoreApps { apps: apps.iter().map(Into::into).collect() })
            }
            Change::Restore(change) => Self::Restore(restore::write_change(change)),
            Change::DeleteApp { app, if_version } => {
                Self::DeleteApp(wire::DeleteApp { app: app.to_string(), if_version: *if_version })
            }
            Change::Rollback { app, to, if_version, placed } => Self::Rollback(wire::Rollback {
                app: app.to_string(),
                to: *to,
                if_version: *if_version,
                placed: placed.iter().map(|node| node.0).collect(),
            }),
            Change::Steer { app, if_version, steer } => Self::Steer(wire::Steer {
                app: app.to_string(),
                if_version: *if_version,
                word: write_rollout_action(*steer).into(),
            }),
            Change::PutBalancer { name, balancer, replace } => Self::PutBalancer(wire::PutBalancer {
                balancer: Some(write_balancer(name, balancer)),
                replace: *replace,
            }),
            Change::SetPorts { ports } => Self::SetPorts(write_json(ports)),
            Change::RemoveBalancer { name } => Self::RemoveBalancer(name.clone()),
            Change::Domain(change) => Self::Acme(write_json(&wire::Acme::Domain(change.clone()))),
            Change::Issuance(change) => Self::Acme(write_json(&match change.clone() {
                IssuanceChange::Budgets(budgets) => wire::Acme::Budgets(budgets),
                IssuanceChange::FallbackAccount(account) => wire::Acme::FallbackAccount(account),
            })),
            Change::RecordSyncEvent { team, source, message } => {
                let team = Some(team.clone().unwrap_or_default());
                Self::RecordSyncEvent(wire::SyncEvent {
                    team,
                    source: source.clone(),
                    message: message.clone(),
                })
            }
            Change::Finalize => Self::Finalize(wire::Empty {}),
            Change::TakeControl { term, node, day_offset } => Self::TakeControl(wire::TakeControl {
                term: *term,
                node: node.0,
                day_offset_ms: day_offset.0,
            }),
            Change::Coordinate { term, transition } => Self::Coordinate(write_transition(*term, transition)),
        }
    }
}

impl TryFrom<wire::Change> for Change {
    type Error = DecodeError;
    fn try_from(change: wire::Change) -> Result<Self, DecodeError> {
        Ok(match change {
            wire::Change::InitCluster(init) => Self::InitCluster {
                id: ClusterId(init.id),
                name: init.name,
                member: required(init.member, "missing member")?.try_into()?,
            },
            wire::Change::FoundCluster(wire::FoundCluster { cluster, trust }) => {
                let cluster = required(cluster, "missing cluster")?;
                Self::FoundCluster {
                    id: ClusterId(cluster.id),
                    name: cluster.name,
                    member: required(cluster.member, "missing member")?.try_into()?,
                    trust: read_json(&trust)?,
                }
            }
            wire::Change::AddMember(member) => Self::AddMember { member: member.try_into()? },
            wire::Change::AdmitMember(admit) => Self::AdmitMember {
                member: required(admit.member, "missing member")?.try_into()?,
                key: read_json(&admit.key)?,
                invitation: admit.invitation,
            },
            wire::Change::ReplaceMember(change) => Self::ReplaceMember(Box::new(change.try_into()?)),
            wire::Change::ClearAlarms(wire::ClearAlarms { ids }) => Self::ClearAlarms { ids },
            wire::Change::Trust(change) => Self::Trust(read_json(&change)?),
            wire::Change::Certificate(change) => Self::Certificate(read_json(&change)?),
            wire::Change::Module(change) => module::read(change)?,
            wire::Change::Team(change) => Self::Team(read_json(&change)?),
            wire::Change::InTeam(wrapper) => Self::InTeam {
                team: wrapper.team,
                authorized_at: wrapper.authorized_at,
                change: Box::new(required(wrapper.change, "unknown team command")?.try_into()?),
            },
            wire::Change::By(by) => match required(by.change, "unknown command")? {
                // One wrapper is enough, and a log entry must not cause unbounded recursion in the decoder.
                wire::Change::By(_) => return Err(corrupt("nested audit wrapper in a command")),
                change => Self::By { who: by.who, change: Box::new(change.try_into()?) },
            },
            wire::Change::UpdateMember(update) => Self::UpdateMember {
                node: NodeId(update.node),
                member: required(update.member, "missing member")?.try_into()?,
            },
            wire::Change::SetAvailability(set) => Self::SetAvailability {
                node: NodeId(set.node),
                availability: read_availability(set.availability)?,
            },
            wire::Change::ApplyApps(apply) => Self::ApplyApps { apps: read_apps(apply)? },
            wire::Change::SyncApps(apply) => Self::SyncApps { apps: read_apps(apply)? },
            wire::Change::AmendApp(wire::AmendApp { app, if_version, specs }) => {
                let specs =
                    specs.iter().map(|it| Ok((GenerationId(it.generation), read_app_spec(&it.spec)?)));
                let specs = specs.collect::<Result<_, DecodeError>>()?;
                Self::AmendApp { app: read_app_name(&app)?, if_version, specs }
            }
            wire::Change::RestoreApps(restore) => {
                let apps = restore.apps.into_iter().map(TryInto::try_into);
                Self::RestoreApps { apps: apps.collect::<Result<_, _>>()? }
            }
            wire::Change::Restore(change) => Self::Restore(restore::read_change(change)?),
            wire::Change::DeleteApp(delete) => {
                Self::DeleteApp { app: read_app_name(&delete.app)?, if_version: delete.if_version }
            }
            wire::Change::Rollback(rollback) => Self::Rollback {
                app: read_app_name(&rollback.app)?,
                to: rollback.to,
                if_version: rollback.if_version,
                placed: rollback.placed.into_iter().map(NodeId).collect(),
            },
            wire::Change::Steer(steer) => Self::Steer {
                app: read_app_name(&steer.app)?,
                if_version: steer.if_version,
                steer: read_rollout_action(steer.word)?,
            },
            wire::Change::SetBallot(set) => {
                Self::SetBallot { node: NodeId(set.node), ballot: read_voter_preference(set.ballot)? }
            }
            wire::Change::DrainNode(drain) => Self::DrainNode {
                node: NodeId(drain.node),
                deadline: Duration::from_millis(drain.deadline_ms),
                quiet: Duration::from_millis(drain.quiet_ms),
                leaves: drain.leaves,
                cut: drain.cut,
            },
            wire::Change::ScaleApp(scale) => Self::ScaleApp {
                app: read_app_name(&scale.app)?,
                replicas: scale.replicas.map(read_replicas),
                if_version: scale.if_version,
            },
            wire::Change::SetTarget(set) => Self::SetTarget {
                app: read_app_name(&set.app)?,
                target: set.target,
                order: read_target_override(required(set.order, "unknown target override")?),
            },
            wire::Change::SetServingTarget(set) => Self::SetServingTarget {
                app: read_app_name(&set.app)?,
                target: set.target,
                order: read_target_override(required(set.order, "unknown target override")?),
            },
            wire::Change::PurgeCache(purge) => Self::PurgeCache(read_json(&purge)?),
            wire::Change::PutBalancer(put) => {
                let (name, balancer) = read_balancer(required(put.balancer, "missing balancer")?)?;
                Self::PutBalancer { name, balancer, replace: put.replace }
            }
            wire::Change::SetPorts(json) => Self::SetPorts { ports: read_json(&json)? },
            wire::Change::RemoveBalancer(name) => Self::RemoveBalancer { name },
            wire::Change::Acme(json) => match read_json(&json)? {
                wire::Acme::Domain(change) => Self::Domain(change),
                wire::Acme::Budgets(budgets) => Self::Issuance(IssuanceChange::Budgets(budgets)),
                wire::Acme::FallbackAccount(account) => {
                    Self::Issuance(IssuanceChange::FallbackAccount(account))
                }
            },
            wire::Change::RecordSyncEvent(wire::SyncEvent { team, source, message }) => {
                Self::RecordSyncEvent { team: migration::wire::read_team(team, &source), source, message }
            }
            wire::Change::Finalize(wire::Empty {}) => Self::Finalize,
            wire::Change::TakeControl(take) => Self::TakeControl {
                term: take.term,
                node: NodeId(take.node),
                day_offset: WallClockOffset(take.day_offset_ms),
            },
            wire::Change::Coordinate(coordinate) => {
                Self::Coordinate { term: coordinate.term, transition: read_transition(coordinate)? }
            }
        })
    }
}

fn write_apps(apps: &[ApplyApp]) -> wire::ApplyApps {
    wire::ApplyApps { apps: apps.iter().map(Into::into).collect() }
}

fn read_apps(wire: wire::ApplyApps) -> Result<Vec<ApplyApp>, DecodeError> {
    wire.apps.into_iter().map(TryInto::try_into).collect()
}

impl From<&ApplyApp> for wire::ApplyApp {
    fn from(app: &ApplyApp) -> Self {
        let placed = app.placed.iter().map(|node| node.0).collect();
        Self { spec: app.spec.to_stored(), if_version: app.if_version, placed }
    }
}

impl TryFrom<wire::ApplyApp> for ApplyApp {
    type Error = DecodeError;
    fn try_from(app: wire::ApplyApp) -> Result<Self, DecodeError> {
        let placed = app.placed.into_iter().map(NodeId).collect();
        Ok(Self { spec: read_app_spec(&app.spec)?, if_version: app.if_version, placed })
    }
}

impl From<&RestoreApp> for wire::RestoreApp {
    fn from(app: &RestoreApp) -> Self {
        let past = app.past.iter().map(fleet::write_history).collect();
        Self {
            apply: Some((&app.apply).into()),
            version: app.version,
            past,
            sync: app.sync.map(fleet::write_sync),
            chosen: app.chosen.iter().map(fleet::write_chosen).collect(),
            port_trust: (!app.port_trust.is_empty()).then(|| write_json(&app.port_trust)),
        }
    }
}

impl TryFrom<wire::RestoreApp> for RestoreApp {
    type Error = DecodeError;
    fn try_from(app: wire::RestoreApp) -> Result<Self, DecodeError> {
        let without_spec = |_| Err(corrupt("restored history entry has no spec"));
        let past = app.past.into_iter().map(|entry| fleet::read_history(entry, without_spec));
        Ok(Self {
            apply: required(app.apply, "missing app")?.try_into()?,
            version: app.version,
            past: past.collect::<Result<_, _>>()?,
            sync: app.sync.map(fleet::read_sync),
            chosen: app.chosen.into_iter().map(fleet::read_chosen).collect(),
            port_trust: app.port_trust.map(|json| read_json(&json)).transpose()?.unwrap_or_default(),
        })
    }
}

fn write_target_override(value: TargetOverride) -> wire::TargetOrder {
    match value {
        TargetOverride::Drain => wire::TargetOrder::Drain(wire::Empty {}),
        TargetOverride::Undrain => wire::TargetOrder::Undrain(wire::Empty {}),
        TargetOverride::Weigh(Some(weight)) => wire::TargetOrder::Weigh(weight),
        TargetOverride::Weigh(None) => wire::TargetOrder::WeighAsSpecified(wire::Empty {}),
    }
}

fn read_target_override(value: wire::TargetOrder) -> TargetOverride {
    match value {
        wire::TargetOrder::Drain(_) => TargetOverride::Drain,
        wire::TargetOrder::Undrain(_) => TargetOverride::Undrain,
        wire::TargetOrder::Weigh(weight) => TargetOverride::Weigh(Some(weight)),
        wire::TargetOrder::WeighAsSpecified(_) => TargetOverride::Weigh(None),
    }
}

/// Encodes an app's replica count for the Raft log. No app has 0 replicas, so 0 means "run on all nodes".
pub(super) fn write_replicas(replicas: Replicas) -> u32 {
    match replicas {
        Replicas::All => 0,
        Replicas::Count(count) => count,
    }
}

pub(super) fn read_replicas(wire: u32) -> Replicas {
    match wire {
        0 => Replicas::All,
        count => Replicas::Count(count),
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
