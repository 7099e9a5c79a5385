//! Decrypts the cluster's secrets and certificates for the data plane. Secrets go into an in-memory directory, from
//! which the proxy reads them like files, and certificates into a certificate store. Nothing is written to disk, so
//! this works even if the disk is full or read-only.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::Context as _;
use flotilla_proxy::{
    Concern,
    certificate::store::{Entry, Store},
    config_files::MemoryDirectory,
    file_validation,
    model::StickyKey,
};
use flotilla_raft_store::{Blob, Certificate, Fleet, Teams, Trust};
use imbl::{OrdMap, ordmap::DiffItem};
use tracing::info;

use super::{Credentials, DataKey, app_certificates, data_key};
use crate::host::clock;

/// The prefix with which app specs refer to a secret, as in `secret:NAME`. It is also the path of the node's in-memory
/// directory of decrypted secrets, so a spec cannot name a real file with it.
pub const PREFIX: &str = flotilla_spec::SECRET_PREFIX;

/// The cluster's secrets and certificates, decrypted for the data plane. They live as long as the proxy, and so survive
/// a restart of the node's control plane or Raft store.
pub struct DecryptedSecrets {
    credentials: Arc<Credentials>,
    state: Mutex<DecryptedState>,
    store: Store,
    sticky_key: StickyKey,
}

type Certificates = OrdMap<String, Arc<Certificate>>;

struct DecryptedState {
    /// The encrypted secrets and certificates that this node last tried to decrypt, whether or not it succeeded, and
    /// their owners.
    source: Option<(Arc<Trust>, Certificates, Teams)>,
    secrets: Directory,
    /// The certificates that are currently loaded in the data plane's certificate store.
    certificates: Certificates,
    key: Option<Arc<DataKey>>,
    failure: Concern,
}

/// An in-memory directory of decrypted secrets, keyed by name. Each secret is stored with the ciphertext that it was
/// decrypted from.
struct Directory {
    files: MemoryDirectory,
    sources: BTreeMap<String, Blob>,
}

/// A private in-memory directory in which a secret or certificate is validated before the cluster stores it.
pub struct StagingDir(MemoryDirectory);

impl DecryptedSecrets {
    /// Creates an empty store for the cluster's decrypted secrets. It exposes them to the proxy as files in an
    /// in-memory directory at the virtual path `directory`, which must be unique within this process.
    pub fn new(credentials: Arc<Credentials>, directory: PathBuf) -> Self {
        let state = DecryptedState {
            source: None,
            secrets: Directory::create(directory),
            certificates: Certificates::new(),
            key: None,
            failure: Concern::default(),
        };
        Self {
            credentials,
            state: Mutex::new(state),
            store: Store::default(),
            sticky_key: StickyKey::default(),
        }
    }

    /// Returns the TLS certificates stored in the cluster, with their decrypted private keys.
    pub fn certificates(&self) -> &Store {
        &self.store
    }

    /// Returns the HMAC key for sticky session cookies, which is the same on all nodes.
    pub fn sticky_key(&self) -> &StickyKey {
        &self.sticky_key
    }

    /// Returns the cluster's data key as of the last update.
    pub fn data_key(&self) -> Option<Arc<DataKey>> {
        self.lock().key.clone()
    }

    pub fn directory(&self) -> PathBuf {
        self.lock().secrets.files.path().to_owned()
    }

    /// Whether this node has loaded the keys and secrets of a cluster that uses mTLS. Until then, the node protects the
    /// proxy's cookies with a key that the other nodes do not share.
    pub fn is_loaded(&self) -> bool {
        self.lock().source.is_some()
    }

    /// Returns the decrypted content of one of the cluster's secrets; `None` if there is no such secret.
    pub fn read(&self, name: &str) -> Option<Vec<u8>> {
        let Directory { files, sources } = &self.lock().secrets;
        sources.get(name).and_then(|_| files.read(name))
    }

    /// Makes the secrets and certificates of the cluster available to the data plane. This is called before the node
    /// applies the cluster state to its proxy. A file that cannot be decrypted keeps its previous content and does not
    /// affect the others.
    pub fn update(&self, fleet: &Fleet) {
        let Some(trust) = &fleet.trust else {
            // An insecure cluster has no data key. Its id is random, and clients of the apps never see it.
            return self.sticky_key.derive_from(fleet.cluster.id.0.as_bytes());
        };
        let mut state = self.lock();
        let is_same = state.source.as_ref().is_some_and(|(last_trust, certificates, teams)| {
            Arc::ptr_eq(last_trust, trust)
                && certificates.ptr_eq(&fleet.certificates)
                && *teams == fleet.teams
        });
        if is_same {
            return;
        }
        // While mTLS is being enabled, a node gets its certificate a moment later; the next call tries again.
        let Some(identity) = self.credentials.identity() else { return };
        state.source = Some((trust.clone(), fleet.certificates.clone(), fleet.teams.clone()));
        app_certificates::set_owners(&self.store, fleet.teams.clone());
        let key = data_key(fleet, &identity).map_err(|error| format!("{error:#}"));
        if let Ok(key) = &key {
            self.sticky_key.derive_from(key.oldest());
            state.key = Some(Arc::new(key.clone()));
        }
        let key = || -> anyhow::Result<&DataKey> { key.as_ref().map_err(|error| anyhow::anyhow!("{error}")) };

        let secrets = trust.secrets.iter().map(|(name, sealed)| (name.clone(), sealed));
        let decrypt = |sealed: &Blob| Ok(key()?.open(sealed)?);
        let mut errors = state.secrets.update(secrets.collect(), decrypt);
        errors.extend(update_store(&self.store, &mut state.certificates, &fleet.certificates, decrypt));
        state.failure.set(errors.first().map(|first| {
            format!("failed to decrypt {} secrets or certificates, such as {first:#}", errors.len())
        }));
    }

    /// Adds a file that this node has generated to the in-memory directory of decrypted secrets, and returns its path.
    /// `name` must not be a valid secret name, so that it cannot collide with a secret.
    pub fn add_file(&self, name: &str, content: Vec<u8>) -> PathBuf {
        self.lock().secrets.files.write(name, content)
    }

    fn lock(&self) -> MutexGuard<'_, DecryptedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Updates the data plane's certificate store from the `stored` certificates to the `desired` ones. Certificates that
/// fail to load are retried with the next change.
fn update_store(
    store: &Store,
    stored: &mut Certificates,
    desired: &Certificates,
    decrypt: impl Fn(&Blob) -> anyhow::Result<Vec<u8>>,
) -> Vec<anyhow::Error> {
    let (before, mut errors) = (std::mem::replace(stored, desired.clone()), Vec::new());
    for change in before.diff(desired) {
        let (name, certificate) = match change {
            DiffItem::Add(name, certificate) | DiffItem::Update { new: (name, certificate), .. } => {
                (name, certificate)
            }
            DiffItem::Remove(name, _) => {
                store.remove(name, clock::unix_seconds());
                continue;
            }
        };
        let entry = decrypt(&certificate.key).and_then(|key| {
            let entry =
                Entry::new(name, app_certificates::kind_of(certificate.origin), &certificate.chain, &key);
            entry.context("failed to parse the chain")
        });
        match entry {
            Ok(entry) => store.insert(entry),
            Err(error) => {
                stored.remove(name);
                stored.extend(before.get(name).map(|old| (name.clone(), old.clone())));
                errors.push(error.context(name.clone()));
            }
        }
    }
    errors
}

/// Checks that the data plane can load a certificate chain and its private key from one combined file, which is how
/// nodes provide them.
pub fn check_certificate(chain: &str, key: &[u8]) -> Result<(), String> {
    let staging = StagingDir::create();
    let file = staging.write("certificate", [chain.as_bytes(), key].concat());
    file_validation::validate_certificate(&file)
        .map_err(|reason| reason.replace(&*file.to_string_lossy(), "the certificate"))
}

impl Directory {
    fn create(path: PathBuf) -> Self {
        let files = MemoryDirectory::create(path).expect("the path is used only once");
        Self { files, sources: BTreeMap::new() }
    }

    /// Makes the in-memory directory of decrypted secrets hold exactly the files in `desired`, and decrypts those that
    /// have changed.
    fn update(
        &mut self,
        desired: BTreeMap<String, &Blob>,
        decrypt: impl Fn(&Blob) -> anyhow::Result<Vec<u8>>,
    ) -> Vec<anyhow::Error> {
        let (mut decrypted, mut errors) = (0, Vec::new());
        for (name, source) in &desired {
            if self.sources.get(name) == Some(*source) {
                continue;
            }
            match decrypt(source).with_context(|| name.clone()) {
                Ok(content) => {
                    self.files.write(name, content);
                    self.sources.insert(name.clone(), Blob::clone(source));
                    decrypted += 1;
                }
                Err(error) => errors.push(error),
            }
        }
        self.sources.retain(|name, _| {
            let is_desired = desired.contains_key(name);
            if !is_desired {
                self.files.remove(name);
            }
            is_desired
        });
        let directory = self.files.path().display();
        if decrypted > 0 {
            info!(%directory, count = decrypted, "secrets decrypted");
        }
        errors
    }
}

impl StagingDir {
    pub fn create() -> Self {
        let path = format!("{PREFIX}staging-{:032x}", rand::random::<u128>());
        Self(MemoryDirectory::create(path).expect("the path is random"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn write(&self, name: &str, content: Vec<u8>) -> PathBuf {
        self.0.write(name, content)
    }

    /// Replaces the internal file paths of secrets in a message with the form used in app specs: `secret:NAME`.
    pub fn describe(&self, message: &str) -> String {
        message.replace(&format!("{}/", self.path().display()), PREFIX)
    }
}
