//! Splits large memory copies, to avoid a slow path of `memcpy`.
//!
//! Above about 2 KiB, glibc copies with `rep movsb`. On AMD Zen 3, that takes 20 times as long if the destination's
//! offset in its page is a few bytes above the source's. This is exactly what happens when a payload is copied from the
//! start of one buffer to behind a frame or record header in another.

/// The largest copy, in bytes, for which glibc's `memcpy` does not use `rep movsb`.
pub const CHUNK_BYTES: usize = 2048;

/// Appends `bytes` to `out` like `Vec::extend_from_slice`, but in copies of at most [`CHUNK_BYTES`].
#[inline]
pub fn append(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len());
    bytes.chunks(CHUNK_BYTES).for_each(|chunk| out.extend_from_slice(chunk));
}
