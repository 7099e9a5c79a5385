//! The WebAssembly modules of the last known good state. Each has its own file, because modules are large and the rest
//! of the state changes often.
//!
//! ```text
//! served.modules/DIGEST:  encoded module parts | SHA-256 of the preceding bytes
//! ```

use std::{
    collections::BTreeSet,
    fs, io,
    io::Write as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_spec::ModuleDigest;
use imbl::Vector;
use sha2::{Digest as _, Sha256};

use super::super::sync_dir;
use crate::{Fleet, codec};

const DIGEST_BYTES: usize = 32;

#[derive(Debug)]
pub(super) struct ModuleFiles {
    dir: PathBuf,
    /// The WebAssembly modules referenced by each of the two files that store the last known good cluster state. A
    /// module's file is kept while either state file references it.
    referenced: [BTreeSet<ModuleDigest>; 2],
}

impl ModuleFiles {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.join("served.modules"), referenced: Default::default() }
    }

    /// Records which WebAssembly modules a saved cluster state refers to, so that their files are kept. The node saves
    /// its last known good cluster state alternately to two files, and `slot` is the index of the file that holds
    /// `fleet`.
    pub(super) fn set_referenced(&mut self, slot: usize, fleet: &Fleet) {
        self.referenced[slot] = fleet.modules.keys().copied().collect();
    }

    /// Loads the code of each WebAssembly module into the cluster state, and drops those whose file is missing or corrupt.
    pub(super) fn load(&mut self, fleet: &mut Fleet) {
        let modules = std::mem::take(&mut fleet.modules);
        for (digest, mut module) in modules {
            match self.read(digest) {
                Ok(parts) => {
                    Arc::make_mut(&mut module).parts = parts;
                    fleet.modules.insert(digest, module);
                }
                Err(error) => {
                    tracing::warn!(module = %digest, %error, "failed to read cached WebAssembly module");
                    // The file is rewritten by the next record that references the module.
                    for referenced in &mut self.referenced {
                        referenced.remove(&digest);
                    }
                }
            }
        }
    }

    /// Writes and syncs the WebAssembly modules that are not on disk yet, and returns a copy of the cluster state
    /// without module code.
    pub(super) fn store(&self, fleet: &Fleet) -> io::Result<Fleet> {
        let mut without_code = fleet.clone();
        if fleet.modules.is_empty() {
            return Ok(without_code);
        }
        fs::create_dir_all(&self.dir)?;
        let mut wrote_file = false;
        for (digest, module) in &fleet.modules {
            let is_known = self.referenced.iter().any(|referenced| referenced.contains(digest));
            let path = self.path(*digest);
            if !is_known || !path.exists() {
                write(&path, &codec::encode_module_parts(&module.parts))?;
                wrote_file = true;
            }
            if let Some(module) = without_code.modules.get_mut(digest) {
                Arc::make_mut(module).parts = Vector::new();
            }
        }
        if wrote_file {
            sync_dir(&self.dir)?;
            // The directory itself may be new.
            self.dir.parent().map_or(Ok(()), sync_dir)?;
        }
        Ok(without_code)
    }

    /// Deletes the WebAssembly module files that neither of the two last known good state files references.
    pub(super) fn remove_unreferenced(&self) {
        let Ok(entries) = fs::read_dir(&self.dir) else { return };
        let referenced: BTreeSet<PathBuf> =
            self.referenced.iter().flatten().map(|digest| self.path(*digest)).collect();
        for path in
            entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| !referenced.contains(path))
        {
            if let Err(error) = fs::remove_file(&path) {
                tracing::debug!(path = %path.display(), %error, "failed to remove unused module file");
            }
        }
    }

    fn read(&self, digest: ModuleDigest) -> io::Result<Vector<Arc<crate::ModulePart>>> {
        let bytes = fs::read(self.path(digest))?;
        let damaged = || io::Error::other("the file is damaged");
        let (parts, checksum) =
            bytes.len().checked_sub(DIGEST_BYTES).map(|length| bytes.split_at(length)).ok_or_else(damaged)?;
        if Sha256::digest(parts).as_slice() != checksum {
            return Err(damaged());
        }
        codec::decode_module_parts(parts).map_err(io::Error::other)
    }

    fn path(&self, digest: ModuleDigest) -> PathBuf {
        self.dir.join(digest.to_string().replace(':', "-"))
    }
}

fn write(path: &Path, parts: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = fs::File::create(&temporary)?;
    file.write_all(parts)?;
    file.write_all(&Sha256::digest(parts))?;
    file.sync_all()?;
    fs::rename(temporary, path)
}
