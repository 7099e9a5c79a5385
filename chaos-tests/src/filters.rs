//! Builds filters: WebAssembly from Rust, as people write them for Envoy and for us.
//!
//! `rustup target add wasm32-unknown-unknown` is all that it takes. Where rustup cannot get anything, a second compiler named
//! `rustc-wasm` does as well; `.ci/run` installs that one.

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use crate::peers;

/// What filters are built for.
pub const TARGET: &str = "wasm32-unknown-unknown";

/// Folder of the modules that `chaos-tests/filters` becomes: `NAME.wasm` for each of its examples. Without a compiler for them
/// this returns `None`, as [`peers::program`] does.
pub fn modules() -> Option<&'static Path> {
    static MODULES: OnceLock<Option<PathBuf>> = OnceLock::new();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("filters");
    MODULES
        .get_or_init(|| {
            Some(
                build(&directory, "build --examples --release --target wasm32-unknown-unknown")?
                    .join("examples"),
            )
        })
        .as_deref()
}

/// Runs a command of `cargo` that builds for [`TARGET`] in a folder, and returns where that is then.
pub fn build(directory: &Path, command: &str) -> Option<PathBuf> {
    let compiler = compiler()?;
    let target_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/filters");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let words = command.split(' ');
    let mut command = Command::new(cargo);
    command.args(words).arg("--target-dir").arg(&target_dir);
    // Flags of the build that runs this test are for another machine.
    command.env("RUSTC", compiler).env_remove("RUSTFLAGS").env_remove("CARGO_ENCODED_RUSTFLAGS");
    let output = command.current_dir(directory).stdin(Stdio::null()).output().expect("cargo runs");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Some(target_dir.join(TARGET).join("release"))
}

/// A compiler that has the standard library for WebAssembly.
fn compiler() -> Option<OsString> {
    let has_target = |rustc: &&str| {
        let result = Command::new(rustc).args(["--print", "target-libdir", "--target", TARGET]).output();
        result.is_ok_and(|output| Path::new(String::from_utf8_lossy(&output.stdout).trim()).is_dir())
    };
    let found = ["rustc", "rustc-wasm"].iter().find(|rustc| has_target(rustc));
    if found.is_none() {
        peers::skip("Rust for wasm32-unknown-unknown");
    }
    found.map(OsString::from)
}
