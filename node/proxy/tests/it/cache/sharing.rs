//! Tests that a response moves between users only by the consent of the target or of the route.

use super::*;

const ANN: &str = "cookie: id=ann\r\n";
const BOB: &str = "cookie: id=bob\r\n";
const BEARER: &str = "authorization: Bearer cat\r\n";
const CERTIFICATE: &str = "client-cert: :ZGFu:\r\n";
const FILE: &str = "200 OK\r\netag: \"a\"\r\nlast-modified: Sun, 06 Nov 1994 08:49:37 GMT\r\ncache-control: ";
/// Values of `Cache-Control` that allow storing, but state no positive lifetime.
const CARELESS: [&str; 9] = [
    "public",
    "no-cache",
    "must-revalidate",
    "public, max-age=0",
    "public, no-cache, max-age=600",
    "max-age=600, s-maxage=0",
    "public, max-age=0, stale-while-revalidate=600, stale-if-error=600",
    "public\r\nexpires: Thu, 01 Jan 1970 00:00:01 GMT",
    "private\r\ncdn-cache-control: max-age=0",
];

impl Cached {
    /// Sends a request that must reach the target, and returns whether the cache has made it conditional.
    async fn is_validated(&self, request: &str, headers: &str, cache_control: &str) -> bool {
        let mut client = self.begin(request, &[MANUAL, headers, "connection: close\r\n"].concat()).await;
        let received = self.target.respond(&[FILE, cache_control].concat(), "file").await;
        read_to_end(&mut client).await.unwrap();
        header_value(&received, "if-none-match").or(header_value(&received, "if-modified-since")).is_some()
    }
}

#[tokio::test]
async fn a_file_without_a_positive_lifetime_is_neither_served_nor_validated_for_another_user() {
    let site = Cached::new(accept_client_cert).await;
    let range = [BOB, "range: bytes=0-1\r\n"].concat();
    for (number, careless) in CARELESS.into_iter().enumerate() {
        let gets =
            [ANN, BOB, BEARER, CERTIFICATE, "", ANN, BEARER, CERTIFICATE, &range].map(|it| ("GET", it));
        for (method, headers) in gets.into_iter().chain([("HEAD", BOB)]) {
            let request = format!("{method} /{number}");
            assert!(!site.is_validated(&request, headers, careless).await, "{careless}: {method} {headers}");
        }
    }
}

#[tokio::test]
async fn a_file_without_a_positive_lifetime_is_not_shared_with_a_concurrent_user() {
    let site = Cached::new(|_| ()).await;
    for (number, (own, other)) in (1..).zip([(ANN, BOB), (ANN, ""), ("", ANN)]) {
        let mut first = site.begin(&format!("GET /{number}"), &[MANUAL, own].concat()).await;
        let (_, mut upstream) = site.target.next_request().await;
        let mut second = site.begin(&format!("GET /{number}"), other).await;
        site.wait_for_requests(2).await;
        send(&mut upstream, response(&[FILE, "public"].concat(), "own")).await;
        assert_eq!(read_response(&mut first).await.1, "own");
        assert_eq!(read_response(&mut second).await.1, number.to_string());
    }
}

#[tokio::test]
async fn an_expired_response_is_validated_only_between_anonymous_requests() {
    let (site, expired) = (Cached::new(|_| ()).await, "public, max-age=10\r\nage: 20");
    for (headers, is_validated) in [(ANN, false), (BOB, false), ("", false), ("", true), (BEARER, false)] {
        assert_eq!(site.is_validated("GET /", headers, expired).await, is_validated, "{headers}");
    }
}

#[tokio::test]
async fn a_key_that_only_the_target_checks_counts_as_a_credential() {
    let site = Cached::new(|_| ()).await;
    for name in ["X-Api-Key", "apikey", "PRIVATE-TOKEN", "x_auth_user", "X-Session-Id", "User-Agent"] {
        let request = format!("GET /{name}");
        assert!(!site.is_validated(&request, &format!("{name}: ann\r\n"), "public, max-age=0").await);
        let is_validated =
            site.is_validated(&request, &format!("{name}: bob\r\n"), "public, max-age=0").await;
        assert_eq!(is_validated, name == "User-Agent", "{name}");
    }
}

#[tokio::test]
async fn a_304_that_withdraws_the_lifetime_ends_the_sharing() {
    let site = Cached::new(|_| ()).await;
    site.store_stale("public").await;
    let head = "304 Not Modified\r\ncache-control: public, max-age=0, stale-while-revalidate=600";
    assert_eq!(tokio::join!(site.get("/", MANUAL), site.target.respond(head, "")).0, "old");
    assert_eq!(site.get("/", ANN).await, "1");
}

#[tokio::test]
async fn a_route_shares_its_responses_between_all_users_as_long_as_it_opts_in() {
    let mut site = Cached::new(|_| ()).await;
    let settings = |shares: bool| {
        format!(
            "cache.default_ttl = '1h'
            route = [{{ name = 'assets', match.path_prefix = '/assets', share_cache = {shares} }}, {{ name = 'rest' }}]"
        )
    };
    site.app.generation += 1;
    serve_with_spec(&site.proxy, &site.app, &settings(true)).await;

    for (path, header, is_shared) in [
        ("/assets/a", "etag: \"a\"", true),
        ("/assets/b", "cache-control: private", false),
        ("/assets/c", "vary: cookie", false),
        ("/assets/d", "set-cookie: id=ann", false),
        ("/other", "etag: \"a\"", false),
    ] {
        let first = site.get(path, &format!("{ANN}x-respond: {header}\r\n")).await;
        for other in [BOB, BEARER, ""] {
            assert_eq!(site.get(path, other).await == first, is_shared, "{path} {other}");
        }
    }
    assert!(!site.is_validated("GET /assets/e", ANN, "no-cache").await);
    assert!(site.is_validated("GET /assets/e", BOB, "no-cache").await);

    site.app.generation += 1;
    serve_with_spec(&site.proxy, &site.app, &settings(false)).await;
    assert!(!site.is_hit("/assets/a", "").await);
}

#[tokio::test]
async fn a_client_that_reads_a_hit_slowly_is_not_idle() {
    const LENGTH: usize = 6 << 20;
    const STEP: usize = 16 << 10;
    let site = Cached::new(|app| app.timeouts.stream_idle = Duration::from_millis(1500)).await;
    site.store("/", &numbered_lines("a", LENGTH)).await;
    let mut client = site.begin_slow_hit("/").await;
    for _ in 0..40 {
        receive(&mut client, STEP).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    receive(&mut client, LENGTH - 40 * STEP).await;
}

#[tokio::test]
async fn requests_that_cannot_share_a_response_wait_for_each_other_at_most_once() {
    for (header, has_waited) in [("cache-control: no-store\r\n", false), ("", true)] {
        let site = Cached::new(|app| app.cache.as_mut().unwrap().lock_timeout = HOUR).await;
        let headers = [MANUAL, header].concat();
        let mut first = site.begin("GET /", &headers).await;
        let (_, mut upstream) = site.target.next_request().await;
        let _second = site.begin("GET /", &headers).await;
        if has_waited {
            site.wait_for_requests(2).await;
            send(&mut upstream, response("408 Request Timeout", "")).await;
            assert_eq!(status(&read_response(&mut first).await.0), 408);
        }
        let _pending = site.target.next_request().await;
        let _third = site.begin("GET /", &headers).await;
        site.target.next_request().await;
        let _fourth = site.begin("GET /", &headers).await;
        site.target.next_request().await;
    }
}

#[tokio::test]
async fn a_response_is_not_served_after_the_secret_of_its_request_has_changed() {
    let secrets = flotilla_proxy::config_files::MemoryDirectory::create("secret:cache").unwrap();
    let reference = secrets.write("key", b"first".into()).display().to_string();
    let site = Cached::new(|app| {
        app.routes = vec![route("all", "/")];
        app.routes[0].request_headers.set.push(("x-api-key".to_owned(), reference));
    })
    .await;
    for (secret, expected) in [("first", "1"), ("first", "1"), ("second", "2"), ("second", "2")] {
        secrets.write("key", secret.into());
        assert_eq!(site.get("/", FRESH).await, expected);
    }
}
