//! The fleet's internal CA. It issues certificates for hosts that no public CA certifies, and client certificates for
//! mTLS to targets.

use std::time::Duration;

use anyhow::Context as _;
use flotilla_node_core::{host::clock, raft::replica::Replica, security::Credentials};
use flotilla_raft_store::{Certificate, CertificateChange, Fleet, Origin, Root, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, date_time_ymd,
};
use tracing::info;

use crate::{acme::propose, plan::SigningJob};

/// How far `notBefore` of a leaf certificate is backdated, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(24 * 3600);
/// How far `notBefore` of the internal CA's root certificate is backdated. If the node's clock is ahead when the root
/// is created, clients would reject the root as not yet valid. The margin is large because the root cannot easily be
/// replaced once it is in the clients' trust stores.
const ROOT_BACKDATE: Duration = Duration::from_secs(366 * 24 * 3600);
const ROOT_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);
/// Validity period of a leaf certificate issued by the cluster's internal CA. Renewal is automatic and transparent, so
/// a short period costs nothing.
const LEAF_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum number of certificates in one Raft log entry, which is then about 300 KiB.
const BATCH_SIZE: usize = 256;
/// Maximum length of a common name (RFC 5280 appendix A). Clients match the subject alternative name anyway.
const COMMON_NAME_BYTES_MAX: usize = 64;

/// Signs certificates with the cluster's internal CA, and stores them in the cluster. The first call creates the CA.
pub(crate) async fn sign(replica: &Replica, jobs: &[SigningJob]) -> anyhow::Result<()> {
    ensure_root(replica).await?;
    for batch in jobs.chunks(BATCH_SIZE) {
        let (credentials, fleet, batch) = (replica.credentials.clone(), replica.fleet(), batch.to_vec());
        let certificates = tokio::task::spawn_blocking(move || issue(&credentials, &fleet, batch)).await??;
        propose(replica, CertificateChange::PutAll { certificates }).await?;
    }
    info!(count = jobs.len(), first = jobs.first().map(|first| &first.host), "internal certificates signed");
    Ok(())
}

pub(crate) async fn ensure_root(replica: &Replica) -> anyhow::Result<()> {
    if replica.fleet().root.is_none() {
        propose(replica, CertificateChange::Found(create_root(&replica.credentials, &replica.fleet())?))
            .await?;
    }
    Ok(())
}

fn create_root(credentials: &Credentials, fleet: &Fleet) -> anyhow::Result<Root> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = ca_params(&format!("flotilla {} internal CA", fleet.cluster.name));
    set_validity(&mut params, ROOT_BACKDATE, ROOT_LIFETIME);
    let certificate = params.self_signed(&key)?.pem();
    Ok(Root { certificate, key: credentials.seal_content(fleet, key.serialize_pem().as_bytes())? })
}

pub(crate) fn issue(
    credentials: &Credentials,
    fleet: &Fleet,
    batch: Vec<SigningJob>,
) -> anyhow::Result<Vec<(String, Certificate)>> {
    let root = fleet.root.as_ref().context("the internal CA is missing")?;
    let data_key = credentials.own_data_key(fleet)?;
    let signer = KeyPair::from_pem(&String::from_utf8(data_key.open(&root.key)?)?)?;
    let issuer = Issuer::new(ca_params(&common_name(root)?), signer);
    let issue = |SigningJob { host, name }| {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new([host.clone()])?;
        params.distinguished_name = match host.len() <= COMMON_NAME_BYTES_MAX {
            true => distinguished_name(&host),
            false => DistinguishedName::new(),
        };
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // RFC 5280 §4.2.1.1. Strict verifiers, such as that of Python 3.13, require this extension.
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, BACKDATE, LEAF_LIFETIME);
        let (chain, key) =
            (params.signed_by(&key, &issuer)?.pem(), data_key.seal(key.serialize_pem().as_bytes()));
        Ok((
            name,
            Certificate {
                chain,
                key,
                origin: Origin::Internal,
                directory: None,
                since: Timestamp::default(),
            },
        ))
    };
    batch.into_iter().map(issue).collect()
}

/// Returns the common name of the internal CA's root certificate. After a restore from a backup it may not match the
/// cluster's name.
fn common_name(root: &Root) -> anyhow::Result<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(root.certificate.as_bytes())?;
    let certificate = pem.parse_x509()?;
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    name.map(str::to_owned).ok_or_else(|| anyhow::anyhow!("the internal CA has no common name"))
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn set_validity(params: &mut CertificateParams, backdate: Duration, lifetime: Duration) {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(clock::now().0 / 1000);
    (params.not_before, params.not_after) = (now - backdate, now + lifetime);
}
