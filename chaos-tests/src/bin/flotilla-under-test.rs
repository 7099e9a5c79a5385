//! The `flotilla` program itself, built where tests of this crate find it, and bound to their life.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use flotilla_node::failpoints::Failpoint;
use nix::sys::{prctl::set_pdeathsig, signal::Signal};

/// Misbehaves as the label `fault` of a spec asks for. No other program knows these faults.
fn inject_fault(failpoint: Failpoint, labels: &BTreeMap<String, String>, stall: &dyn Fn()) {
    match (failpoint, labels.get("fault").map(String::as_str)) {
        (Failpoint::TakeOver, _) if std::env::var_os("FLOTILLA_FAILS_TO_TAKE_OVER").is_some() => {
            std::process::abort()
        }
        (Failpoint::Serve, Some("abort")) => std::process::abort(),
        (Failpoint::Serve, Some("stall")) => stall(),
        (Failpoint::Compile, Some("panic")) => panic!("asked to"),
        (Failpoint::Compile, Some("slow")) => sleep_forever(),
        _ => {}
    }
}

#[allow(clippy::disallowed_methods, reason = "a compilation without end is what is wanted")]
fn sleep_forever() {
    std::thread::sleep(Duration::from_secs(3600));
}

fn main() -> ExitCode {
    flotilla_panics::report_to_parent();
    // A test that is killed cannot stop its nodes, so the kernel ends them with it.
    if std::env::var_os("FLOTILLA_UNDER_TEST").is_some() {
        // A process that takes over from another one outlives it, and ends with the process that stays.
        if std::env::args().all(|argument| argument != "--take-over") {
            set_pdeathsig(Signal::SIGKILL).expect("Linux tells us");
        }
        flotilla_node::failpoints::install(inject_fault);
    }
    flotilla_cli::main()
}
