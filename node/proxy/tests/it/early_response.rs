//! Tests responses that reach a client while it is still uploading the request body.

use std::{sync::Arc, time::Duration};

use flotilla_proxy::model::Protocol;
use flotilla_spec::RetryOn;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
    sync::{Notify, mpsc},
    time::{Instant, timeout},
};

use crate::peers::program;
use crate::{
    frames::*,
    network::{Network, on_each_network},
    support::*,
    tls_support::TestCa,
};

const FRAME_BYTES: usize = 16 << 10;
const UNAUTHORIZED: &str = "HTTP/1.1 401 Unauthorized\r\ncontent-length: 3\r\n\r\n";

/// A test client's HTTP/2 upload on stream 1. The client reads from its socket only when it needs more flow-control
/// credit to keep sending.
struct Upload {
    raw: RawH2Conn,
    /// The HTTP/2 flow-control send windows of the connection and of the stream.
    windows: [usize; 2],
    body: Vec<u8>,
    has_head: bool,
    is_complete: bool,
    /// The error code of the RST_STREAM with which the proxy reset the test's upload, if it did.
    reset: Option<u32>,
}

impl Upload {
    async fn start(address: std::net::SocketAddr, length: Option<usize>) -> Upload {
        let mut raw = RawH2Conn::connect(address).await;
        let length = length.map(|length| length.to_string());
        let headers: Vec<_> = length.iter().map(|length| ("content-length", &**length)).collect();
        raw.send(&frame(HEADERS, END_HEADERS, 1, &post_header_block("/", &headers))).await;
        let windows = [65_535, 65_536];
        Upload { raw, windows, body: Vec::new(), has_head: false, is_complete: false, reset: None }
    }

    /// Reads and processes one HTTP/2 frame from the proxy, and returns its type.
    async fn receive(&mut self) -> u8 {
        let (kind, flags, stream, payload) = self.raw.read_frame().await.expect("an open connection");
        let number = || u32::from_be_bytes(payload[..].try_into().unwrap());
        match kind {
            SETTINGS if flags & ACK == 0 => self.raw.send(&frame(SETTINGS, ACK, 0, &[])).await,
            WINDOW_UPDATE => self.windows[stream as usize] += number() as usize,
            RST_STREAM => self.reset = Some(number()),
            HEADERS => self.has_head = true,
            DATA => self.body.extend(&payload),
            _ => {}
        }
        self.is_complete |= matches!(kind, HEADERS | DATA) && flags & END_STREAM != 0;
        kind
    }

    async fn receive_until(&mut self, is_done: impl Fn(&Upload) -> bool) {
        while !is_done(self) && self.reset.is_none() {
            self.receive().await;
        }
    }

    /// Sends `length` bytes of the HTTP/2 request body unless the stream is reset, and returns how many were sent.
    async fn send(&mut self, length: usize) -> usize {
        let mut sent = 0;
        while sent < length && self.reset.is_none() {
            let n = FRAME_BYTES.min(length - sent).min(self.windows[0]).min(self.windows[1]);
            if n == 0 {
                self.receive().await;
                continue;
            }
            self.raw.send(&frame(DATA, 0, 1, &vec![b'x'; n])).await;
            self.windows = self.windows.map(|window| window - n);
            sent += n;
        }
        sent
    }

    async fn end(&mut self) {
        self.raw.send(&frame(DATA, END_STREAM, 1, &[])).await;
    }

    /// Sends an HTTP/2 PING and waits for its ACK, which shows that the proxy has handled all earlier frames.
    async fn ping(&mut self) {
        self.raw.send(&frame(PING, 0, 0, &[0; 8])).await;
        while self.receive().await != PING {}
    }
}

#[tokio::test]
async fn a_rejected_upload_is_discarded_for_a_limited_time_and_size_before_its_reset() {
    let origin = Origin::respond_once(format!("{UNAUTHORIZED}who"), AfterResponse::Hold).await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let silent = async {
        let start = Instant::now();
        let mut upload = Upload::start(listen, Some(9)).await;
        upload.receive_until(|_| false).await;
        assert_eq!((&upload.body[..], upload.is_complete, upload.reset), (&b"who"[..], true, Some(0)));
        assert!(start.elapsed() >= Duration::from_secs(1), "the reset was sent too early");
    };
    let endless = async {
        let mut upload = Upload::start(listen, None).await;
        upload.receive_until(|upload| upload.is_complete).await;
        let sent = upload.send(64 << 20).await;
        assert!(sent < 17 << 20 && upload.reset == Some(0), "{sent} {:?}", upload.reset);
    };
    tokio::join!(silent, endless);
}

#[tokio::test]
async fn a_client_that_truncates_its_upload_after_an_error_status_gets_the_rest_of_the_response() {
    let proceed = Arc::new(Notify::new());
    let origin = Origin::new({
        let proceed = Arc::clone(&proceed);
        move |mut stream| {
            let proceed = Arc::clone(&proceed);
            Box::pin(async move {
                read_head(&mut stream).await.unwrap();
                send(&mut stream, UNAUTHORIZED).await;
                proceed.notified().await;
                assert_eq!(read_to_end(&mut stream).await.unwrap(), b"xxx");
                send(&mut stream, "who").await;
            })
        }
    })
    .await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut upload = Upload::start(listen, Some(9)).await;
    upload.send(3).await;
    upload.receive_until(|upload| upload.has_head).await;
    upload.end().await;
    upload.ping().await;
    proceed.notify_one();
    upload.receive_until(|upload| upload.is_complete).await;
    upload.ping().await;
    assert_eq!((&upload.body[..], upload.reset), (&b"who"[..], None));
}

#[tokio::test]
async fn a_frame_follows_an_upload_that_is_truncated_after_the_whole_response() {
    let origin = Origin::respond_once(format!("{UNAUTHORIZED}who"), AfterResponse::Hold).await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut upload = Upload::start(listen, Some(9)).await;
    upload.receive_until(|upload| upload.is_complete).await;
    upload.end().await;
    assert!(matches!(timeout(TIMEOUT, upload.receive()).await, Ok(PING | RST_STREAM)));
}

#[tokio::test]
async fn curl_reports_an_early_error_from_the_target_and_from_the_proxy() {
    let Some(curl) = program("curl") else { return };
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(8_000_000).unwrap();
    let origin = Origin::respond_once(format!("{UNAUTHORIZED}who"), AfterResponse::Hold).await;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    for (max_body_bytes, expected) in [(0, "401 2"), (1 << 20, "413 2")] {
        let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[origin.address]));
        app.limits.max_body_size = max_body_bytes;
        app.ports[0].tls.insert(ca.tls(&["web"])).spec.alpn = vec!["h2".to_owned()];
        serve(&proxy, &app).await;
        let output = Command::new(&curl)
            .args([
                "-sSk",
                "--noproxy",
                "*",
                "-m",
                "30",
                "-o",
                "/dev/null",
                "-w",
                "%{http_code} %{http_version}",
            ])
            .args(["--data-binary", &format!("@{}", file.path().display())])
            .args(["--resolve", &format!("web.test:{}:127.0.0.1", listen.port())])
            .arg(format!("https://web.test:{}/", listen.port()))
            .output()
            .await
            .unwrap();
        assert!(output.status.success() && output.stdout == expected.as_bytes(), "{output:?}");
    }
}

/// Tests an upload in which the client receives the response before it sends the request body, and closes its socket
/// after the last byte.
async fn check_close_after_upload(network: Network, length: usize, has_content_length: bool) {
    let (report, mut reports) = mpsc::channel(1);
    let origin = Origin::new(move |mut stream| {
        let report = report.clone();
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            let (mut buffer, mut received) = (vec![0; 64 << 10], 0);
            while received < length
                && let Ok(n @ 1..) = stream.read(&mut buffer).await
            {
                received += buffer[..n].iter().filter(|byte| **byte == b'x').count();
            }
            report.try_send(received).unwrap();
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let link = network.tcp(listen);
    let mut upload = Upload::start(link.address, has_content_length.then_some(length)).await;
    upload.receive_until(|upload| upload.is_complete).await;
    assert_eq!(upload.send(length).await, length);
    upload.end().await;
    drop(upload);
    let received = timeout(TIMEOUT, reports.recv()).await;
    assert_eq!(received, Ok(Some(length)), "{network:?}, with content-length: {has_content_length}");
}

#[tokio::test]
async fn an_upload_arrives_intact_if_its_client_closes_right_after_an_early_success() {
    on_each_network(async |network| {
        tokio::join!(
            check_close_after_upload(network, 3_000_000, true),
            check_close_after_upload(network, 1_000_000, false),
            // This fits into the initial window, and needs no update at all.
            check_close_after_upload(network, 40_000, false),
        );
    })
    .await;
}

#[tokio::test]
async fn an_early_response_announces_a_close_or_keeps_the_http1_connection() {
    for code in [200, 302, 401, 413, 503] {
        for (framing, rest) in [
            ("content-length: 2\r\n\r\na", "b"),
            ("transfer-encoding: chunked\r\n\r\n1\r\na\r\n", "0\r\n\r\n"),
        ] {
            let response = format!("HTTP/1.1 {code} Early\r\ncontent-length: 0\r\n\r\n");
            let origin = Origin::new(move |mut stream| {
                let response = response.clone();
                Box::pin(async move {
                    while let Ok(head) = read_head(&mut stream).await {
                        if head.contains("HTTP/1.1") {
                            send(&mut stream, &response).await;
                        }
                    }
                })
            })
            .await;
            let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
            let mut client = connect(listen).await;
            send(&mut client, format!("POST / HTTP/1.1\r\nhost: a\r\n{framing}")).await;
            let closes = header_value(&read_head(&mut client).await.unwrap(), "connection") == Some("close");
            assert_eq!(closes, code >= 400, "{code} {framing}");
            if !closes {
                send(&mut client, rest).await;
                assert_eq!(get(&mut client, "/").await.0, code, "{framing}");
            }
        }
    }
}

#[tokio::test]
async fn an_upload_arrives_intact_whichever_attempt_gets_an_early_response() {
    let body: Vec<u8> = (0..251).cycle().take(4_000_000).collect();
    for (failures, response) in [(0, ""), (1, ""), (1, "done"), (2, "done")] {
        let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[target.local_addr().unwrap()]));
        (app.retry.attempts, app.retry.on) = (3, vec![RetryOn::GatewayError]);
        (app.limits.buffer_requests, app.limits.max_body_size) = (true, 8 << 20);
        serve(&proxy, &app).await;
        let mut client = connect(listen).await;
        send(&mut client, format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", body.len()))
            .await;
        send(&mut client, &body).await;
        let success = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", response.len());
        let failure = ("", "HTTP/1.1 503 x\r\ncontent-length: 0\r\n\r\n");
        for (early, late) in std::iter::repeat_n(failure, failures).chain([(&*success, response)]) {
            let (mut stream, _) = timeout(TIMEOUT, target.accept()).await.unwrap().unwrap();
            read_head(&mut stream).await.unwrap();
            send(&mut stream, early).await;
            if !early.is_empty() {
                assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
            }
            assert!(receive(&mut stream, body.len()).await == body, "after {failures} failures");
            send(&mut stream, late).await;
        }
        assert_eq!(receive(&mut client, response.len()).await, response.as_bytes());
    }
}

#[tokio::test]
async fn a_tunnel_starts_after_the_body_of_its_request() {
    let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_proxy, listen) = serve_targets(Protocol::Http, &[target.local_addr().unwrap()]).await;
    let mut client = connect(listen).await;
    send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: tcp\r\ncontent-length: 16000000\r\n\r\n").await;
    let (mut stream, _) = target.accept().await.unwrap();
    read_head(&mut stream).await.unwrap();
    let bytes = [&vec![0; 16_000_000][..], b"tunnel"].concat();
    let mut rest = &bytes[..];
    // Fill the buffers on the way.
    while timeout(Duration::from_millis(100), client.write_buf(&mut rest)).await.is_ok_and(|n| n.unwrap() > 0)
    {
    }
    send(&mut stream, "HTTP/1.1 101 x\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n").await;
    let _early = timeout(Duration::from_millis(100), client.peek(&mut [0])).await;
    assert!(tokio::join!(send(&mut client, rest), receive(&mut stream, bytes.len())).1 == bytes);
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 101);
}
