//! Test CAs and keys that simulate an organization's existing PKI in the production deployment tests.

use std::fs;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_test_tls::Cert;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::KeyPair;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::json;

use super::{dashboard, site::WORK};

/// A Basic auth user name and password that stay valid throughout the test, while it rotates other passwords.
pub(super) const STEADY_LOGIN: (&str, &str) = ("ann", "steady");

pub(super) struct Pki {
    /// A test CA that stands in for the commercial CA that issues the imported certificates.
    pub(super) public: Cert,
    /// The test CA that issues the TLS certificates of the upstream targets, the identity provider and the ACME server.
    pub(super) backend: Cert,
    pub(super) staff: Cert,
    token_key: KeyPair,
}

impl Pki {
    /// Creates the CAs of the test deployment, and writes their certificates to `secrets/`.
    pub(super) fn create() -> Self {
        let [public, backend, staff] = ["public CA", "backend CA", "staff CA"].map(Cert::ca);
        write_secret("staff-ca.pem", &staff.pem());
        write_secret("backend-ca.pem", &backend.pem());
        write_secret("acme-ca.pem", &backend.pem());
        let pki = Self {
            public,
            backend,
            staff,
            token_key: KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        };
        pki.write_staff_crl(1);
        pki
    }

    /// Writes a version of `secrets/staff-crl.pem`. It revokes a client certificate that the test traffic does not use.
    pub(super) fn write_staff_crl(&self, version: u32) {
        let number = u64::from(version);
        write_secret("staff-crl.pem", &self.staff.crl_until(2120, number, vec![number.into()]));
    }

    /// Issues a new certificate for the app `shop`, writes it to `secrets/shop.pem`, and returns it.
    pub(super) fn renew_shop(&self) -> CertificateDer<'static> {
        self.renew(
            "shop.pem",
            &["shop.example.com", "api.example.com", "files.example.com", "wiki.example.com"],
        )
    }

    /// Issues a new certificate for the app `chat`, writes it to `secrets/chat.pem`, and returns it.
    pub(super) fn renew_chat(&self) -> CertificateDer<'static> {
        self.renew("chat.pem", &["chat.example.com"])
    }

    /// Issues a new certificate for the dashboard, writes it to `secrets/dashboard.pem`, and returns it.
    pub(super) fn renew_dashboard(&self) -> CertificateDer<'static> {
        self.renew("dashboard.pem", &[dashboard::HOST])
    }

    fn renew(&self, file: &str, hosts: &[&str]) -> CertificateDer<'static> {
        let identity = self.public.issue(hosts);
        write_secret(file, &identity.pem_with_key());
        identity.der().clone()
    }

    pub(super) fn jwks(&self) -> String {
        // An uncompressed point: one byte, then both coordinates (SEC 1 §2.3.3).
        let (x, y) = self.token_key.public_key_raw()[1..].split_at(32);
        let [x, y] = [x, y].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "x": x, "y": y }] }).to_string()
    }

    /// Returns a signed test JWT whose audience is the app `api`.
    pub(super) fn token(&self) -> String {
        let claims = json!({ "iss": "https://id.internal", "aud": "api", "sub": "ann", "exp": u32::MAX });
        let key = EncodingKey::from_ec_der(self.token_key.serialized_der());
        jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key).unwrap()
    }
}

/// Returns the Basic auth user and password for a version of the password file `secrets/users`. This user's password
/// changes with each version.
pub(super) fn rotating_login(version: u32) -> (&'static str, String) {
    ("bob", format!("password-{version}"))
}

pub(super) fn write_users(version: u32) {
    let (user, password) = rotating_login(version);
    let line = |(user, password): (&str, &str)| format!("{user}:{}\n", bcrypt::hash(password, 4).unwrap());
    write_secret("users", &[STEADY_LOGIN, (user, &password)].map(line).concat());
}

/// The API key that the proxy sends to the upstream targets of the test app `api`.
pub(super) const API_KEY: &str = "key-for-the-targets";

pub(super) fn write_api_key() {
    write_secret("api-key", &format!("{API_KEY}\n"));
}

pub(super) fn write_client_secrets() {
    for name in ["wiki-oidc", "dashboard-oidc"] {
        write_secret(name, &format!("{}\n", crate::oidc::provider::CLIENT_SECRET));
    }
}

/// The first certificate in a PEM text.
pub(super) fn leaf(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

fn write_secret(name: &str, content: &str) {
    fs::write(format!("{WORK}/secrets/{name}"), content).unwrap();
}
