//! Tests that the other features of an app treat a body the same whichever filters it passes through.

use flotilla_proxy::{
    App,
    model::{FieldMatch, FilterModule, FilterSettings, Protocol, RouteSettings},
};
use flotilla_spec::{FilterFailure, Mirror, ValueMatch};

use super::*;
use crate::{route::route, support::modified};

/// Has a body callback that does nothing, like a module built with an SDK.
const STREAMS: &str =
    r#"(func (export "proxy_on_response_body") (param i32 i32 i32) (result i32) i32.const 0)"#;
/// Holds a response body, and releases it from a timer.
const PAUSES: &str = r#"(global $request (mut i32) (i32.const 0))
    (func (export "proxy_on_response_body") (param i32 i32 i32) (result i32)
        (global.set $request (local.get 0))
        (drop (call $period (i32.const 1)))
        i32.const 1)
    (func (export "proxy_on_tick") (param i32)
        (drop (call $period (i32.const 0)))
        (drop (call $switch (global.get $request)))
        (drop (call $continue (i32.const 1))))"#;
const REPLY_503: &str = "(call $reply (i32.const 503) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0)
    (i32.const 0) (i32.const 0) (i32.const -1))";

#[tokio::test]
async fn no_chain_of_passive_filters_changes_caching_or_ejection() {
    let good =
        responding_with("HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\ncontent-length: 2\r\n\r\nhi").await;
    // A filter that fails open is passive too, whatever it has announced.
    let fails = set_header_callback("response", "content-length", "1")
        + &STREAMS.replace("i32.const 0", "unreachable");
    for first in ["", STREAMS, PAUSES, &fails] {
        for second in [STREAMS, PAUSES] {
            let filters = vec![
                filter("a", first, if first == fails { FilterFailure::Open } else { FilterFailure::Closed }),
                filter("b", second, FilterFailure::Closed),
            ];
            let (_proxy, listen) = serve_http_app(&good, |app| {
                (app.filters, app.cache) = (filters.clone(), Some(Default::default()))
            })
            .await;
            for version in BOTH_VERSIONS.repeat(2) {
                let response =
                    tokio::time::timeout(TIMEOUT, send_request(version, listen, TestRequest::get("/")));
                assert_eq!(response.await.unwrap().text(), "hi");
            }
            let cuts =
                Origin::respond_once("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nh", AfterResponse::Close)
                    .await;
            let (proxy, (config, listen)) = (proxy(), app(Protocol::Http, &[good.address, cuts.address]));
            serve(&proxy, &App { filters, ..config }).await;
            let is_ejected = || proxy.status()[0].targets[1].endpoints[0].ejected;
            let requests = async {
                while !is_ejected() {
                    let mut client = connect(listen).await;
                    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
                    hold(client).await;
                }
            };
            tokio::time::timeout(TIMEOUT, requests).await.expect("the target is ejected");
        }
    }
}

#[tokio::test]
async fn a_request_that_is_denied_for_its_body_is_not_mirrored() {
    let denies =
        format!(r#"(func (export "proxy_on_request_body") (param i32 i32 i32) (result i32) {REPLY_503})"#);
    let (origin, shadow) =
        (Origin::http("").await, tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.pools.insert("shadow".into(), pool(&[shadow.local_addr().unwrap()]));
        let mirror = Some(Mirror { pool: "shadow".into(), percent: 100, max_body_size: 100 });
        app.routes = vec![modified(route("all", "/"), |it| it.spec.mirror = mirror)];
        app.filters = vec![filter("denies", &denies, FilterFailure::Closed)];
    })
    .await;
    for version in BOTH_VERSIONS {
        assert_eq!(send_request(version, listen, post(b"bad")).await.status, 503);
    }
    assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
    let first = read_head(&mut shadow.accept().await.unwrap().0).await.unwrap();
    assert!(first.starts_with("GET "), "{first}");
}

#[tokio::test]
async fn a_filters_own_response_is_no_failure_in_a_rollout_for_http_and_grpc() {
    let origin = Origin::http("").await;
    for side in ["request", "response"] {
        let fails = format!(
            r#"(func (export "proxy_on_{side}_headers") (param i32 i32 i32) (result i32) {REPLY_503})"#
        );
        let (proxy, listen) = start_with_filter(&origin, &fails).await;
        for (count, kind) in (1..).zip(["text/plain", "application/grpc"]) {
            send_request(
                BOTH_VERSIONS[0],
                listen,
                TestRequest::get("/").with_headers(&[("content-type", kind)]),
            )
            .await;
            eventually("the request is counted", || proxy.status()[0].tally.requests == count).await;
            assert_eq!(proxy.status()[0].tally.errors, 0, "{side} {kind}");
        }
    }
}

#[tokio::test]
async fn a_trap_counts_in_a_rollout_whether_the_filter_fails_open_or_closed() {
    let origin = Origin::http("").await;
    let is_listed = || flotilla_proxy::Concern::all().iter().any(|it| it.contains("`a-trap`"));
    for failure in [FilterFailure::Closed, FilterFailure::Open] {
        let (proxy, listen) =
            start_with_filters(&origin, vec![filter("a-trap", TRAP_ON_HEADER, failure)]).await;
        for (count, header) in (1..).zip(["x-word", "x-other"]) {
            send_request(BOTH_VERSIONS[0], listen, TestRequest::get("/").with_headers(&[(header, "1")]))
                .await;
            eventually("the request is counted", || proxy.status()[0].tally.requests == count).await;
            assert_eq!(proxy.status()[0].tally.errors, 1, "{failure:?}");
            let is_bypassed = count == 1 && failure == FilterFailure::Open;
            eventually("only a bypassed filter is listed", || is_listed() == is_bypassed).await;
        }
    }
}

#[tokio::test]
async fn no_second_value_takes_a_request_past_a_filter_wherever_it_is_enabled() {
    let (origin, proxy) = (Origin::http("").await, proxy());
    let (mut config, listen) = app(Protocol::Http, &[origin.address]);
    let denies =
        format!(r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) {REPLY_503})"#);
    config.filters = vec![filter("guard", &denies, FilterFailure::Closed)];
    let lists = [None, Some(Vec::new()), Some(vec!["guard".to_owned()])];
    for case in 0..27 {
        let [of_app, first, second] = [1, 3, 9].map(|unit| lists[case / unit % 3].clone());
        let matching = |value: &str, filters| RouteSettings {
            headers: vec![FieldMatch { name: "x-do".into(), value: ValueMatch::Exact(value.into()) }],
            ..modified(route(value, "/"), |it| it.spec.filter = filters)
        };
        config.filters[0].spec.enabled = of_app.is_none_or(|names| !names.is_empty());
        config.routes = vec![matching("a", first), matching("b", second)];
        config.generation += 1;
        serve(&proxy, &config).await;
        let passes = async |lines: String| {
            let mut client = connect(listen).await;
            send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{lines}\r\n\r\n")).await;
            status(&read_response(&mut client).await.0) == 200
        };
        for guarded in ["a", "b", "c"] {
            if passes(format!("x-do: {guarded}")).await {
                continue;
            }
            for other in ["a", "b", "c"] {
                for name in ["x-do", "x_do"] {
                    let lines = format!("x-do: {other}\r\n{name}: {guarded}");
                    assert!(!passes(lines.clone()).await, "case {case}: {lines}");
                }
            }
        }
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_module_is_compiled_only_if_its_code_fits_the_memory_budget() {
    if passed_in_own_process().await {
        return;
    }
    let budget = 2 * crate::resource_limits::anon_memory_kib() * 1024 + (64 << 20);
    let proxy = proxy_with(|config| config.memory_budget = Some(budget));
    let (config, _) = app(Protocol::Http, &[Origin::http("").await.address]);
    // The id and the length of a section. Each reservation must end, or the later ones would not fit.
    let (small_code, large_code, large_custom) =
        ([10, 0x80, 0x80, 0xa0, 0], [10, 0x80, 0x80, 0x80, 2], [0, 0x80, 0x80, 0x80, 2]);
    for section in [small_code; 8].into_iter().chain([large_code, large_custom]) {
        let mut bytes = vec![0; 13 + (4 << 20)];
        bytes[..13].copy_from_slice(&[&b"\0asm\x01\0\0\0"[..], &section].concat());
        let filters = vec![FilterSettings {
            module: FilterModule::new(bytes),
            ..filter("a", "", FilterFailure::Closed)
        }];
        let error = proxy.prepare(App { filters, ..config.clone() }).await.unwrap_err().to_string();
        assert_eq!(error.contains("not enough free memory"), section == large_code, "{error}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn idle_event_streams_take_little_of_the_memory_budget() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use crate::resource_limits::anon_memory_kib;

    if passed_in_own_process().await {
        return;
    }
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.current.map(|it| it.max(4096)), ..limit }).unwrap();
    let origin = responding_with("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\n:\r\n").await;
    let proxy = proxy_with(|config| config.memory_budget = Some(anon_memory_kib() * 1024 + (64 << 20)));
    let (config, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &App { filters: vec![filter("streams", STREAMS, FilterFailure::Closed)], ..config }).await;
    let mut streams = Vec::new();
    for number in 0..700 {
        let mut stream = connect(listen).await;
        send(&mut stream, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(status(&read_head(&mut stream).await.unwrap()), 200, "stream {number}");
        streams.push(stream);
    }
}
