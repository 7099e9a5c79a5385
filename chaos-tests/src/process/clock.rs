//! A skewed wall clock that a test can step. The monotonic clock is not affected.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::preload;

/// A wall clock with an artificial offset, which a test gives to one or more nodes.
#[derive(Clone, Debug)]
pub struct SkewedClock {
    library: PathBuf,
    offset_file: PathBuf,
}

impl SkewedClock {
    /// Creates a clock that is `seconds` ahead. `name` is the name of its files in `directory`.
    pub fn new(directory: &Path, name: &str, seconds: i64) -> Self {
        let library = preload::compile(directory, name, include_str!("clock.c"));
        let clock = Self { library, offset_file: directory.join(name) };
        clock.set(seconds);
        clock
    }

    /// Sets how many seconds the skewed test clock is ahead of the real time; a negative value puts it behind.
    pub fn set(&self, seconds: i64) {
        // Replace the file atomically, because a node may read it at any moment.
        let next = self.offset_file.with_extension("next");
        fs::write(&next, seconds.to_string()).unwrap();
        fs::rename(next, &self.offset_file).unwrap();
    }

    /// Returns the environment variables that make a process use this skewed test clock.
    pub fn environment(&self) -> [(&'static str, &Path); 2] {
        [("LD_PRELOAD", &self.library), ("CLOCK_AHEAD", &self.offset_file)]
    }
}
