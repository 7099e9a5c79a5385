//! Certificates that are held in memory rather than in files: validation, storage and selection.

use std::{path::Path, sync::Arc, time::SystemTime};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls::{
    ClientConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use x509_parser::{
    oid_registry::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER,
    prelude::{FromDer as _, X509Certificate},
};

use crate::{certificate::pem::Pem, config_files::watch::strip_bom, secret::Secret};

pub mod chain;
pub mod pem;
pub mod select;
pub mod store;

/// Length of a line of base64 in PEM (RFC 7468 §2).
const PEM_LINE_LENGTH: usize = 64;

/// A validated certificate chain and its matching private key, in PEM.
pub struct CertifiedPem {
    /// PEM of the chain: the leaf certificate first, each certificate followed by its issuer.
    pub chain: String,
    /// PEM of the private key. It must not be written anywhere in clear text.
    pub key: String,
    pub facts: CertificateInfo,
}

/// Names, issuer and validity period of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateInfo {
    /// Host names in lower case, and IP addresses, that the certificate is valid for.
    pub hosts: Vec<String>,
    /// Human-readable name of the CA that issued the certificate.
    pub issuer: String,
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    /// Start of the certificate's validity period, in seconds since 1970.
    pub not_before: i64,
    /// When the certificate expires, in seconds since 1970.
    pub not_after: i64,
    /// Whether the certificate's extended key usage excludes server authentication.
    pub is_not_for_servers: bool,
    /// Whether the certificate has no Authority Key Identifier, which strict verifiers require (RFC 5280 §4.2.1.1).
    pub lacks_authority_key_id: bool,
}

/// Parses and validates a certificate chain and its private key from the contents of PEM files. Both arguments may hold
/// the same file. The error describes the problem and contains no key material.
pub fn check(chain: Vec<u8>, key: Vec<u8>) -> Result<CertifiedPem, String> {
    let [chain, key] = [chain, key].map(|bytes| Secret::new(strip_bom(bytes)));
    let chain = Pem::parse(Path::new("the certificate"), &chain)?;
    let key = Pem::parse(Path::new("the key"), &key)?;
    let chain::ValidatedChain { chain, key } = chain::check(&chain, &key)?;
    let facts = chain.first().and_then(CertificateInfo::from_der).ok_or("failed to parse the certificate")?;
    Ok(CertifiedPem {
        chain: chain.iter().map(|link| pem("CERTIFICATE", link)).collect(),
        key: match &key {
            PrivateKeyDer::Pkcs1(key) => pem("RSA PRIVATE KEY", key.secret_pkcs1_der()),
            PrivateKeyDer::Sec1(key) => pem("EC PRIVATE KEY", key.secret_sec1_der()),
            key => pem("PRIVATE KEY", key.secret_der()),
        },
        facts,
    })
}

/// Returns a TLS client configuration that trusts the CAs in `roots`, the contents of a PEM file; `None` = the system's
/// trust store.
pub fn client(roots: Option<Vec<u8>>) -> Result<Arc<ClientConfig>, String> {
    let roots = match roots {
        Some(roots) => {
            let cas = chain::CaBundle::parse(Path::new("the CA file"), &strip_bom(roots))?;
            cas.unusable.into_iter().next().map_or(Ok(cas.usable.store), Err)?
        }
        None => chain::system_roots()?,
    };
    let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config.map_err(|error| error.to_string())?.with_root_certificates(roots);
    Ok(Arc::new(config.with_no_client_auth()))
}

impl CertificateInfo {
    /// Returns the names, issuer and validity period of the first certificate in a PEM chain; `None` if there is no
    /// certificate.
    pub fn of(chain: &str) -> Option<CertificateInfo> {
        CertificateInfo::from_der(&CertificateDer::from_pem_slice(chain.as_bytes()).ok()?)
    }

    pub fn from_der(der: &CertificateDer<'static>) -> Option<CertificateInfo> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let validity = certificate.validity();
        let usage = certificate.extended_key_usage().ok().flatten();
        Some(CertificateInfo {
            hosts: chain::hosts(&certificate).ok()?,
            issuer: certificate.issuer().to_string(),
            serial: hex::encode(certificate.raw_serial()),
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
            is_not_for_servers: usage.is_some_and(|usage| !usage.value.server_auth && !usage.value.any),
            lacks_authority_key_id: !certificate
                .extensions()
                .iter()
                .any(|extension| extension.oid == OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER),
        })
    }

    /// Whether the certificate is valid for `host`, which may itself be a wildcard such as `*.example.com`.
    pub fn covers(&self, host: &str) -> bool {
        let host = host.to_ascii_lowercase();
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.hosts
            .iter()
            .any(|name| *name == host || name.strip_prefix("*.").is_some_and(|suffix| Some(suffix) == parent))
    }
}

/// The current time in seconds since 1970.
pub fn now() -> i64 {
    #[allow(clippy::disallowed_methods, reason = "certificate validity is in wall-clock time")]
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let mut lines = format!("-----BEGIN {label}-----\n");
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (line, after) = rest.split_at(PEM_LINE_LENGTH.min(rest.len()));
        lines.extend([line, "\n"]);
        rest = after;
    }
    lines + "-----END " + label + "-----\n"
}

/// Returns the crypto provider for all TLS of the data plane, regardless of the process-wide default.
pub fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
    // The order of a client's offer. rustls has the slow P-384 second.
    let kx_groups =
        vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..default_provider() })
}

#[cfg(test)]
mod tests {
    use flotilla_test_tls::{Cert, Params};

    use super::*;

    #[test]
    fn a_certificate_round_trips_and_a_mismatched_key_is_rejected() {
        let certificate = Cert::self_signed(&["Shop.example", "*.eu.example"]);
        // As Windows saves it, with the key first and in the same file.
        let both = format!("{}{}", certificate.key_pem(), certificate.pem()).replace('\n', "\r\n");
        let checked = check(both.clone().into(), both.into()).unwrap();
        assert_eq!(checked.chain, certificate.pem().replace("\r\n", "\n"));
        assert_eq!(checked.key, certificate.key_pem().replace("\r\n", "\n"));
        let info = CertificateInfo::of(&checked.chain).unwrap();
        assert_eq!(
            (&info, &info.hosts[..]),
            (&checked.facts, &["shop.example", "*.eu.example"].map(str::to_owned)[..])
        );
        for (host, is_covered) in [
            ("shop.example", true),
            ("a.eu.example", true),
            ("*.eu.example", true),
            ("eu.example", false),
            ("a.b.eu.example", false),
        ] {
            assert_eq!(info.covers(host), is_covered, "{host}");
        }
        let other = Cert::self_signed(&[]).key_pem();
        let error = check(certificate.pem().into(), other.into()).err().unwrap();
        assert_eq!(error, "the key does not match the certificate");
    }

    #[test]
    fn info_reports_ip_addresses_and_a_missing_authority_key_identifier() {
        for has_key_id in [false, true] {
            let params = Params::leaf(&["2001:DB8:0::1"])
                .with(|params| params.use_authority_key_identifier_extension = has_key_id);
            let info = CertificateInfo::of(&params.self_signed().pem()).unwrap();
            assert_eq!(info.lacks_authority_key_id, !has_key_id);
            assert!(info.covers("2001:db8::1") && !info.covers("2001:db8::2"));
        }
    }
}
