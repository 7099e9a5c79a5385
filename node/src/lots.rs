//! Who makes the cluster when `cluster init` runs on several nodes that name each other in `[join]`.
//!
//! Each draws a lot, and says so to the others before it makes anything. The lowest one makes the cluster; the others
//! wait for it and join. Nobody waits for a node that does not answer: when it comes it finds a cluster, and
//! joins.
//!
//! Two cannot both decide while either reaches the other. What a node has heard counts for [`FRESH`], and its answers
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
    node::{Enter, Shared},
    peer,
    server::error::Refusal,
    trust::{Founded, Founder},
};

/// How long one node may take to answer before it counts as silent.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest round whose answers let this node make the cluster. In a longer one the process may have stood still.
const ROUND_MAX: Duration = Duration::from_secs(3);
/// How long a lot counts after its node last asked. That node may be about to make a cluster, or have made one, even if
/// it does not answer now.
const FRESH: Duration = Duration::from_secs(12);
/// How long a node goes on answering that it makes the cluster, counted from its decision, if its client has gone. The
/// store of the new cluster is created in this time.
const MAKING: Duration = Duration::from_secs(10);
/// How much later than on another node `cluster init` may come and still be answered as if both had come together.
const TOGETHER: Duration = Duration::from_secs(60);
/// Most nodes whose lots are remembered. Further nodes are answered, and forgotten.
const HEARD_MAX: usize = 256;
/// Time between two rounds of a node that waits.
const PAUSE: Duration = Duration::from_millis(200);
/// How long `cluster init` waits for the cluster of another node to exist and to let this node in. After that the
/// command fails, and the node joins by itself when it can.
const PATIENCE: Duration = Duration::from_secs(20);

/// The lot of a node that wants to make a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lot {
    /// Random number that the node drew. The node with the lowest one makes the cluster.
    pub(crate) number: u64,
    /// The address of the node's cluster port, as others reach it.
    pub(crate) address: String,
}

/// What a node says when it is asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    /// Whether the node's cluster has the name that was asked for; `None` = the node belongs to no cluster.
    pub(crate) is_namesake: Option<bool>,
    /// Whether the node is making a cluster now, whatever numbers others have drawn.
    pub(crate) decided: bool,
    /// Lots of all nodes that want to make a cluster as far as the answering node knows, its own included.
    pub(crate) lots: Vec<Lot>,
}

/// The answers of one round, by the address that was asked; `None` = no answer came.
type Answers = BTreeMap<String, Option<Answer>>;

#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// Nobody else makes a cluster.
    Make,
    /// The node at `address` has a cluster already.
    Join {
        address: String,
        is_namesake: bool,
    },
    /// The nodes at these addresses want to make a cluster as well, and have not been asked yet.
    Ask(BTreeSet<String>),
    Wait,
}

/// Decides what this node does after a round. `heard` has the lots of the nodes that have asked it recently.
fn next(me: &Lot, answers: &Answers, heard: &[Lot]) -> Next {
    let given = || answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref()?)));
    let joins = given().find_map(|(address, answer)| Some((address.clone(), answer.is_namesake?)));
    if let Some((address, is_namesake)) = joins {
        return Next::Join { address, is_namesake };
    }
    let told = given().flat_map(|(_, answer)| &answer.lots);
    let others: BTreeSet<_> = told.chain(heard).filter(|other| other.number != me.number).collect();
    if given().any(|(_, answer)| answer.decided) || others.first().is_some_and(|first| *first < me) {
        return Next::Wait;
    }
    let unasked = others.iter().filter(|other| !answers.contains_key(&other.address));
    let unasked: BTreeSet<_> = unasked.map(|other| other.address.clone()).collect();
    if !unasked.is_empty() {
        return Next::Ask(unasked);
    }
    // One that was heard, and is silent now, may have decided before this node had a number.
    match others.iter().any(|other| answers[&other.address].is_none()) {
        true => Next::Wait,
        false => Next::Make,
    }
}

/// What this node knows of who makes a cluster.
#[derive(Debug, Default)]
pub(crate) struct Lots(Mutex<Book>);

#[derive(Debug, Default)]
struct Book {
    mine: Option<Lot>,
    /// When it was certain that this node makes the cluster.
    decided: Option<Instant>,
    /// Lots of the nodes that have asked, by address, each with the time when its node last asked.
    heard: BTreeMap<String, (Lot, Instant)>,
}

impl Book {
    fn heard_within(&self, time: Duration) -> Vec<Lot> {
        let recent = self.heard.values().filter(|(_, at)| at.elapsed() <= time);
        recent.map(|(lot, _)| lot.clone()).collect()
    }
}

impl Lots {
    /// Answers a node that wants to make a cluster, and remembers its lot `from`.
    pub(crate) fn answer(&self, from: Lot) -> Answer {
        let mut book = self.book();
        if book.mine.as_ref().is_some_and(|mine| mine.number == from.number) {
            // `[join]` names this node, too.
            return Answer::default();
        }
        let lots = book.heard_within(FRESH).into_iter().chain(book.mine.clone()).collect();
        let decided = book.decided.is_some_and(|at| book.mine.is_some() || at.elapsed() <= MAKING);
        book.heard.retain(|_, (_, at)| at.elapsed() <= TOGETHER);
        if book.heard.len() < HEARD_MAX || book.heard.contains_key(&from.address) {
            book.heard.insert(from.address.clone(), (from, Instant::now()));
        }
        Answer { is_namesake: None, decided, lots }
    }

    /// Whether another node has asked lately and this node has made no cluster. If it is a member, it has then joined
    /// the cluster that it was to make.
    fn was_asked(&self) -> bool {
        let book = self.book();
        book.decided.is_none() && !book.heard_within(TOGETHER).is_empty()
    }

    fn stand(&self, me: &Lot) -> Standing<'_> {
        let mut book = self.book();
        (book.mine, book.decided) = (Some(me.clone()), None);
        Standing(self)
    }

    /// Decides the next step from the answers of the round that started at `began` and from the lots heard meanwhile,
    /// and records a decision to make the cluster.
    fn next(&self, me: &Lot, began: Instant, answers: &Answers) -> Next {
        let mut book = self.book();
        match next(me, answers, &book.heard_within(FRESH)) {
            Next::Make if began.elapsed() > ROUND_MAX => Next::Wait,
            Next::Make => {
                book.decided = Some(Instant::now());
                Next::Make
            }
            next @ (Next::Join { .. } | Next::Ask(_) | Next::Wait) => next,
        }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Guard that keeps this node's lot in the draw until it is dropped, which also happens when the client goes away.
struct Standing<'a>(&'a Lots);

impl Drop for Standing<'_> {
    fn drop(&mut self) {
        self.0.book().mine = None;
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Settled {
    /// This node makes the cluster. `silent` has the addresses that did not answer.
    Here {
        silent: Vec<String>,
    },
    There {
        address: String,
        is_namesake: bool,
    },
}

/// Asks all known nodes at once, round after round, until it is certain which node makes the cluster.
async fn settle<F: Future<Output = Option<Answer>>>(
    lots: &Lots,
    me: &Lot,
    seeds: BTreeSet<String>,
    ask: impl Fn(String) -> F,
) -> Settled {
    let mut known = seeds;
    loop {
        let began = Instant::now();
        let asked = known.iter().map(|address| tokio::time::timeout(ASK_TIMEOUT, ask(address.clone())));
        let given = join_all(asked).await.into_iter().map(|answer| answer.ok().flatten());
        let answers: Answers = known.iter().cloned().zip(given).collect();
        match lots.next(me, began, &answers) {
            Next::Make => {
                let silent = answers.into_iter().filter(|(_, answer)| answer.is_none());
                return Settled::Here { silent: silent.map(|(address, _)| address).collect() };
            }
            Next::Join { address, is_namesake } => return Settled::There { address, is_namesake },
            Next::Ask(more) => known.extend(more),
            Next::Wait => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// How `cluster init` ended.
pub(crate) enum Outcome {
    /// This node has made the cluster. These addresses of `[join]` did not answer.
    Made { identity: Identity, founded: Founded, silent: Vec<String> },
    /// Another node has made the cluster, and this node has joined it.
    Joined(Identity),
}

/// Makes a cluster, or joins the one that another node makes at the same time.
pub(crate) async fn init(
    shared: &Shared,
    name: String,
    founder: Option<Founder>,
) -> Result<Outcome, Refusal> {
    let member = shared.replica.borrow().as_ref().map(|replica| replica.identity.clone());
    let returns = shared.returns.load(Ordering::Relaxed);
    let knows_better = returns || member.is_some();
    if let Some(identity) = member.filter(|_| !returns && shared.lots.was_asked()) {
        return Ok(Outcome::Joined(identity));
    }
    let mut silent = Vec::new();
    let me = Lot { number: rand::random(), address: shared.config.cluster_advertise.clone() };
    // Until this node is done: others wait for it.
    let _standing = (!knows_better).then(|| shared.lots.stand(&me));
    if !knows_better {
        match tokio::time::timeout(PATIENCE, draw(shared, &me, &name)).await {
            Ok(Ok(Drawn::Mine { silent: others })) => silent = others,
            Ok(Ok(Drawn::Joined(identity))) => return Ok(Outcome::Joined(identity)),
            Ok(Err(refusal)) => return Err(refusal),
            Err(_) => return Err(Refusal::JoinFailed(NOT_DONE.to_owned())),
        }
    }
    let (identity, founded) = enter(shared, |reply| Enter::Init { name, founder, reply }).await?;
    Ok(Outcome::Made { identity, founded, silent })
}

const NOT_DONE: &str =
    "another node makes the cluster, and is not done; this one joins it by itself as soon as it can";

enum Drawn {
    Mine { silent: Vec<String> },
    Joined(Identity),
}

async fn draw(shared: &Shared, me: &Lot, name: &str) -> Result<Drawn, Refusal> {
    let mut replica = shared.replica.clone();
    let drawn = async {
        loop {
            let seeds = shared.config.join.iter().filter(|seed| **seed != me.address).cloned().collect();
            let ask = |address: String| async move { ask(&address, me, name).await.ok() };
            match settle(&shared.lots, me, seeds, ask).await {
                Settled::Here { silent } => return Ok(Drawn::Mine { silent }),
                Settled::There { address, is_namesake: false } => {
                    return Err(Refusal::SeedHasCluster { address });
                }
                Settled::There { address, is_namesake: true } => {
                    match enter(shared, |reply| Enter::Join { addresses: vec![address], reply }).await {
                        Ok(identity) => return Ok(Drawn::Joined(identity)),
                        // The cluster has no leader yet, or this node has just joined by itself: see below.
                        Err(Refusal::JoinFailed(_) | Refusal::HasCluster { .. }) => {
                            tokio::time::sleep(PAUSE).await;
                        }
                        Err(refusal) => return Err(refusal),
                    }
                }
            }
        }
    };
    // Cancel-safe: what was handed to the node is done by it, and then there is a replica.
    tokio::select! {
        drawn = drawn => drawn,
        // The node has joined by itself meanwhile.
        Ok(replica) = replica.wait_for(Option::is_some) => {
            let identity = replica.as_ref().map(|replica| replica.identity.clone());
            identity.map(Drawn::Joined).ok_or(Refusal::NoCluster)
        }
    }
}

/// Hands a request to the node, which serves one at a time.
pub(crate) async fn enter<T>(
    shared: &Shared,
    request: impl FnOnce(oneshot::Sender<Result<T, Refusal>>) -> Enter,
) -> Result<T, Refusal> {
    let (reply, answer) = oneshot::channel();
    let stopping = || Refusal::Stopping("it takes no requests".to_owned());
    shared.requests.send(request(reply)).await.map_err(|_| stopping())?;
    answer.await.map_err(|_| stopping())?
}

async fn ask(address: &str, me: &Lot, name: &str) -> Result<Answer, Status> {
    let channel = peer::channel(address).map_err(|_| Status::invalid_argument("not host:port"))?;
    let lot = v1::Lot { number: me.number, address: me.address.clone() };
    let request = v1::DrawRequest { lot: Some(lot), name: name.to_owned() };
    match ClusterClient::new(channel.clone()).draw(request).await {
        Ok(reply) => {
            let v1::DrawReply { is_namesake, decided, lots } = reply.into_inner();
            let lots = lots.into_iter().map(|v1::Lot { number, address }| Lot { number, address });
            Ok(Answer { is_namesake, decided, lots: lots.collect() })
        }
        // A version that draws no lots: it has a cluster, or none.
        Err(status) if status.code() == Code::Unimplemented => {
            let status = FleetClient::new(channel).cluster_status(v1::ClusterStatusRequest {}).await;
            let is_namesake = status.ok().map(|status| status.into_inner().name == name);
            Ok(Answer { is_namesake, ..Answer::default() })
        }
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests;
