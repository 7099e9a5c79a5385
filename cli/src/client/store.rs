//! Stores each CLI context (a cluster's addresses and the user's credentials for it) in its own file, readable only by
//! the user.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_api::Token;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use crate::exit::{Exit, Failure};

/// A CLI context: the credentials and addresses needed to connect to a secured (mTLS) cluster. Each context is saved in
/// one file, and copying that file to another machine is enough to connect from there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) cluster: String,
    pub(crate) user: String,
    /// Whether the cluster still runs without mTLS, so that plaintext connections are allowed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_open: bool,
    /// The addresses of the cluster's nodes that the CLI has saved. A node at another address is recognized as part of
    /// the cluster by its certificate.
    pub(crate) addresses: Vec<String>,
    /// The cluster's CA certificate. PEM-encoded, like `certificate` and `key`.
    pub(crate) authority: String,
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// All of the user's CLI contexts (the saved addresses and credentials of each cluster), with their names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contexts {
    pub(crate) all: Vec<(String, Context)>,
}

/// Name of the file that records which CLI context (saved cluster connection) is the default.
const CURRENT_FILE: &str = "current";
/// Name of the directory in which the CLI stores the credentials that it obtained with a token from an environment
/// variable.
const TOKENS_DIRECTORY: &str = "tokens";
/// Name of the directory that keeps a context when its name passes to another user, or to a restored cluster.
const REPLACED_DIRECTORY: &str = "replaced";

/// Returns the directory of the CLI's context files (saved cluster connections), or `None` if the user has no home
/// directory, as is common for system services.
pub(crate) fn directory() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config = set("XDG_CONFIG_HOME").or_else(|| set("HOME").map(|home| home.join(".config")))?;
    Some(config.join("flotilla/contexts"))
}

/// Returns the name of the default CLI context (saved cluster connection), as selected with `context use`.
pub(crate) fn current() -> Option<String> {
    let name = fs::read_to_string(directory()?.join(CURRENT_FILE)).ok()?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}

/// Sets the default CLI context (saved cluster connection). With `None`, commands connect to the local node.
pub(crate) fn set_current(name: Option<&str>) -> Result<(), Failure> {
    Ok(fs::write(writable_directory()?.join(CURRENT_FILE), name.unwrap_or_default())?)
}

/// Creates the directory for the CLI's saved contexts (cluster addresses and credentials) if necessary, and checks that
/// it is writable.
pub(crate) fn writable_directory() -> Result<PathBuf, Failure> {
    let directory = directory().ok_or_else(no_home_error)?;
    let probe = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        tempfile::tempfile_in(&directory)?.write_all(b"\n")
    };
    probe().map_err(|err| {
        let message = format!(
            "failed to write to {}: {err}; set XDG_CONFIG_HOME to a writable directory",
            directory.display()
        );
        Failure::new(Exit::Failed, message)
    })?;
    Ok(directory)
}

/// Returns the context called `name`, if there is a valid one.
pub(crate) fn read(name: &str) -> Option<Context> {
    parse(&fs::read_to_string(path(&directory()?, name)).ok()?).ok()
}

/// Saves a context under `preferred_name`, with a numeric suffix if another cluster has that name. Returns the name.
///
/// Names and addresses do not identify a cluster, so the contexts of other clusters stay as they are.
pub(crate) fn save(preferred_name: &str, context: &Context) -> Result<String, Failure> {
    let directory = directory().ok_or_else(no_home_error)?;
    let preferred_name = if is_valid_name(preferred_name) { preferred_name } else { "cluster" };
    let name = save_in(&directory, preferred_name, context)?;
    // It is about the certificate that had this name before.
    drop(token_record(&name).map(fs::remove_file));
    Ok(name)
}

fn save_in(directory: &Path, preferred_name: &str, context: &Context) -> io::Result<String> {
    let numbered = (2..).map(|number| format!("{preferred_name}-{number}"));
    for name in std::iter::once(preferred_name.to_owned()).chain(numbered) {
        let file = path(directory, &name);
        let existing = fs::read_to_string(&file).ok().and_then(|text| parse(&text).ok());
        if let Some(old) = existing.filter(|old| old.cluster == context.cluster) {
            return replace_in(directory, &name, &old, context).map(|()| name);
        }
        match temporary_file(directory, context)?.persist_noclobber(file) {
            Err(err) if err.error.kind() == io::ErrorKind::AlreadyExists => {}
            result => return result.map(|_| name).map_err(|err| err.error),
        }
    }
    unreachable!("the range is unbounded")
}

/// Replaces the context `old`, which is called `name`.
pub(super) fn replace(name: &str, old: &Context, new: &Context) -> Result<(), Failure> {
    Ok(replace_in(&directory().ok_or_else(no_home_error)?, name, old, new)?)
}

fn replace_in(directory: &Path, name: &str, old: &Context, new: &Context) -> io::Result<()> {
    if (&old.cluster, &old.user) != (&new.cluster, &new.user) {
        let kept = directory.join(REPLACED_DIRECTORY);
        let mut file = tempfile::Builder::new();
        write_to(file.prefix(&format!("{name}-")).suffix(".toml"), &kept, old)?.keep()?;
    }
    write(directory, name, new)
}

/// Whether the client certificate of the context `name` is due for renewal.
pub(super) fn needs_renewal(name: &str) -> bool {
    directory().is_some_and(|directory| is_due_for_renewal(&path(&directory, name)))
}

/// Returns the file that records with which token the certificate of the context `name` was obtained.
pub(super) fn token_record(name: &str) -> Option<PathBuf> {
    Some(directory()?.join(format!(".{name}.token-fingerprint")))
}

pub(super) fn is_from_token(name: &str) -> bool {
    token_record(name).is_some_and(|record| record.exists())
}

impl Contexts {
    /// Loads all CLI contexts (saved cluster connections) from their files. An invalid file is skipped, so that it does
    /// not block access to the other clusters; `-v` logs it.
    pub(crate) fn load() -> Self {
        let Some(directory) = directory() else { return Self::default() };
        let Ok(files) = fs::read_dir(&directory) else { return Self::default() };
        let read = |path: PathBuf| {
            let name = path.file_name()?.to_str()?.strip_suffix(".toml")?.to_owned();
            match parse(&fs::read_to_string(&path).ok()?) {
                Ok(context) => Some((name, context)),
                Err(error) => {
                    tracing::warn!(path = %path.display(), error = error, "skipping invalid context file");
                    None
                }
            }
        };
        let mut all: Vec<_> = files.flatten().filter_map(|file| read(file.path())).collect();
        all.sort_by(|(one, _), (other, _)| one.cmp(other));
        Self { all }
    }

    /// Loads all contexts, the default one first. Of several contexts for one cluster, the first supplies the certificate.
    pub(crate) fn load_default_first() -> Self {
        let (mut contexts, name) = (Self::load(), current());
        contexts.all.sort_by_key(|(other, _)| Some(other) != name.as_ref());
        contexts
    }

    /// Whether any saved CLI context lists the node address `address`, regardless of whether its cluster uses mTLS.
    pub(crate) fn contains_address(&self, address: &str) -> bool {
        self.all.iter().any(|(_, context)| context.addresses.iter().any(|known| known == address))
    }

    /// Returns the name of the CLI context (saved cluster connection) for the mTLS cluster that has a node at
    /// `address`.
    pub(crate) fn secured_context_for(&self, address: &str) -> Option<&str> {
        let is_match =
            |context: &Context| !context.is_open && context.addresses.iter().any(|known| known == address);
        let found = self.all.iter().find(|(_, context)| is_match(context));
        found.map(|(name, _)| name.as_str())
    }

    /// Deletes the CLI contexts (saved addresses and credentials) of a cluster. Used when enabling mTLS is cancelled
    /// and the cluster stays insecure.
    pub(crate) fn remove_cluster(&self, cluster: &str) -> Result<(), Failure> {
        let directory = directory().ok_or_else(no_home_error)?;
        for (name, _) in self.all.iter().filter(|(_, context)| context.cluster == cluster) {
            fs::remove_file(path(&directory, name))?;
        }
        Ok(())
    }
}

/// Whether the client certificate in a context file is due for renewal, by the age of the file. Certificates are valid
/// for a year and are renewed after two thirds of that.
fn is_due_for_renewal(file: &Path) -> bool {
    const RENEW_AFTER: Duration = Duration::from_secs(240 * 24 * 3600);
    let modified = fs::metadata(file).and_then(|file| file.modified());
    modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > RENEW_AFTER))
}

/// Loads the client credentials that an earlier CLI command obtained in exchange for the access token `token`; `None`
/// if none are saved or they are due for renewal.
pub(crate) fn load_for_token(token: &Token) -> Option<Context> {
    let file = path(&directory()?.join(TOKENS_DIRECTORY), &token.fingerprint());
    parse(&fs::read_to_string(&file).ok()?).ok().filter(|_| !is_due_for_renewal(&file))
}

pub(crate) fn save_for_token(token: &Token, context: &Context) -> Result<(), Failure> {
    let directory = directory().ok_or_else(no_home_error)?.join(TOKENS_DIRECTORY);
    Ok(write(&directory, &token.fingerprint(), context)?)
}

/// Whether `name` is valid for a CLI context (saved cluster connection). It must be safe to use as a file name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !name.is_empty() && name.len() <= 64 && !name.starts_with('.') && name.bytes().all(is_allowed)
}

pub(crate) fn parse(text: &str) -> Result<Context, String> {
    toml::from_str(text).map_err(|err| err.message().to_owned())
}

pub(crate) fn to_toml(context: &Context) -> String {
    toml::to_string_pretty(context).expect("a context always serializes to TOML")
}

pub(crate) fn path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.toml"))
}

pub(crate) fn no_home_error() -> Failure {
    Failure::usage("cannot locate the contexts directory: neither HOME nor XDG_CONFIG_HOME is set")
}

/// Writes a CLI context (a cluster's addresses and credentials) to its file atomically, with mode 0600.
fn write(directory: &Path, name: &str, context: &Context) -> io::Result<()> {
    temporary_file(directory, context)?.persist(path(directory, name))?;
    Ok(())
}

fn temporary_file(directory: &Path, context: &Context) -> io::Result<NamedTempFile> {
    write_to(&tempfile::Builder::new(), directory, context)
}

fn write_to(
    file: &tempfile::Builder<'_, '_>,
    directory: &Path,
    context: &Context,
) -> io::Result<NamedTempFile> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = file.tempfile_in(directory)?;
    file.write_all(to_toml(context).as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saving_a_context_loses_no_key_of_another_cluster_or_user() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::write(path(directory, "fra-2"), "key of a newer format").unwrap();
        for (cluster, user, key, expected) in [
            ("one", "admin", "key 1", "fra"),
            ("two", "admin", "key 2", "fra-3"),
            ("two", "ann", "outdated", "fra-3"),
            ("two", "ann", "key 3", "fra-3"),
        ] {
            let text = format!(
                "cluster = '{cluster}'\nuser = '{user}'\nkey = '{key}'\naddresses = ['n1:7400']\nauthority = ''\ncertificate = ''"
            );
            assert_eq!(save_in(directory, "fra", &parse(&text).unwrap()).unwrap(), expected);
        }
        let files = [directory, &directory.join(REPLACED_DIRECTORY)].map(|it| fs::read_dir(it).unwrap());
        let all: String = files
            .into_iter()
            .flatten()
            .filter_map(|file| fs::read_to_string(file.unwrap().path()).ok())
            .collect();
        assert!(
            ["key 1", "key 2", "key 3", "key of a newer format"].iter().all(|key| all.contains(key)),
            "{all}"
        );
        assert_eq!(all.matches("n1:7400").count(), 3, "{all}");
    }
}
