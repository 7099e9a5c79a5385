//! Tests random sequences of logins and logouts in one browser, on an app with two logins and two path prefixes.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use flotilla_proxy::{
    App,
    model::{OidcClient, OidcSettings, Protocol, StickyKey},
};
use flotilla_spec::Oidc;
use jsonwebtoken::{EncodingKey, Header, encode, get_current_timestamp};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::{io::AsyncReadExt as _, time::Instant};

use crate::{client_certificates::head_echo_origin, route::route, support::*};

const PREFIXES: [&str; 2] = ["/app", "/api"];

/// The cookies are kept by path and name.
struct Browser {
    listen: SocketAddr,
    cookies: BTreeMap<(String, String), String>,
}

impl Browser {
    async fn get(&mut self, path: &str, accept: &str) -> (String, String) {
        let cookies = self.cookies.iter().filter(|((prefix, _), _)| path.starts_with(prefix));
        let cookies = Vec::from_iter(cookies.map(|((_, name), value)| format!("{name}={value}"))).join("; ");
        let mut client = connect(self.listen).await;
        let headers = format!("host: web.test\r\naccept: {accept}\r\ncookie: {cookies}");
        send(&mut client, format!("GET {path} HTTP/1.1\r\n{headers}\r\n\r\n")).await;
        let (head, body) = read_response(&mut client).await;
        for cookie in head.lines().filter_map(|line| line.strip_prefix("Set-Cookie: ")) {
            let parts = Vec::from_iter(cookie.split("; ").filter_map(|part| part.split_once('=')));
            assert!(PREFIXES.contains(&parts[1].1), "{cookie}");
            self.cookies.insert((parts[1].1.to_owned(), parts[0].0.to_owned()), parts[0].1.to_owned());
        }
        self.cookies.retain(|_, value| !value.is_empty());
        (head, body)
    }

    /// Follows redirects, and signs in as `user`. Returns the last path and its status.
    async fn open(&mut self, mut path: String, user: &str, wrong_nonces: usize) -> (String, u16) {
        for step in 0..10 {
            let (head, _) = self.get(&path, "text/html").await;
            let Some(next) = next_path(&head, user, step < wrong_nonces) else {
                return (path, status(&head));
            };
            path = next;
        }
        panic!("redirect loop: {path}")
    }

    /// Returns the user that the target sees, who must be the same below each prefix.
    async fn user(&mut self, page: &str) -> Option<String> {
        let mut users = Vec::new();
        for prefix in PREFIXES {
            let (_, forwarded) = self.get(&format!("{prefix}{page}"), "*/*").await;
            users.push(header_value(&forwarded, "x-user").map(str::to_owned));
        }
        assert_eq!(users[0], users[1], "{page}");
        users.remove(0)
    }
}

/// Returns the path to which a redirect leads, after signing in as `user` if it leads to the provider.
fn next_path(head: &str, user: &str, has_wrong_nonce: bool) -> Option<String> {
    let url = header_value(head, "location")?;
    let url = match (parameter(url, "redirect_uri"), parameter(url, "state"), parameter(url, "nonce")) {
        (Some(uri), Some(state), Some(nonce)) => {
            let nonce = if has_wrong_nonce { "wrong" } else { nonce };
            format!("{}?state={state}&code={user}.{nonce}", uri.replace("%2F", "/"))
        }
        _ => url.to_owned(),
    };
    Some(url.split_once("web.test").unwrap().1.to_owned())
}

fn parameter<'a>(form: &'a str, name: &str) -> Option<&'a str> {
    form.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Starts a provider whose codes are `USER.NONCE`, and whose access tokens live for a second.
async fn provider() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            let Ok(head) = read_head(&mut stream).await else { return };
            let mut form = vec![0; header_value(&head, "content-length").map_or(0, |it| it.parse().unwrap())];
            stream.read_exact(&mut form).await.unwrap();
            let (url, now) = (format!("http://{}", stream.local_addr().unwrap()), get_current_timestamp());
            let id_token = parameter(&String::from_utf8_lossy(&form), "code").map(|code| {
                let (sub, nonce) = code.split_once('.').unwrap();
                let claims = json!({ "iss": url, "aud": "web", "sub": sub, "nonce": nonce, "iat": now, "exp": now + 600 });
                encode(&Header::default(), &claims, &EncodingKey::from_secret(b"secret").unwrap()).unwrap()
            });
            let body = json!({ "issuer": url, "authorization_endpoint": url, "token_endpoint": url,
                "id_token_signing_alg_values_supported": ["HS256"],
                "id_token": id_token, "access_token": "a", "refresh_token": "r", "expires_in": 1 });
            let length = body.to_string().len();
            send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}")).await;
        })
    })
    .await
}

fn client_secret() -> NamedTempFile {
    let secret = NamedTempFile::new().unwrap();
    std::fs::write(&secret, "secret").unwrap();
    secret
}

fn login(provider: &Origin, secret: &NamedTempFile, path: &str) -> OidcSettings {
    OidcSettings {
        client: OidcClient {
            spec: Oidc {
                issuer: format!("http://{}", provider.address),
                client_id: "web".to_owned(),
                scopes: Vec::new(),
                path: path.to_owned(),
                session_lifetime: HOUR,
                userinfo: false,
                ..Oidc::default()
            },
            client_secret: secret.path().to_owned(),
            ca: None,
            key: StickyKey::default(),
        },
        require: BTreeMap::new(),
        headers: [("x-user".to_owned(), "{claim.sub}".to_owned())].into(),
    }
}

#[tokio::test]
async fn a_browser_has_one_user_in_the_whole_app() {
    let (proxy, origin, provider) = (proxy(), head_echo_origin().await, provider().await);
    let secret = client_secret();
    let login = |path: &str| login(&provider, &secret, path);
    let ((mut config, listen), admin) = (app(Protocol::Http, &[origin.address]), login("/second"));
    config.access.oidc = Some(login("/first"));
    config.ports[0].listen.hosts = PREFIXES.map(|prefix| format!("web.test{prefix}")).into();
    for prefix in PREFIXES {
        let mut route = route(&prefix[1..], &format!("{prefix}/admin"));
        route.spec.access.inherit = false;
        route.access.get_or_insert_default().oidc = Some(admin.clone());
        config.routes.push(route);
    }
    serve(&proxy, &config).await;

    for seed in 0..4 {
        let (mut random, mut browser, mut user) =
            (Random(seed), Browser { listen, cookies: BTreeMap::new() }, "ann");
        for _ in 0..20 {
            let (prefix, client) = (random.pick(&PREFIXES), random.pick(&["/first", "/second"]));
            let (action, wrong_nonces) = (random.pick(&["page", "login", "logout"]), random.pick(&[0, 1]));
            let (endpoint, before) = (format!("{prefix}{client}/{action}"), browser.cookies.clone());
            let page = format!("{prefix}{}", random.pick(&["/", "/admin/a", "/https://a/%7Eb?c"]));
            if action == "logout" {
                browser.get(&endpoint, "text/html").await;
                let mut copy = Browser { listen, cookies: before };
                assert_eq!([copy.user("/").await, copy.user("/admin").await], [None, None], "seed {seed}");
                assert!(browser.cookies.is_empty(), "seed {seed}");
                continue;
            }
            let mut start = page.clone();
            if action == "login" {
                user = random.pick(&["ann", "bob"]);
                start = format!("{endpoint}?rd={}", page.replace('%', "%25"));
                // Someone else signs in first: in another tab, or with the same form before the back button.
                if let Some(is_same_form) = random.pick(&[None, Some(false), Some(true)]) {
                    let own = browser.get(&start, "text/html").await.0;
                    let other =
                        if is_same_form { own.clone() } else { browser.get(&start, "text/html").await.0 };
                    assert_eq!(browser.open(next_path(&other, "eve", false).unwrap(), "eve", 0).await.1, 200);
                    start = next_path(&own, user, false).unwrap();
                }
            }
            assert_eq!(browser.open(start, user, wrong_nonces).await, (page, 200), "seed {seed}");
            for page in ["/", "/admin"] {
                assert!(browser.user(page).await.is_none_or(|seen| seen == user), "seed {seed}: {page}");
            }
        }
    }

    let mut browser = Browser { listen, cookies: BTreeMap::new() };
    assert_eq!(browser.open("/app/".to_owned(), "ann", 2).await.1, 502);
    assert_eq!(browser.open("/app/".to_owned(), "ann", 0).await.1, 200);
    let (first, deadline) = (browser.cookies.first_key_value().unwrap().1.clone(), Instant::now() + TIMEOUT);
    while browser.cookies.values().any(|value| *value == first) {
        assert!(Instant::now() < deadline, "a refresh must renew the cookie of each prefix");
        tokio::time::sleep(Duration::from_millis(50)).await;
        browser.get("/app/", "*/*").await;
    }

    // In a rollout that adds the login, a callback reaches a generation without it.
    let (mut browser, mut open) = (Browser { listen, cookies: BTreeMap::new() }, config.clone());
    let form = browser.get("/app/", "text/html").await.0;
    (open.generation, open.access.oidc, open.routes) = (config.generation + 1, None, Vec::new());
    let with_login = App { generation: open.generation + 1, ..config };
    serve(&proxy, &open).await;
    proxy.prepare(with_login.clone()).await.unwrap();
    let mut with_another = App { generation: with_login.generation + 1, ..open };
    with_another.access.oidc = Some(login("/third"));
    proxy.prepare(with_another).await.unwrap();
    let (head, _) = browser.get(&next_path(&form, "bob", false).unwrap(), "text/html").await;
    assert_eq!(header_value(&head, "location"), Some("http://web.test/app/"));
    let (_, forwarded) = browser.get("/app/first/callback?state=other", "*/*").await;
    assert!(forwarded.contains("state=other") && header_value(&forwarded, "cookie").is_none(), "{forwarded}");
    proxy.serve(&with_login.app, with_login.generation).unwrap();
    assert_eq!(browser.user("/").await.as_deref(), Some("bob"));
}

#[tokio::test]
async fn a_logout_ends_the_sessions_of_all_tabs() {
    let (proxy, origin, provider) = (proxy(), head_echo_origin().await, provider().await);
    let ((mut config, listen), secret) = (app(Protocol::Http, &[origin.address]), client_secret());
    config.access.oidc = Some(login(&provider, &secret, "/first"));
    config.ports[0].listen.hosts = PREFIXES.map(|prefix| format!("web.test{prefix}")).into();
    serve(&proxy, &config).await;
    for tabs in [2, 3] {
        let (mut browser, mut forms, mut copies) =
            (Browser { listen, cookies: BTreeMap::new() }, Vec::new(), Vec::new());
        for _ in 0..tabs {
            forms.push(browser.get("/app/", "text/html").await.0);
        }
        for form in forms {
            assert_eq!(browser.open(next_path(&form, "ann", false).unwrap(), "ann", 0).await.1, 200);
            copies.push(Browser { listen, cookies: browser.cookies.clone() });
        }
        assert_eq!(copies[tabs - 2].user("/").await.as_deref(), Some("ann"), "that tab may still be loading");
        browser.get("/app/first/logout", "text/html").await;
        for (tab, copy) in copies.iter_mut().enumerate() {
            assert_eq!(copy.user("/").await, None, "tab {tab} of {tabs}");
        }
    }
}

#[tokio::test]
async fn login_cookies_are_forwarded_again_once_the_generation_with_the_login_is_removed() {
    let (proxy, origin, provider) = (proxy(), head_echo_origin().await, provider().await);
    let ((open, listen), secret) = (app(Protocol::Http, &[origin.address]), client_secret());
    let mut with_login = App { generation: open.generation + 1, ..open.clone() };
    with_login.access.oidc = Some(login(&provider, &secret, "/first"));
    serve(&proxy, &open).await;
    proxy.prepare(with_login.clone()).await.unwrap();
    // The target may be another proxy with a login of its own.
    let cookies = [(("/".to_owned(), "flotilla-oidc-inner".to_owned()), "1".to_owned())].into();
    let mut browser = Browser { listen, cookies };
    assert_eq!(header_value(&browser.get("/", "*/*").await.1, "cookie"), None);
    proxy.remove(&with_login.app, with_login.generation, None).unwrap();
    eventually("the generation is removed", || proxy.status().len() == 1).await;
    assert_eq!(header_value(&browser.get("/", "*/*").await.1, "cookie"), Some("flotilla-oidc-inner=1"));
}

#[tokio::test]
async fn a_cache_key_on_cookies_has_that_of_the_login() {
    let (proxy, origin, provider) = (proxy(), head_echo_origin().await, provider().await);
    let (secret, listen) = (client_secret(), free_addr());
    let settings = format!(
        "check = 'none'\nhosts = ['web.test/app']\nroute = [{{ share_cache = true }}]
        cache = {{ default_ttl = '1h', key.headers = ['cookie'] }}
        [app.access.oidc]\nissuer = 'http://{}'\nclient_id = 'web'\nclient_secret = {:?}
        any_user = true\nuserinfo = false\nheaders.x-user = '{{claim.sub}}'",
        provider.address,
        secret.path()
    );
    let spec = tcp_spec(listen, &[origin.address], &settings).replace("'tcp:", "'http:");
    serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
    for user in ["ann", "bob"] {
        let mut browser = Browser { listen, cookies: BTreeMap::new() };
        assert_eq!(browser.open("/app/".to_owned(), user, 0).await.1, 200);
        assert_eq!(header_value(&browser.get("/app/", "*/*").await.1, "x-user"), Some(user));
    }
}
