//! Decodes the bytes of a file to text, detecting the encoding.
//!
//! All input is decoded here: specs, `node.toml`, files for `app convert`, and stdin.

use crate::{Diagnostic, diagnostic::SYNTAX};

const BOM: char = '\u{feff}';

/// Decodes UTF-8, or UTF-16 (which Windows calls "Unicode"). Byte-order marks are dropped, and classic Mac OS line
/// endings (CR) are converted to LF.
///
/// # Errors
///
/// Returns a diagnostic that describes the invalid input, with its line and column. It has no span, because there is no
/// decoded text.
pub fn decode_text(bytes: &[u8]) -> Result<String, Diagnostic> {
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err(encoding_error(
                "",
                "the file is encoded in UTF-32, which is not supported",
                SAVE_AS_UTF8,
            ));
        }
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        // UTF-16 without a BOM: no spec begins with a character that needs both bytes.
        [1..=255, 0, 1..=255, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=255, 0, 1..=255, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    if let Some((before, _)) = text.split_once('\0') {
        return Err(encoding_error(
            before,
            "found a NUL byte: this is not a text file",
            "specify a TOML, YAML or JSON file",
        ));
    }
    let text = match text.strip_prefix(BOM) {
        Some(rest) => rest.to_owned(),
        None => text,
    };
    // Concatenated files have one BOM each.
    let text = if text.contains("\n\u{feff}") { text.replace("\n\u{feff}", "\n") } else { text };
    Ok(if text.contains('\r') && !text.contains('\n') { text.replace('\r', "\n") } else { text })
}

const SAVE_AS_UTF8: &str = "save the file as UTF-8 (in most editors under \"Save as\" or \"Encoding\")";

fn decode_utf8(bytes: &[u8]) -> Result<String, Diagnostic> {
    let valid_len = match std::str::from_utf8(bytes) {
        Ok(text) => return Ok(text.to_owned()),
        Err(error) => error.valid_up_to(),
    };
    let before = std::str::from_utf8(&bytes[..valid_len]).unwrap_or_default();
    let message = format!(
        "the byte 0x{:02X} is not UTF-8: the file is in an older encoding such as Windows-1252 or Shift JIS",
        bytes[valid_len]
    );
    Err(encoding_error(before, &message, SAVE_AS_UTF8))
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Diagnostic> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for decoded in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        match decoded {
            Ok(character) => text.push(character),
            Err(_) => return Err(encoding_error(&text, "invalid UTF-16: unpaired surrogate", SAVE_AS_UTF8)),
        }
    }
    match rest {
        [] => Ok(text),
        _ => Err(encoding_error(
            &text,
            "invalid UTF-16: the file ends in the middle of a character",
            SAVE_AS_UTF8,
        )),
    }
}

/// Creates the diagnostic for a text encoding error. `before` is the text up to the error.
fn encoding_error(before: &str, message: &str, help: &str) -> Diagnostic {
    let line = before.rsplit('\n').next().unwrap_or_default();
    Diagnostic {
        code: SYNTAX,
        message: message.to_owned(),
        help: Some(help.to_owned()),
        span: None,
        line: before.matches('\n').count() + 1,
        column: line.chars().filter(|&c| c != BOM).count() + 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[[app]]\nname = \"müller 🚀\"\n";

    fn encode_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_supported_encodings_decode_to_the_same_text() {
        for (encoding, bytes) in [
            ("UTF-8", TEXT.as_bytes().to_vec()),
            ("UTF-8 with a BOM", format!("\u{feff}{TEXT}").into_bytes()),
            ("UTF-16LE with a BOM", encode_utf16(&format!("\u{feff}{TEXT}"), u16::to_le_bytes)),
            ("UTF-16BE with a BOM", encode_utf16(&format!("\u{feff}{TEXT}"), u16::to_be_bytes)),
            ("UTF-16LE without a BOM", encode_utf16(TEXT, u16::to_le_bytes)),
            ("UTF-16BE without a BOM", encode_utf16(TEXT, u16::to_be_bytes)),
            ("CR line endings", TEXT.replace('\n', "\r").into_bytes()),
        ] {
            assert_eq!(decode_text(&bytes).as_deref(), Ok(TEXT), "{encoding}");
        }
        let joined = format!("\u{feff}{TEXT}\u{feff}{TEXT}");
        assert_eq!(decode_text(joined.as_bytes()), Ok(format!("{TEXT}{TEXT}")));
        assert_eq!(decode_text(b""), Ok(String::new()));
    }

    #[test]
    fn invalid_input_is_rejected_with_its_location() {
        for (bytes, expected, location) in [
            (&b"a = 1\nb = \"m\xfcller\""[..], "the byte 0xFC is not UTF-8", (2, 7)),
            (b"\xef\xbb\xbfa\xfc", "the byte 0xFC is not UTF-8", (1, 2)),
            (b"a = 1\nb\0", "a NUL byte", (2, 2)),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32", (1, 1)),
            (b"\xff\xfea\0\n\0\0\xdca\0", "unpaired surrogate", (2, 1)),
            (b"\xff\xfea\0b", "in the middle", (1, 2)),
        ] {
            let error = decode_text(bytes).unwrap_err();
            assert!(error.message.contains(expected), "{error:?}");
            assert_eq!((error.line, error.column), location, "{expected}");
        }
    }
}
