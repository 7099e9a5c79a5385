//! Waits for changes in directories. inotify reports most changes; periodic polling finds the rest, such as those on
//! network file systems.

use std::time::Duration;

use tokio::time::sleep;

use super::scan::{self, Snapshot};

/// Fallback interval for polling the spec directories for changes, used while inotify is also watching all of them.
const POLL_INTERVAL_WITH_INOTIFY: Duration = Duration::from_secs(10);
/// Interval at which the spec directories are polled for changes when inotify is unavailable, or cannot watch one of
/// them.
const POLL_INTERVAL_WITHOUT_INOTIFY: Duration = Duration::from_secs(1);

pub(super) struct DirWatcher<'a> {
    dirs: &'a [String],
    inotify: Option<Notices>,
}

impl<'a> DirWatcher<'a> {
    pub(super) fn new(dirs: &'a [String]) -> Self {
        let watch = Self { dirs, inotify: Notices::new() };
        watch.add_watches();
        watch
    }

    /// Waits until the files in the watched spec directories differ from those recorded in `snapshot`.
    pub(super) async fn wait_for_change(&self, snapshot: &Snapshot) {
        while scan::take_snapshot(self.dirs) == *snapshot {
            let interval =
                if self.add_watches() { POLL_INTERVAL_WITH_INOTIFY } else { POLL_INTERVAL_WITHOUT_INOTIFY };
            let notified = async {
                match &self.inotify {
                    Some(inotify) => inotify.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = notified => {}
                () = sleep(interval) => {}
            }
        }
    }

    /// Adds an inotify watch for each directory, and returns whether all succeeded. Called before every wait, because a
    /// directory may have been replaced.
    fn add_watches(&self) -> bool {
        let inotify = self.inotify.as_ref();
        inotify.is_some_and(|inotify| self.dirs.iter().all(|dir| inotify.follow(dir)))
    }
}

#[cfg(target_os = "linux")]
mod notices {
    use std::{os::fd::OwnedFd, sync::Arc, thread};

    use rustix::{
        fs::inotify::{CreateFlags, WatchFlags, add_watch, init},
        io::read,
    };
    use tokio::sync::Notify;

    /// An inotify(7) instance with which `flotilla sync` detects file changes. A dedicated thread reads it until the
    /// process exits.
    pub(crate) struct Notices {
        fd: Arc<OwnedFd>,
        changed: Arc<Notify>,
    }

    impl Notices {
        pub(crate) fn new() -> Option<Self> {
            let fd = Arc::new(init(CreateFlags::CLOEXEC).ok()?);
            let changed = Arc::new(Notify::new());
            let (from, to) = (Arc::clone(&fd), Arc::clone(&changed));
            let read = move || {
                let mut buffer = [0_u8; 4096];
                while read(&*from, &mut buffer).is_ok() {
                    to.notify_one();
                }
            };
            thread::Builder::new().name("sync-watch".to_owned()).spawn(read).ok()?;
            Some(Self { fd, changed })
        }

        pub(crate) fn follow(&self, dir: &str) -> bool {
            let changes = WatchFlags::CREATE
                | WatchFlags::CLOSE_WRITE
                | WatchFlags::DELETE
                | WatchFlags::DELETE_SELF
                | WatchFlags::MOVE
                | WatchFlags::MOVE_SELF;
            add_watch(&*self.fd, dir, changes).is_ok()
        }

        pub(crate) async fn next(&self) {
            self.changed.notified().await;
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod notices {
    pub(crate) struct Notices;

    impl Notices {
        pub(crate) fn new() -> Option<Self> {
            None
        }

        pub(crate) fn follow(&self, _: &str) -> bool {
            false
        }

        pub(crate) async fn next(&self) {
            std::future::pending().await
        }
    }
}

use notices::Notices;
