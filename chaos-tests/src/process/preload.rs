//! Builds `LD_PRELOAD` libraries, with which tests change the environment of a node's process.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Compiles C `code` to the library `NAME.so` in `directory`, with the `cc` that Rust links with, and returns its path.
pub fn compile(directory: &Path, name: &str, code: &str) -> PathBuf {
    let [source, library] = ["c", "so"].map(|extension| directory.join(format!("{name}.{extension}")));
    fs::write(&source, code).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status().unwrap();
    assert!(compiled.success(), "cc failed to compile {}", source.display());
    library
}
