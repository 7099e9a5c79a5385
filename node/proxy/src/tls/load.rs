//! Loads the certificates of a port.

use std::sync::Arc;

use rustls::sign::CertifiedKey;

use crate::{
    certificate::{
        CertificateInfo,
        chain::{ChainAndKey, assemble, order_chain},
        pem::Pem,
        store::Entry,
    },
    config::TlsConfig,
    tls::files::{self, CertificateLocation},
};

/// Loads all certificates of a port's TLS configuration. Fails with the error of the first one that cannot be used.
pub(super) fn load(config: &TlsConfig) -> Result<Vec<Arc<Entry>>, String> {
    files::find(config)?.into_iter().map(load_one).collect()
}

fn load_one(location: CertificateLocation) -> Result<Arc<Entry>, String> {
    let (name, chain, key) = match location {
        CertificateLocation::Stored(entry) => return Ok(entry),
        CertificateLocation::Files { name, chain, key } => (name, chain, key),
    };
    let chain = Pem::read(&chain)?;
    let key = key.as_deref().map(Pem::read).transpose()?;
    let ChainAndKey { leaf, others, key, .. } =
        assemble(&chain, key.as_ref().unwrap_or(&chain), &crate::certificate::provider())?;
    leaf.warn_if_not_valid_now(&name);
    let info = CertificateInfo::from_der(&leaf.der)
        .ok_or_else(|| format!("{}: failed to parse the certificate", chain.path()))?;
    Ok(Arc::new(Entry::from_certified_key(&name, info, CertifiedKey::new(order_chain(leaf, others), key))))
}
