//! Differential test of our HTTP/1 parser against hyper's: a message that both accept must parse identically.
//!
//! Both parsers get random messages, valid and nearly valid. Our parser is meant to be the stricter one, so it may
//! reject messages that hyper accepts. The few known cases of the opposite are listed in [`is_known_difference`].

use std::{cell::RefCell, rc::Rc};

use flotilla_http::head::Head;
use flotilla_rules::headers;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming as HyperBody;
use hyper_util::rt::TokioIo;
use proptest::{collection::vec, prelude::*, sample::select, test_runner::TestRng};
use tokio::io::AsyncWriteExt;

use crate::fuzz::body::read_body;

/// The first HTTP message parsed from a connection, in a form that allows comparing our parser with hyper.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Message {
    method: String,
    /// The path and query of the parsed request.
    path: String,
    /// The headers of the parsed HTTP message, with names in lower case.
    headers: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
}

/// Parses an HTTP message with the proxy's own parser, feeding it the body in pieces of `piece` bytes.
fn parse_with_proxy(bytes: &[u8], piece: usize) -> Option<Message> {
    let mut head = Head::default();
    let used = head.parse_request(bytes, 64 * 1024).ok()??;
    let method = Method::from_bytes(head.method()).ok()?;
    let framing = headers::check_request(&head, &method).ok()?;
    let headers = head
        .iter()
        .map(|header| (String::from_utf8_lossy(header.name).to_lowercase(), header.value.to_vec()))
        .collect();
    let (body, _) = read_body(&bytes[used..], framing, piece)?;
    let path = head.path_and_query().to_owned();
    Some(Message { method: method.as_str().to_owned(), path, headers, body })
}

/// Parses an HTTP message with hyper, for comparison with the proxy's own parser.
async fn parse_with_hyper(bytes: &[u8]) -> Option<Message> {
    let (mut client, server) = tokio::io::duplex(64 * 1024);
    client.write_all(bytes).await.expect("the message fits into the pipe");
    let read = Rc::new(RefCell::new(None));
    let first = Rc::clone(&read);
    let service = hyper::service::service_fn(move |request: Request<HyperBody>| {
        let first = Rc::clone(&first);
        async move {
            let (parts, body) = request.into_parts();
            let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
            // RFC 9112 §3.2.1: an empty path is sent as `/`.
            let path = if path.starts_with('?') { format!("/{path}") } else { path.to_owned() };
            let headers = parts.headers.iter();
            let headers =
                headers.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect();
            if let Ok(body) = body.collect().await {
                let message = Message {
                    method: parts.method.to_string(),
                    path,
                    headers,
                    body: body.to_bytes().to_vec(),
                };
                first.borrow_mut().get_or_insert(message);
            }
            Ok::<_, !>(Response::new(Empty::<bytes::Bytes>::new()))
        }
    });
    client.shutdown().await.expect("the pipe is still open");
    let mut http = hyper::server::conn::http1::Builder::new();
    http.half_close(true).keep_alive(false);
    // How the connection ends does not matter for its first message.
    let _ended = http.serve_connection(TokioIo::new(server), service).await;
    drop(client);
    read.take()
}

/// Whether this is an HTTP/1 message that Flotilla's parser deliberately accepts although hyper's rejects it.
fn is_known_difference(bytes: &[u8], message: &Message) -> bool {
    let target = bytes.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    // Some clients send these characters in request targets, although URIs do not allow them, and origins accept them.
    target.iter().any(|byte| b"\\^[]|{}\"".contains(byte) || !byte.is_ascii())
        // Our parser may accept a host that the `http` crate rejects. No intermediary compares it.
        || message.headers.iter().any(|(name, _)| name == "host") && bytes.starts_with(b"OPTIONS *")
}

/// A proptest strategy that picks a string from the list `usual` eight times out of nine, and otherwise from the list
/// of edge cases, `odd`.
fn mostly(usual: &'static [&'static str], odd: &'static [&'static str]) -> impl Strategy<Value = String> {
    prop_oneof![8 => select(usual), 1 => select(odd)].prop_map(str::to_owned)
}

fn message() -> impl Strategy<Value = Vec<u8>> {
    let line_end = || mostly(&["\r\n"], &["\n", "\r", "\r\r\n", "\r\n\r\n", " \r\n"]);
    let line = (
        mostly(
            &["GET", "POST", "PUT", "OPTIONS"],
            &["get", "M-SEARCH", "", "G T", "TRACE", "G(T", "\r\nGET"],
        ),
        mostly(&[" "], &["  ", "\t", ""]),
        mostly(
            &["/", "/a?b=c", "/a%20b", "/a/../b"],
            &[
                "*",
                "http://a/x",
                "http://a",
                "HTTP://a?b",
                "https://b:1/",
                "/#x",
                "/\"",
                "/é",
                "?x",
                "a",
                "//b/c",
                "http://u@a/",
            ],
        ),
        mostly(
            &[" HTTP/1.1"],
            &[" HTTP/1.0", " HTTP/1.2", " HTTP/2.0", "", " http/1.1", " HTTP/1.1 ", "  HTTP/1.1"],
        ),
    );
    let header = (
        mostly(
            &["X", "Content-Length", "Transfer-Encoding", "Connection", "Cookie"],
            &["Host", "", "X Y", " X", "content-length", "Content_Length", "X\0", "TE", "Expect"],
        ),
        mostly(&[": ", ":"], &[" : ", ":\t ", " ", "::", ": \r\n "]),
        mostly(
            &["5", "chunked", "0", "x", "close"],
            &[
                "",
                "05",
                "+5",
                "5, 5",
                "5 ",
                "Chunked",
                "gzip, chunked",
                "chunked,",
                "\u{b}chunked",
                "x\ty",
                "é",
                "a\x7f",
                "99999999999999999999",
            ],
        ),
        line_end(),
    );
    let body = mostly(
        &[
            "",
            "hello",
            "5\r\nhello\r\n0\r\n\r\n",
            "5\r\nhello\r\n0\r\nT: u\r\n\r\n",
            "5;x=y\r\nhello\r\n00\r\n\r\n",
        ],
        &[
            "5\nhello\n0\n\n",
            "5\r\nhello0\r\n\r\n",
            "+5\r\nhello\r\n0\r\n\r\n",
            "0x5\r\nhello\r\n0\r\n\r\n",
            "5 \r\nhello\r\n0\r\n\r\n",
            "5\t;x\r\nhello\r\n0\r\n\r\n",
            "5\r\nhello\r\n0\r\nT u\r\n\r\n",
            "5\r\nhello\r\n0\r\n",
            "5;\n\r\nhello\r\n0\r\n\r\n",
            "05\r\nhello\r\n0\r\n\r\nGET / HTTP/1.1\r\n\r\n",
            "fffffffffffffffff\r\nhello",
            "5\r\nhello\r\n\r\n0\r\n\r\n",
        ],
    );
    let headers = vec(header, 0..4);
    (
        mostly(&[""], &["\r\n", "\n", "\r\n\r\n\r\n", " "]),
        line,
        line_end(),
        mostly(&["Host: a\r\n"], &["", "Host: a\n", "Host: a, b\r\n", "Host:\r\n"]),
        headers,
        mostly(&["\r\n"], &["\n", "", "\r"]),
        body,
    )
        .prop_map(|(before, (method, space, target, version), end, host, headers, empty, body)| {
            let headers: String = headers.into_iter().map(|(a, b, c, d)| a + &b + &c + &d).collect();
            format!("{before}{method}{space}{target}{version}{end}{host}{headers}{empty}{body}").into_bytes()
        })
}

fn check(runtime: &tokio::runtime::Runtime, bytes: &[u8]) -> bool {
    let escaped = bytes.escape_ascii();
    let Some(mine) = parse_with_proxy(bytes, 4096) else { return false };
    for piece in [1, 3] {
        assert_eq!(parse_with_proxy(bytes, piece).as_ref(), Some(&mine), "in pieces of {piece}: {escaped}");
    }
    match runtime.block_on(parse_with_hyper(bytes)) {
        Some(other) => assert_eq!(sorted(mine), sorted(other), "{escaped}"),
        None => assert!(is_known_difference(bytes, &mine), "hyper rejects {escaped}"),
    }
    true
}

/// Sorts the headers by name. Only the order of headers with the same name is significant (RFC 9110 §5.3).
fn sorted(mut message: Message) -> Message {
    message.headers.sort_by(|a, b| a.0.cmp(&b.0));
    message
}

#[test]
fn hyper_parses_every_accepted_message_identically() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let seed = std::env::var("SEED").map_or(7, |seed| seed.parse().unwrap());
    let count = std::env::var("MESSAGES").map_or(20_000, |count| count.parse().unwrap());
    let config = ProptestConfig { cases: count, failure_persistence: None, ..ProptestConfig::default() };
    let rng = TestRng::from_seed(proptest::test_runner::RngAlgorithm::ChaCha, &[seed; 32]);
    let mut runner = proptest::test_runner::TestRunner::new_with_rng(config, rng);
    let accepted = RefCell::new(0_u32);
    let result = runner.run(&message(), |bytes| {
        *accepted.borrow_mut() += u32::from(check(&runtime, &bytes));
        Ok(())
    });
    assert!(result.is_ok(), "SEED={seed}: {}", result.unwrap_err());
    // If nearly all messages were rejected, the test would prove nothing.
    assert!(accepted.take() > count / 20, "too few messages were accepted");
}

#[test]
fn known_differences_from_hyper_are_unchanged() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let accepts = |text: &str| {
        let bytes = text.as_bytes();
        (parse_with_proxy(bytes, 4096).is_some(), runtime.block_on(parse_with_hyper(bytes)).is_some())
    };
    let post = |headers: &str, body: &str| format!("POST / HTTP/1.1\r\nHost: a\r\n{headers}\r\n{body}");
    for (what, message, want) in [
        ("a valid request", post("Content-Length: 1\r\n", "x"), (true, true)),
        ("no Host", "GET / HTTP/1.1\r\n\r\n".to_owned(), (false, true)),
        ("two Hosts", post("Host: a\r\n", ""), (false, true)),
        ("LF alone", "GET / HTTP/1.1\nHost: a\n\n".to_owned(), (false, true)),
        ("the same length twice", post("Content-Length: 1\r\nContent-Length: 1\r\n", "x"), (false, true)),
        (
            "an encoding and a length",
            post("Content-Length: 1\r\nTransfer-Encoding: chunked\r\n", "0\r\n\r\n"),
            (false, true),
        ),
        (
            "an encoding in front of chunked",
            post("Transfer-Encoding: gzip, chunked\r\n", "0\r\n\r\n"),
            (false, true),
        ),
    ] {
        assert_eq!(accepts(&message), want, "{what}: accepted by (proxy, hyper)");
    }
}
