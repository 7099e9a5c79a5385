//! Tests the HTTP cache: which responses it stores and to whom it serves them, request collapsing, stale responses,
//! purges and its memory limit.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_proxy::{
    App, GroupConfig, Networks, PURGE_LEASE, Proxy, Purge, UrlPattern,
    model::{EditConfig, Protocol, RouteSettings, StickyCookieConfig, StickyKey},
};
use flotilla_spec::{ApiKey, Basic, Cache, Compression, ForwardAuth, Rewrite, UpstreamHost};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    sync::{Mutex, mpsc},
    time::{Instant, timeout},
};

use crate::{
    any_client::{Site, VERSIONS},
    route::route,
    support::*,
};

mod key;
mod refresh;
mod sharing;
mod transparency;

const CHUNKED_HEAD: &str = "HTTP/1.1 200 OK\r\ncache-control: max-age=600\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n";
const FRESH: &str = "x-respond: cache-control: max-age=600\r\n";
/// A request header that makes the test target pass the request to the test instead of responding; see
/// [`Target::next_request`].
const MANUAL: &str = "x-manual: 1\r\n";

/// A test upstream server for the cache tests. It responds with the headers given in the request's `x-respond` headers.
/// The response body is the request's sequence number, padded to the length in `x-length`.
struct Target {
    origin: Origin,
    manual: Mutex<mpsc::Receiver<(String, TcpStream)>>,
}

impl Target {
    async fn new() -> Target {
        let (requests, (sender, manual)) = (Arc::new(AtomicUsize::new(0)), mpsc::channel(8));
        let origin = Origin::new(move |mut stream| {
            let (requests, sender) = (Arc::clone(&requests), sender.clone());
            Box::pin(async move {
                while let Ok(head) = read_head(&mut stream).await {
                    if header_value(&head, "x-manual").is_some() {
                        return drop(sender.send((head, stream)).await);
                    }
                    let length = header_value(&head, "x-length").map_or(0, |length| length.parse().unwrap());
                    let number = (requests.fetch_add(1, SeqCst) + 1).to_string();
                    let body = " ".repeat(usize::saturating_sub(length, number.len())) + &number;
                    let headers =
                        head.split_inclusive('\n').filter_map(|line| line.strip_prefix("x-respond: "));
                    let headers: String = headers.collect();
                    let length = body.len();
                    send(
                        &mut stream,
                        format!("HTTP/1.1 200 OK\r\n{headers}content-length: {length}\r\n\r\n{body}"),
                    )
                    .await;
                }
            })
        })
        .await;
        Target { origin, manual: Mutex::new(manual) }
    }

    /// Waits for the next request that reaches the test target with the [`MANUAL`] header. Returns the request's head
    /// and its connection, on which the test sends the response itself.
    async fn next_request(&self) -> (String, TcpStream) {
        timeout(TIMEOUT, self.manual.lock().await.recv()).await.expect("a request in time").unwrap()
    }

    /// Waits for the next request to the test target that has the [`MANUAL`] header, sends the given response, and
    /// returns the request's head.
    async fn respond(&self, status_and_headers: &str, body: &str) -> String {
        let (request, mut stream) = self.next_request().await;
        send(&mut stream, response(status_and_headers, body)).await;
        request
    }
}

fn response(status_and_headers: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status_and_headers}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
}

struct Cached {
    proxy: Proxy,
    app: App,
    listen: SocketAddr,
    target: Target,
}

impl Cached {
    async fn new(change: impl FnOnce(&mut App)) -> Cached {
        Cached::on(proxy(), change).await
    }

    async fn on(proxy: Proxy, change: impl FnOnce(&mut App)) -> Cached {
        let target = Target::new().await;
        let (mut app, listen) = app(Protocol::Http, &[target.origin.address]);
        app.cache = Some(Cache::default());
        change(&mut app);
        serve(&proxy, &app).await;
        Cached { proxy, app, listen, target }
    }

    /// Sends a request such as `GET /a`, without waiting for its response.
    async fn begin(&self, request: &str, headers: &str) -> TcpStream {
        let mut stream = connect(self.listen).await;
        let host = if headers.contains("host: ") { "" } else { "host: web.test\r\n" };
        send(&mut stream, format!("{request} HTTP/1.1\r\n{host}{headers}\r\n")).await;
        stream
    }

    /// Sends a GET request, and returns the response body without surrounding whitespace.
    async fn get(&self, path: &str, headers: &str) -> String {
        read_response(&mut self.begin(&format!("GET {path}"), headers).await).await.1.trim().to_owned()
    }

    async fn is_hit(&self, path: &str, headers: &str) -> bool {
        let head = read_response(&mut self.begin(&format!("GET {path}"), headers).await).await.0;
        cache_status(&head).starts_with("Flotilla; hit")
    }

    /// Puts a response for `/` into the cache that has already been stale for ten seconds. `directives` are appended to
    /// its `Cache-Control` header.
    async fn store_stale(&self, directives: &str) {
        let headers = format!("200 OK\r\netag: \"a\"\r\nage: 20\r\ncache-control: max-age=10, {directives}");
        assert_eq!(tokio::join!(self.get("/", MANUAL), self.target.respond(&headers, "old")).0, "old");
    }

    async fn wait_for_requests(&self, count: u64) {
        let deadline = Instant::now() + TIMEOUT;
        while self.proxy.activity("web").await.requests != count {
            assert!(Instant::now() < deadline, "timed out waiting for {count} requests");
        }
    }
}

fn cache_status(head: &str) -> &str {
    header_value(head, "cache-status").unwrap_or_default()
}

fn patterns(urls: &[&str]) -> Vec<UrlPattern> {
    urls.iter().map(|url| UrlPattern::parse(url).unwrap()).collect()
}

#[tokio::test]
async fn clients_of_all_versions_get_a_stored_response_its_ranges_and_304() {
    let target = Target::new().await;
    let site = Site::new(&[target.origin.address], |app| app.cache = Some(Cache::default())).await;
    let fresh =
        [("x-respond", "cache-control: max-age=600"), ("x-respond", "etag: \"a\""), ("x-length", "20000")];
    let first = site.client(VERSIONS[0]).await.get("/a", &fresh).await;
    assert!(first.headers["cache-status"].to_str().unwrap().starts_with("Flotilla; fwd=uri-miss; stored"));
    for version in VERSIONS {
        let client = site.client(version).await;
        let hit = client.get("/a", &[]).await;
        assert!(hit.body == first.body && hit.headers.contains_key("age"), "{version:?}: {:?}", hit.headers);
        let part = client.get("/a", &[("range", "bytes=-2")]).await;
        assert_eq!((part.status, &*part.body), (206, " 1"), "{version:?}");
        assert_eq!(part.headers["content-range"], "bytes 19998-19999/20000");
        assert_eq!(client.get("/a", &[("range", "bytes=20000-")]).await.status, 416);
        assert_eq!(client.get("/a", &[("range", "bytes=0-0"), ("if-range", "\"b\"")]).await.status, 200);
        assert_eq!(client.get("/a", &[("if-none-match", "\"b\", W/\"a\"")]).await.status, 304);
    }
}

#[tokio::test]
async fn a_response_is_served_only_for_its_own_url_and_varying_headers() {
    let site = Cached::new(|_| ()).await;
    let varies = format!("{FRESH}x-respond: vary: accept-language\r\n");
    let requests = [
        ("/a", ""),
        ("/a?b", ""),
        ("/%61", ""),
        ("/a", "host: other.test\r\n"),
        ("/a", "host: web.test:81\r\n"),
        ("/a", "accept-language: de\r\naccept_language: en\r\n"),
        ("/a", "accept_language: en\r\naccept-language: de\r\n"),
        ("/a", "accept-language: de, en\r\n"),
        ("/a", "Accept_Language: de\r\n"),
        ("/a", "accept.language: de\r\n"),
        ("/a", "accept-language: de\r\n"),
    ];
    for _round in 0..2 {
        for (number, (path, header)) in (1..).zip(requests) {
            assert_eq!(
                site.get(path, &format!("{varies}{header}")).await,
                number.to_string(),
                "{path} {header}"
            );
        }
    }
}

#[tokio::test]
async fn personal_responses_are_stored_only_if_they_are_public_and_never_with_their_cookie() {
    let site = Cached::new(|_| ()).await;
    let (cookie, public) = ("x-respond: set-cookie: id=ann\r\n", "x-respond: cache-control: public\r\n");
    let bearer = "authorization: Bearer ann\r\n";
    for (path, personal) in [("/cookie", cookie), ("/bearer", bearer)] {
        site.get(path, &format!("{FRESH}{personal}")).await;
        assert!(!site.is_hit(path, "").await, "{path}");
        let first =
            read_response(&mut site.begin(&format!("GET {path}"), &[FRESH, public, personal].concat()).await)
                .await;
        assert_eq!(first.0.contains("id=ann"), personal == cookie, "{}", first.0);
        let second = read_response(&mut site.begin(&format!("GET {path}"), "").await).await;
        assert!(second.1 == first.1 && !second.0.contains("id=ann"), "{second:?}");
    }
    site.get("/anonymous", FRESH).await;
    let head = read_response(&mut site.begin("GET /anonymous", bearer).await).await.0;
    assert_eq!(cache_status(&head), "Flotilla; fwd=request");
}

#[tokio::test]
async fn access_checks_run_before_the_cache() {
    let users = [("ann".to_owned(), bcrypt::hash("secret", 4).unwrap())].into();
    let site = Cached::new(|app| app.access.spec.basic = Some(Basic { users, ..Basic::default() })).await;
    let ann = format!("authorization: Basic {}\r\n", STANDARD.encode("ann:secret"));
    site.get("/", &format!("{ann}{FRESH}")).await;
    assert!(!site.is_hit("/", &format!("{ann}x-respond: cache-control: s-maxage=600\r\n")).await);
    assert!(site.is_hit("/", &ann).await);
    assert_eq!(status(&read_response(&mut site.begin("GET /", "").await).await.0), 401);
}

#[tokio::test]
async fn concurrent_misses_stream_one_response_even_if_its_own_client_disconnects() {
    let site = Cached::new(|_| ()).await;
    let first = site.begin("GET /", MANUAL).await;
    let (_, mut upstream) = site.target.next_request().await;
    let mut others = vec![site.begin("GET /", "").await, site.begin("GET /", "").await];
    site.wait_for_requests(3).await;
    send(&mut upstream, "HTTP/1.1 200 OK\r\ncache-control: max-age=600\r\ncontent-length: 6\r\n\r\nabc")
        .await;
    others.push(site.begin("GET /", "").await);
    for other in &mut others {
        assert!(cache_status(&read_head(other).await.unwrap()).contains("collapsed"));
        assert_eq!(receive(other, 3).await, b"abc");
    }
    reset(first);
    site.wait_for_requests(3).await;
    send(&mut upstream, "def").await;
    for other in &mut others {
        assert_eq!(receive(other, 3).await, b"def");
    }
    assert_eq!(site.get("/", "").await, "abcdef");
}

#[tokio::test]
async fn a_private_response_is_not_shared_and_later_requests_do_not_queue() {
    let site = Cached::new(|_| ()).await;
    let mut first = site.begin("GET /", MANUAL).await;
    let (_, mut upstream) = site.target.next_request().await;
    let mut second = site.begin("GET /", "").await;
    site.wait_for_requests(2).await;
    send(&mut upstream, response("200 OK\r\ncache-control: private, max-age=600", "ann")).await;
    assert_eq!((&*read_response(&mut first).await.1, &*read_response(&mut second).await.1), ("ann", "1"));

    let _slow = (site.begin("GET /", MANUAL).await, site.target.next_request().await);
    assert_eq!(site.get("/", "").await, "2");
}

#[tokio::test]
async fn a_truncated_body_is_not_stored_and_one_that_is_too_large_arrives_whole() {
    let site = Cached::new(|app| app.cache.as_mut().unwrap().max_object_size = 1000).await;
    let mut client = site.begin("GET /cut", MANUAL).await;
    send(&mut site.target.next_request().await.1, format!("{CHUNKED_HEAD}3\r\nabc\r\n")).await;
    assert_reset(&mut client).await;
    assert!(!site.is_hit("/cut", "").await);

    let mut client = site.begin("GET /large", &format!("{MANUAL}connection: close\r\n")).await;
    let (_, mut upstream) = site.target.next_request().await;
    let large =
        format!("{CHUNKED_HEAD}{}0\r\n\r\n", format!("1000\r\n{}\r\n", "~".repeat(4096)).repeat(2000));
    let (sent, received) = tokio::join!(upstream.write_all(large.as_bytes()), read_to_end(&mut client));
    let received = sent.and(received).unwrap();
    assert_eq!(memchr::memchr_iter(b'~', &received).count(), 2000 * 4096);
    assert!(received.ends_with(b"0\r\n\r\n") && !site.is_hit("/large", "").await);
}

/// Sets the cache lock timeout to a value that is short enough for a test to wait for, but too long to expire by chance
/// on a busy machine.
fn short_lock_timeout(app: &mut App) {
    app.cache.as_mut().unwrap().lock_timeout = Duration::from_secs(2);
}

#[tokio::test]
async fn a_stuck_request_delays_others_only_for_the_lock_timeout() {
    let site = Cached::new(short_lock_timeout).await;
    let _stuck = (site.begin("GET /", MANUAL).await, site.target.next_request().await);
    assert_eq!([site.get("/", FRESH).await, site.get("/", "").await], ["1", "1"]);
}

#[tokio::test]
async fn a_client_that_has_joined_a_stalled_body_continues_with_its_own_fetch_if_that_is_the_same() {
    let cases = [
        ("abc", "200 OK", "abcdef", true),
        ("", "200 OK", "abcdef", true),
        ("abc", "200 OK", "ABCDEF", false),
        ("abc", "200 OK", "abcdefg", false),
        ("abc", "200 OK\r\netag: \"b\"", "abcDEF", false),
        ("", "200 OK\r\ncontent-encoding: gzip", "abcdef", false),
        ("", "404 Not Found", "absent", false),
    ];
    let checks = cases.map(async |(start, head, body, is_same)| {
        let site = Cached::new(short_lock_timeout).await;
        let mut first = site.begin("GET /", MANUAL).await;
        let (_, mut stalled) = site.target.next_request().await;
        let whole = response("200 OK\r\ncache-control: max-age=600\r\netag: \"a\"", "abcdef");
        send(&mut stalled, whole.replace("abcdef", start)).await;
        let mut second = site.begin("GET /", &format!("{MANUAL}connection: close\r\n")).await;
        assert!(cache_status(&read_head(&mut second).await.unwrap()).contains("collapsed"));
        assert_eq!(receive(&mut second, start.len()).await, start.as_bytes());
        site.target.respond(head, body).await;
        let rest = &"abcdef"[start.len()..];
        if !is_same {
            let early = tokio::time::timeout(Duration::from_millis(300), second.peek(&mut [0])).await;
            assert!(early.is_err(), "{head} {body}: {early:?}");
            send(&mut stalled, rest).await;
        }
        assert_eq!(read_to_end(&mut second).await.unwrap(), rest.as_bytes(), "{head} {body}");
        if is_same {
            send(&mut stalled, rest).await;
        }
        assert_eq!(read_response(&mut first).await.1, "abcdef");
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test]
async fn a_joined_client_is_released_from_a_body_that_stalls_again() {
    let site = Cached::new(short_lock_timeout).await;
    let _first = site.begin("GET /", MANUAL).await;
    let (_, mut stalled) = site.target.next_request().await;
    send(&mut stalled, response("200 OK\r\ncache-control: max-age=600", "abcdef").replace("cdef", "")).await;
    let mut second = site.begin("GET /", &format!("{MANUAL}connection: close\r\n")).await;
    let _unanswered = site.target.next_request().await;
    send(&mut stalled, "cd").await;
    site.target.respond("200 OK", "abcdef").await;
    assert_eq!(read_response(&mut second).await.1, "abcdef");
}

#[tokio::test]
async fn trailers_reach_the_client_and_their_response_is_not_stored() {
    let site = Cached::new(short_lock_timeout).await;
    let mut client = site.begin("GET /", &format!("{MANUAL}te: trailers\r\nconnection: close\r\n")).await;
    let (_, mut upstream) = site.target.next_request().await;
    send(&mut upstream, format!("{CHUNKED_HEAD}1\r\n~\r\n0\r\nx-sum: 1\r\n\r\n")).await;
    assert!(read_to_end(&mut client).await.unwrap().ends_with(b"~\r\n0\r\nx-sum: 1\r\n\r\n"));
    drop(upstream);
    assert_eq!(site.get("/", FRESH).await, "1");
}

#[tokio::test]
async fn an_endless_response_is_closed_after_its_last_client_has_left() {
    let site = Cached::new(short_lock_timeout).await;
    let mut client = site.begin("GET /", MANUAL).await;
    let (_, mut upstream) = site.target.next_request().await;
    send(&mut upstream, CHUNKED_HEAD).await;
    read_head(&mut client).await.unwrap();
    reset(client);
    let (mut interval, deadline) =
        (tokio::time::interval(Duration::from_millis(50)), Instant::now() + TIMEOUT);
    while upstream.write_all(b"1\r\n~\r\n").await.is_ok() {
        assert!(interval.tick().await < deadline, "the response is still being received");
    }
}

#[tokio::test]
async fn a_client_that_falls_behind_continues_with_its_own_fetch_of_the_same_body() {
    let chunks =
        |letter: &str, count| format!("10000\r\n{}\r\n", letter.repeat(1 << 16)).repeat(count) + "0\r\n\r\n";
    // The first fits into the spare memory of the cache.
    for (count, again, is_complete) in [(300, None, true), (900, Some("~"), true), (900, Some("^"), false)] {
        let site = Cached::new(|_| ()).await;
        let mut slow = site.begin("GET /", &format!("{MANUAL}connection: close\r\n")).await;
        let (_, mut upstream) = site.target.next_request().await;
        send(&mut upstream, CHUNKED_HEAD).await;
        let mut fast = site.begin("GET /", "connection: close\r\n").await;
        assert!(cache_status(&read_head(&mut fast).await.unwrap()).contains("collapsed"));
        let body = chunks("~", count);
        let (sent, received) = tokio::join!(upstream.write_all(body.as_bytes()), read_to_end(&mut fast));
        assert_eq!(memchr::memchr_iter(b'~', &sent.and(received).unwrap()).count(), count << 16);

        let respond_again = async {
            let Some(letter) = again else { return };
            let response = [CHUNKED_HEAD, &chunks(letter, count)].concat();
            let _closed_if_different =
                site.target.next_request().await.1.write_all(response.as_bytes()).await;
        };
        let mut received = Vec::new();
        let (result, ()) = tokio::join!(slow.read_to_end(&mut received), respond_again);
        let is_whole = memchr::memchr_iter(b'~', &received).count() == count << 16;
        assert_eq!(
            [result.is_ok(), is_whole, received.ends_with(b"0\r\n\r\n")],
            [is_complete; 3],
            "{again:?}"
        );
        assert!(memchr::memchr(b'^', &received).is_none());
    }
}

#[tokio::test]
async fn a_range_of_a_download_without_a_length_is_fetched_separately() {
    let site = Cached::new(|_| ()).await;
    let mut first = site.begin("GET /", MANUAL).await;
    let (_, mut upstream) = site.target.next_request().await;
    send(&mut upstream, CHUNKED_HEAD).await;
    read_head(&mut first).await.unwrap();
    assert_eq!(site.get("/", "range: bytes=-100\r\n").await, "1");
}

#[tokio::test]
async fn the_default_lifetime_does_not_apply_to_requests_with_a_cookie() {
    let site = Cached::new(|app| app.cache.as_mut().unwrap().default_ttl = Duration::from_secs(600)).await;
    for (headers, body) in [("cookie: id=ann\r\n", "1"), ("", "2"), ("cookie: id=ann\r\n", "3"), ("", "2")] {
        assert_eq!(site.get("/", headers).await, body);
    }
    for name in ["x-original-url", "X_Original_URL"] {
        assert!(!site.is_hit("/", &format!("{name}: /admin\r\n")).await, "{name}");
    }
}

#[tokio::test]
async fn a_response_that_is_stored_gets_the_sticky_cookie_but_does_not_keep_it() {
    let cookie =
        flotilla_spec::StickyCookie { name: "srv".to_owned(), max_age: Duration::ZERO, same_site: None };
    let cookie = StickyCookieConfig { cookie, key: StickyKey::default() };
    let site = Cached::new(|app| app.pools.get_mut("default").unwrap().sticky_cookie = Some(cookie)).await;
    for has_cookie in [true, false] {
        let head = read_response(&mut site.begin("GET /", FRESH).await).await.0;
        assert_eq!(head.contains("srv="), has_cookie, "{head}");
    }
}

#[tokio::test]
async fn a_stale_response_outlasts_no_store_requests_and_rejections_and_is_served_to_head() {
    let site = Cached::new(|_| ()).await;
    site.store_stale("stale-if-error=600").await;
    for (request, header, upstream, expected) in [
        ("GET /", "cache-control: no-store\r\n", "304 Not Modified", 200),
        ("GET /", "", "429 Too Many Requests", 429),
        ("HEAD /", "", "500 Internal Server Error", 200),
    ] {
        let mut client = site.begin(request, &[MANUAL, header].concat()).await;
        site.target.respond(upstream, "").await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), expected, "{upstream}");
    }
}

#[tokio::test]
async fn a_stale_response_is_validated_and_a_304_refreshes_it() {
    let site = Cached::new(|_| ()).await;
    site.store_stale("must-revalidate").await;
    let mut client = site.begin("GET /", &format!("{MANUAL}if-none-match: \"mine\"\r\n")).await;
    let request = site.target.respond("304 Not Modified\r\ncache-control: max-age=600\r\nx-new: 1", "").await;
    assert_eq!(header_value(&request, "if-none-match"), Some("\"a\""));
    let (head, body) = read_response(&mut client).await;
    assert!(cache_status(&head).starts_with("Flotilla; fwd=stale; fwd-status=304"), "{head}");
    assert_eq!((status(&head), header_value(&head, "x-new"), &*body), (200, Some("1"), "old"));
    assert!(site.is_hit("/", "").await);
}

#[tokio::test]
async fn a_stale_response_is_served_while_a_slow_target_revalidates_it() {
    let site = Cached::new(|_| ()).await;
    site.store_stale("stale-while-revalidate=600").await;
    assert_eq!(site.get("/", MANUAL).await, "old");
    let (_, mut upstream) = site.target.next_request().await;
    assert_eq!(site.get("/", "").await, "old");
    send(&mut upstream, response("200 OK\r\ncache-control: max-age=600", "new")).await;
    hold(upstream).await;
    assert_eq!(site.get("/", "").await, "new");
}

#[tokio::test]
async fn a_stale_response_replaces_an_error_only_if_it_allows_that() {
    for (directives, after_503, after_close) in
        [("stale-if-error=600", 200, 200), ("public", 503, 200), ("must-revalidate", 503, 502)]
    {
        let site = Cached::new(|_| ()).await;
        site.store_stale(directives).await;
        let mut client = site.begin("GET /", MANUAL).await;
        site.target.respond("503 Service Unavailable", "").await;
        assert_eq!(status(&read_response(&mut client).await.0), after_503, "{directives}");
        let mut client = site.begin("GET /", MANUAL).await;
        let close_all = async { while site.target.manual.lock().await.recv().await.is_some() {} };
        // Reading a response is not cancel-safe, but closing the connections never ends.
        tokio::select! {
            (head, _) = read_response(&mut client) => assert_eq!(status(&head), after_close, "{directives}"),
            () = close_all => unreachable!("the target has stopped"),
        }
    }
}

#[tokio::test]
async fn an_unsafe_request_invalidates_its_url_and_the_location_on_its_host() {
    let site = Cached::new(|_| ()).await;
    for path in ["/a", "/b", "/c"] {
        site.get(path, FRESH).await;
    }
    let locations = "x-respond: location: /b\r\nx-respond: content-location: http://other.test/c\r\n";
    read_response(&mut site.begin("DELETE /%61", locations).await).await;
    let hits = [site.is_hit("/a", "").await, site.is_hit("/b", "").await, site.is_hit("/c", "").await];
    assert_eq!(hits, [false, false, true]);
    read_response(&mut site.begin("MOVE /a", "destination: http://web.test/c\r\n").await).await;
    assert!(!site.is_hit("/c", "").await);
}

#[tokio::test]
async fn a_purge_removes_exactly_the_responses_that_it_names() {
    let site = Cached::new(|_| ()).await;
    let paths = ["/a", "/a?x", "/b/1", "/c"];
    let cases = [
        (
            Purge { urls: patterns(&["https://WEB.test:443/%61"]), ..Purge::default() },
            [false, true, true, true],
        ),
        (
            Purge { urls: patterns(&["/a?x", "http://other.test/c"]), ..Purge::default() },
            [true, false, true, true],
        ),
        (Purge { prefixes: patterns(&["/b/"]), ..Purge::default() }, [true, true, false, true]),
        (Purge { tags: vec!["of/c".into()], ..Purge::default() }, [true, true, true, false]),
        (Purge::default(), [false; 4]),
    ];
    for (purge, expected) in cases {
        for path in paths {
            site.get(path, &format!("{FRESH}x-respond: cache-tag: all, of{path}\r\n")).await;
        }
        site.proxy.purge_cache("other", Purge::default());
        site.proxy.purge_cache("web", purge.clone());
        for (path, is_kept) in paths.into_iter().zip(expected) {
            assert_eq!(site.is_hit(path, "").await, is_kept, "{path} after {purge:?}");
        }
    }
}

#[tokio::test]
async fn a_softly_purged_response_is_validated() {
    let site = Cached::new(|_| ()).await;
    site.get("/", &format!("{FRESH}x-respond: etag: \"a\"\r\n")).await;
    site.proxy.purge_cache("web", Purge { is_soft: true, ..Purge::default() });
    let (body, _) = tokio::join!(site.get("/", MANUAL), site.target.respond("304 Not Modified", ""));
    assert!(body == "1" && site.is_hit("/", "").await);
}

#[tokio::test]
async fn a_response_that_was_requested_before_a_purge_is_neither_stored_nor_shared_after_it() {
    let by_tag = Purge { tags: vec!["t".into()], ..Purge::default() };
    for purge in [Purge::default(), by_tag, Purge { is_soft: true, ..Purge::default() }] {
        let site = Cached::new(|_| ()).await;
        let mut early = site.begin("GET /", MANUAL).await;
        let (_, mut upstream) = site.target.next_request().await;
        site.proxy.purge_cache("web", purge);
        assert_eq!(site.get("/", "").await, "1");
        send(&mut upstream, response("200 OK\r\ncache-control: max-age=600\r\nsurrogate-key: s t", "old"))
            .await;
        assert_eq!(read_response(&mut early).await.1, "old");
        assert_eq!(site.get("/", "").await, "2");
    }
}

#[tokio::test]
async fn a_proxy_that_may_have_missed_a_purge_stops_serving_from_its_cache() {
    let site = Cached::new(|_| ()).await;
    let requested_at = Instant::now();
    site.get("/", FRESH).await;
    site.proxy.caches().set_synced(None);
    // An uncacheable response would replace the stored one, and a server error does not.
    let mut client = loop {
        let mut client = site.begin("GET /", MANUAL).await;
        tokio::select! {
            biased;
            _ = site.target.respond("503 Service Unavailable", "") => break client,
            _ = client.readable() => assert_eq!(read_response(&mut client).await.1, "1"),
        }
        assert!(requested_at.elapsed() < PURGE_LEASE + TIMEOUT, "the response is still served");
        tokio::time::sleep(PURGE_LEASE / 20).await;
    };
    assert_eq!(status(&read_response(&mut client).await.0), 503);
    site.proxy.caches().set_synced(Some(Instant::now()));
    assert_eq!(site.get("/", "").await, "1");
}

#[tokio::test]
async fn each_version_of_an_app_is_served_only_its_own_responses() {
    let mut site = Cached::new(|_| ()).await;
    let (stable, canary) = (site.app.generation, site.app.generation + 1);
    assert_eq!(site.get("/", FRESH).await, "1");
    site.app.generation = canary;
    site.app
        .pools
        .values_mut()
        .for_each(|pool| pool.upstream.host = UpstreamHost::Literal("canary.test".into()));
    site.proxy.prepare(site.app.clone()).await.unwrap();
    site.proxy.share("web", canary, 50, stable).unwrap();
    let mut bodies = BTreeSet::new();
    for host in 10..50 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        let mut client = socket.connect(site.listen).await.unwrap();
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: web.test\r\n{FRESH}\r\n")).await;
        bodies.insert(read_response(&mut client).await.1);
    }
    assert_eq!(Vec::from_iter(bodies), ["1", "2"]);
    site.proxy.serve("web", stable).unwrap();
    assert_eq!(site.get("/", FRESH).await, "1");
}

#[tokio::test]
async fn a_change_that_cannot_affect_responses_keeps_the_stored_ones() {
    type Change = fn(&mut App);
    let changes: [(Change, bool); 6] = [
        (|app| app.routes.push(RouteSettings::hosts("rest", [""; 0], "default")), true),
        (|_| (), true),
        (|app| app.pools.values_mut().for_each(|pool| pool.check.interval *= 2), true),
        (|app| app.compression = Some(Compression::default()), true),
        (|app| app.cache.as_mut().unwrap().max_object_size = 1000, false),
        (|app| app.raw_paths = true, false),
    ];
    let mut site = Cached::new(|_| ()).await;
    site.get("/", FRESH).await;
    for (index, (change, is_kept)) in changes.into_iter().enumerate() {
        change(&mut site.app);
        site.app.generation += 1;
        serve(&site.proxy, &site.app).await;
        assert_eq!(site.is_hit("/", FRESH).await, is_kept, "{index}");
    }
}

#[tokio::test]
async fn a_purge_finds_all_spellings_of_its_url_and_each_has_its_own_response() {
    let site = Cached::new(|_| ()).await;
    let spellings = ["/a@b*?q=x+/y", "/a%40b%2a?q=x%20%2Fy", "/%61@b*?%71=x+%2fy"];
    for purged in spellings {
        for path in spellings.into_iter().chain(["/a@b*?q=x"]) {
            site.get(path, FRESH).await;
        }
        site.proxy.purge_cache("web", Purge { urls: patterns(&[purged]), ..Purge::default() });
        for path in spellings {
            assert!(!site.is_hit(path, FRESH).await, "{path} after a purge of {purged}");
        }
        assert!(site.is_hit("/a@b*?q=x", FRESH).await);
    }
}

#[tokio::test]
async fn a_scan_stays_within_the_memory_and_evicts_neither_the_hot_set_nor_another_group() {
    const CAPACITY: u64 = 2 << 20;
    let scanned = Cached::on(proxy_with(|config| config.cache_bytes = Some(CAPACITY)), |_| ()).await;
    let group = GroupConfig {
        apps: ["shop".into()].into(),
        networks: Networks(vec!["127.0.0.0/8".parse().unwrap()]),
        ..GroupConfig::default()
    };
    scanned.proxy.set_groups(BTreeMap::from([("team".to_owned(), group)]));
    let other = Cached::on(scanned.proxy.clone(), |app| app.app = "shop".into()).await;
    let page = format!("{FRESH}x-length: 16000\r\n");
    other.get("/", &page).await;
    let hot: Vec<_> = (0..20).map(|number| format!("/hot/{number}")).collect();
    for path in hot.iter().cycle().take(hot.len() * 3) {
        scanned.get(path, &page).await;
    }
    for number in 0..10 * CAPACITY / 16_000 {
        scanned.get(&format!("/scan/{number}"), &page).await;
        assert!(scanned.proxy.caches().used_bytes() <= CAPACITY);
    }
    assert!(scanned.proxy.caches().used_bytes() > CAPACITY / 4);
    for path in &hot {
        assert!(scanned.is_hit(path, "").await, "{path}");
    }
    assert!(other.is_hit("/", "").await);
}

/// Returns a body of `length` bytes in which every line has `label` and its own number.
fn numbered_lines(label: &str, length: usize) -> String {
    let mut body: String = (0..length / 8).map(|line| format!("{label}{line:06}\n")).collect();
    body.truncate(length);
    body
}

impl Cached {
    /// Stores a fresh response with this body for `path`.
    async fn store(&self, path: &str, body: &str) {
        let respond = self.target.respond("200 OK\r\ncache-control: max-age=600", body);
        assert!(tokio::join!(self.get(path, MANUAL), respond).0 == body.trim());
    }

    /// Requests a cached response over a socket with a small receive buffer, and reads only the response head, to
    /// simulate a slow client.
    async fn begin_slow_hit(&self, path: &str) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(32 << 10).unwrap();
        let mut client = socket.connect(self.listen).await.unwrap();
        send(&mut client, format!("GET {path} HTTP/1.1\r\nhost: web.test\r\n\r\n")).await;
        assert!(cache_status(&read_head(&mut client).await.unwrap()).starts_with("Flotilla; hit"));
        client
    }
}

#[tokio::test]
async fn a_large_stored_body_and_its_ranges_reach_clients_of_all_versions() {
    let target = Target::new().await;
    let site = Site::new(&[target.origin.address], |app| app.cache = Some(Cache::default())).await;
    let (body, first) = (numbered_lines("a", (1 << 20) + 5_001), site.client(VERSIONS[0]).await);
    let respond = target.respond("200 OK\r\ncache-control: max-age=600", &body);
    tokio::join!(first.get("/", &[("x-manual", "1")]), respond);
    for version in VERSIONS {
        let client = site.client(version).await;
        assert!(client.get("/", &[]).await.body == body, "{version:?}");
        assert!(client.get("/", &[("range", "bytes=4099-99999")]).await.body == body[4099..100_000]);
    }
}

#[tokio::test]
async fn pipelined_hits_of_large_bodies_keep_their_order_and_their_bounds() {
    let site = Cached::new(|_| ()).await;
    let (a, b) = (numbered_lines("a", (1 << 20) + 5_001), numbered_lines("b", 100 << 10));
    site.store("/a", &a).await;
    site.store("/b", &b).await;
    let requests = [
        ("/a", "", &a[..]),
        ("/b", "range: bytes=4099-99999\r\n", &b[4099..100_000]),
        ("/a", "range: bytes=9-10\r\n", &a[9..11]),
        ("/b", "connection: close\r\n", &b[..]),
    ];
    let mut client = site.begin("HEAD /a", "").await;
    for (path, headers, _) in requests {
        send(&mut client, format!("GET {path} HTTP/1.1\r\nhost: web.test\r\n{headers}\r\n")).await;
    }
    read_head(&mut client).await.unwrap();
    for (path, headers, expected) in requests {
        let (head, body) = read_response(&mut client).await;
        assert!(head.starts_with("HTTP/1.1 20") && body == expected, "{path} {headers}");
    }
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
}

#[tokio::test]
async fn a_slow_client_gets_its_own_body_after_the_response_is_purged_or_evicted() {
    const CAPACITY: u64 = 2 << 20;
    const LENGTH: usize = 200 << 10;
    for is_purged in [true, false] {
        let site = Cached::on(proxy_with(|config| config.cache_bytes = Some(CAPACITY)), |_| ()).await;
        let (body, other) = (numbered_lines("a", LENGTH), numbered_lines("b", LENGTH));
        // These fill the part of the cache that is protected from eviction.
        for number in 0..8 {
            site.store(&format!("/early/{number}"), &other).await;
        }
        site.store("/", &body).await;
        let mut slow = site.begin_slow_hit("/").await;
        if is_purged {
            site.proxy.purge_cache("web", Purge::default());
        }
        // These bodies would reuse the memory of the first one, to which the client's socket still refers.
        for number in 0..40 {
            let path = format!("/other/{number}");
            for _ in 0..3 {
                site.get(&path, &format!("{FRESH}x-length: {LENGTH}\r\n")).await;
            }
            assert!(site.proxy.caches().used_bytes() <= CAPACITY);
        }
        assert!(!site.is_hit("/", "").await, "purged: {is_purged}");
        assert!(receive(&mut slow, LENGTH).await == body.as_bytes(), "purged: {is_purged}");
    }
}

#[tokio::test]
async fn stalled_clients_keep_a_purged_body_accounted_for_and_leave_no_bytes_to_others() {
    const LENGTH: usize = 6 << 20;
    let site = Cached::on(proxy_with(|config| config.workers = 1), |_| ()).await;
    let (body, other) = (numbered_lines("a", LENGTH), numbered_lines("b", 100 << 10));
    site.store("/", &body).await;
    // There are more clients than a worker has pipes, so the last ones get a copy.
    let mut stalled = Vec::new();
    for _ in 0..70 {
        stalled.push(site.begin_slow_hit("/").await);
    }
    site.proxy.purge_cache("web", Purge::default());
    assert!(site.proxy.caches().used_bytes() >= LENGTH as u64);
    for mut client in [stalled.remove(0), stalled.pop().unwrap()] {
        assert!(receive(&mut client, LENGTH).await == body.as_bytes());
    }
    stalled.into_iter().for_each(reset);
    site.wait_for_requests(0).await;
    assert!(site.proxy.caches().used_bytes() < LENGTH as u64);
    site.store("/", &other).await;
    assert!(read_response(&mut site.begin("GET /", "").await).await.1 == other);
}

fn trust_loopback(app: &mut App) {
    app.ports[0].listen.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
}

/// Makes the app accept `Client-Cert` from the test's clients.
fn accept_client_cert(app: &mut App) {
    trust_loopback(app);
    let set = vec![("client-cert".to_owned(), "{header.client-cert}".to_owned())];
    let request_headers = EditConfig { set, ..EditConfig::default() };
    app.routes.insert(0, RouteSettings { request_headers, ..route("asks", "/asks") });
}

#[tokio::test]
async fn credentials_that_the_proxy_removes_still_keep_clients_apart() {
    let site = Cached::new(|app| {
        let remove =
            ["accept-language", "authorization", "client-cert", "cookie", "x-token"].map(Into::into).to_vec();
        let request_headers = EditConfig { remove, ..EditConfig::default() };
        app.routes = vec![RouteSettings { request_headers, ..route("all", "/") }];
        accept_client_cert(app);
    })
    .await;
    let cases = [
        ("authorization: Bearer ", "s-maxage=600", "authorization", false),
        ("authorization: Bearer a\r\ncookie: id=", "s-maxage=600", "Cookie", false),
        ("authorization: Bearer a\r\nx-token: ", "s-maxage=600", "X-Token", false),
        ("authorization: Bearer a\r\naccept-language: ", "s-maxage=600", "accept-language", true),
        ("client-cert: ", "s-maxage=600", "client-cert", false),
        ("client-cert: ", "max-age=600", "accept", false),
        ("authorization: Bearer ", "s-maxage=600", "accept", true),
        ("cookie: id=", "max-age=600", "cookie", true),
    ];
    for (number, (credential, directive, vary, is_shared)) in cases.into_iter().enumerate() {
        let path = format!("/{number}");
        let respond = format!("x-respond: cache-control: {directive}\r\nx-respond: vary: {vary}\r\n");
        let ann = site.get(&path, &format!("{respond}{credential}ann\r\n")).await;
        let bob = site.get(&path, &format!("{respond}{credential}bob\r\n")).await;
        assert_eq!(ann == bob, is_shared, "{credential}, {directive}, {vary}");
    }
}

#[tokio::test]
async fn restricted_responses_and_rejections_are_not_stored_despite_a_default_lifetime() {
    let site = Cached::new(|app| app.cache.as_mut().unwrap().default_ttl = Duration::from_secs(600)).await;
    let responses = [
        "200 OK\r\ncache-control: max-age=600; private",
        "200 OK\r\ncache-control: no-store\r\ncdn-cache-control: stale-if-error=60",
        "429 Too Many Requests\r\ncache-control: max-age=600",
        "503 Service Unavailable\r\ncache-control: public",
    ];
    for (number, head) in responses.into_iter().enumerate() {
        let path = format!("/{number}");
        tokio::join!(site.get(&path, MANUAL), site.target.respond(head, "ann"));
        assert!(!site.is_hit(&path, "").await, "{head}");
    }
}

#[tokio::test]
async fn a_response_with_another_vary_header_replaces_the_stale_one() {
    let site = Cached::new(|_| ()).await;
    site.store_stale("stale-if-error=600").await;
    let head = "200 OK\r\ncache-control: max-age=600\r\nvary: x-language";
    assert_eq!(tokio::join!(site.get("/", MANUAL), site.target.respond(head, "new")).0, "new");
    let mut client = site.begin("GET /", &format!("{MANUAL}x-language: fr\r\n")).await;
    site.target.respond("503 Service Unavailable", "").await;
    assert_eq!(status(&read_response(&mut client).await.0), 503);
}

#[tokio::test]
async fn a_response_replaces_an_older_one_that_matches_some_of_the_same_requests() {
    let site = Cached::new(|_| ()).await;
    let old = site.get("/", &format!("{FRESH}x-respond: vary: a\r\na: 1\r\nb: 1\r\n")).await;
    let new = site.get("/", &format!("{FRESH}x-respond: vary: b\r\na: 2\r\nb: 1\r\n")).await;
    assert_eq!(site.get("/", "a: 1\r\nb: 1\r\n").await, new);
    assert_ne!(site.get("/", "a: 1\r\nb: 2\r\n").await, old);
}

#[tokio::test]
async fn a_304_can_extend_vary_but_not_shorten_it() {
    let (site, ann) = (Cached::new(|_| ()).await, format!("{MANUAL}x-user: ann\r\n"));
    for (head, body) in [
        ("200 OK\r\ncache-control: max-age=0\r\netag: \"ann\"\r\nvary: x-user", "ann"),
        ("304 Not Modified\r\ncache-control: max-age=600\r\nvary: x-language", ""),
    ] {
        assert_eq!(tokio::join!(site.get("/", &ann), site.target.respond(head, body)).0, "ann");
    }
    assert!(site.is_hit("/", "x-user: ann\r\n").await);
    for other in ["", "x-user: bob\r\n", "x-user: ann\r\nx-language: fr\r\n"] {
        assert_ne!(site.get("/", other).await, "ann", "{other}");
    }
}

#[tokio::test]
async fn a_removed_custom_credential_header_counts_like_authorization() {
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(keys.path(), "the-long-key-of-ann\nthe-long-key-of-bob\n").unwrap();
    let site = Cached::new(|app| {
        app.access.files.api_keys = Some(keys.path().to_owned());
        app.access.spec.api_key = Some(ApiKey { header: "x-key".to_owned(), ..ApiKey::default() });
        let request_headers = EditConfig { remove: vec!["x-key".to_owned()], ..EditConfig::default() };
        app.routes = vec![RouteSettings { request_headers, ..route("all", "/") }];
    })
    .await;
    for (vary, is_shared) in [("authorization", false), ("x-key", false), ("accept", true)] {
        let respond = format!("x-respond: cache-control: s-maxage=600\r\nx-respond: vary: {vary}\r\n");
        let get = async |user| {
            site.get(&format!("/{vary}"), &format!("{respond}x-key: the-long-key-of-{user}\r\n")).await
        };
        assert_eq!(get("ann").await == get("bob").await, is_shared, "{vary}");
    }
}

#[tokio::test]
async fn a_304_has_the_entity_tag_of_the_clients_copy_whether_or_not_that_is_compressed() {
    let site = Cached::new(|app| app.compression = Some(Compression::default())).await;
    site.get("/", &format!("{FRESH}x-respond: etag: \"a\"\r\n")).await;
    for tag in ["\"a\"", "W/\"a\""] {
        let condition = format!("if-none-match: {tag}\r\n");
        let hit = site.begin("GET /", &condition).await;
        let bypass = site.begin("GET /", &format!("{MANUAL}{condition}if-match: *\r\n")).await;
        site.target.respond("304 Not Modified\r\netag: \"a\"", "").await;
        for mut client in [hit, bypass] {
            let head = read_head(&mut client).await.unwrap();
            assert_eq!((status(&head), header_value(&head, "etag")), (304, Some(tag)));
        }
    }
}

#[tokio::test]
async fn a_304_or_206_with_another_entity_tag_removes_the_stale_response() {
    for (range, head, body) in [
        ("", "304 Not Modified\r\ncache-control: max-age=600", ""),
        ("range: bytes=0-0\r\n", "206 Partial Content\r\ncontent-range: bytes 0-0/3", "n"),
    ] {
        let site = Cached::new(|_| ()).await;
        site.store_stale("stale-if-error=600").await;
        let (headers, head) = ([MANUAL, range].concat(), format!("{head}\r\netag: \"b\""));
        tokio::join!(site.get("/", &headers), site.target.respond(&head, body));
        let mut client = site.begin("GET /", MANUAL).await;
        site.target.respond("503 Service Unavailable", "").await;
        assert_eq!(status(&read_response(&mut client).await.0), 503, "{head}");
    }
}

#[tokio::test]
async fn an_unsafe_request_invalidates_its_location_as_the_client_resolves_it() {
    let site = Cached::new(|app| {
        let rewrite = Rewrite { strip_prefix: Some("/shop".into()), reverse: true, ..Rewrite::default() };
        app.routes = vec![modified(route("shop", "/shop"), |it| it.spec.rewrite = rewrite)];
    })
    .await;
    for location in ["/a/b", "b", "../a/b", "//web.test/a/b"] {
        site.get("/shop/a/b", FRESH).await;
        read_response(
            &mut site.begin("DELETE /shop/a/c", &format!("x-respond: location: {location}\r\n")).await,
        )
        .await;
        assert!(!site.is_hit("/shop/a/b", "").await, "{location}");
    }
}

#[tokio::test]
async fn a_location_is_mapped_to_the_host_of_each_client_although_the_target_does_not_get_it() {
    for is_cached in [false, true] {
        let site = Cached::new(|app| {
            let mut all = route("all", "/");
            all.spec.rewrite.reverse = true;
            all.request_headers.remove.push("x-forwarded-host".into());
            app.routes = vec![all];
            app.pools.get_mut("default").unwrap().upstream.host = UpstreamHost::Literal("internal".into());
            app.cache.take_if(|_| !is_cached);
        })
        .await;
        for host in ["web.test:81", "web.test"] {
            let headers = format!("{FRESH}x-respond: location: http://internal/a\r\nhost: {host}\r\n");
            let (head, _) = read_response(&mut site.begin("GET /", &headers).await).await;
            assert_eq!(header_value(&head, "location"), Some(&*format!("http://{host}/a")));
        }
    }
}

#[tokio::test]
async fn a_purge_matches_the_forwarded_host_and_an_encoded_query() {
    let site = Cached::new(|app| {
        trust_loopback(app);
        // With a service, targets do not get the forwarded host.
        let mut admin = route("admin", "/admin");
        let access = admin.access.get_or_insert_default();
        access.forward_pool = Some("default".to_owned());
        access.spec.forward = Some(ForwardAuth { timeout: TIMEOUT, ..ForwardAuth::default() });
        app.routes = vec![admin, route("rest", "/")];
    })
    .await;
    let (path, headers) =
        ("/s?q=%c3%A9", format!("{FRESH}x-forwarded-host: public.test\r\nhost: web.test\r\n"));
    site.get(path, &headers).await;
    assert!(site.is_hit(path, &headers).await);
    site.proxy
        .purge_cache("web", Purge { urls: patterns(&["https://public.test/s?q=é"]), ..Purge::default() });
    assert!(!site.is_hit(path, &headers).await);
}

#[tokio::test]
async fn a_full_cache_evicts_for_a_new_response_while_other_bodies_are_being_received() {
    const CAPACITY: u64 = 2 << 20;
    let site = Cached::on(proxy_with(|config| config.cache_bytes = Some(CAPACITY)), |_| ()).await;
    let page = format!("{FRESH}x-length: 50000\r\n");
    for number in 0..50 {
        site.get(&format!("/old/{number}"), &page).await;
    }
    let mut unfinished = Vec::new();
    for number in 0..3 {
        let mut client = site.begin(&format!("GET /slow/{number}"), MANUAL).await;
        let (_, mut upstream) = site.target.next_request().await;
        send(
            &mut upstream,
            "HTTP/1.1 200 OK\r\ncache-control: max-age=600\r\ncontent-length: 200000\r\n\r\n~",
        )
        .await;
        assert!(cache_status(&read_head(&mut client).await.unwrap()).contains("stored"), "{number}");
        unfinished.push((client, upstream));
    }
    site.get("/new", &page).await;
    assert!(site.is_hit("/new", "").await);
}

#[tokio::test]
async fn the_keys_of_uncacheable_urls_count_as_cache_memory() {
    let site = Cached::new(|_| ()).await;
    site.get(&format!("/{}", "a".repeat(2000)), "").await;
    assert!(site.proxy.caches().used_bytes() > 2000);
}

#[tokio::test]
async fn a_range_far_ahead_of_a_download_is_fetched_separately() {
    let cached = Cached::new(|_| ()).await;
    let mut download = cached.begin("GET /", MANUAL).await;
    let (_, mut slow) = cached.target.next_request().await;
    send(&mut slow, "HTTP/1.1 200 OK\r\ncache-control: max-age=600\r\ncontent-length: 1000000\r\n\r\nx")
        .await;
    read_head(&mut download).await.unwrap();
    let seek = format!("{MANUAL}range: bytes=999997-\r\n");
    let end = cached.target.respond("206 Partial\r\ncontent-range: bytes 999997-999999/1000000", "end");
    assert_eq!(tokio::join!(cached.get("/", &seek), end).0, "end");
}

#[tokio::test]
async fn the_default_ttl_starts_when_the_response_arrives() {
    let cached = Cached::new(|app| app.cache.as_mut().unwrap().default_ttl = HOUR).await;
    let late = cached.target.respond("200 OK\r\ndate: Sun, 06 Nov 1994 08:49:37 GMT", "late");
    assert_eq!(tokio::join!(cached.get("/", MANUAL), late).0, "late");
    assert!(cached.is_hit("/", "").await);
}

#[tokio::test]
async fn a_response_on_a_connection_with_a_login_is_not_stored() {
    let cached = Cached::new(|_| ()).await;
    let login = "authorization: Negotiate YII=\r\nx-respond: cache-control: public, max-age=600\r\n";
    assert_eq!([cached.get("/", login).await, cached.get("/", "").await], ["1", "2"]);
}

#[tokio::test]
async fn a_compressed_response_varies_on_accept_encoding_without_saying_so() {
    let (site, gzip) = (Cached::new(|_| ()).await, "accept-encoding: gzip\r\n");
    let compressed = site.get("/", &format!("{FRESH}x-respond: content-encoding: gzip\r\n{gzip}")).await;
    assert!(site.is_hit("/", gzip).await);
    assert_ne!(site.get("/", "").await, compressed);
}
