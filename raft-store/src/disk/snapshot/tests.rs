use openraft::CommittedLeaderId;

use super::*;
use crate::NodeId;

fn meta(index: u64) -> SnapshotMeta {
    let last_log_id = Some(LogId::new(CommittedLeaderId::new(2, NodeId(1)), index));
    let mut meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
    meta.snapshot_id = id(&meta, b"body");
    meta
}

#[test]
fn a_snapshot_with_a_flipped_bit_or_wrong_length_is_rejected() {
    let intact = encode(&meta(7), b"body");
    assert_eq!(decode(&intact).unwrap().body, b"body");
    for offset in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[offset] ^= 16;
        assert!(decode(&flipped).is_err(), "byte {offset}");
        assert!(decode(&intact[..offset]).is_err(), "{offset} bytes");
    }
    assert!(decode(&[intact, vec![0]].concat()).is_err());
}

#[test]
fn the_file_format_is_stable() {
    let bytes = encode(&meta(7), b"body");
    let (content, digest) = bytes.split_at(bytes.len() - DIGEST_BYTES);
    let expected = [
        b"flotsnap\x01\0\0\0\x1f\0\0\0\0\0\0\0\x04".as_slice(),
        b"\x01\x0a\x06\x08\x02\x10\x01\x18\x07\x12\x02\x12\x00\x1a\x10",
        meta(7).snapshot_id.as_bytes(),
        b"body",
    ]
    .concat();
    assert_eq!(content, expected, "{}", content.escape_ascii());
    assert_eq!(Sha256::digest(content).as_slice(), digest);
}

#[test]
fn the_two_newest_are_retained_and_a_late_older_one_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let (snapshots, ..) = Snapshots::load(dir.path()).unwrap();
    for index in [10, 20, 30, 25] {
        snapshots.write(&meta(index), b"body").unwrap();
        snapshots.prune_old().unwrap();
    }
    let (loaded, newest, damaged) = Snapshots::load(dir.path()).unwrap();
    let next: Vec<u64> = loaded.retained().iter().map(|file| next_index(&file.meta)).collect();
    assert_eq!((next, newest.unwrap().meta, damaged.len()), (vec![21, 31], meta(30), 0));
    assert_eq!(dir.path().read_dir().unwrap().count(), 2);
}

#[test]
fn the_purge_limit_preserves_a_fallback_for_the_newest_snapshot() {
    for (what, next_indexes, deleted, last, expected) in [
        ("no snapshot", &[][..], None, Some(50), 0),
        ("the complete log is the fallback", &[40], None, Some(50), 0),
        ("two snapshots", &[20, 40], None, Some(50), 20),
        ("two snapshots, purged before", &[20, 40], Some(19), Some(50), 20),
        ("gap between the older snapshot and the log", &[20, 40], Some(30), Some(50), 40),
        ("installed: the log ends before it", &[100], None, Some(50), 100),
        ("installed into an empty log", &[100], None, None, 100),
        ("installed, crashed before the older was removed", &[20, 100], None, Some(50), 100),
        ("one snapshot and a purged log", &[40], Some(39), Some(50), 40),
    ] {
        assert_eq!(purge_limit(next_indexes, deleted, last), expected, "{what}");
    }
}
