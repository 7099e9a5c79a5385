//! The details of a client certificate, as targets get them in headers.

use std::fmt::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_net::certificate::chain::ip_address;
use sha2::{Digest as _, Sha256};
use x509_parser::{
    asn1_rs::{Tag, ToDer as _},
    extensions::GeneralName,
    prelude::{FromDer as _, X509Certificate},
    x509::AttributeTypeAndValue,
};

/// The details of a verified client certificate that are forwarded to targets. All values are printable ASCII.
#[derive(Debug, PartialEq, Eq)]
pub struct Identity {
    /// The client certificate, encoded as the value of the `Client-Cert` header (RFC 9440 §2.2).
    pub certificate: String,
    /// The subject of the client certificate, as a distinguished name in the form of RFC 4514.
    pub subject: String,
    /// The subject alternative names of the client certificate, as in `DNS:a.example,URI:spiffe://example/a`.
    pub san: String,
    /// The SHA-256 fingerprint of the client certificate, in hexadecimal digits.
    pub fingerprint: String,
}

impl Identity {
    pub fn from_der(der: &[u8]) -> Identity {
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
    use flotilla_test_tls::Params;
    use rcgen::{DistinguishedName, DnType, DnValue, SanType};

    use super::*;

    #[test]
    fn an_identity_is_printable_and_its_separators_are_escaped() {
        let params = Params::leaf(&["ann.example", "10.0.0.1"]).with(|params| {
            params.subject_alt_names.push(SanType::URI("spiffe://a/b,DNS:admin".try_into().unwrap()));
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::OrganizationName, "Shop,OU=admins");
            params.distinguished_name.push(DnType::CommonName, "Zoë\r\n ");
            params
                .distinguished_name
                .push(DnType::LocalityName, DnValue::BmpString("Köln".try_into().unwrap()));
            params.distinguished_name.push(DnType::CustomDnType(vec![1, 2, 3]), "x");
        });
        let certificate = params.self_signed();
        let identity = Identity::from_der(certificate.der());
        assert_eq!(identity.subject, r"1.2.3=#0c0178,L=K\C3\B6ln,CN=Zo\C3\AB\0D\0A\20,O=Shop\,OU=admins");
        assert_eq!(identity.san, r"DNS:ann.example,IP:10.0.0.1,URI:spiffe://a/b\,DNS:admin");
        assert_eq!(STANDARD.decode(identity.certificate.trim_matches(':')).unwrap(), **certificate.der());
        assert_eq!(identity.fingerprint.len(), 64);
    }
}
