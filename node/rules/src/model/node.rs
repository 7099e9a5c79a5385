//! The addresses, directories and keys that the names in a spec are resolved against.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_net::certificate::store::Store;
use flotilla_spec::{Certificate, CertificateFiles, SECRET_PREFIX};

use super::{CertificateSource, StickyKey};
use crate::domains::Domains;

/// What an app spec leaves to the machine that serves it. The default directories are relative to the working directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSettings {
    /// Replaces the wildcard address of listeners; `None` keeps the wildcard.
    pub traffic_address: Option<IpAddr>,
    /// Directory of the certificates that specs refer to by name. One of the same name in `store` takes precedence.
    pub certificates: PathBuf,
    pub store: Store,
    /// Those of the proxy that will serve the app.
    pub domains: Domains,
    /// Authenticates sticky session cookies.
    pub sticky_key: StickyKey,
    /// Encrypts the cookies of OpenID Connect sessions.
    pub login_key: StickyKey,
    /// Directory with a file for each `secret:NAME`. Secrets in headers and checks need a
    /// [`MemoryDirectory`](flotilla_net::config_files::MemoryDirectory) whose name begins with `secret:`.
    pub secrets: PathBuf,
    /// Directory for the access log files that specs name.
    pub logs: PathBuf,
    /// The directories in and below which routes may serve `files`; `None` = any.
    pub file_roots: Option<Vec<PathBuf>>,
    /// Directory of the bundles that `files.upload` names.
    pub bundles: PathBuf,
    /// The node's name in access logs.
    pub node: Arc<str>,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self::with_secrets("secrets".as_ref())
    }
}

impl NodeSettings {
    /// Returns the defaults, with another directory for secrets.
    pub fn with_secrets(secrets: &Path) -> Self {
        Self {
            traffic_address: None,
            certificates: "certificates".into(),
            store: Store::default(),
            domains: Domains::default(),
            sticky_key: StickyKey::default(),
            login_key: StickyKey::default(),
            secrets: secrets.to_owned(),
            logs: "logs".into(),
            file_roots: Some(Vec::new()),
            bundles: "bundles".into(),
            node: "".into(),
        }
    }

    /// Returns the address that a listener binds on this node.
    pub fn listen_address(&self, address: IpAddr) -> IpAddr {
        self.traffic_address.filter(|_| address.is_unspecified()).unwrap_or(address)
    }

    pub(super) fn certificate(&self, certificate: &Certificate) -> CertificateSource {
        match certificate {
            // The secret contains both the chain and its key.
            Certificate::Named(name) if name.starts_with(SECRET_PREFIX) => {
                CertificateSource::Files { chain: self.path(name), key: self.path(name) }
            }
            Certificate::Named(name) => CertificateSource::FirstOf(vec![
                CertificateSource::Stored { store: self.store.clone(), name: name.clone() },
                CertificateSource::Named { directory: self.certificates.clone(), name: name.clone() },
            ]),
            Certificate::Files(CertificateFiles { cert, key }) => {
                CertificateSource::Files { chain: self.path(cert), key: self.path(key) }
            }
        }
    }

    /// Returns the innermost of the `file_roots` that contains `root`.
    pub(super) fn allowing_root(&self, root: &str) -> Option<PathBuf> {
        let Some(allowed) = &self.file_roots else { return Some(root.into()) };
        allowed.iter().filter(|it| Path::new(root).starts_with(it)).max().cloned()
    }

    /// Like [`Self::path`], but a bare name is that of a file in the certificate directory.
    pub(super) fn pem_file(&self, name: &str) -> PathBuf {
        match name.contains('/') || name.starts_with(SECRET_PREFIX) {
            true => self.path(name),
            false => self.certificates.join(format!("{name}.pem")),
        }
    }

    /// Resolves `secret:NAME`. Anything else is already a path.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        name.strip_prefix(SECRET_PREFIX).map_or_else(|| name.into(), |secret| self.secrets.join(secret))
    }

    /// Replaces a header value of the form `secret:NAME` with the path of that secret.
    pub(super) fn resolve_secret(&self, value: &mut String) {
        if let Some(name) = value.strip_prefix(SECRET_PREFIX) {
            // Not `join`, which would drop the directory for a name that starts with `/`.
            let path = format!("{}/{name}", self.secrets.display());
            // Without the prefix, the path would be taken for the value.
            *value = if path.starts_with(SECRET_PREFIX) { path } else { format!("{SECRET_PREFIX}{path}") };
        }
    }
}
