//! Begins the moves that even out the load, wherever the load balancers are.

use flotilla_api::v1;
use flotilla_raft_store::{Change, Transition};
use tonic::Status;

use super::{caller_context::CallerContext, spawn_blocking};
use crate::{
    coordinator::placement::{LivenessSets, Moves, rebalance},
    error::{ApiError, rejected},
};

pub(super) async fn begin(caller: &CallerContext) -> Result<v1::RebalanceReply, Status> {
    let observed = caller.control.balancers.observed_if_leader().ok_or(ApiError::NoLeader)?;
    let fleet = caller.fleet();
    let (term, nodes, current) =
        (fleet.cluster.controller.term, LivenessSets::of(&fleet, &observed), fleet.clone());
    let transitions = match spawn_blocking(move || Ok(rebalance(&current, &nodes, |_, _| true))).await? {
        Moves::Begin(transitions) => transitions,
        Moves::WaitFor(app) => return Ok(v1::RebalanceReply { moving: app.to_string(), moves: Vec::new() }),
    };
    let moves = transitions.iter().filter_map(|transition| {
        let Transition::Place { app, node, .. } = transition else { return None };
        Some(v1::AppMove { app: app.to_string(), node: fleet.node_name(*node) })
    });
    let reply = v1::RebalanceReply { moves: moves.collect(), moving: String::new() };
    // The apps of a port must arrive together, or the coordinator takes the first ones back.
    let proposals = transitions
        .into_iter()
        .map(|transition| caller.propose(None, Change::Coordinate { term, transition }));
    for result in futures_util::future::try_join_all(proposals).await? {
        result.map_err(|rejection| rejected(&rejection))?;
    }
    Ok(reply)
}
