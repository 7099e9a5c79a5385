//! Certificates and keys as people save them: PEM (RFC 7468) with or without line ends, indented, with text around it,
//! or several files joined; and plain DER.
//!
//! Everything in a file counts. A damaged or incomplete part is an error that names its line, and is never skipped.
//! Messages repeat nothing of the content, since there may be a key in it.

use std::{fmt, path::Path};

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use memchr::memmem::{find, find_iter};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{
    secret::Secret,
    worker::file_watch::{self, DisplayPath},
};

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
/// The dashes at either end of a BEGIN or END line.
const DASHES: &[u8] = b"-----";

/// Accepts base64 without padding, as some programs write it. The length inside the DER shows whether something is
/// missing.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The contents of one file, in their order.
pub(crate) struct Pem<'a> {
    path: &'a Path,
    items: Vec<Item>,
}

/// One certificate, key or other object of a file.
#[derive(Debug, PartialEq, Eq)]
struct Item {
    kind: Kind,
    /// The line where it begins, counted from 1.
    line: usize,
    /// The DER content. Empty for kinds that are not used.
    der: Secret<Vec<u8>>,
}

/// The kind of an object in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Certificate,
    Key,
    /// A private key that is encrypted with a passphrase.
    EncryptedKey,
    /// A private key in the format of OpenSSH.
    SshKey,
    /// A bundle: PKCS #7 or PKCS #12.
    Bundle,
    Csr,
    PublicKey,
    /// Something else that is not needed here, such as parameters of keys or a list of revoked certificates.
    Other,
}

/// Why a file cannot be read, and at which line.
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
    pub(crate) fn read(path: &Path) -> Result<Pem<'_>, String> {
        Pem::parse(path, &file_watch::read(path)?)
    }

    /// Reads the content of a file. `path`: its name, for messages.
    pub(crate) fn parse<'a>(path: &'a Path, content: &Secret<Vec<u8>>) -> Result<Pem<'a>, String> {
        match parse_items(content.reveal()) {
            Ok(items) => Ok(Pem { path, items }),
            Err(error) => Err(format!("{}: {error}", DisplayPath(path))),
        }
    }

    /// All certificates with the lines where they begin. There is at least one, or an error.
    pub(crate) fn certificates(&self) -> Result<Vec<(usize, CertificateDer<'static>)>, String> {
        let certificates = self.items.iter().filter(|item| item.kind == Kind::Certificate);
        let found: Vec<_> = certificates.map(|item| (item.line, item.der.reveal().clone().into())).collect();
        if !found.is_empty() {
            return Ok(found);
        }
        let path = DisplayPath(self.path);
        Err(if self.has(Kind::Bundle) {
            format!(
                "{path}: the certificates are in a bundle (PKCS #7 or #12): take them out with `openssl pkcs7 \
                 -print_certs -in {path} -out FILE`, or `openssl pkcs12 -nodes -in {path} -out FILE`"
            )
        } else if self.has(Kind::Csr) {
            format!("{path}: this is the request for a certificate, not the certificate that came of it")
        } else if self.has(Kind::Key) || self.has(Kind::EncryptedKey) {
            format!("{path}: a private key is in there, and no certificate: are the two files exchanged?")
        } else {
            format!("{path}: no certificate in there")
        })
    }

    /// All private keys that can be used without a passphrase. There is at least one, or an error.
    pub(crate) fn keys(&self) -> Result<Vec<PrivateKeyDer<'static>>, String> {
        let path = DisplayPath(self.path);
        let keys = self.items.iter().filter(|item| item.kind == Kind::Key);
        let keys = keys.map(|item| PrivateKeyDer::try_from(item.der.reveal().clone()));
        // The library's error would say nothing more.
        let found: Vec<_> = keys
            .collect::<Result<_, _>>()
            .map_err(|_| format!("{path}: a key of a kind that is not known"))?;
        if !found.is_empty() {
            return Ok(found);
        }
        Err(if self.has(Kind::EncryptedKey) {
            format!(
                "{path}: the private key is encrypted, and nobody is there to type its passphrase: write it without \
                 one with `openssl pkey -in {path} -out FILE`"
            )
        } else if self.has(Kind::SshKey) {
            format!(
                "{path}: the private key is in the format of OpenSSH: `ssh-keygen -p -N '' -m PKCS8 -f {path}` \
                 writes it anew"
            )
        } else if self.has(Kind::Bundle) {
            format!(
                "{path}: the private key is in a bundle (PKCS #12): take it out with `openssl pkcs12 -nodes -in \
                 {path} -out FILE`"
            )
        } else if self.has(Kind::PublicKey) {
            format!("{path}: a public key is in there, and no private key")
        } else if self.has(Kind::Certificate) {
            format!("{path}: a certificate is in there, and no private key")
        } else {
            format!("{path}: no private key in there")
        })
    }

    pub(crate) fn path(&self) -> DisplayPath<'_> {
        DisplayPath(self.path)
    }

    /// Whether there is a private key of any kind in the file.
    pub(crate) fn has_key(&self) -> bool {
        [Kind::Key, Kind::EncryptedKey, Kind::SshKey].into_iter().any(|kind| self.has(kind))
    }

    fn has(&self, kind: Kind) -> bool {
        self.items.iter().any(|item| item.kind == kind)
    }
}

/// Reads the objects of a file. Pure, like everything below.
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
            return Err(error(begin, "this BEGIN line is damaged: it has five dashes at either end"));
        };
        let end = find(&text[body..], DASHES).map(|end| body + end);
        let Some(end) = end.filter(|end| text[*end..].starts_with(END)) else {
            return Err(error(begin, "what begins here has no END line: the file is cut off or damaged"));
        };
        let (end_label, after) = self::label(text, end + END.len());
        if end_label != label {
            return Err(error(begin, "the END line of what begins here is of something else, or cut off"));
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
            Err(error(0, "this is no PEM: that has a line `-----BEGIN CERTIFICATE-----`, or one of a key"))
        }
    }
}

/// Checks the text between two objects. It may be anything, except a damaged BEGIN or END line.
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
            "an END line without its BEGIN line: what is before it is incomplete"
        } else {
            "this line is damaged: it has five plain dashes at either end"
        };
        return Err(ParseError { line: line_of(text, range.start + position), cause });
    }
    Ok(())
}

/// The words at position `at`, and the position behind the dashes that follow them, if they do.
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

/// Reads the text between a BEGIN and an END line. The number in an error is its position in `body`.
fn parse_item(label: Kind, line: usize, body: &[u8]) -> Result<Item, (usize, &'static str)> {
    // RFC 1421 §4.6.1.1: a key encrypted by `openssl rsa -des3 -traditional` looks like this.
    let is_encrypted = label == Kind::Key && find(body, b"ENCRYPTED").is_some();
    if is_encrypted || !matches!(label, Kind::Certificate | Kind::Key) {
        let kind = if is_encrypted { Kind::EncryptedKey } else { label };
        return Ok(Item { kind, line, der: Secret::default() });
    }
    let mut text = Vec::with_capacity(body.len());
    let mut bytes = body.iter().enumerate();
    while let Some((position, byte)) = bytes.next() {
        match byte {
            byte if byte.is_ascii_whitespace() => {}
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' | b'=' => text.push(*byte),
            // A line end written as `\n` or `\r`, as in JSON and environment variables.
            b'\\' if matches!(body.get(position + 1), Some(b'n' | b'r')) => {
                let _escaped = bytes.next();
            }
            _ => return Err((position, "there is something in it that is not base64")),
        }
    }
    const INCOMPLETE: &str = "some of what begins here is missing";
    let mut der = BASE64.decode(&text).map_err(|_| (0, INCOMPLETE))?;
    match der_length(&der) {
        Some(length) if length <= der.len() => der.truncate(length),
        _ => return Err((0, INCOMPLETE)),
    }
    // Some objects have the wrong label, but their content is beyond doubt.
    Ok(Item { kind: detect_kind(&der).unwrap_or(label), line, der: Secret::new(der) })
}

/// The kind of the object in a file that is nothing but DER; `None` for other files.
fn raw_der_kind(bytes: &[u8]) -> Option<Kind> {
    (der_length(bytes) == Some(bytes.len())).then(|| detect_kind(bytes).unwrap_or(Kind::Other))
}

/// The length of the sequence at the beginning of `der`, its head included (X.690 §8.1.3).
fn der_length(der: &[u8]) -> Option<usize> {
    let (&[0x30, first], rest) = der.split_first_chunk::<2>()? else { return None };
    let count = usize::from(first & 0x7f);
    if first & 0x80 == 0 {
        return Some(2 + count);
    }
    let length = rest.get(..count).filter(|_| (1..=4).contains(&count))?;
    Some(2 + count + length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

/// The kind of an object, by the first element of its sequence. That is a version, or another sequence which begins
/// with a version (RFC 5280 §4.1) or with the name of an algorithm (RFC 5958 §3).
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

/// The line of a position, counted from 1. A line ends with CR, LF or both.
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
