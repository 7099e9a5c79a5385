//! An open copy of a bundle. Each file is verified before its first use, so that opening a large one is quick.

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use flotilla_spec::BundleId;
use sha2::{Digest as _, Sha256};

use crate::{
    damaged,
    index::{Entry, HEADER_BYTES, Index},
    residency::Residency,
};

/// The extension of a copy that needs to be replaced. Until then, it serves its intact files.
pub(crate) const DAMAGED: &str = "damaged";
const CHUNK_BYTES: u64 = 256 << 10;

pub struct Bundle {
    pub index: Index,
    pub file: File,
    pub(crate) stamp: Stamp,
    /// Where an intact copy belongs.
    path: PathBuf,
    verified: Box<[AtomicBool]>,
    residency: Option<Residency>,
}

/// Changes when a file is replaced or written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp(u64, u64, i64, i64);

impl Stamp {
    pub(crate) fn of(metadata: &Metadata) -> Stamp {
        Stamp(metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec())
    }
}

impl Bundle {
    /// `intact` is the stamp of a copy that has been verified as a whole.
    pub(crate) fn new(id: BundleId, file: File, path: &Path, intact: Option<Stamp>) -> io::Result<Bundle> {
        let stamp = Stamp::of(&file.metadata()?);
        let read = |length| {
            let mut bytes = vec![0; length];
            file.read_exact_at(&mut bytes, 0).map(|()| bytes)
        };
        let index = read(HEADER_BYTES).and_then(|header| Index::parse(read(Index::length(&header)?)?, id));
        let index = index.map_err(|error| set_aside(path, stamp, error))?;
        if stamp.1 != id.size {
            set_aside(path, stamp, damaged("it has another length"));
        }
        let verified = (0..index.files()).map(|_| AtomicBool::new(intact == Some(stamp))).collect();
        let residency = Residency::of(&file, id.size);
        Ok(Bundle { index, file, stamp, path: path.to_owned(), verified, residency })
    }

    /// Whether these bytes, at most [`WINDOW_BYTES`](crate::WINDOW_BYTES), can be read without waiting for the disk.
    pub fn is_cached(&self, offset: u64, length: usize) -> bool {
        let mapped = self.residency.as_ref().zip(usize::try_from(offset).ok());
        mapped.is_some_and(|(residency, start)| residency.is_cached(start..start + length))
    }

    pub fn is_verified(&self, entry: &Entry) -> bool {
        self.verified[entry.number].load(Relaxed)
    }

    /// Reads the file, unless it has been verified.
    pub fn verify(&self, entry: &Entry) -> io::Result<()> {
        if self.is_verified(entry) { Ok(()) } else { self.verify_again(entry) }
    }

    /// Fills `buffer` with verified bytes of the bundle. The files that begin in it are verified again, because only the
    /// reader would notice newer damage, and could not have this copy replaced.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut entries = self.index.overlapping(offset..offset + buffer.len() as u64);
        entries.try_for_each(|entry| {
            if entry.range.start < offset { self.verify(&entry) } else { self.verify_again(&entry) }
        })?;
        self.file.read_exact_at(buffer, offset)?;
        let index = usize::try_from(offset).ok().and_then(|start| self.index.as_bytes().get(start..));
        if index.unwrap_or_default().iter().zip(&*buffer).any(|(intact, read)| intact != read) {
            return Err(set_aside(&self.path, self.stamp, damaged("its index has changed")));
        }
        Ok(())
    }

    /// Reads all files, whether or not they have been verified.
    pub(crate) fn scrub(&self) -> io::Result<()> {
        (0..self.index.files()).try_for_each(|number| self.verify_again(&self.index.entry(number)))
    }

    fn verify_again(&self, entry: &Entry) -> io::Result<()> {
        let (mut hasher, mut buffer, mut offset) = (Sha256::new(), Vec::new(), entry.range.start);
        let mut read_all = || {
            while offset < entry.range.end {
                buffer.resize(
                    usize::try_from(CHUNK_BYTES.min(entry.range.end - offset)).unwrap_or_default(),
                    0,
                );
                self.file.read_exact_at(&mut buffer, offset)?;
                hasher.update(&buffer);
                offset += buffer.len() as u64;
            }
            Ok(())
        };
        let result = read_all().and_then(|()| self.index.check(entry, hasher));
        self.verified[entry.number].store(result.is_ok(), Relaxed);
        result.map_err(|error| set_aside(&self.path, self.stamp, error))
    }
}

/// Marks the copy as damaged, unless it has been replaced already.
fn set_aside(path: &Path, stamp: Stamp, error: io::Error) -> io::Error {
    if fs::metadata(path).is_ok_and(|now| Stamp::of(&now) == stamp) {
        // On a disk that refuses this, each use reports the damage again.
        drop(fs::rename(path, path.with_extension(DAMAGED)));
    }
    damaged(format!("the node's copy is damaged: {error}"))
}
