//! Tests that a node serves traffic under seccomp filters that deny io_uring.

use flotilla_chaos_tests::{
    load::Load,
    origin,
    process::{NodeSettings, TestFleet, preload},
    spec,
};

use crate::PROGRAM;

const RETURN_EPERM: &str = "SECCOMP_RET_ERRNO | EPERM";

#[tokio::test]
async fn a_node_falls_back_if_it_may_not_create_a_ring() {
    let fleet = check_traffic("io_uring_setup", RETURN_EPERM, "").await;
    fleet.node(0).wait_for_log("io_uring is not available").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_failed_submission_loses_no_request() {
    let fleet = check_traffic("io_uring_enter", RETURN_EPERM, "").await;
    // On a host without io_uring, the node never gets as far as a submission.
    if !fleet.node(0).log().contains("io_uring is not available") {
        fleet.node(0).wait_for_log("this worker continues without io_uring").await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_with_io_uring_turned_off_survives_a_filter_that_kills() {
    check_traffic("io_uring_setup", "SECCOMP_RET_KILL_PROCESS", "[limits]\nio_uring = false").await;
}

/// Starts a node whose seccomp filter applies `action` to `syscall`, and asserts that no request of a burst fails.
async fn check_traffic(syscall: &str, action: &str, config: &str) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    let filter = include_str!("io_uring/seccomp.c");
    let code = format!("#define SYSCALL SYS_{syscall}\n#define ACTION ({action})\n{filter}");
    let library = preload::compile(fleet.directory(), "seccomp", &code);
    let environment = vec![("LD_PRELOAD".to_owned(), library.display().to_string())];
    fleet.add(NodeSettings { environment, extra_config: config.to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    let origin = origin::Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    Load::http_keep_alive(fleet.port(8080), "/").clients(256).operations(5_000).run().await.assert_clean();
    fleet
}
