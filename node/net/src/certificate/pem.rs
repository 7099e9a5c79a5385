//! A lenient parser for certificate and key files: PEM (RFC 7468) with or without line breaks, indented, with
//! surrounding text, or concatenated from several files; and plain DER.
//!
//! The whole file is parsed. A malformed or truncated block is an error that names its line, and is never skipped
//! in silence.
//! Error messages never quote the content, since it may contain a key.

use std::{fmt, path::Path};

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use memchr::memmem::{find, find_iter};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{
    config_files::watch::{self, DisplayPath},
    secret::Secret,
};

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
/// The dashes at either end of a PEM BEGIN or END line.
const DASHES: &[u8] = b"-----";

/// A base64 decoder for PEM that also accepts input without padding, as some programs write it. Missing padding then no
/// longer reveals a truncated file, so truncation is detected from the length encoded in the DER data.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The certificates, keys and other objects parsed from one PEM or DER file, in order.
pub struct Pem<'a> {
    path: &'a Path,
    items: Vec<Item>,
}

/// One certificate, key or other object in a PEM or DER file.
#[derive(Debug, PartialEq, Eq)]
struct Item {
    kind: Kind,
    /// The line of the PEM file on which the object begins, counted from 1.
    line: usize,
    /// The DER content of a PEM object. Empty for object types that the proxy does not use.
    der: Secret<Vec<u8>>,
}

/// The type of an object in a PEM or DER file, such as a certificate or a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Certificate,
    Key,
    /// A PEM or DER object that is a private key encrypted with a passphrase.
    EncryptedKey,
    /// A private key in the format of OpenSSH.
    SshKey,
    /// A PKCS #7 or PKCS #12 container of certificates or keys.
    Bundle,
    Csr,
    PublicKey,
    /// A PEM object of a type that the proxy does not use, such as key parameters or a CRL.
    Other,
}

/// Why a PEM or DER file cannot be parsed, and at which line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ParseError {
    line: usize,
    cause: &'static str,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.cause)
    }
}

impl Pem<'_> {
    pub fn read(path: &Path) -> Result<Pem<'_>, String> {
        Pem::parse(path, &watch::read(path)?)
    }

    /// Parses the content of a PEM or DER file. `path` is only used in error messages.
    pub(crate) fn parse<'a>(path: &'a Path, content: &Secret<Vec<u8>>) -> Result<Pem<'a>, String> {
        match parse_items(content.reveal()) {
            Ok(items) => Ok(Pem { path, items }),
            Err(error) => Err(format!("{}: {error}", DisplayPath(path))),
        }
    }

    /// Parses a file of independent blocks. Returns the errors of the malformed ones beside the others.
    pub(crate) fn parse_blocks<'a>(path: &'a Path, text: &[u8]) -> (Pem<'a>, Vec<String>) {
        let (mut items, mut errors, mut start, mut lines_before) = (Vec::new(), Vec::new(), 0, 0);
        for end in find_iter(text, BEGIN).skip(1).chain([text.len()]) {
            let block = &text[std::mem::replace(&mut start, end)..end];
            match parse_items(block) {
                Ok(found) => {
                    items.extend(found.into_iter().map(|it| Item { line: lines_before + it.line, ..it }))
                }
                Err(error) => {
                    let error = ParseError { line: lines_before + error.line, ..error };
                    errors.push(format!("{}: {error}", DisplayPath(path)));
                }
            }
            lines_before += line_of(block, block.len()) - 1;
        }
        (Pem { path, items }, errors)
    }

    /// Returns all certificates in the PEM or DER file, each with the line on which it begins. Fails if there is none.
    pub fn certificates(&self) -> Result<Vec<(usize, CertificateDer<'static>)>, String> {
        let certificates = self.items.iter().filter(|item| item.kind == Kind::Certificate);
        let found: Vec<_> = certificates.map(|item| (item.line, item.der.reveal().clone().into())).collect();
        if !found.is_empty() {
            return Ok(found);
        }
        let path = DisplayPath(self.path);
        Err(if self.has(Kind::Bundle) {
            format!(
                "{path}: the certificates are in a PKCS #7 or #12 bundle: extract them with `openssl pkcs7 \
                 -print_certs -in {path} -out FILE`, or `openssl pkcs12 -nodes -in {path} -out FILE`"
            )
        } else if self.has(Kind::Csr) {
            format!("{path}: found a certificate signing request (CSR) instead of a certificate")
        } else if self.has(Kind::Key) || self.has(Kind::EncryptedKey) {
            format!("{path}: found a private key but no certificate: are the two files swapped?")
        } else {
            format!("{path}: no certificate found")
        })
    }

    /// Returns all unencrypted private keys in the PEM or DER file. Fails if there is none.
    pub fn keys(&self) -> Result<Vec<PrivateKeyDer<'static>>, String> {
        let path = DisplayPath(self.path);
        let keys = self.items.iter().filter(|item| item.kind == Kind::Key);
        let keys = keys.map(|item| PrivateKeyDer::try_from(item.der.reveal().clone()));
        // The library's error adds no information.
        let found: Vec<_> =
            keys.collect::<Result<_, _>>().map_err(|_| format!("{path}: unknown private key format"))?;
        if !found.is_empty() {
            return Ok(found);
        }
        Err(if self.has(Kind::EncryptedKey) {
            format!(
                "{path}: the private key is encrypted, which is not supported: remove the passphrase with \
                 `openssl pkey -in {path} -out FILE`"
            )
        } else if self.has(Kind::SshKey) {
            format!(
                "{path}: the private key is in OpenSSH format: convert it with \
                 `ssh-keygen -p -N '' -m PKCS8 -f {path}`"
            )
        } else if self.has(Kind::Bundle) {
            format!(
                "{path}: the private key is in a PKCS #12 bundle: extract it with `openssl pkcs12 -nodes -in \
                 {path} -out FILE`"
            )
        } else if self.has(Kind::PublicKey) {
            format!("{path}: found a public key but no private key")
        } else if self.has(Kind::Certificate) {
            format!("{path}: found a certificate but no private key")
        } else {
            format!("{path}: no private key found")
        })
    }

    pub fn path(&self) -> DisplayPath<'_> {
        DisplayPath(self.path)
    }

    /// Whether the parsed PEM or DER file contains a private key of any kind.
    pub fn has_key(&self) -> bool {
        [Kind::Key, Kind::EncryptedKey, Kind::SshKey].into_iter().any(|kind| self.has(kind))
    }

    fn has(&self, kind: Kind) -> bool {
        self.items.iter().any(|item| item.kind == kind)
    }
}

/// Parses the certificates, keys and other objects of a PEM or DER file, without any I/O.
fn parse_items(text: &[u8]) -> Result<Vec<Item>, ParseError> {
    if let Some(kind) = raw_der_kind(text) {
        return Ok(vec![Item { kind, line: 1, der: Secret::new(text.to_vec()) }]);
    }
    let error = |position: usize, cause| ParseError { line: line_of(text, position), cause };
    let (mut found, mut position) = (Vec::new(), 0);
    while let Some(begin) = find(&text[position..], BEGIN).map(|begin| position + begin) {
        check_between(text, position..begin)?;
        let (label, body) = label(text, begin + BEGIN.len());
        let Some(body) = body else {
            return Err(error(begin, "malformed BEGIN line: expected five dashes at each end"));
        };
        let end = find(&text[body..], DASHES).map(|end| body + end);
        let Some(end) = end.filter(|end| text[*end..].starts_with(END)) else {
            return Err(error(begin, "PEM block has no END line: the file is truncated or corrupt"));
        };
        let (end_label, after) = self::label(text, end + END.len());
        if end_label != label {
            return Err(error(begin, "the END line of this PEM block has a different label or is truncated"));
        }
        let item = parse_item(kind_of(label), line_of(text, begin), &text[body..end]);
        found.push(item.map_err(|(offset, cause)| error(body + offset, cause))?);
        position = after.unwrap_or(end + END.len() + end_label.len());
    }
    check_between(text, position..text.len())?;
    match (found.is_empty(), text.trim_ascii().is_empty()) {
        (false, _) => Ok(found),
        (true, true) => Err(error(0, "the file is empty")),
        (true, false) => {
            Err(error(0, "not a PEM file: expected a `-----BEGIN CERTIFICATE-----` line or a private key"))
        }
    }
}

/// Checks the text between two PEM objects, which may be anything except a malformed or unmatched BEGIN or END line.
fn check_between(text: &[u8], range: std::ops::Range<usize>) -> Result<(), ParseError> {
    let between = &text[range.clone()];
    // Word processors turn short dashes into long ones: U+2010 to U+2015, and U+2212.
    let is_dash = |byte: &u8| matches!(byte, b'-' | 0x90..=0x95);
    for keyword in [&b"BEGIN "[..], b"END "] {
        let is_boundary = |position: &usize| {
            let follows_dash = between[..*position].trim_ascii_end().last().is_some_and(is_dash);
            follows_dash
                && kind_of(label(between, position + keyword.len()).0.trim_ascii_end()) != Kind::Other
        };
        let Some(position) = find_iter(between, keyword).find(is_boundary) else { continue };
        let cause = if between[..position].ends_with(DASHES) {
            "END line without a BEGIN line: the PEM block is incomplete"
        } else {
            "malformed BEGIN or END line: expected five ASCII dashes at each end"
        };
        return Err(ParseError { line: line_of(text, range.start + position), cause });
    }
    Ok(())
}

/// Returns the label of a PEM boundary line, such as `CERTIFICATE`, that starts at byte `position`, and the offset
/// after its closing dashes if they are present.
fn label(text: &[u8], position: usize) -> (&[u8], Option<usize>) {
    let is_label_byte =
        |byte: &u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || matches!(byte, b' ' | b'#');
    let length = text[position..].iter().take_while(|byte| is_label_byte(byte)).count();
    let end = position + length;
    (&text[position..end], text[end..].starts_with(DASHES).then_some(end + DASHES.len()))
}

fn kind_of(label: &[u8]) -> Kind {
    match label {
        b"CERTIFICATE" | b"X509 CERTIFICATE" | b"TRUSTED CERTIFICATE" => Kind::Certificate,
        b"ENCRYPTED PRIVATE KEY" => Kind::EncryptedKey,
        b"OPENSSH PRIVATE KEY" => Kind::SshKey,
        b"CERTIFICATE REQUEST" | b"NEW CERTIFICATE REQUEST" => Kind::Csr,
        b"PKCS7" | b"CMS" | b"PKCS #7 SIGNED DATA" => Kind::Bundle,
        label if label.ends_with(b"PRIVATE KEY") => Kind::Key,
        label if label.ends_with(b"PUBLIC KEY") => Kind::PublicKey,
        _ => Kind::Other,
    }
}

/// Parses the text between a PEM BEGIN line and its END line. An error includes the byte offset of the problem within
/// that text.
fn parse_item(label: Kind, line: usize, body: &[u8]) -> Result<Item, (usize, &'static str)> {
    // RFC 1421 §4.6.1.1: a key encrypted by `openssl rsa -des3 -traditional` looks like this.
    let is_encrypted = label == Kind::Key && find(body, b"ENCRYPTED").is_some();
    if is_encrypted || !matches!(label, Kind::Certificate | Kind::Key) {
        let kind = if is_encrypted { Kind::EncryptedKey } else { label };
        return Ok(Item { kind, line, der: Secret::default() });
    }
    let der = decode(body)?;
    // Some objects have the wrong label, so the kind detected from the content takes precedence.
    Ok(Item { kind: detect_kind(&der).unwrap_or(label), line, der: Secret::new(der) })
}

fn decode(body: &[u8]) -> Result<Vec<u8>, (usize, &'static str)> {
    let mut text = Vec::with_capacity(body.len());
    let mut bytes = body.iter().enumerate();
    while let Some((position, byte)) = bytes.next() {
        match byte {
            byte if byte.is_ascii_whitespace() => {}
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' | b'=' => text.push(*byte),
            // A line break escaped as `\n` or `\r`, as in JSON and environment variables.
            b'\\' if matches!(body.get(position + 1), Some(b'n' | b'r')) => {
                let _escaped = bytes.next();
            }
            _ => return Err((position, "invalid base64 character in PEM block")),
        }
    }
    const INCOMPLETE: &str = "PEM block is incomplete";
    let mut der = BASE64.decode(&text).map_err(|_| (0, INCOMPLETE))?;
    match der_length(&der) {
        Some(length) if length <= der.len() => der.truncate(length),
        _ => return Err((0, INCOMPLETE)),
    }
    Ok(der)
}

/// Returns the CRL blocks and the DER objects of a file, however they were joined. Skipping one would admit the clients
/// that it revokes, so anything that may be a part of one is an error.
pub fn crls(text: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    const FIRST: &[u8] = b"-----BEGIN X509 CRL-----";
    const LAST: &[u8] = b"-----END X509 CRL";
    let (mut found, mut rest) = (Vec::new(), text);
    while !rest.is_empty() {
        let position = text.len() - rest.len();
        let error = || format!("line {}: the data is malformed or truncated", line_of(text, position));
        rest = if let Some(body) = rest.strip_prefix(FIRST) {
            let end = find(body, LAST).ok_or_else(error)?;
            found.push(decode(&body[..end]).map_err(|_| error())?);
            &body[end + LAST.len()..]
        } else if let [0x30, 0x81..=0x84, ..] = rest {
            // No UTF-8 text has the start of a long SEQUENCE.
            let (der, after) = der_length(rest).and_then(|it| rest.split_at_checked(it)).ok_or_else(error)?;
            found.push(der.to_vec());
            after
        } else if rest.starts_with(&LAST[DASHES.len()..]) || matches!(rest, [1..=8, ..] | [0, b'-', 0, ..]) {
            // A block without its start, other binary data, or PEM in UTF-16.
            return Err(error());
        } else {
            &rest[1..]
        };
    }
    Ok(found)
}

/// Returns what a certificate or key file contains (certificate, private key and so on) if the whole file is a single
/// DER object; `None` otherwise.
fn raw_der_kind(bytes: &[u8]) -> Option<Kind> {
    (der_length(bytes) == Some(bytes.len())).then(|| detect_kind(bytes).unwrap_or(Kind::Other))
}

/// Returns the length of the SEQUENCE at the start of `der`, including its tag and length bytes (X.690 §8.1.3).
fn der_length(der: &[u8]) -> Option<usize> {
    let (&[0x30, first], rest) = der.split_first_chunk::<2>()? else { return None };
    let count = usize::from(first & 0x7f);
    if first & 0x80 == 0 {
        return Some(2 + count);
    }
    let length = rest.get(..count).filter(|_| (1..=4).contains(&count))?;
    Some(2 + count + length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

/// Detects the kind of a DER object from the first element of its outer SEQUENCE. That element is either a version
/// number, or a nested SEQUENCE that begins with a version (RFC 5280 §4.1) or an algorithm OID (RFC 5958 §3).
fn detect_kind(der: &[u8]) -> Option<Kind> {
    let header_len = |der: &[u8]| -> Option<usize> {
        let long = usize::from(der.get(1)? & 0x7f);
        Some(if der[1] & 0x80 == 0 { 2 } else { 2 + long })
    };
    let first = der.get(header_len(der)?..)?;
    match first {
        // RFC 7292 §4: PKCS #12.
        [2, 1, 3, ..] => Some(Kind::Bundle),
        [2, 1, ..] => Some(Kind::Key),
        [0x30, ..] => match first.get(header_len(first)?..)? {
            // RFC 2986 §4.1: a certificate request.
            [2, 1, 0, ..] => Some(Kind::Csr),
            [0xa0 | 2, ..] => Some(Kind::Certificate),
            [6, ..] => Some(Kind::EncryptedKey),
            _ => None,
        },
        // RFC 5652 §3: PKCS #7.
        [6, ..] => Some(Kind::Bundle),
        _ => None,
    }
}

/// Returns the line number of a byte offset, counted from 1. A line ends with CR, LF or both.
fn line_of(text: &[u8], position: usize) -> usize {
    let before = &text[..position];
    let ends = before.iter().enumerate().filter(|(position, byte)| match byte {
        b'\n' => true,
        b'\r' => text.get(position + 1) != Some(&b'\n'),
        _ => false,
    });
    ends.count() + 1
}

#[cfg(test)]
mod tests;
