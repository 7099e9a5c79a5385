//! Test CAs and keys that simulate an organization's existing PKI in the production deployment tests.

use std::{fs, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa,
    KeyIdMethod, KeyPair, RevokedCertParams,
};
use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde_json::json;

use super::{dashboard, site::WORK};

/// A Basic auth user name and password that stay valid throughout the test, while it rotates other passwords.
pub(super) const STEADY_LOGIN: (&str, &str) = ("ann", "steady");

pub(crate) struct Ca(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, in PEM.
#[derive(Clone)]
pub(crate) struct Identity(pub(crate) String);

pub(super) struct Pki {
    /// A test CA that stands in for the commercial CA that issues the imported certificates.
    pub(super) public: Ca,
    /// The test CA that issues the TLS certificates of the upstream targets, the identity provider and the ACME server.
    pub(super) backend: Ca,
    pub(super) staff: Ca,
    token_key: KeyPair,
}

impl Ca {
    pub(crate) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    pub(crate) fn issue(&self, hosts: &[&str]) -> Identity {
        let key = KeyPair::generate().unwrap();
        let hosts: Vec<String> = hosts.iter().map(|&host| host.to_owned()).collect();
        let certificate = CertificateParams::new(hosts).unwrap().signed_by(&key, &self.0).unwrap();
        Identity(certificate.pem() + &key.serialize_pem())
    }
}

impl Identity {
    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        leaf(&self.0)
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::from_pem_slice(self.0.as_bytes()).unwrap()
    }
}

impl Pki {
    /// Creates the CAs of the test deployment, and writes their certificates to `secrets/`.
    pub(super) fn create() -> Self {
        let [public, backend, staff] = ["public CA", "backend CA", "staff CA"].map(Ca::new);
        write_secret("staff-ca.pem", &staff.pem());
        write_secret("backend-ca.pem", &backend.pem());
        write_secret("acme-ca.pem", &backend.pem());
        let pki = Self { public, backend, staff, token_key: KeyPair::generate().unwrap() };
        pki.write_staff_crl(1);
        pki
    }

    /// Writes a version of `secrets/staff-crl.pem`. It revokes a client certificate that the test traffic does not use.
    pub(super) fn write_staff_crl(&self, version: u32) {
        let (number, issued) = (u64::from(version), rcgen::date_time_ymd(2020, 1, 1));
        let revoked = RevokedCertParams {
            serial_number: number.into(),
            revocation_time: issued,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: issued,
            next_update: rcgen::date_time_ymd(2120, 1, 1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        write_secret("staff-crl.pem", &list.signed_by(&self.staff.0).unwrap().pem().unwrap());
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
        write_secret(file, &identity.0);
        identity.certificate()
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

pub(crate) fn roots(pem: &str) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    Arc::new(roots)
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn write_secret(name: &str, content: &str) {
    fs::write(format!("{WORK}/secrets/{name}"), content).unwrap();
}
