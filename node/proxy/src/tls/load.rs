//! Loads the certificates of a port. Those of a directory are independent: a file that fails affects no other, and its
//! last valid content is served until it is repaired or deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_net::certificate::{
    CertificateInfo,
    chain::{ChainAndKey, assemble, order_chain},
    pem::Pem,
    store::Entry,
};
use flotilla_rules::model::TlsSettings;
use rustls::sign::CertifiedKey;

use crate::tls::files::{self, CertificateLocation};

/// The files of a port's certificate directories, by their paths without the extension.
#[derive(Debug, Default)]
pub(crate) struct DirectoryFiles {
    pub(crate) served: BTreeMap<String, Arc<Entry>>,
    failed: BTreeMap<String, Failure>,
}

#[derive(Debug)]
struct Failure {
    error: String,
    is_keyless: bool,
}

impl DirectoryFiles {
    /// Describes a file that needs a repair. One that has never had a key is taken for a CA.
    pub(super) fn fault(&self) -> Option<String> {
        let stale = self.failed.iter().find(|(path, _)| self.served.contains_key(*path));
        let ignored = self.failed.values().find(|failure| !failure.is_keyless);
        stale
            .map(|(_, it)| format!("failed to reload a certificate; keeping the previous one: {}", it.error))
            .or_else(|| ignored.map(|it| format!("a certificate file is ignored: {}", it.error)))
    }

    /// See [`crate::Proxy::check_certificate_files`].
    pub(crate) fn check(&self, served: &BTreeSet<String>) -> Result<(), String> {
        let lost = self.failed.iter().find(|(path, _)| served.contains(*path));
        lost.map_or(Ok(()), |(_, it)| {
            Err(format!("failed to load a certificate that is in use: {}", it.error))
        })
    }
}

/// Loads all certificates of a port's TLS configuration. Fails if one that it names cannot be used.
pub(super) fn load(
    config: &TlsSettings,
    previous: Option<&DirectoryFiles>,
) -> Result<(Vec<Arc<Entry>>, DirectoryFiles), String> {
    let (mut entries, mut directory) = (Vec::new(), DirectoryFiles::default());
    for location in files::find(config)? {
        let loaded = load_one(location.clone());
        let CertificateLocation::Files { chain, is_optional: true, .. } = &location else {
            entries.push(loaded?);
            continue;
        };
        let path = chain.with_extension("").display().to_string();
        let entry = loaded.map(Some).unwrap_or_else(|error| {
            let failure = Failure { error, is_keyless: location.is_keyless() };
            directory.failed.insert(path.clone(), failure);
            previous?.served.get(&path).cloned()
        });
        entries.extend(entry.clone());
        directory.served.extend(entry.map(|entry| (path, entry)));
    }
    Ok((entries, directory))
}

fn load_one(location: CertificateLocation) -> Result<Arc<Entry>, String> {
    let (name, chain, key) = match location {
        CertificateLocation::Stored(entry) => return Ok(entry),
        CertificateLocation::Files { name, chain, key, .. } => (name, chain, key),
    };
    let chain = Pem::read(&chain)?;
    let key = key.as_deref().map(Pem::read).transpose()?;
    let ChainAndKey { leaf, others, key, .. } =
        assemble(&chain, key.as_ref().unwrap_or(&chain), &flotilla_net::certificate::provider())?;
    leaf.warn_if_not_valid_now(&name);
    let info = CertificateInfo::from_der(&leaf.der)
        .ok_or_else(|| format!("{}: failed to parse the certificate", chain.path()))?;
    Ok(Arc::new(Entry::from_certified_key(&name, info, CertifiedKey::new(order_chain(leaf, others), key))))
}
