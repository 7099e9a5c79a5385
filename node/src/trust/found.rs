//! What a closed cluster begins with: its authority, its nodes, and the one who made it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_raft_store::{Blob, ClusterId, Invitee, NodeId, NodeKey, Role, Timestamp, Trust, User, host_of};

use super::{
    become_known_as,
    ca::{self, Holder, PublicKey, Signer},
    caller::Now,
    exchange,
    identity::{self, Certificates, Identity, NodeSecret},
    node_key,
    seal::DataKey,
    tokens,
};
use crate::{clock, config::Config, replica::FIRST_NODE};

/// File with what the first node of a closed cluster will write as its first command, in case it ends before that.
const FOUNDING_FILE: &str = "founding.json";
/// The user that a cluster begins with.
const FIRST_USER: &str = "admin";

/// The user who makes a closed cluster, and how long the nodes that its first node names may join.
pub(crate) struct Founder {
    /// Public key of the founder (SubjectPublicKeyInfo); `None` = the founder is on this machine and needs no
    /// certificate.
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) join_window: Duration,
}

/// What the founder gets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Founded {
    pub(crate) authority: Vec<u8>,
    pub(crate) certificate: Vec<u8>,
    /// The addresses that may join without a token.
    pub(crate) invited: Vec<String>,
}

/// Makes an authority for these nodes, and a certificate for the one who asked.
pub(super) fn compose(
    cluster: &ClusterId,
    data_key: &DataKey,
    nodes: BTreeMap<NodeId, NodeKey>,
    founder: Option<&[u8]>,
    now: Timestamp,
) -> anyhow::Result<(Trust, Founded)> {
    let authorities = vec![ca::found(cluster, data_key, now)?];
    let mut trust = Trust { authorities, nodes, ..Trust::default() };
    let mut founded = Founded { authority: trust.authorities[0].certificate.0.clone(), ..Founded::default() };
    if let Some(key) = founder {
        let public = PublicKey::parse(key).context("read the key of the one who asks")?;
        founded.certificate = Signer::of(&trust, data_key)?.sign(Holder::User(FIRST_USER), &public, now)?;
        let user =
            User { role: Role::Admin, apps: Vec::new(), team: None, keys: vec![identity::digest(key)] };
        trust.users.insert(FIRST_USER.to_owned(), user);
    }
    Ok((trust, founded))
}

/// Makes the authority of a new cluster, and this node its first member. What the fleet has to know of it is kept until it
/// is in the log.
pub(crate) fn found(config: &Config, cluster: &ClusterId, founder: &Founder) -> anyhow::Result<Founded> {
    let now = clock::now();
    let data_key = DataKey::generate();
    let secret = Arc::new(NodeSecret::of(&config.data_dir)?);
    let nodes = BTreeMap::from([(FIRST_NODE, node_key(&secret.digest(), &exchange(&secret), &data_key)?)]);
    let (mut trust, mut founded) = compose(cluster, &data_key, nodes, founder.key.as_deref(), now)?;
    if !founder.join_window.is_zero() {
        let others = config.join.iter().filter(|address| **address != config.cluster_advertise);
        founded.invited = others.cloned().collect();
    }
    if !founded.invited.is_empty() {
        let guest = Invitee::Hosts(founded.invited.iter().map(|address| host_of(address)).collect());
        let limits = (u32::try_from(founded.invited.len()).unwrap_or(u32::MAX), founder.join_window);
        let invitation =
            tokens::invitation(guest, limits, "`cluster init`", None, Now { day: now, fleet: now });
        trust.invitations.insert("init".to_owned(), invitation);
    }
    let public = PublicKey::parse(&secret.public()).context("read its own key")?;
    let own = Signer::of(&trust, &data_key)?.sign(Holder::Node(&config.name), &public, now)?;
    let certificates = Certificates {
        own: Blob(own),
        authorities: vec![Blob(founded.authority.clone())],
        cross: Blob::default(),
        predecessors: Vec::new(),
    };
    let identity = Identity::new(secret, certificates)?;
    identity::write(&config.data_dir, FOUNDING_FILE, &serde_json::to_vec(&trust)?)?;
    identity.keep(&config.data_dir)?;
    become_known_as(identity);
    Ok(founded)
}

/// Reads the keys, users and invitations for the first command of the cluster; `None` = the cluster is open.
pub(crate) fn founding(config: &Config) -> anyhow::Result<Option<Trust>> {
    let text = identity::read(&config.data_dir, FOUNDING_FILE)?;
    text.map(|text| serde_json::from_slice(&text).context("read what the cluster begins with")).transpose()
}
