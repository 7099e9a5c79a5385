//! Decrypts the secrets and certificates of the fleet into in-memory directories, where the data plane reads them like
//! files. Nothing here touches a disk, so it works on one that is full or read-only.
//!
//! ```text
//! secret:/NAME                      a secret
//! secret:/@certificates/NAME.pem    a certificate with its key
//! ```

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
};

use anyhow::Context as _;
use flotilla_proxy::files::{self, MemoryDirectory};
use flotilla_raft_store::{Blob, Certificate, Fleet, Trust};
use imbl::OrdMap;
use tracing::{info, warn};

use super::{DataKey, PREFIX, data_key};

/// The directory of the secrets. A spec cannot name a real file in it: every such path refers to a secret.
pub(crate) const SECRETS: &str = PREFIX;
/// Subdirectory for certificates. It cannot clash with a secret, whose name never has an `@`.
const CERTIFICATES: &str = "@certificates";

/// The files belong to the process, like the proxy that reads them: they outlive its agents and its store.
static UNSEALED: LazyLock<Mutex<Unsealed>> = LazyLock::new(|| {
    Mutex::new(Unsealed {
        source: None,
        secrets: Directory::create(SECRETS.into()),
        certificates: Directory::create(certificates_in(Path::new(SECRETS))),
    })
});

type Certificates = OrdMap<String, Arc<Certificate>>;

struct Unsealed {
    /// What was decrypted last, successfully or not.
    source: Option<(Arc<Trust>, Certificates)>,
    secrets: Directory<Blob>,
    certificates: Directory<Arc<Certificate>>,
}

/// Decrypted files by name, each with the encrypted value that it came from.
struct Directory<T> {
    files: MemoryDirectory,
    sources: BTreeMap<String, T>,
}

/// A private directory in which content is validated before the fleet stores it.
pub(super) struct Staging(MemoryDirectory);

/// Where the fleet's certificates can be read, beside its secrets.
pub(crate) fn certificates_in(secrets: &Path) -> PathBuf {
    secrets.join(CERTIFICATES)
}

/// Makes the secrets and certificates of the fleet readable in [`SECRETS`]. The agent calls this before it acts on the
/// fleet. A file that cannot be decrypted keeps its previous content and does not affect the others.
pub(crate) fn open_secrets(fleet: &Fleet) {
    let Some(trust) = &fleet.trust else { return };
    let mut unsealed = unsealed();
    let is_same = unsealed.source.as_ref().is_some_and(|(known, certificates)| {
        Arc::ptr_eq(known, trust) && certificates.ptr_eq(&fleet.certificates)
    });
    if is_same {
        return;
    }
    // A node of a cluster that is being closed gets its certificate a moment later; the next call tries again.
    let Some(identity) = super::identity() else { return };
    unsealed.source = Some((trust.clone(), fleet.certificates.clone()));
    let key = data_key(fleet, &identity).map_err(|error| format!("{error:#}"));
    let key = || -> anyhow::Result<&DataKey> { key.as_ref().map_err(|error| anyhow::anyhow!("{error}")) };

    let secrets = trust.secrets.iter().map(|(name, sealed)| (name.clone(), sealed));
    unsealed.secrets.update(secrets.collect(), |sealed| Ok(key()?.open(sealed)?));
    let certificates = fleet.certificates.iter().map(|(name, known)| (format!("{name}.pem"), known));
    unsealed.certificates.update(certificates.collect(), |certificate| {
        Ok(certificate_file(&certificate.chain, &key()?.open(&certificate.key)?))
    });
}

/// Adds a file that this node has made for itself, and returns its path. `name` must not be valid for a secret.
pub(crate) fn keep_file(name: &str, content: Vec<u8>) -> PathBuf {
    unsealed().secrets.files.write(name, content)
}

/// Checks that the data plane can load a certificate in the form in which nodes will provide it.
pub(crate) fn check_certificate(chain: &str, key: &[u8]) -> Result<(), String> {
    let staging = Staging::new();
    let file = staging.write("certificate", certificate_file(chain, key));
    files::validate_certificate(&file).map_err(|why| why.replace(&*file.to_string_lossy(), "the certificate"))
}

/// Removes the links to secrets that processes of version 0.2 left in `secrets/PID` of the data directory.
pub(crate) fn remove_stale_links(data_dir: &Path) {
    let all = data_dir.join("secrets");
    for entry in fs::read_dir(&all).into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
        // During an upgrade the previous process still uses its own.
        if pid.is_some_and(|pid| pid == std::process::id() || !Path::new(&format!("/proc/{pid}")).exists()) {
            drop(fs::remove_dir_all(entry.path()));
        }
    }
    drop(fs::remove_dir(all));
}

fn unsealed() -> MutexGuard<'static, Unsealed> {
    UNSEALED.lock().unwrap_or_else(PoisonError::into_inner)
}

fn certificate_file(chain: &str, key: &[u8]) -> Vec<u8> {
    [chain.as_bytes(), key].concat()
}

impl<T: Clone + PartialEq> Directory<T> {
    fn create(path: PathBuf) -> Self {
        let files = MemoryDirectory::create(path).expect("only this module uses the path, once");
        Self { files, sources: BTreeMap::new() }
    }

    /// Makes the directory hold exactly the files in `wanted`, and decrypts those that have changed.
    fn update(&mut self, wanted: BTreeMap<String, &T>, decrypt: impl Fn(&T) -> anyhow::Result<Vec<u8>>) {
        let (mut decrypted, mut failed, mut first_error) = (0, 0, None);
        for (name, source) in &wanted {
            if self.sources.get(name) == Some(*source) {
                continue;
            }
            match decrypt(source).with_context(|| name.clone()) {
                Ok(content) => {
                    self.files.write(name, content);
                    self.sources.insert(name.clone(), T::clone(source));
                    decrypted += 1;
                }
                Err(error) => {
                    failed += 1;
                    first_error.get_or_insert(error);
                }
            }
        }
        self.sources.retain(|name, _| {
            let is_wanted = wanted.contains_key(name);
            if !is_wanted {
                self.files.remove(name);
            }
            is_wanted
        });
        let directory = self.files.path().display();
        if decrypted > 0 {
            info!(%directory, count = decrypted, "secrets decrypted");
        }
        if let Some(error) = first_error {
            warn!(%directory, count = failed, error = format!("{error:#}"), "failed to decrypt secrets");
        }
    }
}

impl Staging {
    pub(super) fn new() -> Self {
        let path = format!("{PREFIX}staging-{:032x}", rand::random::<u128>());
        Self(MemoryDirectory::create(path).expect("the path is random"))
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(super) fn write(&self, name: &str, content: Vec<u8>) -> PathBuf {
        self.0.write(name, content)
    }

    /// Rewrites the staged paths in a message as specs name them: `secret:NAME`.
    pub(super) fn describe(&self, message: &str) -> String {
        message.replace(&format!("{}/", self.path().display()), PREFIX)
    }
}
