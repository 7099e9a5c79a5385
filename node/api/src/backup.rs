//! The backup file format. A node writes backups; verifying one does not need a node.
//!
//! ```text
//! "flotback" | format u8 | head length u32 | body length u64 | head | body | SHA-256 of all before | bundles
//! ```
//! The head is a [`BackupHead`]. The body is the encoded fleet state, which only nodes decode. Integers are big-endian.
//! The head also lists the [`BackupBundles`], which have digests of their own. The functions here handle the part before them.

use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::v1::{BackupBundles, BackupHead, RestoreRequest};

pub mod age;

const MAGIC: &[u8; 8] = b"flotback";
const FORMAT: u8 = 1;
const LENGTHS_OFFSET: usize = MAGIC.len() + 1;
const HEAD_OFFSET: usize = LENGTHS_OFFSET + 4 + 8;
const DIGEST_BYTES: usize = 32;
/// Maximum size of a backup file. Enough for more than ten thousand apps with ten large versions each.
pub const BYTES_MAX: u64 = 512 << 20;

/// Maximum size of the chunk of a backup file that one message carries, in bytes.
pub const PART_BYTES: usize = 1 << 20;
const TRIAL_KEY: &str = "flotilla-trial";

/// A parsed backup file whose length and checksum were verified.
#[derive(Clone, Debug, PartialEq)]
pub struct Backup {
    pub head: BackupHead,
    /// The encoded cluster state that the backup contains.
    pub body: Vec<u8>,
    /// SHA-256 of the backup file without its last 32 bytes, which hold this digest.
    pub digest: [u8; DIGEST_BYTES],
}

/// The plaintext of [`BackupHead::encrypted_key`]: the data key that decrypts the secrets in a backup, and the digest
/// of the backup's body. Anyone can recompute the file's checksum, but not this encrypted digest, so a modified body is
/// detected.
#[derive(Clone)]
pub struct BackupKey {
    data_key: [u8; 32],
    body_digest: [u8; DIGEST_BYTES],
}

impl BackupKey {
    pub fn new(data_key: [u8; 32], body: &[u8]) -> Self {
        Self { data_key, body_digest: Sha256::digest(body).into() }
    }

    /// Parses `bytes` as a backup's data encryption key followed by the digest of the backup's body. Returns `None` if
    /// `bytes` are malformed or the digest does not match `body`.
    pub fn from_bytes(bytes: &[u8], body: &[u8]) -> Option<Self> {
        let (data_key, body_digest) = bytes.split_first_chunk()?;
        Some(Self::new(*data_key, body)).filter(|key| key.body_digest == body_digest)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        [self.data_key, self.body_digest].concat()
    }

    pub fn data_key(&self) -> [u8; 32] {
        self.data_key
    }
}

/// Why a backup file is invalid. The message continues a sentence that starts with the file name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("is empty")]
    Empty,
    #[error("is not a backup file")]
    Stranger,
    #[error("was written by a newer version: format {0} is not supported")]
    Newer(u8),
    #[error("is truncated: found {found} of {expected} bytes")]
    CutOff { found: u64, expected: u64 },
    #[error("has {0} unexpected trailing bytes")]
    TooLong(u64),
    #[error("was altered or damaged: checksum mismatch")]
    Altered,
}

pub fn write(head: &BackupHead, body: &[u8]) -> Vec<u8> {
    write_with_bundles(head, &BackupBundles::default(), body)
}

/// The caller appends the included bundles.
pub fn write_with_bundles(head: &BackupHead, bundles: &BackupBundles, body: &[u8]) -> Vec<u8> {
    let head = [head.encode_to_vec(), bundles.encode_to_vec()].concat();
    let mut file = Vec::with_capacity(HEAD_OFFSET + head.len() + body.len() + DIGEST_BYTES);
    file.extend(MAGIC);
    file.push(FORMAT);
    file.extend(u32::try_from(head.len()).expect("10,000 app names take only a few megabytes").to_be_bytes());
    file.extend((body.len() as u64).to_be_bytes());
    file.extend(head);
    file.extend(body);
    let digest = Sha256::digest(&file);
    file.extend(digest);
    file
}

pub fn read(file: &[u8]) -> Result<Backup, BackupError> {
    let found = file.len() as u64;
    if file.is_empty() {
        return Err(BackupError::Empty);
    }
    if !file.starts_with(&MAGIC[..file.len().min(MAGIC.len())]) {
        return Err(BackupError::Stranger);
    }
    // Every format ends with this digest, without which a format number is not trusted.
    let (content, digest) = file.split_at(file.len().saturating_sub(DIGEST_BYTES));
    let is_intact = Sha256::digest(content).as_slice() == digest;
    if let Some(&format) = file.get(MAGIC.len()).filter(|format| is_intact && **format != FORMAT) {
        return Err(BackupError::Newer(format));
    }
    let smallest = (HEAD_OFFSET + DIGEST_BYTES) as u64;
    let Some(lengths) = file.get(LENGTHS_OFFSET..HEAD_OFFSET) else {
        return Err(BackupError::CutOff { found, expected: smallest });
    };
    let (head_bytes, body_bytes) = lengths.split_at(4);
    let head_bytes = u32::from_be_bytes(head_bytes.try_into().expect("four bytes"));
    let body_bytes = u64::from_be_bytes(body_bytes.try_into().expect("eight bytes"));
    let expected = smallest.saturating_add(head_bytes.into()).saturating_add(body_bytes);
    if expected > BYTES_MAX {
        return Err(BackupError::Altered);
    }
    if found < expected {
        return Err(BackupError::CutOff { found, expected });
    }
    if found > expected {
        return Err(BackupError::TooLong(found - expected));
    }
    if !is_intact {
        return Err(BackupError::Altered);
    }
    let (head, body) = content[HEAD_OFFSET..].split_at(head_bytes as usize);
    Ok(Backup {
        head: BackupHead::decode(head).map_err(|_| BackupError::Altered)?,
        body: body.to_vec(),
        digest: digest.try_into().expect("32 bytes"),
    })
}

/// If a file that begins with `start` lists bundles, returns the list and where the part before them ends. [`read`]
/// verifies that part.
pub fn bundles(start: &[u8]) -> Option<(BackupBundles, usize)> {
    let (head_bytes, rest) = start.get(LENGTHS_OFFSET..)?.split_first_chunk()?;
    let (body_bytes, rest) = rest.split_first_chunk()?;
    let head = rest.get(..u32::from_be_bytes(*head_bytes) as usize)?;
    let end = usize::try_from(u64::from_be_bytes(*body_bytes))
        .ok()?
        .checked_add(HEAD_OFFSET + head.len() + DIGEST_BYTES)?;
    let list = BackupBundles::decode(head).ok().filter(|list| *list != BackupBundles::default())?;
    Some((list, end))
}

/// Splits a backup file into the messages of a restore request.
pub fn parts(file: &[u8], dry_run: bool) -> Vec<RestoreRequest> {
    parts_with_key(file, dry_run, Vec::new())
}

/// Splits a backup file into the messages of a restore request, like [`parts`], and puts the bytes of a [`BackupKey`]
/// in the first message.
pub fn parts_with_key(file: &[u8], dry_run: bool, mut backup_key: Vec<u8>) -> Vec<RestoreRequest> {
    let part = |data: &[u8]| RestoreRequest {
        dry_run,
        data: data.to_vec(),
        backup_key: std::mem::take(&mut backup_key),
    };
    file.chunks(PART_BYTES).map(part).collect()
}

/// Marks a restore request as a trial: it leaves out the ACME settings, and writes access logs for syslog to stdout.
/// The reply has the same mark.
pub fn mark_trial(metadata: &mut MetadataMap) {
    metadata.insert(TRIAL_KEY, MetadataValue::from_static("true"));
}

/// Whether a restore request or its reply has the mark of [`mark_trial`].
pub fn is_trial(metadata: &MetadataMap) -> bool {
    metadata.get(TRIAL_KEY).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn file() -> Vec<u8> {
        let head = BackupHead { cluster_name: "fra".to_owned(), index: 7, ..BackupHead::default() };
        write(&head, b"the fleet")
    }

    #[test]
    fn a_backup_round_trips() {
        let read = read(&file()).unwrap();
        assert_eq!((read.head.cluster_name.as_str(), read.head.index), ("fra", 7));
        assert_eq!(read.body, b"the fleet");
    }

    #[test]
    fn each_kind_of_invalid_file_has_its_own_error() {
        let file = file();
        let full_len = file.len() as u64;
        for cut in 1..file.len() {
            let result = read(&file[..cut]);
            assert!(
                matches!(result, Err(BackupError::CutOff { found, .. }) if found == cut as u64),
                "{result:?}"
            );
        }
        assert_eq!(read(&file[..40]), Err(BackupError::CutOff { found: 40, expected: full_len }));
        let longer = [&file[..], b"\n"].concat();
        let flipped = [b"flotback\x02", &file[9..]].concat();
        let content = &flipped[..file.len() - DIGEST_BYTES];
        let newer = [content, &Sha256::digest(content)].concat();
        for (bytes, error) in [
            (&b""[..], BackupError::Empty),
            (b"[[app]]\nname = \"web\"", BackupError::Stranger),
            (&longer, BackupError::TooLong(1)),
            (&flipped, BackupError::Altered),
            (&newer, BackupError::Newer(2)),
        ] {
            assert_eq!(read(bytes), Err(error));
        }
    }

    #[test]
    fn every_modified_byte_is_detected() {
        let file = file();
        for at in 0..file.len() {
            let mut altered = file.clone();
            altered[at] ^= 1;
            assert!(read(&altered).is_err(), "byte {at}");
        }
    }
}
