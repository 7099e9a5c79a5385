//! Finds the files that certificates are in.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    certificate::store::Entry,
    config::{CertificateSource, TlsConfig},
    tls::pem::Pem,
    worker::file::{self, Print},
};

/// Most certificates in one directory.
const DIRECTORY_MAX: usize = 10_000;
/// The endings of certificate files. If several files differ only in that, the first ending counts.
const ENDINGS: [&str; 3] = ["pem", "crt", "cer"];

/// Where one certificate is.
#[derive(Clone, Debug)]
pub(super) enum Found {
    Files {
        /// The name for metrics and messages.
        name: String,
        /// The file with the certificate and its chain.
        chain: PathBuf,
        /// The file with the private key; `None`: the key is in the same file as the chain.
        key: Option<PathBuf>,
    },
    Stored(Arc<Entry>),
}

/// The file with the private key of the first certificate, as it is.
pub(crate) fn first_key(config: &TlsConfig) -> Option<Vec<u8>> {
    match find(config).ok()?.into_iter().next()? {
        Found::Files { chain, key, .. } => file::read_raw(&key.unwrap_or(chain)).ok(),
        Found::Stored(_) => None,
    }
}

/// Finds the certificates that the configuration names, in its order. Those that are chosen by host are not among them.
pub(super) fn find(config: &TlsConfig) -> Result<Vec<Found>, String> {
    let is_only = config.certificates.len() == 1;
    let mut found = Vec::new();
    for source in &config.certificates {
        match source {
            CertificateSource::Directory(directory) if !is_only && !file::exists(directory) => {}
            source => found.extend(of_source(source)?),
        }
    }
    Ok(found)
}

/// The error for a configuration that has no certificate at all.
pub(super) fn none_found(config: &TlsConfig) -> String {
    match config.certificates.last() {
        Some(CertificateSource::Directory(directory)) => {
            format!("there is no certificate in {}", directory.display())
        }
        Some(CertificateSource::ByHost { hosts, .. }) if !hosts.is_empty() => {
            format!("there is no certificate for {}: only a fleet orders or signs one", hosts[0])
        }
        _ => "no certificate is named".to_owned(),
    }
}

fn of_source(source: &CertificateSource) -> Result<Vec<Found>, String> {
    match source {
        CertificateSource::Files { chain, key } => {
            let name = chain.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            Ok(vec![Found::Files { name, chain: chain.clone(), key: Some(key.clone()) }])
        }
        CertificateSource::Named { directory, name } => Ok(vec![named(directory, name)?]),
        CertificateSource::Directory(directory) => {
            names(directory)?.iter().map(|name| named(directory, name)).collect()
        }
        CertificateSource::Stored { store, name } => {
            let entry = store.get(name).or_else(|| store.get(without_ending(name)?));
            Ok(vec![Found::Stored(entry.ok_or_else(|| format!("there is no certificate `{name}`"))?)])
        }
        CertificateSource::ByHost { .. } => Ok(Vec::new()),
        CertificateSource::FirstOf(sources) => {
            // If none has it, the last one is where people look for it.
            let mut why = "no certificate is named".to_owned();
            for source in sources {
                match of_source(source) {
                    Ok(found) => return Ok(found),
                    Err(error) => why = error,
                }
            }
            Err(why)
        }
    }
}

/// Finds a certificate by its name in a directory. The name may have the ending of its file or not.
fn named(directory: &Path, name: &str) -> Result<Found, String> {
    let in_directory = |name: &str| {
        let mut paths = ENDINGS.iter().map(|ending| directory.join(format!("{name}.{ending}")));
        paths.find(|path| file::is_file(path)).map(|chain| (name.to_owned(), chain))
    };
    let Some((name, chain)) = in_directory(name).or_else(|| in_directory(without_ending(name)?)) else {
        let name = without_ending(name).unwrap_or(name);
        return Err(format!(
            "there is no certificate `{name}` in {}: no file {name}.pem, {name}.crt or {name}.cer",
            directory.display()
        ));
    };
    let key = Some(directory.join(format!("{name}.key"))).filter(|path| file::is_file(path));
    Ok(Found::Files { name, chain, key })
}

fn without_ending(name: &str) -> Option<&str> {
    name.rsplit_once('.').filter(|(_, ending)| ENDINGS.contains(ending)).map(|(name, _)| name)
}

/// The file of authorities for a configured path. If somebody wrote `staff.pem` where the name `staff` was meant, the
/// path became `staff.pem.pem`, and `staff.pem` is used.
pub(super) fn authorities(path: &Path) -> PathBuf {
    let once = path.with_extension("");
    let is_twice = once.extension().is_some_and(|ending| ENDINGS.iter().any(|known| ending == *known));
    if is_twice && !file::exists(path) && file::is_file(&once) { once } else { path.to_owned() }
}

/// The names of the certificates in a directory, sorted; the first one is the default.
fn names(directory: &Path) -> Result<Vec<String>, String> {
    let cannot = |error| format!("{}: {error}", directory.display());
    let mut names = Vec::new();
    for path in file::list(directory).map_err(cannot)? {
        let is_chain = path.extension().is_some_and(|ending| ENDINGS.iter().any(|known| ending == *known));
        // Other certificates may lie there too, such as those of authorities: they have no key.
        let has_key =
            || file::is_file(&path.with_extension("key")) || Pem::read(&path).is_ok_and(|pem| pem.has_key());
        if let (true, Some(name)) = (is_chain && has_key(), path.file_stem()) {
            names.push(name.to_string_lossy().into_owned());
        }
        if names.len() > DIRECTORY_MAX {
            return Err(format!("{}: more than {DIRECTORY_MAX} certificates", directory.display()));
        }
    }
    names.sort();
    names.dedup();
    Ok(names)
}

/// The files and directories where a change shows that a source has something else.
fn places(source: &CertificateSource, paths: &mut Vec<PathBuf>) {
    match source {
        CertificateSource::Files { chain, key } => paths.extend([chain.clone(), key.clone()]),
        CertificateSource::Named { directory, .. } | CertificateSource::Directory(directory) => {
            paths.push(directory.clone());
        }
        CertificateSource::FirstOf(sources) => sources.iter().for_each(|source| places(source, paths)),
        CertificateSource::Stored { .. } | CertificateSource::ByHost { .. } => {}
    }
}

/// The state of every file and directory that the configuration depends on, to find out when one changes.
pub(super) fn prints(config: &TlsConfig) -> Vec<Print> {
    let mut paths: Vec<PathBuf> = config.client_ca.as_deref().map(authorities).into_iter().collect();
    paths.extend(config.client_crl.as_deref().map(authorities));
    config.certificates.iter().for_each(|source| places(source, &mut paths));
    // If a certificate cannot be found now, its directory still shows when it appears.
    let mut stored = Vec::new();
    for found in find(config).unwrap_or_default() {
        match found {
            Found::Files { chain, key, .. } => paths.extend([Some(chain), key].into_iter().flatten()),
            Found::Stored(entry) => stored.push(Print::stored(&entry)),
        }
    }
    paths.sort();
    paths.dedup();
    paths.into_iter().map(Print::of).chain(stored).collect()
}
