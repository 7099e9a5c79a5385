//! Checks that the client of an open TLS connection still satisfies the client certificate (mTLS) policies of the apps
//! that it uses.
//!
//! The handshake verifies the client against the policy of one app at one point in time. The policy may change while
//! the connection is open, and on a shared port the connection may carry requests for other apps. So each request is
//! checked against the current policy of its app, and each worker periodically closes the connections that no longer
//! pass.

use std::{
    cell::{Cell, OnceCell, RefCell},
    fmt::Write as _,
    rc::Rc,
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use x509_parser::{
    asn1_rs::{Tag, ToDer as _},
    extensions::GeneralName,
    prelude::{FromDer as _, X509Certificate},
    x509::AttributeTypeAndValue,
};

use crate::{
    certificate::chain::ip_address,
    config::TlsVersion,
    generation::state::ActiveConfig,
    port::PortBinding,
    runtime::clock::{AbortHandle, Timer},
    tls::{Tls, client_auth::Policy},
    worker::Worker,
};

pub(crate) struct TlsClient {
    version: TlsVersion,
    /// The certificate chain that the client presented, leaf first.
    chain: Box<[CertificateDer<'static>]>,
    /// Whether the server requested a client certificate in the handshake.
    certificate_requested: bool,
    /// The id of the mTLS settings (client certificate policy) against which this connection's client certificate was
    /// accepted for the most recent request.
    last_policy: Cell<u64>,
    /// The apps that have used this TLS connection, starting with the one that handled the handshake. Each is paired
    /// with the id of the app's mTLS settings against which the client certificate was last verified successfully.
    apps: RefCell<Vec<(Arc<PortBinding>, u64)>>,
    abort_handle: RefCell<Option<AbortHandle>>,
    identity: OnceCell<Box<Identity>>,
}

/// The details of a verified client certificate that are forwarded to targets. All values are printable ASCII.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The client certificate, encoded as the value of the `Client-Cert` header (RFC 9440 §2.2).
    pub(crate) certificate: String,
    /// The subject of the client certificate, as a distinguished name in the form of RFC 4514.
    pub(crate) subject: String,
    /// The subject alternative names of the client certificate, as in `DNS:a.example,URI:spiffe://example/a`.
    pub(crate) san: String,
    /// The SHA-256 fingerprint of the client certificate, in hexadecimal digits.
    pub(crate) fingerprint: String,
}

impl TlsClient {
    /// Registers a TLS client whose handshake with an app has satisfied that app's client certificate policy, so that
    /// the client can be checked again when the policy changes.
    pub(crate) fn register(
        worker: &Worker,
        binding: &Arc<PortBinding>,
        policy: &Policy,
        version: TlsVersion,
        chain: Vec<CertificateDer<'static>>,
    ) -> Rc<TlsClient> {
        let client = Rc::new(TlsClient {
            version,
            chain: chain.into(),
            certificate_requested: policy.requests_certificate(),
            last_policy: Cell::new(policy.id),
            apps: RefCell::new(vec![(Arc::clone(binding), policy.id)]),
            abort_handle: RefCell::default(),
            identity: OnceCell::new(),
        });
        worker.sweep_lists.tls_clients.push(Rc::downgrade(&client));
        client
    }

    /// Registers the timer that is used to abort this TLS connection if a changed client certificate policy no longer
    /// allows the client.
    pub(crate) fn set_abort_timer(&self, timer: &Timer) {
        self.abort_handle.replace(Some(timer.abort_handle()));
    }

    /// Whether the client certificate policy in the app's active configuration allows a request on this TLS connection.
    #[inline]
    pub(crate) fn is_admitted(&self, binding: &Arc<PortBinding>, active: &ActiveConfig) -> bool {
        active.tls().is_none_or(|tls| tls.policy_id() == self.last_policy.get() || self.admit(binding, tls))
    }

    #[cold]
    fn admit(&self, binding: &Arc<PortBinding>, tls: &Tls) -> bool {
        let policy = &tls.current().policy;
        let mut apps = self.apps.borrow_mut();
        let known = apps.iter().position(|(app, _)| Arc::ptr_eq(app, binding));
        // A separate handshake with this app would enforce its minimum TLS version and request a certificate.
        let needs_own_handshake = self.version < tls.config.min_version
            || policy.requests_certificate() && !self.certificate_requested;
        match known {
            Some(index) if apps[index].1 == policy.id || policy.admits(&self.chain) => {
                apps[index].1 = policy.id
            }
            None if !needs_own_handshake && policy.admits(&self.chain) => {
                apps.push((Arc::clone(binding), policy.id))
            }
            Some(_) | None => return false,
        }
        self.last_policy.set(policy.id);
        true
    }

    /// Rechecks the client certificate of an open TLS connection against every app to which the connection has sent
    /// requests. Closes the connection if any of those apps now rejects the certificate, and returns whether the
    /// connection stays open.
    ///
    /// If an app's traffic is split between two config generations, it is enough that one generation accepts the
    /// certificate.
    pub(crate) fn revalidate(&self) -> bool {
        for (binding, admitted_by) in &mut *self.apps.borrow_mut() {
            let active = binding.active.load();
            let Some(active) = active.as_deref() else { continue };
            let generations = [Some(active), active.split.as_ref().map(|split| &*split.older)];
            let mut settings = generations.into_iter().flatten().map(ActiveConfig::tls);
            if settings.clone().any(|tls| tls.is_none_or(|tls| tls.policy_id() == *admitted_by)) {
                continue;
            }
            match settings
                .find_map(|tls| Some(tls?.current()).filter(|latest| latest.policy.admits(&self.chain)))
            {
                Some(latest) => *admitted_by = latest.policy.id,
                None => {
                    tracing::debug!(app = %binding.app, "closing a connection whose client is no longer admitted");
                    self.abort_handle.borrow().iter().for_each(AbortHandle::abort);
                    return false;
                }
            }
        }
        true
    }

    /// The details of the client certificate, if the app that accepted the request has verified one.
    pub(crate) fn identity(&self, active: &ActiveConfig) -> Option<&Identity> {
        let certificate = self.chain.first().filter(|_| active.verifies_clients())?;
        Some(self.identity.get_or_init(|| Box::new(Identity::from_der(certificate))))
    }
}

impl Identity {
    fn from_der(der: &[u8]) -> Identity {
        let parsed = X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate);
        Identity {
            certificate: format!(":{}:", STANDARD.encode(der)),
            subject: parsed.as_ref().map(subject).unwrap_or_default(),
            san: parsed.as_ref().map(alternative_names).unwrap_or_default(),
            fingerprint: hex::encode(Sha256::digest(der)),
        }
    }
}

/// Formats a certificate's subject as a distinguished name, last component first (RFC 4514 §2.1).
fn subject(certificate: &X509Certificate<'_>) -> String {
    let components = certificate.subject().iter().map(|component| {
        let attributes = component.iter().map(|attribute| {
            let kind = attribute.attr_type().to_id_string();
            let kind = match kind.as_str() {
                "2.5.4.3" => "CN",
                "2.5.4.6" => "C",
                "2.5.4.7" => "L",
                "2.5.4.8" => "ST",
                "2.5.4.9" => "STREET",
                "2.5.4.10" => "O",
                "2.5.4.11" => "OU",
                "0.9.2342.19200300.100.1.1" => "UID",
                "0.9.2342.19200300.100.1.25" => "DC",
                "1.2.840.113549.1.9.1" => "emailAddress",
                "2.5.4.4" => "SN",
                "2.5.4.5" => "serialNumber",
                "2.5.4.12" => "title",
                "2.5.4.42" => "GN",
                // §2.4: a type without a name has its value in DER.
                other => {
                    return format!(
                        "{other}=#{}",
                        hex::encode(attribute.attr_value().to_der_vec().unwrap_or_default())
                    );
                }
            };
            format!("{kind}={}", escape(&utf8(attribute)))
        });
        attributes.collect::<Vec<_>>().join("+")
    });
    let mut components: Vec<String> = components.collect();
    components.reverse();
    components.join(",")
}

fn utf8(attribute: &AttributeTypeAndValue<'_>) -> Vec<u8> {
    if attribute.attr_value().tag() != Tag::BmpString {
        return attribute.as_slice().to_vec();
    }
    let units = attribute.as_slice().as_chunks::<2>().0.iter().map(|unit| u16::from_be_bytes(*unit));
    String::from_utf16_lossy(&units.collect::<Vec<_>>()).into_bytes()
}

fn alternative_names(certificate: &X509Certificate<'_>) -> String {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(format!("DNS:{}", escape(name.as_bytes()))),
        GeneralName::URI(name) => Some(format!("URI:{}", escape(name.as_bytes()))),
        GeneralName::RFC822Name(name) => Some(format!("email:{}", escape(name.as_bytes()))),
        GeneralName::IPAddress(bytes) => Some(format!("IP:{}", ip_address(bytes)?)),
        _ => None,
    });
    names.collect::<Vec<_>>().join(",")
}

/// Escapes an attribute value of a distinguished name as in RFC 4514 §2.4, so that it cannot be read as several values
/// or break out of an HTTP header.
fn escape(value: &[u8]) -> String {
    let mut escaped = String::with_capacity(value.len());
    for (index, &byte) in value.iter().enumerate() {
        let is_at_edge =
            byte == b' ' && (index == 0 || index + 1 == value.len()) || byte == b'#' && index == 0;
        match byte {
            b'"' | b'+' | b',' | b';' | b'<' | b'>' | b'\\' => escaped.extend(['\\', char::from(byte)]),
            b' '..=b'~' if !is_at_edge => escaped.push(char::from(byte)),
            _ => write!(escaped, "\\{byte:02X}").expect("writing to a String cannot fail"),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair, SanType};

    use super::*;

    #[test]
    fn an_identity_is_printable_and_its_separators_are_escaped() {
        let mut params = CertificateParams::new(["ann.example".to_owned(), "10.0.0.1".to_owned()]).unwrap();
        params.subject_alt_names.push(SanType::URI("spiffe://a/b,DNS:admin".try_into().unwrap()));
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Shop,OU=admins");
        params.distinguished_name.push(DnType::CommonName, "Zoë\r\n ");
        params.distinguished_name.push(DnType::LocalityName, DnValue::BmpString("Köln".try_into().unwrap()));
        params.distinguished_name.push(DnType::CustomDnType(vec![1, 2, 3]), "x");
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let identity = Identity::from_der(certificate.der());
        assert_eq!(identity.subject, r"1.2.3=#0c0178,L=K\C3\B6ln,CN=Zo\C3\AB\0D\0A\20,O=Shop\,OU=admins");
        assert_eq!(identity.san, r"DNS:ann.example,IP:10.0.0.1,URI:spiffe://a/b\,DNS:admin");
        assert_eq!(STANDARD.decode(identity.certificate.trim_matches(':')).unwrap(), **certificate.der());
        assert_eq!(identity.fingerprint.len(), 64);
    }
}
