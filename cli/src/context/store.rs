//! Certificates of this user, one file for each cluster, which nobody else can read.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::exit::Failure;

/// What it takes to speak to a closed cluster. The file of it is all that has to be taken to another machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) cluster: String,
    pub(crate) user: String,
    /// Whether the cluster is not closed yet, so that clear text will do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_open: bool,
    /// Addresses at which nodes of the cluster were seen; other nodes are known by their certificates.
    pub(crate) addresses: Vec<String>,
    /// The certificate of the cluster's authority. It is in PEM, like `certificate` and `key`.
    pub(crate) authority: String,
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// All contexts of the user, with their names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contexts {
    pub(crate) all: Vec<(String, Context)>,
}

/// File with the name of the context that is used by default.
const CURRENT_FILE: &str = "current";

/// `None`: this user has no home, as services have none.
pub(crate) fn directory() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config = set("XDG_CONFIG_HOME").or_else(|| set("HOME").map(|home| home.join(".config")))?;
    Some(config.join("flotilla/contexts"))
}

/// What `context use` has chosen.
pub(crate) fn current() -> Option<String> {
    let name = fs::read_to_string(directory()?.join(CURRENT_FILE)).ok()?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}

/// `None`: the node on this machine.
pub(crate) fn set_current(name: Option<&str>) -> Result<(), Failure> {
    let path = directory().ok_or_else(no_home_error)?.join(CURRENT_FILE);
    match name {
        Some(name) => fs::write(path, name)?,
        None => match fs::remove_file(path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err.into()),
            Ok(()) | Err(_) => {}
        },
    }
    Ok(())
}

impl Contexts {
    /// A file that is no context is left out, and said at `-v`: it must not keep its user from all other clusters.
    pub(crate) fn load() -> Self {
        let Some(directory) = directory() else { return Self::default() };
        let Ok(files) = fs::read_dir(&directory) else { return Self::default() };
        let read = |path: PathBuf| {
            let name = path.file_name()?.to_str()?.strip_suffix(".toml")?.to_owned();
            match parse(&fs::read_to_string(&path).ok()?) {
                Ok(context) => Some((name, context)),
                Err(error) => {
                    tracing::warn!(path = %path.display(), error = error, "this is no context");
                    None
                }
            }
        };
        let mut all: Vec<_> = files.flatten().filter_map(|file| read(file.path())).collect();
        all.sort_by(|(one, _), (other, _)| one.cmp(other));
        Self { all }
    }

    /// Certificates hold for a year, and are renewed after two thirds of it.
    pub(crate) fn needs_renewal(&self, address: &str) -> bool {
        const RENEW_AFTER: Duration = Duration::from_secs(240 * 24 * 3600);
        let (Some(name), Some(directory)) = (self.secured_context_for(address), directory()) else {
            return false;
        };
        let modified = fs::metadata(path(&directory, name)).and_then(|file| file.modified());
        modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > RENEW_AFTER))
    }

    /// Whether there is a certificate for the cluster that has a node there, be it closed or not yet.
    pub(crate) fn contains_address(&self, address: &str) -> bool {
        self.all.iter().any(|(_, context)| context.addresses.iter().any(|known| known == address))
    }

    /// The closed cluster that has a node there.
    pub(crate) fn secured_context_for(&self, address: &str) -> Option<&str> {
        let is_match =
            |context: &Context| !context.is_open && context.addresses.iter().any(|known| known == address);
        let found = self.all.iter().find(|(_, context)| is_match(context));
        found.map(|(name, _)| name.as_str())
    }

    /// The cluster is open after all.
    pub(crate) fn remove_cluster(&self, cluster: &str) -> Result<(), Failure> {
        let directory = directory().ok_or_else(no_home_error)?;
        for (name, _) in self.all.iter().filter(|(_, context)| context.cluster == cluster) {
            fs::remove_file(path(&directory, name))?;
        }
        Ok(())
    }

    /// Keeps a context under `wanted`, or a name like it where another cluster has that. An address belongs to one cluster, so
    /// those that had it lose it, and one that is left with none is forgotten: its cluster was made anew.
    pub(crate) fn save(mut self, preferred_name: &str, context: &Context) -> Result<String, Failure> {
        let directory = directory().ok_or_else(no_home_error)?;
        for (name, existing) in &mut self.all {
            let before = existing.addresses.len();
            existing.addresses.retain(|address| !context.addresses.contains(address));
            if existing.cluster != context.cluster && existing.addresses.len() < before {
                match existing.addresses.is_empty() {
                    true => fs::remove_file(path(&directory, name))?,
                    false => write(&directory, name, existing)?,
                }
            }
        }
        self.all
            .retain(|(_, existing)| !existing.addresses.is_empty() && existing.cluster != context.cluster);
        let preferred_name = if is_valid_name(preferred_name) { preferred_name } else { "cluster" };
        let is_free = |name: &String| self.all.iter().all(|(taken, _)| taken != name);
        let numbered = (2..).map(|number| format!("{preferred_name}-{number}"));
        let name = std::iter::once(preferred_name.to_owned())
            .chain(numbered)
            .find(is_free)
            .expect("numbers do not end");
        write(&directory, &name, context)?;
        Ok(name)
    }
}

/// Whether `name` is valid for a context. It has to be safe as the name of a file.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !name.is_empty() && name.len() <= 64 && !name.starts_with('.') && name.bytes().all(is_allowed)
}

pub(crate) fn parse(text: &str) -> Result<Context, String> {
    toml::from_str(text).map_err(|err| err.message().to_owned())
}

pub(crate) fn to_toml(context: &Context) -> String {
    toml::to_string_pretty(context).expect("texts and a list of them are TOML")
}

pub(crate) fn path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.toml"))
}

pub(crate) fn no_home_error() -> Failure {
    Failure::usage("there is no place for certificates: neither HOME nor XDG_CONFIG_HOME is set")
}

/// Whole or not at all.
fn write(directory: &Path, name: &str, context: &Context) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let new = directory.join(format!(".{name}.{}", std::process::id()));
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(to_toml(context).as_bytes())?;
    file.sync_all()?;
    fs::rename(&new, path(directory, name))
}
