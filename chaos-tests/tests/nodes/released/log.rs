//! The log of a released version: what it wrote is read, written and applied as that version did it.
//!
//! Members of two versions apply the same entries, so each has to come to the same fleet. If one does not, an entry has
//! got another effect: that needs a new command, or a new field (see `level.rs`).

use std::{collections::BTreeSet, fs};

use flotilla_raft_store::{Fleet, Timestamp, codec};
use regex::Regex;

use super::{from_hex, public_interface, read_fixture};

/// Later fields of messages that version 0.1 has, with the reason why its members never miss them. They ignore a field
/// that they do not know, and would go on with another fleet than the rest.
const ADDED_FIELDS: [(&str, &str); 42] = [
    ("App 120", "comes from a `Change` that is refused until then"),
    ("Change 40", "refused until all members know it (`level.rs`)"),
    ("Change 41", "refused until all members know it"),
    ("Change 42", "refused until all members know it"),
    ("Change 43", "refused until all members know it"),
    ("Change 44", "refused until all members know it"),
    ("Change 45", "refused until all members know it"),
    ("Change 46", "refused until all members know it"),
    ("Change 47", "refused until all members know it"),
    ("Change 60", "refused until all members know it"),
    ("Change 61", "refused until all members know it"),
    ("Change 90", "refused until all members know it"),
    ("Change 130", "refused until all members know it"),
    ("Change 120", "refused until all members know it"),
    ("Change 121", "refused until all members know it"),
    ("Change 180", "refused until all members know it"),
    ("Change 200", "refused until all members know it"),
    ("Cluster 60", "names clusters that are gone, for nodes that knew them"),
    ("Cluster 70", "0 until all members know it, as in `TakeControl`"),
    ("Fleet 40", "comes from a `Change` that is refused until then"),
    ("Fleet 41", "comes from a `Change` that is refused until then"),
    ("Fleet 42", "empty until all members know it"),
    ("Fleet 46", "comes from a `Change` that is refused until then"),
    ("Fleet 61", "comes from a `Change` that is refused until then"),
    ("Fleet 62", "comes from a `Change` that is refused until then"),
    ("Fleet 130", "comes from a `Change` that is refused until then"),
    ("Fleet 131", "comes from a `Change` that is refused until then"),
    ("Fleet 132", "comes from a `Change` that is refused until then"),
    ("Fleet 133", "comes from a `Change` that is refused until then"),
    ("Fleet 180", "comes from a `Change` that is refused until then"),
    ("Fleet 70", "is each member's own until all know it"),
    ("HistoryEntry 60", "comes from a `Change` that is refused until then"),
    ("Kind 50", "answers a `Change` that is refused until then"),
    ("Kind 51", "answers a `Change` that is refused until then"),
    ("Kind 52", "answers a `Change` that is refused until then"),
    ("Kind 180", "answers a spec that is refused until then"),
    ("Kind 181", "answers a `Change` that is refused until then"),
    ("Member 90", "comes from a `Change` that is refused until then"),
    ("Step 1", "belongs to the `Step` of a restore, which is refused until then"),
    ("TakeControl 70", "0 until all members know it"),
    ("Transition 30", "refused until all members know it"),
    ("Transition 31", "refused until all members know it"),
];

/// A line has an entry of the log, and a checksum of its answers and the fleet after it. An empty line begins a new
/// fleet.
#[test]
fn each_entry_of_a_0_1_log_has_the_same_effect_as_in_0_1() {
    let logs = read_fixture("0.1/log-entries.txt");
    for (log, lines) in logs.trim().split("\n\n").enumerate() {
        let mut fleet = Fleet::default();
        for (index, line) in (1..).zip(lines.lines()) {
            let (entry, expected) = line.split_once(' ').unwrap();
            let entry = from_hex(entry);
            let batch = codec::decode_batch(&entry).unwrap();
            assert_eq!(codec::encode_batch(&batch), entry, "log {log}, entry {index} is written as it was");
            let replies: Vec<_> = batch.0.iter().map(|command| fleet.apply(index, command)).collect();
            // Fleets of that version had no time of their own.
            let without_time = Fleet { time: Timestamp(0), ..fleet.clone() };
            let bytes = [codec::encode_results(&replies), codec::encode_fleet(&without_time)].concat();
            let current = format!("{:08x}", crc32fast::hash(&bytes));
            assert_eq!(current, expected, "log {log}, entry {index}: {batch:#?} {replies:#?}");
        }
    }
}

/// Messages of the log with the numbers of their fields, as the source has them.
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
    assert!(removed.is_empty(), "the log of version 0.1 has these fields: {removed:?}");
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
    assert!(unexplained.is_empty(), "say in `LATER` why members of version 0.1 do not miss {unexplained:?}");
}
