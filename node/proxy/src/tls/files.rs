//! Locates certificate and key files.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    certificate::{pem::Pem, store::Entry},
    config::{CertificateSource, TlsConfig},
    filesystem::watch::{self, FileStamp},
};

/// Maximum number of TLS certificates that are loaded from one directory.
const DIRECTORY_MAX: usize = 10_000;
/// The extensions of certificate files, in order of precedence among files with the same stem.
const EXTENSIONS: [&str; 3] = ["pem", "crt", "cer"];

/// Where a TLS certificate is loaded from: files on disk, or an in-memory certificate store.
#[derive(Clone, Debug)]
pub(super) enum CertificateLocation {
    Files {
        /// The certificate's name, as shown in metrics and messages.
        name: String,
        /// The file with the certificate and its chain.
        chain: PathBuf,
        /// The file with the certificate's private key; `None` if the key is in the same file as the certificate chain.
        key: Option<PathBuf>,
    },
    Stored(Arc<Entry>),
}

/// Returns the raw content of the private key file of the first certificate in a TLS configuration.
pub(super) fn first_key(config: &TlsConfig) -> Option<Vec<u8>> {
    match find(config).ok()?.into_iter().next()? {
        CertificateLocation::Files { chain, key, .. } => watch::read_raw(&key.unwrap_or(chain)).ok(),
        CertificateLocation::Stored(_) => None,
    }
}

/// Locates the certificate files that a TLS configuration lists, in order. Certificates that are selected by host name
/// from a certificate store are not included.
pub(super) fn find(config: &TlsConfig) -> Result<Vec<CertificateLocation>, String> {
    let is_only = config.certificates.len() == 1;
    let mut found = Vec::new();
    for source in &config.certificates {
        match source {
            CertificateSource::Directory(directory) if !is_only && !watch::exists(directory) => {}
            source => found.extend(find_in_source(source)?),
        }
    }
    Ok(found)
}

/// Returns the error message for a TLS configuration that has no certificate at all.
pub(super) fn no_certificate_error(config: &TlsConfig) -> String {
    match config.certificates.last() {
        Some(CertificateSource::Directory(directory)) => {
            format!("there is no certificate in {}", directory.display())
        }
        Some(CertificateSource::ByHost { hosts, .. }) if !hosts.is_empty() => {
            format!("there is no certificate for {}: only a cluster can order or issue one", hosts[0])
        }
        _ => "no certificate is configured".to_owned(),
    }
}

fn find_in_source(source: &CertificateSource) -> Result<Vec<CertificateLocation>, String> {
    match source {
        CertificateSource::Files { chain, key } => {
            let name = chain.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            Ok(vec![CertificateLocation::Files { name, chain: chain.clone(), key: Some(key.clone()) }])
        }
        CertificateSource::Named { directory, name } => Ok(vec![find_named(directory, name)?]),
        CertificateSource::Directory(directory) => {
            list_names(directory)?.iter().map(|name| find_named(directory, name)).collect()
        }
        CertificateSource::Stored { store, name } => {
            let entry = store.get(name).or_else(|| store.get(strip_extension(name)?));
            Ok(vec![CertificateLocation::Stored(
                entry.ok_or_else(|| format!("there is no certificate `{name}`"))?,
            )])
        }
        CertificateSource::ByHost { .. } => Ok(Vec::new()),
        CertificateSource::FirstOf(sources) => {
            // If no source has it, report the error of the last one, which is where users expect the certificate.
            let mut last_error = "no certificate is configured".to_owned();
            for source in sources {
                match find_in_source(source) {
                    Ok(found) => return Ok(found),
                    Err(error) => last_error = error,
                }
            }
            Err(last_error)
        }
    }
}

/// Finds a certificate by name in a directory. The name may include the file extension.
fn find_named(directory: &Path, name: &str) -> Result<CertificateLocation, String> {
    let in_directory = |name: &str| {
        let mut paths = EXTENSIONS.iter().map(|extension| directory.join(format!("{name}.{extension}")));
        paths.find(|path| watch::is_file(path)).map(|chain| (name.to_owned(), chain))
    };
    let Some((name, chain)) = in_directory(name).or_else(|| in_directory(strip_extension(name)?)) else {
        let name = strip_extension(name).unwrap_or(name);
        return Err(format!(
            "there is no certificate `{name}` in {}: no file {name}.pem, {name}.crt or {name}.cer",
            directory.display()
        ));
    };
    let key = Some(directory.join(format!("{name}.key"))).filter(|path| watch::is_file(path));
    Ok(CertificateLocation::Files { name, chain, key })
}

fn strip_extension(name: &str) -> Option<&str> {
    name.rsplit_once('.').filter(|(_, extension)| EXTENSIONS.contains(extension)).map(|(name, _)| name)
}

/// Returns the path to read for a CA or CRL file, correcting a doubled extension. The configuration names such files
/// without `.pem`, which is appended, so a user who writes `staff.pem` gets the path `staff.pem.pem`. If that file does
/// not exist but `staff.pem` does, the latter is used.
pub(super) fn ca_path(path: &Path) -> PathBuf {
    let stripped = path.with_extension("");
    if has_extension(&stripped) && !watch::exists(path) && watch::is_file(&stripped) {
        stripped
    } else {
        path.to_owned()
    }
}

/// The names of the certificates in a directory, sorted; the first one is the default.
fn list_names(directory: &Path) -> Result<Vec<String>, String> {
    let with_path = |error| format!("{}: {error}", directory.display());
    let mut names = Vec::new();
    for path in watch::list(directory).map_err(with_path)? {
        // The directory may also hold certificates without a key, such as those of CAs.
        let has_key =
            || watch::is_file(&path.with_extension("key")) || Pem::read(&path).is_ok_and(|pem| pem.has_key());
        if let (true, Some(name)) = (has_extension(&path) && has_key(), path.file_stem()) {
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

fn has_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
}

/// Returns the files that may be certificates in the directories of `source`.
fn candidates(source: &CertificateSource) -> Vec<PathBuf> {
    match source {
        CertificateSource::Directory(directory) => {
            watch::list(directory).into_iter().flatten().filter(|path| has_extension(path)).collect()
        }
        CertificateSource::FirstOf(sources) => sources.iter().flat_map(candidates).collect(),
        CertificateSource::Files { .. }
        | CertificateSource::Named { .. }
        | CertificateSource::Stored { .. }
        | CertificateSource::ByHost { .. } => Vec::new(),
    }
}

/// Returns the files that [`find`] leaves out because they cannot be read or parsed, each with its error.
pub(super) fn unusable(config: &TlsConfig) -> Vec<(PathBuf, String)> {
    let files = config.certificates.iter().flat_map(candidates);
    let files = files.filter(|path| watch::is_file(path) && !watch::is_file(&path.with_extension("key")));
    files.filter_map(|path| Pem::read(&path).err().map(|error| (path.clone(), error))).collect()
}

/// Adds the files and directories to watch for changes of a certificate source.
fn watched_paths(source: &CertificateSource, paths: &mut Vec<PathBuf>) {
    match source {
        CertificateSource::Files { chain, key } => paths.extend([chain.clone(), key.clone()]),
        CertificateSource::Named { directory, .. } | CertificateSource::Directory(directory) => {
            paths.push(directory.clone());
        }
        CertificateSource::FirstOf(sources) => sources.iter().for_each(|source| watched_paths(source, paths)),
        CertificateSource::Stored { .. } | CertificateSource::ByHost { .. } => {}
    }
}

/// Returns the state of every file and directory that a TLS configuration depends on, for change detection.
pub(super) fn file_stamps(config: &TlsConfig) -> Vec<FileStamp> {
    let mut paths: Vec<PathBuf> = config.client_ca.as_deref().map(ca_path).into_iter().collect();
    paths.extend(config.client_crl.as_deref().map(ca_path));
    config.certificates.iter().for_each(|source| watched_paths(source, &mut paths));
    paths.extend(config.certificates.iter().flat_map(candidates));
    // If a certificate is missing now, its creation is still detected as a change of its directory.
    let mut stored = Vec::new();
    for found in find(config).unwrap_or_default() {
        match found {
            CertificateLocation::Files { chain, key, .. } => {
                paths.extend([Some(chain), key].into_iter().flatten())
            }
            CertificateLocation::Stored(entry) => {
                stored.push(FileStamp::from_store(&entry.name, entry.version))
            }
        }
    }
    paths.sort();
    paths.dedup();
    paths.into_iter().map(FileStamp::from_path).chain(stored).collect()
}
