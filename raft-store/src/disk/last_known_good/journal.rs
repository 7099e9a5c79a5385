//! The certificates and domains of the last known good state, if there are many. A change is appended, and the file is
//! replaced when it has doubled, so that one change costs about its own size.
//!
//! ```text
//! served.records/ID:  (length u32 | CRC-32 u32 | encoded changes)*
//! ```
//! Each state file names its journal and how much of that it includes, so an interrupted append does no harm.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use prost::Message;

use super::super::sync_dir;
use crate::{Fleet, codec::records::Records};

/// Up to this many certificates stay in the state file, which saves a second sync.
const INLINE_CERTIFICATES_MAX: usize = 256;
/// A small journal may grow by this much beyond twice its first size.
const SLACK_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct Journal {
    dir: PathBuf,
    /// The end of the newest journal, and its content up to there.
    written: Option<(Position, Records)>,
    /// The journal of each state file.
    referenced: [Option<u64>; 2],
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Position {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    length: u64,
    /// The length at which the file was created.
    #[prost(uint64, tag = "3")]
    first_length: u64,
}

impl Journal {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.join("served.records"), written: None, referenced: [None; 2] }
    }

    pub(super) fn set_referenced(&mut self, slot: usize, position: Option<Position>) {
        self.referenced[slot] = position.map(|position| position.id);
    }

    /// Of a damaged journal, the part before the damage is used, and the next write replaces it.
    pub(super) fn load(&mut self, position: Position, fleet: &mut Fleet) {
        let mut records = Records::default();
        match self.read(position, &mut records) {
            Ok(()) => self.written = Some((position, records.clone())),
            Err(error) => {
                tracing::warn!(%error, "failed to read the last known good certificates and domains")
            }
        }
        (fleet.certificates, fleet.domains) = (records.certificates, records.domains);
        fleet.read_marks();
    }

    /// Moves the records out of `fleet` and syncs them. `unused_id` names a new file, if one is needed.
    pub(super) fn store(&mut self, fleet: &mut Fleet, unused_id: u64) -> io::Result<Option<Position>> {
        if fleet.domains.is_empty() && fleet.certificates.len() <= INLINE_CERTIFICATES_MAX {
            self.written = None;
            return Ok(None);
        }
        fleet.write_marks();
        let records = Records {
            certificates: std::mem::take(&mut fleet.certificates),
            domains: std::mem::take(&mut fleet.domains),
        };
        let appendable = self.written.as_ref().and_then(|(end, before)| {
            let file = File::options().write(true).open(self.path(end.id)).ok()?;
            let is_whole = file.metadata().ok()?.len() >= end.length;
            (is_whole && end.length < 2 * end.first_length + SLACK_BYTES).then_some((file, *end, before))
        });
        let position = match appendable {
            Some((file, end, before)) => {
                Position { length: append(&file, end.length, &records, before)?, ..end }
            }
            None => self.create(unused_id, &records)?,
        };
        self.written = Some((position, records));
        Ok(Some(position))
    }

    pub(super) fn remove_unreferenced(&self) {
        let is_referenced = |path: &Path| self.referenced.iter().flatten().any(|id| self.path(*id) == path);
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if !is_referenced(&entry.path())
                && let Err(error) = fs::remove_file(entry.path())
            {
                tracing::debug!(path = %entry.path().display(), %error, "failed to remove an unused journal");
            }
        }
    }

    fn create(&self, id: u64, records: &Records) -> io::Result<Position> {
        fs::create_dir_all(&self.dir)?;
        // A partial file would keep a full disk full.
        let length = append(&File::create(self.path(id))?, 0, records, &Records::default())
            .inspect_err(|_| self.remove_unreferenced())?;
        sync_dir(&self.dir)?;
        self.dir.parent().map_or(Ok(()), sync_dir)?;
        Ok(Position { id, length, first_length: length })
    }

    fn read(&self, position: Position, records: &mut Records) -> io::Result<()> {
        let mut file = BufReader::new(File::open(self.path(position.id))?).take(position.length);
        let mut part = Vec::new();
        while file.limit() > 0 {
            let mut head = [[0; 4]; 2];
            file.read_exact(head.as_flattened_mut())?;
            let [length, checksum] = head.map(u32::from_be_bytes);
            part.clear();
            file.by_ref().take(length.into()).read_to_end(&mut part)?;
            if part.len() != length as usize || crc32fast::hash(&part) != checksum {
                return Err(io::Error::other("the journal is damaged"));
            }
            records.apply_part(&part).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.join(id.to_string())
    }
}

/// Returns the new end.
fn append(file: &File, start: u64, records: &Records, before: &Records) -> io::Result<u64> {
    let mut end = start;
    for part in records.encode_changes(before) {
        let head = [u32::try_from(part.len()).map_err(io::Error::other)?, crc32fast::hash(&part)];
        let frame = [head.map(u32::to_be_bytes).as_flattened(), &part].concat();
        file.write_all_at(&frame, end)?;
        end += frame.len() as u64;
    }
    if end > start {
        file.sync_data()?;
    }
    Ok(end)
}
