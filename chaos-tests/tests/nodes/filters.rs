//! Runs proxy-wasm filters in both Envoy and Flotilla. Envoy's behaviour is recorded in `testdata/filters`; `UPDATE=1`
//! regenerates those files from Envoy.

mod docs;
mod grpc;
mod harness;
mod proxy;
mod reload;
mod targets;

use flotilla_chaos_tests::process::SOON;

use self::{
    harness::{Harness, check_scenario, get, post, startup_error},
    proxy::ProxyKind,
};

#[tokio::test]
async fn headers_and_paths_are_rewritten() {
    check_scenario("headers", &[("headers", "")], async |harness| {
        let many = [("x-many", "1"), ("x-many", "2"), ("x-role", "admin"), ("cookie", "a=b")];
        harness.record_request(get("/old/page?a=1").with_headers(&many)).await;
        harness.record_request(get("/all").with_headers(&many)).await;
        harness.record_request(get("/status/404")).await;
        harness.record_request(get("/status/500")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn bodies_are_rewritten_in_both_directions() {
    check_scenario("rewrite", &[("rewrite", "")], async |harness| {
        harness.record_request(post("/echo", &["hello"])).await;
        harness.record_request(post("/echo", &["in two ", "parts"])).await;
        harness.record_request(get("/echo")).await;
        harness.record_request(get("/large")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_buffers_the_request_body_and_may_send_a_local_response() {
    check_scenario("guard", &[("guard", "")], async |harness| {
        harness.record_request(post("/echo", &["all ", "is well"])).await;
        harness.record_request(post("/echo", &["an att", "ack"])).await;
        harness.record_request(get("/secret")).await;
        harness.record_request(get("/cut")).await;
        harness.record_request(get("/status/500")).await;
        harness.record_request(get("/echo")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_request_waits_for_the_response_to_a_filters_http_call() {
    check_scenario("auth", &[("auth", "")], async |harness| {
        harness
            .record_request(get("/echo").with_headers(&[
                ("x-ask", "auth"),
                ("x-key", "good"),
                ("x-user", "root"),
            ]))
            .await;
        harness
            .record_request(
                post("/echo", &["with a ", "body"]).with_headers(&[("x-ask", "auth"), ("x-key", "good")]),
            )
            .await;
        harness.record_request(get("/echo").with_headers(&[("x-ask", "auth"), ("x-key", "bad")])).await;
        harness.record_request(get("/echo").with_headers(&[("x-ask", "auth"), ("x-key", "slow")])).await;
        harness.record_request(get("/echo").with_headers(&[("x-ask", "gone"), ("x-key", "good")])).await;
        harness.record_request(get("/echo").with_headers(&[("x-ask", "unknown"), ("x-key", "good")])).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_sets_content_length_and_reads_a_missing_response() {
    check_scenario("framing", &[("framing", "")], async |harness| {
        harness.record_request(post("/length", &["hello"])).await;
        harness.record_request(post("/length", &["in two ", "parts"])).await;
        harness.record_request(post("/copy", &["hello"])).await;
        harness.record_request(get("/no-length")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_makes_grpc_calls_and_rejects_them() {
    check_scenario("grpc", &[("grpc", "")], async |harness| {
        // One of the two responses has a length.
        harness.record_request(get("/").with_headers(&[("x-pool", "calls")])).await;
        harness.record_request(get("/").with_headers(&[("x-pool", "calls")])).await;
        harness.record_request(get("/").with_headers(&[("x-pool", "gone")])).await;
        harness.record_request(get("/").with_headers(&[("x-pool", "unknown")])).await;
        harness.record_grpc_call("/test.Echo/Say").await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_receives_its_configuration() {
    check_scenario("greeting", &[("greeting", "greeting = hello")], async |harness| {
        harness.record_request(get("/echo")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn responses_pass_through_filters_in_reverse_order() {
    check_scenario(
        "order",
        &[("greeting", "greeting = one"), ("greeting", "greeting = two")],
        async |harness| {
            harness.record_request(get("/echo")).await;
        },
    )
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn workers_share_data_and_metrics() {
    check_scenario("counts", &[("counts", "")], async |harness| {
        harness.record_request(get("/")).await;
        harness.record_request(get("/")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_runs_periodically_on_a_timer() {
    check_scenario("refresh", &[("refresh", "")], async |harness| {
        harness.wait_for_status(SOON, get("/echo"), 200).await;
        harness.record_request(get("/echo")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn messages_in_a_shared_queue_are_delivered() {
    check_scenario("queue", &[("queue", "")], async |harness| {
        harness.record_request(get("/one")).await;
        harness.record_request(get("/two")).await;
        harness.wait_for_body(SOON, get("/paths"), "/one\n/two\n").await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_reads_request_properties() {
    check_scenario("properties", &[("properties", "")], async |harness| {
        let headers =
            [("x-a", "b"), ("referer", "http://here.test/"), ("user-agent", "test"), ("x-request-id", "7")];
        harness.record_request(post("/echo?a=1&b", &["12345"]).with_headers(&headers)).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_logs_and_is_notified_at_the_end_of_each_request() {
    check_scenario("logs", &[("logs", "")], async |harness| {
        harness.record_request(get("/status/404")).await;
        harness.record_log("done").await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_wasi_calls_of_standard_libraries_are_supported() {
    check_scenario("system", &[("system", "")], async |harness| {
        harness.record_request(get("/")).await;
        harness.record_log("to the errors").await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn grpc_trailers_are_rewritten() {
    check_scenario("trailers", &[("trailers", "")], async |harness| {
        harness.record_grpc_call("/test.Echo/Say").await;
        harness.record_grpc_call("/test.Echo/Refuse").await;
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_filter_failure_affects_only_its_own_request() {
    let Some(harness) = Harness::start(ProxyKind::Flotilla, &[("faults", "")]).await else { return };
    for path in ["/panic", "/loop", "/memory", "/fail-later/panic"] {
        assert_eq!(harness.status(get(path)).await, 500, "{path}");
        assert_eq!(harness.status(get("/echo")).await, 200, "after {path}");
    }
}

/// Shows that Envoy rejects all requests once a WebAssembly filter has failed, which is why the test of filter failure
/// isolation runs only Flotilla. Envoy would also hang in a filter's infinite loop.
#[tokio::test]
#[ignore = "long scenario"]
async fn envoy_rejects_all_requests_once_a_filter_has_failed() {
    if flotilla_chaos_tests::peers::program("envoy").is_none() {
        return;
    }
    let Some(harness) = Harness::start(ProxyKind::Envoy, &[("faults", "")]).await else { return };
    assert_eq!(harness.status(get("/echo")).await, 200);
    for path in ["/panic", "/echo"] {
        assert_eq!(harness.status(get(path)).await, 503, "{path}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_whose_filter_rejects_its_configuration_does_not_serve() {
    let Some(output) = startup_error(&[("greeting", "nonsense")]).await else { return };
    assert!(output.contains("greeting-1") && output.contains("`config`"), "{output}");
    assert!(output.contains("`nonsense` is no greeting"), "{output}");
}
