//! Path normalisation, and the other ways in which an upstream server may interpret a path. Pure.
//!
//! Every decision on a path uses the form that [`normalize`] returns. Servers disagree about the rest: nginx decodes
//! `%2F`, IIS and URL parsers treat `\` as `/`, Tomcat drops `;parameters`, and many frameworks do not resolve dot
//! segments. [`interpretations`] lists their results for a path, so that the caller can verify that its decision holds
//! for all of them.
//!
//! All functions take a path without its query. Paths are case-sensitive, and are decoded only once.

use std::borrow::Cow;

use flotilla_http::{
    byte_set::ByteSet,
    head::Head,
    percent::{decoded_bytes, next_byte},
};

/// Maximum number of interpretations of one request path, that is, of the different paths that upstream servers might
/// normalize it to. A path that exceeds this limit, or `INTERPRETATION_BYTES_MAX` for their total size, counts as
/// ambiguous. Each interpretation is matched against the routes, so without these limits one short request could use as
/// much CPU time as hundreds of normal ones.
const INTERPRETATIONS_MAX: usize = 64;
const INTERPRETATION_BYTES_MAX: usize = 256 * 1024;

/// Characters that may appear in a URL path segment either percent-encoded or literally, and that are neither
/// unreserved nor separators: those of RFC 3986 §3.3, and those that browsers send unencoded anyway.
const RESERVED: &[u8] = b"!$&'()*+,=:@[]^|";

/// The path of a request as the client sent it, kept because the path in the request head has been normalised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OriginalPath {
    pub sent: String,
    /// The normalised form of the path that the client sent. If the request head later has a different path, a
    /// WebAssembly filter or a tower layer has replaced it.
    pub normalized: String,
}

impl OriginalPath {
    /// Replaces the path of a request with its normalised form. Returns the original if that differs.
    #[inline]
    pub fn normalize(request: &mut Head) -> Option<Box<OriginalPath>> {
        let sent = request.path();
        let normalized = Some(normalize(sent)).filter(|normalized| normalized != sent)?;
        let original = OriginalPath { sent: sent.to_owned(), normalized: normalized.into_owned() };
        request.set_path_before_query(&original.normalized);
        Some(Box::new(original))
    }

    /// Restores the path that the client sent in a request whose path was normalised, unless the path has been
    /// rewritten since.
    pub fn restore(&self, request: &mut Head) {
        if self.normalized == request.path() {
            request.set_path_before_query(&self.sent);
        }
    }
}

/// Whether a request path is already normalised and cannot be interpreted differently by different upstream servers.
/// For most requests, this scan is the only cost of path normalisation.
#[inline]
pub fn is_plain(path: &(impl AsRef<[u8]> + ?Sized)) -> bool {
    static ORDINARY: ByteSet = ByteSet::range(0..=0x7f).without(b"%\\;/");
    let path = path.as_ref();
    path.iter().enumerate().all(|(index, &byte)| {
        ORDINARY.contains(byte) || byte == b'/' && !matches!(path.get(index + 1), Some(b'/' | b'.'))
    })
}

/// Normalises a path as RFC 3986 §6.2.2 does, and merges repeated slashes.
///
/// Unreserved characters are decoded, other escapes get upper-case digits, and dot segments are resolved. Non-ASCII
/// bytes and a `%` that does not start an escape are encoded. A target that is not a path (`*`) is returned unchanged.
pub fn normalize(path: &str) -> Cow<'_, str> {
    if is_plain(path) || !path.starts_with('/') {
        return Cow::Borrowed(path);
    }
    Cow::Owned(Interpretation::NORMAL.apply(&normalize_escapes(path)).path)
}

/// Returns all paths that an upstream server might resolve the request path `path` to, since servers differ in how they
/// decode and normalise paths. The first is the normalised path, and all have normalised percent-encoding. Returns
/// `None` if there are too many to check.
pub fn interpretations(path: &str) -> Option<impl Iterator<Item = String> + use<>> {
    Some(resolve_all(path)?.map(|resolved| resolved.path))
}

/// Whether any upstream server may interpret the request path as having a `..` that climbs above the root, and thus out
/// of any prefix that the proxy prepends.
pub(crate) fn escapes_root(path: &str) -> bool {
    !(path.starts_with('/') && is_plain(path))
        && finest_segments(&normalize_escapes(path)).any(|segment| segment == "..")
        && resolve_all(path).is_none_or(|mut all| all.any(|resolved| resolved.escapes_root))
}

/// Returns the number of segments in a request path that some upstream server may interpret as `.` or `..`.
pub fn count_dot_segments(path: &str) -> usize {
    if path.starts_with('/') && is_plain(path) {
        return 0;
    }
    finest_segments(&normalize_escapes(path)).filter(|segment| matches!(*segment, "." | "..")).count()
}

/// Whether some upstream server may read the request path as starting with two slashes, as in `//name`, where `name`
/// could be taken for either a path segment or a host.
pub(crate) fn has_empty_first_segment(path: &str) -> bool {
    let path = normalize_escapes(path);
    let mut segments = finest_segments(&path);
    segments.next() == Some("") && segments.any(|segment| !segment.is_empty())
}

/// Returns a normalised request path without the `;parameters` of its last segment. Returns `None` unless those
/// parameters are the only part of the path that upstream servers may interpret differently.
pub(crate) fn without_final_parameters(normalized: &str) -> Option<&str> {
    let (path, parameters) = normalized.split_once(';')?;
    (!parameters.contains('/')
        && Interpretation::relevant_deviations(normalized) == Interpretation::PARAMETERS)
        .then_some(path)
}

/// Whether the request path that the client sent differs from its normalised form at most in percent-encoding. If so,
/// the set of paths that upstream servers might resolve it to is the same for both forms.
pub(crate) fn has_same_interpretations(sent: &str, normalized: &str) -> bool {
    sent == normalized || normalize_escapes(sent) == normalized
}

/// Strips `prefix` from a URL path like [`str::strip_prefix`], but treats a character and its percent-encoded form as
/// equal. The exception is `%2F`, which does not match `/`.
pub(crate) fn strip_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let (mut rest, mut prefix) = (path.as_bytes(), prefix.as_bytes());
    while let Some((expected, expected_len)) = next_byte(prefix) {
        let (byte, len) = next_byte(rest)?;
        if byte != expected || byte == b'/' && len != expected_len {
            return None;
        }
        (rest, prefix) = (&rest[len..], &prefix[expected_len..]);
    }
    path.get(path.len() - rest.len()..)
}

/// Whether a route's configured path or pattern contains text, such as `%2f` or `//`, that path normalisation or an
/// upstream server's decoding would change. Such a pattern might never match a normalised request path, so the proxy
/// also compares it with the path as the client sent it.
pub(crate) fn contains_non_normal_spelling(pattern: &str) -> bool {
    outside_negated_classes(pattern)
        .any(|part| part.contains(['%', ';', '#']) || part.contains("//") || !part.is_ascii())
}

/// Whether a route's path pattern contains `%7E`, a percent-encoded `~`. Such a pattern must also match a literal `~`,
/// because some URL encoders still escape it, as RFC 1738 required, and others do not.
///
/// No other unreserved character is treated this way. For example, `%2e` in a pattern does not match a literal dot.
pub(crate) fn contains_encoded_tilde(pattern: &str) -> bool {
    outside_negated_classes(pattern)
        .any(|part| ["%7E", "%7e", "%7[Ee]", "%7[eE]"].iter().any(|tilde| part.contains(tilde)))
}

/// Returns two variants of the path, with every `~` encoded as `%7E` and as `%7e`. Returns nothing if the path has no
/// `~`.
pub(crate) fn encode_tildes(path: &str) -> impl Iterator<Item = String> {
    let escapes: &[&str] = if path.contains('~') { &["%7E", "%7e"] } else { &[] };
    escapes.iter().map(|escape| path.replace('~', escape))
}

/// Returns the other spellings of a normalised request path in which a route's pattern may be written: with escapes in
/// lower case, with non-ASCII characters decoded, and also with `#`, which no request can have unescaped.
pub(crate) fn alternate_spellings(normalized: &str) -> [String; 3] {
    let (mut lower, mut decoded, mut at) = (String::new(), Vec::new(), 0);
    for (byte, len) in decoded_bytes(normalized) {
        let text = normalized.as_bytes()[at..at + len].iter().copied();
        at += len;
        lower.extend(
            text.clone().map(|byte| char::from(if len > 1 { byte.to_ascii_lowercase() } else { byte })),
        );
        if byte.is_ascii() { decoded.extend(text) } else { decoded.push(byte) }
    }
    let decoded = String::from_utf8_lossy(&decoded).into_owned();
    let plain = decoded.replace("%23", "#");
    [lower, decoded, plain]
}

/// One way in which an upstream server may interpret a request path, expressed as a set of deviations from the proxy's
/// own path normalisation, [`normalize`].
#[derive(Clone, Copy)]
struct Interpretation(u16);

/// A request path as one kind of upstream server would resolve it, under that server's rules for percent-decoding and
/// dot segments.
struct ResolvedPath {
    path: String,
    escapes_root: bool,
}

impl Interpretation {
    const NORMAL: Interpretation = Interpretation(0);

    /// A path parsing flag that describes an upstream server that treats `%2F` (an encoded slash) as a path segment
    /// separator.
    const ENCODED_SLASH: u16 = 1;
    /// A path parsing flag that describes an upstream server that treats `\` in a request path as a segment separator.
    const BACKSLASH: u16 = 1 << 1;
    /// A path parsing flag that describes an upstream server that treats `%5C` (an encoded backslash) as a path segment
    /// separator.
    const ENCODED_BACKSLASH: u16 = 1 << 2;
    /// A path parsing flag that describes an upstream server that drops `;` parameters from a request path before
    /// percent-decoding it.
    const PARAMETERS: u16 = 1 << 3;
    /// Path parsing flag for an upstream server that drops `;` path parameters after percent-decoding, so that `%3B`
    /// also starts a parameter.
    const DECODED_PARAMETERS: u16 = 1 << 4;
    /// Flag for an upstream server that percent-decodes the [`RESERVED`] characters when it interprets a request path.
    const DECODE_RESERVED: u16 = 1 << 5;
    /// Path parsing flag for an upstream server that treats `.` and `..` in a request path as ordinary segments.
    const KEEP_DOTS: u16 = 1 << 6;
    /// Path parsing flag for an upstream server that does not merge repeated slashes.
    const KEEP_EMPTY: u16 = 1 << 7;
    /// Flag for an upstream server that merges repeated slashes in a request path only after resolving dot segments, so
    /// that `..` removes an empty segment.
    const MERGE_LAST: u16 = 1 << 8;
    /// Path parsing flag: the upstream server treats `name` in the request path `//name/rest` as a host (RFC 3986
    /// §4.2).
    const AUTHORITY: u16 = 1 << 9;

    /// Returns flags for the ways in which upstream servers may differ in parsing this request path, such as treating
    /// `%2F` or a backslash as a separator. The path's percent-encoding must already be normalised.
    fn relevant_deviations(path: &str) -> u16 {
        let has_dots = finest_segments(path).any(|segment| matches!(segment, "." | ".."));
        let first_empty = finest_segments(path).position(str::is_empty);
        let has_empty = first_empty.is_some_and(|index| finest_segments(path).nth(index + 1).is_some());
        let has_separator = ["%2F", "%5C", "\\"].iter().any(|separator| path.contains(separator));
        [
            (Self::ENCODED_SLASH, path.contains("%2F")),
            (Self::BACKSLASH, path.contains('\\')),
            (Self::ENCODED_BACKSLASH, path.contains("%5C")),
            (Self::PARAMETERS, path.contains(';')),
            (Self::DECODED_PARAMETERS, path.contains("%3B") || has_separator && path.contains(';')),
            (
                Self::DECODE_RESERVED,
                decoded_bytes(path).any(|(byte, len)| len > 1 && RESERVED.contains(&byte)),
            ),
            (Self::KEEP_DOTS, has_dots),
            (Self::KEEP_EMPTY, has_empty),
            (Self::MERGE_LAST, has_empty && has_dots),
            (Self::AUTHORITY, has_empty && first_empty == Some(0)),
        ]
        .into_iter()
        .filter_map(|(deviation, is_relevant)| is_relevant.then_some(deviation))
        .sum()
    }

    fn has(self, deviation: u16) -> bool {
        self.0 & deviation != 0
    }

    /// Returns the path to which an upstream server with this set of path parsing rules would resolve the request path
    /// `path`. The percent-encoding of `path` must already be normalised.
    fn apply(self, path: &str) -> ResolvedPath {
        let path = self.decode(path);
        let mut rest = path.strip_prefix('/').unwrap_or(&path);
        if self.has(Self::AUTHORITY) && rest.starts_with('/') {
            rest = rest.trim_start_matches('/').split_once('/').map_or("", |(_host, rest)| rest);
        }
        let (mut segments, mut escapes_root) = (Vec::new(), false);
        let mut input = rest.split('/').peekable();
        while let Some(segment) = input.next() {
            let is_dot = matches!(segment, "." | "..") && !self.has(Self::KEEP_DOTS);
            if is_dot && segment == ".." {
                escapes_root |= segments.pop().is_none();
            }
            let is_merged = segment.is_empty() && !self.has(Self::KEEP_EMPTY | Self::MERGE_LAST);
            if !is_dot && !is_merged {
                segments.push(segment);
            } else if input.peek().is_none() {
                // The trailing slash stays (RFC 3986 §5.2.4).
                segments.push("");
            }
        }
        let mut path = String::with_capacity(rest.len() + 1);
        for segment in segments {
            if self.has(Self::KEEP_EMPTY) || !path.ends_with('/') {
                path.push('/');
            }
            path.push_str(segment);
        }
        ResolvedPath { path, escapes_root }
    }

    /// Drops the `;` parameters of a path and replaces each segment separator with `/`, as a server with these parsing
    /// rules would.
    fn decode(self, path: &str) -> String {
        let mut out = String::with_capacity(path.len());
        let (mut at, mut in_parameter, mut in_decoded_parameter) = (0, false, false);
        for (byte, len) in decoded_bytes(path) {
            let (text, is_escape) = (&path[at..at + len], len > 1);
            at += len;
            in_parameter = in_parameter && text != "/" || text == ";" && self.has(Self::PARAMETERS);
            if in_parameter {
                continue;
            }
            let is_separator = match (byte, is_escape) {
                (b'/', false) => true,
                (b'/', true) => self.has(Self::ENCODED_SLASH),
                (b'\\', false) => self.has(Self::BACKSLASH),
                (b'\\', true) => self.has(Self::ENCODED_BACKSLASH),
                _ => false,
            };
            in_decoded_parameter =
                in_decoded_parameter && !is_separator || byte == b';' && self.has(Self::DECODED_PARAMETERS);
            match byte {
                _ if in_decoded_parameter => {}
                _ if is_separator => out.push('/'),
                _ if self.has(Self::DECODE_RESERVED) && RESERVED.contains(&byte) => {
                    out.push(char::from(byte))
                }
                _ => out.push_str(text),
            }
        }
        out
    }
}

/// Returns the parts of a path regex outside its negated character classes, such as `[^/;]`. Those classes are skipped
/// because they list characters that the path must not contain.
fn outside_negated_classes(pattern: &str) -> impl Iterator<Item = &str> {
    let mut parts = pattern.split("[^");
    let first = parts.next();
    first.into_iter().chain(parts.map(|part| part.split_once(']').map_or(part, |(_, rest)| rest)))
}

fn resolve_all(path: &str) -> Option<impl Iterator<Item = ResolvedPath> + use<>> {
    let path = normalize_escapes(path);
    let relevant = Interpretation::relevant_deviations(&path);
    let count = 1_usize << relevant.count_ones();
    let subsets = (0..=relevant).filter(move |deviations| deviations & !relevant == 0);
    (count <= INTERPRETATIONS_MAX && count * path.len() <= INTERPRETATION_BYTES_MAX)
        .then(|| subsets.map(move |deviations| Interpretation(deviations).apply(&path)))
}

/// Splits a request path into segments at everything that some upstream server treats as a separator, and strips path
/// parameters (`;…`) from each. The path's percent-encoding must already be normalised.
fn finest_segments(path: &str) -> impl Iterator<Item = &str> {
    let segments = path.strip_prefix('/').unwrap_or(path).split(['/', '\\']);
    let segments = segments.flat_map(|part| part.split("%2F")).flat_map(|part| part.split("%5C"));
    segments.map(|segment| {
        let end = [segment.find(';'), segment.find("%3B")].into_iter().flatten().min();
        &segment[..end.unwrap_or(segment.len())]
    })
}

/// Normalises percent-encoding (RFC 3986 §6.2.2.1 and §6.2.2.2). The result is ASCII. A stray `%` is encoded, because
/// `%%32%46` would otherwise become `%2F`.
fn normalize_escapes(path: &str) -> String {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    let mut out = String::with_capacity(path.len());
    for (byte, len) in decoded_bytes(path) {
        let is_unreserved = byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~');
        if is_unreserved || len == 1 && byte.is_ascii() && byte != b'%' {
            out.push(char::from(byte));
        } else {
            out.extend([b'%', HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 0xf)]].map(char::from));
        }
    }
    out
}

#[cfg(test)]
mod tests;
