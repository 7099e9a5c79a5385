//! Bootstraps the security state of a cluster: its CA, its node keys and its first admin.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_raft_store::{Blob, ClusterId, Invitee, NodeId, NodeKey, Role, Timestamp, Trust, User, host_of};

use super::{
    Credentials,
    ca::{self, CertSubject, PublicKey, Signer},
    caller::Clocks,
    exchange_public_key,
    identity::{self, Certificates, Identity, NodeSecret},
    node_key,
    seal::DataKey,
    tokens,
};
use crate::{config::Config, host::clock};

/// Name of the file in which the first node of a new cluster saves the initial CA, keys and users. They belong in the
/// first Raft log entry, and the file preserves them if the node stops before writing that entry.
const BOOTSTRAP_FILE: &str = "founding.json";
/// Name of the admin user that is created when a cluster is bootstrapped.
const FIRST_USER: &str = "admin";

/// Parameters for creating a cluster with mTLS: its first admin user, and the time during which nodes may join without
/// a join token if they are listed in the `[join]` section of the first node's config.
pub struct BootstrapAdmin {
    /// The first admin user's public key (SubjectPublicKeyInfo); `None` if the cluster starts without
    /// users, and is managed through the local socket.
    pub key: Option<Vec<u8>>,
    pub join_window: Duration,
}

/// The result of bootstrapping a cluster, which is returned to the user: the certificates, and the addresses from which
/// nodes may join without a token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapResult {
    pub ca_certificate: Vec<u8>,
    pub certificate: Vec<u8>,
    /// The addresses from which nodes may join the new cluster without a token.
    pub invited: Vec<String>,
}

/// Creates a cluster's initial security state, with a new CA and the given nodes' keys, and issues a certificate to the
/// first admin.
pub(crate) fn initial_trust(
    cluster: &ClusterId,
    data_key: &DataKey,
    nodes: BTreeMap<NodeId, NodeKey>,
    admin: Option<&[u8]>,
    now: Timestamp,
) -> anyhow::Result<(Trust, BootstrapResult)> {
    let authorities = vec![ca::generate(cluster, data_key, now)?];
    let mut trust = Trust { authorities, nodes, ..Trust::default() };
    let mut result = BootstrapResult {
        ca_certificate: trust.authorities[0].certificate.0.clone(),
        ..BootstrapResult::default()
    };
    if let Some(key) = admin {
        let public = PublicKey::parse(key).context("failed to parse the caller's public key")?;
        result.certificate =
            Signer::of(&trust, data_key)?.sign(CertSubject::User(FIRST_USER), &public, now)?;
        let user =
            User { role: Role::Admin, apps: Vec::new(), team: None, keys: vec![identity::digest(key)] };
        trust.users.insert(FIRST_USER.to_owned(), user);
    }
    Ok((trust, result))
}

/// Creates the CA of a new cluster whose first member is this node. The cluster's initial security state, which
/// includes that CA, is saved to a local file, because it has not been written to the Raft log yet.
pub fn bootstrap_cluster(
    config: &Config,
    credentials: &Credentials,
    (cluster, node): (&ClusterId, NodeId),
    admin: &BootstrapAdmin,
) -> anyhow::Result<BootstrapResult> {
    let now = clock::now();
    let data_key = DataKey::generate();
    let secret = Arc::new(NodeSecret::load_or_generate(&config.data_dir)?);
    let nodes =
        BTreeMap::from([(node, node_key(&secret.digest(), &exchange_public_key(&secret), &data_key)?)]);
    let (mut trust, mut result) = initial_trust(cluster, &data_key, nodes, admin.key.as_deref(), now)?;
    if !admin.join_window.is_zero() {
        let others = config.join.iter().filter(|address| **address != config.cluster_advertise);
        result.invited = others.cloned().collect();
    }
    if !result.invited.is_empty() {
        let invitee = Invitee::Hosts(result.invited.iter().map(|address| host_of(address)).collect());
        let limits = (u32::try_from(result.invited.len()).unwrap_or(u32::MAX), admin.join_window);
        let invitation =
            tokens::new_invitation(invitee, limits, "`cluster init`", None, Clocks { wall: now, fleet: now });
        trust.invitations.insert("init".to_owned(), invitation);
    }
    let public = PublicKey::parse(&secret.public_key()).context("failed to parse the node's public key")?;
    let own = Signer::of(&trust, &data_key)?.sign(CertSubject::Node(&config.name), &public, now)?;
    let certificates = Certificates {
        own: Blob(own),
        authorities: vec![Blob(result.ca_certificate.clone())],
        cross: Blob::default(),
        predecessors: Vec::new(),
    };
    let identity = Identity::new(secret, certificates, credentials.members.clone())?;
    identity::write(&config.data_dir, BOOTSTRAP_FILE, &serde_json::to_vec(&trust)?)?;
    identity.save(&config.data_dir)?;
    credentials.set_identity(identity);
    Ok(result)
}

/// Reads the initial keys, users and invitations that go into the first Raft command of a new cluster. Returns `None`
/// for a cluster without mTLS.
pub fn read_bootstrap_trust(config: &Config) -> anyhow::Result<Option<Trust>> {
    let text = identity::read(&config.data_dir, BOOTSTRAP_FILE)?;
    let context = || {
        format!("trust/{BOOTSTRAP_FILE} is damaged: empty the data directory, and run `cluster init` again")
    };
    text.map(|text| serde_json::from_slice(&text).with_context(context)).transpose()
}
