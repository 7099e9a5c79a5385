//! Builds the example filters, which are written with the proxy-wasm Rust SDK and run in both Envoy and Flotilla.
//!
//! This needs only `rustup target add wasm32-unknown-unknown`. Where rustup cannot download, a second compiler named
//! `rustc-wasm` also works; `.ci/run` installs it.

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use crate::peers;

/// The target triple for which the WebAssembly test filters are built.
pub const TARGET: &str = "wasm32-unknown-unknown";

/// Builds `chaos-tests/filters` and returns the directory with a `NAME.wasm` for each example. Without a WebAssembly
/// compiler this returns `None`, like [`peers::program`].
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

/// Runs a `cargo` command that builds for [`TARGET`] in `directory`, and returns the output directory.
pub fn build(directory: &Path, command: &str) -> Option<PathBuf> {
    let compiler = compiler()?;
    let target_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/filters");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let words = command.split(' ');
    let mut command = Command::new(cargo);
    command.args(words).arg("--target-dir").arg(&target_dir);
    // The flags of the enclosing build are for a different target.
    command.env("RUSTC", compiler).env_remove("RUSTFLAGS").env_remove("CARGO_ENCODED_RUSTFLAGS");
    let output = command.current_dir(directory).stdin(Stdio::null()).output().expect("failed to run cargo");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Some(target_dir.join(TARGET).join("release"))
}

/// Finds a `rustc` that has the standard library for the WebAssembly target installed.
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
