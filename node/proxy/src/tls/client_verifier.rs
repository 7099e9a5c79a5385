//! Builds the verifier of client certificates from a bundle of CAs and their revocation lists.
//!
//! webpki trusts every certificate of a bundle as a root, and finds a CA's list by name alone. This module adds what
//! RFC 5280 §6.3 asks for beyond that: a revoked CA is not trusted, and CAs with the same name have their own lists.

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, CertificateRevocationListDer, Der, TrustAnchor, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use x509_parser::{
    extensions::ParsedExtension,
    prelude::{FromDer as _, X509Certificate},
    revocation_list::CertificateRevocationList,
};

use super::{certificates, pem::Pem, provider};
use crate::config::ClientAuth;

type Crl = CertificateRevocationListDer<'static>;
type Verifier = Arc<dyn ClientCertVerifier>;

/// Returns the verifier for clients of the CAs in `bundle`. Of several lists of one CA, the first counts.
pub(super) fn build(bundle: &Pem<'_>, crls: &[Crl], mode: ClientAuth) -> Result<Verifier, String> {
    let anchors = certificates::roots(bundle)?.roots;
    let ders: Vec<_> = bundle.certificates()?.into_iter().map(|(_, der)| der).collect();
    let cas = anchors.into_iter().zip(&ders).map(|(anchor, der)| Ca {
        anchor,
        certificate: X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate),
    });
    let lists: Vec<_> =
        crls.iter().filter_map(|der| Some((der, CertificateRevocationList::from_der(der).ok()?.1))).collect();
    let cas = without_revoked(cas.collect(), lists.iter().map(|(_, list)| list));
    let failed = |why| format!("failed to load `client_ca` and `client_crl`: {why}");
    let all =
        webpki(cas.iter().map(|ca| ca.anchor.clone()).collect(), crls.to_vec(), mode).map_err(failed)?;
    let mut namesakes = Vec::new();
    for ca in &cas {
        let is_of_namesake = |list: &CertificateRevocationList<'_>| {
            cas.iter().any(|other| {
                other.anchor.subject == ca.anchor.subject
                    && other.anchor.subject_public_key_info != ca.anchor.subject_public_key_info
                    && other
                        .key_id()
                        .is_some_and(|id| Some(id) == signer_key_id(list) && Some(id) != ca.key_id())
            })
        };
        let own: Vec<Crl> =
            lists.iter().filter(|(_, list)| !is_of_namesake(list)).map(|(der, _)| (*der).clone()).collect();
        if own.len() < lists.len() {
            namesakes.push(webpki(vec![ca.anchor.clone()], own, mode).map_err(failed)?);
        }
    }
    Ok(if namesakes.is_empty() { all } else { Arc::new(WithNamesakes { all, namesakes }) })
}

/// Checks that a verifier can use these lists. It refuses delta CRLs and indirect CRLs, for example.
pub(super) fn validate_crls(crls: Vec<Crl>) -> Result<(), String> {
    webpki(Vec::new(), crls, ClientAuth::Required)
        .map(drop)
        .map_err(|why| format!("{why}: use complete lists, each signed by the CA that it is about"))
}

fn webpki(
    mut roots: Vec<TrustAnchor<'static>>,
    crls: Vec<Crl>,
    mode: ClientAuth,
) -> Result<Verifier, String> {
    if roots.is_empty() {
        // The builder needs a root. This one has no key, so it verifies nothing.
        let empty = || Der::from_slice(&[]);
        roots.push(TrustAnchor {
            subject: empty(),
            subject_public_key_info: empty(),
            name_constraints: None,
        });
    }
    // A CA without a CRL has revoked nothing. An expired CRL is still used, so that valid clients stay admitted.
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(RootCertStore { roots }), provider())
        .with_crls(crls)
        .allow_unknown_revocation_status();
    let builder = match mode {
        ClientAuth::Required => builder,
        ClientAuth::Optional => builder.allow_unauthenticated(),
    };
    builder.build().map_err(|error| error.to_string())
}

/// A certificate of the bundle.
struct Ca<'a> {
    anchor: TrustAnchor<'static>,
    /// `None`: only webpki can parse it.
    certificate: Option<X509Certificate<'a>>,
}

impl Ca<'_> {
    fn key_id(&self) -> Option<&[u8]> {
        self.certificate.as_ref()?.extensions().iter().find_map(|extension| {
            let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() else { return None };
            Some(id.0)
        })
    }

    fn is_revoked_by(&self, list: &CertificateRevocationList<'_>) -> bool {
        self.certificate.as_ref().is_some_and(|certificate| {
            certificate.issuer().as_raw() == list.issuer().as_raw()
                && certificate.issuer().as_raw() != certificate.subject().as_raw()
                && list.iter_revoked_certificates().any(|entry| *entry.serial() == certificate.serial)
        })
    }

    fn is_issued_by(&self, other: &Ca<'_>) -> bool {
        let both = self.certificate.as_ref().zip(other.certificate.as_ref());
        both.is_some_and(|(own, other)| own.issuer().as_raw() == other.subject().as_raw())
    }
}

/// Removes the intermediate CAs that a list revokes, and the CAs below them.
fn without_revoked<'a, 'l>(
    cas: Vec<Ca<'a>>,
    lists: impl Iterator<Item = &'l CertificateRevocationList<'l>> + Clone,
) -> Vec<Ca<'a>> {
    let (mut revoked, mut trusted): (Vec<_>, Vec<_>) =
        cas.into_iter().partition(|ca| lists.clone().any(|list| ca.is_revoked_by(list)));
    while let Some(parent) = revoked.pop() {
        let (below, others): (Vec<_>, Vec<_>) = trusted.into_iter().partition(|ca| ca.is_issued_by(&parent));
        revoked.extend(below);
        trusted = others;
    }
    trusted
}

fn signer_key_id<'a>(list: &'a CertificateRevocationList<'_>) -> Option<&'a [u8]> {
    list.extensions().iter().find_map(|extension| {
        let ParsedExtension::AuthorityKeyIdentifier(authority) = extension.parsed_extension() else {
            return None;
        };
        Some(authority.key_identifier.as_ref()?.0)
    })
}

/// The verifier of a bundle in which CAs share a name, as during a key rollover.
#[derive(Debug)]
struct WithNamesakes {
    /// Has all CAs and lists. It refuses a client if it finds the list of the CA's namesake first.
    all: Verifier,
    /// Each has one CA, and lacks the lists of its namesakes.
    namesakes: Vec<Verifier>,
}

impl ClientCertVerifier for WithNamesakes {
    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.all.verify_client_cert(own, others, now).or_else(|error| {
            let mut results = self.namesakes.iter().map(|one| one.verify_client_cert(own, others, now));
            results.find_map(Result::ok).ok_or(error)
        })
    }

    fn client_auth_mandatory(&self) -> bool {
        self.all.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.all.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.all.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.all.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.all.supported_verify_schemes()
    }
}
