//! The queue between the threads that log and standard error. A reader that stalls must not stall a worker or Raft, so
//! a full queue drops lines, and counts them.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use nix::sys::signal::SigSet;

const BYTES_MAX: usize = 1 << 20;
/// How long a process that ends waits for its last lines to be read.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(200);

static STDERR: LogQueue = LogQueue::new();

struct LogQueue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    lines: VecDeque<Box<[u8]>>,
    /// Includes the line that is being written.
    bytes: usize,
    dropped: u64,
    /// Why the last write failed.
    error: Option<io::ErrorKind>,
}

/// Queues each write as one line.
pub(super) struct QueueWriter;

pub struct FlushOnDrop;

pub(super) fn start() -> io::Result<()> {
    let write = || {
        // A supervisor keeps signals pending across its `exec`, which needs every thread to block them.
        let _best_effort = SigSet::all().thread_block();
        let mut reported = 0;
        loop {
            STDERR.write_next(&mut io::stderr());
            let lost = dropped() - reported;
            if lost > 0 && STDERR.lock().bytes == 0 {
                reported += lost;
                tracing::warn!(
                    lines = lost,
                    "log lines were dropped, because standard error was not writable"
                );
            }
        }
    };
    thread::Builder::new().name("log".to_owned()).spawn(write).map(drop)
}

/// Waits briefly for the queued lines to be written, before the process ends.
pub fn flush() {
    drop(STDERR.changed.wait_timeout_while(STDERR.lock(), FLUSH_TIMEOUT, |state| state.bytes > 0));
}

pub(super) fn dropped() -> u64 {
    STDERR.lock().dropped
}

pub fn fault() -> Option<String> {
    STDERR.fault()
}

impl LogQueue {
    const fn new() -> Self {
        Self {
            state: Mutex::new(State { lines: VecDeque::new(), bytes: 0, dropped: 0, error: None }),
            changed: Condvar::new(),
        }
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.lock();
        if state.bytes >= BYTES_MAX {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push_back(line.into());
        self.changed.notify_all();
    }

    fn fault(&self) -> Option<String> {
        match *self.lock() {
            State { error: Some(error), .. } => {
                Some(format!("failed to write the node's log to standard error: {error}"))
            }
            State { bytes, .. } => (bytes > BYTES_MAX / 2)
                .then(|| "nothing reads the node's standard error, so log lines are lost".to_owned()),
        }
    }

    /// Waits for a line, and writes it without holding the lock, until that succeeds.
    fn write_next(&self, output: &mut impl Write) {
        let waited = self.changed.wait_while(self.lock(), |state| state.lines.is_empty());
        let line = waited.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default();
        while let Err(error) = output.write_all(&line) {
            self.lock().error = Some(error.kind());
            thread::park_timeout(RETRY_DELAY);
        }
        let mut state = self.lock();
        (state.bytes, state.error) = (state.bytes - line.len(), None);
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        STDERR.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        flush();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn a_reader_that_stalls_costs_lines_but_blocks_no_thread_that_logs() {
        let (queue, (mut reader, mut writer)) = (LogQueue::new(), io::pipe().unwrap());
        // More than a pipe holds.
        let line = vec![b'x'; BYTES_MAX / 4];
        thread::scope(|scope| {
            scope.spawn(|| (0..4).for_each(|_| queue.write_next(&mut writer)));
            (0..10).for_each(|_| queue.push(&line));
            assert_eq!(queue.lock().dropped, 6);
            reader.read_exact(&mut vec![0; BYTES_MAX]).unwrap();
        });
        assert_eq!(queue.lock().bytes, 0);
    }

    #[test]
    fn a_write_that_fails_is_a_fault_until_it_succeeds() {
        /// Is full until the queue has reported that.
        struct Disk<'a>(&'a LogQueue, Vec<u8>);
        impl Write for Disk<'_> {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.fault().ok_or(io::ErrorKind::StorageFull)?;
                self.1.write(bytes)
            }

            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let queue = LogQueue::new();
        let mut disk = Disk(&queue, Vec::new());
        queue.push(b"line");
        queue.write_next(&mut disk);
        assert_eq!((disk.1, queue.fault()), (b"line".to_vec(), None));
    }
}
