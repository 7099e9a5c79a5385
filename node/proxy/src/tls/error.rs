//! Explains why a TLS handshake with an endpoint failed, to the person who has to change something.

use std::io;

use rustls::{CertificateError, Error};

pub(crate) fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(rejection)) => {
            format!("its certificate is refused: {}", describe_certificate_error(rejection))
        }
        Some(_) | None => error.to_string(),
    }
}

fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer => "none of the authorities in `ca` has signed it".to_owned(),
        other if is_ca_as_end_entity(other) => {
            "it is that of an authority (CA:TRUE), not of a server; one that is signed by it is taken"
                .to_owned()
        }
        other => other.to_string(),
    }
}

/// Whether a certificate was refused because it is marked as a CA, like those of `openssl req -x509`. rustls has no
/// variant for this error.
pub(super) fn is_ca_as_end_entity(error: &CertificateError) -> bool {
    matches!(error, CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_verification_error_is_described_with_its_reason() {
        let describe_tls = |error: Error| describe(&io::Error::new(io::ErrorKind::InvalidData, error));
        let message = describe_tls(Error::InvalidCertificate(CertificateError::UnknownIssuer));
        assert_eq!(message, "its certificate is refused: none of the authorities in `ca` has signed it");
        assert!(
            describe_tls(Error::InvalidCertificate(CertificateError::Expired))
                .starts_with("its certificate is refused: ")
        );
        assert_eq!(describe_tls(Error::DecryptError), Error::DecryptError.to_string());
        assert_eq!(describe(&io::Error::other("closed")), "closed");
    }
}
