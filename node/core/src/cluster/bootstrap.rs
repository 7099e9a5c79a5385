//! The bootstrap election: decides which node creates the cluster when `cluster init` runs on several nodes that list
//! each other in `[join]`.
//!
//! Each node picks a random number, its ticket, and sends it to the other nodes in rounds of queries. The node with the
//! lowest ticket creates the cluster; the others wait and then join. No node waits for a peer that has never responded:
//! when that peer starts, it finds the cluster and joins.
//!
//! Two nodes cannot both win while either can reach the other. A node honours a peer's ticket for `TICKET_TTL` after
//! last receiving it, and creates the cluster only on the basis of a round that took at most `ROUND_MAX`. Two
//! clusters can therefore form only if a winner is unreachable for at least the difference between these two durations.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::Duration,
};

use flotilla_api::v1::{self, cluster_client::ClusterClient};
use flotilla_raft_store::Identity;
use futures_util::future::join_all;
use tokio::time::Instant;
use tonic::Status;

use crate::{
    cluster::handle::{MembershipHandle, MembershipRequest},
    error::ApiError,
    raft::peer::Connector,
    security::{BootstrapAdmin, BootstrapResult},
};

/// How long a node may take to reply to a query during cluster bootstrap before it counts as unreachable.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum duration of one round of queries in the bootstrap election, which decides which node creates the cluster. If
/// a round takes longer, this node does not create the cluster based on its replies: the process may have been
/// suspended, so they may be stale.
const ROUND_MAX: Duration = Duration::from_secs(3);
/// How long a candidate's random number stays valid after the candidate last sent it, in the election that picks the
/// node that creates a new cluster. A candidate that has stopped responding still counts for this long, because it may
/// be creating the cluster or may already have created it.
const TICKET_TTL: Duration = Duration::from_secs(12);
/// How long a node that has won the election to create a new cluster keeps announcing its win to other nodes, if the
/// `cluster init` client has disconnected. The time counts from the win, and is long enough for the node to create the
/// new cluster's Raft store.
const DECISION_TTL: Duration = Duration::from_secs(10);
/// If `cluster init` runs on this node and on another within this time, both count as concurrent attempts to create the
/// same cluster.
const CONCURRENT_INIT_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of other candidates that a node records in the bootstrap election, which picks the node that creates
/// the cluster. Further candidates get a reply, but are not recorded.
const RECEIVED_MAX: usize = 256;
/// Delay between two rounds of bootstrap election queries while this node waits for another node to create the cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long `cluster init` waits to join the new cluster when another node was elected to create it. After this timeout
/// the command fails, but the node still joins in the background when it can.
const INIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's random number and address. When several nodes try to create a cluster at once, the one with the lowest
/// number creates it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootstrapTicket {
    /// A random number that decides which node creates the cluster when several nodes try to bootstrap it at once: the
    /// lowest number wins.
    pub number: u64,
    /// The `host:port` that the node advertises to other nodes for cluster traffic.
    pub address: String,
}

/// A node's reply to a candidate in the bootstrap election, which decides which node creates the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapReply {
    /// Whether the replying node's cluster has the same name as the one that the querying node wants to create; `None`
    /// if the replying node belongs to no cluster.
    pub(crate) name_matches: Option<bool>,
    /// Whether the node that sent this reply has already decided to create the cluster, regardless of other nodes that
    /// are trying to create it at the same time.
    pub decided: bool,
    /// The candidates' random numbers in the election that decides which node creates a new cluster; the lowest number
    /// wins. The list has all numbers that the replying node has received, and its own.
    pub tickets: Vec<BootstrapTicket>,
}

/// The replies to one round of bootstrap election queries, by node address; `None` if the node did not reply.
type Replies = BTreeMap<String, Option<BootstrapReply>>;

#[derive(Debug, PartialEq, Eq)]
enum NextStep {
    /// This node creates the cluster, because no other node is creating one.
    Create,
    /// This node joins the existing cluster to which the node at `address` belongs.
    Join {
        address: String,
        name_matches: bool,
    },
    /// Bootstrap continues by querying the nodes at these addresses, which are also candidates to create the cluster.
    Query(BTreeSet<String>),
    Wait,
}

/// Decides this node's next bootstrap step after it has queried its peers: create a cluster, join one, query more
/// nodes, or wait. If several nodes want to create the cluster, each draws a random number and the lowest wins.
/// `received` holds the numbers that other nodes sent recently.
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
    // A node that sent a ticket but does not reply now may have decided before this node had a ticket.
    match others.iter().any(|other| replies[&other.address].is_none()) {
        true => NextStep::Wait,
        false => NextStep::Create,
    }
}

/// This node's state in the bootstrap election, which decides which node creates the cluster.
#[derive(Debug, Default)]
pub struct BootstrapElection(Mutex<BootstrapState>);

#[derive(Debug, Default)]
struct BootstrapState {
    own_ticket: Option<BootstrapTicket>,
    /// When this node won the election among nodes that ran `cluster init` concurrently, and decided to create the
    /// cluster; `None` if it has not.
    decided: Option<Instant>,
    /// The random numbers that other nodes sent in the bootstrap election, by node address, each with the time when it
    /// was last received. The node with the lowest number creates the cluster.
    received: BTreeMap<String, (BootstrapTicket, Instant)>,
}

impl BootstrapState {
    fn received_within(&self, time: Duration) -> Vec<BootstrapTicket> {
        let recent = self.received.values().filter(|(_, at)| at.elapsed() <= time);
        recent.map(|(ticket, _)| ticket.clone()).collect()
    }
}

impl BootstrapElection {
    /// Handles a bootstrap election query from another node that wants to create a cluster: stores that node's random
    /// number, and returns the reply. The node with the lowest number creates the cluster.
    pub fn handle_ticket(&self, from: BootstrapTicket) -> BootstrapReply {
        let mut state = self.state();
        if state.own_ticket.as_ref().is_some_and(|mine| mine.number == from.number) {
            // This node's own ticket: `[join]` lists this node too.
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

    /// Whether another node recently announced a `cluster init`, and this node has not created a cluster itself. If
    /// this node is already a cluster member, `true` means that it joined the cluster that the other node created.
    fn joined_concurrent_init(&self) -> bool {
        let state = self.state();
        state.decided.is_none() && !state.received_within(CONCURRENT_INIT_WINDOW).is_empty()
    }

    fn register(&self, me: &BootstrapTicket) -> TicketGuard<'_> {
        let mut state = self.state();
        (state.own_ticket, state.decided) = (Some(me.clone()), None);
        TicketGuard(self)
    }

    /// Decides this node's next step in the election that determines which node creates the cluster, and records the
    /// decision if this node wins. Each candidate draws a random number, and the lowest wins. `replies` are the
    /// responses to the queries that this node sent to its peers at `started`. Numbers that other candidates sent
    /// recently are also considered.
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

/// A guard that keeps this node a candidate in the election that decides which node creates a new cluster. Dropping it,
/// for example when the `cluster init` client disconnects, withdraws the candidacy.
struct TicketGuard<'a>(&'a BootstrapElection);

impl Drop for TicketGuard<'_> {
    fn drop(&mut self) {
        self.0.state().own_ticket = None;
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// This node has won the election that decides which node creates the cluster. `unreachable` has the addresses of
    /// the nodes that did not reply during that election.
    Create {
        unreachable: Vec<String>,
    },
    Join {
        address: String,
        name_matches: bool,
    },
}

/// Runs the bootstrap election: queries all known nodes concurrently, in rounds, until it is certain which node creates
/// the cluster.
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

/// The result of a successful `cluster init`.
pub enum InitOutcome {
    /// This node created the cluster. `unreachable` has the addresses from the `[join]` config section that did not
    /// reply.
    Created { identity: Identity, credentials: BootstrapResult, unreachable: Vec<String> },
    /// Another node created the cluster, and this node joined it.
    Joined(Identity),
}

/// Creates a cluster, or joins the one that another node creates concurrently.
pub async fn init(
    membership: &MembershipHandle,
    name: String,
    admin: Option<BootstrapAdmin>,
) -> Result<InitOutcome, ApiError> {
    let member = membership.replica.borrow().as_ref().map(|replica| replica.identity.clone());
    let was_member = membership.was_member.load(Ordering::Relaxed);
    let skip_election = was_member || member.is_some();
    if let Some(identity) = member.filter(|_| !was_member && membership.bootstrap.joined_concurrent_init()) {
        return Ok(InitOutcome::Joined(identity));
    }
    let mut unreachable = Vec::new();
    let me = BootstrapTicket { number: rand::random(), address: membership.config.cluster_advertise.clone() };
    // Held until this function returns, so that other nodes wait for this one.
    let _guard = (!skip_election).then(|| membership.bootstrap.register(&me));
    if !skip_election {
        match tokio::time::timeout(INIT_TIMEOUT, run_election(membership, &me, &name)).await {
            Ok(Ok(ElectionOutcome::Won { unreachable: others })) => unreachable = others,
            Ok(Ok(ElectionOutcome::Joined(identity))) => return Ok(InitOutcome::Joined(identity)),
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(ApiError::JoinFailed(INIT_TIMEOUT_MESSAGE.to_owned())),
        }
    }
    let (identity, credentials) =
        membership.request(|reply| MembershipRequest::Init { name, admin, reply }).await?;
    Ok(InitOutcome::Created { identity, credentials, unreachable })
}

const INIT_TIMEOUT_MESSAGE: &str =
    "another node is still creating the cluster; this node will join it automatically";

enum ElectionOutcome {
    Won { unreachable: Vec<String> },
    Joined(Identity),
}

async fn run_election(
    membership: &MembershipHandle,
    me: &BootstrapTicket,
    name: &str,
) -> Result<ElectionOutcome, ApiError> {
    let mut replica = membership.replica.clone();
    let outcome = async {
        loop {
            let seeds = membership.config.join.iter().filter(|seed| **seed != me.address).cloned().collect();
            let query = |address: String| async move {
                send_ticket(&membership.connector, &address, me, name).await.ok()
            };
            match run_rounds(&membership.bootstrap, me, seeds, query).await {
                Decision::Create { unreachable } => return Ok(ElectionOutcome::Won { unreachable }),
                Decision::Join { address, name_matches: false } => {
                    return Err(ApiError::SeedInOtherCluster { address });
                }
                Decision::Join { address, name_matches: true } => {
                    match membership
                        .request(|reply| MembershipRequest::Join { addresses: vec![address], reply })
                        .await
                    {
                        Ok(identity) => return Ok(ElectionOutcome::Joined(identity)),
                        // The cluster has no leader yet, or this node has just joined in the background (handled below).
                        Err(ApiError::JoinFailed(_) | ApiError::AlreadyInCluster { .. }) => {
                            tokio::time::sleep(RETRY_INTERVAL).await;
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
        }
    };
    // Cancel-safe: the node completes a request that it has received, and then there is a replica.
    tokio::select! {
        outcome = outcome => outcome,
        // The node has joined in the background meanwhile.
        Ok(replica) = replica.wait_for(Option::is_some) => {
            let identity = replica.as_ref().map(|replica| replica.identity.clone());
            identity.map(ElectionOutcome::Joined).ok_or(ApiError::NoCluster)
        }
    }
}

async fn send_ticket(
    connector: &Connector,
    address: &str,
    me: &BootstrapTicket,
    name: &str,
) -> Result<BootstrapReply, Status> {
    let channel = connector
        .channel(address)
        .map_err(|_| Status::invalid_argument("invalid address: expected host:port"))?;
    let ticket = v1::Lot { number: me.number, address: me.address.clone() };
    let request = v1::DrawRequest { lot: Some(ticket), name: name.to_owned() };
    let v1::DrawReply { is_namesake: name_matches, decided, lots } =
        ClusterClient::new(channel).draw(request).await?.into_inner();
    let tickets = lots.into_iter().map(|v1::Lot { number, address }| BootstrapTicket { number, address });
    Ok(BootstrapReply { name_matches, decided, tickets: tickets.collect() })
}

#[cfg(test)]
mod tests;
