//! Tests the dashboard pages that show the configuration, its changes, and the traffic history.

use flotilla_chaos_tests::{
    load::Load,
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use serde_json::json;

use super::{Browser, fetch, go_to, open_signed_in, save_screenshot, sign_in};
use crate::PROGRAM;

/// An HTML injection probe for dashboard tests: text that would add an element to the page if it were not escaped.
const MARKUP: &str = "<i id=markup>text</i>";

async fn run(fleet: &TestFleet, command: &str) -> String {
    fleet.cli(command.split(' ')).await.assert_exit(0).stdout
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_app_page_shows_the_configuration_and_the_changes_between_any_two_versions() {
    let Some(mut browser) = Browser::start("").await else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let (web, search) = (origin::Http::start("web"), origin::Http::start("search"));
    std::fs::create_dir(fleet.directory().join("www")).unwrap();
    fleet.file("www/a.txt", "a");
    let version = |attempts: u32, path: &str| {
        let more = format!(
            r#"description = "{MARKUP}"
hosts = ["shop.example"]
retry = {{ attempts = {attempts} }}
limits = {{ rate = {{ per_second = 200 }} }}
pool.search.targets = ["{}"]
route = [
  {{ name = "search", match = {{ path_prefix = "{path}" }}, split = {{ search = 3, default = 1 }} }},
  {{ match = {{ path = "/robots.txt" }}, respond = {{ status = 200, body = "line \"1\"\nline 2" }} }},
  {{ match = {{ path = "/.env" }}, respond = {{ status = 444, close = true }} }},
  {{ files = {{ upload = "www", fall_through = true }} }},
]"#,
            search.address()
        );
        spec::app("shop", "\"http:8080\"", &[web.address()], &more)
    };
    for (attempts, path) in [(3, "/find"), (4, "/find"), (4, "/search")] {
        fleet.apply(&version(attempts, path)).await.assert_exit(0);
    }
    browser.set_viewport(1280, 1100, "light").await;
    open_signed_in(&mut browser, &fleet, 0, "apps/shop/configuration").await;
    for (selector, text) in [
        ("#page", MARKUP),
        ("#listeners", "shop.example"),
        ("#routes", "path prefix /search"),
        ("#routes", "75 % to pool search"),
        ("#routes", "route-2"),
        ("#routes", "Close the connection"),
        ("#routes", "Serve files"),
        ("#routes [data-key='fallback default']", "any other request"),
        ("#pools", &search.address().to_string()),
        ("#policies [data-key=retry]", "attempts = 4"),
    ] {
        browser.wait_for_text(selector, text).await;
    }
    save_screenshot(&mut browser, "configuration").await;

    // The spec on the page is a valid file with the same content.
    go_to(&mut browser, "apps/shop/spec").await;
    browser.wait_for_text("#spec pre", "[[app]]").await;
    fleet.apply(&browser.text("#spec pre").await).await.assert_exit(0);
    assert_eq!(fetch(&mut browser, "/v1/apps/shop").await["app"]["version"], 3);

    let changes =
        "[...document.querySelectorAll('.diff del, .diff ins')].map((line) => line.textContent.trim())";
    let path_change = ["- match = { path_prefix = \"/find\" }", "+ match = { path_prefix = \"/search\" }"];
    go_to(&mut browser, "apps/shop/versions").await;
    browser.wait_for_count(".diff ins", 1).await;
    assert_eq!(browser.evaluate(changes).await, json!(path_change));
    let select = "{ const list = document.querySelector('#diff-from'); list.value = 1; list.dispatchEvent(new Event('change')); }";
    browser.evaluate(select).await;
    browser.wait_for_count(".diff ins", 2).await;
    assert_eq!(
        browser.evaluate(changes).await,
        json!(["- attempts = 3", "+ attempts = 4", path_change[0], path_change[1]])
    );
    assert_eq!(browser.evaluate("location.hash").await, "#/apps/shop/versions?from=1&to=3");
    save_screenshot(&mut browser, "versions").await;
    browser.click("[aria-label='Roll back to version 1']").await;
    browser.click("#confirm-yes").await;
    browser.wait_for_text("#history [data-key='4']", "serving").await;
    for (query, text) in
        [("from=1&to=4", "The specs are identical"), ("from=99&to=4", "Version 99 is not in the history")]
    {
        go_to(&mut browser, &format!("apps/shop/versions?{query}")).await;
        browser.wait_for_text("#changes", text).await;
    }

    go_to(&mut browser, &format!("apps?q={}", search.address())).await;
    browser.wait_for_count(".apps [data-key=shop]", 1).await;

    go_to(&mut browser, "apps/shop").await;
    browser.wait_for_count("#pools .cell[data-tone=good]", 2).await;
    browser.wait_for_text("#limits", "200 per 1 s").await;
    run(&fleet, "app pause shop --max 1m").await;
    browser.wait_for_text("#pause", "Paused").await;
    run(&fleet, "app resume shop").await;
    browser.wait_for_count("#pause", 0).await;
    fleet.cli(["app", "maintenance", "shop", "on", "--message", MARKUP]).await.assert_exit(0);
    browser.wait_for_text("#maintenance", MARKUP).await;
    browser.wait_for_text("#page-heading", "maintenance").await;
    fleet.cli(["ban", "add", "192.0.2.0/24", "--for", "1h", "--reason", MARKUP]).await.assert_exit(0);
    go_to(&mut browser, "bans").await;
    browser.wait_for_text("[data-key^='192.0.2.0/24']", MARKUP).await;

    for (page, text) in
        [("apps/none", "no app"), ("nodes/none", "no node"), ("constructor/%", "Page not found")]
    {
        go_to(&mut browser, page).await;
        browser.wait_for_text("#page", text).await;
    }
    go_to(&mut browser, "nodes").await;
    browser.click("[aria-label='Drain n1']").await;
    browser.wait_for_text("#confirm-text", "last node that can serve").await;
    browser.click("#confirm-yes").await;
    browser.wait_for_text("#notice", "last node that can serve").await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
#[ignore = "long scenario"]
async fn certificates_and_balancers_are_listed_with_their_errors() {
    let Some(mut browser) = Browser::start("").await else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = origin::Http::start("web");
    // Nothing listens on this address, so the ACME server and HAProxy both refuse connections.
    let closed = fleet.node(0).port(9);
    let app = |name: &str, tls: &str| {
        spec::app(
            name,
            "\"https:8443\"",
            &[web.address()],
            &format!("hosts = [\"{name}.example.com\"]\ntls = {{ {tls} = true }}"),
        )
    };
    fleet.apply(&(app("inner", "internal") + "\n[app.domains]")).await.assert_exit(0);
    run(&fleet, "domain add customer.example --app inner --wait").await;
    let acme = format!(
        "{}\n[acme]\ndirectory = \"https://{closed}/dir\"\nterms_agreed = true",
        app("public", "acme")
    );
    fleet.cli(["app", "apply", "--no-wait", "-f", &fleet.file("acme.toml", &acme)]).await.assert_exit(0);
    run(&fleet, &format!("balancer add haproxy edge --address {closed}")).await;

    browser.set_viewport(1280, 800, "light").await;
    open_signed_in(&mut browser, &fleet, 0, "certificates").await;
    browser.wait_for_text("[data-key='inner.example.com'] .status", "valid").await;
    browser.wait_for_text("[data-key='inner.example.com']", " days").await;
    browser.wait_for_text("[data-key='public.example.com'] .status", "error").await;
    browser.wait_for_text("[data-key='public.example.com']", "not issued").await;
    browser.wait_for_text("[data-key='public.example.com'] .message", &closed.to_string()).await;
    save_screenshot(&mut browser, "certificates").await;
    browser.click("#navigation a[href='#/domains']").await;
    browser.wait_for_text("[data-key='customer.example active']", "inner").await;
    save_screenshot(&mut browser, "domains").await;
    browser.click("#navigation a[href='#/balancers']").await;
    browser.wait_for_text("[data-key=edge] .status", "failing").await;
    browser.wait_for_text("[data-key=edge] .callout", &closed.to_string()).await;
    save_screenshot(&mut browser, "balancers").await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

async fn total_requests(browser: &mut Browser, query: &str) -> u64 {
    let history = fetch(browser, &format!("/v1/traffic/history?{query}")).await;
    let points = history["points"].as_array().unwrap_or_else(|| panic!("{query}: {history}"));
    points.iter().map(|point| point["requests"].as_u64().unwrap()).sum()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_traffic_history_predates_the_page_and_is_limited_to_the_team() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let Some(mut browser) =
        Browser::start(&format!("MAP fleet.example {}", fleet.node(0).admin_address().ip())).await
    else {
        return;
    };
    let web = origin::Http::start("web");
    run(&fleet, &format!("team add shop --port 8080 --target-net {}", web.address().ip())).await;
    for (name, port, requests) in [("shop", 8080, 40), ("bank", 8081, 100)] {
        fleet.apply(&spec::app(name, &format!("\"http:{port}\""), &[web.address()], "")).await.assert_exit(0);
        for (node, share) in [(0, 1), (1, 3)] {
            Load::http([fleet.node(node).port(port)], "/")
                .clients(1)
                .operations(requests * share / 4)
                .run()
                .await;
        }
    }
    run(&fleet, "team assign shop --app shop").await;

    browser.set_viewport(1280, 800, "light").await;
    open_signed_in(&mut browser, &fleet, 0, "").await;
    for (query, expected) in
        [("", 140), ("recent=true", 140), ("app=bank", 100), ("node=n2", 105), ("app=shop&node=n1", 10)]
    {
        eventually(&format!("the history `{query}` has {expected} requests"), SOON, async || {
            match total_requests(&mut browser, query).await {
                total if total == expected => Ok(()),
                total => Err(format!("{total} requests")),
            }
        })
        .await;
    }
    for (query, status) in [("app=none", 404), ("node=none", 404), ("app=Not_A_Name", 400)] {
        assert_eq!(fetch(&mut browser, &format!("/v1/traffic/history?{query}")).await, status, "{query}");
    }

    let token = run(&fleet, "cluster user add viv --role viewer --team shop").await;
    browser.open("http://fleet.example:7401/").await;
    sign_in(&mut browser, &token).await;
    browser.wait_for_count("#apps tbody tr", 1).await;
    assert_eq!(total_requests(&mut browser, "").await, 40);
    assert_eq!(total_requests(&mut browser, "node=n2").await, 30);
    assert_eq!(fetch(&mut browser, "/v1/traffic/history?app=bank").await, 404);
    // The time before the nodes started is a gap, and not a line at zero.
    browser.wait_for_text("[data-key=Requests] .plot", "/s").await;
    let steps = "['.gap', '.line'].map((name) => document.querySelector(`[data-key=Requests] ${name}`).getAttribute('d').match(/[ML]/g).length)";
    let [gaps, points]: [u64; 2] = serde_json::from_value(browser.evaluate(steps).await).unwrap();
    assert!(gaps > 50 && gaps + points == 60, "{gaps} gaps and {points} points");
    // A page that the team may not see shows the reason, and the connection stays up.
    go_to(&mut browser, "balancers").await;
    browser.wait_for_text("#page", "confined to a team").await;
    browser.wait_for_text("#cluster", "healthy").await;
    assert_eq!(browser.errors, Vec::<String>::new());
}
