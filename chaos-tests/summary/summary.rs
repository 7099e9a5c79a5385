//! Lists and counts the tests that all test programs of this `cargo test` have skipped.

#[allow(clippy::print_stderr, reason = "this program only prints")]
fn main() {
    let path = flotilla_panics::skipped_list();
    let skipped = std::fs::read_to_string(&path).unwrap_or_default();
    let _absent = std::fs::remove_file(path);
    eprintln!("\n{skipped}skipped in total: {}\n", skipped.lines().count());
}
