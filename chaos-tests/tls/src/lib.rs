//! Certificates, TLS configurations and an HTTP/3 client for tests.
#![allow(clippy::unwrap_used, reason = "a test should panic on failure")]

pub mod http3;

use std::{fs, path::Path, sync::Arc};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject as _},
    server::danger::ClientCertVerifier,
};

/// A CA or leaf certificate with its P-256 key. Use [`Params`] for one that differs from the defaults.
#[derive(Clone)]
pub struct Cert(Arc<CertifiedIssuer<'static, KeyPair>>);

/// The contents of a certificate before it is signed. By default, it is valid from 1975 to 4096 for any usage.
pub struct Params(CertificateParams);

impl Cert {
    /// Creates a root CA with the common name `name`.
    pub fn ca(name: &str) -> Self {
        Params::ca(name).self_signed()
    }

    /// Creates a self-signed leaf for host names or IP addresses.
    pub fn self_signed(names: &[&str]) -> Self {
        Params::leaf(names).self_signed()
    }

    /// Issues a leaf for host names or IP addresses.
    pub fn issue(&self, names: &[&str]) -> Self {
        Params::leaf(names).signed_by(self)
    }

    /// Signs a CRL in PEM, whose next update is overdue.
    pub fn crl(&self, number: u64, serials: &[u64]) -> String {
        self.crl_until(2021, number, serials.iter().map(|&serial| serial.into()).collect())
    }

    /// Signs a CRL in PEM, issued in 2020, whose next update is on 1 January of `year`.
    pub fn crl_until(&self, year: i32, number: u64, serials: Vec<SerialNumber>) -> String {
        let this_update = date_time_ymd(2020, 1, 1);
        let entry = |serial_number| RevokedCertParams {
            serial_number,
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update,
            next_update: date_time_ymd(year, 1, 1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.into_iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(self.issuer()).unwrap().pem().unwrap()
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn key_pem(&self) -> String {
        self.0.key().serialize_pem()
    }

    /// Returns the certificate followed by its key.
    pub fn pem_with_key(&self) -> String {
        self.pem() + &self.key_pem()
    }

    pub fn der(&self) -> &CertificateDer<'static> {
        self.0.der()
    }

    pub fn key_der(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.0.key().serialize_der()).into()
    }

    /// Writes `NAME.key` and then `NAME.pem`. Each is replaced atomically, because a proxy may be watching it.
    pub fn write_files(&self, directory: &Path, name: &str) {
        let temp_path = directory.join("fresh");
        for (extension, content) in [("key", self.key_pem()), ("pem", self.pem())] {
            fs::write(&temp_path, content).unwrap();
            fs::rename(&temp_path, directory.join(format!("{name}.{extension}"))).unwrap();
        }
    }

    pub fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.0
    }
}

impl Params {
    pub fn leaf(names: &[&str]) -> Self {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        // Strict verifiers require it (RFC 5280 §4.2.1.1).
        Self(CertificateParams::new(names).unwrap())
            .with(|params| params.use_authority_key_identifier_extension = true)
    }

    /// A CA needs its own name: some clients treat a certificate as self-signed if its issuer has the same subject.
    pub fn ca(name: &str) -> Self {
        Self::leaf(&[]).common_name(name).with(|params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![
                KeyUsagePurpose::DigitalSignature,
                KeyUsagePurpose::KeyCertSign,
                KeyUsagePurpose::CrlSign,
            ];
        })
    }

    pub fn common_name(self, name: &str) -> Self {
        self.with(|params| params.distinguished_name.push(DnType::CommonName, name))
    }

    pub fn serial(self, serial: u64) -> Self {
        self.with(|params| params.serial_number = Some(serial.into()))
    }

    pub fn with(mut self, change: impl FnOnce(&mut CertificateParams)) -> Self {
        change(&mut self.0);
        self
    }

    pub fn self_signed(self) -> Cert {
        Cert(Arc::new(
            CertifiedIssuer::self_signed(
                self.0,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        ))
    }

    pub fn signed_by(self, ca: &Cert) -> Cert {
        Cert(Arc::new(
            CertifiedIssuer::signed_by(
                self.0,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                ca.issuer(),
            )
            .unwrap(),
        ))
    }
}

pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns a trust store with the well-formed certificates in `pem`.
pub fn roots(pem: &str) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    Arc::new(roots)
}

/// Configures a client for TLS 1.2 and 1.3, with an optional client certificate.
pub fn client_config(roots: Arc<RootCertStore>, cert: Option<&Cert>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.unwrap().with_root_certificates(roots);
    match cert {
        Some(cert) => builder.with_client_auth_cert(vec![cert.der().clone()], cert.key_der()).unwrap(),
        None => builder.with_no_client_auth(),
    }
}

/// Configures a server for TLS 1.2 and 1.3.
pub fn server_config(cert: &Cert, verifier: Arc<dyn ClientCertVerifier>) -> ServerConfig {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.unwrap().with_client_cert_verifier(verifier);
    builder.with_single_cert(vec![cert.der().clone()], cert.key_der()).unwrap()
}
