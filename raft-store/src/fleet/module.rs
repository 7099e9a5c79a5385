//! WebAssembly filter modules in the cluster state, keyed by the digest of their code. Each is stored once, however
//! many apps reference it.
//!
//! A module is uploaded in parts, because Raft log entries are small. It becomes usable once a leader has decompressed
//! the parts and verified the digest. The state machine only records the leader's result, because decompressing would
//! block it for too long.
//!
//! An app is rejected unless all of its modules are present. A module that no version of any app references is removed
//! [`MODULE_KEPT_FOR`] after it was last uploaded or requested. This delay leaves time to deploy the app after the
//! upload.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_spec::{AppSpec, MODULE_BYTES_MAX, MODULE_PART_BYTES_MAX, ModuleDigest};
use imbl::Vector;

use super::{ApplyResult, Fleet, GenerationId, LogPosition, Timestamp, assignment::stale};
use crate::{Rejection, Reply};

/// Maximum total code size of all WebAssembly modules, in bytes. Every node holds them in memory, and every snapshot
/// includes them.
pub const MODULES_BYTES_MAX: u64 = 128 << 20;
/// How long a WebAssembly module that no app references is retained after it was last uploaded or requested.
pub const MODULE_KEPT_FOR: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Module {
    /// Size of the WebAssembly module's code, in bytes.
    pub size: u64,
    /// The chunks of the WebAssembly module that have been uploaded so far, in order.
    pub parts: Vector<Arc<ModulePart>>,
    /// Whether all chunks of the WebAssembly module have been uploaded and match its digest.
    pub is_whole: bool,
    /// Raft log index at which the first chunk of the WebAssembly module was uploaded.
    pub begun: u64,
    /// When a chunk of the WebAssembly module was last uploaded, or a client last announced that it is about to use the
    /// module, on the cluster's monotonic clock.
    pub since: Timestamp,
}

#[derive(Clone, PartialEq, Eq)]
pub struct ModulePart {
    /// Uncompressed size of this chunk of a WebAssembly module, in bytes.
    pub size: u64,
    /// The data of this chunk of a WebAssembly module, as compressed by the leader.
    pub packed: Bytes,
}

/// An operation on one of the WebAssembly filter modules stored in the cluster state, such as adding an uploaded chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModuleChange {
    /// Stores the chunk of an uploaded WebAssembly module that starts at byte `offset`; the first chunk creates the
    /// module. Adding a chunk that is already stored has no effect, so two clients may upload the same module
    /// concurrently.
    Add { size: u64, offset: u64, part: ModulePart },
    /// Marks the WebAssembly module whose upload started at log index `begun` as complete and verified against its
    /// digest.
    Complete { begun: u64 },
    /// Restarts the timer after which an unused WebAssembly module is deleted from the cluster state, because a client
    /// is about to apply an app that uses it.
    Hold,
    /// Deletes a WebAssembly module from the cluster state because its uploaded code does not match its digest. `begun`
    /// identifies the upload by the Raft log index at which it started.
    Discard { begun: u64 },
    /// Deletes a WebAssembly module from the cluster state, because no app references it and its retention period has
    /// expired. `begun` identifies the upload of the module by the Raft log index at which it started.
    Forget { begun: u64 },
}

impl Module {
    /// Number of bytes of the WebAssembly module that have been uploaded.
    pub fn stored(&self) -> u64 {
        self.parts.iter().map(|part| part.size).sum()
    }
}

impl fmt::Debug for ModulePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ModulePart({} bytes, packed {})", self.size, self.packed.len())
    }
}

impl Fleet {
    /// The WebAssembly modules that an app spec references, skipping those that the cluster does not store.
    pub fn modules_of<'a>(
        &'a self,
        spec: &'a AppSpec,
    ) -> impl Iterator<Item = (ModuleDigest, &'a Arc<Module>)> {
        let digests = spec.filter.iter().filter_map(flotilla_spec::Filter::module);
        digests.filter_map(move |digest| Some((digest, self.modules.get(&digest)?)))
    }

    /// Returns the WebAssembly modules that no app uses and whose retention period has expired at `now`, each with the
    /// Raft command that removes it.
    pub fn expired_modules(&self, now: Timestamp) -> Vec<(ModuleDigest, ModuleChange)> {
        let old: Vec<_> = self.modules.iter().filter(|(_, module)| is_past_retention(module, now)).collect();
        if old.is_empty() {
            return Vec::new();
        }
        let referenced = self.referenced_modules();
        let expired = old.into_iter().filter(|(digest, _)| !referenced.contains(*digest));
        expired.map(|(digest, module)| (*digest, ModuleChange::Forget { begun: module.begun })).collect()
    }

    pub(super) fn change_module(
        &mut self,
        at: LogPosition,
        digest: ModuleDigest,
        change: &ModuleChange,
    ) -> ApplyResult {
        match change {
            ModuleChange::Add { size, offset, part } => self.add_part(at, digest, (*size, *offset), part)?,
            ModuleChange::Complete { begun } => {
                let module = self.module_mut(digest, *begun)?;
                if module.stored() != module.size {
                    return Err(stale("parts of the module are missing"));
                }
                module.is_whole = true;
                module.since = at.time;
            }
            ModuleChange::Hold => match self.modules.get_mut(&digest) {
                Some(module) => Arc::make_mut(module).since = at.time,
                None => return Err(stale("the module has been removed")),
            },
            ModuleChange::Discard { begun } => {
                let module = self.module_mut(digest, *begun)?;
                if module.is_whole || module.stored() != module.size {
                    return Err(stale("the module is not known to be damaged"));
                }
                self.modules.remove(&digest);
            }
            ModuleChange::Forget { begun } => {
                if !is_past_retention(self.module_mut(digest, *begun)?, at.time) {
                    return Err(stale("the module was requested recently"));
                }
                if self.referenced_modules().contains(&digest) {
                    return Err(stale("an app uses the module"));
                }
                self.modules.remove(&digest);
            }
        }
        Ok(Reply::Done)
    }

    fn add_part(
        &mut self,
        at: LogPosition,
        digest: ModuleDigest,
        (size, offset): (u64, u64),
        part: &ModulePart,
    ) -> Result<(), Rejection> {
        let max_part_size = size.min(MODULE_PART_BYTES_MAX as u64);
        if part.size == 0 || part.size > max_part_size || size > MODULE_BYTES_MAX as u64 {
            return Err(stale("a part of a module is empty or too large"));
        }
        // A client that declared the wrong size must not prevent others from uploading the module.
        let is_started = |module: &Arc<Module>| module.is_whole || module.size == size;
        if offset == 0 && !self.modules.get(&digest).is_some_and(is_started) {
            self.begin_module(at, digest, size)?;
        }
        let module =
            self.modules.get_mut(&digest).ok_or_else(|| stale("the upload of the module has not begun"))?;
        let stored = module.stored();
        if module.size != size {
            return Err(stale("the size of the module does not match"));
        }
        if offset > stored || offset == stored && stored + part.size > size {
            return Err(stale("the part lies beyond the end of the module"));
        }
        let module = Arc::make_mut(module);
        module.since = at.time;
        if offset == stored {
            module.parts.push_back(Arc::new(part.clone()));
        }
        Ok(())
    }

    fn begin_module(&mut self, at: LogPosition, digest: ModuleDigest, size: u64) -> Result<(), Rejection> {
        let others = self.modules.iter().filter(|(other, _)| **other != digest);
        let others: u64 = others.map(|(_, module)| module.size).sum();
        if others + size > MODULES_BYTES_MAX {
            return Err(Rejection::NoRoomForModule { max: MODULES_BYTES_MAX });
        }
        let module = Module { size, parts: Vector::new(), is_whole: false, begun: at.index, since: at.time };
        self.modules.insert(digest, Arc::new(module));
        Ok(())
    }

    /// Marks a WebAssembly module as present in a dry run, because it will be uploaded before the planned change is
    /// applied.
    pub fn expect_module(&mut self, digest: ModuleDigest, size: u64) -> Result<(), Rejection> {
        let at = LogPosition { index: self.index, time: self.time, wall_time: self.wall_time(self.time) };
        if !self.modules.contains_key(&digest) {
            self.begin_module(at, digest, size)?;
        }
        if let Some(module) = self.modules.get_mut(&digest) {
            Arc::make_mut(module).is_whole = true;
        }
        Ok(())
    }

    fn module_mut(&mut self, digest: ModuleDigest, begun: u64) -> Result<&mut Module, Rejection> {
        let module = self.modules.get_mut(&digest).filter(|module| module.begun == begun);
        module.map(Arc::make_mut).ok_or_else(|| stale("the module has been removed"))
    }

    /// Checks that the cluster stores all WebAssembly modules that an app spec references.
    pub(super) fn check_modules(&self, spec: &AppSpec) -> Result<(), Rejection> {
        let is_missing =
            |digest: &ModuleDigest| !self.modules.get(digest).is_some_and(|found| found.is_whole);
        match spec.filter.iter().filter_map(flotilla_spec::Filter::module).find(is_missing) {
            Some(module) => Err(Rejection::NoModule { app: spec.name.clone(), module }),
            None => Ok(()),
        }
    }

    /// The WebAssembly modules that are referenced by any app version that is still in a version history or still on a
    /// node.
    pub fn referenced_modules(&self) -> BTreeSet<ModuleDigest> {
        let on_nodes = self.generations.values().map(|generation| &generation.spec);
        // History entries that were restored from a backup have no generation.
        let past = self.apps.values().flat_map(|app| &app.history);
        let past = past.filter(|entry| entry.generation == GenerationId(0)).map(|entry| &entry.spec);
        on_nodes.chain(past).flat_map(|spec| &spec.filter).filter_map(flotilla_spec::Filter::module).collect()
    }
}

fn is_past_retention(module: &Module, now: Timestamp) -> bool {
    now.since(module.since) >= MODULE_KEPT_FOR
}
