//! Loads certificates and their keys from files, and extracts the host names that they are valid for.

use std::{net::IpAddr, path::Path, sync::Arc};

use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer},
    sign::{CertifiedKey, SigningKey},
};
use x509_parser::{
    extensions::GeneralName,
    prelude::{ASN1Time, FromDer, X509Certificate},
    x509::X509Name,
};

use super::pem::Pem;
use crate::{config_files::trust::Entries, secret::Secret};

/// Parses a certificate chain and its private key from a single PEM text. `name` is used in error messages.
pub fn parse(name: &str, pem: &Secret<Vec<u8>>) -> Result<CertifiedKey, String> {
    let pem = Pem::parse(Path::new(name), pem)?;
    let ChainAndKey { leaf, others, key, .. } = assemble(&pem, &pem, &crate::certificate::provider())?;
    Ok(CertifiedKey::new(order_chain(leaf, others), key))
}

/// A leaf certificate, the other certificates of its file, and its private key.
pub struct ChainAndKey {
    pub leaf: ParsedCertificate,
    pub others: Vec<ParsedCertificate>,
    pub key: Arc<dyn SigningKey>,
    /// The private key in its original DER encoding.
    key_der: PrivateKeyDer<'static>,
}

/// Pairs a certificate file with a key file: the certificate in `chain` that matches one of the private keys in `key`
/// becomes the leaf.
pub fn assemble(chain: &Pem<'_>, key: &Pem<'_>, provider: &CryptoProvider) -> Result<ChainAndKey, String> {
    let mut certificates = parse_chain(chain)?;
    let found = match_key(&certificates, key.keys()?, provider)
        .map_err(|reason| format!("{}: {reason}", key.path()))?;
    let Some((leaf_index, signing, key_der)) = found else {
        return Err(format!("{} does not match {}", key.path(), chain.path()));
    };
    Ok(ChainAndKey { leaf: certificates.remove(leaf_index), others: certificates, key: signing, key_der })
}

fn parse_chain(chain: &Pem<'_>) -> Result<Vec<ParsedCertificate>, String> {
    let read = |(line, der)| {
        ParsedCertificate::parse(der).map_err(|error| {
            format!("{}: line {line}: failed to parse the certificate: {error}", chain.path())
        })
    };
    chain.certificates()?.into_iter().map(read).collect()
}

/// Validates a certificate chain on its own, when its private key is not available.
pub fn check_chain(chain: &Pem<'_>) -> Result<(), String> {
    parse_chain(chain).map(drop)
}

/// The public keys of all certificates in a file.
pub fn public_keys(chain: &Pem<'_>) -> Result<Vec<Vec<u8>>, String> {
    Ok(parse_chain(chain)?.into_iter().map(|certificate| certificate.public_key).collect())
}

/// Checks that a PEM private key is valid and of a supported type, for use when its certificate is not available.
pub fn check_key(key: &Pem<'_>) -> Result<(), String> {
    match_key(&[], key.keys()?, &crate::certificate::provider())
        .map(drop)
        .map_err(|reason| format!("{}: {reason}", key.path()))
}

/// A validated certificate chain and its key, for callers that do not store them in files.
pub struct ValidatedChain {
    /// The certificate chain: the leaf certificate first, each certificate followed by that of its issuer.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

/// Parses a user-supplied certificate chain and key, and checks that they match.
pub fn check(chain: &Pem<'_>, key: &Pem<'_>) -> Result<ValidatedChain, String> {
    let ChainAndKey { leaf, others, key_der, .. } = assemble(chain, key, &crate::certificate::provider())?;
    Ok(ValidatedChain { chain: order_chain(leaf, others), key: key_der })
}

/// One parsed X.509 certificate of a certificate chain.
pub struct ParsedCertificate {
    pub der: CertificateDer<'static>,
    /// The certificate's DER-encoded subject name.
    subject: Vec<u8>,
    /// The certificate's DER-encoded issuer name.
    issuer: Vec<u8>,
    /// The DER-encoded `SubjectPublicKeyInfo`.
    public_key: Vec<u8>,
    not_before: ASN1Time,
    not_after: ASN1Time,
}

impl ParsedCertificate {
    fn parse(der: CertificateDer<'static>) -> Result<ParsedCertificate, String> {
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|error| error.to_string())?;
        hosts(&certificate)?;
        let validity = certificate.validity();
        let (subject, issuer) =
            (certificate.subject().as_raw().to_vec(), certificate.issuer().as_raw().to_vec());
        let (not_before, not_after) = (validity.not_before, validity.not_after);
        let public_key = certificate.public_key().raw.to_vec();
        Ok(ParsedCertificate { subject, issuer, public_key, not_before, not_after, der })
    }

    /// Logs a warning if the certificate has expired or is not valid yet. Such a certificate is still served for hosts
    /// that have no better one.
    pub fn warn_if_not_valid_now(&self, certificate: &str) {
        let now = ASN1Time::now();
        if now > self.not_after {
            tracing::warn!(certificate, since = %self.not_after, "certificate has expired; clients will reject it");
        } else if now < self.not_before {
            tracing::warn!(certificate, until = %self.not_before, "certificate is not valid yet; clients will reject it");
        }
    }
}

/// The DNS names of a certificate in lower case, and its IP addresses.
pub(crate) fn hosts(certificate: &X509Certificate<'_>) -> Result<Vec<String>, String> {
    let extension = certificate.subject_alternative_name().map_err(|error| error.to_string())?;
    let named = extension.into_iter().flat_map(|names| &names.value.general_names);
    let dns = named.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => ip_address(bytes).map(|address| address.to_string()),
        _ => None,
    });
    let mut names: Vec<String> = dns.collect();
    if names.iter().all(|name| name.parse::<IpAddr>().is_ok()) {
        // Old certificates have only a common name.
        let common = common_name(certificate.subject()).filter(|name| !names.contains(name));
        names.extend(common);
    }
    Ok(names)
}

/// Reads the IP address of a subject alternative name.
pub fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Returns the common name (CN) of a certificate's subject in lower case, if it is a host name.
fn common_name(subject: &X509Name<'_>) -> Option<String> {
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    let is_host = name.contains('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.*_".contains(&byte));
    is_host.then(|| name.to_ascii_lowercase())
}

/// A certificate matched with its private key: the certificate's index in its file, and the key both as a signing key
/// and in DER.
type KeyMatch = (usize, Arc<dyn SigningKey>, PrivateKeyDer<'static>);

/// Finds the certificate that one of the private keys in `keys` belongs to. Fails if none of the keys is usable.
fn match_key(
    certificates: &[ParsedCertificate],
    keys: Vec<PrivateKeyDer<'static>>,
    provider: &CryptoProvider,
) -> Result<Option<KeyMatch>, &'static str> {
    let mut has_supported_key = false;
    for key in keys {
        let key_der = key.clone_key();
        let Ok(key) = provider.key_provider.load_private_key(key) else { continue };
        has_supported_key = true;
        // Some key types do not expose their public key; they are assumed to match. The comparison is done here,
        // because rustls's own check rejects X.509 v1 certificates, which `openssl x509 -req` produces.
        let public = key.public_key();
        let is_match = |certificate: &ParsedCertificate| {
            public.as_ref().is_none_or(|public| **public == *certificate.public_key)
        };
        if let Some(leaf_index) = certificates.iter().position(is_match) {
            return Ok(Some((leaf_index, key, key_der)));
        }
    }
    const UNSUPPORTED_KEY: &str = "the private key is corrupt or of an unsupported type; supported types are RSA with at \
                           least 2048 bits, ECDSA with P-256 or P-384, and Ed25519";
    if has_supported_key { Ok(None) } else { Err(UNSUPPORTED_KEY) }
}

/// Orders a chain as TLS 1.2 requires (RFC 5246 §7.4.2): the leaf first, each certificate followed by that of its
/// issuer. Certificates that do not belong to the chain go last.
pub fn order_chain(
    leaf: ParsedCertificate,
    mut others: Vec<ParsedCertificate>,
) -> Vec<CertificateDer<'static>> {
    let mut chain = vec![leaf];
    while let Some(last) = chain.last().filter(|last| last.issuer != last.subject) {
        let Some(next) = others.iter().position(|other| other.subject == last.issuer) else { break };
        chain.push(others.remove(next));
    }
    chain.into_iter().chain(others).map(|certificate| certificate.der).collect()
}

/// The certificates of a file of CAs.
pub struct CaBundle {
    pub store: RootCertStore,
    /// In the order of `store`.
    pub certificates: Vec<CertificateDer<'static>>,
}

impl CaBundle {
    pub fn empty() -> Self {
        Self { store: RootCertStore::empty(), certificates: Vec::new() }
    }

    /// Fails if no certificate is usable. `path` is only used in messages.
    pub fn parse(path: &Path, content: &[u8]) -> Result<Entries<Self>, String> {
        let ((pem, mut unusable), mut bundle) = (Pem::parse_blocks(path, content), Self::empty());
        for (line, der) in pem.certificates().map_err(|none| unusable.first().cloned().unwrap_or(none))? {
            match bundle.store.add(der.clone()) {
                Ok(()) => bundle.certificates.push(der),
                Err(error) => {
                    unusable.push(format!("{}: line {line}: invalid CA certificate: {error}", pem.path()))
                }
            }
        }
        let count = bundle.certificates.len();
        Entries::new(bundle, count, unusable)
    }
}

/// Returns the CAs of the system trust store. Those that cannot be parsed are skipped, as other TLS clients do.
pub fn system_roots() -> Result<RootCertStore, String> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    let (added, _unusable) = roots.add_parsable_certificates(found.certs);
    if added == 0 {
        return Err(
            "no trusted CA certificates found on this machine: install the `ca-certificates` package, or set `ca`"
                .to_owned(),
        );
    }
    Ok(roots)
}
