//! Who makes the cluster when `cluster init` runs on several nodes that name each other in `[join]`.
//!
//! Each draws a lot, and says so to the others before it makes anything. The lowest one makes the cluster; the others
//! wait for it and join. Nobody waits for a node that does not answer: when it comes it finds a cluster, and
//! joins.
//!
//! Two cannot both decide while either reaches the other. What a node has heard counts for [`TICKET_TTL`], and its answers
//! let the one that asked decide for [`ROUND_MAX`]. So two clusters need a node that decides and is out of reach for the
//! whole difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::Duration,
};

use flotilla_api::v1::{self, cluster_client::ClusterClient, fleet_client::FleetClient};
use flotilla_raft_store::Identity;
use futures_util::future::join_all;
use tokio::{sync::oneshot, time::Instant};
use tonic::{Code, Status};

use crate::{
    node::{MembershipRequest, NodeContext},
    peer,
    security::{BootstrapAdmin, BootstrapResult},
    server::error::ApiError,
};

/// How long one node may take to answer before it counts as silent.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest round whose answers let this node make the cluster. In a longer one the process may have stood still.
const ROUND_MAX: Duration = Duration::from_secs(3);
/// How long a lot counts after its node last asked. That node may be about to make a cluster, or have made one, even if
/// it does not answer now.
const TICKET_TTL: Duration = Duration::from_secs(12);
/// How long a node goes on answering that it makes the cluster, counted from its decision, if its client has gone. The
/// store of the new cluster is created in this time.
const DECISION_TTL: Duration = Duration::from_secs(10);
/// How much later than on another node `cluster init` may come and still be answered as if both had come together.
const CONCURRENT_INIT_WINDOW: Duration = Duration::from_secs(60);
/// Most nodes whose lots are remembered. Further nodes are answered, and forgotten.
const RECEIVED_MAX: usize = 256;
/// Time between two rounds of a node that waits.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long `cluster init` waits for the cluster of another node to exist and to let this node in. After that the
/// command fails, and the node joins by itself when it can.
const INIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The lot of a node that wants to make a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootstrapTicket {
    /// Random number that the node drew. The node with the lowest one makes the cluster.
    pub(crate) number: u64,
    /// The address of the node's cluster port, as others reach it.
    pub(crate) address: String,
}

/// What a node says when it is asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BootstrapReply {
    /// Whether the node's cluster has the name that was asked for; `None` = the node belongs to no cluster.
    pub(crate) name_matches: Option<bool>,
    /// Whether the node is making a cluster now, whatever numbers others have drawn.
    pub(crate) decided: bool,
    /// Lots of all nodes that want to make a cluster as far as the answering node knows, its own included.
    pub(crate) tickets: Vec<BootstrapTicket>,
}

/// The answers of one round, by the address that was asked; `None` = no answer came.
type Replies = BTreeMap<String, Option<BootstrapReply>>;

#[derive(Debug, PartialEq, Eq)]
enum NextStep {
    /// Nobody else makes a cluster.
    Create,
    /// The node at `address` has a cluster already.
    Join {
        address: String,
        name_matches: bool,
    },
    /// The nodes at these addresses want to make a cluster as well, and have not been asked yet.
    Query(BTreeSet<String>),
    Wait,
}

/// Decides what this node does after a round. `heard` has the lots of the nodes that have asked it recently.
fn decide(me: &BootstrapTicket, replies: &Replies, received: &[BootstrapTicket]) -> NextStep {
    let responded = || replies.iter().filter_map(|(address, reply)| Some((address, reply.as_ref()?)));
    let existing = responded().find_map(|(address, reply)| Some((address.clone(), reply.name_matches?)));
    if let Some((address, name_matches)) = existing {
        return NextStep::Join { address, name_matches };
    }
    let reported = responded().flat_map(|(_, reply)| &reply.tickets);
    let others: BTreeSet<_> = reported.chain(received).filter(|other| other.number != me.number).collect();
    if responded().any(|(_, reply)| reply.decided) || others.first().is_some_and(|first| *first < me) {
        return NextStep::Wait;
    }
    let unqueried = others.iter().filter(|other| !replies.contains_key(&other.address));
    let unqueried: BTreeSet<_> = unqueried.map(|other| other.address.clone()).collect();
    if !unqueried.is_empty() {
        return NextStep::Query(unqueried);
    }
    // One that was heard, and is silent now, may have decided before this node had a number.
    match others.iter().any(|other| replies[&other.address].is_none()) {
        true => NextStep::Wait,
        false => NextStep::Create,
    }
}

/// What this node knows of who makes a cluster.
#[derive(Debug, Default)]
pub(crate) struct BootstrapElection(Mutex<BootstrapState>);

#[derive(Debug, Default)]
struct BootstrapState {
    own_ticket: Option<BootstrapTicket>,
    /// When it was certain that this node makes the cluster.
    decided: Option<Instant>,
    /// Lots of the nodes that have asked, by address, each with the time when its node last asked.
    received: BTreeMap<String, (BootstrapTicket, Instant)>,
}

impl BootstrapState {
    fn received_within(&self, time: Duration) -> Vec<BootstrapTicket> {
        let recent = self.received.values().filter(|(_, at)| at.elapsed() <= time);
        recent.map(|(ticket, _)| ticket.clone()).collect()
    }
}

impl BootstrapElection {
    /// Answers a node that wants to make a cluster, and remembers its lot `from`.
    pub(crate) fn handle_ticket(&self, from: BootstrapTicket) -> BootstrapReply {
        let mut state = self.state();
        if state.own_ticket.as_ref().is_some_and(|mine| mine.number == from.number) {
            // `[join]` names this node, too.
            return BootstrapReply::default();
        }
        let tickets = state.received_within(TICKET_TTL).into_iter().chain(state.own_ticket.clone()).collect();
        let decided =
            state.decided.is_some_and(|at| state.own_ticket.is_some() || at.elapsed() <= DECISION_TTL);
        state.received.retain(|_, (_, at)| at.elapsed() <= CONCURRENT_INIT_WINDOW);
        if state.received.len() < RECEIVED_MAX || state.received.contains_key(&from.address) {
            state.received.insert(from.address.clone(), (from, Instant::now()));
        }
        BootstrapReply { name_matches: None, decided, tickets }
    }

    /// Whether another node has asked lately and this node has made no cluster. If it is a member, it has then joined
    /// the cluster that it was to make.
    fn joined_concurrent_init(&self) -> bool {
        let state = self.state();
        state.decided.is_none() && !state.received_within(CONCURRENT_INIT_WINDOW).is_empty()
    }

    fn register(&self, me: &BootstrapTicket) -> TicketGuard<'_> {
        let mut state = self.state();
        (state.own_ticket, state.decided) = (Some(me.clone()), None);
        TicketGuard(self)
    }

    /// Decides the next step from the answers of the round that started at `began` and from the lots heard meanwhile,
    /// and records a decision to make the cluster.
    fn decide(&self, me: &BootstrapTicket, started: Instant, replies: &Replies) -> NextStep {
        let mut state = self.state();
        match decide(me, replies, &state.received_within(TICKET_TTL)) {
            NextStep::Create if started.elapsed() > ROUND_MAX => NextStep::Wait,
            NextStep::Create => {
                state.decided = Some(Instant::now());
                NextStep::Create
            }
            next @ (NextStep::Join { .. } | NextStep::Query(_) | NextStep::Wait) => next,
        }
    }

    fn state(&self) -> MutexGuard<'_, BootstrapState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Guard that keeps this node's lot in the draw until it is dropped, which also happens when the client goes away.
struct TicketGuard<'a>(&'a BootstrapElection);

impl Drop for TicketGuard<'_> {
    fn drop(&mut self) {
        self.0.state().own_ticket = None;
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// This node makes the cluster. `silent` has the addresses that did not answer.
    Create {
        unreachable: Vec<String>,
    },
    Join {
        address: String,
        name_matches: bool,
    },
}

/// Asks all known nodes at once, round after round, until it is certain which node makes the cluster.
async fn run_rounds<F: Future<Output = Option<BootstrapReply>>>(
    election: &BootstrapElection,
    me: &BootstrapTicket,
    seeds: BTreeSet<String>,
    query: impl Fn(String) -> F,
) -> Decision {
    let mut known = seeds;
    loop {
        let started = Instant::now();
        let queries = known.iter().map(|address| tokio::time::timeout(QUERY_TIMEOUT, query(address.clone())));
        let results = join_all(queries).await.into_iter().map(|reply| reply.ok().flatten());
        let replies: Replies = known.iter().cloned().zip(results).collect();
        match election.decide(me, started, &replies) {
            NextStep::Create => {
                let unreachable = replies.into_iter().filter(|(_, reply)| reply.is_none());
                return Decision::Create { unreachable: unreachable.map(|(address, _)| address).collect() };
            }
            NextStep::Join { address, name_matches } => return Decision::Join { address, name_matches },
            NextStep::Query(more) => known.extend(more),
            NextStep::Wait => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// How `cluster init` ended.
pub(crate) enum InitOutcome {
    /// This node has made the cluster. These addresses of `[join]` did not answer.
    Created { identity: Identity, credentials: BootstrapResult, unreachable: Vec<String> },
    /// Another node has made the cluster, and this node has joined it.
    Joined(Identity),
}

/// Makes a cluster, or joins the one that another node makes at the same time.
pub(crate) async fn init(
    shared: &NodeContext,
    name: String,
    admin: Option<BootstrapAdmin>,
) -> Result<InitOutcome, ApiError> {
    let member = shared.replica.borrow().as_ref().map(|replica| replica.identity.clone());
    let was_member = shared.was_member.load(Ordering::Relaxed);
    let skip_election = was_member || member.is_some();
    if let Some(identity) = member.filter(|_| !was_member && shared.bootstrap.joined_concurrent_init()) {
        return Ok(InitOutcome::Joined(identity));
    }
    let mut unreachable = Vec::new();
    let me = BootstrapTicket { number: rand::random(), address: shared.config.cluster_advertise.clone() };
    // Until this node is done: others wait for it.
    let _guard = (!skip_election).then(|| shared.bootstrap.register(&me));
    if !skip_election {
        match tokio::time::timeout(INIT_TIMEOUT, run_election(shared, &me, &name)).await {
            Ok(Ok(ElectionOutcome::Won { unreachable: others })) => unreachable = others,
            Ok(Ok(ElectionOutcome::Joined(identity))) => return Ok(InitOutcome::Joined(identity)),
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(ApiError::JoinFailed(INIT_TIMEOUT_MESSAGE.to_owned())),
        }
    }
    let (identity, credentials) =
        send_membership_request(shared, |reply| MembershipRequest::Init { name, admin, reply }).await?;
    Ok(InitOutcome::Created { identity, credentials, unreachable })
}

const INIT_TIMEOUT_MESSAGE: &str =
    "another node makes the cluster, and is not done; this one joins it by itself as soon as it can";

enum ElectionOutcome {
    Won { unreachable: Vec<String> },
    Joined(Identity),
}

async fn run_election(
    shared: &NodeContext,
    me: &BootstrapTicket,
    name: &str,
) -> Result<ElectionOutcome, ApiError> {
    let mut replica = shared.replica.clone();
    let outcome = async {
        loop {
            let seeds = shared.config.join.iter().filter(|seed| **seed != me.address).cloned().collect();
            let query = |address: String| async move { send_ticket(&address, me, name).await.ok() };
            match run_rounds(&shared.bootstrap, me, seeds, query).await {
                Decision::Create { unreachable } => return Ok(ElectionOutcome::Won { unreachable }),
                Decision::Join { address, name_matches: false } => {
                    return Err(ApiError::SeedInOtherCluster { address });
                }
                Decision::Join { address, name_matches: true } => {
                    match send_membership_request(shared, |reply| MembershipRequest::Join {
                        addresses: vec![address],
                        reply,
                    })
                    .await
                    {
                        Ok(identity) => return Ok(ElectionOutcome::Joined(identity)),
                        // The cluster has no leader yet, or this node has just joined by itself: see below.
                        Err(ApiError::JoinFailed(_) | ApiError::AlreadyInCluster { .. }) => {
                            tokio::time::sleep(RETRY_INTERVAL).await;
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
        }
    };
    // Cancel-safe: what was handed to the node is done by it, and then there is a replica.
    tokio::select! {
        outcome = outcome => outcome,
        // The node has joined by itself meanwhile.
        Ok(replica) = replica.wait_for(Option::is_some) => {
            let identity = replica.as_ref().map(|replica| replica.identity.clone());
            identity.map(ElectionOutcome::Joined).ok_or(ApiError::NoCluster)
        }
    }
}

/// Hands a request to the node, which serves one at a time.
pub(crate) async fn send_membership_request<T>(
    shared: &NodeContext,
    request: impl FnOnce(oneshot::Sender<Result<T, ApiError>>) -> MembershipRequest,
) -> Result<T, ApiError> {
    let (reply, response) = oneshot::channel();
    let stopping = || ApiError::Stopping("it takes no requests".to_owned());
    shared.requests.send(request(reply)).await.map_err(|_| stopping())?;
    response.await.map_err(|_| stopping())?
}

async fn send_ticket(address: &str, me: &BootstrapTicket, name: &str) -> Result<BootstrapReply, Status> {
    let channel = peer::channel(address).map_err(|_| Status::invalid_argument("not host:port"))?;
    let ticket = v1::Lot { number: me.number, address: me.address.clone() };
    let request = v1::DrawRequest { lot: Some(ticket), name: name.to_owned() };
    match ClusterClient::new(channel.clone()).draw(request).await {
        Ok(reply) => {
            let v1::DrawReply { is_namesake: name_matches, decided, lots: tickets } = reply.into_inner();
            let tickets =
                tickets.into_iter().map(|v1::Lot { number, address }| BootstrapTicket { number, address });
            Ok(BootstrapReply { name_matches, decided, tickets: tickets.collect() })
        }
        // A version that draws no lots: it has a cluster, or none.
        Err(status) if status.code() == Code::Unimplemented => {
            let status = FleetClient::new(channel).cluster_status(v1::ClusterStatusRequest {}).await;
            let name_matches = status.ok().map(|status| status.into_inner().name == name);
            Ok(BootstrapReply { name_matches, ..BootstrapReply::default() })
        }
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests;
