//! The node's last known good state, kept outside the store. It is read before the store is opened, and is the fallback
//! when the store cannot be opened.
//!
//! ```text
//! served.a served.b:  "flotserv" | format u8 | sequence u64 | length u64 | body | SHA-256 of the preceding bytes
//! ```
//! The two files are overwritten in place alternately, so the one that is not being written is intact. They are
//! preallocated, so updates still succeed on a full disk. WebAssembly modules, and
//! large numbers of certificates and domains, are stored in separate files.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use prost::Message;
use sha2::{Digest as _, Sha256};

use self::{
    journal::{Journal, Position},
    modules::ModuleFiles,
};
use super::{
    record::{Identity, NodeRecord},
    sync_dir,
};
use crate::{Fleet, codec};

mod journal;
mod modules;

const NAMES: [&str; 2] = ["served.a", "served.b"];
const MAGIC: &[u8; 8] = b"flotserv";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 8 + 1 + 8 + 8;
const DIGEST_BYTES: usize = 32;
/// Minimum size to which a last known good state file is preallocated, in bytes.
const RESERVED_BYTES_MIN: usize = 64 << 10;

/// The cluster state that this node last served, from which it can serve traffic without its Raft store.
#[derive(Clone, Debug, PartialEq)]
pub struct LastKnownGood {
    pub identity: Identity,
    /// The part of the replicated state that this node needs, as returned by [`Fleet::node_view`].
    pub fleet: Arc<Fleet>,
}

/// The only writer of the files that store the cluster state that this node last served (its last known good state).
#[derive(Debug)]
pub struct LastKnownGoodFile {
    paths: [PathBuf; 2],
    sequence: u64,
    /// The index, in `paths`, of the file to write next. The node saves its last known good cluster state to two files
    /// alternately.
    next_slot: usize,
    modules: ModuleFiles,
    journal: Journal,
}

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(message, optional, tag = "1")]
    node: Option<NodeRecord>,
    #[prost(bytes = "vec", tag = "2")]
    fleet: Vec<u8>,
    #[prost(message, optional, tag = "3")]
    journal: Option<Position>,
}

impl LastKnownGoodFile {
    /// Loads from `dir` the newest valid copy of the cluster state that this node last served (its last known good
    /// state). Writes nothing and never fails: an unreadable file is treated as missing.
    pub fn open(dir: &Path) -> (Self, Option<LastKnownGood>) {
        let paths = NAMES.map(|name| dir.join(name));
        let mut newest: Option<(u64, usize, LastKnownGood, Option<Position>)> = None;
        let (mut modules, mut journal) = (ModuleFiles::new(dir), Journal::new(dir));
        for (slot, path) in paths.iter().enumerate() {
            match read(path) {
                Ok(Some((sequence, state, position))) => {
                    journal.set_referenced(slot, position);
                    modules.set_referenced(slot, &state.fleet);
                    if newest.as_ref().is_none_or(|(newest_sequence, ..)| *newest_sequence < sequence) {
                        newest = Some((sequence, slot, state, position));
                    }
                }
                Ok(None) => {}
                Err(err) if err.kind() == io::ErrorKind::NotFound => {}
                Err(err) => {
                    tracing::warn!(path = %path.display(), error = %err, "failed to read last known good state")
                }
            }
        }
        match newest {
            Some((sequence, slot, mut state, position)) => {
                position.into_iter().for_each(|it| journal.load(it, Arc::make_mut(&mut state.fleet)));
                modules.load(Arc::make_mut(&mut state.fleet));
                (Self { paths, sequence, next_slot: 1 - slot, modules, journal }, Some(state))
            }
            None => (Self { paths, sequence: 0, next_slot: 0, modules, journal }, None),
        }
    }

    /// Empties the files in `dir`, so that a start serves nothing before the store is checked.
    pub fn clear(dir: &Path) -> io::Result<()> {
        NAMES.iter().try_for_each(|name| File::create(dir.join(name))?.sync_data())
    }

    /// Saves the cluster state that this node serves (its last known good state). Overwrites the older of the two files
    /// that store it, and syncs that file before returning.
    pub fn write(&mut self, state: &LastKnownGood) -> io::Result<()> {
        let sequence = self.sequence + 1;
        let mut fleet = self.modules.store(&state.fleet)?;
        let position = self.journal.store(&mut fleet, sequence)?;
        let bytes = encode(sequence, &state.identity, &fleet, position);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&self.paths[self.next_slot])?;
        let size = file.metadata()?.len();
        if size < bytes.len() as u64 {
            // Write zeros instead of extending a sparse file, so that the disk blocks are really allocated.
            let reserved = (2 * bytes.len()).next_power_of_two().max(RESERVED_BYTES_MIN);
            file.write_all_at(&vec![0; reserved], 0)?;
        }
        file.write_all_at(&bytes, 0)?;
        file.sync_data()?;
        if size == 0 {
            // The file is new, and so is its directory entry.
            self.paths[self.next_slot].parent().map_or(Ok(()), sync_dir)?;
        }
        self.sequence = sequence;
        self.modules.set_referenced(self.next_slot, &state.fleet);
        self.modules.remove_unreferenced();
        self.journal.set_referenced(self.next_slot, position);
        self.journal.remove_unreferenced();
        self.next_slot = 1 - self.next_slot;
        Ok(())
    }
}

fn encode(sequence: u64, identity: &Identity, fleet: &Fleet, journal: Option<Position>) -> Vec<u8> {
    let record = Record { node: Some(NodeRecord::new(identity)), fleet: codec::encode_fleet(fleet), journal };
    let mut bytes = Vec::with_capacity(HEADER_BYTES + record.encoded_len() + DIGEST_BYTES);
    bytes.extend(MAGIC);
    bytes.push(FORMAT);
    bytes.extend(sequence.to_be_bytes());
    bytes.extend((record.encoded_len() as u64).to_be_bytes());
    record.encode(&mut bytes).expect("encoding into a Vec cannot fail");
    let digest = Sha256::digest(&bytes);
    bytes.extend(digest);
    bytes
}

/// Reads the sequence number and contents of a last known good state file. Returns `None` if the file is incomplete,
/// corrupt or in an unknown format.
fn read(path: &Path) -> io::Result<Option<(u64, LastKnownGood, Option<Position>)>> {
    let mut bytes = Vec::new();
    File::open(path)?.read_to_end(&mut bytes)?;
    Ok(decode(&bytes))
}

fn decode(bytes: &[u8]) -> Option<(u64, LastKnownGood, Option<Position>)> {
    let header = bytes.get(..HEADER_BYTES)?;
    if &header[..8] != MAGIC || header[8] != FORMAT {
        return None;
    }
    let read_u64 = |from: usize| Some(u64::from_be_bytes(header[from..from + 8].try_into().ok()?));
    let end = HEADER_BYTES.checked_add(usize::try_from(read_u64(17)?).ok()?)?;
    let digest = bytes.get(end..end.checked_add(DIGEST_BYTES)?)?;
    if Sha256::digest(&bytes[..end]).as_slice() != digest {
        return None;
    }
    let record = Record::decode(&bytes[HEADER_BYTES..end]).ok()?;
    let fleet = codec::decode_fleet(&record.fleet).ok()?;
    Some((
        read_u64(9)?,
        LastKnownGood { identity: record.node?.identity(), fleet: Arc::new(fleet) },
        record.journal,
    ))
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{AppName, ModuleDigest};

    use super::*;
    use crate::{
        Blob, ClusterId, Domain, DomainCertificate, IssuerChain, Module, ModulePart, NodeId, Timestamp,
    };

    fn state_at(index: u64) -> LastKnownGood {
        let identity = Identity {
            cluster: ClusterId("c".to_owned()),
            cluster_name: "fra".to_owned(),
            node: NodeId(3),
            node_name: "n3".to_owned(),
        };
        let mut fleet = Fleet { index, ..Fleet::default() };
        fleet.cluster.id = identity.cluster.clone();
        LastKnownGood { identity, fleet: Arc::new(fleet) }
    }

    #[test]
    fn the_newest_intact_file_is_read_even_if_the_other_is_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let read = || LastKnownGoodFile::open(dir.path()).1.map(|state| state.fleet.index);
        assert_eq!(read(), None);
        let (mut file, _) = LastKnownGoodFile::open(dir.path());
        for index in 1..=3 {
            file.write(&state_at(index)).unwrap();
            assert_eq!(read(), Some(index));
        }
        // The third record is in `a`. If that file is corrupted in any way, the second record is used.
        let path = dir.path().join("served.a");
        let intact = std::fs::read(&path).unwrap();
        let length = encode(3, &state_at(3).identity, &state_at(3).fleet, None).len();
        for offset in 0..length {
            let mut damaged = intact.clone();
            damaged[offset] ^= 1;
            std::fs::write(&path, damaged).unwrap();
            assert_eq!(read(), Some(2), "byte {offset}");
            std::fs::write(&path, &intact[..offset]).unwrap();
            assert_eq!(read(), Some(2), "truncated at {offset}");
        }
        // The next write overwrites the corrupt file.
        let (mut file, _) = LastKnownGoodFile::open(dir.path());
        file.write(&state_at(9)).unwrap();
        assert_eq!(read(), Some(9));
        assert_eq!(LastKnownGoodFile::open(dir.path()).1, Some(state_at(9)));
    }

    fn with_domain(mut state: LastKnownGood, number: usize, leaf: String) -> LastKnownGood {
        let certificate = DomainCertificate {
            leaf,
            issuer: IssuerChain { directory: None, pem: "i".repeat(2_000) }.into(),
            key: Blob(vec![7; 200]),
            not_before: Timestamp(1),
            not_after: Timestamp(2),
            renewal: None,
            since: Timestamp(1),
            early_renewals: 0,
        };
        let domain = Domain::new(AppName::parse("web").unwrap(), Timestamp(1));
        let domain = Domain { certificate: Some(certificate), ..domain };
        Arc::make_mut(&mut state.fleet).domains.insert(&format!("{number}.test"), domain);
        state
    }

    fn journals(dir: &Path) -> Vec<(PathBuf, u64)> {
        let entries = std::fs::read_dir(dir.join("served.records")).unwrap().flatten();
        entries.map(|entry| (entry.path(), entry.metadata().unwrap().len())).collect()
    }

    #[test]
    fn a_certificate_costs_about_its_own_size_also_after_a_restart_and_the_journal_stays_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let size = || journals(dir.path()).iter().map(|(_, size)| size).sum::<u64>();
        let state =
            (0..3_000).fold(state_at(1), |state, number| with_domain(state, number, "a".repeat(1_000)));
        LastKnownGoodFile::open(dir.path()).0.write(&state).unwrap();
        let first = size();
        let (mut file, read) = LastKnownGoodFile::open(dir.path());
        assert!(read == Some(state));
        let mut state = with_domain(read.unwrap(), 7, "b".repeat(1_000));
        file.write(&state).unwrap();
        assert!((1_200..4_000).contains(&(size() - first)), "{} bytes", size() - first);
        for round in 0..40 {
            state = with_domain(state, 7, format!("{round:0>2}").repeat(500_000));
            file.write(&state).unwrap();
            assert!(size() < 6 * first, "{} of {first} bytes", size());
        }
        Arc::make_mut(&mut state.fleet).domains.remove("8.test");
        file.write(&state).unwrap();
        assert!(LastKnownGoodFile::open(dir.path()).1 == Some(state));
    }

    #[test]
    fn a_damaged_journal_loses_only_its_rest_and_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = LastKnownGoodFile::open(dir.path());
        let one = with_domain(state_at(1), 1, "a".to_owned());
        let two = with_domain(one.clone(), 2, "b".to_owned());
        file.write(&one).unwrap();
        let (path, end_of_one) = journals(dir.path()).remove(0);
        file.write(&two).unwrap();
        let intact = std::fs::read(&path).unwrap();
        let read = || LastKnownGoodFile::open(dir.path()).1.unwrap();
        // An append whose state file was never written.
        std::fs::write(&path, [&intact[..], b"rest"].concat()).unwrap();
        assert_eq!(read(), two);
        for offset in usize::try_from(end_of_one).unwrap()..intact.len() {
            let mut damaged = intact.clone();
            damaged[offset] ^= 1;
            for bytes in [&damaged, &intact[..offset]] {
                std::fs::write(&path, bytes).unwrap();
                assert!(read() == one, "byte {offset}");
            }
        }
        // The running process notices the truncation too.
        file.write(&two).unwrap();
        assert_eq!(read(), two);
    }

    #[test]
    fn module_files_are_kept_while_either_record_references_them() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = LastKnownGoodFile::open(dir.path());
        let with = |index: u64, codes: &[&'static str]| {
            let mut state = state_at(index);
            for code in codes {
                let part = ModulePart { size: 4, packed: code.as_bytes().into() };
                let module = Module {
                    size: 4,
                    parts: [Arc::new(part)].into_iter().collect(),
                    is_whole: true,
                    begun: 1,
                    since: Timestamp(index),
                };
                let digest = ModuleDigest::of(code.as_bytes());
                Arc::make_mut(&mut state.fleet).modules.insert(digest, Arc::new(module));
            }
            state
        };
        let files = || std::fs::read_dir(dir.path().join("served.modules")).unwrap().count();
        file.write(&with(1, &["same", "gone"])).unwrap();
        assert_eq!(LastKnownGoodFile::open(dir.path()).1, Some(with(1, &["same", "gone"])));
        file.write(&with(2, &["same"])).unwrap();
        assert_eq!(files(), 2, "the previous record references both");
        let (mut file, last) = LastKnownGoodFile::open(dir.path());
        assert_eq!(last, Some(with(2, &["same"])));
        file.write(&with(3, &["same", "more"])).unwrap();
        assert_eq!(files(), 2);
        // Only the corrupt module is dropped.
        let same = ModuleDigest::of(b"same").to_string().replace(':', "-");
        std::fs::write(dir.path().join("served.modules").join(same), "damaged").unwrap();
        assert_eq!(LastKnownGoodFile::open(dir.path()).1, Some(with(3, &["more"])));
        // The damaged file is replaced as soon as the module is available again.
        let (mut file, _) = LastKnownGoodFile::open(dir.path());
        file.write(&with(3, &["same", "more"])).unwrap();
        assert_eq!(LastKnownGoodFile::open(dir.path()).1, Some(with(3, &["same", "more"])));
        for index in 4..6 {
            file.write(&with(index, &[])).unwrap();
        }
        assert_eq!(files(), 0);
    }
}
