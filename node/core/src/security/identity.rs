//! This node's identity: its private key, which is generated locally and never leaves the node, and its certificate
//! from the cluster CA.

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

use super::{
    members::KnownMembers,
    verify::{self, ChainVerifier, MemberVerifier, OptionalClientVerifier},
};
use crate::host::blocking;

const DIRECTORY: &str = "trust";
const KEY_FILE: &str = "node.key";
const CERTIFICATES_FILE: &str = "certificates.json";
/// The ALPN id of HTTP/2, which gRPC always uses (RFC 7540 §3.3).
const ALPN: &[u8] = b"h2";

/// The private key of this node.
pub struct NodeSecret {
    key: KeyPair,
}

/// This node's certificate, and the CA certificates that go with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// The certificate of this node (X.509, DER).
    pub own: Blob,
    /// The certificates of the CAs that issue the cluster's node and user certificates (X.509, DER).
    pub authorities: Vec<Blob>,
    /// The newest CA's certificate, cross-signed by the previous CA (X.509, DER). Empty if there was no previous CA.
    #[serde(default)]
    pub cross: Blob,
    /// Certificate chains (X.509, DER) for clients that still trust the CA of an earlier cluster, from whose backup
    /// this cluster was restored. The node presents these chains to such clients, but never uses them to verify others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub predecessors: Vec<Blob>,
}

/// This node's key and certificates, and the TLS configurations built from them.
pub struct Identity {
    pub secret: Arc<NodeSecret>,
    pub certificates: Certificates,
    /// TLS server configuration of the port for cluster RPCs. The handshake accepts every client, so that the
    /// authorization layer can return a helpful error.
    pub server: Arc<ServerConfig>,
    /// TLS configuration for outgoing connections to other nodes. It accepts only the certificates of cluster members.
    pub client: Arc<ClientConfig>,
}

impl NodeSecret {
    /// Reads this node's key from its data directory, or generates and stores it on first use.
    pub(crate) fn load_or_generate(data_dir: &Path) -> anyhow::Result<Self> {
        if let Some(secret) = Self::read(data_dir)? {
            return Ok(secret);
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .context("failed to generate the node key")?;
        write(data_dir, KEY_FILE, key.serialize_pem().as_bytes())?;
        Ok(Self { key })
    }

    /// Deletes the key, unless a cluster has certified it. Returns whether the node is without a key now.
    pub(crate) fn discard_unused(data_dir: &Path) -> anyhow::Result<bool> {
        if read(data_dir, CERTIFICATES_FILE)?.is_some() {
            return Ok(false);
        }
        blocking::remove_file(&path(data_dir, KEY_FILE)).map(|()| true)
    }

    pub(super) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let Some(pem) = read(data_dir, KEY_FILE)? else { return Ok(None) };
        let pem = String::from_utf8_lossy(&pem);
        let key = KeyPair::from_pem(&pem).with_context(|| {
            format!("failed to read {}: it is damaged", path(data_dir, KEY_FILE).display())
        })?;
        Ok(Some(Self { key }))
    }

    /// This node's public key, as DER-encoded SubjectPublicKeyInfo.
    pub fn public_key(&self) -> Vec<u8> {
        self.key.subject_public_key_info()
    }

    pub fn digest(&self) -> KeyDigest {
        digest(&self.public_key())
    }

    /// Returns the X25519 key with which this node unwraps the cluster's data encryption key. It is derived from the
    /// node's private key, so only one key file must be protected.
    pub(crate) fn exchange_key(&self) -> SecretKey {
        SecretKey::from_bytes(self.derive(b"flotilla exchange key\0"))
    }

    /// Derives a secret by hashing the label `purpose` with this node's private key, so that each purpose gets a
    /// different secret.
    pub(super) fn derive(&self, purpose: &[u8]) -> [u8; 32] {
        let mut hash = Sha256::new();
        hash.update(purpose);
        hash.update(self.key.serialized_der());
        hash.finalize().into()
    }
}

pub fn digest(public: &[u8]) -> KeyDigest {
    KeyDigest(Sha256::digest(public).into())
}

impl Identity {
    pub fn new(
        secret: Arc<NodeSecret>,
        certificates: Certificates,
        members: KnownMembers,
    ) -> anyhow::Result<Self> {
        let provider = verify::provider();
        // The chain includes the CAs, so that a client that has only a token can verify the cluster by its pin.
        // Clients expect the newest CA at the third position of a longer chain, after one cross certificate.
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
            .context("failed to load the node certificate")?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(MemberVerifier {
                chain: ChainVerifier::new(&certificates.authorities)?,
                members,
            }))
            .with_client_auth_cert(chain, key())
            .context("failed to load the node certificate")?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        Ok(Self { secret, certificates, server: Arc::new(server), client: Arc::new(client) })
    }

    /// Reads this node's identity. Returns `None` if it has no certificate, and so is not a member of a secured cluster.
    pub fn read(data_dir: &Path, members: KnownMembers) -> anyhow::Result<Option<Self>> {
        let Some(text) = read(data_dir, CERTIFICATES_FILE)? else { return Ok(None) };
        let certificates = serde_json::from_slice(&text).with_context(|| {
            format!("failed to read {}: it is damaged", path(data_dir, CERTIFICATES_FILE).display())
        })?;
        let secret = NodeSecret::read(data_dir)?.with_context(|| {
            format!("{} is missing, so this node cannot authenticate", path(data_dir, KEY_FILE).display())
        })?;
        Self::new(Arc::new(secret), certificates, members).map(Some)
    }

    /// Returns the fingerprints of the cluster's former CAs that can still verify this node's certificate chain. They
    /// are in the format that join tokens use to pin a CA.
    pub(crate) fn verifying_pins(&self) -> Vec<String> {
        let Certificates { own, authorities, cross, predecessors } = &self.certificates;
        let der = |blob: &Blob| CertificateDer::from(blob.0.clone());
        let intermediates = [cross].into_iter().chain(authorities).chain(predecessors);
        let intermediates: Vec<_> = intermediates.filter(|blob| !blob.is_empty()).map(der).collect();
        let verifies = |ca: &&Blob| {
            let verifier = ChainVerifier::new(std::slice::from_ref(*ca));
            verifier.is_ok_and(|verifier| {
                verifier.verify_chain(&der(own), &intermediates, UnixTime::now()).is_ok()
            })
        };
        predecessors.iter().filter(verifies).map(|ca| flotilla_api::Token::pin_of(&ca.0)).collect()
    }

    /// Deletes this node's cluster mTLS certificates from its data directory. The node's private key is kept, because
    /// it is not tied to a cluster.
    pub(crate) fn remove_certificates(data_dir: &Path) -> anyhow::Result<()> {
        blocking::remove_file(&path(data_dir, CERTIFICATES_FILE))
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
    match blocking::read_file(&path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(err).with_context(|| format!("failed to read {}", path.display())),
    }
}

/// Atomically writes a file, readable only by the node's OS user, in the directory that holds the node's private key
/// and certificate.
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
    blocking::in_place(write).with_context(|| format!("failed to write {}", path.display()))
}
