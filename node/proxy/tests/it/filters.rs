//! Tests WebAssembly filters between real clients and a real upstream endpoint. Filters built with the public SDK are
//! covered by the multi-node tests.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use flotilla_proxy::{
    App, Proxy,
    access_log::Reason,
    model::{FilterModule, FilterSettings, Protocol, TlsSettings},
};
use flotilla_spec::{Filter, FilterFailure, HashOn, Policy};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::{
    route::{BOTH_VERSIONS, TestRequest, TestResponse, echo_head, send_request, serve_http_app},
    support::*,
    tls_support::{TestCa, tls},
};

mod calls;
mod transparency;

/// The imports, data and exports that all test Wasm filters share, in WebAssembly text format.
const COMMON: &str = r#"
    (import "env" "proxy_add_header_map_value" (func $add (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_remove_header_map_value" (func $remove (param i32 i32 i32) (result i32)))
    (import "env" "proxy_set_buffer_bytes" (func $set (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_get_header_map_value" (func $get (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_replace_header_map_value" (func $replace (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_get_property" (func $property (param i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_get_current_time_nanoseconds" (func $now (param i32) (result i32)))
    (import "env" "proxy_set_tick_period_milliseconds" (func $period (param i32) (result i32)))
    (import "env" "proxy_http_call" (func $call (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_send_local_response" (func $reply (param i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_set_effective_context" (func $switch (param i32) (result i32)))
    (import "env" "proxy_continue_stream" (func $continue (param i32) (result i32)))
    (import "env" "proxy_close_stream" (func $close (param i32) (result i32)))
    (import "env" "proxy_register_shared_queue" (func $register (param i32 i32 i32) (result i32)))
    (import "env" "proxy_enqueue_shared_queue" (func $enqueue (param i32 i32 i32) (result i32)))
    (import "env" "proxy_dequeue_shared_queue" (func $dequeue (param i32 i32 i32) (result i32)))
    (import "env" "proxy_get_shared_data" (func $load (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_set_shared_data" (func $store (param i32 i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "x-word") (data (i32.const 16) "content-length") (data (i32.const 32) "changed")
    (func (export "proxy_abi_version_0_2_1"))
    (func (export "malloc") (param i32) (result i32) i32.const 4096)
"#;

/// A test Wasm filter that adds a header to requests and responses.
const ADD_HEADER: &str = r#"
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (call $add (i32.const 0) (i32.const 0) (i32.const 6) (i32.const 32) (i32.const 7)))
    (func (export "proxy_on_response_headers") (param i32 i32 i32) (result i32)
        (call $add (i32.const 2) (i32.const 0) (i32.const 6) (i32.const 32) (i32.const 7)))"#;

/// A test Wasm filter that changes the method of every request to PUT, and traps if that fails.
const SET_METHOD_PUT: &str = r#"
    (data (i32.const 80) ":method") (data (i32.const 96) "PUT")
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (if (call $replace (i32.const 0) (i32.const 80) (i32.const 7) (i32.const 96) (i32.const 3)) (then unreachable))
        i32.const 0)"#;

/// A test Wasm filter that traps if a request has the header `x-word`.
const TRAP_ON_HEADER: &str = r#"
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (if (i32.eqz (call $get (i32.const 0) (i32.const 0) (i32.const 6) (i32.const 64) (i32.const 68)))
            (then unreachable))
        i32.const 0)"#;

/// A test Wasm filter that buffers each body until it is complete, and replaces it with `changed`.
const REPLACE_BODY: &str = r#"
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (call $remove (i32.const 0) (i32.const 16) (i32.const 14)))
    (func (export "proxy_on_response_headers") (param i32 i32 i32) (result i32)
        (call $remove (i32.const 2) (i32.const 16) (i32.const 14)))
    (func $body (param $buffer i32) (param $is_end i32) (result i32)
        (if (local.get $is_end)
            (then (drop (call $set (local.get $buffer) (i32.const 0) (i32.const -1) (i32.const 32) (i32.const 7)))))
        (i32.eqz (local.get $is_end)))
    (func (export "proxy_on_request_body") (param i32 i32 i32) (result i32) (call $body (i32.const 0) (local.get 2)))
    (func (export "proxy_on_response_body") (param i32 i32 i32) (result i32) (call $body (i32.const 1) (local.get 2)))"#;

fn filter(name: &str, functions: &str, failure: FilterFailure) -> FilterSettings {
    FilterSettings {
        spec: Filter {
            name: name.into(),
            fail: failure,
            timeout: TIMEOUT / 2,
            max_memory: 1 << 20,
            ..Filter::default()
        },
        module: FilterModule::new(wat::parse_str(format!("(module {COMMON} {functions})")).unwrap()),
        settings: Bytes::new(),
    }
}

async fn start_with_filters(origin: &Origin, filters: Vec<FilterSettings>) -> (Proxy, SocketAddr) {
    serve_http_app(origin, |app: &mut App| app.filters = filters).await
}

/// An origin that echoes each request body with its chunk framing, in the response body and in `X-Got`.
async fn echo_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length =
                    header_value(&head, "content-length").map(|length| length.parse::<usize>().unwrap());
                let body = match length {
                    Some(length) => receive(&mut stream, length).await,
                    None => {
                        // One chunk, and the last one.
                        let mut body = Vec::new();
                        while !body.ends_with(b"0\r\n\r\n") {
                            body.extend(receive(&mut stream, 1).await);
                        }
                        body
                    }
                };
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nX-Got: ", body.len());
                let got = String::from_utf8_lossy(&body).replace("\r\n", "|");
                stream
                    .write_all(&[head.as_bytes(), got.as_bytes(), b"\r\n\r\n", &body].concat())
                    .await
                    .unwrap();
            }
        })
    })
    .await
}

#[tokio::test]
async fn filters_change_request_and_response_headers() {
    let origin = echo_head().await;
    let closed = FilterFailure::Closed;
    let (_proxy, listen) = start_with_filters(
        &origin,
        vec![filter("one", ADD_HEADER, closed), filter("two", ADD_HEADER, closed)],
    )
    .await;
    for version in BOTH_VERSIONS {
        let response = send_request(version, listen, TestRequest::get("/a?b")).await;
        let forwarded = response.text().to_ascii_lowercase();
        assert!(forwarded.starts_with("get /a?b http/1.1\r\nhost: web.test\r\n"), "{forwarded}");
        assert!(forwarded.contains("\r\nx-word: changed\r\nx-word: changed\r\n"), "{forwarded}");
        assert_eq!((response.status, response.header_values("x-word")), (200, vec!["changed", "changed"]));
    }
}

#[tokio::test]
async fn a_filter_changes_the_method_unless_the_client_would_misread_the_response() {
    let origin = echo_head().await;
    let (_proxy, listen) =
        start_with_filters(&origin, vec![filter("puts", SET_METHOD_PUT, FilterFailure::Closed)]).await;
    for version in BOTH_VERSIONS {
        let response = send_request(version, listen, TestRequest::get("/a")).await;
        assert!(response.text().starts_with("PUT /a HTTP/1.1\r\n"), "{response:?}");
        let refused =
            send_request(version, listen, TestRequest { method: "HEAD", ..TestRequest::get("/a") }).await;
        assert_eq!(refused.status, 500, "{version:?}");
    }
}

#[tokio::test]
async fn a_filter_changes_request_and_response_bodies_and_their_length() {
    let origin = echo_origin().await;
    let (_proxy, listen) =
        start_with_filters(&origin, vec![filter("edit", REPLACE_BODY, FilterFailure::Closed)]).await;
    for version in BOTH_VERSIONS {
        for body in [&b"a body"[..], &[b'x'; 300_000]] {
            let TestResponse { status, body, headers } =
                send_request(version, listen, TestRequest { method: "POST", path: "/", headers: &[], body })
                    .await;
            assert_eq!((status, &*body), (200, &b"changed"[..]), "{version:?}");
            let got = headers.iter().find(|(name, _)| name == "x-got").unwrap();
            assert_eq!(got.1, "7|changed|0||", "{version:?}");
        }
    }
}

#[tokio::test]
async fn a_filter_that_traps_fails_closed_or_open_and_the_next_request_is_filtered_again() {
    let origin = echo_head().await;
    for (failure, status) in [(FilterFailure::Closed, 500), (FilterFailure::Open, 200)] {
        let (_proxy, listen) = start_with_filters(
            &origin,
            vec![filter("breaks", TRAP_ON_HEADER, failure), filter("marks", ADD_HEADER, failure)],
        )
        .await;
        for version in BOTH_VERSIONS {
            let broken =
                send_request(version, listen, TestRequest::get("/").with_headers(&[("x-word", "please")]))
                    .await;
            assert_eq!(broken.status, status, "{version:?} {failure:?}");
            let next = send_request(version, listen, TestRequest::get("/")).await;
            assert_eq!(
                (next.status, next.header_values("x-word")),
                (200, vec!["changed"]),
                "{version:?} {failure:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_module_that_is_not_a_filter_is_rejected_before_serving() {
    let origin = echo_head().await;
    let proxy = proxy();
    let (mut config, _) = app(Protocol::Http, &[origin.address]);
    let module = FilterModule::new(&b"\0asm\x01\0\0\0"[..]);
    config.filters = vec![FilterSettings { module, ..filter("guard", "", FilterFailure::Open) }];
    let error = proxy.prepare(config).await.unwrap_err().to_string();
    assert!(error.contains("filter `guard`: not a proxy-wasm filter"), "{error}");
}

/// Returns the source of a Wasm filter's headers callback that sets one header, and traps on an error as the proxy-wasm
/// Rust SDK does. `side` is `request` or `response`.
fn set_header_callback(side: &str, name: &str, value: &str) -> String {
    let (map, at) = if side == "request" { (0, 256) } else { (2, 512) };
    let escaped: String = [name, value].concat().bytes().map(|byte| format!("\\{byte:02x}")).collect();
    let (name, value) = (name.len(), value.len());
    format!(
        r#"(data (i32.const {at}) "{escaped}")
        (func (export "proxy_on_{side}_headers") (param i32 i32 i32) (result i32)
            (if (call $replace (i32.const {map}) (i32.const {at}) (i32.const {name}) (i32.const {}) (i32.const {value}))
                (then unreachable))
            i32.const 0)"#,
        at + name
    )
}

/// Returns the source of the request and response body callbacks of the test Wasm filter [`REPLACE_BODY`].
fn body_callbacks() -> &'static str {
    &REPLACE_BODY[REPLACE_BODY.find("(func $body").unwrap()..]
}

async fn start_with_filter(origin: &Origin, functions: &str) -> (Proxy, SocketAddr) {
    start_with_filters(origin, vec![filter("test", functions, FilterFailure::Closed)]).await
}

fn post(body: &[u8]) -> TestRequest<'_> {
    TestRequest { method: "POST", path: "/", headers: &[], body }
}

#[tokio::test]
async fn a_filter_sets_the_content_length_of_the_body_that_it_writes() {
    let origin = echo_origin().await;
    let lengths = set_header_callback("request", "content-length", "7")
        + &set_header_callback("response", "Content-Length", "7");
    let (_proxy, listen) = start_with_filter(&origin, &(lengths + body_callbacks())).await;
    for version in BOTH_VERSIONS {
        for body in [&b"a"[..], &[b'x'; 300_000]] {
            let response = send_request(version, listen, post(body)).await;
            assert_eq!(
                (response.header_values("x-got"), response.text()),
                (vec!["changed"], "changed"),
                "{version:?}"
            );
            assert_eq!(response.header_values("content-length"), ["7"], "{version:?}");
        }
    }
    let mut stream = connect(listen).await;
    send(&mut stream, "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n")
        .await;
    assert_eq!(header_value(&read_response(&mut stream).await.0, "x-got"), Some("changed"));
}

#[tokio::test]
async fn a_new_content_length_works_with_every_response_framing() {
    for message in [
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\n\r\nhi",
    ] {
        let origin = Origin::new(move |mut stream| {
            Box::pin(async move {
                read_head(&mut stream).await.unwrap();
                send(&mut stream, message.replacen("\r\n", "\r\nConnection: close\r\n", 1)).await;
            })
        })
        .await;
        let (_proxy, listen) = start_with_filter(
            &origin,
            &(set_header_callback("response", "content-length", "7") + body_callbacks()),
        )
        .await;
        for version in BOTH_VERSIONS {
            let response = send_request(version, listen, TestRequest::get("/")).await;
            assert_eq!(response.text(), "changed", "{version:?} {message:?}");
            assert!(
                response.header_values("content-length").is_empty()
                    || response.header_values("transfer-encoding").is_empty()
            );
        }
    }
}

#[tokio::test]
async fn a_wrong_content_length_never_breaks_the_framing() {
    let origin = echo_origin().await;
    // Without a body callback the body cannot change, so the true length stays.
    let lengths = set_header_callback("request", "content-length", "2")
        + &set_header_callback("response", "content-length", "99");
    let (_proxy, unchanged) = start_with_filter(&origin, &lengths).await;
    let with_length = |length| {
        set_header_callback("request", "content-length", length)
            + &set_header_callback("response", "content-length", "7")
            + body_callbacks()
    };
    let (_proxy, zero) = start_with_filter(&origin, &with_length("0")).await;
    // The HTTP/2 client sends no content-length, so its body is forwarded chunked.
    for (version, echoed) in BOTH_VERSIONS.into_iter().zip(["a body", "6\r\na body\r\n0\r\n\r\n"]) {
        assert_eq!(send_request(version, unchanged, post(b"a body")).await.text(), echoed);
        assert_eq!(
            send_request(version, zero, post(b"a body")).await.header_values("x-got"),
            ["7|changed|0||"]
        );
    }
    let silent = Origin::new(|stream| Box::pin(hold(stream))).await;
    let (_proxy, short) = start_with_filter(&silent, &with_length("2")).await;
    let (_proxy, long) = start_with_filter(&silent, &with_length("9")).await;
    for version in BOTH_VERSIONS {
        for listen in [short, long] {
            assert_eq!(send_request(version, listen, post(b"a body")).await.status, 500, "{version:?}");
        }
    }
}

#[tokio::test]
async fn an_invalid_header_fails_its_request_or_is_omitted() {
    let origin = echo_head().await;
    for (failure, status) in [(FilterFailure::Closed, 500), (FilterFailure::Open, 200)] {
        let injects = set_header_callback("request", "x-name", "a\r\nx-admin: 1");
        let (_proxy, listen) = start_with_filters(&origin, vec![filter("injects", &injects, failure)]).await;
        let response = send_request(BOTH_VERSIONS[0], listen, TestRequest::get("/")).await;
        assert_eq!(response.status, status);
        assert!(!response.text().contains("x-admin"), "{response:?}");
    }
}

#[tokio::test]
async fn a_filter_may_set_hop_by_hop_headers_and_a_status_without_a_body() {
    let origin = Origin::http("hello").await;
    let functions = set_header_callback("request", "transfer-encoding", "chunked")
        + &set_header_callback("response", ":status", "204");
    let (_proxy, listen) = start_with_filter(&origin, &functions).await;
    for version in BOTH_VERSIONS {
        for _ in 0..2 {
            let response = send_request(version, listen, TestRequest::get("/")).await;
            assert_eq!((response.status, response.text()), (204, ""), "{version:?}");
        }
    }
}

#[tokio::test]
async fn a_buffered_body_stays_buffered_when_the_previous_filter_emits_nothing() {
    // Passes on only its first chunk.
    let first_chunk = r#"(global $seen (mut i32) (i32.const 0))
        (func (export "proxy_on_request_body") (param i32 i32 i32) (result i32)
            (if (global.get $seen)
                (then (drop (call $set (i32.const 0) (i32.const 0) (i32.const -1) (i32.const 0) (i32.const 0)))))
            (global.set $seen (i32.const 1))
            i32.const 0)"#;
    let origin = echo_origin().await;
    let closed = FilterFailure::Closed;
    let (_proxy, listen) = start_with_filters(
        &origin,
        vec![filter("first", first_chunk, closed), filter("holds", REPLACE_BODY, closed)],
    )
    .await;
    let response = send_request(BOTH_VERSIONS[1], listen, post(&[b'x'; 300_000])).await;
    assert_eq!(response.header_values("x-got"), ["7|changed|0||"]);
}

#[tokio::test]
async fn requests_wait_for_a_slow_filter_to_restart_and_are_filtered() {
    let slow = r#"(func (export "proxy_on_configure") (param i32 i32) (result i32)
        (drop (call $now (i32.const 128)))
        (loop $wait (drop (call $now (i32.const 136)))
            (br_if $wait (i64.lt_u (i64.sub (i64.load (i32.const 136)) (i64.load (i32.const 128))) (i64.const 50000000))))
        i32.const 1)"#;
    let functions = [slow, TRAP_ON_HEADER, &set_header_callback("response", "x-filtered", "yes")].concat();
    let origin = echo_head().await;
    for (failure, status) in [(FilterFailure::Closed, 500), (FilterFailure::Open, 200)] {
        let (_proxy, listen) = start_with_filters(&origin, vec![filter("slow", &functions, failure)]).await;
        for version in BOTH_VERSIONS {
            for _ in 0..4 {
                assert_eq!(
                    send_request(version, listen, TestRequest::get("/").with_headers(&[("x-word", "crash")]))
                        .await
                        .status,
                    status
                );
            }
            let next = send_request(version, listen, TestRequest::get("/")).await;
            assert_eq!(
                (next.status, next.header_values("x-filtered")),
                (200, vec!["yes"]),
                "{version:?} {failure:?}"
            );
        }
    }
}

#[tokio::test]
async fn timers_run_without_requests_even_after_a_trap_and_a_traffic_shift() {
    // Calls the pool from a timer and traps on the response, so each connection to the origin is from a new instance.
    let functions = r#"(data (i32.const 128) "default")
        (data (i32.const 144) "\03\00\00\00\07\00\00\00\03\00\00\00\05\00\00\00\01\00\00\00\0a\00\00\00\01\00\00\00"
            ":method\00GET\00:path\00/\00:authority\00a\00")
        (func (export "proxy_on_configure") (param i32 i32) (result i32) (i32.eqz (call $period (i32.const 1))))
        (func (export "proxy_on_tick") (param i32)
            (drop (call $period (i32.const 0)))
            (drop (call $call (i32.const 128) (i32.const 7) (i32.const 144) (i32.const 61) (i32.const 0) (i32.const 0)
                (i32.const 0) (i32.const 0) (i32.const 5000) (i32.const 256))))
        (func (export "proxy_on_http_call_response") (param i32 i32 i32 i32 i32) unreachable)"#;
    let closes = |mut stream| -> Task {
        Box::pin(async move {
            if read_head(&mut stream).await.is_ok() {
                send(&mut stream, "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").await;
            }
        })
    };
    let (old, new) = (Origin::new(closes).await, Origin::new(closes).await);
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut config, _) = app(Protocol::Http, &[old.address]);
    config.filters = vec![filter("polls", functions, FilterFailure::Closed)];
    serve(&proxy, &config).await;
    eventually("a second instance calls the origin", || old.accepted() >= 2).await;
    config.generation += 1;
    config.pools.insert("default".to_owned(), pool(&[new.address]));
    serve(&proxy, &config).await;
    eventually("the filter calls the new target", || new.accepted() >= 1).await;
}

#[tokio::test]
async fn a_filter_reads_the_properties_of_a_connection_with_mtls() {
    // Responds with the property that the header `x-word` names, with `.` between the two parts of its path.
    let functions = r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) (local $at i32)
        (drop (call $get (i32.const 0) (i32.const 0) (i32.const 6) (i32.const 64) (i32.const 68)))
        (loop $scan (br_if $scan
            (i32.ne (i32.load8_u offset=4096 (local.tee $at (i32.add (local.get $at) (i32.const 1)))) (i32.const 46))))
        (i32.store8 offset=4096 (local.get $at) (i32.const 0))
        (if (call $property (i32.const 4096) (i32.load (i32.const 68)) (i32.const 64) (i32.const 68)) (then unreachable))
        (call $reply (i32.const 200) (i32.const 0) (i32.const 0) (i32.const 4096) (i32.load (i32.const 68))
            (i32.const 0) (i32.const 0) (i32.const -1)))"#;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    ca.issue("client", &["client.test"]);
    let (_root, client_ca) = ca.root_file();
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.ports[0].tls = Some(TlsSettings { client_ca: Some(client_ca), ..ca.tls(&["web"]) });
        app.filters = vec![filter("properties", functions, FilterFailure::Closed)];
    })
    .await;
    let connector = ca.client().with_client_cert(&ca, "client").connector();
    let read = async |name: &str| {
        let mut stream = tls(&connector, listen, "web.test").await.unwrap();
        let request =
            format!("GET / HTTP/1.1\r\nhost: web.test\r\nx-word: {name}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        assert!(response.starts_with(b"HTTP/1.1 200 "), "{name}");
        response.split_off(response.windows(4).position(|window| window == b"\r\n\r\n").unwrap() + 4)
    };
    for (name, value) in [
        ("connection.mtls", "\x01"),
        ("connection.tls_version", "TLSv1.3"),
        ("connection.requested_server_name", "web.test"),
        ("connection.dns_san_peer_certificate", "client.test"),
        ("destination.address", &listen.to_string()),
    ] {
        assert_eq!(read(name).await, value.as_bytes(), "{name}");
    }
    assert!(read("connection.subject_peer_certificate").await.starts_with(b"CN="));
    assert_ne!(read("connection.id").await, read("connection.id").await);
}

#[tokio::test]
async fn a_filter_responds_from_a_timer_while_the_target_is_silent() {
    let functions = r#"(global $request (mut i32) (i32.const 0))
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (global.set $request (local.get 0))
            (call $period (i32.const 20)))
        (func (export "proxy_on_tick") (param i32)
            (drop (call $switch (global.get $request)))
            (drop (call $period (i32.const 0)))
            (drop (call $reply (i32.const 429) (i32.const 0) (i32.const 0) (i32.const 32) (i32.const 7)
                (i32.const 0) (i32.const 0) (i32.const -1))))"#;
    let silent = Origin::new(|stream| Box::pin(hold(stream))).await;
    let (_proxy, listen) = start_with_filter(&silent, functions).await;
    for version in BOTH_VERSIONS {
        let response = send_request(version, listen, TestRequest::get("/")).await;
        assert_eq!((response.status, response.text()), (429, "changed"), "{version:?}");
    }
}

#[tokio::test]
async fn an_instance_that_has_trapped_leaves_a_queue_notification_to_another() {
    // A request adds an item and traps. A notification calls the pool.
    let functions = r#"(data (i32.const 128) "default")
        (data (i32.const 144) "\03\00\00\00\07\00\00\00\03\00\00\00\05\00\00\00\01\00\00\00\0a\00\00\00\01\00\00\00"
            ":method\00GET\00:path\00/\00:authority\00a\00")
        (func (export "proxy_on_configure") (param i32 i32) (result i32)
            (i32.eqz (call $register (i32.const 0) (i32.const 6) (i32.const 64))))
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (drop (call $enqueue (i32.load (i32.const 64)) (i32.const 0) (i32.const 6)))
            unreachable)
        (func (export "proxy_on_queue_ready") (param i32 i32)
            (drop (call $call (i32.const 128) (i32.const 7) (i32.const 144) (i32.const 61) (i32.const 0) (i32.const 0)
                (i32.const 0) (i32.const 0) (i32.const 5000) (i32.const 256))))"#;
    let origin =
        Origin::respond_once("HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n", AfterResponse::Close)
            .await;
    let (_proxy, listen) = start_with_filter(&origin, functions).await;
    for items in 1..=6 {
        assert_eq!(get(&mut connect(listen).await, "/").await.0, 500);
        eventually("the item is announced", || origin.accepted() == items).await;
    }
}

/// A filter with one-byte keys and values. It writes its NAME to `c` at its start, to `i` if that is absent, and to `t`
/// from a timer. `x-word: wkv` writes `v` to `k`, and `qkv` does so through a queue, whose consumer writes its NAME to
/// `x`. The response has the value of `k`, the NAME, and what `k` was at the start.
const STORE: &str = r#"(data (i32.const 128) "citk") (data (i32.const 136) "-NAME-")
    (func $put (param i32 i32) (drop (call $store (local.get 0) (i32.const 1) (local.get 1) (i32.const 1) (i32.const 0))))
    (func $read (param i32) (result i32)
        (if (result i32) (call $load (local.get 0) (i32.const 1) (i32.const 64) (i32.const 68) (i32.const 72))
            (then (i32.const 45)) (else (i32.load8_u (i32.const 4096)))))
    (func (export "proxy_on_configure") (param i32 i32) (result i32)
        (call $put (i32.const 128) (i32.const 137))
        (if (i32.eq (call $read (i32.const 129)) (i32.const 45)) (then (call $put (i32.const 129) (i32.const 137))))
        (i32.store8 (i32.const 138) (call $read (i32.const 131)))
        (drop (call $period (i32.const 5)))
        (i32.eqz (call $register (i32.const 0) (i32.const 6) (i32.const 80))))
    (func (export "proxy_on_tick") (param i32) (call $put (i32.const 130) (i32.const 137)))
    (func (export "proxy_on_queue_ready") (param i32 i32)
        (drop (call $dequeue (local.get 1) (i32.const 64) (i32.const 68)))
        (call $put (i32.const 0) (i32.const 137))
        (call $put (i32.const 4096) (i32.const 4097)))
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (if (call $get (i32.const 0) (i32.const 0) (i32.const 6) (i32.const 64) (i32.const 68)) (then (return (i32.const 0))))
        (if (i32.eq (i32.load8_u (i32.const 4096)) (i32.const 119)) (then (call $put (i32.const 4097) (i32.const 4098))))
        (if (i32.eq (i32.load8_u (i32.const 4096)) (i32.const 113))
            (then (drop (call $enqueue (i32.load (i32.const 80)) (i32.const 4097) (i32.const 2)))))
        (i32.store8 (i32.const 136) (call $read (i32.const 4097)))
        (call $reply (i32.const 200) (i32.const 0) (i32.const 0) (i32.const 136) (i32.const 3)
            (i32.const 0) (i32.const 0) (i32.const -1)))"#;

async fn command(listen: SocketAddr, word: &str) -> [u8; 3] {
    let mut client = connect(listen).await;
    send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\nx-word: {word}\r\n\r\n")).await;
    read_response(&mut client).await.1.into_bytes().try_into().unwrap()
}

async fn wait_for_value(listen: SocketAddr, word: &str, value: u8) {
    let wait = async { while command(listen, word).await[0] != value {} };
    tokio::time::timeout(TIMEOUT, wait).await.expect(word);
}

async fn response_head(listen: SocketAddr, headers: &str) -> String {
    let mut client = connect(listen).await;
    send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{headers}\r\n")).await;
    read_head(&mut client).await.unwrap()
}

#[tokio::test]
async fn no_history_of_versions_loses_a_write_or_lets_another_version_act() {
    let origin = responding_with("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await;
    let filters = |name: u8| {
        vec![filter("store", &STORE.replace("NAME", &char::from(name).to_string()), FilterFailure::Closed)]
    };
    for seed in 0..3 {
        // With one worker, no callback of a replaced version is still running when a request is served.
        let (proxy, mut random) = (proxy_with(|config| config.workers = 1), Random(seed));
        let (base, listen) = app(Protocol::Http, &[origin.address]);
        let version = |generation, name| App { generation, filters: filters(name), ..base.clone() };
        serve(&proxy, &version(1, b'A')).await;
        let (mut prepared, mut serving) = (vec![(1, b'A')], vec![(1, b'A')]);
        let (mut last, mut streams) = (b'-', Vec::new());
        for value in b'a'..=b'z' {
            // An event stream keeps the filter of each version running.
            let mut stream = connect(listen).await;
            send(&mut stream, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            read_head(&mut stream).await.unwrap();
            streams.push(stream);
            let other = random.pick(&prepared);
            match random.below(3) {
                0 => {
                    let (generation, name) = (u64::from(value), random.pick(b"ABC"));
                    proxy.prepare(version(generation, name)).await.unwrap();
                    prepared.push((generation, name));
                }
                1 if other != serving[0] => {
                    proxy.share("web", other.0, random.pick(&[1, 99]), serving[0].0).unwrap();
                    serving = vec![serving[0], other];
                }
                _ => {
                    proxy.serve("web", other.0).unwrap();
                    serving = vec![other];
                }
            }
            let step = format!("seed {seed}, step {}", char::from(value));
            let serves = |name| serving.iter().any(|version| version.1 == name);
            let [configured, name, _] = command(listen, "rc").await;
            assert_eq!(configured, name, "{step}");
            assert_eq!(command(listen, "ri").await[0], b'A', "{step}");
            assert_eq!(command(listen, "rk").await[0], last, "{step}");
            command(listen, &format!("wk{}", char::from(value))).await;
            command(listen, "wt-").await;
            command(listen, &format!("qq{}", char::from(value))).await;
            wait_for_value(listen, "rq", value).await;
            assert!(serves(command(listen, "rx").await[0]), "{step}");
            let [ticked, ..] = command(listen, "rt").await;
            assert!(ticked == b'-' || serves(ticked), "{step}");
            last = value;
        }
        let (new, mut saved) = (proxy_with(|_| ()), Vec::new());
        proxy.filter_stores().exporter(&mut saved).unwrap()().unwrap();
        let mut import = new.filter_stores().importer(&saved[..]);
        import().unwrap();
        let (config, listen) = app(Protocol::Http, &[origin.address]);
        let config = App { filters: filters(b'B'), ..config };
        serve(&new, &config).await;
        assert_eq!(&command(listen, "ri").await, b"ABz");
        new.forget_app("web");
        serve(&new, &App { generation: 2, ..config }).await;
        assert_eq!(&command(listen, "ri").await, b"BB-");
    }
}

#[tokio::test]
async fn a_steady_body_outlasts_the_idle_timeouts_wherever_it_is_buffered() {
    const IDLE: Duration = Duration::from_secs(2);
    async fn trickle(stream: &mut tokio::net::TcpStream, head: &str) {
        send(stream, format!("{head}\r\ncontent-length: 30\r\n\r\n")).await;
        for _ in 0..30 {
            tokio::time::sleep(IDLE / 20).await;
            send(stream, "x").await;
        }
    }
    async fn read_chunks(stream: &mut tokio::net::TcpStream) {
        assert_eq!(receive(stream, 17).await, b"7\r\nchanged\r\n0\r\n\r\n");
    }
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let Ok(head) = read_head(&mut stream).await else { return };
            if head.starts_with("POST") {
                read_chunks(&mut stream).await;
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nx").await;
            } else {
                trickle(&mut stream, "HTTP/1.1 200 OK\r\ncache-control: max-age=60").await;
            }
        })
    })
    .await;
    let check = async |method: &str, is_cached: bool| {
        let (_proxy, listen) = serve_http_app(&origin, |app| {
            app.filters = vec![filter("buffers", REPLACE_BODY, FilterFailure::Closed)];
            (app.timeouts.request_body, app.timeouts.stream_idle) = (IDLE, IDLE);
            app.cache = is_cached.then(Default::default);
        })
        .await;
        let mut client = connect(listen).await;
        match method {
            "POST" => trickle(&mut client, "POST / HTTP/1.1\r\nhost: a").await,
            _ => send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await,
        }
        assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
        read_chunks(&mut client).await;
    };
    tokio::join!(Box::pin(check("POST", false)), Box::pin(check("GET", false)), Box::pin(check("GET", true)));
}

#[tokio::test]
async fn the_log_has_what_a_filter_made_of_a_response() {
    let traps = r#"(func (export "proxy_on_response_body") (param i32 i32 i32) (result i32) unreachable)"#;
    let origin =
        responding_with("HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\ncontent-length: 2\r\n\r\nhi").await;
    for (functions, expected) in [(traps, (Reason::FilterFailed, 0)), (REPLACE_BODY, (Reason::Done, 7))] {
        for cache in [None, Some(Default::default())] {
            let filters = vec![filter("test", functions, FilterFailure::Closed)];
            let (proxy, listen) =
                serve_http_app(&origin, |app| (app.filters, app.cache) = (filters, cache)).await;
            let (mut log, mut client) = (proxy.watch_log("web"), connect(listen).await);
            send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            let (_, batch) = tokio::time::timeout(TIMEOUT, log.next()).await.unwrap().unwrap();
            assert_eq!(batch.records().map(|record| (record.reason(), record.sent())).next(), Some(expected));
        }
    }
}

async fn responding_with(response: &'static str) -> Origin {
    Origin::new(move |mut stream| {
        Box::pin(async move {
            while read_head(&mut stream).await.is_ok() {
                send(&mut stream, response).await;
            }
        })
    })
    .await
}

#[tokio::test]
async fn a_filter_sees_the_response_to_an_upgrade() {
    let origin = responding_with(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
    )
    .await;
    let (_proxy, listen) = start_with_filter(&origin, ADD_HEADER).await;
    let head = response_head(listen, "connection: upgrade\r\nupgrade: websocket\r\n").await;
    assert_eq!((status(&head), header_value(&head, "x-word")), (101, Some("changed")), "{head}");
    assert_eq!(header_value(&head, "upgrade"), Some("websocket"));
}

#[tokio::test]
async fn the_cache_cuts_no_range_before_a_body_filter() {
    let origin =
        responding_with("HTTP/1.1 200 OK\r\ncache-control: max-age=600\r\ncontent-length: 6\r\n\r\nsecret")
            .await;
    let filters = vec![filter("masks", REPLACE_BODY, FilterFailure::Closed)];
    let (_proxy, listen) = serve_http_app(&origin, |app: &mut App| {
        (app.filters, app.cache) = (filters, Some(Default::default()))
    })
    .await;
    for headers in ["", "range: bytes=0-2\r\n"] {
        assert_eq!(status(&response_head(listen, headers).await), 200);
    }
}

#[tokio::test]
async fn a_paused_request_ends_with_its_client() {
    let pauses = r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) i32.const 1)"#;
    let (proxy, listen) = start_with_filter(&Origin::http("").await, pauses).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the request has arrived", || proxy.connections() == 1).await;
    reset(client);
    eventually("the request has ended", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn a_paused_response_ends_with_its_client() {
    let pauses =
        r#"(func (export "proxy_on_response_headers") (param i32 i32 i32) (result i32) i32.const 1)"#;
    let origin = Origin::http("").await;
    let (proxy, listen) = start_with_filter(&origin, pauses).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the request is forwarded", || origin.accepted() == 1).await;
    assert!(tokio::time::timeout(Duration::from_millis(200), client.read_u8()).await.is_err());
    reset(client);
    eventually("the request has ended", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn a_header_that_a_filter_sets_selects_the_target() {
    let (proxy, origins) = (proxy(), [Origin::http("a").await, Origin::http("b").await]);
    let (mut config, listen) = app(Protocol::Http, &origins.each_ref().map(|origin| origin.address));
    let balance = &mut config.pools.get_mut("default").unwrap().balance;
    (balance.policy, balance.hash_on) = (Policy::Maglev, HashOn::Header("x-word".into()));
    config.filters = vec![filter("adds", ADD_HEADER, FilterFailure::Closed)];
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    let first = get(&mut client, "/").await;
    for _ in 0..30 {
        assert_eq!(get(&mut client, "/").await, first);
    }
}

#[tokio::test]
async fn the_instances_of_the_workers_start_in_parallel() {
    // The first instance writes `c`. The second replaces it with `h`, and waits until the third has written `a`.
    let meets = r#"(func $read (result i32)
            (if (result i32) (call $load (i32.const 0) (i32.const 1) (i32.const 64) (i32.const 68) (i32.const 72))
                (then (i32.const 0)) (else (i32.load8_u (i32.const 4096)))))
        (func $write (param i32 i32) (result i32)
            (i32.eqz (call $store (i32.const 0) (i32.const 1) (local.get 0) (i32.const 1) (local.get 1))))
        (func (export "proxy_on_configure") (param i32 i32) (result i32)
            (if (i32.eqz (call $read)) (then (return (call $write (i32.const 32) (i32.const 0)))))
            (if (i32.eq (call $read) (i32.const 99))
                (then (if (call $write (i32.const 33) (i32.load (i32.const 72)))
                    (then (loop $wait (br_if $wait (i32.ne (call $read) (i32.const 97))))))))
            (call $write (i32.const 34) (i32.const 0)))"#;
    if std::thread::available_parallelism().unwrap().get() > 1 {
        start_with_filter(&Origin::http("").await, meets).await;
    }
}

#[tokio::test]
async fn a_body_passes_a_filter_that_fails_open_whatever_length_it_has_announced() {
    let origin = echo_origin().await;
    for side in ["request", "response"] {
        // The empty value removes the header, and the body has 6 bytes.
        for length in ["", "0", "3", "6", "99"] {
            let traps = format!(
                r#"(func (export "proxy_on_{side}_body") (param i32 i32 i32) (result i32) unreachable)"#
            );
            let functions = set_header_callback(side, "content-length", length) + &traps;
            let (_proxy, listen) =
                start_with_filters(&origin, vec![filter("traps", &functions, FilterFailure::Open)]).await;
            for version in BOTH_VERSIONS {
                let response = send_request(version, listen, post(b"a body")).await;
                assert!(response.text().contains("a body"), "{side} {length:?} {version:?}: {response:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_pause_in_any_callback_is_blamed_on_the_filter() {
    let (silent, responding) = (Origin::new(|stream| Box::pin(hold(stream))).await, echo_origin().await);
    for (callback, origin) in
        [("request_headers", &silent), ("request_body", &silent), ("response_headers", &responding)]
    {
        let pauses =
            format!(r#"(func (export "proxy_on_{callback}") (param i32 i32 i32) (result i32) i32.const 1)"#);
        let (proxy, listen) = serve_http_app(origin, |app| {
            app.filters = vec![filter("pauses", &pauses, FilterFailure::Closed)];
            app.timeouts.response_header =
                Some(Duration::from_millis(if callback == "response_headers" { 2000 } else { 100 }));
        })
        .await;
        let (mut log, mut client) = (proxy.watch_log("web"), connect(listen).await);
        send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx").await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), 504, "{callback}");
        let (_, batch) = tokio::time::timeout(TIMEOUT, log.next()).await.unwrap().unwrap();
        assert_eq!(
            batch.records().map(|record| record.reason()).next(),
            Some(Reason::FilterFailed),
            "{callback}"
        );
    }
}

#[tokio::test]
async fn a_filter_closes_a_websocket_from_a_later_event() {
    // The second request closes the first.
    let closes = r#"(global $first (mut i32) (i32.const 0))
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (if (global.get $first)
                (then (drop (call $switch (global.get $first))) (drop (call $close (i32.const 0))))
                (else (global.set $first (local.get 0))))
            i32.const 0)"#;
    let origin = responding_with(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
    )
    .await;
    let (proxy, (mut config, listen)) =
        (proxy_with(|config| config.workers = 1), app(Protocol::Http, &[origin.address]));
    config.filters = vec![filter("closes", closes, FilterFailure::Closed)];
    serve(&proxy, &config).await;
    let mut clients = [connect(listen).await, connect(listen).await];
    for client in &mut clients {
        send(client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n").await;
        assert_eq!(status(&read_head(client).await.unwrap()), 101);
    }
    assert!(tokio::time::timeout(TIMEOUT, clients[0].read_u8()).await.unwrap().is_err());
    // This origin responds to anything that ends like a head.
    send(&mut clients[1], "frame\r\n\r\n").await;
    read_head(&mut clients[1]).await.unwrap();
}

#[tokio::test]
async fn the_log_callback_reads_the_response_that_replaced_the_targets() {
    // Replaces each response with a 403, whose body is the status that the previous request has logged.
    let replaces = r#"(data (i32.const 80) ":status") (data (i32.const 4096) "---")
        (func (export "proxy_on_response_headers") (param i32 i32 i32) (result i32)
            (call $reply (i32.const 403) (i32.const 0) (i32.const 0) (i32.const 4096) (i32.const 3)
                (i32.const 0) (i32.const 0) (i32.const -1)))
        (func (export "proxy_on_log") (param i32)
            (drop (call $get (i32.const 2) (i32.const 80) (i32.const 7) (i32.const 64) (i32.const 68))))"#;
    let origin = Origin::http("").await;
    let (_proxy, listen) = start_with_filter(&origin, replaces).await;
    let mut client = connect(listen).await;
    for logged in ["---", "403"] {
        assert_eq!(get(&mut client, "/").await.1, logged);
    }
}

#[tokio::test]
async fn a_header_callback_that_returns_2_continues() {
    let origin = Origin::http("").await;
    let returns =
        r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) i32.const 2)"#;
    let (_proxy, listen) = start_with_filter(&origin, returns).await;
    assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
}

#[tokio::test]
async fn the_log_has_the_size_of_a_compressed_body_without_the_head() {
    let origin =
        responding_with("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: 2\r\n\r\nhi").await;
    let (proxy, listen) = serve_http_app(&origin, |app| {
        app.compression.insert(Default::default()).min_size = 0;
    })
    .await;
    let mut log = proxy.watch_log("web");
    let request = TestRequest::get("/").with_headers(&[("accept-encoding", "gzip")]);
    let response = send_request(BOTH_VERSIONS[1], listen, request).await;
    assert_eq!(response.header_values("content-encoding"), ["gzip"]);
    let (_, batch) = tokio::time::timeout(TIMEOUT, log.next()).await.unwrap().unwrap();
    assert_eq!(batch.records().map(|record| record.sent()).next(), Some(response.body.len() as u64));
}
