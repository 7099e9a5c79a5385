//! Normal use of HTTP/2, however long it lasts, never triggers flood protection or affects other streams on the same
//! connection.

use flotilla_proxy::model::Protocol;

use crate::{frames::*, network::on_each_network, support::*};

const CANCEL: [u8; 4] = [0, 0, 0, 8];

fn complete_request(stream: u32, block: &[u8]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | END_STREAM, stream, block)
}

/// Waits for HEADERS or RST_STREAM on `stream`, and returns whether it was HEADERS.
async fn receives_response(raw: &mut RawH2Conn, stream: u32) -> bool {
    loop {
        match raw.read_frame().await {
            Some((HEADERS, _, id, _)) if id == stream => return true,
            Some((RST_STREAM, _, id, _)) if id == stream => return false,
            Some((GOAWAY, _, _, payload)) => panic!("GOAWAY {payload:?}"),
            Some(_) => {}
            None => panic!("the connection was closed"),
        }
    }
}

/// An origin that responds to `GET /` and leaves all other requests pending.
async fn origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                if !head.starts_with("GET / ") {
                    return hold(stream).await;
                }
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await
}

#[tokio::test]
async fn a_client_may_measure_bandwidth_with_a_ping_per_data_frame() {
    const MESSAGES: usize = 400;
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await;
            // A pause makes each chunk a frame of its own.
            for _ in 0..MESSAGES {
                send(&mut stream, "5\r\nhello\r\n").await;
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            send(&mut stream, "0\r\n\r\n").await;
            hold(stream).await;
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut raw = RawH2Conn::connect(listen).await;
    raw.send(&complete_request(1, &get_header_block("/", &[]))).await;
    let (mut bytes, mut pings) = (0, 0);
    loop {
        let (kind, flags, _, payload) = raw.read_frame().await.expect("the connection stays open");
        assert_ne!(kind, GOAWAY, "after {bytes} bytes and {pings} pings");
        if kind == DATA {
            bytes += payload.len();
            raw.send(&frame(PING, 0, 0, b"measured")).await;
            pings += 1;
            if flags & END_STREAM != 0 {
                break;
            }
        }
    }
    assert_eq!(bytes, 5 * MESSAGES);
}

#[tokio::test]
async fn a_client_may_cancel_as_many_requests_as_it_completes() {
    let origin = origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut raw = RawH2Conn::connect(listen).await;
    for n in 0..250 {
        let (kept, cancelled) = (4 * n + 1, 4 * n + 3);
        let both = [
            complete_request(kept, &get_header_block("/", &[])),
            complete_request(cancelled, &get_header_block("/hold", &[])),
        ];
        raw.send(&both.concat()).await;
        assert!(receives_response(&mut raw, kept).await, "request {n}");
        raw.send(&frame(RST_STREAM, 0, cancelled, &CANCEL)).await;
    }
}

#[tokio::test]
async fn a_malformed_request_does_not_affect_others_on_its_connection() {
    let origin = origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut raw = RawH2Conn::connect(listen).await;
    let malformed = [("X-Upper", "v"), ("a b", "v"), ("x", "a\r\nb: c"), (":x", "y"), ("host", "b")];
    for (n, field) in (0..).zip(malformed) {
        let (good, bad) = (4 * n + 1, 4 * n + 3);
        let both = [
            complete_request(good, &get_header_block("/", &[])),
            complete_request(bad, &get_header_block("/", &[field])),
        ];
        raw.send(&both.concat()).await;
        let mut outcomes = Vec::new();
        while outcomes.len() < 2 {
            match raw.read_frame().await.expect("a response or a reset for both streams") {
                (HEADERS, _, stream, _) => outcomes.push((stream, HEADERS)),
                (RST_STREAM, _, stream, _) => outcomes.push((stream, RST_STREAM)),
                (kind, ..) => assert_ne!(kind, GOAWAY, "{field:?}"),
            }
        }
        outcomes.sort_unstable();
        assert_eq!(outcomes, [(good, HEADERS), (bad, RST_STREAM)], "{field:?}");
    }
}

/// An origin that starts a long response to every request, and never finishes it.
pub(crate) async fn endless_downloads() -> Origin {
    Origin::respond_once("HTTP/1.1 200 OK\r\ncontent-length: 9000000\r\n\r\n", AfterResponse::Hold).await
}

#[tokio::test]
async fn a_client_may_cancel_any_number_of_responses_that_have_begun() {
    let origin = endless_downloads().await;
    on_each_network(async |network| {
        let proxy = proxy_with(|config| config.http2.resets = 10);
        let (app, listen) = app(Protocol::Http, &[origin.address]);
        serve(&proxy, &app).await;
        let link = network.tcp(listen);
        let mut raw = RawH2Conn::connect(link.address).await;
        for round in 0..4 {
            let streams = || (0..30).map(|n| 60 * round + 2 * n + 1);
            raw.send(
                &streams()
                    .flat_map(|id| complete_request(id, &get_header_block("/", &[])))
                    .collect::<Vec<_>>(),
            )
            .await;
            for _ in streams() {
                while raw.read_frame().await.expect("the connection stays open").0 != HEADERS {}
            }
            raw.send(&streams().flat_map(|id| frame(RST_STREAM, 0, id, &CANCEL)).collect::<Vec<_>>()).await;
        }
        raw.send(&complete_request(1001, &get_header_block("/", &[]))).await;
        assert!(receives_response(&mut raw, 1001).await);
    })
    .await;
}

#[tokio::test]
async fn too_many_cancellations_stop_new_streams_and_let_open_ones_finish() {
    let origin = Origin::http("").await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut raw = RawH2Conn::connect(listen).await;
    raw.send(&frame(HEADERS, END_HEADERS, 1, &post_header_block("/", &[("content-length", "1")]))).await;
    eventually("the upload has begun", || origin.accepted() == 1).await;
    let get = |id| complete_request(id, &get_header_block("/", &[]));
    let cancelled =
        (1..150).flat_map(|n| [get(2 * n + 1), frame(RST_STREAM, 0, 2 * n + 1, &CANCEL)].concat());
    raw.send(&cancelled.collect::<Vec<_>>()).await;
    while raw.read_frame().await.unwrap().0 != GOAWAY {}
    raw.send(&[get(1001), frame(DATA, END_STREAM, 1, b"a")].concat()).await;
    let mut responses = Vec::new();
    while let Some((kind, _, stream, _)) = raw.read_frame().await {
        responses.extend((kind == HEADERS).then_some(stream));
    }
    assert_eq!(responses, [1]);
}
