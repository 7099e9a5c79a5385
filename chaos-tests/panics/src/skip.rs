//! Reports tests that skip themselves at run time, which Rust's test harness would only show as `ok`.

use std::{
    collections::BTreeSet,
    env,
    ffi::c_int,
    io::{self, Write as _},
    os::unix::process::parent_id,
    path::PathBuf,
    sync::{Mutex, Once, PoisonError},
};

/// A line for each skipped test, with its name and the reason.
static SKIPPED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

#[expect(unsafe_code, reason = "the standard harness has no hook at the end of a run")]
// SAFETY: this is the signature in C89, and any function pointer is a valid argument.
unsafe extern "C" {
    safe fn atexit(callback: extern "C" fn()) -> c_int;
}

/// Records that the current test, or a part of it, is skipped. The test program lists these tests when it exits.
///
/// # Panics
///
/// If `FLOTILLA_REQUIRE=all` is set, as in CI.
pub fn skip(reason: &str) {
    static REGISTER: Once = Once::new();
    let is_required = env::var_os("FLOTILLA_REQUIRE").is_some_and(|required| required == "all");
    assert!(!is_required, "{reason}, and FLOTILLA_REQUIRE=all allows no skipped tests");
    let line = format!("{}: {reason}", crate::thread_name());
    SKIPPED.lock().unwrap_or_else(PoisonError::into_inner).insert(line);
    REGISTER.call_once(|| assert_eq!(atexit(report), 0, "failed to register the report of skipped tests"));
}

extern "C" fn report() {
    let skipped = SKIPPED.lock().unwrap_or_else(PoisonError::into_inner);
    let lines: String = skipped.iter().map(|line| format!("SKIPPED {line}\n")).collect();
    let _closed = writeln!(io::stderr(), "{lines}{} skipped, and counted as passed above\n", skipped.len());
    crate::append(&skipped_list(), &lines);
}

/// The file in which the test programs of one `cargo test` list their skipped tests. `chaos-tests/summary` prints it.
pub fn skipped_list() -> PathBuf {
    env::temp_dir().join(format!("flotilla-skipped-{}", parent_id()))
}
