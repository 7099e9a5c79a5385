//! The index at the start of a bundle. Pure.
//!
//! ```text
//! "flotbnd1" | files u32 | length of the paths u32 | a record for each file | the paths | the contents
//! record: end of its path u32 | end of its content u64 | SHA-256 of its content
//! ```
//! Files are sorted by path, and integers are big-endian. A bundle's digest is that of its index, which covers the contents.

use std::{io, ops::Range};

use flotilla_spec::BundleId;
use sha2::{Digest as _, Sha256};

use crate::{FILES_MAX, damaged};

const MAGIC: &[u8; 8] = b"flotbnd1";
pub(crate) const HEADER_BYTES: usize = 16;
const RECORD_BYTES: usize = 44;
pub(crate) const PATHS_BYTES_MAX: usize = 48 << 20;

pub struct Index {
    bytes: Vec<u8>,
    files: usize,
}

/// A file in a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub(crate) number: usize,
    /// From the start of the bundle.
    pub range: Range<u64>,
    pub digest: [u8; 32],
}

impl Index {
    /// Each file is a path, a length and a digest. They are sorted, and within the limits.
    pub(crate) fn build(files: &[(&[u8], u64, [u8; 32])]) -> Index {
        let small = |number: usize| u32::try_from(number).expect("it is within the limits").to_be_bytes();
        let (mut records, mut paths, mut content_end) = (Vec::new(), Vec::new(), 0);
        for (path, length, digest) in files {
            paths.extend_from_slice(path);
            content_end += length;
            records.extend([&small(paths.len())[..], &content_end.to_be_bytes(), digest].concat());
        }
        let bytes = [&MAGIC[..], &small(files.len()), &small(paths.len()), &records, &paths].concat();
        Index { bytes, files: files.len() }
    }

    /// Returns the length of the index that begins with `header`.
    pub(crate) fn length(header: &[u8]) -> io::Result<usize> {
        let (files, paths) = (number(&header[8..12]), number(&header[12..HEADER_BYTES]));
        match header.starts_with(MAGIC) && files <= FILES_MAX && paths <= PATHS_BYTES_MAX {
            true => Ok(HEADER_BYTES + files * RECORD_BYTES + paths),
            false => Err(damaged("it does not begin like a bundle")),
        }
    }

    /// `bytes` has the [length](Self::length) that its header states.
    pub(crate) fn parse(bytes: Vec<u8>, id: BundleId) -> io::Result<Index> {
        let index = Index { files: number(&bytes[8..12]), bytes };
        // Whoever uploads a bundle chooses its digest, so that proves no order.
        let (ends, paths) = (|| (0..=index.files).map(|count| index.ends(count)), index.paths().len());
        let is_valid = ends().is_sorted_by(|one, next| one.0 < next.0 && one.1 <= next.1)
            && ends().all(|(path, content)| path <= paths && content <= BundleId::BYTES_MAX)
            && (0..index.files).map(|number| index.path(number)).is_sorted_by(|one, next| one < next);
        if is_valid && index.id() == id {
            Ok(index)
        } else {
            Err(damaged("its index does not match its digest"))
        }
    }

    pub(crate) fn id(&self) -> BundleId {
        BundleId { digest: Sha256::digest(&self.bytes).into(), size: self.offset(self.files) }
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn files(&self) -> usize {
        self.files
    }

    /// `path` has no leading slash.
    pub fn find(&self, path: &[u8]) -> Option<Entry> {
        let number = self.first_where(|number| self.path(number) >= path);
        (number < self.files && self.path(number) == path).then(|| self.entry(number))
    }

    /// Returns the rest of each path that begins with `prefix`, in order.
    pub fn below<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let first = self.first_where(|number| self.path(number) >= prefix);
        (first..self.files).map_while(move |number| self.path(number).strip_prefix(prefix))
    }

    /// Returns the files that have bytes in this part of the bundle, and the empty ones between them.
    pub(crate) fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = Entry> {
        let first = self.first_where(|number| self.offset(number + 1) > range.start);
        (first..self.files).map(|number| self.entry(number)).take_while(move |it| it.range.start < range.end)
    }

    pub(crate) fn entry(&self, number: usize) -> Entry {
        let digest = self.record(number)[12..].try_into().expect("a record ends with 32 bytes");
        Entry { number, range: self.offset(number)..self.offset(number + 1), digest }
    }

    /// Fails unless `hasher` has had the content of `entry`.
    pub(crate) fn check(&self, entry: &Entry, hasher: Sha256) -> io::Result<()> {
        if hasher.finalize()[..] == entry.digest {
            return Ok(());
        }
        let path = String::from_utf8_lossy(self.path(entry.number));
        Err(damaged(format!("the file {path:?} does not match its digest")))
    }

    fn first_where(&self, is_at_or_after: impl Fn(usize) -> bool) -> usize {
        let (mut low, mut high) = (0, self.files);
        while low < high {
            let middle = low.midpoint(high);
            if is_at_or_after(middle) { high = middle } else { low = middle + 1 }
        }
        low
    }

    fn path(&self, number: usize) -> &[u8] {
        &self.paths()[self.ends(number).0..self.ends(number + 1).0]
    }

    fn offset(&self, number: usize) -> u64 {
        self.bytes.len() as u64 + self.ends(number).1
    }

    /// Returns the total lengths of the paths and of the contents of the first `count` files.
    fn ends(&self, count: usize) -> (usize, u64) {
        let Some(record) = count.checked_sub(1).map(|last| self.record(last)) else { return (0, 0) };
        (number(&record[..4]), u64::from_be_bytes(record[4..12].try_into().expect("eight bytes")))
    }

    fn record(&self, number: usize) -> &[u8] {
        &self.bytes[HEADER_BYTES + number * RECORD_BYTES..][..RECORD_BYTES]
    }

    fn paths(&self) -> &[u8] {
        &self.bytes[HEADER_BYTES + self.files * RECORD_BYTES..]
    }
}

fn number(bytes: &[u8]) -> usize {
    u32::from_be_bytes(bytes.try_into().expect("four bytes")) as usize
}
