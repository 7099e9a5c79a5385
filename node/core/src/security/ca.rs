//! The cluster CA, and the certificates that it issues to nodes and users.

use std::time::Duration;

use anyhow::Context as _;
use flotilla_api::NODE_NAME;
use flotilla_raft_store::{Blob, ClusterCa, ClusterId, Timestamp, Trust};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
    SignatureAlgorithm, date_time_ymd,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::seal::DataKey;

/// How far `notBefore` of a certificate is backdated, to allow for clock skew.
const BACKDATE: Duration = Duration::from_secs(2 * 24 * 3600);
const CA_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);
pub(crate) const NODE_CERT_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
const USER_CERT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
/// The SubjectPublicKeyInfo prefix of an ECDSA P-256 key (RFC 5480 §2). The uncompressed point follows it.
const P256_SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86,
    0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
const POINT_BYTES: usize = 65;

/// The cluster CA with its decrypted key, ready to sign certificates.
pub(crate) struct Signer {
    issuer: Issuer<'static, KeyPair>,
}

/// The node or user that a certificate is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CertSubject<'a> {
    Node(&'a str),
    User(&'a str),
}

/// The public key of a node or user. The cluster CA issues a certificate for it without proof that the requester holds
/// the private key, because the certificate is useless to anyone who does not.
pub(crate) struct PublicKey(Vec<u8>);

impl PublicKey {
    /// Reads a key from SubjectPublicKeyInfo in DER; `None` unless it is an uncompressed P-256 key.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let point = der.strip_prefix(&P256_SPKI_PREFIX)?;
        (point.len() == POINT_BYTES && point[0] == 4).then(|| Self(point.to_vec()))
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Generates a self-signed cluster CA.
pub(crate) fn generate(cluster: &ClusterId, data_key: &DataKey, now: Timestamp) -> anyhow::Result<ClusterCa> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("failed to generate the CA key")?;
    let mut params = ca_params(&common_name(cluster));
    set_validity(&mut params, now, CA_LIFETIME);
    let certificate = params.self_signed(&key).context("failed to sign the CA certificate")?;
    Ok(ClusterCa {
        certificate: Blob(certificate.der().to_vec()),
        key: data_key.seal(key.serialized_der()),
        cross: Blob::default(),
    })
}

/// Generates the next cluster CA, cross-signed by the previous one.
pub(crate) fn rotate(
    cluster: &ClusterId,
    data_key: &DataKey,
    previous: &Signer,
    now: Timestamp,
) -> anyhow::Result<ClusterCa> {
    let mut next = generate(cluster, data_key, now)?;
    next.cross = cross_sign(&next, data_key, previous, now)?;
    Ok(next)
}

/// Cross-signs the CA `subject` with another CA, so that clients that trust the signing CA trust both.
pub(crate) fn cross_sign(
    subject: &ClusterCa,
    data_key: &DataKey,
    signer: &Signer,
    now: Timestamp,
) -> anyhow::Result<Blob> {
    let (mut params, key) = load(subject, data_key)?;
    set_validity(&mut params, now, CA_LIFETIME);
    Ok(Blob(params.signed_by(&key, &signer.issuer).context("failed to cross-sign the CA")?.der().to_vec()))
}

/// Loads the certificate parameters and the private key of a cluster CA. The CA's name is read from its certificate
/// rather than derived from the cluster id, which may have changed.
fn load(ca: &ClusterCa, data_key: &DataKey) -> anyhow::Result<(CertificateParams, KeyPair)> {
    let key = data_key.open(&ca.key).context("failed to decrypt the CA key")?;
    let key = KeyPair::try_from(key.as_slice()).context("failed to parse the CA key")?;
    let (_, certificate) =
        X509Certificate::from_der(&ca.certificate.0).context("failed to parse the CA certificate")?;
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    Ok((ca_params(name.context("the CA has no common name")?), key))
}

impl Signer {
    /// Loads the newest cluster CA, which signs all new certificates.
    pub(crate) fn of(trust: &Trust, data_key: &DataKey) -> anyhow::Result<Self> {
        let newest = trust.authorities.last().context("the cluster has no CA")?;
        let (params, key) = load(newest, data_key)?;
        Ok(Self { issuer: Issuer::new(params, key) })
    }

    /// Issues a certificate for the key of a node or user, and returns it as DER-encoded X.509.
    pub(crate) fn sign(
        &self,
        subject: CertSubject<'_>,
        key: &impl PublicKeyData,
        now: Timestamp,
    ) -> anyhow::Result<Vec<u8>> {
        let mut params = CertificateParams::default();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.serial_number = Some(SerialNumber::from(rand::random::<[u8; 15]>().to_vec()));
        let (name, lifetime) = match subject {
            CertSubject::Node(name) => {
                params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
                params.subject_alt_names = vec![SanType::DnsName(NODE_NAME.try_into()?)];
                (name, NODE_CERT_LIFETIME)
            }
            CertSubject::User(name) => (name, USER_CERT_LIFETIME),
        };
        params.distinguished_name = distinguished_name(name);
        set_validity(&mut params, now, lifetime);
        Ok(params.signed_by(key, &self.issuer).context("failed to sign the certificate")?.der().to_vec())
    }
}

fn common_name(cluster: &ClusterId) -> String {
    format!("flotilla {cluster}")
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn set_validity(params: &mut CertificateParams, now: Timestamp, lifetime: Duration) {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(now.0 / 1000);
    params.not_before = now - BACKDATE;
    params.not_after = now + lifetime;
}
