//! The client certificate (mTLS) policy of a port: its client CAs, CRLs and mode.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use flotilla_net::{
    certificate::{chain::CaBundle, pem},
    config_files::{
        trust::Entries,
        watch::{self, DisplayPath},
    },
};
use flotilla_rules::model::TlsSettings;
use flotilla_spec::ClientAuth;
use rustls::{
    pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer as _, revocation_list::CertificateRevocationList,
};

use super::{client_verifier, files};

/// Above this, a handshake for several apps names no CAs, because clients limit the size of its messages.
const CA_NAMES_BYTES_MAX: usize = 16 * 1024;

static LAST_ID: AtomicU64 = AtomicU64::new(1);

/// The client certificate (mTLS) verification policy of one port.
pub(crate) struct Policy {
    /// Unique id of a client certificate policy. A port keeps its policy for as long as its client CAs, CRLs and mode
    /// are unchanged.
    pub(crate) id: u64,
    /// The verifier of client certificates; `None` if no certificate is requested.
    pub(super) verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// The CAs, CRLs and client authentication mode that the client certificate verifier was built from; `None` if the
    /// port has no client CA.
    pub(crate) source: Option<Arc<ClientPolicy>>,
    /// The entries of the CA file that admit nobody.
    pub(crate) unusable: Vec<String>,
}

/// The mTLS client authentication settings of a port: the contents of its client CA and CRL files, and whether a
/// certificate is required. Does not implement `Debug`, because a CA file may contain a private key.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientPolicy {
    pub mode: ClientAuth,
    /// The content of the client CA bundle file named by `client_ca`. It is empty while that or `client_crl` is invalid.
    pub ca: Vec<u8>,
    /// The content of the certificate revocation list file named by `client_crl`.
    pub crls: Option<Vec<u8>>,
}

impl Policy {
    /// Loads the client certificate policy from the CA and CRL files in `config`. Returns `previous` if their content
    /// is valid and unchanged.
    pub(crate) fn load(config: &TlsSettings, previous: Option<&Arc<Policy>>) -> Result<Arc<Policy>, String> {
        let ca_path = config.client_ca.as_deref().map(files::ca_path);
        let crl_path = config.client_crl.as_deref().map(files::ca_path);
        let crls = crl_path.as_deref().map(read).transpose()?;
        let ca = ca_path.as_deref().map(read).transpose()?;
        let previous = previous.filter(|_| ca.as_ref().is_none_or(|ca| !ca.is_empty()));
        let source = ca.map(|ca| Arc::new(ClientPolicy { mode: config.spec.client_auth, ca, crls }));
        match previous.filter(|previous| previous.source == source) {
            Some(previous) => Ok(Arc::clone(previous)),
            None => Policy::new(source, &ca_path.unwrap_or_default(), &crl_path.unwrap_or_default()),
        }
    }

    /// Builds a client certificate policy from `source`. The CA and CRL file paths are only used in error messages.
    pub(super) fn new(
        source: Option<Arc<ClientPolicy>>,
        ca_path: &Path,
        crl_path: &Path,
    ) -> Result<Arc<Policy>, String> {
        let id = LAST_ID.fetch_add(1, Relaxed);
        let Some(ClientPolicy { mode, ca, crls }) = source.as_deref() else {
            return Ok(Arc::new(Policy { id, verifier: None, source, unusable: Vec::new() }));
        };
        let Entries { usable: bundle, unusable } = CaBundle::parse(ca_path, ca)?;
        // A CRL that cannot be used may revoke any client, so it is never skipped.
        let crls = match crls {
            Some(content) => parse_crls(crl_path, content)?,
            None if find_crls(ca).is_ok_and(|found| found.is_empty()) => Vec::new(),
            None => parse_crls(ca_path, ca)?,
        };
        let verifier = Some(client_verifier::build(bundle, &crls, *mode)?);
        Ok(Arc::new(Policy { id, verifier, source, unusable }))
    }

    /// Builds the policy of a port whose CA or CRL file has become invalid, which accepts no certificate.
    pub(super) fn without_cas(config: &TlsSettings) -> Result<Arc<Policy>, String> {
        let mode = config.spec.client_auth;
        Ok(Arc::new(Policy {
            id: LAST_ID.fetch_add(1, Relaxed),
            verifier: Some(client_verifier::build(CaBundle::empty(), &[], mode)?),
            source: Some(Arc::new(ClientPolicy { mode, ca: Vec::new(), crls: None })),
            unusable: Vec::new(),
        }))
    }

    pub(super) fn fault(&self) -> Option<String> {
        Entries { usable: (), unusable: self.unusable.clone() }.fault()
    }

    /// Builds the policy of a handshake that requests a certificate for `policies`, which verify it at each request.
    pub(super) fn deferred<'a>(policies: impl Iterator<Item = &'a Arc<Policy>>) -> Result<Policy, String> {
        let verifiers = policies.filter_map(|policy| policy.verifier.as_ref());
        let mut cas = Vec::from_iter(verifiers.flat_map(|it| it.root_hint_subjects()).cloned());
        cas.sort_by(|one, other| one.as_ref().cmp(other.as_ref()));
        cas.dedup_by(|one, other| one.as_ref() == other.as_ref());
        // Tickets depend on the source, so a client is not resumed without having been offered these CAs.
        let ca = Vec::from_iter(cas.iter().flat_map(|name| name.as_ref().iter().copied()));
        if ca.len() > CA_NAMES_BYTES_MAX {
            cas.clear();
        }
        let source = Some(Arc::new(ClientPolicy { mode: ClientAuth::Optional, ca, crls: None }));
        Ok(Policy { id: 0, verifier: Some(client_verifier::deferred(cas)?), source, unusable: Vec::new() })
    }

    pub(crate) fn is_deferred(&self) -> bool {
        self.id == 0
    }

    pub(crate) fn requests_certificate(&self) -> bool {
        self.verifier.is_some()
    }

    pub(crate) fn requires_certificate(&self) -> bool {
        self.verifier.as_ref().is_some_and(|verifier| verifier.client_auth_mandatory())
    }

    /// Whether the current client certificate policy accepts a client that has presented the certificate chain `chain`,
    /// which may be empty.
    pub(crate) fn admits(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.verify(chain).is_ok()
    }

    /// Verifies a client's certificate chain like [`Policy::admits`], but returns the reason for a rejection.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        match (&self.verifier, chain.split_first()) {
            (Some(verifier), Some((leaf, intermediates))) => {
                verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
            }
            (_, None) if self.requires_certificate() => Err(rustls::Error::NoCertificatesPresented),
            (None, _) | (_, None) => Ok(()),
        }
    }
}

/// Checks that a file can be loaded as the certificate revocation lists of the `client_crl` setting.
pub(crate) fn validate_crls(path: &Path) -> Result<(), String> {
    client_verifier::validate_crls(parse_crls(path, &read(path)?)?)
        .map_err(|reason| format!("{}: {reason}", DisplayPath(path)))
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    watch::read_raw(path).map(watch::strip_bom).map_err(|error| format!("{}: {error}", DisplayPath(path)))
}

fn find_crls(content: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let found = pem::crls(content)?.into_iter();
    Ok(found.filter(|der| X509Certificate::from_der(der).is_err()).map(Into::into).collect())
}

/// Parses CRLs in PEM or DER. Sorts them newest first, because the verifier uses the first CRL of each CA.
fn parse_crls(path: &Path, content: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let invalid = |reason: &str| format!("{}: {reason}", DisplayPath(path));
    let mut lists = find_crls(content).map_err(|reason| invalid(&reason))?;
    if lists.is_empty() {
        lists.push(content.to_vec().into());
    }
    let dated = lists.into_iter().map(|der| {
        let (_, list) = CertificateRevocationList::from_der(&der).map_err(|_| {
            invalid("not a certificate revocation list: expected a `-----BEGIN X509 CRL-----` line, or DER")
        })?;
        if list.version().is_none_or(|version| version.0 < 1) || list.extensions().is_empty() || list.next_update().is_none() {
            return Err(invalid(
                "the CRL must be version 2 with a number and a next update (RFC 5280 §5): give `openssl ca` a `crlnumber` file",
            ));
        }
        let issued = list.last_update().timestamp();
        let number = list.crl_number().cloned();
        Ok((std::cmp::Reverse((issued, number)), der))
    });
    let mut dated: Vec<_> = dated.collect::<Result<_, String>>()?;
    dated.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(dated.into_iter().map(|(_, der)| der).collect())
}

#[cfg(test)]
mod tests;
