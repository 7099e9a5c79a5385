//! Runs tests that panic in the background, each in a process of its own, and checks which of them fail.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

use std::{process::Command, sync::Barrier, thread};

fn command(test: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", &format!("samples::{test}")]);
    command
}

#[test]
fn a_panic_anywhere_fails_the_test_unless_it_is_declared() {
    for (test, passes) in [
        ("in_a_task", false),
        ("in_a_thread", false),
        ("in_a_child_process", false),
        ("in_the_output_of_a_child_process", false),
        ("in_the_log_of_a_node", false),
        ("declared", true),
        ("declared_with_another_message", false),
    ] {
        let output = String::from_utf8(command(test).output().unwrap().stdout).unwrap();
        let result = if passes { "1 passed; 0 failed" } else { "0 passed; 1 failed" };
        assert!(output.contains(result), "{test}: {output}");
        assert_eq!(output.contains("unexpected panics during this test"), !passes, "{test}: {output}");
    }
}

#[test]
fn a_test_that_fails_by_its_guard_fails_no_other() {
    let output = command("culprit").args(["samples::bystander", "--test-threads=2"]).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(output.contains("culprit ... FAILED") && output.contains("bystander ... ok"), "{output}");
}

mod samples {
    use super::*;

    /// Passed when `culprit` has started, and again when its thread ends.
    static BOTH: Barrier = Barrier::new(2);

    #[test]
    #[ignore = "run by the test above"]
    fn culprit() {
        struct End;
        impl Drop for End {
            fn drop(&mut self) {
                BOTH.wait();
            }
        }
        thread_local!(static END: End = const { End });
        END.with(|_| BOTH.wait());
        flotilla_panics::check_output("ERROR thread panicked");
    }

    #[test]
    #[ignore = "run by the test above"]
    fn bystander() {
        BOTH.wait();
        BOTH.wait();
    }

    fn panic_in_a_thread() {
        thread::spawn(|| panic!("on purpose")).join().unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "run by the test above"]
    async fn in_a_task() {
        let mut tasks = tokio::task::JoinSet::<()>::new();
        tasks.spawn(async { panic!("on purpose") });
        tasks.join_next().await.unwrap().unwrap_err();
    }

    #[test]
    #[ignore = "run by the test above"]
    fn in_a_thread() {
        panic_in_a_thread();
    }

    #[test]
    #[ignore = "run by the test above"]
    fn in_a_child_process() {
        assert!(command("child").output().unwrap().status.success());
    }

    /// The entry point of a child process that another test starts. It is declared with the standard test attribute,
    /// which omits this crate's guard that fails a test when a background thread panics.
    #[core::prelude::v1::test]
    #[ignore = "run by the test above"]
    fn child() {
        flotilla_panics::report_to_parent();
        panic_in_a_thread();
    }

    #[test]
    #[ignore = "run by the test above"]
    fn in_the_output_of_a_child_process() {
        let output = command("declared").arg("--nocapture").output().unwrap();
        flotilla_panics::check_output(&String::from_utf8(output.stderr).unwrap());
    }

    #[test]
    #[ignore = "run by the test above"]
    fn in_the_log_of_a_node() {
        flotilla_panics::check_output(
            r#"{"level":"ERROR","message":"thread panicked","error":"on purpose"}"#,
        );
    }

    #[test]
    #[ignore = "run by the test above"]
    fn declared() {
        flotilla_panics::allow("on purpose");
        panic_in_a_thread();
    }

    #[test]
    #[ignore = "run by the test above"]
    fn declared_with_another_message() {
        flotilla_panics::allow("something else");
        panic_in_a_thread();
    }
}
