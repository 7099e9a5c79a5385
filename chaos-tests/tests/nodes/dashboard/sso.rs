//! Tests the dashboard's single sign-on against a real OpenID provider.

use std::net::SocketAddr;

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::{browser::Browser, fetch, go_to, save_screenshot, sign_in};
use crate::{
    PROGRAM,
    oidc::{
        provider::{CLIENT_SECRET, Client, Provider},
        user_agent::UserAgent,
    },
};

/// Starts an OpenID provider, and a test cluster whose dashboard at `url` uses it for single sign-on. The cluster has a
/// team named `shop`, but the OAuth client secret is not stored yet. Returns `None` if the test is skipped.
async fn start(url: &str, nodes: usize) -> Option<(TestFleet, Provider)> {
    let mut fleet = TestFleet::empty(PROGRAM);
    let client = Client {
        post_logout_redirect_uris: vec![format!("{url}/")],
        ..Client::new("fleet", &format!("{url}/oauth2/callback"))
    };
    let provider = Provider::start((fleet.spare_address(0), 9000).into(), &[client]).await?;
    provider.set_account("tom", &["staff", "shop"]).await;
    let extra_config = format!(
        r#"[admin.oidc]
external_url = "{url}"
issuer = "{}"
client_id = "fleet"
client_secret = "secret:dashboard"
scopes = ["email", "groups"]
roles = [
  {{ group = "admins", role = "admin" }},
  {{ group = "shop", role = "deployer", team = "shop" }},
  {{ group = "staff", role = "viewer" }},
]"#,
        provider.issuer
    );
    for _ in 0..nodes {
        fleet.add(NodeSettings { extra_config: extra_config.clone(), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    for node in 1..nodes {
        fleet.join(node, 0).await;
    }
    fleet.wait_until_settled().await;
    run(&fleet, "team add shop --port 8080 --target-net 127.0.0.0/8").await;
    Some((fleet, provider))
}

async fn run(fleet: &TestFleet, command: &str) -> String {
    fleet.cli(command.split(' ')).await.assert_exit(0).stdout
}

async fn put_client_secret(fleet: &TestFleet, content: &str) {
    run(fleet, &format!("secret put dashboard -f {}", fleet.file("client-secret", content))).await;
}

async fn sign_in_at_provider(browser: &mut Browser, account: &str) {
    browser.click("#sso-login").await;
    browser.click("input#user").await;
    browser.type_text(account).await;
    browser.click("#login").await;
}

async fn sign_out(browser: &mut Browser, button: &str) {
    browser.click(button).await;
    browser.click("#logout").await;
    browser.wait_for_text("#sign-in-reason", "account or a token").await;
}

/// Sends a request with a JSON body from the dashboard in the browser, and returns the status of the response.
async fn send(browser: &mut Browser, method: &str, path: &str, body: Value) -> Value {
    let request = format!("api.request({method:?}, {path:?}, {body})");
    let script =
        format!("import('/dashboard/api.js').then((api) => {request}).then(() => 200, (e) => e.status)");
    browser.evaluate(&script).await
}

async fn save_screenshots(browser: &mut Browser, name: &str) {
    browser.set_viewport(390, 700, "dark").await;
    save_screenshot(browser, &format!("{name}-phone")).await;
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth").await, 390);
    browser.set_viewport(1100, 700, "light").await;
    save_screenshot(browser, name).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn users_sign_in_behind_a_tls_proxy_and_get_the_role_and_team_of_their_groups() {
    const URL: &str = "https://fleet.example:7443";
    let Some((fleet, _provider)) = start(URL, 2).await else { return };
    let hosts = format!("MAP *fleet.example {}", fleet.port(7443)[0].ip());
    let Some(mut browser) = Browser::start(&hosts).await else { return };
    browser.call("Security.setIgnoreCertificateErrors", json!({ "ignore": true })).await;
    put_client_secret(&fleet, &format!("{CLIENT_SECRET}\n")).await;
    let serve = async |name: &str, host: &str, target: SocketAddr| {
        let more = format!("hosts = [\"{host}\"]\ntls = {{ internal = true }}");
        fleet.apply(&spec::app(name, "\"https:7443\"", &[target], &more)).await.assert_exit(0);
    };
    let (wiki, leader) = (origin::Http::start("wiki"), fleet.leader().await);
    serve("wiki", "wiki.fleet.example", wiki.address()).await;
    serve("fleet", "fleet.example", fleet.node(leader).admin_address()).await;

    browser.open(&format!("{URL}/#/apps/wiki/versions?from=1")).await;
    browser.wait_for_text("#sso-login", "single sign-on").await;
    save_screenshots(&mut browser, "sso-sign-in").await;
    sign_in_at_provider(&mut browser, "ann").await;
    browser.wait_for_text("#page-heading", "wiki").await;
    assert_eq!(browser.evaluate("location.hash").await, "#/apps/wiki/versions?from=1");
    browser.wait_for_text("#user", "ann@example.com, admin").await;
    let cookies = browser.call("Network.getCookies", json!({ "urls": [URL] })).await;
    let is_protected = |cookie: &Value| cookie["secure"] == true && cookie["httpOnly"] == true;
    assert!(cookies["cookies"].as_array().is_some_and(|all| !all.is_empty() && all.iter().all(is_protected)));

    // The session is valid on the follower too, which forwards writes to the leader.
    let follower = fleet.node(1 - leader);
    serve("fleet", "fleet.example", follower.admin_address()).await;
    fleet.node(0).wait_for_log("removing generation app=fleet").await;
    let ban = json!({ "networks": ["192.0.2.1"], "durationMs": 60_000 });
    assert_eq!(send(&mut browser, "POST", "/v1/bans", ban.clone()).await, 200);
    assert_eq!(send(&mut browser, "POST", "/v1/teams/blog", json!({ "create": true })).await, 200);

    // A sibling domain is the same site, so the browser attaches the cookie to its requests.
    browser.open("https://wiki.fleet.example:7443/").await;
    let options = "method: 'POST', mode: 'no-cors', credentials: 'include', body: '{\"create\":true}'";
    browser.evaluate(&format!("fetch('{URL}/v1/teams/forged', {{ {options} }}).then(() => true)")).await;
    let teams = run(&fleet, "team list").await;
    assert!(teams.contains("blog") && !teams.contains("forged"), "{teams}");
    browser.open(URL).await;
    sign_out(&mut browser, "#user button").await;
    assert_eq!(fetch(&mut browser, "/v1/apps").await, 401);

    sign_in_at_provider(&mut browser, "tom").await;
    browser.wait_for_text("#user", "tom@example.com, deployer in team shop").await;
    let app = json!({ "name": "cart", "listen": ["http:8080"], "targets": [wiki.address()] });
    assert_eq!(send(&mut browser, "PUT", "/v1/apps", json!({ "apps": [{ "spec": app }] })).await, 200);
    go_to(&mut browser, "apps").await;
    browser.wait_for_text(".apps tbody", "cart").await;
    browser.wait_for_count(".apps tbody tr", 1).await;
    save_screenshots(&mut browser, "sso-team").await;
    assert!(run(&fleet, "team describe shop").await.contains("cart"));
    assert_eq!(fetch(&mut browser, "/v1/audit").await, 403);
    assert_eq!(send(&mut browser, "POST", "/v1/bans", ban).await, 403);
    let audit = run(&fleet, "audit").await;
    assert!(audit.contains("oidc:ann@example.com") && audit.contains("oidc:tom@example.com"), "{audit}");
    sign_out(&mut browser, "#user button").await;

    sign_in_at_provider(&mut browser, "eve").await;
    browser.wait_for_text("#sign-in-reason", "eve@example.com is in no group").await;
    save_screenshots(&mut browser, "sso-no-role").await;
    assert_eq!(fetch(&mut browser, "/v1/apps").await, 403);
    sign_out(&mut browser, "#sso-logout").await;
    sign_in(&mut browser, &run(&fleet, "cluster user add joe --role viewer").await).await;
    browser.wait_for_text("#user", "joe").await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

/// Opens an event stream with a user's session, runs `action`, and waits until the node has closed the stream.
async fn assert_stream_ends(user: &UserAgent, node: SocketAddr, action: impl Future<Output = ()>) {
    let cookie = user.cookies.header("fleet.example", "/").unwrap();
    let mut stream = TcpStream::connect(node).await.unwrap();
    let head =
        format!("GET /v1/watch?of=/v1/apps HTTP/1.0\r\nHost: fleet.example\r\nCookie: {cookie}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).await.unwrap();
    assert!(status_line.ends_with(b" 200"), "{}", String::from_utf8_lossy(&status_line));
    action.await;
    timeout(SOON, stream.read_to_end(&mut Vec::new())).await.expect("the stream ends").unwrap();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn sessions_and_their_streams_follow_refreshes_logouts_teams_and_the_client_secret() {
    const URL: &str = "http://fleet.example:7401";
    let Some((fleet, provider)) = start(URL, 3).await else { return };
    let node = fleet.node(0).admin_address();
    let (login, me) = (format!("{URL}/oauth2/login"), format!("{URL}/v1/me"));
    let anonymous =
        UserAgent { hosts: [("fleet.example".to_owned(), node.ip())].into(), ..UserAgent::default() };
    let log_in = async |account: &str| {
        let mut user = anonymous.clone();
        assert_eq!(user.log_in(&login, account).await.status, 200);
        user
    };
    let status_of = async |user: &UserAgent| user.clone().get(&format!("{URL}/v1/apps"), &[]).await.status;
    let wait_for_login = async |status: u16, text: &str| {
        eventually("the login endpoint follows the client secret", SOON, async || {
            let page = anonymous.clone().get(&login, &[]).await;
            if page.status == status && page.body.contains(text) { Ok(()) } else { Err(page.body) }
        })
        .await;
    };

    wait_for_login(503, "secret `dashboard` does not exist").await;
    put_client_secret(&fleet, CLIENT_SECRET).await;
    run(&fleet, "team assign shop --secret dashboard").await;
    wait_for_login(503, "belongs to a team").await;
    run(&fleet, "team release shop --secret dashboard").await;
    wait_for_login(303, "").await;

    let (mut ann, mut bob) = (log_in("ann").await, log_in("bob").await);
    let (team, json) = (format!("{URL}/v1/teams/blog"), ("content-type", "application/json"));
    let create = r#"{"create":true}"#;
    for (origin, status) in [(None, 403), (Some("http://fleet.example:8080"), 403), (Some(URL), 200)] {
        let headers: Vec<_> = origin.map(|origin| ("origin", origin)).into_iter().chain([json]).collect();
        assert_eq!(ann.send("POST", &team, &headers, create).await.unwrap().status, status, "{origin:?}");
    }
    assert_eq!(bob.send("POST", &team, &[("origin", URL), json], create).await.unwrap().status, 403);
    let token = format!("Bearer {}", run(&fleet, "cluster user add joe --role viewer").await.trim());
    assert!(ann.get(&me, &[("authorization", &token)]).await.body.contains("joe"));

    // Every node accepts the session, and followers forward its writes to the leader.
    let copy = ann.clone();
    let copy_at = |index: usize| UserAgent {
        hosts: [("fleet.example".to_owned(), fleet.node(index).admin_address().ip())].into(),
        ..copy.clone()
    };
    let wait_on_every_node = async |status: u16| {
        for index in 0..3 {
            eventually(&format!("node {index} responds with {status}"), SOON, async || {
                let found = status_of(&copy_at(index)).await;
                if found == status { Ok(()) } else { Err(found) }
            })
            .await;
            let page = copy_at(index).get(&me, &[]).await;
            assert_eq!(page.body.contains("ann@example.com"), status == 200, "node {index}: {page:?}");
        }
    };
    wait_on_every_node(200).await;
    let (mut at_follower, team) = (copy_at((fleet.leader().await + 1) % 3), format!("{URL}/v1/teams/news"));
    assert_eq!(at_follower.send("POST", &team, &[("origin", URL), json], create).await.unwrap().status, 200);

    // After the logout, every node rejects a copy of the cookie.
    assert_stream_ends(&copy, node, async { drop(ann.get(&format!("{URL}/oauth2/logout"), &[]).await) })
        .await;
    assert_eq!((status_of(&copy).await, status_of(&bob).await), (401, 200));
    wait_on_every_node(401).await;

    // Tom is also in a group of viewers, but does not become one.
    let tom = log_in("tom").await;
    assert_stream_ends(&tom, node, async { drop(run(&fleet, "team remove shop").await) }).await;
    assert_eq!(status_of(&tom).await, 403);

    // A stream ends when a refresh is due, and the next request gets the new cookie and the new role.
    provider.set_token_lifetime(5).await;
    let mut ann = log_in("ann").await;
    provider.set_token_lifetime(3_600).await;
    assert_stream_ends(&ann, node, provider.set_account("ann", &["staff"])).await;
    let before = ann.cookies.clone();
    let page = ann.get(&me, &[]).await;
    assert!(page.body.contains("viewer") && ann.cookies != before, "{page:?}");
    assert_eq!(page.header("cache-control"), "no-store");

    assert_stream_ends(&bob, node, put_client_secret(&fleet, "another")).await;
    assert_eq!(status_of(&bob).await, 401);
}
