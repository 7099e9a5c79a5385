//! Responds to ACME challenges, which prove to a CA that a host name points to this proxy.
//!
//! Supports http-01 (RFC 8555 §8.3) and tls-alpn-01 (RFC 8737). Challenge requests are handled on every port, whichever
//! app owns it; all other traffic goes to the apps as usual.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use flotilla_http::head::Head;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer},
    server::ClientHello,
    sign::{CertifiedKey, SingleCertAndKey},
};

/// The path prefix of http-01 challenge requests.
const HTTP_01_PATH: &str = "/.well-known/acme-challenge/";
/// The ALPN protocol of tls-alpn-01 challenges.
const ACME_TLS_ALPN: &[u8] = b"acme-tls/1";

/// The responses to all pending ACME challenges.
#[derive(Default)]
pub struct AcmeChallenges {
    /// The key authorizations of pending ACME http-01 challenges, by token.
    pub http: HashMap<String, String>,
    /// The certificates and keys for tls-alpn-01, by server name.
    pub tls: HashMap<String, (CertificateDer<'static>, PrivateKeyDer<'static>)>,
}

/// The ACME challenge responses that workers serve. There are usually none, in which case a request costs one atomic load.
#[derive(Default)]
pub(crate) struct ChallengeStore {
    has_challenges: AtomicBool,
    http: ArcSwap<HashMap<String, String>>,
    tls: ArcSwap<HashMap<String, Arc<ServerConfig>>>,
}

impl ChallengeStore {
    pub(crate) fn set(&self, challenges: AcmeChallenges) -> Result<(), rustls::Error> {
        let AcmeChallenges { http, tls } = challenges;
        let tls =
            tls.into_iter().map(|(name, (certificate, key))| Ok((name, server_config(certificate, key)?)));
        let tls: HashMap<_, _> = tls.collect::<Result<_, rustls::Error>>()?;
        let has_challenges = !http.is_empty() || !tls.is_empty();
        self.http.store(Arc::new(http));
        self.tls.store(Arc::new(tls));
        self.has_challenges.store(has_challenges, Relaxed);
        Ok(())
    }

    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        self.has_challenges.load(Relaxed)
    }

    /// Returns the complete HTTP response to an http-01 challenge request; `None` for all other requests.
    #[inline]
    pub(crate) fn http_response(&self, request: &Head) -> Option<Bytes> {
        if self.has_any() { self.find_http_response(request) } else { None }
    }

    #[cold]
    fn find_http_response(&self, request: &Head) -> Option<Bytes> {
        let token = request.path_and_query().strip_prefix(HTTP_01_PATH)?;
        let http = self.http.load();
        let key_authorization = http.get(token).filter(|_| request.method() == b"GET")?;
        let length = key_authorization.len();
        Some(Bytes::from(format!(
            "HTTP/1.1 200 OK\r\nContent-Type: application/octet-stream\r\nContent-Length: {length}\r\n\
             Connection: close\r\n\r\n{key_authorization}"
        )))
    }

    /// Returns the TLS config for a tls-alpn-01 handshake; `None` for all other clients.
    pub(crate) fn tls_config(&self, hello: &ClientHello<'_>) -> Option<Arc<ServerConfig>> {
        if !self.has_any() {
            return None;
        }
        let mut protocols = hello.alpn()?;
        let is_challenge = protocols.next() == Some(ACME_TLS_ALPN) && protocols.next().is_none();
        let tls = self.tls.load();
        tls.get(hello.server_name().filter(|_| is_challenge)?).cloned()
    }
}

fn server_config(
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let provider = flotilla_net::certificate::provider();
    // The key is not checked against the certificate, because rustls rejects its critical `acmeIdentifier` extension.
    let key = provider.key_provider.load_private_key(key)?;
    let certified = SingleCertAndKey::from(CertifiedKey::new(vec![certificate], key));
    let mut server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certified));
    server.alpn_protocols = vec![ACME_TLS_ALPN.to_vec()];
    Ok(Arc::new(server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_for_a_known_token_gets_a_challenge_response() {
        let store = ChallengeStore::default();
        let response = |request: &str| {
            let mut head = Head::default();
            head.parse_request(format!("{request} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes(), 1 << 16).unwrap();
            store.http_response(&head).map(|response| String::from_utf8(response.to_vec()).unwrap())
        };
        let path = "GET /.well-known/acme-challenge/abc";
        assert_eq!(response(path), None);
        let http = HashMap::from([("abc".to_owned(), "abc.print".to_owned())]);
        store.set(AcmeChallenges { http, ..AcmeChallenges::default() }).unwrap();
        assert!(
            response(path).unwrap().ends_with("\r\nContent-Length: 9\r\nConnection: close\r\n\r\nabc.print")
        );
        for other in
            ["GET /.well-known/acme-challenge/abd", "POST /.well-known/acme-challenge/abc", "GET /abc"]
        {
            assert_eq!(response(other), None, "{other}");
        }
        store.set(AcmeChallenges::default()).unwrap();
        assert_eq!(response(path), None);
    }
}
