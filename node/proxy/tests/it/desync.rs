//! Tests that no request ever gets the response to another request, even if both clients and the origin misbehave.
//!
//! Every request has a number. The origin responds with only that number, or misbehaves in one of many ways; clients
//! pipeline, abort and reset. `SEED=7` reproduces the run with that seed.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
};

use flotilla_proxy::model::Protocol::Http;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    task::JoinSet,
};

use crate::support::*;

const CLIENTS: u64 = 12;
const CONNECTIONS: u64 = 24;
const REQUESTS: u64 = 12;

/// How the test origin handles a request, such as with a chunked response or a reset. The test client selects the
/// behaviour in the request path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OriginBehavior {
    ContentLength,
    Chunked,
    UntilClose,
    Interim,
    Delayed,
    CloseWithoutResponse,
    ResetWithoutResponse,
    CloseAfterResponse,
    TruncatedHead,
    TruncatedBody,
    TruncatedChunk,
    /// The origin responds without reading the request body, and closes the connection.
    EarlyResponse,
    /// The origin sends a second, unsolicited response after the first.
    ExtraResponse,
}

const BEHAVIORS: [OriginBehavior; 13] = [
    OriginBehavior::ContentLength,
    OriginBehavior::Chunked,
    OriginBehavior::UntilClose,
    OriginBehavior::Interim,
    OriginBehavior::Delayed,
    OriginBehavior::CloseWithoutResponse,
    OriginBehavior::ResetWithoutResponse,
    OriginBehavior::CloseAfterResponse,
    OriginBehavior::TruncatedHead,
    OriginBehavior::TruncatedBody,
    OriginBehavior::TruncatedChunk,
    OriginBehavior::EarlyResponse,
    OriginBehavior::ExtraResponse,
];

struct Random(u64);

impl Random {
    /// Returns a pseudo-random number below `n`, generated with xorshift64* (Marsaglia 2003).
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) % n
    }

    fn one_of<T: Copy, const N: usize>(&mut self, all: [T; N]) -> T {
        all[usize::try_from(self.below(N as u64)).unwrap()]
    }
}

/// Returns test data of length `bytes` that is unique to the request with this sequence number.
fn marker_text(number: u64, bytes: usize) -> String {
    format!("{number:08}").repeat(bytes.div_ceil(8))[..bytes].to_owned()
}

async fn body(stream: &mut (impl AsyncBufReadExt + Unpin), head: &str) -> std::io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if header_value(head, "transfer-encoding").is_some() {
        loop {
            let mut line = String::new();
            stream.read_line(&mut line).await?;
            let size =
                usize::from_str_radix(line.trim_end(), 16).map_err(|_| std::io::ErrorKind::InvalidData)?;
            let mut chunk = vec![0; size + 2];
            stream.read_exact(&mut chunk).await?;
            body.extend_from_slice(&chunk[..size]);
            if size == 0 {
                return Ok(body);
            }
        }
    }
    body.resize(header_value(head, "content-length").map_or(0, |length| length.parse().unwrap()), 0);
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Reads exactly one message head; fails if the connection ends first.
async fn next_head(stream: &mut (impl AsyncBufReadExt + Unpin)) -> std::io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if tokio::time::timeout(TIMEOUT, stream.read_line(&mut head)).await?? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Serves one upstream connection from the proxy, until it closes or fails.
async fn serve_origin_connection(stream: TcpStream, mismatches: &AtomicUsize) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let head = next_head(&mut stream).await?;
        let path: Vec<&str> = head.split(' ').nth(1).unwrap().split('/').collect();
        let (number, behavior, bytes): (u64, usize, usize) =
            (path[1].parse().unwrap(), path[2].parse().unwrap(), path[3].parse().unwrap());
        let behavior = BEHAVIORS[behavior];
        if behavior != OriginBehavior::EarlyResponse {
            let sent = body(&mut stream, &head).await?;
            if sent != marker_text(number, sent.len()).as_bytes() {
                mismatches.fetch_add(1, SeqCst);
            }
        }
        let own = marker_text(number, bytes);
        let plain = format!("HTTP/1.1 200 OK\r\nx-number: {number}\r\ncontent-length: {bytes}\r\n\r\n{own}");
        let (first, rest) = own.split_at(bytes / 2);
        let chunked = format!("HTTP/1.1 200 OK\r\nx-number: {number}\r\ntransfer-encoding: chunked\r\n\r\n");
        let chunk = |part: &str| {
            if part.is_empty() { String::new() } else { format!("{:x}\r\n{part}\r\n", part.len()) }
        };
        let reply = match behavior {
            OriginBehavior::ContentLength
            | OriginBehavior::CloseAfterResponse
            | OriginBehavior::EarlyResponse => plain,
            OriginBehavior::Delayed => {
                tokio::time::sleep(std::time::Duration::from_millis(3)).await;
                plain
            }
            OriginBehavior::Chunked => format!("{chunked}{}{}0\r\n\r\n", chunk(first), chunk(rest)),
            OriginBehavior::UntilClose => format!("HTTP/1.0 200 OK\r\nx-number: {number}\r\n\r\n{own}"),
            OriginBehavior::Interim => format!("HTTP/1.1 103 Early Hints\r\nlink: x\r\n\r\n{plain}"),
            OriginBehavior::CloseWithoutResponse => String::new(),
            OriginBehavior::ResetWithoutResponse => {
                reset(stream.into_inner());
                return Ok(());
            }
            OriginBehavior::TruncatedHead => plain[..20].to_owned(),
            OriginBehavior::TruncatedBody => plain[..plain.len() - bytes / 2 - 1].to_owned(),
            OriginBehavior::TruncatedChunk => format!("{chunked}{}{:x}\r\n{first}", chunk(first), bytes + 1),
            OriginBehavior::ExtraResponse => {
                format!("{plain}HTTP/1.1 200 OK\r\nx-number: 0\r\ncontent-length: 4\r\n\r\nevil")
            }
        };
        stream.write_all(reply.as_bytes()).await?;
        if !matches!(
            behavior,
            OriginBehavior::ContentLength
                | OriginBehavior::Delayed
                | OriginBehavior::Chunked
                | OriginBehavior::Interim
                | OriginBehavior::ExtraResponse
        ) {
            return Ok(());
        }
    }
}

fn random_request(number: u64, random: &mut Random) -> String {
    // At least half of the responses are normal, so that connections live long enough to be reused.
    let behavior = if random.below(2) == 0 { random.below(2) } else { random.below(BEHAVIORS.len() as u64) };
    let path = format!("/{number}/{behavior}/{}", random.one_of([5, 600, 5000, 200_000]));
    let upload = marker_text(number, random.one_of([0, 3, 3000, 50_000]));
    let length = upload.len();
    match random.below(3) {
        0 => format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n"),
        1 => format!("PUT {path} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{upload}"),
        _ => {
            let chunk = if length == 0 { String::new() } else { format!("{length:x}\r\n{upload}\r\n") };
            format!("POST {path} HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n{chunk}0\r\n\r\n")
        }
    }
}

/// Reads the next final (non-1xx) HTTP response. Returns its body, and the request's sequence number if the test origin
/// echoed it in the `x-number` header.
async fn read_numbered_response(
    stream: &mut (impl AsyncBufReadExt + Unpin),
) -> std::io::Result<(Option<u64>, Vec<u8>)> {
    let mut head = next_head(stream).await?;
    while status(&head) == 103 {
        head = next_head(stream).await?;
    }
    let body = body(stream, &head).await?;
    Ok((header_value(&head, "x-number").map(|number| number.parse().unwrap()), body))
}

/// Runs one client connection, and returns how many of its requests got a response from the origin.
async fn run_client_connection(listen: SocketAddr, random: &mut Random, next: &AtomicU64) -> usize {
    let (read, mut write) = connect(listen).await.into_split();
    let mut read = BufReader::new(read);
    let (mut responses, mut left) = (0, REQUESTS);
    let mut keep_going = true;
    while left > 0 && keep_going {
        let batch = (1 + random.below(3)).min(left);
        left -= batch;
        let numbers: Vec<u64> = (0..batch).map(|_| next.fetch_add(1, SeqCst)).collect();
        let requests: String = numbers.iter().map(|number| random_request(*number, random)).collect();
        // Some clients abort in the middle of a request, and some before they have read the response.
        let send_len = if random.below(8) == 0 { requests.len() / 2 } else { requests.len() };
        let reads_responses = random.below(8) != 0;
        keep_going = send_len == requests.len() && reads_responses;
        let writing = write.write_all(&requests.as_bytes()[..send_len]);
        let reading = async {
            let mut good = 0;
            for number in numbers.iter().filter(|_| reads_responses) {
                let Ok((received_number, body)) = read_numbered_response(&mut read).await else {
                    return (good, false);
                };
                if let Some(received_number) = received_number {
                    assert_eq!(received_number, *number, "received the response to another request");
                    assert_eq!(
                        body,
                        marker_text(received_number, body.len()).as_bytes(),
                        "body of response {number}"
                    );
                    good += 1;
                }
            }
            (good, true)
        };
        let (good, read_all) = if send_len == requests.len() {
            let (written, read_result) = tokio::join!(writing, reading);
            (read_result.0, read_result.1 && written.is_ok())
        } else {
            // A client that sent half a request has no response to wait for.
            let _gone = writing.await;
            (0, false)
        };
        responses += good;
        keep_going &= read_all;
    }
    if random.below(2) == 0 {
        reset(read.into_inner().reunite(write).unwrap());
    }
    responses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::print_stdout, reason = "the seed of a failure")]
async fn no_request_gets_the_response_to_another_request_under_any_fault() {
    let seed: u64 =
        std::env::var("SEED").map_or_else(|_| std::process::id().into(), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mismatches = Arc::new(AtomicUsize::new(0));
    let origin = {
        let mismatches = Arc::clone(&mismatches);
        Origin::new(move |stream| {
            let mismatches = Arc::clone(&mismatches);
            Box::pin(async move {
                let _ended = serve_origin_connection(stream, &mismatches).await;
            })
        })
        .await
    };
    let (proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let next = Arc::new(AtomicU64::new(1));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let next = Arc::clone(&next);
        clients.spawn(async move {
            let mut random = Random(seed.wrapping_mul(CLIENTS).wrapping_add(client) << 1 | 1);
            let mut responses = 0;
            for _ in 0..CONNECTIONS {
                responses += run_client_connection(listen, &mut random, &next).await;
            }
            responses
        });
    }
    let mut responses = 0;
    while let Some(client) = clients.join_next().await {
        responses += client.unwrap();
    }
    let requested = usize::try_from(next.load(SeqCst)).unwrap();
    assert_eq!(mismatches.load(SeqCst), 0, "bodies that reached the origin under another number");
    assert!(responses * 4 > requested, "too few responses for a meaningful test: {responses} of {requested}");
    eventually("all connections close", || proxy.status()[0].pins == 0 && proxy.connections() == 0).await;
}
