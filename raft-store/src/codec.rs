//! Encoding of the Raft log and of snapshots: a format version byte followed by protobuf.
//!
//! Field numbers are never reused. An app spec is embedded as its canonical JSON document instead of as protobuf. Spec
//! files, the API, the log and snapshots thus share one type, and a new spec field is defined once instead of four
//! times. The canonical JSON omits fields that have their default value, so changing a default would change the meaning
//! of stored specs.
//!
//! Decoding is strict. An unknown command, enum value or spec field was written by a newer version, and skipping it
//! would make this replica diverge from the others. Decoding therefore fails with `DecodeError::Newer`, and the node
//! stops. Unknown *protobuf* fields are still skipped, so one that changes the meaning of a message must stay unset
//! until the cluster is finalized (`fleet::migration`).

use std::sync::Arc;

use flotilla_spec::{AppName, AppSpec, ModuleDigest};
use imbl::Vector;
use prost::Message;
use serde::{Serialize, de::DeserializeOwned};

use crate::{ApplyResult, Batch, Fleet, ModulePart, fleet::migration};

mod command;
mod domain;
pub(crate) mod fleet;
pub mod raft;
pub(crate) mod records;
mod reply;
pub(crate) mod restore;

/// Format version, the first byte of every encoded message in the Raft log and in snapshots.
const FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("written by a newer version: {what}")]
    Newer { what: String },
    #[error("corrupt: {why}")]
    Corrupt { why: String },
}

pub fn encode_batch(batch: &Batch) -> Vec<u8> {
    encode_message(&command::wire::Batch::from(batch))
}

pub fn decode_batch(bytes: &[u8]) -> Result<Batch, DecodeError> {
    decode_message::<command::wire::Batch>(bytes)?.try_into()
}

/// Encodes the results of a batch of Raft commands: one per command, in command order.
pub fn encode_results(results: &[ApplyResult]) -> Vec<u8> {
    let results = results.iter().map(reply::wire::Answer::from).collect();
    encode_message(&reply::wire::Answers { answers: results })
}

pub fn decode_results(bytes: &[u8]) -> Result<Vec<ApplyResult>, DecodeError> {
    decode_message::<reply::wire::Answers>(bytes)?
        .answers
        .into_iter()
        .map(reply::wire::Answer::into_result)
        .collect()
}

pub fn encode_fleet(fleet: &Fleet) -> Vec<u8> {
    encode_message(&migration::wire::write_snapshot(fleet))
}

pub fn decode_fleet(bytes: &[u8]) -> Result<Fleet, DecodeError> {
    decode_message::<fleet::wire::Fleet>(bytes)?.try_into()
}

/// Encodes the chunks of a WebAssembly module as a standalone message.
pub(crate) fn encode_module_parts(parts: &Vector<Arc<ModulePart>>) -> Vec<u8> {
    let parts = parts.iter().map(|part| command::write_part(part)).collect();
    encode_message(&command::wire::ModuleParts { parts })
}

pub(crate) fn decode_module_parts(bytes: &[u8]) -> Result<Vector<Arc<ModulePart>>, DecodeError> {
    let parts = decode_message::<command::wire::ModuleParts>(bytes)?.parts.into_iter();
    Ok(parts.map(|part| Arc::new(command::read_part(part))).collect())
}

impl From<prost::DecodeError> for DecodeError {
    fn from(err: prost::DecodeError) -> Self {
        corrupt(&err.to_string())
    }
}

fn encode_message(message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + message.encoded_len());
    bytes.push(FORMAT);
    message.encode(&mut bytes).expect("encoding into a Vec cannot fail");
    bytes
}

fn decode_message<M: Message + Default>(bytes: &[u8]) -> Result<M, DecodeError> {
    match bytes {
        [FORMAT, message @ ..] => Ok(M::decode(message)?),
        [] => Err(corrupt("empty input")),
        [format, ..] => Err(newer_version(&format!("unknown format {format}"))),
    }
}

fn newer_version(what: &str) -> DecodeError {
    DecodeError::Newer { what: what.to_owned() }
}

fn corrupt(reason: &str) -> DecodeError {
    DecodeError::Corrupt { why: reason.to_owned() }
}

/// Unwraps a protobuf field that every version of the Raft log and snapshot format sets. protobuf decodes an unknown
/// `oneof` case as absent, so a missing value is reported as data from a newer version (`DecodeError::Newer`).
fn required<T>(field: Option<T>, what: &str) -> Result<T, DecodeError> {
    field.ok_or_else(|| newer_version(what))
}

fn read_port(number: u32) -> Result<u16, DecodeError> {
    u16::try_from(number).map_err(|_| corrupt("port number exceeds 65535"))
}

fn read_app_name(name: &str) -> Result<AppName, DecodeError> {
    AppName::parse(name).map_err(|err| corrupt(&err.to_string()))
}

fn read_module_digest(bytes: &[u8]) -> Result<ModuleDigest, DecodeError> {
    bytes.try_into().map(ModuleDigest).map_err(|_| corrupt("module digest is not 32 bytes long"))
}

/// Serializes a value as JSON. Used for types that are shared with files or other programs, or that are written too
/// rarely to justify a protobuf form.
pub(crate) fn write_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all map keys serialize as strings")
}

fn read_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, DecodeError> {
    serde_json::from_slice(json).map_err(|err| newer_version(&err.to_string()))
}

fn read_app_spec(json: &[u8]) -> Result<AppSpec, DecodeError> {
    AppSpec::from_stored(json).map_err(|err| newer_version(&err.to_string()))
}
