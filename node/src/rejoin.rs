//! The way back of a node whose store has forgotten what it acknowledged, and the way into the cluster that a survivor
//! has founded anew.
//!
//! Under its old id it must never vote again. So its store is put away, its old membership ends, and it joins as a new
//! member that gets everything from the others. Nobody has to be called for that. What was decided is on disk before
//! anything is moved, so a node that is killed on the way goes on where it was.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use flotilla_api::v1::{self, fleet_client::FleetClient, set_node_request::Action};
use flotilla_raft_store::{Identity, Store};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    join,
    node::{Enter, Shared},
    peer,
};

const FILE: &str = "rejoin.json";
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two attempts; doubles up to the second one.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));

/// A node that has to come back as another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rejoin {
    /// Where it goes.
    pub(crate) cluster: String,
    pub(crate) cluster_name: String,
    /// Where it comes from, when that is another one.
    #[serde(default)]
    former: Option<String>,
    /// The id that ends.
    node: u64,
    /// Members that may let it in.
    addresses: Vec<String>,
}

impl Rejoin {
    /// What was begun and is not done.
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = data_dir.join(FILE);
        match std::fs::read(&path) {
            Ok(text) => {
                let rejoin = serde_json::from_slice(&text);
                rejoin.map(Some).with_context(|| format!("read {}: it is damaged", path.display()))
            }
            Err(err) if err.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(err).with_context(|| format!("read {}", path.display())),
        }
    }

    pub(crate) fn begin(
        data_dir: &Path,
        identity: &Identity,
        addresses: Vec<String>,
    ) -> anyhow::Result<Self> {
        let rejoin = Self {
            cluster: identity.cluster.0.clone(),
            cluster_name: identity.cluster_name.clone(),
            former: None,
            node: identity.node.0,
            addresses,
        };
        rejoin.write(data_dir)?;
        Ok(rejoin)
    }

    /// Records on disk that this node is to join `successor`, the cluster that was founded anew from its own.
    pub(crate) fn follow(
        data_dir: &Path,
        identity: &Identity,
        successor: v1::Successor,
        addresses: Vec<String>,
    ) -> anyhow::Result<Self> {
        let rejoin = Self {
            cluster: successor.cluster_id,
            cluster_name: successor.cluster_name,
            former: Some(identity.cluster.0.clone()),
            node: identity.node.0,
            addresses,
        };
        rejoin.write(data_dir)?;
        Ok(rejoin)
    }

    fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let (path, new) = (data_dir.join(FILE), data_dir.join("rejoin.new"));
        std::fs::write(&new, serde_json::to_vec(self)?)
            .and_then(|()| std::fs::File::open(&new)?.sync_all())
            .and_then(|()| std::fs::rename(&new, &path))
            .and_then(|()| std::fs::File::open(data_dir)?.sync_all())
            .with_context(|| format!("write {}", path.display()))
    }

    /// The cluster that the node was in until now.
    pub(crate) fn comes_from(&self) -> &str {
        self.former.as_ref().unwrap_or(&self.cluster)
    }

    /// Puts the store away that has forgotten something, unless that is done.
    pub(crate) fn clear_the_way(&self, data_dir: &Path) -> anyhow::Result<()> {
        let is_old =
            |identity: &Identity| identity.cluster.0 == self.comes_from() && identity.node.0 == self.node;
        if Store::read_identity(data_dir).ok().flatten().as_ref().is_some_and(is_old) {
            let aside = Store::set_aside(data_dir).context("put the lost store away")?;
            warn!(path = %aside.display(), "the old store is kept here; it can be deleted once the node is back");
        }
        join::forget_request(data_dir)
    }
}

/// Ends the old membership and joins again, however long it takes.
pub(crate) async fn until_back(
    shared: Shared,
    rejoin: Rejoin,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut pause = PAUSE.0;
    loop {
        // Cancel-safe: a request that was sent is served whether or not the answer is read.
        let answer = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            answer = attempt(&shared, &rejoin) => answer?,
        };
        match answer {
            Ok(identity) => {
                info!(cluster = %identity.cluster, node = %identity.node, before = rejoin.node, "back as a new member");
                let path = shared.config.data_dir.join(FILE);
                return std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()));
            }
            Err(why) => warn!(error = why, "not back in the cluster yet"),
        }
        // Cancel-safe: sleeping loses nothing.
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(pause) => pause = (pause * 2).min(PAUSE.1),
        }
    }
}

async fn attempt(shared: &Shared, rejoin: &Rejoin) -> anyhow::Result<Result<Identity, String>> {
    if let Err(why) = end_membership(rejoin).await {
        return Ok(Err(why));
    }
    let (reply, answer) = oneshot::channel();
    let request = Enter::Join { addresses: rejoin.addresses.clone(), reply };
    shared.requests.send(request).await.ok().context("the node stopped")?;
    Ok(answer.await.context("the node stopped")?.map_err(|refusal| refusal.to_string()))
}

/// Asks each member in turn to take the old id out of the fleet. `Ok`: it is out.
async fn end_membership(rejoin: &Rejoin) -> Result<(), String> {
    let mut answers = Vec::new();
    for address in &rejoin.addresses {
        match ask(address, rejoin).await {
            Ok(()) => return Ok(()),
            Err(why) => answers.push(format!("{address}: {why}")),
        }
    }
    Err(answers.join("; "))
}

async fn ask(address: &str, rejoin: &Rejoin) -> Result<(), String> {
    let mut client = FleetClient::new(peer::channel(address).map_err(|_| "not host:port".to_owned())?);
    let status = client.cluster_status(v1::ClusterStatusRequest {});
    let status = tokio::time::timeout(ASK_TIMEOUT, status).await.map_err(|_| "no answer".to_owned())?;
    let status = status.map_err(|status| status.message().to_owned())?.into_inner();
    if status.id != rejoin.cluster {
        return Err(format!("it belongs to cluster {} ({})", status.name, status.id));
    }
    // By its name, which no other member has: a number could be the name of another one.
    let Some(old) = status.nodes.into_iter().find(|node| node.id == rejoin.node) else { return Ok(()) };
    let request = v1::SetNodeRequest {
        node: old.name,
        action: Action::Remove.into(),
        deadline_ms: Some(0),
        quiet_ms: Some(0),
        force: true,
        ..v1::SetNodeRequest::default()
    };
    if old.drain.is_none() {
        let answer = tokio::time::timeout(ASK_TIMEOUT, client.set_node(request)).await;
        answer.map_err(|_| "no answer".to_owned())?.map_err(|status| status.message().to_owned())?;
    }
    Err(format!("the old membership of node {} ends", rejoin.node))
}

/// Whether one of the addresses belongs to a member of the same cluster that has a leader: without one nobody could
/// let the node in, and its store, however damaged, may be the best that there is.
pub(crate) async fn is_expected(identity: &Identity, addresses: &[String]) -> bool {
    for address in addresses {
        let Ok(channel) = peer::channel(address) else { continue };
        let mut client = FleetClient::new(channel);
        let status = client.cluster_status(v1::ClusterStatusRequest {});
        if let Ok(Ok(status)) = tokio::time::timeout(ASK_TIMEOUT, status).await {
            let status = status.into_inner();
            if status.id == identity.cluster.0 && status.leader != 0 {
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ClusterId, NodeId};

    use super::*;

    #[test]
    fn what_was_begun_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Rejoin::read(dir.path()).unwrap(), None);
        let identity = Identity {
            cluster: ClusterId("c".to_owned()),
            cluster_name: "fra".to_owned(),
            node: NodeId(3),
            node_name: "n3".to_owned(),
        };
        let begun = Rejoin::begin(dir.path(), &identity, vec!["10.0.0.1:7400".to_owned()]).unwrap();
        assert_eq!(Rejoin::read(dir.path()).unwrap(), Some(begun));
    }
}
