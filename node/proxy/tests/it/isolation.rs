//! Tests that no data of one request leaks into the outputs of another, although a worker reuses its buffers for all
//! requests.
//!
//! Two apps share one worker. Clients send valid and malformed requests over HTTP/1.1, HTTP/2 and HTTP/3 at the same
//! time, and every part of a request carries a marker: the name of its app and a number. Every output is then searched
//! for the markers of other requests. Setting an environment variable such as `SEED=7` generates different requests.

use std::{
    collections::BTreeSet,
    fs,
    io::Read as _,
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use flotilla_proxy::{
    App,
    access_log::Record,
    model::{LogSettings, LogTo, PathMatch, PortSettings, Protocol, RouteSettings},
};
use flotilla_spec::{Compression, ErrorPage, Log, LogFormat, Trace, UpstreamProtocol};
use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

use crate::{frames::*, h3::with_http3, support::*, tls_support::TestCa};

const APPS: [&str; 2] = ["alpha", "bravo"];
/// Number of requests that each test client sends.
const REQUESTS: usize = 100;
/// Number of digits that follow the app name in a marker, the string that identifies one test request.
const DIGITS: usize = 4;

/// Checks that `output` contains no data from the test's other app, and at most one request marker (the app name
/// followed by digits, which identifies a request). Returns that marker.
fn only_marker(app: &str, what: &str, output: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(output);
    for other in APPS.into_iter().filter(|other| *other != app) {
        assert!(!text.contains(other), "{what} of {app} contains text from {other}: {text:.2000}");
    }
    let markers = text.match_indices(app).filter_map(|(at, _)| text.get(at..at + app.len() + DIGITS));
    let markers: BTreeSet<&str> =
        markers.filter(|marker| marker.bytes().skip(app.len()).all(|byte| byte.is_ascii_digit())).collect();
    assert!(markers.len() <= 1, "{what} of {app} mixes the requests {markers:?}: {text:.2000}");
    markers.first().map(|marker| (*marker).to_owned())
}

/// A test request, with its head stored as an HTTP/2 header list.
struct Request {
    headers: Vec<(String, String)>,
    body: String,
}

impl Request {
    fn random(marker: &str, random: &mut Random) -> Request {
        let pool = random.pick(&["h1", "h2"]);
        let behaviour =
            random.pick(&["echo", "echo", "echo", "chunked", "error", "close", "truncate", "excess"]);
        let body = marker.repeat(random.pick(&[0, 0, 1, 600]));
        let mut headers = vec![
            (":method", if body.is_empty() { random.pick(&["GET", "HEAD"]) } else { "POST" }.to_owned()),
            (":scheme", "https".to_owned()),
            (":authority", format!("{marker}.test")),
            (":path", format!("/{pool}/{behaviour}/{marker}?token={marker}")),
            ("content-length", body.len().to_string()),
        ];
        // Requests differ in their headers and in the lengths of the values, so that leftovers would not be overwritten.
        for name in ["user-agent", "referer", "cookie", "x-request-id"] {
            let copies = random.pick(&[0, 1, 12]);
            headers.extend((copies > 0).then(|| (name, marker.repeat(copies))));
        }
        headers.extend((random.below(4) == 0).then(|| ("accept-encoding", "gzip".to_owned())));
        match random.below(24) {
            0 => headers[0].1 = format!("GE T{marker}"),
            1 => headers[2].1 = format!("{marker} .test"),
            2 => headers[3].1 = format!("/{marker} x"),
            3 => headers[4].1 = marker.to_owned(),
            4 => headers[4].1 = (body.len() + 7).to_string(),
            5 => drop(headers.remove(random.pick(&[0, 2, 3]))),
            6 => headers.push(("bad name", marker.to_owned())),
            7 => headers.push(("x-control", format!("{marker}\0"))),
            8 => headers.push(("transfer-encoding", "chunked".to_owned())),
            9 => headers.extend((0..120).map(|_| ("x-many", marker.to_owned()))),
            _ => {}
        }
        Request { headers: headers.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(), body }
    }

    fn header_list(&self) -> Vec<(&str, &str)> {
        self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
    }

    fn to_http1(&self) -> String {
        let list = self.header_list();
        let value = |wanted| list.iter().find(|(name, _)| *name == wanted).map_or("", |(_, value)| *value);
        let lines =
            list.iter().map(|(name, value)| format!("{}: {value}\r\n", name.replace(":authority", "host")));
        let lines: String = lines.filter(|line| !line.starts_with(':')).collect();
        format!("{} {} HTTP/1.1\r\n{lines}\r\n{}", value(":method"), value(":path"), self.body)
    }
}

enum Client {
    Http1(SocketAddr),
    Http2(RawH2Conn, u32),
    Http3(quinn::Connection),
}

impl Client {
    /// Sends a test request to the proxy, and returns all bytes received in response.
    async fn exchange(&mut self, request: &Request) -> Vec<u8> {
        let mut output = Vec::new();
        match self {
            Client::Http1(address) => {
                let mut stream = connect(*address).await;
                let _rejected = stream.write_all(request.to_http1().as_bytes()).await;
                let _rejected = stream.shutdown().await;
                let _reset = stream.read_to_end(&mut output).await;
            }
            Client::Http2(connection, number) => {
                let headers = frame(HEADERS, END_HEADERS, *number, &header_block(&request.header_list()));
                connection
                    .send(&[headers, frame(DATA, END_STREAM, *number, request.body.as_bytes())].concat())
                    .await;
                let mut body = Vec::new();
                loop {
                    let (kind, flags, stream, payload) =
                        connection.read_frame().await.expect("only streams fail");
                    if stream == *number {
                        if kind == DATA { &mut body } else { &mut output }.extend(payload);
                        if kind == RST_STREAM || matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                            break;
                        }
                    }
                }
                let _not_compressed = flate2::read::GzDecoder::new(&body[..]).read_to_end(&mut output);
                output.extend(body);
                *number += 2;
            }
            Client::Http3(connection) => {
                let frame = |kind: u8, payload: &[u8]| {
                    let length = 0x4000 | u16::try_from(payload.len()).unwrap();
                    [&[kind], &length.to_be_bytes()[..], payload].concat()
                };
                let headers =
                    frame(HEADERS, &crate::h3_conformance::qpack_block(&[], &request.header_list()));
                let (mut send, mut receive) = connection.open_bi().await.expect("only streams fail");
                let _rejected =
                    send.write_all(&[headers, frame(DATA, request.body.as_bytes())].concat()).await;
                let _rejected = send.finish();
                while let Ok(Some(chunk)) = receive.read_chunk(usize::MAX, true).await {
                    output.extend(chunk.bytes);
                }
            }
        }
        output
    }
}

/// The requests that the test backends of one app have received, as text.
type Received = Arc<Mutex<Vec<String>>>;

/// A test upstream server that echoes HTTP/1.1 requests. A segment of the request path, such as `close` or `truncate`,
/// selects a fault for the server to simulate.
async fn http1_target(mut stream: TcpStream, received: Received) {
    while let Ok(head) = read_head(&mut stream).await {
        let mut echo = head.clone();
        let length = header_value(&head, "content-length").map_or(0, |length| length.parse().unwrap());
        let _broken = (&mut stream).take(length).read_to_string(&mut echo).await;
        received.lock().unwrap().push(echo.clone());
        let (path, length) = (head.split(' ').nth(1).unwrap(), echo.len());
        let behaviour = path.split('/').nth(2).unwrap_or_default();
        let status = if behaviour == "error" { 500 } else { 200 };
        let head_prefix =
            format!("HTTP/1.1 {status} {path}\r\nx-path: {path}\r\ncontent-type: text/plain\r\n");
        let response = match behaviour {
            "close" => return,
            _ if head.starts_with("HEAD") => format!("{head_prefix}\r\n"),
            "chunked" => {
                format!(
                    "{head_prefix}transfer-encoding: chunked\r\n\r\n{length:x}\r\n{echo}\r\n0\r\nx-end: {path}\r\n\r\n"
                )
            }
            "truncate" => format!("{head_prefix}content-length: {}\r\n\r\n{echo}", length + 1),
            // An unsolicited second response.
            "excess" => format!("{head_prefix}content-length: 0\r\n\r\n").repeat(2),
            _ => format!("{head_prefix}content-length: {length}\r\n\r\n{echo}"),
        };
        if stream.write_all(response.as_bytes()).await.is_err() || behaviour == "truncate" {
            return;
        }
    }
}

/// A test HTTP/2 upstream server that, like [`http1_target`], echoes each request, or misbehaves in the way that the
/// request's path specifies.
async fn http2_target(stream: TcpStream, received: Received) {
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    let mut streams = JoinSet::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        let received = Arc::clone(&received);
        streams.spawn(async move {
            let (head, mut body) = request.into_parts();
            let mut echo = format!("{head:?}");
            while let Some(Ok(data)) = body.data().await {
                body.flow_control().release_capacity(data.len()).ok()?;
                echo += &String::from_utf8_lossy(&data);
            }
            received.lock().unwrap().push(echo.clone());
            let path = head.uri.path();
            let behaviour = path.split('/').nth(2).filter(|behaviour| *behaviour != "close")?;
            let response = http::Response::builder().status(if behaviour == "error" { 500 } else { 200 });
            let response =
                response.header("x-path", path).header("content-type", "text/plain").body(()).unwrap();
            let mut send = respond.send_response(response, head.method == "HEAD").ok()?;
            send.send_data(Bytes::from(echo), !matches!(behaviour, "chunked" | "truncate")).ok()?;
            let trailers = [(http::HeaderName::from_static("x-end"), path.parse().unwrap())];
            (behaviour == "chunked").then(|| send.send_trailers(trailers.into_iter().collect()).ok())?
        });
    }
}

struct Tenant {
    name: &'static str,
    config: App,
    plain: SocketAddr,
    secure: SocketAddr,
    received: Received,
    _targets: [Origin; 2],
}

impl Tenant {
    async fn new(name: &'static str, format: LogFormat, log: &Path, ca: &TestCa) -> Tenant {
        let received = Received::default();
        let (one, two) = (Arc::clone(&received), Arc::clone(&received));
        let http1 = Origin::new(move |stream| Box::pin(http1_target(stream, Arc::clone(&one)))).await;
        let http2 = Origin::new(move |stream| Box::pin(http2_target(stream, Arc::clone(&two)))).await;
        let (config, secure) = app(Protocol::Http, &[http1.address]);
        let (mut config, plain) = (with_http3(config, ca.tls(&["web"])), free_addr());
        config.app = name.into();
        config.ports.push(PortSettings::new(plain, Protocol::Http));
        config.pools.insert(
            "h2".into(),
            modified(pool(&[http2.address]), |it| it.upstream.protocol = UpstreamProtocol::Http2),
        );
        let path = Some(PathMatch::Prefix("/h2".into()));
        config.routes =
            vec![RouteSettings { paths: Vec::from_iter(path), ..RouteSettings::hosts("h2", [""; 0], "h2") }];
        let headers = ["user-agent", "referer", "cookie"].map(str::to_owned).to_vec();
        let to = LogTo::File(log.join(name));
        config.log = Some(Arc::new(LogSettings {
            spec: Log { format, headers, ..Log::default() },
            to,
            ..LogSettings::default()
        }));
        config.trace = Some(Trace { sample: 1.0 });
        config.compression = Some(Compression { min_size: 0, ..Compression::default() });
        config.error_pages = vec![ErrorPage {
            status: vec![(400, 599)],
            media_type: "text/plain".into(),
            body: format!("error page of {name}"),
            targets: true,
            ..ErrorPage::default()
        }];
        Tenant { name, config, plain, secure, received, _targets: [http1, http2] }
    }

    /// Runs one test client: sends its requests through the proxy and checks the responses.
    async fn run_client(&self, version: usize, mut random: Random, ca: &TestCa) {
        let (_endpoint, quic) = crate::h3::connect_quic(ca.client(), self.secure, "web.test").await.unwrap();
        let mut client = match version {
            1 => Client::Http1(self.plain),
            2 => {
                let mut connection = RawH2Conn::connect(self.plain).await;
                connection.send(&frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes())).await;
                Client::Http2(connection, 1)
            }
            _ => Client::Http3(quic),
        };
        let (mut echoes, mut error_pages) = (0, 0);
        for number in version * 1000..version * 1000 + REQUESTS {
            let marker = format!("{}{number}", self.name);
            let request = Request::random(&marker, &mut random);
            let response =
                timeout(TIMEOUT, client.exchange(&request)).await.expect("timed out waiting for a response");
            if let Some(found) = only_marker(self.name, "a response", &response) {
                assert_eq!(found, marker, "a response to another request");
                echoes += 1;
            }
            error_pages += usize::from(String::from_utf8_lossy(&response).contains("error page"));
        }
        assert!(echoes > 0 && error_pages > 0, "HTTP/{version}: {echoes} echoes, {error_pages} error pages");
    }
}

/// Checks that an access log record, as `flotilla tap` and the trace exporter receive it, contains no data from another
/// app or request. Returns whether it is the record of the test's final request, to `/last`.
fn check_record(record: &Record<'_>) -> bool {
    let texts = [record.method(), record.host(), record.path(), record.request_id(), record.trace_id()];
    let texts: Vec<&[u8]> = texts.into_iter().chain(record.headers().map(|(_, value)| value)).collect();
    let marker = only_marker(record.app(), "a record", &texts.join(&b' '));
    assert!(
        marker.is_none() || !record.method().is_empty(),
        "the record of an unparsed request contains {marker:?}"
    );
    record.path() == b"/last"
}

#[tokio::test]
async fn no_output_contains_data_from_another_request() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    #[expect(clippy::print_stderr, reason = "it is shown if the test fails")]
    {
        eprintln!("SEED={seed}");
    }
    let (mut random, logs, ca) = (Random(seed), tempfile::tempdir().unwrap(), TestCa::new());
    ca.issue("web", &["web.test"]);
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut tap, mut traces) = (proxy.watch_log(""), proxy.traces());
    let apps = [
        Tenant::new(APPS[0], LogFormat::Combined, logs.path(), &ca).await,
        Tenant::new(APPS[1], LogFormat::Json, logs.path(), &ca).await,
    ];
    let mut clients = Vec::new();
    for app in &apps {
        serve(&proxy, &app.config).await;
        clients.extend([1, 2, 3].map(|version| app.run_client(version, Random(random.below(u64::MAX)), &ca)));
    }
    let traffic = async {
        join_all(clients).await;
        for app in &apps {
            get(&mut connect(app.plain).await, "/last").await;
        }
    };
    let tapped = async {
        let mut last = 0;
        while last < apps.len() {
            let (lost, batch) =
                timeout(TIMEOUT * 3, tap.next()).await.expect("timed out waiting for records").unwrap();
            assert_eq!(lost, 0);
            last += batch.records().filter(check_record).count();
        }
    };
    let traced = async {
        let mut last = 0;
        while last < apps.len() {
            let batch =
                timeout(TIMEOUT * 3, traces.next()).await.expect("timed out waiting for traces").unwrap();
            last += batch.traces().filter(|trace| check_record(&trace.record)).count();
        }
    };
    tokio::join!(traffic, tapped, traced);

    for app in &apps {
        let received = app.received.lock().unwrap().clone();
        let marked = received
            .iter()
            .filter_map(|text| only_marker(app.name, "a request at a target", text.as_bytes()));
        assert!(marked.count() > REQUESTS);
        let log = || fs::read_to_string(logs.path().join(app.name)).unwrap_or_default();
        eventually("the last line of the log", || log().contains("/last")).await;
        let log = log();
        let marked =
            log.lines().filter_map(|line| only_marker(app.name, "a log line", line.as_bytes())).count();
        assert!(
            marked > REQUESTS && marked + 1 < log.lines().count(),
            "no lines of unparsed requests: {log}"
        );
    }
}
