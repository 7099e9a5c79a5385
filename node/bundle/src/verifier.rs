//! Verifies a bundle while it arrives. Pure.

use std::{io, mem::take};

use flotilla_spec::BundleId;
use sha2::{Digest as _, Sha256};

use crate::{
    damaged,
    index::{HEADER_BYTES, Index},
};

pub struct Verifier {
    id: BundleId,
    position: u64,
    stage: Stage,
}

enum Stage {
    Index(Vec<u8>),
    Contents { index: Index, next: usize, hasher: Sha256 },
}

impl Verifier {
    pub fn new(id: BundleId) -> Verifier {
        Verifier { id, position: 0, stage: Stage::Index(Vec::new()) }
    }

    /// Returns how many bytes it has had. If those are all and none has failed, the bundle is intact.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Takes the next bytes. It is of no use after an error.
    pub fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let end = match &self.stage {
                Stage::Index(start) if start.len() < HEADER_BYTES => HEADER_BYTES as u64,
                Stage::Index(start) => Index::length(start)? as u64,
                Stage::Contents { index, next, .. } if *next < index.files() => index.entry(*next).range.end,
                Stage::Contents { .. } if bytes.is_empty() => return Ok(()),
                Stage::Contents { .. } => u64::MAX,
            };
            if end > self.id.size {
                return Err(damaged("it is longer than its name says"));
            }
            let wanted = usize::try_from(end - self.position).unwrap_or(usize::MAX);
            let (part, rest) = bytes.split_at(wanted.min(bytes.len()));
            (self.position, bytes) = (self.position + part.len() as u64, rest);
            match &mut self.stage {
                Stage::Index(start) => start.extend_from_slice(part),
                Stage::Contents { hasher, .. } => hasher.update(part),
            }
            if self.position < end {
                return Ok(());
            }
            self.finish_part()?;
        }
    }

    fn finish_part(&mut self) -> io::Result<()> {
        match &mut self.stage {
            Stage::Index(start) if start.len() < Index::length(start)? => {}
            Stage::Index(whole) => {
                let index = Index::parse(take(whole), self.id)?;
                self.stage = Stage::Contents { index, next: 0, hasher: Sha256::new() };
            }
            Stage::Contents { index, next, hasher } => {
                index.check(&index.entry(*next), take(hasher))?;
                *next += 1;
            }
        }
        Ok(())
    }
}

impl io::Write for Verifier {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
