//! What this node shows of itself: its key, made here and never leaving, and the certificate that the cluster gave for it.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use crypto_box::SecretKey;
use flotilla_raft_store::{Blob, KeyDigest};
use rcgen::{KeyPair, PublicKeyData as _};
use rustls::{
    ClientConfig, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime},
    version::TLS13,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::verify::{self, MemberVerifier, OptionalClientVerifier};

const DIRECTORY: &str = "trust";
const KEY_FILE: &str = "node.key";
const CERTIFICATES_FILE: &str = "certificates.json";
/// HTTP/2, which all of gRPC is (RFC 7540 §3.3).
const ALPN: &[u8] = b"h2";

/// The key of this node.
pub(crate) struct NodeSecret {
    key: KeyPair,
}

/// What the cluster gave this node for its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Certificates {
    /// The certificate of this node (X.509, DER).
    pub(crate) own: Blob,
    /// The certificates of the authorities that sign for nodes and users of the cluster (X.509, DER).
    pub(crate) authorities: Vec<Blob>,
    /// The certificate of the newest authority as the previous one signed it (X.509, DER); empty = there was none.
    #[serde(default)]
    pub(crate) cross: Blob,
    /// The chains for clients of the clusters that this one was restored from (X.509, DER). Presented, never trusted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) predecessors: Vec<Blob>,
}

/// The key and the certificates of this node, with the TLS settings that are made from them.
pub(crate) struct Identity {
    pub(crate) secret: Arc<NodeSecret>,
    pub(crate) certificates: Certificates,
    /// TLS settings of the cluster port. They let every caller in as far as the gate, which says what is missing.
    pub(crate) server: Arc<ServerConfig>,
    /// TLS settings for calls to other nodes. They accept only members.
    pub(crate) client: Arc<ClientConfig>,
}

impl NodeSecret {
    /// Reads the key of this node from its data directory, or makes and stores it on first use.
    pub(crate) fn load_or_generate(data_dir: &Path) -> anyhow::Result<Self> {
        if let Some(secret) = Self::read(data_dir)? {
            return Ok(secret);
        }
        let key = KeyPair::generate().context("make the key of this node")?;
        write(data_dir, KEY_FILE, key.serialize_pem().as_bytes())?;
        Ok(Self { key })
    }

    pub(super) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let Some(pem) = read(data_dir, KEY_FILE)? else { return Ok(None) };
        let pem = String::from_utf8_lossy(&pem);
        let key = KeyPair::from_pem(&pem)
            .with_context(|| format!("read {}: it is damaged", path(data_dir, KEY_FILE).display()))?;
        Ok(Some(Self { key }))
    }

    /// The public half of this node's key, as SubjectPublicKeyInfo in DER.
    pub(crate) fn public_key(&self) -> Vec<u8> {
        self.key.subject_public_key_info()
    }

    pub(crate) fn digest(&self) -> KeyDigest {
        digest(&self.public_key())
    }

    /// The key that opens what is wrapped for this node. It is derived from the node's key: there is one file to guard.
    pub(crate) fn exchange_key(&self) -> SecretKey {
        SecretKey::from_bytes(self.derive(b"flotilla exchange key\0"))
    }

    /// Derives a secret for one purpose from the key of this node.
    pub(super) fn derive(&self, purpose: &[u8]) -> [u8; 32] {
        let mut hash = Sha256::new();
        hash.update(purpose);
        hash.update(self.key.serialized_der());
        hash.finalize().into()
    }
}

pub(crate) fn digest(public: &[u8]) -> KeyDigest {
    KeyDigest(Sha256::digest(public).into())
}

impl Identity {
    pub(crate) fn new(secret: Arc<NodeSecret>, certificates: Certificates) -> anyhow::Result<Self> {
        let provider = verify::provider();
        // With the authorities, by which who has only a token knows the cluster.
        // Clients expect the newest CA in the third place of a longer chain, after one cross certificate.
        let mut predecessors = certificates.predecessors.iter();
        let cross =
            Some(&certificates.cross).filter(|cross| !cross.is_empty()).or_else(|| predecessors.next());
        let chain: Vec<_> = std::iter::once(&certificates.own)
            .chain(cross)
            .chain(certificates.authorities.iter().rev())
            .chain(predecessors)
            .map(|certificate| CertificateDer::from(certificate.0.clone()))
            .collect();
        let issuers = [&certificates.authorities[..], &certificates.predecessors].concat();
        let key = || PrivateKeyDer::from(PrivatePkcs8KeyDer::from(secret.key.serialize_der()));
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(OptionalClientVerifier::new(&issuers)))
            .with_single_cert(chain.clone(), key())
            .context("use the certificate of this node")?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(MemberVerifier::new(&certificates.authorities)?))
            .with_client_auth_cert(chain, key())
            .context("use the certificate of this node")?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        Ok(Self { secret, certificates, server: Arc::new(server), client: Arc::new(client) })
    }

    /// Reads this node's identity; `None` = it has no certificate, so it belongs to no closed cluster.
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let Some(text) = read(data_dir, CERTIFICATES_FILE)? else { return Ok(None) };
        let certificates = serde_json::from_slice(&text).with_context(|| {
            format!("read {}: it is damaged", path(data_dir, CERTIFICATES_FILE).display())
        })?;
        let secret = NodeSecret::read(data_dir)?.with_context(|| {
            format!("{} is missing, and without it this node is nobody", path(data_dir, KEY_FILE).display())
        })?;
        Self::new(Arc::new(secret), certificates).map(Some)
    }

    /// The pins of the former CAs by which a token can still verify this node.
    pub(super) fn verifying_pins(&self) -> Vec<String> {
        let Certificates { own, authorities, cross, predecessors } = &self.certificates;
        let der = |blob: &Blob| CertificateDer::from(blob.0.clone());
        let intermediates = [cross].into_iter().chain(authorities).chain(predecessors);
        let intermediates: Vec<_> = intermediates.filter(|blob| !blob.is_empty()).map(der).collect();
        let verifies = |ca: &&Blob| {
            let verifier = MemberVerifier::new(std::slice::from_ref(*ca));
            verifier.is_ok_and(|verifier| {
                verifier.verify_chain(&der(own), &intermediates, UnixTime::now()).is_ok()
            })
        };
        predecessors.iter().filter(verifies).map(|ca| flotilla_api::Token::pin_of(&ca.0)).collect()
    }

    /// Removes the certificates of this node. The key stays: it is the node's, whatever cluster the node is in.
    pub(crate) fn remove_certificates(data_dir: &Path) -> anyhow::Result<()> {
        let path = path(data_dir, CERTIFICATES_FILE);
        match fs::remove_file(&path) {
            Err(err) if err.kind() != std::io::ErrorKind::NotFound => {
                Err(err).with_context(|| format!("remove {}", path.display()))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    pub(crate) fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        write(data_dir, CERTIFICATES_FILE, &serde_json::to_vec(&self.certificates)?)
    }
}

fn path(data_dir: &Path, file: &str) -> PathBuf {
    data_dir.join(DIRECTORY).join(file)
}

pub(super) fn read(data_dir: &Path, file: &str) -> anyhow::Result<Option<Vec<u8>>> {
    let path = path(data_dir, file);
    match fs::read(&path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(err).with_context(|| format!("read {}", path.display())),
    }
}

/// Writes a file in the trust directory, whole or not at all, that only the node's user can read.
pub(super) fn write(data_dir: &Path, file: &str, bytes: &[u8]) -> anyhow::Result<()> {
    let path = path(data_dir, file);
    let temp_path = path.with_extension("new");
    let directory = data_dir.join(DIRECTORY);
    let write = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let mut options = fs::OpenOptions::new();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temp_path, &path)?;
        fs::File::open(&directory)?.sync_all()
    };
    write().with_context(|| format!("write {}", path.display()))
}
