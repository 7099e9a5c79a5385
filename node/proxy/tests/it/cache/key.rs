//! Tests `cache.key` and `cache.lifetime`.

use flotilla_proxy::{Purge, UrlPattern};

use crate::{
    any_client::{Client, Site, VERSIONS},
    support::*,
    tls_support::TestCa,
};

async fn is_hit(client: &Client, path: &str, headers: &[(&str, &str)]) -> bool {
    let response = client.get(path, headers).await;
    response.header("cache-status").unwrap().contains("; hit")
}

#[tokio::test]
async fn only_the_parts_of_the_key_tell_responses_apart() {
    let origin = Origin::mirror().await;
    let settings = "cache = { default_ttl = '1h', key = { drop_query = ['utm_*'], headers = ['x-lang'], cookies = ['c'] } }
    route = [
      { match.path_prefix = '/k', cache = { default_ttl = '1h', key = { keep_query = ['page', 'sort_by', 'f[a]'], headers = [], template = '{header.x-b}' } } },
      { share_cache = true },
    ]";
    let site = Site::with_spec(&origin, "", settings).await;
    let client = site.client(VERSIONS[0]).await;
    assert_eq!(client.get("/a?utm_a=1", &[]).await.target(), "/a?utm_a=1");
    for (path, headers, expected) in [
        ("/a", &[][..], true),
        ("/a?utm_b=2", &[("cookie", "other=1")], true),
        ("/a?utm_b=2;id=1", &[], false),
        ("/a?utm_sig=1", &[], false),
        ("/a?id=1", &[], false),
        ("/a?utm_a=1&id=1", &[], true),
        ("/a", &[("x-lang", "de")], false),
        ("/a", &[("x-lang", "de")], true),
        ("/a", &[("x_lang", "fr")], false),
        ("/a", &[("cookie", "c=1")], false),
        ("/a", &[("cookie", "other=2; c=1")], true),
        ("/a", &[("cookie", "c=1; c=2")], false),
        ("/k?page=1&a=1", &[], false),
        ("/k?b=1&page=1", &[("x-lang", "de")], true),
        ("/k?page=1", &[("cookie", "c=1")], false),
        ("/k?page=1&p%61ge=2", &[], false),
        ("/k?page=1&Page=2", &[], false),
        ("/k?page=1&page[]=2", &[], false),
        ("/k?page=1&[page]=2", &[], false),
        ("/k?page=1&+page%00=2", &[], false),
        ("/k?page=1&sort.by=2", &[], false),
        ("/k?page=1&f[a][]=2", &[], false),
        ("/k?page=1&f[b]=2&page_size=2", &[], true),
        ("/k?page=1", &[("x-b", "1")], false),
        ("/long?utm_a=1", &[("x-status", "414")], false),
        ("/long", &[], false),
        ("/moved?utm_a=1", &[("x-status", "301")], false),
        ("/moved", &[("x-status", "301")], false),
        ("/moved", &[], true),
        ("/moved?utm_a=1", &[], false),
    ] {
        assert_eq!(is_hit(&client, path, headers).await, expected, "{path} {headers:?}");
    }
}

#[tokio::test]
async fn the_first_lifetime_for_a_status_comes_before_the_default() {
    let origin = Origin::mirror().await;
    let settings = "cache.default_ttl = '1h'
        cache.lifetime = [{ status = [404], ttl = '0s' }, { status = [302, '400-499'], ttl = '1h' }]";
    let site = Site::with_spec(&origin, "", settings).await;
    let client = site.client(VERSIONS[1]).await;
    for (status, is_stored) in
        [("200", true), ("302", true), ("404", false), ("410", true), ("401", false), ("500", false)]
    {
        let (path, headers) = (format!("/{status}"), [("x-status", status)]);
        assert!(!is_hit(&client, &path, &headers).await);
        assert_eq!(is_hit(&client, &path, &headers).await, is_stored, "{status}");
        assert!(!is_hit(&client, &path, &[headers[0], ("cookie", "session=1")]).await, "{status}");
    }
}

#[tokio::test]
async fn what_a_route_moves_within_the_request_still_tells_clients_apart() {
    let origin = Origin::mirror().await;
    let settings = "cache = { default_ttl = '1h', key = { keep_query = ['page'], headers = ['x-tenant'] } }
    route = [
      { match.path = '/header', request_headers = { set.x-org = '{header.x-tenant}', remove = ['*'] } },
      { match.path = '/cookie', request_headers = { set.x-user = '{cookie.s}', remove = ['cookie'] } },
      { match.path = '/key', request_headers = { set.x-user = '{header.x-api-key}', remove = ['x-api-key'] } },
      { match.path = '/query', rewrite.query = { set.org = '{header.x-org}', remove = ['token'] } },
    ]";
    let site = Site::with_spec(&origin, "", settings).await;
    let client = site.client(VERSIONS[0]).await;
    for (path, name, is_stored) in [
        ("/header", "x-tenant", true),
        ("/cookie", "cookie", false),
        ("/key", "x-api-key", false),
        ("/query", "x-org", true),
    ] {
        for value in ["s=ann", "s=bob"] {
            assert!(!is_hit(&client, path, &[(name, value)]).await, "{path} {value}");
            assert_eq!(is_hit(&client, path, &[(name, value)]).await, is_stored, "{path} {value}");
        }
    }
    for path in ["/query?token=1", "/query?a=1;tok%65n=1"] {
        client.get(path, &[]).await;
        assert!(!is_hit(&client, path, &[]).await, "{path}");
    }
    client.get("/signed?token=1", &[]).await;
    client.get("/signed", &[]).await;
    assert!(!is_hit(&client, "/signed?token=2", &[]).await);
}

#[tokio::test]
async fn a_post_on_a_route_without_a_cache_invalidates_the_keyed_url() {
    let origin = Origin::mirror().await;
    let settings = "cache = { default_ttl = '1h', key.keep_query = [] }\nroute = [{ match.methods = ['POST'], cache = false }]";
    let site = Site::with_spec(&origin, "", settings).await;
    let client = site.client(VERSIONS[0]).await;
    client.get("/?a", &[]).await;
    assert!(is_hit(&client, "/?a", &[]).await);
    client.request("POST", "/?a", &[("content-length", "0")], None).await;
    assert!(!is_hit(&client, "/?a", &[]).await);

    client.request("POST", "/form", &[("content-length", "0"), ("destination", "/?saved=1")], None).await;
    assert!(!is_hit(&client, "/", &[]).await);
}

#[tokio::test]
async fn users_who_lack_the_identity_in_the_key_share_nothing() {
    let origin = Origin::mirror().await;
    let (_directory, ca) = TestCa::new().root_file();
    let listener = format!("tls.client_ca = {ca:?}\ntls.client_auth = 'optional'");
    for (auth_header, key, is_stored) in [
        ("x-user: ann", "headers = ['x-user']", true),
        (
            "x-user: ann",
            "headers = ['x-user'] }\nrequest_headers = { set.x-name = '{header.x-user}', remove = ['x-user']",
            true,
        ),
        ("x-other: ann", "headers = ['x-user']", false),
        ("x-user: ann", "cookies = ['_oauth2_proxy']", false),
        ("x-user: ann", "template = '{client_cert_san}'", false),
    ] {
        let allowed =
            format!("HTTP/1.1 200 OK\r\n{auth_header}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        let auth = Origin::respond_once(allowed, AfterResponse::Close).await;
        let settings = format!(
            "access.forward = {{ targets = ['{}'], copy = ['x-user'] }}
            cache = {{ default_ttl = '1h', key.{key} }}\nroute = [{{ share_cache = true }}]",
            auth.address
        );
        let site = Site::with_spec(&origin, &listener, &settings).await;
        let client = site.client(VERSIONS[0]).await;
        client.get("/", &[]).await;
        assert_eq!(is_hit(&client, "/", &[]).await, is_stored, "{auth_header} {key}");
    }
}

#[tokio::test]
async fn a_request_with_a_dropped_parameter_does_not_share_the_redirect_that_it_waited_for() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let head = read_head(&mut stream).await.unwrap();
            // The other request arrives meanwhile.
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            let location = head.split(' ').nth(1).unwrap();
            let fields = "content-length: 0\r\nconnection: close";
            send(&mut stream, format!("HTTP/1.1 301 Moved\r\nlocation: /new{location}\r\n{fields}\r\n\r\n"))
                .await;
        })
    })
    .await;
    let site =
        Site::with_spec(&origin, "", "cache = { default_ttl = '1h', key.drop_query = ['gclid'] }").await;
    let (first, second) = (site.client(VERSIONS[0]).await, site.client(VERSIONS[0]).await);
    let (_, response) = tokio::join!(first.get("/", &[]), async {
        eventually("the first request is forwarded", || origin.accepted() > 0).await;
        second.get("/?gclid=1", &[]).await
    });
    assert_eq!(response.header("location"), Some("/new/?gclid=1"));
}

#[tokio::test]
async fn a_response_that_sets_a_cookie_of_the_key_is_not_stored() {
    for (cookie, is_stored) in [("session", false), ("other", true)] {
        let response = format!(
            "HTTP/1.1 200 OK\r\nset-cookie: {cookie}=1\r\ncache-control: s-maxage=60\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
        );
        let origin = Origin::respond_once(response, AfterResponse::Close).await;
        let site = Site::with_spec(&origin, "", "cache.key.cookies = ['session']").await;
        let client = site.client(VERSIONS[0]).await;
        client.get("/", &[]).await;
        assert_eq!(is_hit(&client, "/", &[]).await, is_stored, "{cookie}");
    }
}

#[tokio::test]
async fn a_response_to_credentials_that_the_proxy_has_added_is_private() {
    let allowed =
        "HTTP/1.1 200 OK\r\nauthorization: Bearer ann\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let (auth, origin) = (Origin::respond_once(allowed, AfterResponse::Close).await, Origin::mirror().await);
    for settings in [
        format!("access.forward = {{ targets = ['{}'], copy = ['authorization'] }}", auth.address),
        "request_headers.set.authorization = 'Address {client_ip}'".to_owned(),
    ] {
        let site = Site::with_spec(&origin, "", &settings).await;
        let response = site.client(VERSIONS[0]).await.get("/", &[]).await;
        assert_eq!(response.header("cache-control"), Some("private"), "{settings}");
    }
}

#[tokio::test]
async fn a_purge_finds_a_url_with_parameters_that_do_not_count() {
    let origin = Origin::mirror().await;
    let site =
        Site::with_spec(&origin, "", "cache = { default_ttl = '1h', key.drop_query = ['utm_*'] }").await;
    let client = site.client(VERSIONS[0]).await;
    for path in ["/?id=1&utm_a=1", "/?id=2"] {
        client.get(path, &[]).await;
    }
    let urls = Vec::from_iter(UrlPattern::parse("/?utm_b=R%26D&id=1"));
    site.proxy.purge_cache("web", Purge { urls, ..Purge::default() });
    assert_eq!([is_hit(&client, "/?id=1", &[]).await, is_hit(&client, "/?id=2", &[]).await], [false, true]);
}

#[tokio::test]
async fn caches_in_front_learn_where_the_values_of_placeholders_came_from() {
    let auth = Origin::respond_once(
        "HTTP/1.1 200 OK\r\nx-user: ann\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
        AfterResponse::Close,
    );
    let (auth, origin) = (auth.await, Origin::mirror().await);
    let settings = format!(
        "access.forward = {{ targets = ['{}'], copy = ['x-user'] }}
        response_headers.set = {{ vary = 'x-copy', cache-control = 'public, max-age=60' }}
        route = [
          {{ match.path = '/user', request_headers.set.x-copy = '{{header.x-user}}' }},
          {{ match.path = '/prefix', rewrite.add_prefix = '/{{header.x-user}}' }},
          {{ match.path = '/echo', response_headers.set.x-me = '{{header.x-user}}' }},
          {{ match.path = '/address', cache.key.template = '{{client_ip}}' }},
          {{ match.path = '/hop', cache.key.headers = ['x-forwarded-for'] }},
          {{ match.path = '/fixed', respond = {{ status = 200, headers.x-me = '{{cookie.a}}' }} }},
          {{ match.path = '/moved', redirect.path = '/{{header.x-user}}' }},
          {{ match.path = '/bearer', request_headers.set.authorization = 'Bearer {{cookie.a}}' }},
          {{ match.path = '/key', cache.key.headers = ['x-user'] }},
          {{ match.path = '/derived', request_headers.set.x-name = '{{header.x-user}}', cache.key.headers = ['x-name'] }},
          {{ match.path = '/page', response_headers.set.x-me = '{{header.x-user}}', error_page = [{{ body = 'a', targets = true }}] }},
          {{ match.path = '/lang', request_headers.set = {{ x-copy = '{{cookie.lang}}', x-other = '{{header.x-user}}' }} }},
        ]",
        auth.address
    );
    let site = Site::with_spec(&origin, "", &settings).await;
    let client = site.client(VERSIONS[0]).await;
    for path in
        ["/user", "/prefix", "/key", "/echo", "/address", "/hop", "/fixed", "/moved", "/derived", "/page"]
    {
        let response = client.get(path, &[("x-status", if path == "/page" { "500" } else { "200" })]).await;
        let mut lines = response.headers.get_all("cache-control").iter();
        assert!(lines.any(|line| line.to_str().unwrap().contains("private")), "{path}: {response:?}");
    }
    assert_eq!(client.get("/bearer", &[]).await.header("vary"), Some("x-copy, Cookie"));
    let response = client.get("/lang", &[]).await;
    let headers = ["vary", "cache-control"].map(|name| response.header(name));
    assert_eq!(headers, [Some("x-copy, Cookie"), Some("public, max-age=60")]);
}
