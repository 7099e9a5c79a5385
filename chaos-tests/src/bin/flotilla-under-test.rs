//! The `flotilla` binary for this crate's tests, with fault injection. It is killed when its test exits.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use flotilla_node::failpoints::Failpoint;
use nix::sys::{prctl::set_pdeathsig, signal::Signal};

/// Injects the test fault, such as an abort or a stall, that is named by the `fault` label of an app spec. These faults
/// exist only in this test binary.
fn inject_fault(failpoint: Failpoint, labels: &BTreeMap<String, String>, stall: &dyn Fn()) {
    match (failpoint, labels.get("fault").map(String::as_str)) {
        (Failpoint::TakeOver, _) if std::env::var_os("FLOTILLA_FAILS_TO_TAKE_OVER").is_some() => {
            std::process::abort()
        }
        (Failpoint::Serve, Some("abort")) => std::process::abort(),
        (Failpoint::Serve, Some("stall")) => stall(),
        (Failpoint::Compile, Some("panic")) => panic!("asked to"),
        (Failpoint::Compile, Some("background-panic")) => panic_in_a_thread(),
        (Failpoint::Compile, Some("slow")) => sleep_forever(),
        (Failpoint::Compile, Some("slow-on-demand")) if std::env::var_os("FLOTILLA_IS_SLOW").is_some() => {
            sleep_forever()
        }
        _ => {}
    }
}

fn panic_in_a_thread() {
    let thread = std::thread::Builder::new().name("faulty".to_owned()).spawn(|| panic!("asked to"));
    drop(thread.expect("failed to start a thread").join());
}

#[allow(clippy::disallowed_methods, reason = "simulates a compilation that hangs")]
fn sleep_forever() {
    std::thread::sleep(Duration::from_secs(3600));
}

fn main() -> ExitCode {
    flotilla_panics::report_to_parent();
    flotilla_node::failpoints::set_panic_hook_wrapper(flotilla_panics::report_to_parent);
    // A test that is killed cannot stop its nodes, so the kernel kills them when their parent dies.
    if std::env::var_os("FLOTILLA_UNDER_TEST").is_some() {
        // After a hot restart the new process outlives the old one; it exits with the supervisor process instead.
        if std::env::args().all(|argument| argument != "--take-over") {
            set_pdeathsig(Signal::SIGKILL).expect("failed to set the parent-death signal");
        }
        flotilla_node::failpoints::install(inject_fault);
    }
    flotilla_cli::main()
}
