//! Writes log lines to standard output, which the old and the new process of a reload share.

use std::io::{self, Write as _};

/// The largest write to a pipe that Linux does not interleave with others (pipe(7)).
const PIPE_BUF: usize = 4096;

pub(super) fn write(lines: &[u8]) -> io::Result<()> {
    atomic_writes(lines).try_for_each(|lines| io::stdout().write_all(lines))
}

/// Splits text into runs of whole lines of at most [`PIPE_BUF`] bytes. A longer line stands alone.
fn atomic_writes(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let fitting = memchr::memrchr(b'\n', &text[..text.len().min(PIPE_BUF)]);
        let end = fitting.or_else(|| memchr::memchr(b'\n', text))?;
        text.split_off(..=end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_is_atomic_or_a_single_line() {
        let lines = [0, 300, 2047, 4095, 4096].map(|length| "x".repeat(length) + "\n");
        for (first, second) in lines.iter().flat_map(|first| lines.iter().map(move |second| (first, second)))
        {
            let text = format!("{first}{second}").repeat(20).into_bytes();
            assert_eq!(Vec::from_iter(atomic_writes(&text)).concat(), text);
            for write in atomic_writes(&text) {
                let inner = write.strip_suffix(b"\n").unwrap();
                assert!(write.len() <= PIPE_BUF || !inner.contains(&b'\n'));
            }
        }
    }
}
