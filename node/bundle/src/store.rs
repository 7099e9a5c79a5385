//! The bundles on a node's disk: `NAME` is a whole copy, `NAME.part` one that is arriving, and `NAME.damaged` one to replace.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt as _, FileExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwapOption;
use flotilla_spec::BundleId;

use crate::{
    Bundle, Verifier,
    bundle::{DAMAGED, Stamp},
    lock,
};

const PART: &str = "part";
/// More unwritten data would delay the syncs of the Raft log on the same disk.
const UNSYNCED_BYTES_MAX: u64 = 16 << 20;

static STORES: Mutex<BTreeMap<PathBuf, Weak<Shared>>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
pub struct Store(Arc<Shared>);

struct Shared {
    directory: PathBuf,
    slots: Mutex<BTreeMap<BundleId, Arc<Slot>>>,
    received_bytes: Arc<AtomicU64>,
}

/// The place of one bundle in a store, whether or not it has a copy.
pub struct Slot {
    pub id: BundleId,
    path: PathBuf,
    open: ArcSwapOption<Bundle>,
    /// The copy that was last verified as a whole.
    intact: Mutex<Option<Stamp>>,
    arriving: Mutex<Option<(File, Verifier)>>,
    /// Why the last attempt to get a copy has failed.
    failure: Mutex<String>,
    /// The length of the longest part since the last whole copy.
    part_bytes_max: AtomicU64,
    /// Of the whole store.
    received_bytes: Arc<AtomicU64>,
}

impl Store {
    /// All callers in a process share the store of a directory, which is created by the first write.
    pub fn at(directory: &Path) -> Store {
        let mut stores = lock(&STORES);
        let shared = stores.get(directory).and_then(Weak::upgrade).unwrap_or_else(|| {
            Arc::new(Shared {
                directory: directory.into(),
                slots: Mutex::default(),
                received_bytes: Arc::default(),
            })
        });
        stores.insert(directory.into(), Arc::downgrade(&shared));
        Store(shared)
    }

    pub fn directory(&self) -> &Path {
        &self.0.directory
    }

    /// Grows while any copy makes progress. Repeating a part that was discarded is none. Never blocks.
    pub fn received_bytes(&self) -> u64 {
        self.0.received_bytes.load(Relaxed)
    }

    pub fn slot(&self, id: BundleId) -> Arc<Slot> {
        let new = || Slot {
            id,
            path: self.0.directory.join(id.to_string().replace(':', "-")),
            open: ArcSwapOption::empty(),
            intact: Mutex::default(),
            arriving: Mutex::default(),
            failure: Mutex::default(),
            part_bytes_max: AtomicU64::new(0),
            received_bytes: Arc::clone(&self.0.received_bytes),
        };
        Arc::clone(lock(&self.0.slots).entry(id).or_insert_with(|| Arc::new(new())))
    }

    /// Returns the bundles that have any file, and whether that is a whole copy.
    pub fn list(&self) -> io::Result<BTreeMap<BundleId, bool>> {
        let mut found = BTreeMap::new();
        for entry in unless_missing(fs::read_dir(self.directory()))?.into_iter().flatten() {
            let path = entry?.path();
            let name = path.file_stem().unwrap_or_default().to_string_lossy().replace('-', ":");
            if let Ok(id) = name.parse() {
                *found.entry(id).or_default() |= path.extension().is_none();
            }
        }
        Ok(found)
    }

    /// Frees the memory of the bundles that nothing uses, and forgets those among them that are not `kept`. Closing a deleted
    /// copy can block.
    pub fn close_unused(&self, kept: &BTreeSet<BundleId>) {
        let mut closed = Vec::new();
        lock(&self.0.slots).retain(|id, slot| {
            let is_read = slot.open.load().as_ref().is_some_and(|bundle| Arc::strong_count(bundle) > 1);
            let is_used = is_read || Arc::strong_count(slot) > 1;
            closed.extend((!is_used).then(|| slot.open.swap(None)));
            is_used || kept.contains(id)
        });
    }
}

impl Slot {
    /// Returns the copy that was opened last. Never blocks.
    pub fn opened(&self) -> Option<Arc<Bundle>> {
        self.open.load_full()
    }

    /// Opens the copy, again if it has changed. A deleted one stays in use.
    pub fn open(&self) -> io::Result<Arc<Bundle>> {
        let file = match unless_missing(File::open(&self.path))? {
            None => unless_missing(File::open(self.path.with_extension(DAMAGED)))?,
            whole => whole,
        };
        let Some(file) = file else { return self.opened().ok_or_else(|| self.absence()) };
        let stamp = Stamp::of(&file.metadata()?);
        if let Some(same) = self.opened().filter(|open| open.stamp == stamp) {
            return Ok(same);
        }
        self.open.store(None);
        let intact = *lock(&self.intact);
        let bundle = Arc::new(Bundle::new(self.id, file, &self.path, intact)?);
        self.open.store(Some(Arc::clone(&bundle)));
        Ok(bundle)
    }

    /// Fails unless there is a whole copy without known damage.
    pub fn check(&self) -> io::Result<Arc<Bundle>> {
        let bundle = self.open()?;
        if self.path.try_exists()? { Ok(bundle) } else { Err(self.absence()) }
    }

    /// Reads the whole copy, and marks it if it is damaged.
    pub fn scrub(&self) -> io::Result<()> {
        let bundle = self.check()?;
        let result = bundle.scrub();
        *lock(&self.intact) = result.is_ok().then_some(bundle.stamp);
        result
    }

    /// Returns how many bytes of a copy there are.
    pub fn stored(&self) -> u64 {
        let arriving = lock(&self.arriving);
        match self.path.exists() {
            true => self.id.size,
            false => arriving.as_ref().map_or(0, |(_, verifier)| verifier.position()),
        }
    }

    /// Appends `data` if `offset` is where the copy ends, so that several senders can take turns. Returns its new length; a
    /// whole copy is verified and durable. An error discards the part.
    pub fn append(&self, offset: u64, data: &[u8]) -> io::Result<u64> {
        let mut arriving = lock(&self.arriving);
        let stored = arriving.as_ref().map_or(0, |(_, verifier)| verifier.position());
        if self.path.try_exists()? {
            return Ok(self.id.size);
        } else if offset != stored || data.is_empty() {
            return Ok(stored);
        }
        let result = self.write(arriving.take(), data).map(|rest| *arriving = rest);
        if result.is_err() {
            drop(fs::remove_file(self.path.with_extension(PART)));
        }
        result.map(|()| stored + data.len() as u64)
    }

    /// Returns the part to continue with, unless the copy is whole.
    fn write(&self, part: Option<(File, Verifier)>, data: &[u8]) -> io::Result<Option<(File, Verifier)>> {
        let (path, directory) = (self.path.with_extension(PART), self.path.parent().unwrap_or(&self.path));
        let (file, mut verifier) = match part {
            Some(part) => part,
            None => {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
                // The old process of a reload may still write to its part.
                unless_missing(fs::remove_file(&path))?;
                (File::create_new(&path)?, Verifier::new(self.id))
            }
        };
        let offset = verifier.position();
        verifier.push(data)?;
        file.write_all_at(data, offset)?;
        let is_whole = verifier.position() == self.id.size;
        if is_whole || offset / UNSYNCED_BYTES_MAX != verifier.position() / UNSYNCED_BYTES_MAX {
            file.sync_data()?;
        }
        if !is_whole {
            let before = self.part_bytes_max.fetch_max(verifier.position(), Relaxed);
            self.received_bytes.fetch_add(verifier.position().saturating_sub(before), Relaxed);
            return Ok(Some((file, verifier)));
        }
        let stamp = Stamp::of(&file.metadata()?);
        if Stamp::of(&fs::metadata(&path)?) != stamp {
            return Err(io::Error::other("another process has replaced the part"));
        }
        *lock(&self.intact) = Some(stamp);
        fs::rename(&path, &self.path)?;
        directory.ancestors().take(2).try_for_each(|directory| File::open(directory)?.sync_all())?;
        self.set_failure(String::new());
        self.received_bytes.fetch_add(self.id.size - self.part_bytes_max.swap(0, Relaxed), Relaxed);
        unless_missing(fs::remove_file(self.path.with_extension(DAMAGED))).map(|_| None)
    }

    pub fn delete(&self) -> io::Result<()> {
        let mut arriving = lock(&self.arriving);
        *arriving = None;
        let mut paths = ["", PART, DAMAGED].map(|extension| self.path.with_extension(extension)).into_iter();
        paths.try_for_each(|path| unless_missing(fs::remove_file(path)).map(drop))
    }

    /// Records why there is no copy, for those who open it. Returns whether the reason is new.
    pub fn set_failure(&self, reason: String) -> bool {
        std::mem::replace(&mut *lock(&self.failure), reason.clone()) != reason
    }

    fn absence(&self) -> io::Error {
        let is_damaged = self.path.with_extension(DAMAGED).exists();
        let state = if is_damaged { "the node's copy is damaged" } else { "the node has no copy" };
        io::Error::other(match &**lock(&self.failure) {
            "" => format!("{state}, and is fetching one"),
            failure => format!("{state}: {failure}"),
        })
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result
        .map(Some)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) })
}
