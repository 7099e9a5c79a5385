//! Locates certificate and key files.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_net::{
    certificate::{pem::Pem, store::Entry},
    config_files::watch::{self, FileStamp},
};
use flotilla_rules::model::{CertificateSource, TlsSettings};
use flotilla_spec::certificate_names;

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
        /// Whether the file was only found in a directory, so that the port does not depend on it.
        is_optional: bool,
    },
    Stored(Arc<Entry>),
}

impl CertificateLocation {
    /// Whether this is a valid file without a key, such as that of a CA.
    pub(super) fn is_keyless(&self) -> bool {
        matches!(self, Self::Files { chain, key: None, .. } if Pem::read(chain).is_ok_and(|pem| !pem.has_key()))
    }
}

/// Returns the raw content of the private key file of the first certificate in a TLS configuration.
pub(super) fn first_key(config: &TlsSettings) -> Option<Vec<u8>> {
    find(config).ok()?.into_iter().filter(|found| !found.is_keyless()).find_map(|found| match found {
        CertificateLocation::Files { chain, key, .. } => watch::read_raw(&key.unwrap_or(chain)).ok(),
        CertificateLocation::Stored(_) => None,
    })
}

/// Locates the certificate files that a TLS configuration lists, in order. Certificates that are selected by host name
/// from a certificate store are not included.
pub(super) fn find(config: &TlsSettings) -> Result<Vec<CertificateLocation>, String> {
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
pub(super) fn no_certificate_error(config: &TlsSettings) -> String {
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
            Ok(vec![CertificateLocation::Files {
                name,
                chain: chain.clone(),
                key: Some(key.clone()),
                is_optional: false,
            }])
        }
        CertificateSource::Named { directory, name } => Ok(vec![find_named(directory, name)?]),
        CertificateSource::Directory(directory) => find_all(directory),
        CertificateSource::Stored { store, name } => {
            let entry = certificate_names(name).find_map(|name| store.get(name));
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
    let Some((name, chain)) = certificate_names(name).find_map(in_directory) else {
        let name = certificate_names(name).last().unwrap_or(name);
        return Err(format!(
            "there is no certificate `{name}` in {}: no file {name}.pem, {name}.crt or {name}.cer",
            directory.display()
        ));
    };
    let key = Some(directory.join(format!("{name}.key"))).filter(|path| watch::is_file(path));
    Ok(CertificateLocation::Files { name, chain, key, is_optional: false })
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

/// Returns the files of a directory that may be certificates, sorted by name; the first certificate is the default.
fn find_all(directory: &Path) -> Result<Vec<CertificateLocation>, String> {
    let mut paths = watch::list(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    // A link that cannot be followed is a broken certificate, not a deleted one.
    paths.retain(|path| has_extension(path) && (watch::is_file(path) || !watch::exists(path)));
    paths.sort_by_cached_key(|path| {
        let precedence =
            EXTENSIONS.iter().position(|known| path.extension().is_some_and(|own| own == *known));
        (path.with_extension(""), !watch::exists(path), precedence)
    });
    paths.dedup_by_key(|path| path.with_extension(""));
    let locate = |chain: PathBuf| CertificateLocation::Files {
        name: chain.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
        key: Some(chain.with_extension("key")).filter(|key| watch::is_file(key)),
        chain,
        is_optional: true,
    };
    let found = Vec::from_iter(paths.into_iter().map(locate));
    // The first condition spares smaller directories from being read.
    if found.len() > DIRECTORY_MAX && found.iter().filter(|one| !one.is_keyless()).count() > DIRECTORY_MAX {
        return Err(format!("{}: more than {DIRECTORY_MAX} certificates", directory.display()));
    }
    Ok(found)
}

fn has_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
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

/// Returns the state of the client CA and CRL files, for change detection.
pub(super) fn client_ca_stamps(config: &TlsSettings) -> Vec<FileStamp> {
    let paths = [&config.client_ca, &config.client_crl].into_iter().flatten();
    paths.map(|path| FileStamp::from_path(ca_path(path))).collect()
}

/// Returns the state of every file and directory that the certificates depend on, for change detection.
pub(super) fn certificate_stamps(config: &TlsSettings) -> Vec<FileStamp> {
    let mut paths = Vec::new();
    config.certificates.iter().for_each(|source| watched_paths(source, &mut paths));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_without_a_key_do_not_count_towards_the_limit_of_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let path = |number: usize| directory.path().join(format!("{number}.pem"));
        let issued = rcgen::generate_simple_self_signed(["web.test".to_owned()]).unwrap();
        std::fs::write(path(0), issued.cert.pem()).unwrap();
        (1..=DIRECTORY_MAX).for_each(|number| std::fs::hard_link(path(0), path(number)).unwrap());
        assert_eq!(find_all(directory.path()).err(), None);
        std::fs::write(path(0), issued.cert.pem() + &issued.signing_key.serialize_pem()).unwrap();
        assert!(find_all(directory.path()).is_err_and(|error| error.contains("more than")));
    }
}
