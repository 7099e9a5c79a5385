//! Percent-encoding (RFC 3986 §2.1).

/// The percent-decoded bytes of a URL path, each with its encoded length: 3 for a `%XX` escape, otherwise 1.
#[inline]
pub fn decoded_bytes(path: &str) -> impl Iterator<Item = (u8, usize)> {
    let mut rest = path.as_bytes();
    std::iter::from_fn(move || next_byte(rest).inspect(|(_, len)| rest = &rest[*len..]))
}

/// Decodes a form-urlencoded value: `%20` and `+` are spaces. A `%` that does not start an escape is kept.
#[inline]
pub fn form_decoded(mut rest: &[u8]) -> impl Iterator<Item = u8> + '_ {
    std::iter::from_fn(move || {
        let (byte, length) = next_byte(rest)?;
        rest = &rest[length..];
        Some(if (byte, length) == (b'+', 1) { b' ' } else { byte })
    })
}

/// The first decoded byte of `text`, and its encoded length.
#[inline]
pub fn next_byte(text: &[u8]) -> Option<(u8, usize)> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    match *text {
        [b'%', high, low, ..] => {
            Some(digit(high).zip(digit(low)).map_or((b'%', 1), |(high, low)| (high << 4 | low, 3)))
        }
        [byte, ..] => Some((byte, 1)),
        [] => None,
    }
}

/// Leaves only the unreserved characters unencoded (RFC 3986 §2.3).
pub fn write_component(value: &[u8], out: &mut Vec<u8>) {
    write_encoded(value, |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte), out);
}

/// Appends `value`, with an escape for each byte that is not kept.
pub fn write_encoded(value: &[u8], is_kept: impl Fn(u8) -> bool, out: &mut Vec<u8>) {
    let digit = |half: u8| b"0123456789ABCDEF"[usize::from(half)];
    for &byte in value {
        match is_kept(byte) {
            true => out.push(byte),
            false => out.extend([b'%', digit(byte >> 4), digit(byte & 15)]),
        }
    }
}
