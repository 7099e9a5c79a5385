//! The fleet's own authority, for hosts that no other one knows, and for targets that want to know who calls.

use std::time::Duration;

use flotilla_raft_store::{Certificate, CertificateChange, Fleet, Origin, Root, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, date_time_ymd,
};
use tracing::info;

use super::pursue::{Trouble, propose};
use crate::{clock, replica::Replica, trust};

/// How far the start of a certificate's validity is dated back, because clocks differ.
const EARLIER: Duration = Duration::from_secs(24 * 3600);
const ROOT_LIFE: Duration = Duration::from_secs(3650 * 24 * 3600);
/// How long the certificate of an internal host is valid. Nobody notices a renewal, so a short life costs nothing.
const LIFE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Signs a certificate for `host`, and keeps it in the fleet.
pub(super) async fn sign(replica: &Replica, host: &str) -> Result<(), Trouble> {
    let root = match replica.fleet().root.clone() {
        Some(root) => root,
        None => {
            let found = found(&replica.fleet()).map_err(trouble)?;
            propose(replica, CertificateChange::Found(found)).await?;
            replica
                .fleet()
                .root
                .clone()
                .ok_or_else(|| Trouble::Away("the authority is not there".to_owned()))?
        }
    };
    let certificate = certify(&replica.fleet(), &root, host).map_err(trouble)?;
    propose(replica, CertificateChange::Put { name: host.to_owned(), certificate }).await?;
    info!(host, "a certificate is signed");
    Ok(())
}

fn found(fleet: &Fleet) -> anyhow::Result<Root> {
    let key = KeyPair::generate()?;
    let mut params = authority(&format!("flotilla {}, for its apps", fleet.cluster.name));
    live(&mut params, ROOT_LIFE);
    let certificate = params.self_signed(&key)?.pem();
    Ok(Root { certificate, key: trust::seal_content(fleet, key.serialize_pem().as_bytes())? })
}

fn certify(fleet: &Fleet, root: &Root, host: &str) -> anyhow::Result<Certificate> {
    let signer = KeyPair::from_pem(&String::from_utf8(trust::unseal(fleet, &root.key)?)?)?;
    let issuer = Issuer::new(authority(&common_name(root)?), signer);
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = named(host);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    live(&mut params, LIFE);
    Ok(Certificate {
        chain: params.signed_by(&key, &issuer)?.pem(),
        key: trust::seal_content(fleet, key.serialize_pem().as_bytes())?,
        origin: Origin::Internal,
        since: Timestamp::default(),
    })
}

/// The name in the certificate of the CA. After a restore it may differ from the name of the cluster.
fn common_name(root: &Root) -> anyhow::Result<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(root.certificate.as_bytes())?;
    let certificate = pem.parse_x509()?;
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    name.map(str::to_owned).ok_or_else(|| anyhow::anyhow!("the internal CA has no common name"))
}

fn authority(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn named(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn live(params: &mut CertificateParams, life: Duration) {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(clock::now().0 / 1000);
    (params.not_before, params.not_after) = (now - EARLIER, now + life);
}

fn trouble(error: anyhow::Error) -> Trouble {
    Trouble::Away(format!("{error:#}"))
}
