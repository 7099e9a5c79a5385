//! Protobuf encoding of the rollout coordinator's state transitions, and of users' rollout actions.

use super::{member::read_drain_phase, member::read_liveness, wire};
use crate::codec::{DecodeError, corrupt, read_app_name, read_port, required};
use crate::{Desired, GenerationId, NodeId, RolloutAction, Step, Timestamp, Transition};

impl From<Desired> for wire::Desired {
    fn from(desired: Desired) -> Self {
        match desired {
            Desired::Prepare => Self::Prepare,
            Desired::Serve => Self::Serve,
            Desired::Drain => Self::Drain,
            Desired::Remove => Self::Remove,
        }
    }
}

pub(in crate::codec) fn read_desired(number: i32) -> Result<Desired, DecodeError> {
    match wire::Desired::try_from(number) {
        Ok(wire::Desired::Prepare) => Ok(Desired::Prepare),
        Ok(wire::Desired::Serve) => Ok(Desired::Serve),
        Ok(wire::Desired::Drain) => Ok(Desired::Drain),
        Ok(wire::Desired::Remove) => Ok(Desired::Remove),
        Ok(wire::Desired::Unknown) | Err(_) => required(None, "unknown desired state"),
    }
}

/// Encodes a state transition decided by the rollout coordinator. The app and generation fields stay empty if the
/// transition has none.
pub(super) fn write_transition(term: u64, transition: &Transition) -> wire::Coordinate {
    use wire::Transition as Wire;
    let empty = wire::Empty {};
    // Some transitions refer to no app, or to no generation.
    let no_generation = GenerationId(0);
    let (app, generation, transition) = match transition {
        Transition::Note { app, node, message } => {
            let note = wire::Note { node: node.0, message: message.clone() };
            (Some(app), no_generation, Wire::Note(note))
        }
        Transition::AdvanceDrain { node, phase, why } => {
            let phase = wire::DrainPhase::from(*phase).into();
            let drain = wire::AdvanceDrain { node: node.0, phase, why: why.clone() };
            (None, no_generation, Wire::AdvanceDrain(drain))
        }
        Transition::FailDrain { node, why } => {
            (None, no_generation, Wire::FailDrain(wire::Note { node: node.0, message: why.clone() }))
        }
        Transition::RecordPresence { node, presence, why } => {
            let presence = wire::Presence::from(*presence).into();
            let update = wire::RecordPresence { node: node.0, presence, why: why.clone() };
            (None, no_generation, Wire::RecordPresence(update))
        }
        Transition::ChooseTarget { app, pool, chosen } => {
            (Some(app), no_generation, Wire::ChooseTarget(crate::codec::fleet::write_chosen((pool, chosen))))
        }
        Transition::Scale { app, replicas, short, reason } => {
            let scale = wire::Scale { replicas: *replicas, short: *short, reason: reason.clone() };
            (Some(app), no_generation, Wire::Scale(scale))
        }
        Transition::ChoosePorts { node, app, generation, taken } => {
            let taken = taken.iter().map(|port| u32::from(*port)).collect();
            (Some(app), *generation, Wire::ChoosePorts(wire::ChoosePorts { node: node.0, taken }))
        }
        Transition::Advance { app, generation, steps, why } => (
            Some(app),
            *generation,
            Wire::Advance(wire::Advance {
                steps: steps.iter().map(|(node, step)| write_node_step(*node, step)).collect(),
                why: why.clone(),
            }),
        ),
        Transition::Complete { app, generation } => (Some(app), *generation, Wire::Complete(empty)),
        Transition::RollBack { app, generation, reason } => {
            (Some(app), *generation, Wire::RollBack(wire::Reason { reason: reason.clone() }))
        }
        Transition::RolledBack { app, generation, missing } => {
            (Some(app), *generation, Wire::RolledBack(wire::Reason { reason: missing.clone() }))
        }
        Transition::Pause { app, generation, reason } => {
            (Some(app), *generation, Wire::Pause(wire::Reason { reason: reason.clone() }))
        }
        Transition::AwaitPromotion { app, generation } => {
            (Some(app), *generation, Wire::AwaitPromotion(empty))
        }
        Transition::Adopt { app, generation, reason } => {
            (Some(app), *generation, Wire::Adopt(wire::Reason { reason: reason.clone() }))
        }
        Transition::Replace { app, generation } => (Some(app), *generation, Wire::Replace(empty)),
        Transition::Assign { node, app, generation, desired } => {
            let desired = wire::Desired::from(*desired).into();
            (Some(app), *generation, Wire::Assign(wire::Assign { node: node.0, desired }))
        }
        Transition::Forget { node, app, generation } => {
            (Some(app), *generation, Wire::Forget(wire::Node { node: node.0 }))
        }
        Transition::Place { app, generation, node } => {
            (Some(app), *generation, Wire::Place(wire::Node { node: node.0 }))
        }
        Transition::PlaceStable { app, generation, node } => {
            (Some(app), *generation, Wire::PlaceStable(wire::Node { node: node.0 }))
        }
        Transition::JoinRollout { app, generation, node } => {
            (Some(app), *generation, Wire::JoinRollout(wire::Node { node: node.0 }))
        }
    };
    let app = app.map_or_else(String::new, ToString::to_string);
    wire::Coordinate { term, app, generation: generation.0, transition: Some(transition) }
}

pub(super) fn read_transition(coordinate: wire::Coordinate) -> Result<Transition, DecodeError> {
    let generation = GenerationId(coordinate.generation);
    // Node transitions have no app, so they ignore this result.
    let app = read_app_name(&coordinate.app);
    Ok(match required(coordinate.transition, "unknown transition")? {
        wire::Transition::Advance(advance) => {
            let steps = advance.steps.into_iter().map(read_node_step).collect::<Result<_, _>>()?;
            Transition::Advance { app: app?, generation, steps, why: advance.why }
        }
        wire::Transition::Complete(_) => Transition::Complete { app: app?, generation },
        wire::Transition::RollBack(why) => Transition::RollBack { app: app?, generation, reason: why.reason },
        wire::Transition::RolledBack(why) => {
            Transition::RolledBack { app: app?, generation, missing: why.reason }
        }
        wire::Transition::Pause(why) => Transition::Pause { app: app?, generation, reason: why.reason },
        wire::Transition::AwaitPromotion(_) => Transition::AwaitPromotion { app: app?, generation },
        wire::Transition::Adopt(why) => Transition::Adopt { app: app?, generation, reason: why.reason },
        wire::Transition::Replace(_) => Transition::Replace { app: app?, generation },
        wire::Transition::Assign(assign) => {
            let node = NodeId(assign.node);
            Transition::Assign { node, app: app?, generation, desired: read_desired(assign.desired)? }
        }
        wire::Transition::Forget(fields) => {
            Transition::Forget { node: NodeId(fields.node), app: app?, generation }
        }
        wire::Transition::Place(fields) => {
            Transition::Place { app: app?, generation, node: NodeId(fields.node) }
        }
        wire::Transition::PlaceStable(fields) => {
            Transition::PlaceStable { app: app?, generation, node: NodeId(fields.node) }
        }
        wire::Transition::JoinRollout(fields) => {
            Transition::JoinRollout { app: app?, generation, node: NodeId(fields.node) }
        }
        wire::Transition::Note(wire::Note { node, message }) => {
            Transition::Note { app: app?, node: NodeId(node), message }
        }
        wire::Transition::ChoosePorts(wire::ChoosePorts { node, taken }) => {
            let taken = taken.into_iter().map(read_port).collect::<Result<_, _>>()?;
            Transition::ChoosePorts { node: NodeId(node), app: app?, generation, taken }
        }
        wire::Transition::AdvanceDrain(wire::AdvanceDrain { node, phase, why }) => {
            Transition::AdvanceDrain { node: NodeId(node), phase: read_drain_phase(phase)?, why }
        }
        wire::Transition::FailDrain(wire::Note { node, message }) => {
            Transition::FailDrain { node: NodeId(node), why: message }
        }
        wire::Transition::RecordPresence(wire::RecordPresence { node, presence: number, why }) => {
            Transition::RecordPresence { node: NodeId(node), presence: read_liveness(number)?, why }
        }
        wire::Transition::ChooseTarget(choice) => {
            let (pool, chosen) = crate::codec::fleet::read_chosen(choice);
            Transition::ChooseTarget { app: app?, pool, chosen }
        }
        wire::Transition::Scale(wire::Scale { replicas, short, reason }) => {
            Transition::Scale { app: app?, replicas, short, reason }
        }
    })
}

pub(in crate::codec) fn write_node_step(node: NodeId, step: &Step) -> wire::NodeStep {
    let step = match step {
        Step::Preparing { since } => wire::Step::Preparing(since.0),
        Step::Ready => wire::Step::Ready(wire::Empty {}),
        Step::Shifting { since, percent } => wire::Step::Shifting(write_share(*since, *percent)),
        Step::Monitoring { since, percent } => wire::Step::Monitoring(write_share(*since, *percent)),
        Step::Done => wire::Step::Done(wire::Empty {}),
        Step::Failed { reason } => wire::Step::Failed(reason.clone()),
    };
    wire::NodeStep { node: node.0, step: Some(step) }
}

pub(in crate::codec) fn read_node_step(step: wire::NodeStep) -> Result<(NodeId, Step), DecodeError> {
    let decoded = match required(step.step, "unknown rollout step")? {
        wire::Step::Preparing(since) => Step::Preparing { since: Timestamp(since) },
        wire::Step::Ready(_) => Step::Ready,
        wire::Step::Shifting(wire::Share { since, percent: number }) => {
            Step::Shifting { since: Timestamp(since), percent: read_percent(number)? }
        }
        wire::Step::Monitoring(wire::Share { since, percent: number }) => {
            Step::Monitoring { since: Timestamp(since), percent: read_percent(number)? }
        }
        wire::Step::Done(_) => Step::Done,
        wire::Step::Failed(reason) => Step::Failed { reason },
    };
    Ok((NodeId(step.node), decoded))
}

pub(super) fn write_share(since: Timestamp, percent: u8) -> wire::Share {
    wire::Share { since: since.0, percent: percent.into() }
}

pub(in crate::codec) fn read_percent(number: u32) -> Result<u8, DecodeError> {
    u8::try_from(number).map_err(|_| corrupt(&format!("invalid traffic percentage {number}")))
}

pub(super) fn write_rollout_action(action: RolloutAction) -> wire::Word {
    match action {
        RolloutAction::Pause => wire::Word::Pause,
        RolloutAction::Resume => wire::Word::Resume,
        RolloutAction::Promote { full: false } => wire::Word::Promote,
        RolloutAction::Promote { full: true } => wire::Word::PromoteInFull,
        RolloutAction::Abort => wire::Word::Abort,
    }
}

pub(super) fn read_rollout_action(number: i32) -> Result<RolloutAction, DecodeError> {
    match wire::Word::try_from(number) {
        Ok(wire::Word::Pause) => Ok(RolloutAction::Pause),
        Ok(wire::Word::Resume) => Ok(RolloutAction::Resume),
        Ok(wire::Word::Promote) => Ok(RolloutAction::Promote { full: false }),
        Ok(wire::Word::PromoteInFull) => Ok(RolloutAction::Promote { full: true }),
        Ok(wire::Word::Abort) => Ok(RolloutAction::Abort),
        Ok(wire::Word::Unknown) | Err(_) => required(None, "unknown rollout action"),
    }
}
