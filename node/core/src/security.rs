//! Cluster security: this node's identity, and the rules for authenticating and authorizing its callers.
//!
//! In a cluster with mTLS, every member has a key pair whose public key is registered in `Fleet::trust`. It also has a
//! certificate for that key, with which clients and joining nodes verify the member. The module `caller` authenticates
//! the peer of a connection, `roles` and `teams` define what each caller may do, and `api::auth` enforces those
//! permissions. In a cluster without mTLS, anyone who can reach the cluster port has full access.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use flotilla_api::{Token, v1};
use flotilla_raft_store::{Blob, Fleet, KeyDigest, NodeKey, Timestamp};
use x509_parser::prelude::X509Certificate;

use crate::config::Config;

pub mod app_certificates;
mod app_keys;
pub mod bootstrap;
pub(crate) mod ca;
pub mod caller;
mod credentials;
pub mod dashboard_tokens;
pub mod identity;
mod members;
pub mod oidc_users;
pub mod preauth_limits;
pub mod recovery;
pub mod roles;
pub mod rpcs;
pub(crate) mod seal;
pub mod secret_files;
pub mod teams;
pub mod tokens;
pub mod verify;

pub use app_keys::check_keys;
pub use bootstrap::{BootstrapAdmin, BootstrapResult, bootstrap_cluster, read_bootstrap_trust};
pub use caller::{Caller, Principal};
pub use credentials::Credentials;
pub(crate) use credentials::{ClientTls, TlsMode};
pub use identity::digest as key_digest;
use identity::{Identity, NodeSecret};
pub use seal::DataKey;
pub use secret_files::{DecryptedSecrets, PREFIX, check_certificate};
pub use tokens::expiry;

/// Whether the bytes are a public key of the type that nodes and users have (P-256).
pub fn is_public_key(bytes: &[u8]) -> bool {
    ca::PublicKey::parse(bytes).is_some()
}

pub(crate) fn add_duration(now: Timestamp, time: Duration) -> Timestamp {
    Timestamp(now.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

/// Derives the secret for QUIC stateless reset tokens, which must stay the same across restarts of this node.
pub fn stateless_reset_secret(data_dir: &Path) -> anyhow::Result<[u8; 32]> {
    Ok(NodeSecret::load_or_generate(data_dir)?.derive(b"flotilla stateless reset\0"))
}

fn exchange_public_key(secret: &NodeSecret) -> Blob {
    Blob(secret.exchange_key().public_key().to_bytes().to_vec())
}

pub(crate) fn node_key(digest: &KeyDigest, exchange: &Blob, data_key: &DataKey) -> anyhow::Result<NodeKey> {
    let data_key_number = data_key.number();
    let data_key = data_key.wrap(exchange).context("failed to read the node's key")?;
    Ok(NodeKey { digest: *digest, exchange: exchange.clone(), data_key, data_key_number })
}

/// The public keys that a node sends in its join request.
pub(crate) fn public_keys(config: &Config) -> anyhow::Result<v1::NodePublicKey> {
    let secret = NodeSecret::load_or_generate(&config.data_dir)?;
    Ok(v1::NodePublicKey { public_key: secret.public_key(), exchange: exchange_public_key(&secret).0 })
}

/// Reads the token in `[join] token_file`. Returns `None` if no file is configured.
pub(crate) fn join_token(config: &Config) -> anyhow::Result<Option<Token>> {
    let Some(path) = &config.join_token_file else { return Ok(None) };
    let read = || crate::host::token_file::parse(&crate::host::blocking::read_file(path)?);
    read().map(Some).with_context(|| format!("failed to read the join token from {}", path.display()))
}

/// Decrypts the cluster's data encryption key with this node's private key. The data key in turn decrypts the encrypted
/// values in the cluster state.
pub fn data_key(fleet: &Fleet, identity: &Identity) -> anyhow::Result<DataKey> {
    data_key_of(fleet, &identity.secret)
}

fn data_key_of(fleet: &Fleet, secret: &NodeSecret) -> anyhow::Result<DataKey> {
    let trust = fleet.trust.as_ref().context("the cluster is insecure (no mTLS)")?;
    let node =
        fleet.member_of(&secret.digest()).context("this node's key is not in the cluster state yet")?;
    Ok(DataKey::unwrap(&trust.nodes[&node].data_key, &trust.former_keys, &secret.exchange_key())?)
}

/// The expiry time of a certificate, in seconds since the Unix epoch.
pub fn not_after_secs(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0)
}
