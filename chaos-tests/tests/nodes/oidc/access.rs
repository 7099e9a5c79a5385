//! Tests OpenID Connect login: which requests are allowed, what the upstream target receives, and how failed logins are
//! handled.

use std::net::SocketAddr;

use flotilla_chaos_tests::{client::get, poll::eventually, process::SOON, spec};
use flotilla_test_tls::roots;
use jsonwebtoken::{EncodingKey, Header, encode};
use serde_json::json;

use super::{
    FIELDS, HOST, LONG_LIFETIME, SHORT_LIFETIME, Site, WIKI, issue_certificate, outlive_short_tokens,
    provider::{Client, Mode, Provider},
    received,
    user_agent::NAVIGATION,
};
use crate::half_dead::wait_for_fault;

/// The routes, cache and error page that this test adds to the app `wiki`.
const WIKI_TABLES: &str = r#"
    [[app.route]]
    match = { path_prefix = "/admin" }
    rewrite = { strip_prefix = "/admin" }
    access = { oidc = { require = { groups = ["admins"] }, headers = { authorization = "Bearer {access_token}" } } }
    request_headers = { set = { x-subject = "{claim.sub}" } }
    [[app.route]]
    match = { path_prefix = "/ann" }
    access = { oidc = { require = { nickname = ["ann"] } } }
    [[app.route]]
    match = { path_prefix = "/" }
    [app.cache]
    default_ttl = "1h"
    [[app.error_page]]
    status = ["401", "403"]
    body = "Ask for access"
"#;

#[tokio::test]
async fn a_login_admits_only_the_users_that_its_rules_allow() {
    let notes = Client {
        lacks_refresh_tokens: true,
        ..Client::new("notes", "http://wiki.example:8081/notes/sso/callback")
    };
    let clients = [notes, Client::new("wrong-secret", "http://wiki.example:8083/oauth2/callback")];
    let Some(site) = Site::start(&clients).await else { return };
    site.fleet.apply(&site.wiki("[[app.route]]\nmatch = { path_prefix = \"/\" }")).await.assert_exit(0);
    check_userinfo_failure(&site).await;
    site.fleet.apply(&site.wiki(WIKI_TABLES)).await.assert_exit(0);
    check_requests_without_a_session(&site).await;
    check_return_urls(&site).await;
    check_rules_and_headers(&site).await;
    check_cache(&site).await;
    check_callbacks(&site).await;
    check_userinfo_failure(&site).await;
    check_large_sessions(&site).await;
    check_path_prefix(&site).await;
    check_forwarded_port(&site).await;
    check_provider_settings(&site).await;
    check_login_beside_jwt(&site).await;
}

/// The headers of an app and of its route each get the claims of their own check, and Basic auth gets the client's password.
async fn check_login_beside_jwt(site: &Site) {
    let keys = json!({ "keys": [{ "kty": "oct", "k": "YWFh".repeat(11) }] });
    let tables = format!(
        "access.jwt = {{ any_audience = true, jwks = '{}', algorithms = ['hs256'], header = 'x-token' }}
        request_headers.set.x-caller = '{{claim.sub}}'
        access.basic.users.ann = '{}'
        [[app.route]]
        request_headers.set.x-user = '{{claim.sub}}'
        [app.route.access.oidc]
        any_user = true
        headers.authorization = 'User {{claim.sub}}'
        {}",
        site.fleet.file("keys.json", &keys.to_string()),
        bcrypt::hash("pw", 4).unwrap(),
        site.client_settings("wiki")
    );
    site.fleet.apply(&site.app("wiki", 8080, &tables)).await.assert_exit(0);
    let claims = json!({ "sub": "gateway", "exp": u32::MAX });
    let token = encode(&Header::default(), &claims, &EncodingKey::from_secret(&[b'a'; 33]).unwrap()).unwrap();
    let credentials = [("x-token", &*token), ("authorization", "Basic YW5uOnB3")];
    let page = site.log_in(0, "ann").await.get(FIELDS, &credentials).await;
    assert_eq!(received(&page, "authorization"), ["User ann"]);
    assert_eq!([received(&page, "x-caller"), received(&page, "x-user")], [["gateway"], ["ann"]]);
}

async fn check_requests_without_a_session(site: &Site) {
    let (mut agent, before) = (site.visitor(0), site.target.requests());
    for headers in [
        &[][..],
        &[("accept", "application/json"), ("x-user", "ann@example.com")],
        &[NAVIGATION, ("sec-fetch-mode", "cors")],
        &[NAVIGATION, ("connection", "upgrade"), ("upgrade", "websocket")],
    ] {
        let page = agent.get(FIELDS, headers).await;
        assert_eq!((page.status, &*page.body), (401, "Ask for access"), "{headers:?}");
        assert_eq!((page.header("location"), page.header("set-cookie")), ("", ""), "{headers:?}");
        assert_eq!(page.header("www-authenticate"), "OIDC login=\"/oauth2/login\"");
    }
    // Many unfinished logins share one cookie, and the first of them can still finish.
    let first = agent.get(&format!("{FIELDS}?tab=0"), &[NAVIGATION]).await.location();
    for tab in 1..10 {
        let url = agent.get(&format!("{FIELDS}?tab={tab}"), &[NAVIGATION]).await.location();
        assert!(
            url.starts_with(&site.provider.issuer) && url.contains("code_challenge_method=S256"),
            "{url}"
        );
    }
    assert_eq!(agent.cookies.names(HOST).len(), 1, "{:?}", agent.cookies);
    assert_eq!(site.target.requests(), before);
    assert_eq!(agent.log_in(&first, "ann").await.url, format!("{FIELDS}?tab=0"));
}

async fn check_return_urls(site: &Site) {
    let (mut agent, deep_link) = (site.visitor(1), format!("{WIKI}/a%20b/c?q=%2F&x=1+2"));
    let page = agent.log_in(&deep_link, "ann").await;
    assert_eq!((page.status, &page.url), (200, &deep_link));
    for (rd, expected) in [
        ("/page%3Fa%3Db", "/page?a=b"),
        ("http://wiki.example:8080/page", "/page"),
        ("http://evil.example/", "/"),
        ("//evil.example/", "/"),
        ("http://wiki.example:8080@evil.example/", "/"),
        ("/%5Cevil.example", "/%5Cevil.example"),
    ] {
        let page = agent.open(&format!("{WIKI}/oauth2/login?rd={rd}")).await;
        assert_eq!((page.status, page.url), (200, format!("{WIKI}{expected}")), "{rd}");
    }
    // The client is not a trusted proxy, so its headers do not change the redirect URI.
    let forged = [NAVIGATION, ("x-forwarded-host", "evil.example"), ("x-forwarded-proto", "https")];
    let url = site.visitor(1).get(FIELDS, &forged).await.location();
    assert!(url.contains("redirect_uri=http%3A%2F%2Fwiki.example%3A8080%2Foauth2%2Fcallback"), "{url}");
}

async fn check_rules_and_headers(site: &Site) {
    let (mut ann, mut bob) = (site.log_in(0, "ann").await, site.log_in(1, "bob").await);
    let forged = [("x-user", "root"), ("X-Phone", "1"), ("x-nickname", "root"), ("cookie", "theme=dark")];
    let page = bob.get(FIELDS, &forged).await;
    for (name, expected) in [
        ("x-user", &["bob@example.com"][..]),
        ("x-nickname", &["bob"]),
        ("x-phone", &[]),
        ("cookie", &["theme=dark"]),
        ("authorization", &[]),
    ] {
        assert_eq!(received(&page, name), expected, "{name}");
    }
    for mut agent in [site.visitor(2), bob.clone()] {
        let page = agent.get(&format!("{WIKI}/public/fields"), &forged).await;
        assert_eq!((received(&page, "x-user"), received(&page, "cookie")), (vec![], vec!["theme=dark"]));
    }

    let admin = format!("{WIKI}/admin/fields");
    assert_eq!(bob.get(&admin, &[]).await.status, 403);
    let page = ann.get(&admin, &[("authorization", "Bearer forged")]).await;
    assert_eq!(
        (received(&page, "x-user"), received(&page, "x-subject")),
        (vec!["ann@example.com"], vec!["ann"])
    );
    let [bearer] = received(&page, "authorization")[..] else { panic!("{page:?}") };
    let userinfo = ann.get(&format!("{}/me", site.provider.issuer), &[("authorization", bearer)]).await;
    assert!(userinfo.body.contains("ann@example.com"), "{userinfo:?}");

    let page = site.visitor(0).log_in(FIELDS, "eve").await;
    assert_eq!((page.status, &*page.body), (403, "Ask for access"));
    // The rule of the route adds to that of the app.
    site.provider.set_account("root", &["admins"]).await;
    assert_eq!(site.visitor(0).log_in(&admin, "root").await.status, 403);
}

async fn check_cache(site: &Site) {
    let (mut visitor, url) = (site.visitor(0), format!("{FIELDS}?cached"));
    eventually("a public page is a cache hit", SOON, async || {
        let page = visitor.get(&format!("{WIKI}/public/news"), &[]).await;
        page.header("cache-status").contains("hit").then_some(()).ok_or(format!("{page:?}"))
    })
    .await;
    for account in ["ann", "bob", "ann"] {
        let page = site.log_in(0, account).await.get(&url, &[]).await;
        assert_eq!(received(&page, "x-user"), [format!("{account}@example.com")]);
        assert!(!page.header("cache-status").contains("stored"), "{page:?}");
    }
    assert_eq!(visitor.get(&url, &[]).await.status, 401);
}

async fn check_callbacks(site: &Site) {
    let mut agent = site.visitor(0);
    let callback = agent.authorize(FIELDS, "ann").await;
    let before = site.provider.counters().await;
    // Another browser does not get the session, but its own login form.
    assert!(site.visitor(0).open(&callback).await.body.contains("Provider login"));
    for modified in [
        callback.replace("state=", "state=A"),
        callback.replace("iss=http", "iss=https"),
        callback.replace("&iss=", "&other="),
    ] {
        assert_eq!(agent.open(&modified).await.status, 400, "{modified}");
    }
    assert_eq!(site.provider.counters().await, before);
    // A reload of the callback does not use the code again.
    for node in [1, 2] {
        agent = site.via(node, &agent);
        assert_eq!(received(&agent.open(&callback).await, "x-user"), ["ann@example.com"]);
    }
    let after = site.provider.counters().await;
    assert_eq!((after.logins, after.rejected), (before.logins + 1, before.rejected));

    let page = site.visitor(0).log_in(FIELDS, "nobody").await;
    assert!(page.status == 403 && page.body.contains("access_denied"), "{page:?}");
    let (_, metrics) = get(site.fleet.node(0).admin_address(), "/metrics").await.unwrap();
    for event in ["\"login\"", "\"login_failed\""] {
        let mut samples = metrics.lines().filter(|line| line.starts_with("flotilla_oidc_events_total"));
        assert!(samples.any(|sample| sample.contains(event)), "{event}: {metrics}");
    }
}

/// Checks that an OpenID Connect login fails if the UserInfo request fails, instead of creating a session with missing
/// claims. Only UserInfo provides the claim `nickname`, which a header uses and a route may require.
async fn check_userinfo_failure(site: &Site) {
    let (mut agent, url) = (site.visitor(0), format!("{WIKI}/ann"));
    site.provider.set_mode(Mode::DenyingUserInfo).await;
    assert_eq!(agent.log_in(&url, "ann").await.status, 502);
    site.provider.set_mode(Mode::Up).await;
    assert_eq!(agent.open(&url).await.status, 200);
}

async fn check_large_sessions(site: &Site) {
    let mut agent = site.log_in(0, "max").await;
    assert!(agent.cookies.names(HOST).len() >= 4, "{:?}", agent.cookies.names(HOST));
    site.assert_status(&agent, 200).await;
    assert!(received(&agent.get(FIELDS, &[]).await, "cookie").is_empty());

    let mut agent = site.log_in(0, "max").await;
    agent.cookies.delete(|name| name.starts_with("flotilla-oidc-") && name.ends_with("-1"));
    let page = agent.open(FIELDS).await;
    assert!(page.status == 400 && page.body.contains("size of cookies"), "{page:?}");

    site.provider.set_large_account("near-limit", 24_000).await;
    site.assert_status(&site.log_in(0, "near-limit").await, 200).await;
    site.provider.set_large_account("over-limit", 40_000).await;
    let page = site.visitor(0).log_in(FIELDS, "over-limit").await;
    assert!(page.status == 502 && page.body.contains("too large for the session cookies"), "{page:?}");
    site.fleet.node(0).wait_for_log("request fewer claims").await;
}

/// Tests OIDC login with the test app `notes`, which serves only a path prefix of its host and requires a login on one
/// route.
async fn check_path_prefix(site: &Site) {
    let notes = format!(
        r#"hosts = ["wiki.example/notes"]
        [[app.route]]
        match = {{ path_prefix = "/notes/private" }}
        rewrite = {{ strip_prefix = "/notes/private" }}
        [app.route.access.oidc]
        {}
        any_user = true
        path = "/sso"
        headers = {{ x-token = "{{access_token}}", x-id = "{{id_token}}" }}
        [[app.route]]
        match = {{ path_prefix = "/" }}"#,
        site.client_settings("notes")
    );
    site.fleet.apply(&site.app("notes", 8081, &notes)).await.assert_exit(0);
    let notes = "http://wiki.example:8081/notes/private/fields";
    assert_eq!(
        site.log_in(0, "ann").await.get(notes, &[]).await.status,
        401,
        "a session is for one app only"
    );

    let mut agent = site.visitor(1);
    assert_eq!(agent.get("http://wiki.example:8081/notes/open", &[]).await.status, 200);
    // This app requires no claim, so its logins do not depend on UserInfo.
    site.provider.set_mode(Mode::DenyingUserInfo).await;
    let page = agent.log_in(notes, "eve").await;
    site.provider.set_mode(Mode::Up).await;
    assert_eq!((&*page.url, received(&page, "x-token").len()), (notes, 1));
    assert_eq!(received(&page, "x-id")[0].split('.').count(), 3);
    assert_eq!(agent.cookies.header(HOST, "/"), None, "the cookies stay below the prefix");

    // Without a refresh token, a session that passes its access token on ends with that token.
    site.provider.set_token_lifetime(SHORT_LIFETIME).await;
    let mut agent = site.visitor(1);
    let callback = agent.authorize(notes, "eve").await;
    assert_eq!(agent.get(&callback, &[]).await.location(), notes);
    site.provider.set_token_lifetime(LONG_LIFETIME).await;
    outlive_short_tokens().await;
    assert_eq!(agent.get(notes, &[]).await.status, 401);
    assert_eq!(agent.open(notes).await.status, 200);
}

/// Tests login with an OpenID provider that is served over HTTPS, and the errors for a missing `ca` setting, a wrong
/// issuer and a wrong client secret.
async fn check_forwarded_port(site: &Site) {
    let listen = "\"http:8087\", { port = 8088, protocol = \"http\", trusted_proxies = [\"127.0.0.0/8\"] }";
    let login = format!("[app.access.oidc]\nany_user = true\n{}", site.client_settings("wiki"));
    let app = spec::app("proxied", listen, &[site.target.address()], &login);
    site.fleet.apply(&app).await.assert_exit(0);
    for (port, host, forwarded_port, origin) in [
        (8088, "a.example", "8443", "https://a.example:8443"),
        (8088, "a.example", "443", "https://a.example"),
        (8088, "a.example:9443", "8443", "https://a.example:9443"),
        (8087, "a.example", "8443", "http://wiki.example:8087"),
    ] {
        let headers = [
            ("x-forwarded-proto", "https"),
            ("x-forwarded-host", host),
            ("x-forwarded-port", forwarded_port),
        ];
        let page = site.visitor(0).get(&format!("http://wiki.example:{port}/oauth2/login"), &headers).await;
        let encoded = origin.replace(':', "%3A").replace('/', "%2F");
        assert!(page.location().contains(&format!("redirect_uri={encoded}%2Foauth2")), "{page:?}");
    }
}

async fn check_provider_settings(site: &Site) {
    let address = SocketAddr::from((site.fleet.spare_address(1), 9443));
    let ((ca, pem), issuer) = (issue_certificate(&address.ip().to_string()), format!("https://{address}"));
    let clients = [Client::new("tls", "http://wiki.example:8084/oauth2/callback")];
    let _provider = Provider::start_with_tls(address, &issuer, &pem, &clients).await.unwrap();
    site.put_secret("provider-ca", &ca).await;
    site.put_secret("wrong", "another-secret").await;
    let plain = &site.provider.issuer;
    let tls = site.client_settings("tls").replace(plain, &issuer);
    let apps = [
        ("wrong-secret", 8083, site.client_settings("wrong-secret").replace("secret:oidc", "secret:wrong")),
        ("tls", 8084, format!("{tls}ca = \"secret:provider-ca\"")),
        ("missing-ca", 8085, tls),
        ("wrong-issuer", 8086, site.client_settings("wiki").replace(plain, &format!("{plain}/"))),
    ];
    let specs = apps.map(|(name, port, settings)| {
        site.app(name, port, &format!("[app.access.oidc]\nany_user = true\n{settings}"))
    });
    site.fleet.apply(&specs.concat()).await.assert_exit(0);

    let mut agent = site.visitor(2);
    assert_eq!(agent.log_in("http://wiki.example:8083/", "ann").await.status, 502);
    agent = site.visitor(2);
    agent.roots = Some(roots(&ca));
    assert_eq!(agent.log_in("http://wiki.example:8084/", "ann").await.status, 200);
    for port in [8085, 8086] {
        assert_eq!(agent.open(&format!("http://wiki.example:{port}/")).await.status, 503, "{port}");
    }
    let log = site.fleet.node(2).log();
    for parts in [
        ["OIDC login failed", "wrong-secret", "invalid_client"],
        ["OIDC discovery failed", "missing-ca", "certificate"],
        ["OIDC discovery failed", "wrong-issuer", "unexpected issuer"],
    ] {
        assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?}: {log}");
    }
    assert!(!log.contains("another-secret"), "{log}");

    wait_for_fault(&site.fleet, Some("logins to app missing-ca are unavailable")).await;
    eventually("the app lacks its provider", SOON, async || {
        let status = site.fleet.cli(["status", "-o", "json"]).await.stdout;
        if status.contains("no healthy target in pool access:oidc") { Ok(()) } else { Err(status) }
    })
    .await;
    for app in ["missing-ca", "wrong-issuer"] {
        site.fleet.cli(["app", "delete", app, "--yes", "--wait=closed"]).await.assert_exit(0);
    }
    wait_for_fault(&site.fleet, None).await;
}
