//! The WebAssembly modules that contain the code of filters. They are identified by their SHA-256 digest, and validated
//! as far as possible without running them.

use std::{fmt, str::FromStr};

use sha2::{Digest as _, Sha256};

/// Maximum size of a WebAssembly module, in bytes. Every node stores and compiles it.
pub const MODULE_BYTES_MAX: usize = 16 << 20;

/// Maximum size of one chunk of a WebAssembly module upload, in bytes. Raft heartbeats wait behind the log entry that
/// is being written and the message that is in flight, so both must be small.
pub const MODULE_PART_BYTES_MAX: usize = 128 << 10;

/// The prefix that distinguishes the digest of a WebAssembly module from a file name.
pub(crate) const DIGEST_PREFIX: &str = "sha256:";
const MAGIC: &[u8] = b"\0asm";
/// The version field of a WebAssembly binary module (version 1). WebAssembly components have a different value in this
/// field.
const VERSION: &[u8] = &[1, 0, 0, 0];

/// SHA-256 digest of a WebAssembly module, written as `sha256:` and 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModuleDigest(pub [u8; 32]);

impl ModuleDigest {
    pub fn of(module: &[u8]) -> Self {
        Self(Sha256::digest(module).into())
    }
}

impl fmt::Display for ModuleDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(DIGEST_PREFIX)?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ModuleDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ModuleDigest {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("`{text}` is not a digest: write `{DIGEST_PREFIX}` followed by 64 hexadecimal digits");
        let digits =
            text.strip_prefix(DIGEST_PREFIX).filter(|digits| digits.len() == 64).ok_or_else(invalid)?;
        let mut digest = [0; 32];
        for (byte, pair) in digest.iter_mut().zip(digits.as_bytes().chunks(2)) {
            let digit = |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
            *byte = (digit(pair[0]).ok_or_else(invalid)? << 4) | digit(pair[1]).ok_or_else(invalid)?;
        }
        Ok(Self(digest))
    }
}

/// Checks that the bytes are a complete WebAssembly module in the binary format.
///
/// # Errors
///
/// Describes the problem. The message continues a sentence that starts with the name of the module.
pub fn check_module(bytes: &[u8]) -> Result<(), String> {
    if bytes.len() > MODULE_BYTES_MAX {
        return Err(format!("is larger than {} MiB", MODULE_BYTES_MAX >> 20));
    }
    if bytes.is_empty() {
        return Err("is empty".to_owned());
    }
    if bytes.trim_ascii_start().starts_with(b"(module") {
        return Err("is in the WebAssembly text format: convert it with `wat2wasm`".to_owned());
    }
    let Some((preamble, sections)) = bytes.split_at_checked(MAGIC.len() + VERSION.len()) else {
        return Err("is too short to be a WebAssembly module".to_owned());
    };
    let (magic, version) = preamble.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err("is not a WebAssembly module: it does not begin with `\\0asm`".to_owned());
    }
    if version != VERSION {
        return Err("is a component or has an unsupported binary version: build it as a module for \
                    `wasm32-wasip1`"
            .to_owned());
    }
    match sections_are_complete(sections) {
        true => Ok(()),
        false => Err("is truncated or damaged: its section lengths do not match the file size".to_owned()),
    }
}

/// Whether the sections of a WebAssembly module exactly fill the rest of the file. Each section begins with an id byte
/// and the length of its content.
fn sections_are_complete(mut sections: &[u8]) -> bool {
    while let [_kind, rest @ ..] = sections {
        let Some((length, rest)) = read_leb128(rest) else { return false };
        let Some(next) = rest.get(length..) else { return false };
        sections = next;
    }
    true
}

/// Reads an unsigned LEB128 integer of at most 32 bits.
fn read_leb128(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let mut length = 0;
    for (at, byte) in bytes.iter().take(5).enumerate() {
        length |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Some((length, &bytes[at + 1..]));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the smallest valid WebAssembly module, and one with an empty type section and a 200-byte custom section.
    fn modules() -> [Vec<u8>; 2] {
        let small = [MAGIC, VERSION].concat();
        let large = [&small[..], &[1, 1, 0], &[0, 0xc8, 1], &[3; 200]].concat();
        [small, large]
    }

    #[test]
    fn files_commonly_mistaken_for_a_module_are_rejected() {
        for module in modules() {
            assert_eq!(check_module(&module), Ok(()));
        }
        let [small, large] = modules();
        let component = [MAGIC, &[0x0d, 0, 1, 0]].concat();
        let too_large = [small.clone(), vec![0; MODULE_BYTES_MAX]].concat();
        for (bytes, expected) in [
            (&b""[..], "is empty"),
            (&small[..5], "too short to be"),
            (b"#!/bin/sh\necho", "does not begin with"),
            (b"\n(module (func))", "wat2wasm"),
            (&component, "a component"),
            (&too_large, "larger than 16 MiB"),
            (&[&large[..], &[0xff; 6]].concat(), "truncated or damaged"),
        ] {
            let error = check_module(bytes).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        for len in (9..11).chain(12..large.len()) {
            assert!(check_module(&large[..len]).unwrap_err().contains("truncated"), "{len}");
        }
    }

    #[test]
    fn a_digest_round_trips_through_its_string_form() {
        let digest = ModuleDigest::of(&modules()[0]);
        let written = digest.to_string();
        assert_eq!(written, "sha256:93a44bbb96c751218e4c00d479e4c14358122a389acca16205b1e4d0dc5f9476");
        assert_eq!(written.parse(), Ok(digest));
        assert_eq!(written.replace("93a4", "93A4").parse(), Ok(digest));
        for invalid in ["", "sha256:", &written[..70], &written[7..], &written.replace('9', "g"), "sha256:é"]
        {
            assert!(invalid.parse::<ModuleDigest>().is_err(), "{invalid}");
        }
    }
}
