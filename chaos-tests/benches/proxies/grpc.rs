//! HTTP/2 on both sides of a proxy: plain requests, calls and streams of gRPC, and the memory of streams that wait.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- grpc

use std::{
    net::SocketAddr,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use bytes::Bytes;
use h2::{RecvStream, SendStream, client::SendRequest, server::SendResponse};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::{
    peer::{FLOTILLA, Running, is_installed},
    ratio::median,
    site::{Site, typed},
};

/// A message of 11 bytes behind the prefix of gRPC.
const MESSAGE: Bytes = Bytes::from_static(b"\0\0\0\0\x0b\x0a\x09a message");
const CONNECTIONS: usize = 8;
const STREAMS: usize = 32;
const IDLE_CLIENTS: usize = 40;
const IDLE_STREAMS: usize = 100;
const WARM_UP: Duration = Duration::from_millis(300);
/// How long a proxy gets to give back the memory that it does not need.
const SETTLING: Duration = Duration::from_secs(4);

struct Peer {
    name: &'static str,
    version: &'static [&'static str],
    start: fn(&Site<'_>) -> Command,
}

const PEERS: [Peer; 4] = [
    Peer {
        name: "flotilla",
        version: &[FLOTILLA, "--version"],
        start: |site| site.flotilla("upstream = { protocol = \"http2\" }"),
    },
    Peer {
        name: "nginx",
        version: &["nginx", "-v"],
        start: |site| site.nginx("http2", "grpc_pass grpc://app; client_max_body_size 0;"),
    },
    Peer { name: "haproxy", version: &["haproxy", "-v"], start: |site| site.haproxy("h2") },
    Peer { name: "envoy", version: &["envoy", "--version"], start: envoy },
];

/// What one operation is.
#[derive(Clone, Copy)]
enum Work {
    Get,
    Unary,
    /// A message there and back on a stream that stays open.
    Message,
    /// A whole request, whose answer stays open after its first message.
    Watch,
}

const ROWS: [&str; 4] = [
    "memory of a client that holds 100 streams, KiB",
    "a request from HTTP/2 to HTTP/2, µs",
    "a unary call of gRPC, µs",
    "a message there and back on a stream, µs",
];

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(rounds: usize, seconds: f64) -> ExitCode {
    let peers: Vec<&Peer> = PEERS.iter().filter(|peer| is_installed(peer.version)).collect();
    let targets = [target().await, target().await, target().await];
    let mut figures = vec![ROWS.map(|_| Vec::new()); peers.len()];
    for round in 0..rounds {
        for turn in 0..peers.len() {
            let peer = (turn + round) % peers.len();
            let [memory, costs @ ..] = &mut figures[peer];
            if round < crate::FRESH_ROUNDS {
                memory.push(idle_kib(&Site::serve(&targets, peers[peer].start)).await);
            }
            let running = Site::serve(&targets, peers[peer].start);
            for (work, costs) in [Work::Get, Work::Unary, Work::Message].into_iter().zip(costs) {
                drive(&running, work, WARM_UP).await;
                costs.push(drive(&running, work, Duration::from_secs_f64(seconds)).await);
            }
        }
    }
    let names: Vec<_> = peers.iter().map(|peer| peer.name).collect();
    println!("| work | {} |\n|{}", names.join(" | "), "---|".repeat(peers.len() + 1));
    for (row, work) in ROWS.iter().enumerate() {
        let cells: Vec<_> = figures.iter().map(|rows| format!("{:.1}", median(&rows[row]))).collect();
        println!("| {work} | {} |", cells.join(" | "));
    }
    ExitCode::SUCCESS
}

/// Returns the microseconds of CPU that an operation takes the proxy.
async fn drive(running: &Running, work: Work, run: Duration) -> f64 {
    let (before, until) = (running.cpu_seconds(), Instant::now() + run);
    let mut streams = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let client = connect(running).await;
        for _ in 0..STREAMS {
            streams.spawn(repeat(client.clone(), work, until));
        }
    }
    let operations: u32 = streams.join_all().await.into_iter().sum();
    (running.cpu_seconds() - before) / f64::from(operations) * 1e6
}

async fn repeat(client: SendRequest<Bytes>, work: Work, until: Instant) -> u32 {
    let mut operations = 0;
    while Instant::now() < until {
        let (mut send, mut answer) = begin(&client, work).await;
        operations += 1;
        if let Work::Message = work {
            while Instant::now() < until {
                send.send_data(MESSAGE, false).unwrap();
                receive(&mut answer).await;
                operations += 1;
            }
            send.send_data(Bytes::new(), true).unwrap();
        }
        while let Some(more) = answer.data().await {
            assert!(more.unwrap().is_empty());
        }
        if let Work::Unary | Work::Message = work {
            assert_eq!(answer.trailers().await.unwrap().unwrap()["grpc-status"], "0");
        }
    }
    operations
}

/// Returns the memory of a client whose streams have had one message each.
async fn idle_kib(running: &Running) -> f64 {
    let hold = async || {
        let (client, mut streams) = (connect(running).await, Vec::new());
        for work in [Work::Message, Work::Watch].into_iter().cycle().take(IDLE_STREAMS) {
            streams.push(begin(&client, work).await);
        }
        streams
    };
    // What the first client makes the proxy allocate once is not counted.
    let mut held = vec![hold().await];
    let before = running.memory_kib();
    for _ in 0..IDLE_CLIENTS {
        held.push(hold().await);
    }
    tokio::time::sleep(SETTLING).await;
    (running.memory_kib() - before) / IDLE_CLIENTS as f64
}

async fn connect(running: &Running) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(("127.0.0.1", running.ports.http)).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let handshake = h2::client::Builder::new().data_frame_budget(usize::MAX).handshake(stream);
    let (client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    client
}

/// Begins a stream, and reads the first message of its answer.
async fn begin(client: &SendRequest<Bytes>, work: Work) -> (SendStream<Bytes>, RecvStream) {
    let call = |name| {
        Request::post(format!("http://bench.test/bench.Echo/{name}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
    };
    let request = match work {
        Work::Get => Request::get("http://bench.test/"),
        Work::Unary | Work::Message => call("Say"),
        Work::Watch => call("Watch"),
    };
    let mut client = client.clone().ready().await.unwrap();
    let (response, mut send) =
        client.send_request(request.body(()).unwrap(), matches!(work, Work::Get)).unwrap();
    match work {
        Work::Get => {}
        Work::Unary | Work::Watch => send.send_data(MESSAGE, true).unwrap(),
        Work::Message => send.send_data(MESSAGE, false).unwrap(),
    }
    let (head, mut answer) = response.await.unwrap().into_parts();
    assert_eq!(head.status, 200);
    receive(&mut answer).await;
    (send, answer)
}

async fn receive(answer: &mut RecvStream) {
    let mut left = &MESSAGE[..];
    while !left.is_empty() {
        let piece = answer.data().await.expect("a whole message").unwrap();
        answer.flow_control().release_capacity(piece.len()).unwrap();
        left = left.strip_prefix(&*piece).expect("the message that was sent");
    }
}

/// Starts a target, which ends with the runtime.
async fn target() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            tokio::spawn(serve(stream));
        }
    });
    address
}

async fn serve(stream: TcpStream) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new().data_frame_budget(usize::MAX).handshake(stream).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        tokio::spawn(echo(request, respond));
    }
    Ok(())
}

async fn echo(request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
    if request.method() == Method::GET {
        return respond.send_response(Response::new(()), false)?.send_data(MESSAGE, true);
    }
    let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
    let is_watch = request.uri().path().ends_with("/Watch");
    let (mut body, mut send) = (request.into_body(), respond.send_response(head, false)?);
    while let Some(piece) = body.data().await.transpose()? {
        if !piece.is_empty() {
            body.flow_control().release_capacity(piece.len())?;
            send.send_data(piece, false)?;
        }
    }
    if is_watch {
        return std::future::poll_fn(|cx| send.poll_reset(cx)).await.map(drop);
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    send.send_trailers(trailers)
}

fn envoy(site: &Site<'_>) -> Command {
    const OPTIONS: &str = "upstreams.http.v3.HttpProtocolOptions";
    let http2 = typed(OPTIONS, json!({ "explicit_http_config": { "http2_protocol_options": {} } }));
    let cluster = json!({
        "typed_extension_protocol_options": { format!("envoy.extensions.{OPTIONS}"): http2 },
        "circuit_breakers": { "thresholds": [{ "max_requests": 100_000 }] },
    });
    site.envoy(None, cluster)
}
