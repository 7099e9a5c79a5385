//! Turns the error of a TLS handshake with an endpoint into an actionable message for the operator.

use std::io;

use rustls::{CertificateError, Error, InvalidMessage};

pub(crate) fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(rejection)) => {
            format!("certificate verification failed: {}", describe_certificate_error(rejection))
        }
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the server did not respond with TLS".to_owned()
        }
        Some(_) | None => error.to_string(),
    }
}

fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer => "unknown CA; name the CA in `ca`".to_owned(),
        CertificateError::ExpiredContext { time, not_after } => {
            format!(
                "the certificate expired {} hours ago",
                time.as_secs().saturating_sub(not_after.as_secs()) / 3600
            )
        }
        other if is_ca_as_end_entity(other) => {
            "the server presented a CA certificate (CA:TRUE); use a server certificate signed by that CA"
                .to_owned()
        }
        other => other.to_string(),
    }
}

/// Whether a certificate was rejected because it is marked as a CA, like those of `openssl req -x509`. rustls has no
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
        assert_eq!(message, "certificate verification failed: unknown CA; name the CA in `ca`");
        assert!(
            describe_tls(Error::InvalidCertificate(CertificateError::Expired))
                .starts_with("certificate verification failed: ")
        );
        assert_eq!(describe_tls(Error::DecryptError), Error::DecryptError.to_string());
        assert_eq!(describe(&io::Error::other("closed")), "closed");
    }
}
