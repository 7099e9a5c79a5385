//! Scans and compares text eight or more bytes at a time. Pure.

const ONES: u64 = u64::from_le_bytes([1; 8]);
const HIGH_BITS: u64 = ONES * 0x80;
/// The bit in which the two cases of a letter differ.
pub(crate) const CASE_BITS: u64 = ONES * 0x20;

/// Returns how many bytes come before the first control character. DEL is one (RFC 9110 §5.5).
#[inline(always)]
pub(crate) fn printable_bytes(bytes: &[u8]) -> usize {
    let first_control = |word: &[u8; 8]| {
        // The subtraction borrows first at the first byte below `limit`, which sets that byte's highest bit.
        let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & HIGH_BITS;
        let word = u64::from_le_bytes(*word);
        let controls = below(word, 0x20) | below(word ^ (ONES * 0x7f), 1);
        (controls != 0).then(|| controls.trailing_zeros() as usize / 8)
    };
    let mut rest = bytes;
    // Without an early exit, a block takes a few vector instructions.
    while let Some((block, after)) = rest.split_first_chunk::<16>()
        && !block.iter().fold(false, |any, byte| any | (*byte < b' ') | (*byte == 0x7f))
    {
        rest = after;
    }
    while let Some((word, after)) = rest.split_first_chunk() {
        if let Some(at) = first_control(word) {
            return bytes.len() - rest.len() + at;
        }
        rest = after;
    }
    match bytes.last_chunk() {
        Some(last) => bytes.len() - 8 + first_control(last).unwrap_or(8),
        None => bytes.iter().take_while(|byte| !byte.is_ascii_control()).count(),
    }
}

/// Whether a header value contains a control character other than a tab.
#[inline]
pub(crate) fn has_control_character(mut value: &[u8]) -> bool {
    loop {
        match &value[printable_bytes(value)..] {
            [b'\t', rest @ ..] => value = rest,
            rest => return !rest.is_empty(),
        }
    }
}

/// Like `eq_ignore_ascii_case`, which compares short texts byte by byte.
#[inline]
pub(crate) fn eq_ignore_case(one: &[u8], other: &[u8]) -> bool {
    let is_same = |one: u64, other: u64| one == other || lowercase(one) == lowercase(other);
    one.len() == other.len()
        && is_same(last_word(one), last_word(other))
        && leading_words(one).zip(leading_words(other)).all(|(one, other)| is_same(one, other))
}

/// Returns the words of `bytes` that do not reach its end. With [`last_word`], they contain every byte.
#[inline]
pub(crate) fn leading_words(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes[..bytes.len().saturating_sub(1)].as_chunks().0.iter().map(|word| u64::from_le_bytes(*word))
}

/// Returns the last eight bytes; of a shorter text, all bytes, some of them twice.
#[inline]
pub(crate) fn last_word(bytes: &[u8]) -> u64 {
    match (bytes.last_chunk(), bytes.first_chunk().zip(bytes.last_chunk())) {
        (Some(last), _) => u64::from_le_bytes(*last),
        (None, Some((first, last))) => {
            u64::from(u32::from_le_bytes(*first)) << 32 | u64::from(u32::from_le_bytes(*last))
        }
        (None, None) => bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

#[inline]
fn lowercase(word: u64) -> u64 {
    // No sum carries into the next byte, and its highest bit shows whether the byte is at least `first`.
    let from = |first: u8| (word & !HIGH_BITS) + ONES * u64::from(0x80 - first);
    let capitals = from(b'A') & !from(b'Z' + 1) & !word & HIGH_BITS;
    word | capitals >> 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_is_seen_at_every_position() {
        for length in 1..=41 {
            for (at, byte) in (0..length).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let mut text = vec![b'a'; length];
                text[at] = byte;
                let is_control = byte.is_ascii_control();
                assert_eq!(printable_bytes(&text), if is_control { at } else { length }, "{text:?}");
                assert_eq!(has_control_character(&text), is_control && byte != b'\t', "{text:?}");
                for other_byte in [byte, byte ^ 0x20, byte ^ 0x80, byte ^ 1] {
                    let mut other = vec![b'A'; length];
                    other[at] = other_byte;
                    assert_eq!(eq_ignore_case(&text, &other), text.eq_ignore_ascii_case(&other), "{other:?}");
                }
            }
        }
        assert!(has_control_character(b"a\tb\t\n") && !has_control_character(b""));
        assert!(eq_ignore_case(b"", b"") && !eq_ignore_case(b"aaaaaaaa", b"aaaaaaaaa"));
    }
}
