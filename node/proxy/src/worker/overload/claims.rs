//! Lets the processes of hot restarts see each other's claims on the memory budget. Their resident memory is not enough:
//! an upload reserves its whole size before it arrives.
//!
//! The claims are in a sparse file in memory, indexed by process id, which each process inherits from the previous one.

use std::{
    fs::{self, File},
    os::{fd::IntoRawFd as _, unix::fs::FileExt as _},
    path::PathBuf,
};

const NAME: &str = "flotilla-memory-claims";

pub(super) struct Claims(File);

impl Claims {
    /// Returns `None` if the system has no such files.
    pub(super) fn open() -> Option<Self> {
        let is_claims =
            |path: &PathBuf| fs::read_link(path).is_ok_and(|link| link.to_string_lossy().contains(NAME));
        let inherited =
            fs::read_dir("/proc/self/fd").ok()?.flatten().map(|entry| entry.path()).find(is_claims);
        File::options().read(true).write(true).open(inherited.or_else(create)?).ok().map(Self)
    }

    pub(super) fn set(&self, process: u32, bytes: u64) {
        // The others then count only what is resident.
        drop(self.0.write_all_at(&bytes.to_ne_bytes(), u64::from(process) * 8));
    }

    pub(super) fn get(&self, process: u32) -> u64 {
        let mut bytes = [0; 8];
        self.0.read_exact_at(&mut bytes, u64::from(process) * 8).map_or(0, |()| u64::from_ne_bytes(bytes))
    }
}

/// The descriptor stays open, also across `exec`.
#[cfg(target_os = "linux")]
fn create() -> Option<PathBuf> {
    let file = rustix::fs::memfd_create(NAME, rustix::fs::MemfdFlags::empty()).ok()?;
    Some(format!("/proc/self/fd/{}", file.into_raw_fd()).into())
}

#[cfg(not(target_os = "linux"))]
fn create() -> Option<PathBuf> {
    None
}
