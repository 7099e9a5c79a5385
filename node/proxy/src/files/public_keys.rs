//! Lists the public keys of the TLS certificates that an app's configuration would present, so that the embedding
//! program can reject configurations that use certain keys.

use std::path::Path;

use crate::{
    certificate::{chain, pem::Pem},
    config::AppConfig,
    model::{App, CertificateSource},
};

/// Returns the public keys (`SubjectPublicKeyInfo` in DER) in the certificate files that a configuration refers to by
/// path, each with its file. Unreadable files are skipped: preparing the app reports them.
pub fn public_keys(config: &AppConfig) -> Vec<(&Path, Vec<u8>)> {
    let served = config.ports.iter().filter_map(|port| port.tls.as_ref()).flat_map(|tls| &tls.certificates);
    let presented = config.pools.values().filter_map(|pool| pool.tls.as_ref()?.identity.as_ref());
    keys_in(served.chain(presented).collect())
}

impl App {
    /// Like [`public_keys()`].
    pub fn public_keys(&self) -> Vec<(&Path, Vec<u8>)> {
        let served = self.settings.ports.iter().flat_map(|port| &port.tls).flat_map(|tls| &tls.certificates);
        let presented =
            self.settings.pools.values().flat_map(|pool| pool.tls_settings()).flat_map(|tls| &tls.identity);
        keys_in(served.chain(presented).collect())
    }
}

fn keys_in(mut sources: Vec<&CertificateSource>) -> Vec<(&Path, Vec<u8>)> {
    let mut found = Vec::new();
    while let Some(source) = sources.pop() {
        match source {
            CertificateSource::Files { chain, key: _ } => {
                let keys = Pem::read(chain).and_then(|pem| chain::public_keys(&pem));
                found.extend(keys.into_iter().flatten().map(|key| (chain.as_path(), key)));
            }
            CertificateSource::FirstOf(inner) => sources.extend(inner),
            CertificateSource::Named { .. }
            | CertificateSource::Directory(_)
            | CertificateSource::Stored { .. }
            | CertificateSource::ByHost { .. } => {}
        }
    }
    found
}
