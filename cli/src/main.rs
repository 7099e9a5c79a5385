//! The `flotilla` binary. All logic is in the library, so that tests in other crates can build the same program as
//! their own binary.

fn main() -> std::process::ExitCode {
    flotilla_cli::main()
}
