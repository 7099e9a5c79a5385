//! Fuzz targets that check properties which must hold for arbitrary log and disk bytes. `chaos-tests/fuzz` runs them
//! for minutes, and unit tests replay its corpus. Compiled only for fuzzing and tests.

use std::sync::LazyLock;

pub use crate::disk::fuzz::stored_records;
use crate::{Batch, Fleet, codec};

/// One state machine command of each kind, encoded as existing Raft stores hold them.
pub(crate) static EVERY_COMMAND: LazyLock<Vec<u8>> =
    LazyLock::new(|| decode_hex(include_str!("../testdata/batch.hex")));
/// The encoded cluster state that results from applying [`EVERY_COMMAND`], a test batch with one Raft command of each
/// kind.
pub(crate) static FLEET: LazyLock<Vec<u8>> =
    LazyLock::new(|| decode_hex(include_str!("../testdata/fleet.hex")));

fn decode_hex(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> =
        hex.bytes().filter_map(|digit| char::from(digit).to_digit(16)?.try_into().ok()).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

/// Fuzz target: checks that a batch of Raft commands survives an encoding round trip, and that two replicas that apply
/// it are identical after each command. One replica is built from the log, and the other is restored from a snapshot.
pub fn fleet_commands(data: &[u8]) {
    let Ok(batch) = codec::decode_batch(data) else { return };
    let decoded = codec::decode_batch(&codec::encode_batch(&batch)).expect("an encoded batch decodes");
    assert_eq!(decoded, batch);
    let populated = codec::decode_fleet(&FLEET).expect("the fleet fixture decodes");
    for fleet in [Fleet::default(), populated] {
        check_replicas_agree(fleet, &batch, &decoded);
    }
}

fn check_replicas_agree(mut first: Fleet, batch: &Batch, decoded: &Batch) {
    let restore =
        |fleet: &Fleet| codec::decode_fleet(&codec::encode_fleet(fleet)).expect("an encoded fleet decodes");
    let mut second = restore(&first);
    let first_index = first.index + 1;
    for (number, (command, decoded_command)) in (0_u64..).zip(batch.0.iter().zip(&decoded.0)) {
        // Two commands in one entry share their index.
        let index = first_index + number / 2;
        let before = first.clone();
        let result = first.apply(index, command);
        assert_eq!(result, second.apply(index, decoded_command), "{command:?}");
        assert_eq!(first, second, "{command:?}");
        assert_eq!(first.check(), Ok(()), "after {command:?}");
        if result.is_err() {
            let (index, time, requests) = (first.index, first.time, first.requests.clone());
            // The audit log also records rejected changes.
            let routine_audit = first.routine_audit.clone();
            assert_eq!(
                first,
                Fleet { index, time, requests, routine_audit, ..before },
                "a rejected command changed the state: {command:?}"
            );
        }
    }
    assert_eq!(codec::encode_fleet(&first), codec::encode_fleet(&second));
    assert_eq!(restore(&first), first);
}

#[cfg(test)]
#[path = "../../chaos-tests/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::{replay::replay, *};

    #[test]
    fn two_replicas_stay_identical_after_any_commands() {
        replay("fleet_commands", 3_000, fleet_commands);
    }

    #[test]
    fn a_corrupted_record_is_detected_or_decodes_unchanged() {
        replay("stored_records", 3_000, stored_records);
    }
}
