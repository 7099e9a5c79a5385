//! Derives a fuzz target's pseudo-random choices from the bytes of its input. The fuzz targets of `flotilla-proxy`
//! include this file too.

/// A source of pseudo-random decisions for a fuzz target, read from the bytes of the fuzz input. Yields zeroes once the
/// input is exhausted.
pub(crate) struct Choices<'a>(pub(crate) &'a [u8]);

impl<'a> Choices<'a> {
    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        usize::from(self.byte()) % limit
    }

    pub(crate) fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    /// Returns true with a probability of 1 in `n`, decided by the fuzz input.
    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == n - 1
    }

    /// Returns the next `length` bytes of the fuzz input, or all that are left.
    pub(crate) fn bytes(&mut self, length: usize) -> &'a [u8] {
        let (bytes, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        bytes
    }

    /// Consumes up to 47 bytes of the fuzz input and returns them as text; empty if they are not valid UTF-8.
    pub(crate) fn text(&mut self) -> &'a str {
        let length = self.below(48);
        std::str::from_utf8(self.bytes(length)).unwrap_or_default()
    }
}
