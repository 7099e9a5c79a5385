//! Secrets and certificates of the fleet on this node: in memory alone, and files to whoever reads them.
//!
//! `data_dir/secrets/PID/NAME` is a secret for the process PID, `data_dir/secrets/PID/@certificates/NAME.pem` a certificate
//! with its key. While one process takes the node over from another both have theirs.

use std::{
    collections::BTreeMap,
    fs, mem,
    path::{Path, PathBuf},
    process,
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::Context as _;
use flotilla_api::v1;
use flotilla_raft_store::{Blob, Certificate, Change, Fleet, Trust, TrustChange};
use imbl::OrdMap;
use tonic::Status;
use tracing::{info, warn};

use super::{DataKey, data_key, guests::internal, unsealed::Unsealed, users::closed};
use crate::{
    replica::Replica,
    server::error::{Refusal, status},
};

const DIRECTORY: &str = "secrets";
/// Subdirectory for certificates. It cannot clash with a secret, whose name never has an `@`.
const CERTIFICATES: &str = "@certificates";
/// Prefix with which specs name a secret.
pub(crate) const PREFIX: &str = "secret:";
/// Largest secret, in bytes. A chain with its key has a few KiB, a list of passwords rarely more.
const SECRET_BYTES_MAX: usize = 256 << 10;

/// What has been opened, and what it was opened from.
#[derive(Default)]
struct Opened {
    /// Whether the directories that ended processes left behind have been removed.
    is_tidy: bool,
    trust: Option<Arc<Trust>>,
    certificates: OrdMap<String, Arc<Certificate>>,
    secret_files: Unsealed<Blob>,
    certificate_files: Unsealed<Arc<Certificate>>,
    /// What this node has made for itself.
    own_files: Unsealed<Vec<u8>>,
}

static OPENED: Mutex<Option<Opened>> = Mutex::new(None);

/// Where the secrets of this process can be read.
pub(crate) fn secrets_in(data_dir: &Path) -> PathBuf {
    data_dir.join(DIRECTORY).join(process::id().to_string())
}

/// Where the fleet's certificates can be read, beside its secrets.
pub(crate) fn certificates_in(secrets: &Path) -> PathBuf {
    secrets.join(CERTIFICATES)
}

/// Removes the directories that ended processes left behind, whose links lead nowhere.
fn tidy(directory: &Path) {
    let all = directory.parent().and_then(|all| fs::read_dir(all).ok());
    for other in all.into_iter().flatten().flatten() {
        if other.path() == directory || !Path::new("/proc").join(other.file_name()).exists() {
            drop(fs::remove_dir_all(other.path()));
        }
    }
}

/// Makes the secrets and certificates of the fleet readable in `directory`. A node calls this before it acts on what
/// the fleet has decided, which may name them.
pub(crate) fn open_secrets(fleet: &Fleet, directory: &Path) {
    let Some(trust) = &fleet.trust else { return };
    let mut guard = OPENED.lock().unwrap_or_else(PoisonError::into_inner);
    let opened = guard.get_or_insert_default();
    let is_same = opened.trust.as_ref().is_some_and(|known| Arc::ptr_eq(known, trust));
    if is_same && opened.certificates.ptr_eq(&fleet.certificates) {
        return;
    }
    match opened.open(fleet, trust, directory) {
        Ok(()) => {
            opened.trust = Some(trust.clone());
            opened.certificates = fleet.certificates.clone();
        }
        Err(err) => warn!(error = format!("{err:#}"), "secrets are not opened yet"),
    }
}

/// Keeps something that only this process may read, and returns where. No secret may have the name.
pub(crate) fn keep_file(directory: &Path, name: &str, content: &[u8]) -> anyhow::Result<PathBuf> {
    let mut guard = OPENED.lock().unwrap_or_else(PoisonError::into_inner);
    let opened = guard.get_or_insert_default();
    if !mem::replace(&mut opened.is_tidy, true) {
        tidy(directory);
    }
    opened.own_files.put(directory, name, content.to_vec(), &[content])?;
    Ok(directory.join(name))
}

impl Opened {
    fn open(&mut self, fleet: &Fleet, trust: &Trust, directory: &Path) -> anyhow::Result<()> {
        if !mem::replace(&mut self.is_tidy, true) {
            tidy(directory);
        }
        let mut key = None;
        self.secret_files.retain(directory, |name| trust.secrets.contains_key(name));
        for (name, sealed) in &trust.secrets {
            if self.secret_files.has(name, sealed) {
                continue;
            }
            let secret = own_key(fleet, &mut key)?.open(sealed);
            let secret = secret.with_context(|| format!("open secret {name}"))?;
            self.secret_files.put(directory, name, sealed.clone(), &[&secret])?;
            info!(name, "secret opened");
        }
        let directory = certificates_in(directory);
        let name_of = |file: &str| file.strip_suffix(".pem").unwrap_or(file).to_owned();
        self.certificate_files.retain(&directory, |file| fleet.certificates.contains_key(&name_of(file)));
        let mut count = 0;
        for (name, certificate) in &fleet.certificates {
            let file = format!("{name}.pem");
            if self.certificate_files.has(&file, certificate) {
                continue;
            }
            let secret = own_key(fleet, &mut key)?.open(&certificate.key);
            let secret = secret.with_context(|| format!("open the key of certificate {name}"))?;
            let content = [certificate.chain.as_bytes(), &secret];
            self.certificate_files.put(&directory, &file, certificate.clone(), &content)?;
            count += 1;
        }
        if count > 0 {
            info!(count, "certificates opened");
        }
        Ok(())
    }
}

/// The data key, which is unwrapped once for all that is opened at a time.
fn own_key<'a>(fleet: &Fleet, known: &'a mut Option<DataKey>) -> anyhow::Result<&'a DataKey> {
    if known.is_none() {
        let identity = super::identity().context("this node has no certificate yet")?;
        *known = Some(data_key(fleet, &identity)?);
    }
    known.as_ref().context("it was unwrapped above")
}

pub(crate) fn put_secret(replica: &Replica, request: v1::PutSecretRequest) -> Result<Change, Status> {
    let fleet = replica.fleet();
    closed(fleet.trust.as_deref())?;
    let v1::PutSecretRequest { name, content, .. } = request;
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > 64 || name.starts_with('.') || !name.bytes().all(is_fit) {
        return Err(invalid(
            "the name of a secret has 1 to 64 letters, digits, `-`, `_` or `.`, and begins with none of the last",
        ));
    }
    if content.is_empty() || content.len() > SECRET_BYTES_MAX {
        return Err(invalid(&format!(
            "a secret has 1 to {SECRET_BYTES_MAX} bytes, and this one {}",
            content.len()
        )));
    }
    let identity = super::identity().ok_or(Refusal::Starting)?;
    let sealed = data_key(&fleet, &identity).map_err(internal)?.seal(&content);
    Ok(Change::Trust(TrustChange::PutSecret { name, sealed }))
}

/// Prepares the removal of a secret. Fails if an app uses it: the app's nodes could not start again without it.
pub(crate) fn remove_secret(replica: &Replica, name: String) -> Result<Change, Status> {
    let fleet = replica.fleet();
    closed(fleet.trust.as_deref())?;
    let uses = |spec: &flotilla_spec::AppSpec| {
        serde_json::from_slice(&spec.to_json()).is_ok_and(|spec| names(&spec).contains(&name))
    };
    if let Some((app, _)) = fleet.apps.iter().find(|(_, app)| fleet.specs_in_use(app).any(|spec| uses(spec)))
    {
        return Err(status(
            tonic::Code::FailedPrecondition,
            &format!("app {app} uses secret `{name}`"),
            "E0612",
            "apply the app without it first",
        ));
    }
    Ok(Change::Trust(TrustChange::RemoveSecret { name }))
}

pub(crate) fn list_secrets(replica: &Replica) -> Result<Vec<String>, Status> {
    Ok(closed(replica.fleet().trust.as_deref())?.secrets.keys().cloned().collect())
}

fn invalid(why: &str) -> Status {
    status(tonic::Code::InvalidArgument, why, "E0612", "see `flotilla secret put --help`")
}

/// Fails if a spec names a secret that the fleet does not have. `json` is the canonical form of the spec.
pub(crate) fn check_secrets(fleet: &Fleet, json: &[u8]) -> Result<(), Status> {
    let none = BTreeMap::new();
    let known = fleet.trust.as_ref().map_or(&none, |trust| &trust.secrets);
    let named = serde_json::from_slice(json).map(|spec| names(&spec)).unwrap_or_default();
    match named.iter().find(|name| !known.contains_key(*name)) {
        None => Ok(()),
        Some(name) => Err(status(
            tonic::Code::FailedPrecondition,
            &format!("there is no secret `{name}`"),
            "E0612",
            "`flotilla secret put NAME -f FILE` makes it, in a closed cluster",
        )),
    }
}

fn names(value: &serde_json::Value) -> Vec<String> {
    use serde_json::Value;
    match value {
        Value::String(text) => text.strip_prefix(PREFIX).map(str::to_owned).into_iter().collect(),
        Value::Array(items) => items.iter().flat_map(names).collect(),
        // Labels and descriptions are for people.
        Value::Object(fields) => {
            let fields =
                fields.iter().filter(|(name, _)| !["labels", "description", "body"].contains(&name.as_str()));
            fields.flat_map(|(_, field)| names(field)).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_names_secrets_where_it_names_files() {
        let spec = serde_json::json!({
            "listen": [{"port": 443, "tls": {"certificate": ["secret:shop", "other"]}}],
            "access": {"basic": {"file": "secret:users"}},
            "labels": {"note": "secret:not-one"},
        });
        let mut found = names(&spec);
        found.sort();
        assert_eq!(found, ["shop", "users"]);
    }
}
