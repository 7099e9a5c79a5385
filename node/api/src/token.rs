//! Tokens, which authenticate a node or user that has no certificate yet to a cluster secured with mTLS.
//!
//! A token pins the CA of its cluster, so the client can verify the server before it sends the secret.

use std::{fmt, str::FromStr, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};
use sha2::{Digest as _, Sha256};

const PREFIX: &str = "flotilla";
const PART_BYTES: usize = 16;

/// An access token for a cluster: a hash that pins the cluster's CA certificate, and a secret. Written as
/// `flotilla-PIN-SECRET` in hexadecimal.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The first 16 bytes of the SHA-256 of the cluster's CA certificate, by which the token pins that CA.
    ca_pin: [u8; PART_BYTES],
    secret: [u8; PART_BYTES],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid token: expected a single word such as flotilla-1f3a…-9c07…")]
pub struct InvalidToken;

impl Token {
    /// Creates a join or access token that pins the cluster's CA certificate `ca_cert` (X.509, DER).
    pub fn new(ca_cert: &[u8], secret: [u8; PART_BYTES]) -> Self {
        Self { ca_pin: ca_fingerprint(ca_cert), secret }
    }

    /// Returns the first eight hexadecimal digits of the fingerprint of `ca_cert`, the hash by which access tokens pin
    /// the cluster's CA.
    pub fn pin_of(ca_cert: &[u8]) -> String {
        ca_fingerprint(ca_cert)[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns a short hash that identifies this access token without revealing its secret.
    pub fn fingerprint(&self) -> String {
        Sha256::digest(self.secret)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the secret part of the access token. Send it only over a TLS connection that uses
    /// [`Token::client_config`].
    pub fn secret(&self) -> Vec<u8> {
        self.secret.to_vec()
    }

    /// Returns a TLS client configuration that accepts only nodes of the cluster whose CA this token pins.
    pub fn client_config(&self) -> Result<ClientConfig, Error> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = PinnedCaVerifier { ca_pin: self.ca_pin, provider: provider.clone() };
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

fn ca_fingerprint(certificate: &[u8]) -> [u8; PART_BYTES] {
    let digest = Sha256::digest(certificate);
    std::array::from_fn(|at| digest[at])
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PREFIX)?;
        for part in [&self.ca_pin, &self.secret] {
            f.write_str("-")?;
            part.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        }
        Ok(())
    }
}

/// Formats an authentication token for debugging without its secret, because the output may be logged.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a token")
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let rest =
            text.trim().strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix('-')).ok_or(InvalidToken)?;
        let (ca_pin, secret) = rest.split_once('-').ok_or(InvalidToken)?;
        Ok(Self { ca_pin: parse_hex(ca_pin)?, secret: parse_hex(secret)? })
    }
}

fn parse_hex(digits: &str) -> Result<[u8; PART_BYTES], InvalidToken> {
    if digits.len() != 2 * PART_BYTES || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(InvalidToken);
    }
    let mut part = [0; PART_BYTES];
    for (at, byte) in part.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[2 * at..2 * at + 2], 16).map_err(|_| InvalidToken)?;
    }
    Ok(part)
}

/// A TLS certificate verifier that trusts only the nodes of one cluster. The server must send the pinned CA certificate
/// in its chain.
#[derive(Debug)]
struct PinnedCaVerifier {
    ca_pin: [u8; PART_BYTES],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ca_cert = intermediates.iter().find(|sent| ca_fingerprint(sent) == self.ca_pin);
        let ca_cert = ca_cert.ok_or(CertificateError::UnknownIssuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(ca_cert.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone());
        let verifier = verifier.build().map_err(|err| Error::General(err.to_string()))?;
        let name = ServerName::try_from(crate::NODE_NAME).expect("NODE_NAME is a valid DNS name");
        // After a CA rotation or a restore, the pinned CA has cross-signed the one that signs for the node.
        verifier.verify_server_cert(end_entity, intermediates, &name, &[], now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_malformed_ones_are_rejected() {
        let token = Token::new(b"an authority", [7; PART_BYTES]);
        let text = token.to_string();
        assert_eq!(text.parse(), Ok(token.clone()));
        assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()), "surrounding whitespace is ignored");
        assert!(!format!("{token:?}").contains("0707"));
        let truncated = &text[..text.len() - 1];
        let others = [text.replace('-', ""), text.replace("07", "zz"), text.replace("07", "é")];
        let others = others.iter().map(String::as_str);
        for invalid in ["", "flotilla", truncated].into_iter().chain(others) {
            assert_eq!(invalid.parse::<Token>(), Err(InvalidToken), "{invalid}");
        }
    }
}
