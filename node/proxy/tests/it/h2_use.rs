//! Ordinary use of HTTP/2, for as long as a client likes: none of it is taken for an attack, and none of it affects
//! others on the same connection.

use flotilla_proxy::config::Protocol;

use crate::{frames::*, network::on_each_network, support::*};

const CANCEL: [u8; 4] = [0, 0, 0, 8];

fn whole(stream: u32, list: &[u8]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | END_STREAM, stream, list)
}

/// Waits for the answer on this stream, and returns whether it is one.
async fn answered(raw: &mut Raw, stream: u32) -> bool {
    loop {
        match raw.frame().await {
            Some((HEADERS, _, of, _)) if of == stream => return true,
            Some((RST_STREAM, _, of, _)) if of == stream => return false,
            Some((GOAWAY, _, _, payload)) => panic!("GOAWAY {payload:?}"),
            Some(_) => {}
            None => panic!("the connection has ended"),
        }
    }
}

/// Answers `/`, and nothing else.
async fn origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = head(&mut stream).await {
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
async fn a_client_may_measure_the_bandwidth_with_a_ping_for_all_data_it_gets() {
    const MESSAGES: usize = 400;
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            head(&mut stream).await.unwrap();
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
    let (_proxy, listen) = serving(Protocol::Http, &[origin.address]).await;
    let mut raw = Raw::connect(listen).await;
    raw.send(&whole(1, &get_list("/", &[]))).await;
    let (mut bytes, mut pings) = (0, 0);
    loop {
        let (kind, flags, _, payload) = raw.frame().await.expect("more of it");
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
async fn a_client_may_give_up_as_many_requests_as_it_waits_for() {
    let origin = origin().await;
    let (_proxy, listen) = serving(Protocol::Http, &[origin.address]).await;
    let mut raw = Raw::connect(listen).await;
    for n in 0..250 {
        let (kept, given_up) = (4 * n + 1, 4 * n + 3);
        let both = [whole(kept, &get_list("/", &[])), whole(given_up, &get_list("/hold", &[]))];
        raw.send(&both.concat()).await;
        assert!(answered(&mut raw, kept).await, "request {n}");
        raw.send(&frame(RST_STREAM, 0, given_up, &CANCEL)).await;
    }
}

#[tokio::test]
async fn a_malformed_request_is_nothing_to_the_others_on_its_connection() {
    let origin = origin().await;
    let (_proxy, listen) = serving(Protocol::Http, &[origin.address]).await;
    let mut raw = Raw::connect(listen).await;
    let malformed = [("X-Upper", "v"), ("a b", "v"), ("x", "a\r\nb: c"), (":x", "y"), ("host", "b")];
    for (n, field) in (0..).zip(malformed) {
        let (good, bad) = (4 * n + 1, 4 * n + 3);
        let both = [whole(good, &get_list("/", &[])), whole(bad, &get_list("/", &[field]))];
        raw.send(&both.concat()).await;
        let mut outcomes = Vec::new();
        while outcomes.len() < 2 {
            match raw.frame().await.expect("an answer to both") {
                (HEADERS, _, stream, _) => outcomes.push((stream, HEADERS)),
                (RST_STREAM, _, stream, _) => outcomes.push((stream, RST_STREAM)),
                (kind, ..) => assert_ne!(kind, GOAWAY, "{field:?}"),
            }
        }
        outcomes.sort_unstable();
        assert_eq!(outcomes, [(good, HEADERS), (bad, RST_STREAM)], "{field:?}");
    }
}

/// Starts a long response to every request, and never finishes it.
pub(crate) async fn endless_downloads() -> Origin {
    Origin::once("HTTP/1.1 200 OK\r\ncontent-length: 9000000\r\n\r\n", After::Hold).await
}

#[tokio::test]
async fn a_client_may_cancel_any_number_of_responses_that_have_begun() {
    let origin = endless_downloads().await;
    on_each_network(async |network| {
        let proxy = proxy_with(|config| config.http2.resets = 10);
        let (app, listen) = app(Protocol::Http, &[origin.address]);
        serve(&proxy, &app).await;
        let link = network.tcp(listen);
        let mut raw = Raw::connect(link.address).await;
        for round in 0..4 {
            let streams = || (0..30).map(|n| 60 * round + 2 * n + 1);
            raw.send(&streams().flat_map(|id| whole(id, &get_list("/", &[]))).collect::<Vec<_>>()).await;
            for _ in streams() {
                while raw.frame().await.expect("the connection stays open").0 != HEADERS {}
            }
            raw.send(&streams().flat_map(|id| frame(RST_STREAM, 0, id, &CANCEL)).collect::<Vec<_>>()).await;
        }
        raw.send(&whole(1001, &get_list("/", &[]))).await;
        assert!(answered(&mut raw, 1001).await);
    })
    .await;
}
