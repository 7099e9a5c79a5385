//! Builds the verifier of client certificates from a bundle of CAs and their revocation lists.
//!
//! webpki trusts every certificate of a bundle as a root, finds a CA's CRL by name alone, and checks its signature only
//! when a client connects. This module adds what RFC 5280 §6.3 requires beyond that: a revoked CA is not trusted, and
//! CAs with the same name have their own CRLs. It also rejects CRLs that do not belong to the bundle at load time. As in
//! OpenSSL, only a CA within its validity period can be an issuer.

use std::{collections::BTreeSet, fmt, ops::RangeInclusive, sync::Arc};

use flotilla_net::certificate::{chain::CaBundle, provider, select::Validity};
use flotilla_spec::ClientAuth;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, CertificateRevocationListDer, Der, TrustAnchor, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use x509_parser::{
    asn1_rs::{Any, BitString},
    num_bigint::BigUint,
    oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT,
    prelude::{FromDer as _, ParsedExtension, X509Certificate, X509Extension},
    revocation_list::CertificateRevocationList,
};

use super::error;

type Crl = CertificateRevocationListDer<'static>;
type Verifier = Arc<dyn ClientCertVerifier>;

/// Builds the verifier for client certificates issued by the CAs in `bundle`. If a CA has several CRLs, the first is
/// used.
pub(super) fn build(bundle: CaBundle, crls: &[Crl], mode: ClientAuth) -> Result<Verifier, String> {
    let cas = bundle.store.roots.into_iter().zip(&bundle.certificates).map(|(anchor, der)| Ca {
        anchor,
        der,
        certificate: X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate),
    });
    let cas: Vec<_> = cas.collect();
    let failed = |reason| format!("failed to load `client_ca` and `client_crl`: {reason}");
    let parsed_crls = usable_crls(crls.iter().filter_map(|der| ParsedCrl::parse(der, &cas)).collect(), &cas)
        .map_err(failed)?;
    let cas = without_revoked(cas, &parsed_crls);
    let anchors = cas.iter().map(|ca| ca.anchor.clone()).collect();
    let all = webpki_verifier(anchors, parsed_crls.iter().map(|crl| crl.der.clone()).collect(), mode)
        .map_err(failed)?;
    let mut same_name_cas = Vec::new();
    for ca in &cas {
        let is_from_same_name_ca = |crl: &ParsedCrl<'_>| {
            crl.issuer_matches(ca) && crl.signer.as_ref() != Some(&ca.anchor.subject_public_key_info)
        };
        if parsed_crls.iter().any(is_from_same_name_ca) {
            let own_crls =
                parsed_crls.iter().filter(|crl| !is_from_same_name_ca(crl)).map(|crl| crl.der.clone());
            same_name_cas
                .push(webpki_verifier(vec![ca.anchor.clone()], own_crls.collect(), mode).map_err(failed)?);
        }
    }
    let self_signed = cas.iter().filter_map(|ca| ca.as_client(&parsed_crls)).collect();
    let issuers = cas.iter().filter_map(|ca| Some((ca.anchor.clone(), ca.period_as_issuer()?))).collect();
    Ok(Arc::new(BundleVerifier {
        all,
        same_name_cas,
        self_signed,
        issuers,
        scoped_crls: scoped(&parsed_crls),
        deferred_to: None,
    }))
}

/// Builds a verifier that requests a certificate of one of `cas`, and verifies only that the client has its key.
pub(super) fn deferred(cas: Vec<DistinguishedName>) -> Result<Verifier, String> {
    let all = webpki_verifier(Vec::new(), Vec::new(), ClientAuth::Optional)?;
    let (same_name_cas, self_signed, issuers, scoped_crls) = Default::default();
    Ok(Arc::new(BundleVerifier {
        all,
        same_name_cas,
        self_signed,
        issuers,
        scoped_crls,
        deferred_to: Some(cas),
    }))
}

/// Returns the CRLs to pass to the client certificate verifier, or an error if they do not belong to the CA bundle.
/// `parsed_crls` is sorted newest first.
///
/// A CRL whose issuer is not in the bundle is accepted, provided that another CRL in the file is signed by a CA in the
/// bundle. The unknown issuer may be an intermediate CA that clients send, or a CA that is being added to or removed
/// from the bundle.
fn usable_crls<'a>(parsed_crls: Vec<ParsedCrl<'a>>, cas: &[Ca<'_>]) -> Result<Vec<ParsedCrl<'a>>, String> {
    let mut usable: Vec<ParsedCrl<'_>> = Vec::new();
    for crl in parsed_crls {
        let issuer = crl.parsed.issuer();
        if crl.signer.is_some() || !cas.iter().any(|ca| crl.issuer_matches(ca)) {
            usable.push(crl);
        } else if !usable.iter().any(|newer| newer.parsed.issuer().as_raw() == issuer.as_raw()) {
            return Err(format!(
                "the newest CRL of `{issuer}` is not signed by the CA of that name in `client_ca`, or uses an \
                 unsupported algorithm such as SHA-1: use a new CRL from that CA"
            ));
        }
    }
    match usable.first() {
        Some(first) if usable.iter().all(|crl| crl.signer.is_none()) => Err(format!(
            "no CRL is signed by a CA in `client_ca`; the newest was issued by `{}`: add the CRL of a CA in \
             `client_ca`, or add the issuer to `client_ca` if it is an intermediate CA",
            first.parsed.issuer()
        )),
        Some(_) | None => Ok(usable),
    }
}

/// Checks that the client certificate verifier supports these CRLs. Delta CRLs and indirect CRLs, for example, are
/// rejected.
pub(super) fn validate_crls(crls: Vec<Crl>) -> Result<(), String> {
    webpki_verifier(Vec::new(), crls, ClientAuth::Require).map(drop).map_err(|reason| {
        format!("{reason}: use complete CRLs, each signed by the CA whose certificates it covers")
    })
}

fn webpki_verifier(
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
        ClientAuth::Require => builder,
        ClientAuth::Optional => builder.allow_unauthenticated(),
    };
    builder.build().map_err(|error| error.to_string())
}

/// A certificate revocation list.
struct ParsedCrl<'a> {
    der: &'a Crl,
    parsed: CertificateRevocationList<'a>,
    /// The public key of the CA that signed the CRL; `None` if no CA in the client CA bundle did.
    signer: Option<Der<'static>>,
}

impl<'a> ParsedCrl<'a> {
    fn parse(der: &'a Crl, cas: &[Ca<'_>]) -> Option<ParsedCrl<'a>> {
        let crl = ParsedCrl { der, parsed: CertificateRevocationList::from_der(der).ok()?.1, signer: None };
        let mut keys =
            cas.iter().filter(|ca| crl.issuer_matches(ca)).map(|ca| &ca.anchor.subject_public_key_info);
        let signer = keys.find(|key| crl.is_signed_by(key) == Some(true)).cloned();
        Some(ParsedCrl { signer, ..crl })
    }

    /// Whether the issuer name of the CRL equals the subject of this CA.
    fn issuer_matches(&self, ca: &Ca<'_>) -> bool {
        Any::from_der(self.parsed.issuer().as_raw()).is_ok_and(|(_, name)| *name.data == *ca.anchor.subject)
    }

    /// Verifies the CRL's signature with `key`, the content of a `SubjectPublicKeyInfo`. Returns `None` if the key or
    /// the CRL is malformed.
    fn is_signed_by(&self, key: &[u8]) -> Option<bool> {
        let (rest, key_algorithm) = Any::from_der(key).ok()?;
        let (_, key) = BitString::from_der(rest).ok()?;
        // RFC 5280 §5.1: the signed part, its algorithm and the signature follow each other.
        let signed = self.parsed.tbs_cert_list.as_ref();
        let (_, whole) = Any::from_der(self.der).ok()?;
        let (_, signature_algorithm) = Any::from_der(whole.data.get(signed.len()..)?).ok()?;
        Some(provider().signature_verification_algorithms.all.iter().any(|algorithm| {
            *algorithm.public_key_alg_id() == *key_algorithm.data
                && *algorithm.signature_alg_id() == *signature_algorithm.data
                && algorithm.verify_signature(&key.data, signed, &self.parsed.signature_value.data).is_ok()
        }))
    }

    fn revokes(&self, certificate: &X509Certificate<'_>) -> bool {
        certificate.issuer().as_raw() == self.parsed.issuer().as_raw()
            && self.parsed.iter_revoked_certificates().any(|entry| *entry.serial() == certificate.serial)
    }
}

/// A CRL with an issuing distribution point. webpki applies it only to certificates that name the same URL.
#[derive(Debug)]
struct ScopedCrl {
    issuer: Vec<u8>,
    key_id: Option<Vec<u8>>,
    serials: BTreeSet<BigUint>,
}

impl ScopedCrl {
    fn revokes(&self, der: &[u8]) -> bool {
        X509Certificate::from_der(der).is_ok_and(|(_, it)| {
            let keys = self.key_id.as_deref().zip(authority_key_id(it.extensions()));
            it.issuer().as_raw() == self.issuer
                && keys.is_none_or(|(own, other)| own == other)
                && self.serials.contains(&it.serial)
        })
    }
}

/// Returns the first CRL of each distribution point.
fn scoped(crls: &[ParsedCrl<'_>]) -> Vec<ScopedCrl> {
    let mut seen = BTreeSet::new();
    let found = crls.iter().filter_map(|ParsedCrl { parsed, .. }| {
        let point = parsed.extensions().iter().find(|it| it.oid == OID_X509_EXT_ISSUER_DISTRIBUTION_POINT)?;
        let (issuer, key_id) = (parsed.issuer().as_raw(), authority_key_id(parsed.extensions()));
        let serials = parsed.iter_revoked_certificates().map(|entry| entry.serial().clone());
        seen.insert((issuer, key_id, point.value)).then(|| ScopedCrl {
            issuer: issuer.to_vec(),
            key_id: key_id.map(<[u8]>::to_vec),
            serials: serials.collect(),
        })
    });
    found.collect()
}

fn authority_key_id<'a>(extensions: &[X509Extension<'a>]) -> Option<&'a [u8]> {
    extensions.iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0),
        _ => None,
    })
}

/// One certificate of the client CA bundle.
struct Ca<'a> {
    anchor: TrustAnchor<'static>,
    der: &'a CertificateDer<'static>,
    /// The parsed certificate; `None` if webpki can parse it but x509-parser cannot.
    certificate: Option<X509Certificate<'a>>,
}

impl Ca<'_> {
    /// Returns the validity period in seconds since the Unix epoch; `None` if this is not a CA.
    fn period_as_issuer(&self) -> Option<RangeInclusive<i64>> {
        let Some(it) = &self.certificate else { return Some(i64::MIN..=i64::MAX) };
        let is_ca = match it.basic_constraints().ok()? {
            Some(constraints) => constraints.value.ca,
            // X.509 version 1 has no extensions.
            None => it.version().0 == 0 || it.key_usage().ok()??.value.key_cert_sign(),
        };
        is_ca.then(|| it.validity().not_before.timestamp()..=it.validity().not_after.timestamp())
    }

    fn is_revoked_by(&self, crl: &ParsedCrl<'_>) -> bool {
        self.certificate
            .as_ref()
            .is_some_and(|certificate| !self.is_issued_by(self) && crl.revokes(certificate))
    }

    /// If this CA certificate is self-signed, returns it as a certificate that a client may present as its own.
    fn as_client(&self, parsed_crls: &[ParsedCrl<'_>]) -> Option<SelfSigned> {
        let certificate = self.certificate.as_ref().filter(|_| self.is_issued_by(self))?;
        let usage = certificate.extended_key_usage().ok()?;
        let rejection = if parsed_crls.iter().any(|crl| crl.revokes(certificate)) {
            Some(CertificateError::Revoked)
        } else {
            usage.is_some_and(|usage| !usage.value.client_auth).then_some(CertificateError::InvalidPurpose)
        };
        let validity = certificate.validity();
        let (not_before, not_after) = (validity.not_before.timestamp(), validity.not_after.timestamp());
        Some(SelfSigned { der: self.der.clone(), not_before, not_after, rejection })
    }

    fn is_issued_by(&self, other: &Ca<'_>) -> bool {
        let both = self.certificate.as_ref().zip(other.certificate.as_ref());
        both.is_some_and(|(own, other)| own.issuer().as_raw() == other.subject().as_raw())
    }
}

/// Removes the intermediate CAs that a CRL revokes, and the CAs below them.
fn without_revoked<'a>(cas: Vec<Ca<'a>>, parsed_crls: &[ParsedCrl<'_>]) -> Vec<Ca<'a>> {
    let (mut revoked, mut trusted): (Vec<_>, Vec<_>) =
        cas.into_iter().partition(|ca| parsed_crls.iter().any(|crl| ca.is_revoked_by(crl)));
    while let Some(parent) = revoked.pop() {
        let (children, others): (Vec<_>, Vec<_>) =
            trusted.into_iter().partition(|ca| ca.is_issued_by(&parent));
        revoked.extend(children);
        trusted = others;
    }
    trusted
}

/// A self-signed certificate in the client CA bundle, which a client may present as its own.
///
/// `openssl req -x509` marks self-signed certificates as CAs, and webpki rejects a CA certificate as an end-entity
/// certificate. Accepting it anyway is safe, because the holder of its key could issue any client certificate with it.
#[derive(Debug)]
struct SelfSigned {
    der: CertificateDer<'static>,
    /// Start of the self-signed certificate's validity period, in seconds since the Unix epoch.
    not_before: i64,
    not_after: i64,
    rejection: Option<CertificateError>,
}

impl SelfSigned {
    fn verify(&self, now: i64) -> Result<ClientCertVerified, Error> {
        let rejection = match Validity::at(now, self.not_before, self.not_after) {
            Validity::Valid => self.rejection.clone(),
            Validity::NotYetValid => Some(CertificateError::NotValidYet),
            Validity::Expired => Some(CertificateError::Expired),
        };
        rejection.map_or(Ok(ClientCertVerified::assertion()), |rejection| Err(rejection.into()))
    }
}

/// The error for a client certificate that is marked as a CA, unless it is self-signed and listed in the trusted client
/// CA bundle.
#[derive(thiserror::Error)]
#[error(
    "the client certificate is marked as a CA (CA:TRUE): issue one with CA:FALSE, or add it to `client_ca` if it is \
     self-signed"
)]
struct CaAsClient;

/// Formats the certificate error with its `Display` message, because rustls formats verifier errors with `Debug`.
impl fmt::Debug for CaAsClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Debug)]
struct BundleVerifier {
    /// The client certificate verifier built from all CAs and CRLs. If two CAs have the same subject name, it may find
    /// the CRL of the wrong CA first and then reject a valid client.
    all: Verifier,
    /// One client certificate verifier for each trusted CA that shares its subject name with another CA, as during a CA
    /// key rollover. Each verifier omits the CRLs of the other CAs with that name, because checking the wrong CA's CRL
    /// would reject a valid client.
    same_name_cas: Vec<Verifier>,
    self_signed: Vec<SelfSigned>,
    issuers: Vec<(TrustAnchor<'static>, RangeInclusive<i64>)>,
    scoped_crls: Vec<ScopedCrl>,
    /// See [`deferred`].
    deferred_to: Option<Vec<DistinguishedName>>,
}

impl ClientCertVerifier for BundleVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.deferred_to.is_some() {
            return Ok(ClientCertVerified::assertion());
        }
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let listed = self.self_signed.iter().find(|listed| *listed.der == **end_entity);
        let verify = |verifier: &Verifier| verifier.verify_client_cert(end_entity, intermediates, now);
        let verified = verify(&self.all).or_else(|error| match error {
            Error::InvalidCertificate(error) if error::is_ca_as_end_entity(&error) => match listed {
                Some(listed) => listed.verify(seconds),
                None => Err(CertificateError::Other(OtherError(Arc::new(CaAsClient))).into()),
            },
            error => self.same_name_cas.iter().find_map(|verifier| verify(verifier).ok()).ok_or(error),
        })?;
        if self
            .scoped_crls
            .iter()
            .any(|crl| crl.revokes(end_entity) || intermediates.iter().any(|der| crl.revokes(der)))
        {
            return Err(CertificateError::Revoked.into());
        }
        let valid = self.issuers.iter().filter(|(_, period)| period.contains(&seconds));
        if listed.is_some() || valid.clone().count() == self.all.root_hint_subjects().len() {
            return Ok(verified);
        }
        // rustls does not report which root it has used.
        let roots = valid.map(|(anchor, _)| anchor.clone()).collect();
        verify(&webpki_verifier(roots, Vec::new(), ClientAuth::Require).map_err(Error::General)?)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.all.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.deferred_to.as_deref().unwrap_or(self.all.root_hint_subjects())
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
