//! Tests the OpenID Connect login in Chromium, over HTTPS and through HAProxy.

use std::{net::Ipv4Addr, process::Command};

use flotilla_chaos_tests::{peers, poll::eventually, process::SOON, spec};
use flotilla_test_tls::roots;
use serde_json::{Value, json};

use super::{
    HOST, LONG_LIFETIME, SHORT_LIFETIME, Site, issue_certificate, outlive_short_tokens, provider::Client,
    user_agent::UserAgent,
};
use crate::{balancers::support::Process, dashboard::browser::Browser};

const ORIGIN: &str = "https://wiki.example:8443";
/// JavaScript that the test runs in the browser: it sends 12 concurrent requests, and returns their distinct status
/// codes.
const FETCH_ALL: &str = "Promise.all(Array.from({ length: 12 }, (_, index) => fetch(`/data/${index}`)))
    .then((responses) => [...new Set(responses.map((response) => response.status))])";

#[tokio::test]
#[ignore = "long scenario"]
async fn a_browser_signs_in_with_a_large_token_while_its_node_is_killed() {
    let Some(haproxy) = peers::program("haproxy") else { return };
    let client = Client {
        post_logout_redirect_uris: vec![format!("{ORIGIN}/public/bye")],
        ..Client::new("browser", &format!("{ORIGIN}/oauth2/callback"))
    };
    let Some(mut site) = Site::start(&[client]).await else { return };
    let balancer = site.fleet.spare_address(1);
    let rules = format!("MAP {HOST} {balancer}, MAP * ~NOTFOUND, EXCLUDE {}", site.fleet.spare_address(0));
    let Some(mut browser) = Browser::start(&rules).await else { return };
    browser.call("Security.setIgnoreCertificateErrors", json!({ "ignore": true })).await;
    let (ca, pem) = issue_certificate(HOST);
    site.fleet.apply(&app(&site, &pem)).await.assert_exit(0);
    let config = site.fleet.file("haproxy.cfg", &haproxy_config(&site, balancer));
    let _haproxy = Process::start(Command::new(haproxy).args(["-db", "-f", &config]), site.fleet.directory());
    wait_for_balancer(balancer, &ca).await;

    browser.open(&format!("{ORIGIN}/public/home")).await;
    browser.wait_for_text("body", "wiki").await;
    assert_eq!(browser.evaluate(FETCH_ALL).await, json!([401]));
    assert_eq!(cookies(&mut browser).await, [] as [Value; 0]);

    let deep_link = format!("{ORIGIN}/fields?page=a%2Fb");
    browser.open(&deep_link).await;
    browser.click("#user").await;
    browser.type_text("max").await;
    site.fleet.node_mut(0).kill();
    wait_for_balancer(balancer, &ca).await;
    site.provider.set_token_lifetime(SHORT_LIFETIME).await;
    browser.click("#login").await;
    browser.wait_for_text("body", "x-user: max@example.com").await;
    site.provider.set_token_lifetime(LONG_LIFETIME).await;
    assert_eq!(browser.evaluate("location.href").await, deep_link);
    assert!(!browser.text("body").await.contains("flotilla-oidc"));
    let stored = cookies(&mut browser).await;
    assert!(stored.len() >= 4, "{stored:?}");
    for cookie in &stored {
        assert!(cookie["name"].as_str().unwrap().starts_with("__Host-"), "{cookie}");
        assert!(
            cookie["secure"] == true && cookie["httpOnly"] == true && cookie["sameSite"] == "Lax",
            "{cookie}"
        );
    }

    outlive_short_tokens().await;
    eventually("the browser stores the refreshed session", SOON, async || {
        assert_eq!(browser.evaluate(FETCH_ALL).await, json!([200]));
        (cookies(&mut browser).await != stored).then_some(()).ok_or("the cookies are unchanged")
    })
    .await;
    assert_eq!(browser.evaluate(FETCH_ALL).await, json!([200]));
    let counters = site.provider.counters().await;
    assert_eq!((counters.logins, counters.refreshes > 0, counters.rejected), (1, true, 0));

    browser.open(&format!("{ORIGIN}/oauth2/logout")).await;
    browser.click("#logout").await;
    browser.wait_until("the browser is back at the app", "location.pathname === '/public/bye'").await;
    assert_eq!(cookies(&mut browser).await, [] as [Value; 0]);
    assert_eq!(browser.evaluate(FETCH_ALL).await, json!([401]));
}

/// Returns the spec of an HTTPS test app that requires an OpenID Connect login. `pem` holds the app's TLS certificate
/// and private key.
fn app(site: &Site, pem: &str) -> String {
    let file = site.fleet.file("wiki.pem", pem);
    let listen = format!(
        r#"{{ port = 8443, protocol = "http", tls = {{ certificate = {{ cert = {file:?}, key = {file:?} }} }} }}"#
    );
    let tables = format!(
        r#"
        [app.access.oidc]
        {}
        logout_redirect = "/public/bye"
        require = {{ groups = ["staff"] }}
        headers = {{ x-user = "{{claim.email}}" }}
        [[app.route]]
        match = {{ path_prefix = "/public" }}
        access = {{ inherit = false }}
        [[app.route]]"#,
        site.client_settings("browser")
    );
    spec::app("wiki", &listen, &[site.target.address()], &tables)
}

/// Returns an HAProxy configuration that sends all connections to node 0 while it is up, and otherwise to the others.
fn haproxy_config(site: &Site, address: Ipv4Addr) -> String {
    let [first, second, third] = [0, 1, 2].map(|node| site.fleet.node(node).port(8443));
    format!(
        "listen wiki\n bind {address}:8443\n mode tcp\n timeout connect 2s\n timeout client 1m\n timeout server 1m\n \
         option allbackups\n default-server check inter 1s fall 1\n \
         server n1 {first}\n server n2 {second} backup\n server n3 {third} backup\n"
    )
}

async fn wait_for_balancer(address: Ipv4Addr, ca: &str) {
    let hosts = [(HOST.to_owned(), address.into())].into();
    let mut agent = UserAgent { hosts, roots: Some(roots(ca)), ..UserAgent::default() };
    eventually("HAProxy forwards", SOON, async || agent.send("GET", &format!("{ORIGIN}/"), &[], "").await)
        .await;
}

/// Returns the cookies that the test browser has stored for the origin of the app under test, sorted by name.
async fn cookies(browser: &mut Browser) -> Vec<Value> {
    let reply = browser.call("Network.getCookies", json!({ "urls": [ORIGIN] })).await;
    let mut cookies = reply["cookies"].as_array().unwrap().clone();
    cookies.sort_by_key(|cookie| cookie["name"].to_string());
    cookies
}
