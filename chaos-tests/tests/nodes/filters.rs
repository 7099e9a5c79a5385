//! Filters that people write for Envoy, in Envoy and here. What Envoy does with each is written down in `testdata/filters`;
//! `UPDATE=1` writes it anew, from Envoy alone.

mod calls;
mod page;
mod proxy;
mod stage;
mod targets;

use flotilla_chaos_tests::process::SOON;

use self::{
    proxy::Program,
    stage::{Stage, get, plays, post, refusal},
};

#[tokio::test]
async fn fields_and_paths_are_edited() {
    plays("headers", &[("headers", "")], async |stage| {
        let many = [("x-many", "1"), ("x-many", "2"), ("x-role", "admin"), ("cookie", "a=b")];
        stage.sees(get("/old/page?a=1").with(&many)).await;
        stage.sees(get("/all").with(&many)).await;
        stage.sees(get("/status/404")).await;
        stage.sees(get("/status/500")).await;
    })
    .await;
}

#[tokio::test]
async fn bodies_are_rewritten_in_both_directions() {
    plays("rewrite", &[("rewrite", "")], async |stage| {
        stage.sees(post("/echo", &["hello"])).await;
        stage.sees(post("/echo", &["in two ", "parts"])).await;
        stage.sees(get("/echo")).await;
        stage.sees(get("/large")).await;
    })
    .await;
}

#[tokio::test]
async fn a_request_waits_until_its_body_is_complete_and_may_be_answered_by_the_filter() {
    plays("guard", &[("guard", "")], async |stage| {
        stage.sees(post("/echo", &["all ", "is well"])).await;
        stage.sees(post("/echo", &["an att", "ack"])).await;
        stage.sees(get("/secret")).await;
        stage.sees(get("/cut")).await;
        stage.sees(get("/status/500")).await;
        stage.sees(get("/echo")).await;
    })
    .await;
}

#[tokio::test]
async fn a_request_waits_for_the_answer_of_another_service() {
    plays("auth", &[("auth", "")], async |stage| {
        stage.sees(get("/echo").with(&[("x-ask", "auth"), ("x-key", "good"), ("x-user", "root")])).await;
        stage.sees(post("/echo", &["with a ", "body"]).with(&[("x-ask", "auth"), ("x-key", "good")])).await;
        stage.sees(get("/echo").with(&[("x-ask", "auth"), ("x-key", "bad")])).await;
        stage.sees(get("/echo").with(&[("x-ask", "auth"), ("x-key", "slow")])).await;
        stage.sees(get("/echo").with(&[("x-ask", "gone"), ("x-key", "good")])).await;
        stage.sees(get("/echo").with(&[("x-ask", "unknown"), ("x-key", "good")])).await;
    })
    .await;
}

#[tokio::test]
async fn a_filter_sets_content_length_and_reads_a_missing_response() {
    plays("framing", &[("framing", "")], async |stage| {
        stage.sees(post("/length", &["hello"])).await;
        stage.sees(post("/length", &["in two ", "parts"])).await;
        stage.sees(post("/copy", &["hello"])).await;
        stage.sees(get("/no-length")).await;
    })
    .await;
}

#[tokio::test]
async fn a_filter_makes_grpc_calls_and_rejects_them() {
    plays("grpc", &[("grpc", "")], async |stage| {
        stage.sees(get("/").with(&[("x-pool", "calls")])).await;
        stage.sees(get("/").with(&[("x-pool", "gone")])).await;
        stage.sees(get("/").with(&[("x-pool", "unknown")])).await;
        stage.calls("/test.Echo/Say").await;
    })
    .await;
}

#[tokio::test]
async fn a_filter_has_its_configuration() {
    plays("greeting", &[("greeting", "greeting = hello")], async |stage| {
        stage.sees(get("/echo")).await;
    })
    .await;
}

#[tokio::test]
async fn responses_pass_filters_in_the_opposite_order() {
    plays("order", &[("greeting", "greeting = one"), ("greeting", "greeting = two")], async |stage| {
        stage.sees(get("/echo")).await;
    })
    .await;
}

#[tokio::test]
async fn workers_share_data_and_metrics() {
    plays("counts", &[("counts", "")], async |stage| {
        stage.sees(get("/")).await;
        stage.sees(get("/")).await;
    })
    .await;
}

#[tokio::test]
async fn a_filter_does_something_again_and_again() {
    plays("refresh", &[("refresh", "")], async |stage| {
        stage.until(SOON, get("/echo"), 200).await;
        stage.sees(get("/echo")).await;
    })
    .await;
}

#[tokio::test]
async fn what_is_put_into_a_queue_arrives() {
    plays("queue", &[("queue", "")], async |stage| {
        stage.sees(get("/one")).await;
        stage.sees(get("/two")).await;
        stage.until_body(SOON, get("/paths"), "/one\n/two\n").await;
    })
    .await;
}

#[tokio::test]
async fn a_filter_asks_for_properties_of_requests() {
    plays("properties", &[("properties", "")], async |stage| {
        let fields =
            [("x-a", "b"), ("referer", "http://here.test/"), ("user-agent", "test"), ("x-request-id", "7")];
        stage.sees(post("/echo?a=1&b", &["12345"]).with(&fields)).await;
    })
    .await;
}

#[tokio::test]
async fn a_filter_logs_and_hears_of_the_end_of_each_request() {
    plays("logs", &[("logs", "")], async |stage| {
        stage.sees(get("/status/404")).await;
        stage.says("done").await;
    })
    .await;
}

#[tokio::test]
async fn the_system_answers_what_standard_libraries_ask() {
    plays("system", &[("system", "")], async |stage| {
        stage.sees(get("/")).await;
        stage.says("to the errors").await;
    })
    .await;
}

#[tokio::test]
async fn trailers_of_grpc_are_edited() {
    plays("trailers", &[("trailers", "")], async |stage| {
        stage.calls("/test.Echo/Say").await;
        stage.calls("/test.Echo/Refuse").await;
    })
    .await;
}

#[tokio::test]
async fn a_filter_that_fails_takes_nothing_with_it_but_its_request() {
    let Some(stage) = Stage::of(Program::Flotilla, &[("faults", "")]).await else { return };
    for how in ["/panic", "/loop", "/memory", "/fail-later/panic"] {
        assert_eq!(stage.status(get(how)).await, 500, "{how}");
        assert_eq!(stage.status(get("/echo")).await, 200, "after {how}");
    }
}

/// That is why the test above is about us alone. It would also wait for the endless loop for ever.
#[tokio::test]
async fn envoy_refuses_all_requests_once_a_filter_has_failed() {
    if flotilla_chaos_tests::peers::program("envoy").is_none() {
        return;
    }
    let Some(stage) = Stage::of(Program::Envoy, &[("faults", "")]).await else { return };
    assert_eq!(stage.status(get("/echo")).await, 200);
    for path in ["/panic", "/echo"] {
        assert_eq!(stage.status(get(path)).await, 503, "{path}");
    }
}

#[tokio::test]
async fn an_app_whose_filter_refuses_its_configuration_does_not_serve() {
    let Some(said) = refusal(&[("greeting", "nonsense")]).await else { return };
    assert!(said.contains("greeting-1") && said.contains("`config`"), "{said}");
    assert!(said.contains("`nonsense` is no greeting"), "{said}");
}
