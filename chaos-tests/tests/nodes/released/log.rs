//! Tests that the Raft log of a released version is decoded, encoded and applied exactly as that version did.
//!
//! Members of different versions apply the same entries, so they must reach the same fleet state. If they do not, the
//! effect of an entry has changed, which requires a new command or a new field (see `schema_version.rs`).

use std::{collections::BTreeSet, fs};

use flotilla_raft_store::{Fleet, Timestamp, codec};
use regex::Regex;

use super::{from_hex, public_interface, read_fixture};

/// The protobuf fields that were added to Raft log messages after release 0.1, each with the reason why it is safe in a
/// cluster that still has 0.1 nodes. Each field needs a reason because those nodes ignore unknown fields, which could
/// make their replicated state diverge from that of newer nodes.
const ADDED_FIELDS: [(&str, &str); 48] = [
    ("App 120", "set by a `Change` that is rejected until all members support it"),
    ("Change 40", "rejected until all members support it (`schema_version.rs`)"),
    ("Change 41", "rejected until all members support it"),
    ("Change 42", "rejected until all members support it"),
    ("Change 43", "rejected until all members support it"),
    ("Change 44", "rejected until all members support it"),
    ("Change 45", "rejected until all members support it"),
    ("Change 46", "rejected until all members support it"),
    ("Change 47", "rejected until all members support it"),
    ("Change 60", "rejected until all members support it"),
    ("Change 61", "rejected until all members support it"),
    ("Change 90", "rejected until all members support it"),
    ("Change 130", "rejected until all members support it"),
    ("Change 120", "rejected until all members support it"),
    ("Change 121", "rejected until all members support it"),
    ("Change 140", "rejected until all members support it"),
    ("Change 180", "rejected until all members support it"),
    ("Change 200", "rejected until all members support it"),
    ("Change 210", "rejected until all members support it"),
    ("Cluster 60", "lists former clusters, for nodes that knew them"),
    ("Cluster 70", "0 until all members support it, as in `TakeControl`"),
    ("Fleet 40", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 41", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 42", "empty until all members support it"),
    ("Fleet 46", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 61", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 62", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 130", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 131", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 132", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 133", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 140", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 141", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 180", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 210", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 211", "set by a `Change` that is rejected until all members support it"),
    ("Fleet 70", "local to each member until all members support it"),
    ("HistoryEntry 60", "set by a `Change` that is rejected until all members support it"),
    ("Kind 50", "reply to a `Change` that is rejected until all members support it"),
    ("Kind 51", "reply to a `Change` that is rejected until all members support it"),
    ("Kind 52", "reply to a `Change` that is rejected until all members support it"),
    ("Kind 180", "reply to a spec that is rejected until all members support it"),
    ("Kind 181", "reply to a `Change` that is rejected until all members support it"),
    ("Member 90", "set by a `Change` that is rejected until all members support it"),
    ("Step 1", "belongs to the `Step` of a restore, which is rejected until all members support it"),
    ("TakeControl 70", "0 until all members support it"),
    ("Transition 30", "rejected until all members support it"),
    ("Transition 31", "rejected until all members support it"),
];

/// Tests that each Raft log entry recorded from version 0.1 still has the same effect. Each line of the fixture has an
/// entry and a checksum of its replies and the resulting fleet state. An empty line starts a new fleet.
#[test]
fn each_entry_of_a_0_1_log_has_the_same_effect_as_in_0_1() {
    let logs = read_fixture("0.1/log-entries.txt");
    for (log, lines) in logs.trim().split("\n\n").enumerate() {
        let mut fleet = Fleet::default();
        for (index, line) in (1..).zip(lines.lines()) {
            let (entry, expected) = line.split_once(' ').unwrap();
            let entry = from_hex(entry);
            let batch = codec::decode_batch(&entry).unwrap();
            assert_eq!(codec::encode_batch(&batch), entry, "log {log}, entry {index} must round-trip");
            let replies: Vec<_> = batch.0.iter().map(|command| fleet.apply(index, command)).collect();
            // The fleet state of version 0.1 had no timestamp.
            let without_time = Fleet { time: Timestamp(0), ..fleet.clone() };
            let bytes = [codec::encode_results(&replies), codec::encode_fleet(&without_time)].concat();
            let current = format!("{:08x}", crc32fast::hash(&bytes));
            assert_eq!(current, expected, "log {log}, entry {index}: {batch:#?} {replies:#?}");
        }
    }
}

/// Returns the protobuf messages of the Raft log with their field numbers, parsed from the source code.
fn log_fields() -> BTreeSet<String> {
    let message = Regex::new(r#"\b(?:struct|enum) (\w+)|#\[prost\([^\]]*?\btag = "(\d+)""#).unwrap();
    let mut found = BTreeSet::new();
    for path in
        public_interface::find_files(&public_interface::project_root().join("raft-store/src/codec"), "rs")
    {
        let source = fs::read_to_string(path).unwrap();
        let mut name = "";
        for part in message.captures_iter(&source) {
            match (part.get(1), part.get(2)) {
                (Some(declared), _) => name = declared.as_str(),
                (_, Some(tag)) => drop(found.insert(format!("{name} {}", tag.as_str()))),
                (None, None) => {}
            }
        }
    }
    found
}

#[test]
fn every_log_field_added_since_0_1_is_safe_for_0_1_members() {
    let current = log_fields();
    let released = read_fixture("0.1/log-fields.txt");
    let released: BTreeSet<&str> = released.lines().collect();
    let removed: Vec<_> = released.iter().filter(|field| !current.contains(**field)).collect();
    assert!(removed.is_empty(), "log fields of version 0.1 were removed: {removed:?}");
    let messages: BTreeSet<&str> = released.iter().filter_map(|field| field.split(' ').next()).collect();
    let is_added = |field: &&String| {
        let is_new_in_old = field.split(' ').next().is_some_and(|message| messages.contains(message));
        is_new_in_old && !released.contains(field.as_str())
    };
    let unexplained: Vec<_> = current
        .iter()
        .filter(is_added)
        .filter(|field| ADDED_FIELDS.iter().all(|(known, _)| known != field))
        .collect();
    assert!(unexplained.is_empty(), "explain in `ADDED_FIELDS` why 0.1 members can ignore {unexplained:?}");
}
