//! Sets of bytes that are built at compile time, for checking the syntax of text with one table lookup per byte.
//! Performs no I/O.

use std::ops::RangeInclusive;

pub struct ByteSet([bool; 256]);

impl ByteSet {
    /// The set of bytes that are ASCII letters or digits.
    pub(crate) const ALPHANUMERIC: ByteSet =
        ByteSet::range(b'0'..=b'9').with_range(b'a'..=b'z').with_range(b'A'..=b'Z');

    pub const fn range(range: RangeInclusive<u8>) -> ByteSet {
        ByteSet([false; 256]).with_range(range)
    }

    pub(crate) const fn with_range(mut self, range: RangeInclusive<u8>) -> ByteSet {
        let mut byte = *range.start() as usize;
        while byte <= *range.end() as usize {
            self.0[byte] = true;
            byte += 1;
        }
        self
    }

    pub const fn with(mut self, mut bytes: &[u8]) -> ByteSet {
        while let [byte, rest @ ..] = bytes {
            self.0[*byte as usize] = true;
            bytes = rest;
        }
        self
    }

    pub const fn without(mut self, mut bytes: &[u8]) -> ByteSet {
        while let [byte, rest @ ..] = bytes {
            self.0[*byte as usize] = false;
            bytes = rest;
        }
        self
    }

    #[inline]
    pub fn contains(&self, byte: u8) -> bool {
        self.0[usize::from(byte)]
    }

    /// Whether every byte of `text` is in this byte set. Nearly all inputs pass, so the loop has no early exit and can
    /// be unrolled.
    #[inline]
    pub fn contains_all(&self, text: &[u8]) -> bool {
        let all = |bytes: &[u8]| bytes.iter().fold(true, |all, byte| all & self.contains(*byte));
        let (blocks, rest) = text.as_chunks::<8>();
        blocks.iter().all(|block| all(block)) && all(rest)
    }

    /// Returns how many bytes at the start of `text` are in the set.
    #[inline]
    pub(crate) fn leading(&self, text: &[u8]) -> usize {
        let first_other = |bytes: &[u8]| bytes.iter().position(|byte| !self.contains(*byte));
        let mut rest = text;
        // The loop over a block is unrolled, and needs no check for the end.
        while let Some((block, after)) = rest.split_first_chunk::<8>() {
            if let Some(at) = first_other(block) {
                return text.len() - rest.len() + at;
            }
            rest = after;
        }
        text.len() - rest.len() + first_other(rest).unwrap_or(rest.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_exactly_the_bytes_it_was_built_from() {
        let set = ByteSet::ALPHANUMERIC.with_range(0xfe..=0xff).with(b"\0-").without(b"az");
        for byte in 0..=u8::MAX {
            let is_added = byte.is_ascii_alphanumeric() || matches!(byte, 0 | b'-' | 0xfe..);
            assert_eq!(set.contains(byte), is_added && !matches!(byte, b'a' | b'z'), "{byte}");
        }
        assert!(set.contains_all(b"") && set.contains_all(b"b-0"));
        assert!(!set.contains_all(b"ab") && !set.contains_all(b"bbbbbbbba"));
        for at in 0..20 {
            let mut text = [b'b'; 20];
            assert_eq!(set.leading(&text[..at]), at);
            text[at] = b'a';
            assert_eq!((set.leading(&text), set.contains_all(&text)), (at, false));
        }
    }
}
