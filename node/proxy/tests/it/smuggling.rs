//! Request smuggling: requests that two implementations could parse differently never reach an origin.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use flotilla_proxy::model::Protocol::Http;
use tokio::{io::AsyncReadExt, net::TcpStream};

use crate::{frames::*, support::*};

/// An origin that counts the request heads it receives.
async fn counting_origin() -> (Origin, Arc<AtomicUsize>) {
    let received = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&received);
    let origin = Origin::new(move |mut stream| {
        let count = Arc::clone(&count);
        Box::pin(async move {
            while read_head(&mut stream).await.is_ok() {
                count.fetch_add(1, SeqCst);
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await;
    (origin, received)
}

#[tokio::test]
async fn every_ambiguous_request_is_rejected_and_nothing_is_forwarded() {
    let (origin, received) = counting_origin().await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let long_line = format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", "x".repeat(16 * 1024));
    let long_header = format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n", "x".repeat(64 * 1024));
    let many_headers = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "X: y\r\n".repeat(100));
    for (request, want) in [
        (
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 6\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nX",
            400,
        ),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nContent-Length: 6\r\n\r\n0\r\n\r\nX",
            400,
        ),
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\nX", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nXY", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1, 1\r\n\r\nX", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: +1\r\n\r\nX", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\nX", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length : 1\r\n\r\nX", 400),
        // The smallest length that is negative as a signed 64-bit integer.
        ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9223372036854775808\r\n\r\nX", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: identity\r\n\r\n", 400),
        (
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: x\r\n\r\n0\r\n\r\n",
            400,
        ),
        ("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding : chunked\r\n\r\n0\r\n\r\n", 400),
        ("POST / HTTP/1.1\r\nHost: a\r\nX: y\r\n Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        ("POST / HTTP/1.0\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nHost: a, b\r\n\r\n", 400),
        ("GET / HTTP/1.1\nHost: a\n\n", 400),
        ("GET / HTTP/1.1\r\nHost: a\r\nX: y\nZ: w\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nHost: a\r\nX: y\rZ: w\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nHost: a\r\nX: y\0\r\n\r\n", 400),
        ("GET /#x HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        ("GET  / HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        ("G(T / HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        ("GET http://u@b/ HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        ("CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\n\r\n", 501),
        (&long_line, 414),
        (&long_header, 431),
        (&many_headers, 431),
    ] {
        let mut client = connect(listen).await;
        send(&mut client, request).await;
        let response = String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap();
        let start: String = request.chars().take(120).collect();
        assert!(response.starts_with("HTTP/1.1 "), "{start:?}: {response:?}");
        assert_eq!(status(&response), want, "{start:?}");
        assert_eq!(response.matches("HTTP/1.1").count(), 1, "expected one response, then EOF: {start:?}");
    }
    assert_eq!(received.load(SeqCst), 0);
}

#[tokio::test]
async fn an_invalid_pipelined_request_is_rejected_after_the_response_to_the_valid_one() {
    let (origin, received) = counting_origin().await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    let good = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n";
    let evil = "POST /evil HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n";
    send(&mut client, format!("{good}{evil}")).await;
    let response = String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap();
    let statuses: Vec<&str> = response.lines().filter(|line| line.starts_with("HTTP/1.1")).collect();
    assert_eq!(statuses, ["HTTP/1.1 200 OK", "HTTP/1.1 400 Bad Request"]);
    assert_eq!(received.load(SeqCst), 1);
}

#[tokio::test]
async fn a_response_with_ambiguous_framing_is_not_forwarded() {
    for headers in [
        "content-length: 3\r\ntransfer-encoding: chunked",
        "transfer-encoding: gzip",
        "content-length: 3, 4",
        "content-length: 3\r\ncontent-length: 4",
        "content-length: x",
        "content-length: 9223372036854775808",
        "x: y\r\n z",
    ] {
        let response = format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n3\r\nabc\r\n0\r\n\r\n");
        let origin = Origin::respond_once(response, AfterResponse::Hold).await;
        let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
        assert_eq!(get(&mut connect(listen).await, "/").await.0, 502, "{headers:?}");
    }
}

/// A test origin server that parses requests strictly, and records the request line and body of each.
async fn recording_origin() -> (Origin, Arc<Mutex<Vec<String>>>) {
    let received = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&received);
    let origin = Origin::new(move |mut stream| {
        let log = Arc::clone(&log);
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length = header_value(&head, "content-length").map(|length| length.parse().unwrap());
                let body = match (header_value(&head, "transfer-encoding"), length) {
                    (Some(_), Some(_)) => panic!("two framings: {head}"),
                    (Some(_), None) => read_chunked_body(&mut stream).await,
                    (None, length) => read_exact(&mut stream, length.unwrap_or(0)).await,
                };
                // A request whose body is not complete does not count.
                let Some(body) = body else { return };
                let line = head.lines().next().unwrap();
                log.lock().unwrap().push(format!("{line} {}", String::from_utf8_lossy(&body)));
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await;
    (origin, received)
}

async fn read_exact(stream: &mut TcpStream, n: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; n];
    stream.read_exact(&mut bytes).await.ok()?;
    Some(bytes)
}

async fn read_chunked_body(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            line.extend(read_exact(stream, 1).await?);
        }
        let size = std::str::from_utf8(&line).unwrap().trim();
        let size = usize::from_str_radix(size, 16).unwrap();
        let data = read_exact(stream, size + 2).await?;
        body.extend_from_slice(&data[..size]);
        if size == 0 {
            return Some(body);
        }
    }
}

/// Checks that the origin receives at most one request for each class of request smuggling attack, named as in the
/// literature. In CL.TE, for example, the front end uses Content-Length and the back end uses Transfer-Encoding.
#[tokio::test]
async fn the_origin_receives_at_most_one_request_for_each_smuggling_class() {
    const EVIL: &str = "GET /evil HTTP/1.1\r\nHost: a\r\n\r\n";
    let post = |headers: &str, body: &str| format!("POST /good HTTP/1.1\r\nHost: a\r\n{headers}\r\n{body}");
    let chunked = format!("{:x}\r\n{EVIL}\r\n0\r\n\r\n", EVIL.len());
    let length_header = format!("Content-Length: {}\r\n", EVIL.len());
    let size = "1f";
    assert_eq!(usize::from_str_radix(size, 16), Ok(EVIL.len()));
    let none: &[&str] = &[];
    let as_body = format!("POST /good HTTP/1.1 {EVIL}");
    let as_body = &[as_body.as_str()][..];
    for (class, message, want) in [
        ("CL.TE", post("Content-Length: 6\r\nTransfer-Encoding: chunked\r\n", &format!("0\r\n\r\n{EVIL}")), none),
        ("TE.CL", post("Transfer-Encoding: chunked\r\nContent-Length: 4\r\n", &chunked), none),
        ("TE.TE, upper case", post("Transfer-Encoding: CHUNKED\r\n", &chunked), as_body),
        ("TE.TE, twice", post("Transfer-Encoding: chunked\r\nTransfer-Encoding: cow\r\n", &chunked), none),
        ("TE.TE, duplicate", post("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", &chunked), none),
        ("TE.TE, a list", post("Transfer-Encoding: chunked, identity\r\n", &chunked), none),
        ("TE.TE, identity", post("Transfer-Encoding: identity\r\n", EVIL), none),
        ("TE.TE, prefixed with x", post("Transfer-Encoding: xchunked\r\n", &chunked), none),
        ("TE.TE, a tab", post("Transfer-Encoding:\tchunked\r\n", &chunked), as_body),
        ("TE.TE, a vertical tab", post("Transfer-Encoding: \x0bchunked\r\n", &chunked), none),
        ("TE.TE, quotes", post("Transfer-Encoding: \"chunked\"\r\n", &chunked), none),
        ("TE.TE, a space before the colon", post("Transfer-Encoding : chunked\r\n", &chunked), none),
        ("TE.TE, folded", post("Transfer-Encoding:\r\n chunked\r\n", &chunked), none),
        ("TE.TE, after a bare LF", post("X: y\nTransfer-Encoding: chunked\r\n", &chunked), none),
        ("TE.TE, after a bare CR", post("X: y\rTransfer-Encoding: chunked\r\n", &chunked), none),
        ("TE.0: a body without chunk framing", post("Transfer-Encoding: chunked\r\n", EVIL), none),
        ("CL.0", post(&length_header, EVIL), as_body),
        ("0.CL", post(&format!("Content-Length: 0\r\n{length_header}"), EVIL), none),
        ("CL.CL", post(&format!("{length_header}Content-Length: 0\r\n"), EVIL), none),
        ("CL with a sign", post(&format!("Content-Length: +{}\r\n", EVIL.len()), EVIL), none),
        ("CL in hexadecimal", post("Content-Length: 0x21\r\n", EVIL), none),
        ("CL with a list", post("Content-Length: 0, 33\r\n", EVIL), none),
        ("CL beyond 64 bits", post("Content-Length: 18446744073709551649\r\n", EVIL), none),
        ("a chunk size beyond 63 bits", post("Transfer-Encoding: chunked\r\n", &format!("8000000000000000\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk size beyond 64 bits", post("Transfer-Encoding: chunked\r\n", &format!("10000000000000021\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk size with a bare LF", post("Transfer-Encoding: chunked\r\n", &format!("{:x}\n{EVIL}\r\n0\r\n\r\n", EVIL.len())), none),
        ("a chunk extension with LF", post("Transfer-Encoding: chunked\r\n", &format!("2;\nxx\r\n21\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("TE.TE, a trailing space", post("Transfer-Encoding: chunked \r\n", &chunked), as_body),
        ("TE.TE, a parameter", post("Transfer-Encoding: chunked;a=b\r\n", &chunked), none),
        ("TE.TE, a comma", post("Transfer-Encoding: ,chunked\r\n", &chunked), none),
        ("TE.TE, empty", post("Transfer-Encoding:\r\n", &chunked), none),
        ("TE.TE, a trailing form feed", post("Transfer-Encoding: chunked\x0c\r\n", &chunked), none),
        ("TE.TE, NUL in the name", post("Transfer-Encoding\0: chunked\r\n", &chunked), none),
        ("TE.TE, a non-ASCII name", post("Transfer\u{2d}Encod\u{131}ng: chunked\r\n", &chunked), none),
        ("TE.TE, on the next line", post("Transfer-Encoding:\r\nchunked\r\n", &chunked), none),
        ("TE.TE, the first line folded", format!("POST /good HTTP/1.1\r\n Transfer-Encoding: chunked\r\nHost: a\r\n\r\n{chunked}"), none),
        ("TE.TE, twice, with CL", post(&format!("{length_header}Transfer-Encoding: x\r\nTransfer-Encoding: chunked\r\n"), &chunked), none),
        ("CL with a space in it", post("Content-Length: 3 1\r\n", EVIL), none),
        ("CL in quotes", post("Content-Length: \"31\"\r\n", EVIL), none),
        ("CL with a fraction", post("Content-Length: 31.0\r\n", EVIL), none),
        ("CL empty", post("Content-Length:\r\n", EVIL), none),
        ("CL with full-width digits", post("Content-Length: \u{ff13}\u{ff11}\r\n", EVIL), none),
        ("CL folded", post(&format!("Content-Length:\r\n {}\r\n", EVIL.len()), EVIL), none),
        ("CL with leading zeros", post(&format!("Content-Length: 000{}\r\n", EVIL.len()), EVIL), as_body),
        ("a chunk size with a sign", post("Transfer-Encoding: chunked\r\n", &format!("+{size}\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk size with a 0x prefix", post("Transfer-Encoding: chunked\r\n", &format!("0x{size}\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk size with a leading space", post("Transfer-Encoding: chunked\r\n", &format!(" {size}\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk size with an inner space", post("Transfer-Encoding: chunked\r\n", &format!("1 f\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("no chunk size", post("Transfer-Encoding: chunked\r\n", &format!("\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("no chunk size and an extension", post("Transfer-Encoding: chunked\r\n", &format!(";{size}\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a negative chunk size", post("Transfer-Encoding: chunked\r\n", &format!("-{size}\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk longer than its size", post("Transfer-Encoding: chunked\r\n", &format!("1\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk followed by a bare LF", post("Transfer-Encoding: chunked\r\n", "1\r\nx\n0\r\n\r\n"), none),
        ("a chunk not followed by CR LF", post("Transfer-Encoding: chunked\r\n", "1\r\nxyz0\r\n\r\n"), none),
        ("a chunk size with a bare CR", post("Transfer-Encoding: chunked\r\n", &format!("1\rf\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk extension with a bare CR", post("Transfer-Encoding: chunked\r\n", &format!("{size};\rx\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk extension with NUL", post("Transfer-Encoding: chunked\r\n", &format!("{size};\0\r\n{EVIL}\r\n0\r\n\r\n")), none),
        ("a chunk extension with a quote", post("Transfer-Encoding: chunked\r\n", &format!("{size};a=\"\r\n{EVIL}\r\n0\r\n\r\n")), as_body),
        ("an oversized chunk extension", post("Transfer-Encoding: chunked\r\n", &format!("{size};{}\r\n{EVIL}\r\n0\r\n\r\n", "x".repeat(20_000))), none),
        ("framing headers in trailers", post("Transfer-Encoding: chunked\r\n", "1\r\nx\r\n0\r\nContent-Length: 33\r\nTransfer-Encoding: chunked\r\nHost: b\r\n\r\n"), &["POST /good HTTP/1.1 x"]),
        ("a folded trailer", post("Transfer-Encoding: chunked\r\n", &format!("1\r\nx\r\n0\r\nX: y\r\n {EVIL}")), none),
        ("a trailer with a space before the colon", post("Transfer-Encoding: chunked\r\n", "1\r\nx\r\n0\r\nX : y\r\n\r\n"), none),
        ("a trailer that ends with LF", post("Transfer-Encoding: chunked\r\n", "1\r\nx\r\n0\r\nX: y\n\r\n"), none),
        ("a malformed trailer", post("Transfer-Encoding: chunked\r\n", &format!("1\r\nx\r\n0\r\n{EVIL}")), none),
        ("a leading empty line", format!("\r\n{}", post(&length_header, EVIL)), as_body),
        ("a request line with a leading space", format!(" {}", post(&length_header, EVIL)), none),
        ("a request line with tabs", "GET\t/good\tHTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), none),
        ("a request line with a trailing space", "GET /good HTTP/1.1 \r\nHost: a\r\n\r\n".to_owned(), none),
        ("a request line with a bare CR", "GET /good\rHTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), none),
        ("a lower-case version", "GET /good http/1.1\r\nHost: a\r\n\r\n".to_owned(), none),
        ("an invalid version", "GET /good HTTP/1.10\r\nHost: a\r\n\r\n".to_owned(), none),
        ("HTTP/2.0 in text", "GET /good HTTP/2.0\r\nHost: a\r\n\r\n".to_owned(), none),
        ("a line without a colon", post("X\r\n", ""), none),
        ("a line without a name", post(": x\r\n", ""), none),
        ("a folded host", "GET /good HTTP/1.1\r\nHost:\r\n a\r\n\r\n".to_owned(), none),
        ("a host with a space before the colon", "GET /good HTTP/1.1\r\nHost : a\r\n\r\n".to_owned(), none),
        ("a host with a path", "GET /good HTTP/1.1\r\nHost: a/evil\r\n\r\n".to_owned(), none),
        ("a host with userinfo", "GET /good HTTP/1.1\r\nHost: good@evil\r\n\r\n".to_owned(), none),
        ("a host with an inner space", "GET /good HTTP/1.1\r\nHost: a b\r\n\r\n".to_owned(), none),
        ("Transfer-Encoding in HTTP/1.0", format!("POST /good HTTP/1.0\r\nHost: a\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n{chunked}"), none),
        ("HTTP/0.9", format!("GET /good\r\n{EVIL}"), none),
        ("a GET with a body", format!("GET /good HTTP/1.1\r\nHost: a\r\n{length_header}\r\n{EVIL}"), &[&format!("GET /good HTTP/1.1 {EVIL}")]),
        ("Expect and an early body", post(&format!("{length_header}Expect: 100-continue\r\n"), EVIL), as_body),
        ("two hosts", "GET /good HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n".to_owned(), none),
        ("absolute form with a different host", "GET http://b/good HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), &["GET /good HTTP/1.1 "]),
        ("Content-Length and Host listed in Connection", post(&format!("{length_header}Connection: content-length, host\r\n"), EVIL), as_body),
        ("h2c", "GET /good HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n".to_owned(), &["GET /good HTTP/1.1 "]),
    ] {
        let (origin, received) = recording_origin().await;
        let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
        let mut client = connect(listen).await;
        send(&mut client, &message).await;
        let response = if want.is_empty() {
            String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap()
        } else {
            let first = read_head(&mut client).await.unwrap();
            if status(&first) == 100 { read_head(&mut client).await.unwrap() } else { first }
        };
        assert_eq!(*received.lock().unwrap(), want, "{class}: {response}");
        assert_eq!(status(&response) == 200, want.len() == 1, "{class}: {response}");
        assert_eq!(response.matches("HTTP/1.1").count(), 1, "expected one response, then EOF: {class}: {response}");
        // Whatever happened to the upstream connection, the next request gets its own response.
        assert_eq!(get(&mut connect(listen).await, "/next").await.0, 200, "{class}");
        assert_eq!(received.lock().unwrap().last().unwrap(), "GET /next HTTP/1.1 ", "{class}");
    }
}

/// Tests that requests cannot be smuggled through an HTTP/2 to HTTP/1.1 downgrade, where a header value may contain
/// HTTP/1.1 delimiters (RFC 9113 §10.3).
#[tokio::test]
async fn the_origin_receives_at_most_one_request_for_each_http2_downgrade_class() {
    const EVIL: &str = "GET /evil HTTP/1.1\r\nHost: a\r\n\r\n";
    let get = |headers: &[(&str, &str)]| {
        frame(HEADERS, END_HEADERS | END_STREAM, 1, &get_header_block("/good", headers))
    };
    let path = |path: &str| frame(HEADERS, END_HEADERS | END_STREAM, 1, &get_header_block(path, &[]));
    let post = |headers: &[(&str, &str)], body: &str| {
        [
            frame(HEADERS, END_HEADERS, 1, &post_header_block("/good", headers)),
            frame(DATA, END_STREAM, 1, body.as_bytes()),
        ]
        .concat()
    };
    let pseudo = |method: &str, scheme: &str, authority: &str| {
        let headers =
            [(":method", method), (":scheme", scheme), (":path", "/good"), (":authority", authority)];
        frame(HEADERS, END_HEADERS | END_STREAM, 1, &header_block(&headers))
    };
    let none: &[&str] = &[];
    let as_body = format!("POST /good HTTP/1.1 {EVIL}");
    let as_body = &[as_body.as_str()][..];
    let good = &["GET /good HTTP/1.1 "][..];
    let length = EVIL.len().to_string();
    for (class, frames, want) in [
        ("a valid request", get(&[]), good),
        ("H2.CL, too short", post(&[("content-length", "0")], EVIL), none),
        ("H2.CL, too long", post(&[("content-length", "99")], EVIL), none),
        ("H2.CL, beyond 63 bits", post(&[("content-length", "9223372036854775808")], EVIL), none),
        ("H2.CL, twice", post(&[("content-length", &length), ("content-length", "0")], EVIL), none),
        ("H2.CL, correct", post(&[("content-length", &length)], EVIL), as_body),
        ("H2.TE", post(&[("transfer-encoding", "chunked")], &format!("0\r\n\r\n{EVIL}")), none),
        (
            "H2.TE with an upper-case name",
            post(&[("Transfer-Encoding", "chunked")], &format!("0\r\n\r\n{EVIL}")),
            none,
        ),
        ("H2.0", post(&[], EVIL), as_body),
        ("a body that looks like chunks", post(&[], "0\r\n\r\n"), &["POST /good HTTP/1.1 0\r\n\r\n"]),
        ("a value with CR LF", get(&[("x", "y\r\nTransfer-Encoding: chunked")]), none),
        ("a value with LF", get(&[("x", "y\nTransfer-Encoding: chunked")]), none),
        ("a value with CR", get(&[("x", "y\rz")]), none),
        ("a value with a whole request", get(&[("x", &format!("y\r\n\r\n{EVIL}"))]), none),
        ("a name with CR LF", get(&[("x: y\r\nz", "1")]), none),
        ("a name with a colon", get(&[("transfer-encoding:chunked", "1")]), none),
        ("a name with a space", get(&[("content-length ", "1")]), none),
        ("a path with spaces", path("/good HTTP/1.1"), none),
        ("a path with a whole request", path(&format!("/good HTTP/1.1\r\nHost: a\r\n\r\n{EVIL}")), none),
        ("a path with LF", path("/good\n"), none),
        ("a path without a slash", path("good"), none),
        ("a path that is a URL", path("http://b/good"), none),
        ("a path with NUL", path("/good\0"), none),
        ("a method with a space", pseudo("GET /evil HTTP/1.1\r\nX:", "http", "a"), none),
        ("a method with CR LF", pseudo("GET\r\n", "http", "a"), none),
        ("a scheme with a host", pseudo("GET", "http://evil/?", "a"), none),
        ("an authority with CR LF", pseudo("GET", "http", "a\r\nX: y"), none),
        ("an authority with a path", pseudo("GET", "http", "a/evil"), none),
        ("an authority with userinfo", pseudo("GET", "http", "good@evil"), none),
        ("an empty authority", pseudo("GET", "http", ""), none),
        ("an authority and a different Host", get(&[("host", "b")]), none),
        ("an authority and the same Host", get(&[("host", "a")]), good),
        ("two Hosts", get(&[("host", "a"), ("host", "a")]), none),
        ("Host listed in Connection", get(&[("connection", "host")]), none),
        ("h2c", get(&[("upgrade", "h2c")]), none),
        (
            "framing headers in trailers",
            [
                frame(HEADERS, END_HEADERS, 1, &post_header_block("/good", &[])),
                frame(DATA, 0, 1, b"x"),
                frame(
                    HEADERS,
                    END_HEADERS | END_STREAM,
                    1,
                    &header_block(&[("content-length", "0"), ("transfer-encoding", "chunked")]),
                ),
            ]
            .concat(),
            none,
        ),
        (
            "Host and X-Forwarded-For in trailers",
            [
                frame(HEADERS, END_HEADERS, 1, &post_header_block("/good", &[])),
                frame(DATA, 0, 1, b"x"),
                frame(
                    HEADERS,
                    END_HEADERS | END_STREAM,
                    1,
                    &header_block(&[("host", "b"), ("x-forwarded-for", "1.2.3.4")]),
                ),
            ]
            .concat(),
            &["POST /good HTTP/1.1 x"],
        ),
    ] {
        let (origin, received) = recording_origin().await;
        let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
        let mut raw = RawH2Conn::connect(listen).await;
        raw.send(&frames).await;
        let got = raw.outcome(false).await;
        assert_eq!(got == Outcome::Status(200), want.len() == 1, "{class}: {got:?}");
        assert!(got != Outcome::TimedOut, "{class}");
        assert_eq!(self::get(&mut connect(listen).await, "/next").await.0, 200, "{class}");
        let mut forwarded = received.lock().unwrap().clone();
        let next = forwarded.iter().position(|request| request == "GET /next HTTP/1.1 ");
        forwarded.remove(next.expect("the next request reaches the origin"));
        // A valid head may already be forwarded when the DATA frame that violates its content-length arrives.
        let is_head_only = class == "H2.CL, too short" && forwarded == ["POST /good HTTP/1.1 "];
        assert!(forwarded == want || is_head_only, "{class}: {got:?}: {forwarded:?}");
    }
}
