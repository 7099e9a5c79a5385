//! The certificate verifiers for TLS handshakes on the cluster port.
//!
//! A client may present any certificate, or none: the handshake only proves that the client has the certificate's
//! private key. Each request is authorized separately, so that an error response can explain why access is denied. A
//! server's certificate must be that of a cluster member.

use std::sync::Arc;

use flotilla_api::NODE_NAME;
use flotilla_raft_store::Blob;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{
    identity::digest,
    members::{KeyStatus, KnownMembers},
};

pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// The TLS client certificate verifier of this node's cluster port, which accepts any well-formed certificate, or none.
#[derive(Debug)]
pub(super) struct OptionalClientVerifier {
    /// The names of the accepted CAs, which are sent in the TLS handshake so that a client with several certificates
    /// selects the right one.
    hints: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl OptionalClientVerifier {
    pub(super) fn new(cas: &[Blob]) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas.iter().map(|ca| CertificateDer::from(ca.0.as_slice())));
        Self { hints: roots.subjects(), provider: provider() }
    }
}

impl ClientCertVerifier for OptionalClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        X509Certificate::from_der(end_entity).map_err(|_| bad_encoding())?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies the nodes that this node connects to: accepts only members of the cluster.
#[derive(Debug)]
pub(super) struct MemberVerifier {
    pub(super) chain: ChainVerifier,
    pub(super) members: KnownMembers,
}

/// Verifies node certificates against the cluster CAs.
#[derive(Debug)]
pub struct ChainVerifier {
    webpki: Arc<WebPkiServerVerifier>,
}

impl ChainVerifier {
    pub fn new(cas: &[Blob]) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for cluster_ca in cas {
            roots.add(CertificateDer::from(cluster_ca.0.as_slice()))?;
        }
        Ok(Self { webpki: WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()? })
    }

    /// Verifies that a peer's certificate is an unexpired node certificate signed by a cluster CA. `intermediates` is
    /// the rest of the presented chain. After a CA rotation it includes the new CA, cross-signed by the old one, so
    /// that a node that missed the rotation can still verify the peer.
    pub fn verify_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let name = ServerName::try_from(NODE_NAME).expect("NODE_NAME is a valid DNS name");
        self.webpki.verify_server_cert(certificate, intermediates, &name, &[], now).map(drop)
    }
}

impl ServerCertVerifier for MemberVerifier {
    /// Verifies a peer node's TLS certificate. A known member is accepted by its public key alone, so that a cluster
    /// can form again after downtime long enough for its certificates to expire (a month). A node that is not in the
    /// cluster state yet needs a valid certificate from the cluster CA.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (_, certificate) = X509Certificate::from_der(end_entity).map_err(|_| bad_encoding())?;
        let key = digest(certificate.public_key().raw);
        match self.members.key_status(&key) {
            KeyStatus::Member(_) => {}
            KeyStatus::Unknown if self.members.is_leader(&key) => {}
            KeyStatus::Left(_) => return Err(CertificateError::Revoked.into()),
            KeyStatus::Unknown => self.chain.verify_chain(end_entity, intermediates, now)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.webpki.supported_verify_schemes()
    }
}

fn bad_encoding() -> Error {
    CertificateError::BadEncoding.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_raft_store::{ClusterId, Timestamp, Trust};
    use rcgen::{KeyPair, PublicKeyData as _};

    use super::*;
    use crate::security::{
        ca::{self, CertSubject, PublicKey, Signer},
        credentials::needs_renewal,
        seal::DataKey,
    };

    const NOW: u64 = 2_000_000_000;
    const DAY: i64 = 24 * 3600;

    fn cluster(name: &str) -> (Signer, ChainVerifier) {
        let (id, data_key) = (ClusterId(name.to_owned()), DataKey::generate());
        let cluster_ca = ca::generate(&id, &data_key, Timestamp(NOW * 1000)).unwrap();
        let verifier = ChainVerifier::new(std::slice::from_ref(&cluster_ca.certificate)).unwrap();
        let trust = Trust { authorities: vec![cluster_ca], ..Trust::default() };
        (Signer::of(&trust, &data_key).unwrap(), verifier)
    }

    #[test]
    fn a_node_certificate_is_valid_in_its_own_cluster_until_it_expires() {
        let ((signer, verifier), (_, other_verifier)) = (cluster("c1"), cluster("c2"));
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let public = PublicKey::parse(&key.subject_public_key_info()).unwrap();
        let sign = |subject| signer.sign(subject, &public, Timestamp(NOW * 1000)).unwrap();
        let node = CertificateDer::from(sign(CertSubject::Node("n1")));
        let at = |days: i64| {
            UnixTime::since_unix_epoch(Duration::from_secs(NOW.saturating_add_signed(days * DAY)))
        };
        for (days, is_valid) in [(0, true), (-1, true), (6, true), (8, false), (-3, false)] {
            assert_eq!(verifier.verify_chain(&node, &[], at(days)).is_ok(), is_valid, "after {days} days");
        }
        assert!(other_verifier.verify_chain(&node, &[], at(0)).is_err(), "another cluster does not trust it");
        let user = CertificateDer::from(sign(CertSubject::User("ann")));
        assert!(verifier.verify_chain(&user, &[], at(0)).is_err(), "a user is not a node");
    }

    #[test]
    fn a_certificate_needs_renewal_after_two_thirds_of_its_lifetime() {
        let (signer, _) = cluster("c1");
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let public = PublicKey::parse(&key.subject_public_key_info()).unwrap();
        let own = Blob(signer.sign(CertSubject::Node("n1"), &public, Timestamp(NOW * 1000)).unwrap());
        for (days, due) in [(-60, true), (0, false), (4, false), (5, true), (30, true)] {
            let now = Timestamp(NOW.saturating_add_signed(days * DAY) * 1000);
            assert_eq!(needs_renewal(&own, now), due, "after {days} days");
        }
    }
}
