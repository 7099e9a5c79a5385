//! A node's current credentials: its mTLS certificate, which it renews itself, and its access to the key that encrypts
//! the cluster's secrets.

use std::{
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use anyhow::Context as _;
use flotilla_api::v1;
use flotilla_raft_store::{Blob, Fleet, NodeId, Timestamp, Trust};
use rustls::ClientConfig;
use tokio::sync::watch;
use tonic::Status;
use tracing::{info, warn};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{
    ca::{self, CertSubject, PublicKey, Signer},
    data_key, data_key_of,
    identity::{Certificates, Identity, NodeSecret},
    members::KnownMembers,
    not_after_secs,
    seal::DataKey,
};
use crate::{
    config::Config,
    error::{ApiError, internal_error, status},
    host::clock,
};

/// Time between two checks of whether this node's certificate has to be renewed. A machine that resumes from a long
/// suspension is cut off from its cluster for this long.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A node's certificate and keys. They are kept when the node's Raft instance is restarted after a storage failure.
#[derive(Default)]
pub struct Credentials {
    identity: RwLock<Option<Arc<Identity>>>,
    /// This node's id in the cluster; `None` until its Raft replica has started.
    node: RwLock<Option<NodeId>>,
    pub members: KnownMembers,
    failed_renewal: flotilla_proxy::Concern,
}

/// The TLS settings of this node's connections to other nodes.
pub(crate) struct ClientTls {
    /// The TLS client configuration for connections to other nodes; `None` means plaintext.
    pub tls: Option<Arc<ClientConfig>>,
    /// Whether to fall back to plaintext for a peer that has no certificate yet, because mTLS is still being enabled.
    pub(crate) plaintext_fallback: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsMode {
    Plaintext,
    /// Connections to other nodes use TLS if the peer supports it, and plaintext otherwise.
    Preferred,
    Required,
}

impl Credentials {
    /// This node's identity; `None` if it is not a member of a secured cluster.
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.identity.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns this node's key and certificates for an API call that needs them; fails if the node has none.
    pub fn require_identity(&self) -> Result<Arc<Identity>, ApiError> {
        self.identity().ok_or(ApiError::Starting)
    }

    pub(super) fn set_identity(&self, identity: Identity) {
        *self.identity.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(identity));
    }

    /// Whether this node requires callers to authenticate, given the newest cluster state that it has.
    pub fn is_secured(&self, fleet: Option<&Fleet>) -> bool {
        fleet.and_then(|fleet| is_secured(fleet, self.node())).unwrap_or_else(|| self.identity().is_some())
    }

    fn node(&self) -> Option<NodeId> {
        *self.node.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn client_tls(&self) -> ClientTls {
        let is_enabling = |trust: &Arc<Trust>| trust.is_open && !trust.is_certified;
        ClientTls {
            tls: self.identity().map(|identity| identity.client.clone()),
            plaintext_fallback: self
                .members
                .fleet()
                .is_some_and(|fleet| fleet.trust.as_ref().is_some_and(is_enabling)),
        }
    }

    /// Makes this node authenticate its peers against the member list in the latest cluster state, which it reads from
    /// the watch channel `fleet`. Also renews the node's own certificate if that is due, so that it is valid when the
    /// node connects to peers.
    pub fn track_fleet(&self, node: NodeId, fleet: &watch::Receiver<Arc<Fleet>>, config: &Config) {
        *self.node.write().unwrap_or_else(PoisonError::into_inner) = Some(node);
        self.members.track(fleet.clone());
        let current = fleet.borrow().clone();
        self.renew_if_due(&current, config);
    }

    /// Renews this node's certificate for as long as the node runs, and issues the first one when mTLS is being enabled.
    pub async fn renewal_loop(
        self: Arc<Self>,
        mut fleet: watch::Receiver<Arc<Fleet>>,
        config: Arc<Config>,
    ) -> anyhow::Result<()> {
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
                self.renew_if_due(&current, &config);
                last_trust = current.trust.clone();
            }
        }
    }

    /// Loads this node's private key and certificate. Must be called before the node serves anything, because the key
    /// decrypts the cluster's secrets, and every mTLS connection to a peer needs the certificate.
    ///
    /// A missing or damaged certificate is reissued from `last_known`, the cluster state that the node last saved to
    /// disk.
    pub fn load(&self, config: &Config, last_known: Option<&Fleet>) -> anyhow::Result<()> {
        // The first calls to peers precede the store. Their keys outlast a rotated CA and a wrong clock.
        if let Some(fleet) = last_known {
            self.members.track(watch::channel(Arc::new(fleet.clone())).1);
        }
        let error = match Identity::read(&config.data_dir, self.members.clone()) {
            Ok(Some(identity)) => {
                self.set_identity(identity);
                return Ok(());
            }
            Ok(None) => None,
            Err(error) => Some(error),
        };
        let reissue = |fleet: &Fleet| {
            let secret = NodeSecret::read(&config.data_dir).ok()??;
            self.issue_node_certificate(fleet, Arc::new(secret), config).ok()
        };
        match last_known.and_then(reissue) {
            Some(identity) => {
                let error = error.map(|error| format!("{error:#}"));
                warn!(error, "the node certificate is missing or damaged: issued a new one");
                self.install(identity, config);
                Ok(())
            }
            None => error.map_or(Ok(()), Err),
        }
    }

    /// Stores the certificate that the cluster issued when it admitted this node, which uses mTLS from then on. Does
    /// nothing if the cluster runs without mTLS.
    pub(crate) fn install_join_certificate(
        &self,
        config: &Config,
        reply: &v1::AdmitReply,
    ) -> anyhow::Result<()> {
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
        let identity = Identity::new(
            Arc::new(NodeSecret::load_or_generate(&config.data_dir)?),
            certificates,
            self.members.clone(),
        )?;
        identity.save(&config.data_dir)?;
        self.set_identity(identity);
        Ok(())
    }

    /// Encrypts content with the cluster's data key, so that only nodes can read it. `what` names the content in the
    /// error that a cluster without mTLS returns.
    pub fn seal(&self, fleet: &Fleet, content: &[u8], what: &str) -> Result<Blob, Status> {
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
        self.require_identity()?;
        self.seal_content(fleet, content).map_err(internal_error)
    }

    pub fn seal_content(&self, fleet: &Fleet, content: &[u8]) -> anyhow::Result<Blob> {
        Ok(self.own_data_key(fleet)?.seal(content))
    }

    pub fn unseal(&self, fleet: &Fleet, sealed: &Blob) -> anyhow::Result<Vec<u8>> {
        Ok(self.own_data_key(fleet)?.open(sealed)?)
    }

    /// Returns the key that encrypts the cluster's secrets, after decrypting it with this node's identity. That takes a
    /// key exchange computation, so callers should reuse the result to encrypt or decrypt many values.
    pub fn own_data_key(&self, fleet: &Fleet) -> anyhow::Result<DataKey> {
        let identity = self.identity().context("this node has no certificate yet")?;
        data_key(fleet, &identity)
    }

    /// Renews this node's certificate if renewal is due or the cluster's CAs have changed. Every member can sign with
    /// the CA key, so this needs neither a leader nor a connection. If renewal fails, the node keeps its current
    /// certificate. That is enough to stay connected, because its peers recognize it by its public key.
    fn renew_if_due(&self, fleet: &Fleet, config: &Config) {
        let current = self.identity();
        let Some(trust) = &fleet.trust else {
            // Enabling mTLS was canceled.
            if current.is_some() && is_secured(fleet, self.node()) == Some(false) {
                self.clear_identity(config);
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
            self.issue_node_certificate(fleet, secret, config)
        };
        match renew() {
            Ok(renewed) => {
                self.install(renewed, config);
                self.failed_renewal.clear();
                info!("issued a new node certificate");
            }
            Err(err) => self.failed_renewal.raise(&format!("failed to renew the node certificate: {err:#}")),
        }
    }

    /// Signs a certificate for this node's key with the cluster's CA.
    fn issue_node_certificate(
        &self,
        fleet: &Fleet,
        secret: Arc<NodeSecret>,
        config: &Config,
    ) -> anyhow::Result<Identity> {
        let trust = fleet.trust.as_ref().context("the cluster is insecure (no mTLS)")?;
        let signer = Signer::of(trust, &data_key_of(fleet, &secret)?)?;
        let public =
            PublicKey::parse(&secret.public_key()).context("failed to parse the node's public key")?;
        let own = Blob(signer.sign(CertSubject::Node(&config.name), &public, clock::now())?);
        let (cas, cross) = ca_certificates(trust);
        Identity::new(
            secret,
            Certificates { own, authorities: cas, cross, predecessors: predecessor_chains(trust) },
            self.members.clone(),
        )
    }

    /// Stores and activates a certificate that this node has issued to itself. The certificate is used even if storing
    /// it fails, in which case the node issues another when it next starts.
    fn install(&self, identity: Identity, config: &Config) {
        if let Err(error) = identity.save(&config.data_dir) {
            warn!(error = format!("{error:#}"), "failed to store the node certificate");
        }
        self.set_identity(identity);
    }

    fn clear_identity(&self, config: &Config) {
        match Identity::remove_certificates(&config.data_dir) {
            Ok(()) => *self.identity.write().unwrap_or_else(PoisonError::into_inner) = None,
            Err(err) => warn!(error = format!("{err:#}"), "failed to remove the node certificate"),
        }
    }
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

/// Whether clients of `node` must authenticate with mTLS, according to the cluster state `fleet`. Returns `None` (not
/// known yet) if mTLS is off in that state and `node` is not a member in it. Such a node is still replaying the Raft
/// log from the start, and a later entry may enable mTLS.
fn is_secured(fleet: &Fleet, node: Option<NodeId>) -> Option<bool> {
    if fleet.trust.as_ref().is_some_and(|trust| !trust.is_open) {
        return Some(true);
    }
    let has_joined = node.is_none_or(|node| fleet.members.contains_key(&node));
    (has_joined && !fleet.cluster.id.0.is_empty()).then_some(false)
}

/// Returns the certificates of the cluster's CAs, and the newest CA's cross-signed certificate.
fn ca_certificates(trust: &Trust) -> (Vec<Blob>, Blob) {
    let cas = trust.authorities.iter().map(|ca| ca.certificate.clone()).collect();
    (cas, trust.authorities.last().map(|newest| newest.cross.clone()).unwrap_or_default())
}

/// Returns the certificate chains that let clients verify this cluster's nodes after a restore from backup, while those
/// clients still trust only the original cluster's CA.
fn predecessor_chains(trust: &Trust) -> Vec<Blob> {
    trust.predecessors.iter().flat_map(|old| &old.chain).cloned().collect()
}

/// Whether a certificate is due for renewal: after two thirds of its lifetime, which leaves a third to fix a failure.
/// One that was issued while the clock was ahead is due as well, since it is not valid yet.
pub(super) fn needs_renewal(certificate: &Blob, now: Timestamp) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(&certificate.0) else { return true };
    let remaining = Duration::from_secs(not_after_secs(&parsed).saturating_sub(now.0 / 1000));
    let not_before = u64::try_from(parsed.validity().not_before.timestamp()).unwrap_or(0);
    remaining < ca::NODE_CERT_LIFETIME / 3 || now.0 / 1000 < not_before
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ClusterId, testing::member};

    use super::*;

    #[test]
    fn only_a_state_that_has_this_node_as_a_member_disables_authentication() {
        let fleet = |trust: Option<Trust>| {
            let mut fleet = Fleet { trust: trust.map(Arc::new), ..Fleet::default() };
            fleet.cluster.id = ClusterId("fra".to_owned());
            fleet.members.insert(NodeId(1), Arc::new(member("n1", "0.3.0")));
            fleet
        };
        let (insecure, secured) = (fleet(None), fleet(Some(Trust::default())));
        let enabling = fleet(Some(Trust { is_open: true, ..Trust::default() }));
        for (case, fleet, node, expected) in [
            ("before the first command", &Fleet::default(), None, None),
            ("secured", &secured, Some(1), Some(true)),
            ("secured, replayed by a new node", &secured, Some(9), Some(true)),
            ("enabling mTLS", &enabling, Some(1), Some(false)),
            ("enabling mTLS, replayed by a new node", &enabling, Some(9), None),
            ("canceled, although the node may still have its certificate", &insecure, Some(1), Some(false)),
            ("insecure, replayed by a new node", &insecure, Some(9), None),
            ("insecure, before the replica has started", &insecure, None, Some(false)),
        ] {
            assert_eq!(is_secured(fleet, node.map(NodeId)), expected, "{case}");
        }
    }
}
