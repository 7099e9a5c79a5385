//! Tests that a client gets what it would get without the cache, also from a target that has its own idea of conditions
//! and ranges.

use flotilla_proxy::{
    App,
    model::{RouteSettings, StickyCookieConfig, StickyKey},
};

use super::*;
use crate::support::modified;

const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";

fn default_ttl(app: &mut App) {
    app.cache.as_mut().unwrap().default_ttl = HOUR;
}

#[tokio::test]
async fn an_exchange_that_cannot_be_stored_is_not_changed() {
    let (site, mut path) = (Cached::new(default_ttl).await, 0);
    for restriction in
        ["cache-control: private", "cache-control: no-store", "vary: If-None-Match, If-Modified-Since"]
    {
        for (name, value) in [("if-none-match", "\"a\""), ("if-modified-since", DATE), ("range", "bytes=0-0")]
        {
            for user in ["", "cookie: id=ann\r\n", "authorization: Bearer ann\r\n"] {
                for statuses in [[200, 304, 200], [304, 200, 304]] {
                    path += 1;
                    for sent in statuses {
                        let headers = format!("{MANUAL}{user}{name}: {value}\r\n");
                        let mut client = site.begin(&format!("GET /{path}"), &headers).await;
                        let head =
                            format!("{sent} X\r\netag: \"a\"\r\nlast-modified: {DATE}\r\n{restriction}");
                        let request = site.target.respond(&head, "").await;
                        let received = status(&read_head(&mut client).await.unwrap());
                        assert_eq!(
                            (header_value(&request, name), received),
                            (Some(value), sent),
                            "{headers}{head}"
                        );
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn clients_that_only_validate_their_copies_fill_the_cache_with_one_fetch() {
    let site = Cached::new(|app| app.cache.as_mut().unwrap().lock_timeout = HOUR).await;
    let (condition, fresh) = ("if-none-match: \"a\"\r\n", "etag: \"a\"\r\ncache-control: max-age=600");
    let mut first = site.begin("GET /", &[MANUAL, condition].concat()).await;
    site.target.respond(&format!("304 Not Modified\r\n{fresh}"), "").await;
    assert_eq!(status(&read_head(&mut first).await.unwrap()), 304);
    let mut second = site.begin("GET /", condition).await;
    let request = site.target.respond(&format!("200 OK\r\n{fresh}"), "page").await;
    assert_eq!(header_value(&request, "if-none-match"), None);
    assert_eq!(status(&read_head(&mut second).await.unwrap()), 304);
    assert_eq!(site.get("/", "").await, "page");
}

#[tokio::test]
async fn a_part_with_status_200_is_not_taken_for_the_whole() {
    let site = Cached::new(default_ttl).await;
    for (headers, body) in [
        ("range: 0-1\r\n", "1"),
        ("range: bytes=0-0\r\nx-respond: content-range: bytes 0-0/9\r\n", "2"),
        ("", "3"),
        ("range: items=2-3\r\n", "4"),
        ("", "3"),
    ] {
        assert_eq!(site.get("/", headers).await, body, "{headers}");
    }
}

#[tokio::test]
async fn a_joined_client_outlasts_the_timeout_of_the_first() {
    let site = Cached::new(|app| {
        app.cache.as_mut().unwrap().lock_timeout = HOUR;
        app.routes = vec![modified(route("all", "/"), |it| it.spec.timeout = Some(Duration::from_secs(5)))];
    })
    .await;
    let mut first = site.begin("GET /", MANUAL).await;
    let (_, mut upstream) = site.target.next_request().await;
    send(&mut upstream, "HTTP/1.1 200 OK\r\ncache-control: max-age=600\r\ncontent-length: 2\r\n\r\na").await;
    tokio::time::sleep(Duration::from_millis(2500)).await;
    let mut second = site.begin("GET /", "").await;
    assert_reset(&mut first).await;
    send(&mut upstream, "b").await;
    assert_eq!(read_response(&mut second).await.1, "ab");
}

#[tokio::test]
async fn what_the_proxy_itself_has_set_is_no_credential() {
    for (value, cookies, is_shared) in [
        ("constant", "STICKY", true),
        ("{client_ip}", "STICKY", false),
        ("constant", "STICKY; id=ann", false),
        ("constant", "srv=ann", false),
    ] {
        let site = Cached::new(|app| {
            default_ttl(app);
            let cookie = flotilla_spec::StickyCookie {
                name: "srv".to_owned(),
                max_age: Duration::ZERO,
                same_site: None,
            };
            app.pools.get_mut("default").unwrap().sticky_cookie =
                Some(StickyCookieConfig { cookie, key: StickyKey::default() });
            app.routes = vec![route("all", "/")];
            app.routes[0].request_headers.set = vec![("X-Secret".to_owned(), value.to_owned())];
        })
        .await;
        let first = read_response(&mut site.begin("GET /first", "").await).await.0;
        let sticky = header_value(&first, "set-cookie").unwrap().split(';').next().unwrap();
        let headers = format!("cookie: {}\r\n", cookies.replace("STICKY", sticky));
        site.get("/", &headers).await;
        assert_eq!(site.is_hit("/", &headers).await, is_shared, "{value} {cookies}");
    }
}

#[tokio::test]
async fn a_credential_that_a_layer_sets_counts_although_the_route_has_removed_that_header() {
    let mut extensions = flotilla_proxy::Extensions::default();
    let set_key = |mut request: ::http::Request<()>| {
        let user = request.headers()["x-name"].clone();
        request.headers_mut().insert("x-api-key", user);
        request
    };
    extensions.layers.register("key", tower::util::MapRequestLayer::new(set_key));
    let proxy = Proxy::start_with(flotilla_proxy::ProxyConfig::default(), extensions).unwrap();
    let site = Cached::on(proxy, |app| {
        default_ttl(app);
        app.layers = vec!["key".to_owned()];
        app.routes = vec![route("all", "/")];
        app.routes[0].request_headers.remove = vec!["x-api-key".to_owned()];
    })
    .await;
    assert_ne!(site.get("/", "x-name: ann\r\n").await, site.get("/", "x-name: bob\r\n").await);
}

#[tokio::test]
async fn a_request_has_its_whole_timeout_however_its_wait_for_another_ends() {
    let (timeout, delay) = (Duration::from_secs(5), Duration::from_secs(3));
    let responses = [
        Some("200 OK\r\ncache-control: private"),
        Some("200 OK\r\ncache-control: max-age=600\r\nvary: cookie"),
        Some("200 OK\r\nlast-modified: Sun, 06 Nov 1994 08:49:37 GMT"),
        Some("503 Unavailable"),
        Some("garbage"),
        None,
    ];
    let check = async |first: Option<&str>, lock_timeout: Duration, is_answered: bool| {
        let site = Cached::new(|app| {
            app.cache.as_mut().unwrap().lock_timeout = lock_timeout;
            app.routes = vec![modified(route("all", "/"), |it| it.spec.timeout = Some(timeout))];
        })
        .await;
        let (_first, (_, mut upstream)) =
            (site.begin("GET /", MANUAL).await, site.target.next_request().await);
        let mut second = site.begin("GET /", &format!("{MANUAL}cookie: id=bob\r\n")).await;
        if let Some(head) = first {
            tokio::time::sleep(delay).await;
            send(&mut upstream, response(head, "")).await;
        }
        let (_, mut own) = site.target.next_request().await;
        if is_answered {
            tokio::time::sleep(delay).await;
            send(&mut own, response("200 OK", "")).await;
        }
        let received = status(&read_head(&mut second).await.unwrap());
        assert_eq!(received, if is_answered { 200 } else { 504 }, "{first:?} {lock_timeout:?}");
    };
    let cases = responses
        .map(|first| (first, HOUR, true))
        .into_iter()
        .chain([(None, delay, true), (None, delay, false)]);
    futures_util::future::join_all(cases.map(|(first, wait, is_answered)| check(first, wait, is_answered)))
        .await;
}

#[tokio::test]
async fn a_compressed_response_is_cut_only_for_a_client_that_names_it() {
    let site = Cached::new(default_ttl).await;
    site.get("/", "x-respond: content-encoding: gzip\r\nx-respond: etag: \"a\"\r\nx-length: 9\r\n").await;
    for (range, expected) in [("1-2", 200), ("20-", 200), ("1-2\r\nif-range: \"a\"", 206)] {
        let mut client = site.begin("GET /", &format!("range: bytes={range}\r\n")).await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), expected, "{range}");
    }
}

#[tokio::test]
async fn a_link_outlives_its_signature_only_by_a_lifetime_that_was_chosen_for_it() {
    for ttl in [Duration::ZERO, HOUR] {
        let site = Cached::new(|app| app.cache.as_mut().unwrap().default_ttl = ttl).await;
        for (query, is_stored) in [
            ("", true),
            ("?st=a&e=1", ttl == HOUR),
            ("?q=token", ttl == HOUR),
            ("?md5=a&expires=1", false),
            ("?a&X-Amz-Signature=a", false),
            ("?se=1&sig=a", false),
            ("?access_token=a", false),
        ] {
            for control in ["no-transform", "public", "max-age=600"] {
                let path = format!("/{control}{query}");
                site.get(
                    &path,
                    &format!("x-respond: last-modified: {DATE}\r\nx-respond: cache-control: {control}\r\n"),
                )
                .await;
                assert_eq!(
                    site.is_hit(&path, "").await,
                    is_stored || control == "max-age=600",
                    "{path} {ttl:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_304_renews_only_the_version_that_it_describes() {
    let (site, mut number) = (Cached::new(|_| ()).await, 0);
    for etag in ["", "etag: \"a\"\r\n"] {
        for date in [DATE, "Sat, 06 Nov 1993 08:49:37 GMT", "Mon, 06 Nov 1995 08:49:37 GMT"] {
            number += 1;
            let path = format!("/{number}");
            for (code, date, age, body) in [(200, DATE, 0, "file"), (304, date, 600, "")] {
                let head = format!("{code} X\r\n{etag}last-modified: {date}\r\ncache-control: max-age={age}");
                tokio::join!(site.get(&path, MANUAL), site.target.respond(&head, body));
            }
            assert_eq!(site.is_hit(&path, "").await, date == DATE || !etag.is_empty(), "{etag}{date}");
        }
    }
}

#[tokio::test]
async fn a_refresh_with_a_cookie_returns_the_renewed_one_and_delays_nobody_else() {
    for (head, expected) in [
        ("200 OK\r\nset-cookie: id=2\r\ncache-control: private", ("new", Some("id=2"))),
        ("200 OK\r\nset-cookie: id=2\r\ncache-control: s-maxage=600", ("new", Some("id=2"))),
        ("503 Unavailable", ("old", None)),
        ("200 OK\r\ncontent-length: 9", ("old", None)),
        ("garbage", ("old", None)),
    ] {
        let site = Cached::new(|app| app.cache.as_mut().unwrap().lock_timeout = HOUR).await;
        site.store_stale("s-maxage=10, stale-while-revalidate=600").await;
        let mut client = site.begin("GET /", &format!("{MANUAL}cookie: id=1\r\n")).await;
        let (_, mut upstream) = site.target.next_request().await;
        for other in ["", "cookie: id=bob\r\n"] {
            assert!(site.is_hit("/", other).await, "{other}");
        }
        send(&mut upstream, response(head, "new")).await;
        let (received, body) = read_response(&mut client).await;
        assert_eq!((&*body, header_value(&received, "set-cookie")), expected, "{head}");
    }
}

#[tokio::test]
async fn only_a_200_is_validated_and_signed_conditions_are_forwarded() {
    let signed = "authorization: a\r\nif-none-match: \"b\"\r\n";
    for (code, headers, expected) in [(200, "", Some("\"a\"")), (404, "", None), (200, signed, Some("\"b\""))]
    {
        let (site, headers) = (Cached::new(|_| ()).await, format!("{MANUAL}{headers}"));
        let head = format!("{code} X\r\netag: \"a\"\r\nage: 20\r\ncache-control: public, max-age=10");
        tokio::join!(site.get("/", MANUAL), site.target.respond(&head, "page"));
        let (_, request) = tokio::join!(site.get("/", &headers), site.target.respond("200 OK", "page"));
        assert_eq!(header_value(&request, "if-none-match"), expected, "{code} {headers}");
    }
}

#[tokio::test]
async fn a_stale_response_is_sent_whole_after_the_timeout_that_caused_it() {
    let site = Cached::new(|app| {
        let timeout = Some(Duration::from_millis(100));
        app.routes = vec![modified(RouteSettings::hosts("all", ["web.test"], "default"), |it| {
            it.spec.timeout = timeout
        })];
    })
    .await;
    let untimed = modified(site.app.routes[0].clone(), |it| it.spec.timeout = None);
    serve(&site.proxy, &App { generation: 2, routes: vec![untimed], ..site.app.clone() }).await;
    let (head, body) =
        ("200 OK\r\nage: 20\r\ncache-control: max-age=10, stale-if-error=600", "x".repeat(900_000));
    tokio::join!(site.get("/", MANUAL), site.target.respond(head, &body));
    serve(&site.proxy, &App { generation: 3, ..site.app.clone() }).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut client = socket.connect(site.listen).await.unwrap();
    send(&mut client, format!("GET / HTTP/1.1\r\nhost: web.test\r\n{MANUAL}\r\n")).await;
    assert_eq!(read_response(&mut client).await.1.len(), body.len());
}
