//! A wall clock that is wrong, and that jumps when it is told to. The monotonic clock goes on as it is.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// A wall clock that is wrong, for one node or for several.
#[derive(Clone, Debug)]
pub struct SkewedClock {
    library: PathBuf,
    offset_file: PathBuf,
}

impl SkewedClock {
    /// Makes a clock that is so many seconds ahead. `name` is the name of its files in `directory`. The clock is a
    /// library, compiled by the `cc` that Rust links with.
    pub fn new(directory: &Path, name: &str, seconds: i64) -> Self {
        let source = directory.join("clock.c");
        let library = directory.join(format!("{name}.so"));
        fs::write(&source, include_str!("clock.c")).unwrap();
        let compiled =
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status().unwrap();
        assert!(compiled.success(), "cc does not compile {}", source.display());
        let clock = Self { library, offset_file: directory.join(name) };
        clock.set(seconds);
        clock
    }

    /// Sets how many seconds the clock is ahead from now on; a negative number is behind.
    pub fn set(&self, seconds: i64) {
        // The file is replaced and not rewritten, because a node may read it at any moment.
        let next = self.offset_file.with_extension("next");
        fs::write(&next, seconds.to_string()).unwrap();
        fs::rename(next, &self.offset_file).unwrap();
    }

    /// Environment variables that give a program this clock.
    pub fn environment(&self) -> [(&'static str, &Path); 2] {
        [("LD_PRELOAD", &self.library), ("CLOCK_AHEAD", &self.offset_file)]
    }
}
