//! Cluster security: this node's identity, and the authentication and authorization of its callers.
//!
//! In a secured (mTLS) cluster every member has a key, which is registered in `Fleet::trust`, and a certificate for it,
//! with which clients and joining nodes verify the member. `accept` accepts connections, `caller` authenticates the
//! peer, `roles` defines what each caller may do, and `authz` enforces it. In an insecure cluster anyone who can reach
//! the port has full access.

use std::{
    path::Path,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use anyhow::Context as _;
use flotilla_api::{Token, v1};
use flotilla_raft_store::{Blob, Fleet, KeyDigest, NodeId, NodeKey, Timestamp, Trust};
use rustls::ClientConfig;
use tokio::sync::watch;
use tonic::Status;
use tracing::{info, warn};
use x509_parser::prelude::{FromDer as _, X509Certificate};

mod accept;
mod access;
mod app_keys;
mod audit_denied;
mod authz;
mod bootstrap;
mod ca;
mod caller;
mod enable_mtls;
mod http_auth;
mod identity;
mod join_tokens;
mod origin;
mod peer_cred;
mod preauth_limits;
mod processes;
pub(crate) mod recovery;
mod roles;
mod seal;
mod secret_files;
mod secrets;
pub(crate) mod teams;
mod tokens;
mod users;
mod verify;

pub(crate) use accept::incoming;
pub(crate) use app_keys::check_app_keys;
pub(crate) use audit_denied::{append as append_denial, audit_denial};
#[cfg(any(test, fuzzing))]
pub(crate) use authz::fuzz_caller_header;
pub(crate) use authz::{AuthzLayer, AuthzService, check_rate_limit, propagate_caller};
pub(crate) use bootstrap::{BootstrapAdmin, BootstrapResult, bootstrap_cluster, read_bootstrap_trust};
use ca::{CertSubject, PublicKey, Signer};
pub(crate) use caller::{Caller, Principal};
pub(crate) use enable_mtls::{
    begin_mtls, cancel_mtls, handle_identify, lagging_members, rotate, unreachable_over_tls,
};
pub(crate) use http_auth::{AuthenticatedCaller, HttpAuthRequest};
pub(crate) use identity::digest as key_digest;
use identity::{Certificates, Identity, NodeSecret};
#[cfg(any(test, fuzzing, feature = "simulation"))]
pub(crate) use join_tokens::insecure_admission;
pub(crate) use join_tokens::{allow_rejoin, invite_hosts, prepare_admission};
pub(crate) use origin::Origin;
pub(crate) use processes::CONTROL_THREAD;
use seal::DataKey;
pub(crate) use secret_files::{
    SECRETS_DIR, add_file, certificate_store, check_certificate, decrypt_secrets, remove_stale_links,
};
pub(crate) use secrets::{PREFIX, check_secrets, list_secrets, put_secret, remove_secret};
pub(crate) use tokens::expiry;
pub(crate) use users::{enrol, issue_token, list_tokens, list_users, put_user};

use crate::{
    config::Config,
    error::{ApiError, status},
    host::clock,
    node::NodeContext,
    raft::replica::Replica,
};

/// Time between two checks of whether this node's certificate has to be renewed.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// This node's identity. Like metrics and logs it is global, because a process is one node, so code that calls other
/// nodes does not have to pass it around.
static IDENTITY: RwLock<Option<Arc<Identity>>> = RwLock::new(None);
/// The cluster state against which this node authenticates its peers; `None` until the node is a member.
static FLEET: RwLock<Option<watch::Receiver<Arc<Fleet>>>> = RwLock::new(None);

/// This node's identity; `None` if it is not a member of a secured cluster.
pub(crate) fn identity() -> Option<Arc<Identity>> {
    IDENTITY.read().unwrap_or_else(PoisonError::into_inner).clone()
}

fn set_identity(identity: Identity) {
    *IDENTITY.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(identity));
}

/// The status of a node key in the cluster state that this node has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyStatus {
    Member(NodeId),
    Left(NodeId),
    Unknown,
}

fn key_status(key: &KeyDigest) -> KeyStatus {
    let fleet = FLEET.read().unwrap_or_else(PoisonError::into_inner);
    let Some(fleet) = fleet.as_ref().map(|fleet| fleet.borrow().clone()) else { return KeyStatus::Unknown };
    match key_status_in(&fleet, key) {
        // A recovered cluster calls its former members, to find out whether they still have a quorum.
        KeyStatus::Left(node) if fleet.has_rejoin_invitation(node) => KeyStatus::Member(node),
        status => status,
    }
}

fn key_status_in(fleet: &Fleet, key: &KeyDigest) -> KeyStatus {
    let registered = fleet.trust.as_ref().and_then(|trust| trust.node_of(key));
    match (fleet.member_of(key), registered) {
        (Some(node), _) => KeyStatus::Member(node),
        (None, Some(node)) => KeyStatus::Left(node),
        (None, None) => KeyStatus::Unknown,
    }
}

/// Loads this node's key and certificate. This comes before anything is served: the key decrypts the secrets of the
/// cluster, and a member of a secured cluster requires mTLS from its first connection.
///
/// A certificate that is missing or damaged is issued again from `last_known`, the last known good state.
pub(crate) fn load(config: &Config, last_known: Option<&Fleet>) -> anyhow::Result<()> {
    let error = match Identity::read(&config.data_dir) {
        Ok(Some(identity)) => {
            set_identity(identity);
            return Ok(());
        }
        Ok(None) => None,
        Err(error) => Some(error),
    };
    let reissue = |fleet: &Fleet| {
        let secret = NodeSecret::read(&config.data_dir).ok()??;
        issue_node_certificate(fleet, Arc::new(secret), config).ok()
    };
    match last_known.and_then(reissue) {
        Some(identity) => {
            let error = error.map(|error| format!("{error:#}"));
            warn!(error, "the node certificate is missing or damaged: issued a new one");
            install(identity, config);
            Ok(())
        }
        None => error.map_or(Ok(()), Err),
    }
}

/// Whether the bytes are a public key of the type that nodes and users have (P-256).
#[cfg(any(test, fuzzing))]
pub(crate) fn is_public_key(bytes: &[u8]) -> bool {
    PublicKey::parse(bytes).is_some()
}

fn add_duration(now: Timestamp, time: Duration) -> Timestamp {
    Timestamp(now.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

/// Derives the secret for QUIC stateless reset tokens, which must stay the same across restarts of this node.
pub(crate) fn stateless_reset_secret(data_dir: &Path) -> anyhow::Result<[u8; 32]> {
    Ok(NodeSecret::load_or_generate(data_dir)?.derive(b"flotilla stateless reset\0"))
}

fn exchange_public_key(secret: &NodeSecret) -> Blob {
    Blob(secret.exchange_key().public_key().to_bytes().to_vec())
}

fn node_key(digest: &KeyDigest, exchange: &Blob, data_key: &DataKey) -> anyhow::Result<NodeKey> {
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
    let read = || anyhow::Ok(std::fs::read_to_string(path)?.parse::<Token>()?);
    read().map(Some).with_context(|| format!("failed to read the join token from {}", path.display()))
}

/// Stores the certificate that a secured cluster issued when it admitted this node, which uses mTLS from then on. Does
/// nothing if the cluster is insecure.
pub(crate) fn install_join_certificate(config: &Config, reply: &v1::AdmitReply) -> anyhow::Result<()> {
    if reply.certificate.is_empty() {
        return Ok(());
    }
    let certificates = Certificates {
        own: Blob(reply.certificate.clone()),
        authorities: reply.authorities.iter().cloned().map(Blob).collect(),
        // The cross certificate comes from the cluster state, which this node has not received yet.
        cross: Blob::default(),
        predecessors: Vec::new(),
    };
    let identity = Identity::new(Arc::new(NodeSecret::load_or_generate(&config.data_dir)?), certificates)?;
    identity.save(&config.data_dir)?;
    set_identity(identity);
    Ok(())
}

/// Encrypts content that only nodes may read. `what` names the content in the error that an insecure cluster returns.
pub(crate) fn seal(fleet: &Fleet, content: &[u8], what: &str) -> Result<Blob, Status> {
    if fleet.trust.as_ref().is_none_or(|trust| trust.is_open) {
        return Err(status(
            tonic::Code::FailedPrecondition,
            &format!(
                "this cluster is insecure (no mTLS), so it stores no {what}: anyone who can reach a node could read them"
            ),
            "E0613",
            "`flotilla cluster secure` enables mTLS without downtime",
        ));
    }
    identity().ok_or(ApiError::Starting)?;
    seal_content(fleet, content).map_err(join_tokens::internal_error)
}

pub(crate) fn seal_content(fleet: &Fleet, content: &[u8]) -> anyhow::Result<Blob> {
    Ok(own_data_key(fleet)?.seal(content))
}

pub(crate) fn unseal(fleet: &Fleet, sealed: &Blob) -> anyhow::Result<Vec<u8>> {
    Ok(own_data_key(fleet)?.open(sealed)?)
}

/// The cluster's data key, for encrypting or decrypting many values: unwrapping it takes a key exchange.
pub(crate) fn own_data_key(fleet: &Fleet) -> anyhow::Result<DataKey> {
    let identity = identity().context("this node has no certificate yet")?;
    data_key(fleet, &identity)
}

/// Unwraps the cluster's data key, which decrypts the sealed values in the cluster state.
fn data_key(fleet: &Fleet, identity: &Identity) -> anyhow::Result<DataKey> {
    data_key_of(fleet, &identity.secret)
}

fn data_key_of(fleet: &Fleet, secret: &NodeSecret) -> anyhow::Result<DataKey> {
    let trust = fleet.trust.as_ref().context("the cluster is insecure (no mTLS)")?;
    let node =
        fleet.member_of(&secret.digest()).context("this node's key is not in the cluster state yet")?;
    Ok(DataKey::unwrap(&trust.nodes[&node].data_key, &trust.former_keys, &secret.exchange_key())?)
}

/// The TLS settings of this node's connections to other nodes.
pub(crate) struct ClientTls {
    /// The client configuration; `None` means plaintext.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// Whether to fall back to plaintext for a peer that has no certificate yet, because mTLS is still being enabled.
    pub(crate) plaintext_fallback: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsMode {
    Plaintext,
    /// Use TLS if the peer supports it, and plaintext otherwise.
    Preferred,
    Required,
}

impl ClientTls {
    pub(crate) fn mode(&self) -> TlsMode {
        match (&self.tls, self.plaintext_fallback) {
            (None, _) => TlsMode::Plaintext,
            (Some(_), true) => TlsMode::Preferred,
            (Some(_), false) => TlsMode::Required,
        }
    }
}

pub(crate) fn client_tls() -> ClientTls {
    let tls = identity().map(|identity| identity.client.clone());
    let fleet = FLEET.read().unwrap_or_else(PoisonError::into_inner);
    let is_open = |fleet: &watch::Receiver<Arc<Fleet>>| {
        fleet.borrow().trust.as_ref().is_some_and(|trust| trust.is_open && !trust.is_certified)
    };
    ClientTls { tls, plaintext_fallback: fleet.as_ref().is_some_and(is_open) }
}

/// Makes this node authenticate peers against the state of `replica`, and renews its certificate, if due, before it
/// connects to them.
pub(crate) fn track_fleet(replica: &Replica, config: &Config) {
    *FLEET.write().unwrap_or_else(PoisonError::into_inner) = Some(replica.fleet.clone());
    renew_if_due(&replica.fleet(), config);
}

/// Renews this node's certificate for as long as the node runs, and issues the first one when mTLS is being enabled.
pub(crate) async fn renewal_loop(replica: Arc<Replica>, config: Arc<Config>) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut interval = tokio::time::interval(RENEWAL_CHECK_INTERVAL);
    let mut last_trust = None;
    loop {
        // Cancel-safe: neither an interval tick nor a change of a watch channel is lost.
        let is_time = tokio::select! {
            _ = interval.tick() => true,
            changed = fleet.changed() => changed.map(|()| false)?,
        };
        let current = fleet.borrow_and_update().clone();
        let is_same = match (&last_trust, &current.trust) {
            (Some(last_trust), Some(trust)) => Arc::ptr_eq(last_trust, trust),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if is_time || !is_same {
            renew_if_due(&current, &config);
            last_trust = current.trust.clone();
        }
    }
}

/// Renews this node's certificate if it is due or the CAs have changed. Every member can sign, so this needs neither a
/// leader nor a connection. On failure the node keeps its current certificate: its peers recognize it by its key.
fn renew_if_due(fleet: &Fleet, config: &Config) {
    let current = identity();
    let Some(trust) = &fleet.trust else {
        // Enabling mTLS was canceled.
        if current.is_some() && !fleet.cluster.id.0.is_empty() {
            clear_identity(config);
        }
        return;
    };
    let now = clock::now();
    let (cas, cross) = ca_certificates(trust);
    let is_fresh = |current: &Arc<Identity>| {
        let certificates = &current.certificates;
        !needs_renewal(&certificates.own, now)
            && certificates.authorities == cas
            && certificates.cross == cross
            && certificates.predecessors == predecessor_chains(trust)
    };
    if current.as_ref().is_some_and(is_fresh) {
        return;
    }
    let renew = || {
        let secret = match &current {
            Some(current) => current.secret.clone(),
            None => Arc::new(NodeSecret::load_or_generate(&config.data_dir)?),
        };
        issue_node_certificate(fleet, secret, config)
    };
    match renew() {
        Ok(renewed) => {
            install(renewed, config);
            info!("issued a new node certificate");
        }
        Err(err) => warn!(error = format!("{err:#}"), "failed to renew the node certificate"),
    }
}

/// Signs a certificate for this node's key with the cluster's CA.
fn issue_node_certificate(
    fleet: &Fleet,
    secret: Arc<NodeSecret>,
    config: &Config,
) -> anyhow::Result<Identity> {
    let trust = fleet.trust.as_ref().context("the cluster is insecure (no mTLS)")?;
    let signer = Signer::of(trust, &data_key_of(fleet, &secret)?)?;
    let public = PublicKey::parse(&secret.public_key()).context("failed to parse the node's public key")?;
    let own = Blob(signer.sign(CertSubject::Node(&config.name), &public, clock::now())?);
    let (cas, cross) = ca_certificates(trust);
    Identity::new(
        secret,
        Certificates { own, authorities: cas, cross, predecessors: predecessor_chains(trust) },
    )
}

/// The certificates of the cluster's CAs, and the cross-signed certificate of the newest.
fn ca_certificates(trust: &Trust) -> (Vec<Blob>, Blob) {
    let cas = trust.authorities.iter().map(|ca| ca.certificate.clone()).collect();
    (cas, trust.authorities.last().map(|newest| newest.cross.clone()).unwrap_or_default())
}

/// The certificates that let clients of the clusters that this one was restored from verify its nodes.
fn predecessor_chains(trust: &Trust) -> Vec<Blob> {
    trust.predecessors.iter().flat_map(|old| &old.chain).cloned().collect()
}

/// Stores and activates a certificate that this node has issued to itself. It is used even if it cannot be stored: the
/// next start issues another.
fn install(identity: Identity, config: &Config) {
    if let Err(error) = identity.save(&config.data_dir) {
        warn!(error = format!("{error:#}"), "failed to store the node certificate");
    }
    set_identity(identity);
}

fn clear_identity(config: &Config) {
    match Identity::remove_certificates(&config.data_dir) {
        Ok(()) => *IDENTITY.write().unwrap_or_else(PoisonError::into_inner) = None,
        Err(err) => warn!(error = format!("{err:#}"), "failed to remove the node certificate"),
    }
}

/// Whether a certificate is due for renewal: after two thirds of its lifetime, which leaves a third to fix a failure.
fn needs_renewal(certificate: &Blob, now: Timestamp) -> bool {
    let not_after =
        X509Certificate::from_der(&certificate.0).map_or(0, |(_, parsed)| not_after_secs(&parsed));
    let remaining = Duration::from_secs(not_after.saturating_sub(now.0 / 1000));
    remaining < ca::NODE_CERT_LIFETIME / 3
}

/// The expiry time of a certificate, in seconds since the Unix epoch.
fn not_after_secs(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0)
}

impl NodeContext {
    /// Whether this node requires callers to authenticate.
    fn is_secured(&self) -> bool {
        let fleet = self.fleet();
        match fleet.as_ref().and_then(|fleet| fleet.trust.as_ref()) {
            Some(trust) => !trust.is_open,
            // The node has not opened its store yet, or is about to write the cluster's first command.
            None => identity().is_some(),
        }
    }
}
