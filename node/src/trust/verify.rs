//! How this node checks the certificates of others in a TLS handshake.
//!
//! A caller may show any certificate, or none. The handshake proves that the caller owns the key; what the key is good
//! for is judged per request, where the answer can say what is missing. A node that is called must be a member.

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

use super::{Standing, identity::digest, standing};

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Verifier for callers of this node: it accepts any readable certificate, or none.
#[derive(Debug)]
pub(super) struct Anybody {
    /// The authorities that count here, so that a client with several certificates takes the right one.
    hints: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl Anybody {
    pub(super) fn new(authorities: &[Blob]) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            authorities.iter().map(|known| CertificateDer::from(known.0.as_slice())),
        );
        Self { hints: roots.subjects(), provider: provider() }
    }
}

impl ClientCertVerifier for Anybody {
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
        X509Certificate::from_der(end_entity).map_err(|_| unreadable())?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifier for the nodes that this node calls: it accepts only members of the cluster.
#[derive(Debug)]
pub(super) struct Members {
    signed: Arc<WebPkiServerVerifier>,
}

impl Members {
    pub(super) fn new(authorities: &[Blob]) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(CertificateDer::from(authority.0.as_slice()))?;
        }
        Ok(Self { signed: WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()? })
    }

    /// Whether an authority of the cluster has signed this for a node, and it has not expired. `others`: what was shown with
    /// it. A node that was away while the authority was replaced finds there that the old one has signed the new one.
    pub(super) fn is_signed(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let name = ServerName::try_from(NODE_NAME).expect("it is a name");
        self.signed.verify_server_cert(certificate, others, &name, &[], now).map(drop)
    }
}

impl ServerCertVerifier for Members {
    /// Accepts a member by its key, whatever its certificate says, so that a cluster that was off for a month finds
    /// itself again. A node that the fleet has not heard of yet needs a valid certificate of the cluster.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (_, certificate) = X509Certificate::from_der(end_entity).map_err(|_| unreadable())?;
        match standing(&digest(certificate.public_key().raw)) {
            Standing::Member(_) => {}
            Standing::Left(_) => return Err(CertificateError::Revoked.into()),
            Standing::Unknown => self.is_signed(end_entity, others, now)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signed.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signed.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signed.supported_verify_schemes()
    }
}

fn unreadable() -> Error {
    CertificateError::BadEncoding.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_raft_store::{ClusterId, Timestamp, Trust};
    use rcgen::{KeyPair, PublicKeyData as _};

    use super::*;
    use crate::trust::{
        ca::{self, Holder, PublicKey, Signer},
        is_due,
        seal::DataKey,
    };

    const NOW: u64 = 2_000_000_000;
    const DAY: i64 = 24 * 3600;

    fn cluster(name: &str) -> (Signer, Members) {
        let (id, data_key) = (ClusterId(name.to_owned()), DataKey::generate());
        let authority = ca::found(&id, &data_key, Timestamp(NOW * 1000)).unwrap();
        let members = Members::new(std::slice::from_ref(&authority.certificate)).unwrap();
        let trust = Trust { authorities: vec![authority], ..Trust::default() };
        (Signer::of(&trust, &data_key).unwrap(), members)
    }

    #[test]
    fn a_node_is_known_by_its_own_cluster_until_its_certificate_ends() {
        let ((signer, members), (_, others)) = (cluster("c1"), cluster("c2"));
        let key = KeyPair::generate().unwrap();
        let public = PublicKey::parse(&key.subject_public_key_info()).unwrap();
        let sign = |holder| signer.sign(holder, &public, Timestamp(NOW * 1000)).unwrap();
        let node = CertificateDer::from(sign(Holder::Node("n1")));
        let at = |days: i64| {
            UnixTime::since_unix_epoch(Duration::from_secs(NOW.saturating_add_signed(days * DAY)))
        };
        for (days, holds) in [(0, true), (-1, true), (6, true), (8, false), (-3, false)] {
            assert_eq!(members.is_signed(&node, &[], at(days)).is_ok(), holds, "after {days} days");
        }
        assert!(others.is_signed(&node, &[], at(0)).is_err(), "another cluster does not know it");
        let user = CertificateDer::from(sign(Holder::User("ann")));
        assert!(members.is_signed(&user, &[], at(0)).is_err(), "a user is no node");
    }

    #[test]
    fn a_certificate_is_renewed_at_two_thirds_of_its_life_and_ever_after() {
        let (signer, _) = cluster("c1");
        let key = KeyPair::generate().unwrap();
        let public = PublicKey::parse(&key.subject_public_key_info()).unwrap();
        let own = Blob(signer.sign(Holder::Node("n1"), &public, Timestamp(NOW * 1000)).unwrap());
        for (days, due) in [(0, false), (4, false), (5, true), (30, true)] {
            let now = Timestamp(NOW.saturating_add_signed(days * DAY) * 1000);
            assert_eq!(is_due(&own, now), due, "after {days} days");
        }
    }
}
