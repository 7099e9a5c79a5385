//! The state of all authentication methods. A config generation has only settings, and gets the rest from here:
//!
//! - A [`Watched`] value is loaded from a file or a secret, and reloaded when that changes.
//! - A [`Retained`] value is expensive or at times impossible to get again, such as the result of a password check or a
//!   fetched key set. It passes to the app's next generation, and to the new process of a hot restart.
//!
//! Both exist only while a generation uses them. Nothing is shared between apps, or written to disk.

use std::{
    any::Any,
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
};

use arc_swap::ArcSwap;
use flotilla_net::config_files::{
    self,
    trust::{self, Entries},
    watch::{ChangeDetector, DisplayPath, FileStamp},
};
use serde_json::Value;
use tokio::sync::{Notify, watch};

use crate::limit::lock;

#[derive(Default)]
pub(crate) struct AuthState {
    files: Mutex<Vec<Weak<dyn Reload>>>,
    /// By app, oldest first.
    retained: Mutex<BTreeMap<Arc<str>, Vec<Entry>>>,
}

struct Entry {
    key: Key,
    value: Weak<dyn Retained>,
}

/// Identifies a retained value within its app. The text must be the same in every process and version.
#[derive(PartialEq)]
pub(super) struct Key {
    /// Where the content comes from. It is passed on only to values with the same source.
    pub(super) source: String,
    /// Distinguishes values with the same source.
    pub(super) settings: String,
}

pub(crate) trait Retained: Any + Send + Sync {
    fn export(&self) -> Option<Value>;
    /// Adopts what a predecessor has exported, unless this value has newer content or the format is unknown.
    fn import(&self, saved: &Value);
}

pub(crate) type Named = (String, Arc<dyn Retained>);

pub(crate) trait Reload: Send + Sync {
    /// Blocks on disk I/O.
    fn reload_if_changed(&self);
}

/// The content of a file or a secret.
pub(crate) struct Watched<T> {
    /// What the file holds, for messages.
    what: &'static str,
    path: PathBuf,
    load: Load<T>,
    pub(crate) value: ArcSwap<T>,
    /// The value while the file is invalid; `None` keeps the last valid one.
    nobody: Option<Arc<T>>,
    changes: ChangeDetector,
    /// Signals every check for changes.
    pub(super) checked: watch::Sender<()>,
    pub(super) reloaded: Notify,
}

type Load<T> = Box<dyn Fn(&Path) -> Result<Entries<T>, String> + Send + Sync>;

impl AuthState {
    /// Loads a credential of the proxy itself, which must be valid now, and keeps its last valid content.
    pub(crate) fn watch_own<T: Send + Sync + 'static>(
        &self,
        what: &'static str,
        path: &Path,
        load: impl Fn(&Path) -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Arc<Watched<T>>, String> {
        self.watch(what, path, None, Box::new(move |path| load(path).map(Entries::all)))
    }

    /// Loads a file that says whom to [`trust`], which must be valid now. While it is invalid, its value is `nobody`.
    pub(super) fn watch_trusted<T: Send + Sync + 'static>(
        &self,
        what: &'static str,
        path: &Path,
        nobody: T,
        load: impl Fn(&Path) -> Result<Entries<T>, String> + Send + Sync + 'static,
    ) -> Result<Arc<Watched<T>>, String> {
        self.watch(what, path, Some(Arc::new(nobody)), Box::new(load))
    }

    fn watch<T: Send + Sync + 'static>(
        &self,
        what: &'static str,
        path: &Path,
        nobody: Option<Arc<T>>,
        load: Load<T>,
    ) -> Result<Arc<Watched<T>>, String> {
        let changes = ChangeDetector::new(vec![FileStamp::from_path(path.to_owned())]);
        let entries = load(path)?;
        changes.concern.set(entries.fault());
        let file = Arc::new(Watched {
            what,
            path: path.to_owned(),
            value: ArcSwap::from_pointee(entries.usable),
            load,
            nobody,
            changes,
            checked: watch::Sender::default(),
            reloaded: Notify::new(),
        });
        lock(&self.files).push(Arc::<Watched<T>>::downgrade(&file));
        Ok(file)
    }

    /// Returns the app's value with this key, so that its routes and generations share running checks and fetches.
    pub(super) fn share<T: Retained>(&self, app: &Arc<str>, key: Key, new: impl FnOnce() -> T) -> Arc<T> {
        let existing = self.find(app, |other| *other == key).pop();
        let existing = existing.and_then(|value| Arc::<dyn Any + Send + Sync>::downcast(value).ok());
        existing.unwrap_or_else(|| self.retain(app, key, Arc::new(new())))
    }

    /// Adds a value, which starts with the content of the app's latest one from the same source.
    pub(super) fn retain<T: Retained>(&self, app: &Arc<str>, key: Key, value: Arc<T>) -> Arc<T> {
        let earlier = self.find(app, |other| other.source == key.source);
        if let Some(saved) = earlier.iter().rev().find_map(|earlier| earlier.export()) {
            value.import(&saved);
        }
        let entry = Entry { key, value: Arc::<T>::downgrade(&value) };
        lock(&self.retained).entry(Arc::clone(app)).or_default().push(entry);
        value
    }

    /// Makes later generations of the app inherit nothing.
    pub(crate) fn forget(&self, app: &str) {
        lock(&self.retained).remove(app);
    }

    /// Removes what is no longer in use, and returns the files to check for changes.
    pub(crate) fn prune(&self) -> Vec<Arc<dyn Reload>> {
        lock(&self.retained).retain(|_, entries| {
            entries.retain(|entry| entry.value.strong_count() > 0);
            !entries.is_empty()
        });
        let mut files = lock(&self.files);
        files.retain(|file| file.strong_count() > 0);
        files.iter().filter_map(Weak::upgrade).collect()
    }

    fn find(&self, app: &str, matches: impl Fn(&Key) -> bool) -> Vec<Arc<dyn Retained>> {
        let retained = lock(&self.retained);
        let entries = retained.get(app).into_iter().flatten().filter(|entry| matches(&entry.key));
        entries.filter_map(|entry| entry.value.upgrade()).collect()
    }

    pub(crate) fn by_name(&self) -> Vec<Named> {
        let mut all = Vec::new();
        for (app, entries) in &*lock(&self.retained) {
            for Entry { key: Key { source, settings }, value } in entries {
                all.extend(value.upgrade().map(|value| (format!("{app}\n{source}\n{settings}"), value)));
            }
        }
        all
    }
}

pub(crate) fn export(values: Vec<Named>) -> Vec<u8> {
    let saved = values.into_iter().filter_map(|(name, value)| Some((name, value.export()?)));
    saved.collect::<Value>().to_string().into_bytes()
}

pub(crate) fn import(values: Vec<Named>, saved: &[u8]) {
    let saved: Value = serde_json::from_slice(saved).unwrap_or_default();
    for (name, value) in values {
        saved.get(name).into_iter().for_each(|saved| value.import(saved));
    }
}

impl Key {
    /// The key of what is fetched from `url`. Content is not passed on to a generation that trusts another CA.
    pub(super) fn fetched(kind: &str, url: &str, ca: Option<&Path>, settings: String) -> Key {
        let ca = ca.unwrap_or(Path::new(""));
        // The directory of secrets differs between processes.
        let ca = config_files::entry(ca).and(ca.file_name()).unwrap_or(ca.as_os_str());
        Key { source: format!("{kind} {url} {}", ca.display()), settings }
    }
}

impl<T: Send + Sync> Reload for Watched<T> {
    fn reload_if_changed(&self) {
        let (what, concern) = (self.what, &self.changes.concern);
        let stamps = vec![FileStamp::from_path(self.path.clone())];
        match (self.changes.reload(stamps, || (self.load)(&self.path)), &self.nobody) {
            (None, _) => {}
            (Some(Ok(entries)), _) => {
                concern.set(entries.fault());
                self.value.store(Arc::new(entries.usable));
                self.reloaded.notify_one();
                tracing::info!(file = %DisplayPath(&self.path), "{what} reloaded");
            }
            (Some(Err(error)), Some(nobody)) => {
                self.value.store(Arc::clone(nobody));
                concern.raise(&trust::invalid(what, &error));
            }
            (Some(Err(error)), None) => {
                concern.raise(&format!("failed to reload the {what}; keeping the old content: {error}"));
            }
        }
        self.checked.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_as_empty_invalid_or_missing_at_the_second_check() {
        let directory = tempfile::tempdir().unwrap();
        let (path, state) = (directory.path().join("file"), AuthState::default());
        let read = |path: &Path| {
            let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
            if text == "invalid" { Err(text) } else { Ok(text) }
        };
        std::fs::write(&path, "a").unwrap();
        let own = state.watch_own("file", &path, read).unwrap();
        let load = move |path: &Path| read(path).map(Entries::all);
        let trusted = state.watch_trusted("file", &path, "nobody".to_owned(), load).unwrap();
        for (content, expected) in [
            (Some(""), ["a", "a"]),
            (Some("bc"), ["bc", "bc"]),
            (Some(""), ["bc", "bc"]),
            (Some(""), ["", ""]),
            (Some("a"), ["a", "a"]),
            (Some("invalid"), ["a", "a"]),
            (Some("invalid"), ["a", "nobody"]),
            (Some("bc"), ["bc", "bc"]),
            (None, ["bc", "bc"]),
            (None, ["bc", "nobody"]),
            (Some("a"), ["a", "a"]),
        ] {
            match content {
                Some(content) => std::fs::write(&path, content).unwrap(),
                None => drop(std::fs::remove_file(&path)),
            }
            state.prune().iter().for_each(|file| file.reload_if_changed());
            assert_eq!([&own, &trusted].map(|file| file.value.load().to_string()), expected, "{content:?}");
        }
    }
}
