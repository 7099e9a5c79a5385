//! Reads the files that an app's configuration refers to in advance, while no lock is held, to detect a hung mount. The
//! proxy later loads the same files while it holds its state lock, where a hung read would block other configuration
//! changes.

use std::{io, path::Path};

use flotilla_net::config_files::watch::{self, DisplayPath};
use flotilla_rules::model::{AccessFiles, AppSettings, CertificateSource};

/// Checks that the files that an app's configuration refers to can be read without hanging. Only a read timeout is an
/// error here. Other read errors are reported when the file is actually loaded, where the message can name the file's
/// purpose.
pub(crate) fn preflight(config: &AppSettings) -> Result<(), String> {
    let mut paths: Vec<&Path> = Vec::new();
    for tls in config.ports.iter().filter_map(|port| port.tls.as_ref()) {
        tls.certificates.iter().for_each(|source| add_paths(source, &mut paths));
        paths.extend([&tls.client_ca, &tls.client_crl].into_iter().filter_map(Option::as_deref));
    }
    for tls in config.pools.values().flat_map(|pool| pool.tls_settings()) {
        tls.identity.iter().for_each(|source| add_paths(source, &mut paths));
        paths.push(&tls.ca);
    }
    for access in config.access_configs() {
        let AccessFiles { passwords, api_keys, jwks_ca } = &access.files;
        paths.extend([passwords, api_keys, jwks_ca].into_iter().filter_map(Option::as_deref));
        if let Some(oidc) = &access.oidc {
            paths.push(&oidc.client.client_secret);
            paths.extend(oidc.client.ca.as_deref());
        }
        if let Some(jwt) = &access.spec.jwt {
            paths.extend((!jwt.jwks.contains("://")).then(|| Path::new(&jwt.jwks)));
        }
    }
    paths.sort_unstable();
    paths.dedup();
    paths.into_iter().try_for_each(|path| match watch::read_raw(path) {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            Err(format!("{}: {error}", DisplayPath(path)))
        }
        Ok(_) | Err(_) => Ok(()),
    })
}

fn add_paths<'a>(source: &'a CertificateSource, paths: &mut Vec<&'a Path>) {
    match source {
        CertificateSource::Files { chain, key } => paths.extend([chain.as_path(), key]),
        CertificateSource::Named { directory, .. } | CertificateSource::Directory(directory) => {
            paths.push(directory);
        }
        CertificateSource::FirstOf(sources) => sources.iter().for_each(|source| add_paths(source, paths)),
        CertificateSource::Stored { .. } | CertificateSource::ByHost { .. } => {}
    }
}
