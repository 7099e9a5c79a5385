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
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use serde_json::Value;
use tokio::sync::{Notify, watch};

use crate::{
    filesystem::{
        self,
        watch::{ChangeDetector, DisplayPath, FileStamp},
    },
    limit::lock,
};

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

/// The last valid content of a file or a secret.
pub(crate) struct Watched<T> {
    /// What the file holds, for messages.
    what: &'static str,
    path: PathBuf,
    load: Load<T>,
    pub(crate) value: ArcSwap<T>,
    stamps: ChangeDetector,
    was_empty: AtomicBool,
    /// Signals every check for changes.
    pub(super) checked: watch::Sender<()>,
    pub(super) reloaded: Notify,
}

type Load<T> = Box<dyn Fn(&Path) -> Result<T, String> + Send + Sync>;

impl AuthState {
    /// Loads a file, which must be valid now, and keeps it up to date.
    pub(crate) fn watch<T: Send + Sync + 'static>(
        &self,
        what: &'static str,
        path: &Path,
        load: impl Fn(&Path) -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Arc<Watched<T>>, String> {
        let stamps = ChangeDetector::new(vec![FileStamp::from_path(path.to_owned())]);
        let file = Arc::new(Watched {
            what,
            path: path.to_owned(),
            value: ArcSwap::from_pointee(load(path)?),
            load: Box::new(load),
            stamps,
            was_empty: AtomicBool::new(false),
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
        let ca = filesystem::entry(ca).and(ca.file_name()).unwrap_or(ca.as_os_str());
        Key { source: format!("{kind} {url} {}", ca.display()), settings }
    }
}

impl<T: Send + Sync> Reload for Watched<T> {
    fn reload_if_changed(&self) {
        let (what, stamp) = (self.what, FileStamp::from_path(self.path.clone()));
        // A file is empty for a moment while it is rewritten in place, so that counts only at the second check.
        let is_settled = self.was_empty.swap(stamp.is_empty(), Relaxed) || !stamp.is_empty();
        if is_settled && self.stamps.detect_change(vec![stamp]) {
            match (self.load)(&self.path) {
                Ok(value) => {
                    self.value.store(Arc::new(value));
                    self.reloaded.notify_one();
                    tracing::info!(file = %DisplayPath(&self.path), "{what} reloaded");
                }
                Err(error) => {
                    let message = format!("failed to reload the {what}; keeping the old content: {error}");
                    self.stamps.concern.raise(&message);
                }
            }
        }
        self.checked.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_as_empty_at_the_second_check() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let watched = AuthState::default().watch("file", file.path(), filesystem::watch::read).unwrap();
        for (content, expected) in [("a", "a"), ("", "a"), ("bc", "bc"), ("", "bc"), ("", ""), ("a", "a")] {
            std::fs::write(file.path(), content).unwrap();
            watched.reload_if_changed();
            assert_eq!(watched.value.load().reveal(), expected.as_bytes());
        }
    }
}
