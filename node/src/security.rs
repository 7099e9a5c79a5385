//! The identity of this node towards others, and theirs towards it.
//!
//! In a closed cluster every member has a key, which the fleet knows (`Fleet::trust`), and a certificate for it, by
//! which clients and newcomers recognise a member. `accept` begins connections, `caller` finds out who is at their
//! other end, `roles` says what each caller may do, and `gate` decides. In an open cluster whoever reaches the port
//! may do everything.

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
mod tokens;
mod users;
mod verify;

pub(crate) use accept::incoming;
pub(crate) use app_keys::check_app_keys;
pub(crate) use audit_denied::{append as write_refusal, audit_denial};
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
    clock,
    config::Config,
    node::NodeContext,
    replica::Replica,
    server::error::{ApiError, status},
};

/// Time between two checks of whether this node's certificate has to be renewed.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Identity of this process. Like metrics and logs it belongs to the process, and a process is one node; so code that
/// calls other nodes does not have to carry it along.
static IDENTITY: RwLock<Option<Arc<Identity>>> = RwLock::new(None);
/// The fleet by which this node recognises the others; `None` until the node is a member.
static FLEET: RwLock<Option<watch::Receiver<Arc<Fleet>>>> = RwLock::new(None);

/// Identity of this node; `None` if it belongs to no closed cluster.
pub(crate) fn identity() -> Option<Arc<Identity>> {
    IDENTITY.read().unwrap_or_else(PoisonError::into_inner).clone()
}

fn set_identity(identity: Identity) {
    *IDENTITY.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(identity));
}

/// Standing of a key in the fleet, as far as this node has heard.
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
/// fleet, and a member of a closed cluster requires mTLS from its first connection.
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

/// Whether these bytes are a public key of the kind that nodes and users have.
#[cfg(any(test, fuzzing))]
pub(crate) fn is_public_key(bytes: &[u8]) -> bool {
    PublicKey::parse(bytes).is_some()
}

fn add_duration(now: Timestamp, time: Duration) -> Timestamp {
    Timestamp(now.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

/// The secret by which clients of HTTP/3 recognise this node after it has started again.
pub(crate) fn stateless_reset_secret(data_dir: &Path) -> anyhow::Result<[u8; 32]> {
    Ok(NodeSecret::load_or_generate(data_dir)?.derive(b"flotilla stateless reset\0"))
}

fn exchange_public_key(secret: &NodeSecret) -> Blob {
    Blob(secret.exchange_key().public_key().to_bytes().to_vec())
}

fn node_key(digest: &KeyDigest, exchange: &Blob, data_key: &DataKey) -> anyhow::Result<NodeKey> {
    let data_key_number = data_key.number();
    let data_key = data_key.wrap(exchange).context("read the key of the node")?;
    Ok(NodeKey { digest: *digest, exchange: exchange.clone(), data_key, data_key_number })
}

/// The public keys that a node shows when it wants to join.
pub(crate) fn public_keys(config: &Config) -> anyhow::Result<v1::NodePublicKey> {
    let secret = NodeSecret::load_or_generate(&config.data_dir)?;
    Ok(v1::NodePublicKey { public_key: secret.public_key(), exchange: exchange_public_key(&secret).0 })
}

/// Reads the token in `[join] token_file`; `None` = no file is set.
pub(crate) fn join_token(config: &Config) -> anyhow::Result<Option<Token>> {
    let Some(path) = &config.join_token_file else { return Ok(None) };
    let read = || anyhow::Ok(std::fs::read_to_string(path)?.parse::<Token>()?);
    read().map(Some).with_context(|| format!("read the token in {}", path.display()))
}

/// Stores the certificate with which a closed cluster has let this node in, so that the node is closed from here on.
/// Does nothing if the cluster is open.
pub(crate) fn install_join_certificate(config: &Config, reply: &v1::AdmitReply) -> anyhow::Result<()> {
    if reply.certificate.is_empty() {
        return Ok(());
    }
    let certificates = Certificates {
        own: Blob(reply.certificate.clone()),
        authorities: reply.authorities.iter().cloned().map(Blob).collect(),
        // It follows from the fleet, which this node has not heard of yet.
        cross: Blob::default(),
        predecessors: Vec::new(),
    };
    let identity = Identity::new(Arc::new(NodeSecret::load_or_generate(&config.data_dir)?), certificates)?;
    identity.save(&config.data_dir)?;
    set_identity(identity);
    Ok(())
}

/// Seals something that only nodes may read. `what` names it in the error that an open cluster answers with.
pub(crate) fn seal(fleet: &Fleet, content: &[u8], what: &str) -> Result<Blob, Status> {
    if fleet.trust.as_ref().is_none_or(|trust| trust.is_open) {
        return Err(status(
            tonic::Code::FailedPrecondition,
            &format!("this cluster is open, and keeps no {what}: whoever reaches a node could read them"),
            "E0613",
            "`flotilla cluster secure` closes it while it serves",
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

/// The data key of the cluster, for sealing or opening many values: unwrapping it takes a key exchange.
pub(crate) fn own_data_key(fleet: &Fleet) -> anyhow::Result<DataKey> {
    let identity = identity().context("this node has no certificate yet")?;
    data_key(fleet, &identity)
}

/// Unwraps the data key of the cluster, which opens what the fleet has sealed.
fn data_key(fleet: &Fleet, identity: &Identity) -> anyhow::Result<DataKey> {
    data_key_of(fleet, &identity.secret)
}

fn data_key_of(fleet: &Fleet, secret: &NodeSecret) -> anyhow::Result<DataKey> {
    let trust = fleet.trust.as_ref().context("the cluster is open")?;
    let node = fleet.member_of(&secret.digest()).context("the fleet does not know this node yet")?;
    Ok(DataKey::unwrap(&trust.nodes[&node].data_key, &trust.former_keys, &secret.exchange_key())?)
}

/// How this node calls others.
pub(crate) struct ClientTls {
    /// TLS settings for calls to other nodes; `None` = calls are in clear text.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// Whether a node that has no certificate yet is called in clear text, because the cluster is still being closed.
    pub(crate) plaintext_fallback: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsMode {
    Plaintext,
    /// Calls use TLS if the other node can, and clear text otherwise.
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

/// Makes this node recognise others by the fleet of `replica`, and renews its certificate, if due, before it calls
/// them.
pub(crate) fn track_fleet(replica: &Replica, config: &Config) {
    *FLEET.write().unwrap_or_else(PoisonError::into_inner) = Some(replica.fleet.clone());
    renew_if_due(&replica.fleet(), config);
}

/// Keeps the certificate of this node fresh, as long as it runs, and gets one when an open cluster is to be closed.
pub(crate) async fn renewal_loop(replica: Arc<Replica>, config: Arc<Config>) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut interval = tokio::time::interval(RENEWAL_CHECK_INTERVAL);
    let mut last_trust = None;
    loop {
        // Cancel-safe: intervals and watch channels remember.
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

/// Renews this node's certificate if it is due or the authorities have changed. Every member can sign, so this needs
/// neither a leader nor a connection. If it fails, the node goes on with what it has: the others know it by its key.
fn renew_if_due(fleet: &Fleet, config: &Config) {
    let current = identity();
    let Some(trust) = &fleet.trust else {
        // The cluster was to be closed, and that was called off.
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
            info!("this node has a new certificate");
        }
        Err(err) => warn!(error = format!("{err:#}"), "the certificate of this node is not renewed yet"),
    }
}

/// Signs a certificate for this node's key with the cluster's CA.
fn issue_node_certificate(
    fleet: &Fleet,
    secret: Arc<NodeSecret>,
    config: &Config,
) -> anyhow::Result<Identity> {
    let trust = fleet.trust.as_ref().context("the cluster is open")?;
    let signer = Signer::of(trust, &data_key_of(fleet, &secret)?)?;
    let public = PublicKey::parse(&secret.public_key()).context("read its own key")?;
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

/// Uses a certificate that this node has issued to itself, even if it cannot be stored: the next start issues another.
fn install(identity: Identity, config: &Config) {
    if let Err(error) = identity.save(&config.data_dir) {
        warn!(error = format!("{error:#}"), "failed to store the node certificate");
    }
    set_identity(identity);
}

fn clear_identity(config: &Config) {
    match Identity::remove_certificates(&config.data_dir) {
        Ok(()) => *IDENTITY.write().unwrap_or_else(PoisonError::into_inner) = None,
        Err(err) => warn!(error = format!("{err:#}"), "the certificate of this node is not put away"),
    }
}

/// Whether a certificate is due for renewal. It is at two thirds of its life, which leaves a third to mend a failure.
fn needs_renewal(certificate: &Blob, now: Timestamp) -> bool {
    let not_after =
        X509Certificate::from_der(&certificate.0).map_or(0, |(_, parsed)| not_after_secs(&parsed));
    let remaining = Duration::from_secs(not_after.saturating_sub(now.0 / 1000));
    remaining < ca::NODE_CERT_LIFETIME / 3
}

/// Time when the certificate expires, in seconds since 1970.
fn not_after_secs(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0)
}

impl NodeContext {
    /// Whether callers have to be known here.
    fn is_secured(&self) -> bool {
        let fleet = self.fleet();
        match fleet.as_ref().and_then(|fleet| fleet.trust.as_ref()) {
            Some(trust) => !trust.is_open,
            // It has not opened its store yet, or is about to write the first command.
            None => identity().is_some(),
        }
    }
}
