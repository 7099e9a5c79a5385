//! Lists the public keys of the TLS certificates that an app's configuration would present, so that the embedding
//! program can reject configurations that use certain keys.

use std::path::Path;

use flotilla_net::certificate::{chain, pem::Pem};
use flotilla_rules::model::{App, CertificateSource};

/// Returns the public keys (`SubjectPublicKeyInfo` in DER) in the certificate files that the app refers to by path,
/// each with its file. Unreadable files are skipped: preparing the app reports them.
pub fn public_keys(app: &App) -> Vec<(&Path, Vec<u8>)> {
    let served = app.ports.iter().flat_map(|port| &port.tls).flat_map(|tls| &tls.certificates);
    let presented = app.pools.values().flat_map(|pool| pool.tls_settings()).flat_map(|tls| &tls.identity);
    keys_in(served.chain(presented).collect())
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
