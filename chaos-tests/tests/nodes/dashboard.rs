//! Tests the dashboard in a real browser: health, actions, a thousand apps, signing in, and regions.
//!
//! `PICTURES=DIR` saves screenshots in that directory.

use std::{env, fmt::Write as _, path::PathBuf};

use flotilla_chaos_tests::{
    load::Load,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use serde_json::{Value, json};

pub(crate) mod browser;
mod pages;
mod sso;

use browser::Browser;

use crate::PROGRAM;

async fn save_screenshot(browser: &mut Browser, name: &str) {
    if let Some(directory) = env::var_os("PICTURES") {
        browser.screenshot(&PathBuf::from(directory).join(format!("{name}.png"))).await;
    }
}

fn dashboard_url(fleet: &TestFleet, node: usize) -> String {
    format!("http://{}/", fleet.node(node).admin_address())
}

/// Opens a page of the dashboard as the admin, with the link that `flotilla dashboard` prints.
async fn open_signed_in(browser: &mut Browser, fleet: &TestFleet, node: usize, page: &str) -> String {
    let printed = fleet.cli_at(node, ["dashboard", "-o", "json"]).await.assert_exit(0).json();
    let link = printed["url"].as_str().unwrap();
    browser.open(link).await;
    browser.wait_for_text("#user", "admin").await;
    assert_eq!(browser.evaluate("location.href").await, dashboard_url(fleet, node));
    go_to(browser, page).await;
    link.to_owned()
}

/// Navigates the already loaded dashboard to another page, as a click on a link does.
async fn go_to(browser: &mut Browser, page: &str) {
    browser.evaluate(&format!("location.hash = {:?}", format!("#/{page}"))).await;
}

async fn sign_in(browser: &mut Browser, token: &str) {
    browser.click("#token").await;
    browser.type_text(token.trim()).await;
    browser.press("Enter").await;
}

/// Sends a GET request to the HTTP API from the dashboard in the browser, with the dashboard's token. Returns the JSON
/// body, or the HTTP status of an error.
async fn fetch(browser: &mut Browser, path: &str) -> Value {
    let script = format!(
        "import('/dashboard/api.js').then((api) => api.request('GET', {path:?})).catch((error) => error.status)"
    );
    browser.evaluate(&script).await
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_is_down_is_reported_once_and_a_lost_connection_is_shown_as_unknown() {
    let Some(mut browser) = Browser::start("").await else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let web = origin::Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    let load = Load::http(fleet.port(8080), "/").per_second(50).clients(4).start();
    let leader = fleet.leader().await;
    browser.set_viewport(1280, 1100, "light").await;
    open_signed_in(&mut browser, &fleet, leader, "").await;
    browser.wait_for_text("#headline", "Healthy").await;
    browser.wait_for_text("#apps [data-key=web]", "/s").await;
    save_screenshot(&mut browser, "healthy").await;

    browser.click("#apps [data-key=web] a").await;
    browser.wait_for_count("#pools .cell[data-tone=good]", 3).await;
    save_screenshot(&mut browser, "app").await;
    browser.click("a[href='#/apps/web/requests']").await;
    browser.wait_for_text("#requests .feed li", "200 GET").await;
    load.stop().await;

    let follower = (leader + 1) % 3;
    let name = fleet.node(follower).name().to_owned();
    fleet.node_mut(follower).kill();
    go_to(&mut browser, "").await;
    browser.wait_for_text("#headline", "Degraded").await;
    browser.wait_for_text(&format!("[data-node={name}] .status"), "down").await;
    browser.wait_for_text("#apps [data-key=web]", "1 unknown").await;
    browser.wait_for_text("#traffic", &format!("without the traffic of {name}")).await;
    assert_eq!(browser.text("#apps [data-key=web] .status").await, "healthy");
    let health = fetch(&mut browser, "/v1/health").await;
    let problems = health["problems"].as_array().unwrap();
    browser.wait_for_count("#banner li", problems.len()).await;
    browser.wait_for_text("#banner li", problems[0]["message"].as_str().unwrap()).await;
    save_screenshot(&mut browser, "node-down").await;
    browser.click(&format!("#banner a[href='#/nodes/{name}']")).await;
    browser.wait_for_text("#page-heading", "down").await;
    browser.wait_for_text("#apps [data-key=web]", "unknown").await;
    go_to(&mut browser, "apps/web").await;
    browser.wait_for_count("#pools .cell[data-tone=neutral]", 1).await;
    fleet.node_mut(follower).start().await;
    browser.wait_for_text("#cluster", "healthy").await;

    // The node that serves the page stops responding, without closing the connection.
    fleet.node(leader).pause();
    browser.wait_for_text("#headline", "Status unknown").await;
    browser.wait_for_count(".status[data-tone=good], .cell[data-tone=good]", 0).await;
    save_screenshot(&mut browser, "disconnected").await;
    fleet.node(leader).resume();
    browser.wait_for_text("#cluster", "healthy").await;
    browser.wait_for_count("#pools .cell[data-tone=good]", 3).await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
async fn an_app_whose_only_target_refuses_connections_is_critical() {
    let Some(mut browser) = Browser::start("").await else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let target = origin::Http::start("web");
    let address = target.address();
    fleet.apply(&spec::app("web", "\"http:8080\"", &[address], "")).await.assert_exit(0);
    browser.set_viewport(1280, 1100, "light").await;
    open_signed_in(&mut browser, &fleet, 0, "nodes").await;
    browser.wait_for_text("#target-health", "No node reports a failing target").await;
    browser.click("#target-health [data-key=all]").await;
    browser.wait_for_count("#target-health .cell[data-tone=good]", 3).await;
    browser.click("#target-health [data-key=failing]").await;
    // A hidden tab ends its stream, which the browser then lists as a loaded resource, and still updates its title.
    let set_hidden = |is_hidden: bool| {
        format!(
            "performance.clearResourceTimings();
            Object.defineProperty(document, 'hidden', {{ value: {is_hidden}, configurable: true }});
            document.dispatchEvent(new Event('visibilitychange'))"
        )
    };
    browser.evaluate(&set_hidden(true)).await;
    let has_ended = "performance.getEntriesByType('resource').some(({ name }) => name.includes('/v1/watch'))";
    browser.wait_until("the stream has ended", has_ended).await;
    drop(target);
    browser.wait_until("the title has the health", "document.title.startsWith('Critical')").await;
    browser.evaluate(&set_hidden(false)).await;
    browser.wait_for_count("#target-health .cell[data-tone=bad]", 3).await;
    go_to(&mut browser, "").await;
    browser.wait_for_text("#headline", "Critical").await;
    browser.wait_for_text("#banner li", &address.to_string()).await;
    browser.wait_for_text("#apps [data-key=web] .status", "down").await;
    save_screenshot(&mut browser, "target-down").await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
#[ignore = "long scenario"]
async fn each_action_needs_one_confirmation() {
    let Some(mut browser) = Browser::start("").await else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let web = origin::Http::start("web");
    let slow = |version: u32| {
        let more = format!("labels = {{ version = \"{version}\" }}");
        spec::app("web", "\"http:8080\"", &[web.address()], &more)
            .replace("min_healthy = \"100ms\"", "min_healthy = \"60s\"")
            .replace("progress_deadline = \"20s\"", "progress_deadline = \"5m\"")
    };
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    let file = fleet.file("slow.toml", &slow(2));
    fleet.cli(["app", "apply", "--no-wait", "-f", &file]).await.assert_exit(0);
    browser.set_viewport(1280, 1100, "dark").await;
    open_signed_in(&mut browser, &fleet, 0, "").await;
    let rollout_is =
        |state: &str| format!("document.querySelector('[data-rollout=web]')?.innerText.includes({state:?})");
    browser.wait_until("the rollout is in progress", &rollout_is("progressing")).await;
    for label in ["version 1 → 2", "Prepare", "Shift traffic", "Monitor", "Done", "bake"] {
        browser.wait_for_text("[data-rollout=web]", label).await;
    }
    save_screenshot(&mut browser, "rollout").await;

    browser.click("[aria-label='Pause the rollout of web']").await;
    browser.wait_until("the confirmation dialog opens", "document.querySelector('#confirm').open").await;
    save_screenshot(&mut browser, "confirm").await;
    // Pressing Enter cancels the action.
    browser.press("Enter").await;
    browser.wait_until("the confirmation dialog closes", "!document.querySelector('#confirm').open").await;
    let listed = fleet.cli(["rollout", "list", "-o", "json"]).await.assert_exit(0);
    assert!(!listed.stdout.contains("paused"), "{listed}");
    browser.click("[aria-label='Pause the rollout of web']").await;
    browser.click("#confirm-yes").await;
    browser.wait_until("the rollout is paused", &rollout_is("paused")).await;
    browser.click("[aria-label='Abort the rollout of web']").await;
    browser.click("#confirm-yes").await;
    browser.wait_until("the rollout has ended", "!document.querySelector('#rollouts')").await;
    browser.wait_for_text("#events", "rolled back to version 1").await;
    assert!(!browser.text("#page").await.contains("generation"));

    // A canary that waits for its promotion shows the targets of both versions on all nodes.
    let next = origin::Http::start("next");
    let canary = spec::app("web", "\"http:8080\"", &[next.address()], "")
        + "strategy = \"canary\"\nsteps = [50, 100]\nauto_promote = false\n";
    fleet.cli(["app", "apply", "--no-wait", "-f", &fleet.file("canary.toml", &canary)]).await.assert_exit(0);
    go_to(&mut browser, "apps/web").await;
    browser.wait_for_text("[data-rollout=web] .status", "awaiting promotion").await;
    browser.wait_for_text("[data-rollout=web]", "50 % → manual promotion → 100 %").await;
    browser.wait_for_text("[data-rollout=web] code", "flotilla rollout promote web").await;
    for (target, version) in [(web.address(), 1), (next.address(), 3)] {
        let row = format!("#pools [data-key$='{target} {version}']");
        browser.wait_for_text(&row, &format!("version {version}")).await;
        browser.wait_for_count(&format!("{row} .cell[data-tone=good]"), 3).await;
    }
    save_screenshot(&mut browser, "canary").await;
    go_to(&mut browser, "apps/web/configuration?version=1").await;
    browser.wait_for_text("#shown-version", "has not moved to version 3").await;
    browser.wait_for_text("#pools", &web.address().to_string()).await;
    // A confirmation applies only to the version that it names.
    go_to(&mut browser, "apps/web").await;
    browser.wait_for_text("[data-rollout=web] .status", "awaiting promotion").await;
    browser.click("[aria-label='Promote the rollout of web']").await;
    let newer = fleet.file("canary.toml", &canary.replace("[50, 100]", "[40, 100]"));
    fleet.cli(["app", "apply", "--no-wait", "-f", &newer]).await.assert_exit(0);
    browser.click("#confirm-yes").await;
    browser.wait_for_text("#notice", "version").await;
    fleet.cli(["rollout", "promote", "web", "--full"]).await.assert_exit(0);
    go_to(&mut browser, "").await;
    browser
        .wait_until(
            "the rollout has ended",
            "document.querySelector('#nodes') && !document.querySelector('#rollouts')",
        )
        .await;

    browser.click("[aria-label='Drain n2']").await;
    browser.wait_for_text("#confirm-text", "n2 will finish").await;
    assert!(!browser.text("#confirm-text").await.contains("last node"));
    browser.click("#confirm-yes").await;
    browser
        .wait_until(
            "n2 is draining",
            "document.querySelector('[data-node=n2]').innerText.includes('Undrain')",
        )
        .await;
    browser.click("[aria-label='Undrain n2']").await;
    browser.click("#confirm-yes").await;
    browser
        .wait_until("n2 is ready", "document.querySelector('[data-node=n2] [aria-label=\"Drain n2\"]')")
        .await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_thousand_apps_can_be_searched_with_the_keyboard() {
    const APPS: usize = 1_000;
    let Some(mut browser) = Browser::start("").await else { return };
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { log_level: "warn".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let file = (0..APPS).fold("version = 1\n".to_owned(), |mut file, number| {
        let hosts = format!("hosts = [\"site-{number}.example\"]");
        writeln!(file, "[[app]]\nname = \"app-{number:04}\"\nlisten = [\"http:8080\"]\n{hosts}").unwrap();
        writeln!(file, "targets = [\"127.0.0.1:9\"]\ncheck = \"none\"").unwrap();
        file
    });
    let file = fleet.file("many.toml", &file);
    fleet.cli(["app", "apply", "--no-wait", "--timeout", "3m", "-f", &file]).await.assert_exit(0);
    browser.set_viewport(390, 844, "light").await;
    open_signed_in(&mut browser, &fleet, 0, "").await;
    browser.wait_for_text("#apps", "All 1000 apps").await;
    browser.press("/").await;
    browser.wait_until("the search box has the focus", "document.activeElement.id === 'search'").await;
    browser.wait_for_count(".apps tbody tr", 50).await;
    browser.wait_for_text(".more", "50 of 1000").await;
    save_screenshot(&mut browser, "phone").await;
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth").await, 390);
    browser.type_text("SITE-73").await;
    browser.wait_for_count(".apps tbody tr", 11).await;
    browser.type_text("1.").await;
    browser.wait_for_count(".apps tbody tr", 1).await;
    browser.wait_for_text("[data-key=app-0731]", "site-731.example").await;
    // The search is part of the URL, so it is restored on the way back.
    browser.click("[data-key=app-0731] a").await;
    browser.wait_for_text("#page-heading", "app-0731").await;
    browser.evaluate("history.back()").await;
    browser.wait_for_text("#page-heading", "1 of 1000").await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_deep_link_survives_signing_in_and_cross_origin_requests_are_refused() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let node = fleet.node(0).admin_address();
    // Two host names that both resolve to the node's address.
    let hosts = format!("MAP fleet.example {0}, MAP evil.example {0}", node.ip());
    let Some(mut browser) = Browser::start(&hosts).await else { return };
    browser.set_viewport(1000, 700, "light").await;
    let web = origin::Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    browser.open("http://fleet.example:7401/#app=web").await;
    browser.wait_for_text("#sign-in-reason", "A token is required").await;
    save_screenshot(&mut browser, "sign-in").await;
    let token = fleet.cli(["cluster", "user", "add", "ann", "--role", "viewer"]).await.assert_exit(0).stdout;
    sign_in(&mut browser, "flotilla-wrong").await;
    let is_rejected =
        "document.querySelector('#sign-in-reason')?.innerText.match(/^(?!A token is required)./)";
    browser.wait_until("the token is rejected", is_rejected).await;
    sign_in(&mut browser, &token).await;
    browser.wait_for_text("#page-heading", "web").await;
    browser.wait_for_text("#user", "ann").await;
    // A viewer has no action buttons.
    go_to(&mut browser, "").await;
    browser.wait_for_text("[data-node=n1]", "healthy").await;
    browser.wait_for_count("[data-node=n1] button", 0).await;

    // The page also works under a path prefix, behind an app that rejects all other paths.
    let routes = r#"route = [
  { match = { path_prefix = "/flotilla" }, rewrite = { strip_prefix = "/flotilla" } },
  { respond = { status = 404 } },
]"#;
    fleet.apply(&spec::app("fleet", "\"http:8081\"", &[node], routes)).await.assert_exit(0);
    browser.open("http://fleet.example:8081/flotilla/").await;
    browser.wait_for_text("#sign-in-reason", "A token is required").await;
    sign_in(&mut browser, &token).await;
    browser.wait_for_text("[data-node=n1]", "healthy").await;
    fleet.cli(["cluster", "user", "remove", "ann"]).await.assert_exit(0);
    browser.wait_until("the form is shown again", "document.querySelector('#sign-in').offsetParent").await;
    assert_eq!(browser.text("#page").await, "");

    // A session outlasts a restart of its node, and its link works only once.
    let link = open_signed_in(&mut browser, &fleet, 0, "").await;
    fleet.node_mut(0).stop().await;
    fleet.node_mut(0).start().await;
    eventually("the session is valid", SOON, async || {
        let me = fetch(&mut browser, "/v1/me").await;
        if me["role"] == "admin" { Ok(()) } else { Err(me) }
    })
    .await;
    browser.open("about:blank").await;
    browser.open(&link).await;
    browser.wait_for_text("#sign-in-reason", "was already used").await;

    // Cross-origin requests that need no CORS preflight.
    let other_origin = origin::Http::start("elsewhere");
    browser.open(&format!("http://{}/", other_origin.address())).await;
    for kind in ["text/plain", "application/x-www-form-urlencoded"] {
        let body = json!({ "action": "cordon" }).to_string();
        let send = format!(
            "fetch('http://{node}/v1/nodes/n1', {{ method: 'POST', mode: 'no-cors', body: {body:?}, \
             headers: {{ 'content-type': '{kind}' }} }}).then(() => 'sent', () => 'failed')"
        );
        browser.evaluate(&send).await;
    }
    let read = format!("fetch('http://{node}/v1/nodes').then(() => 'read', () => 'refused')");
    assert_eq!(browser.evaluate(&read).await, "refused");
    let listed = fleet.cli(["node", "list", "-o", "json"]).await.assert_exit(0);
    assert!(listed.stdout.contains("ready") && !listed.stdout.contains("cordoned"), "{listed}");
    fleet.node_mut(0).stop().await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn regions_are_listed_whether_they_are_healthy_unresponsive_or_not_a_fleet() {
    let Some(mut browser) = Browser::start("").await else { return };
    let (ams, web, other_service) =
        (TestFleet::start(PROGRAM, 1).await, origin::Http::start("web"), origin::Http::start("other"));
    ams.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    let token = ams
        .cli(["cluster", "user", "add", "fra", "--role", "viewer", "--ttl", "30d"])
        .await
        .assert_exit(0)
        .stdout;
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let extra_config = format!(
        "[regions]\nams = {{ url = {:?}, token_file = {:?} }}\nsin.url = \"http://{}\"\nsyd.url = \"http://{}\"",
        dashboard_url(&ams, 0),
        ams.file("ams.token", &token),
        unresponsive.local_addr().unwrap(),
        other_service.address(),
    );
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let region_contains = |region: &str, text: &str| {
        format!("document.querySelector('[data-region={region}]')?.innerText.includes({text:?})")
    };
    browser.set_viewport(1280, 800, "light").await;
    open_signed_in(&mut browser, &fleet, 0, "").await;
    for (region, text) in
        [("test", "healthy"), ("ams", "1 app"), ("sin", "no response"), ("syd", "not a Flotilla dashboard")]
    {
        browser.wait_until(text, &region_contains(region, text)).await;
    }
    save_screenshot(&mut browser, "regions").await;
    drop(web);
    browser.wait_until("the other region's problem is shown", &region_contains("ams", "critical")).await;
    ams.cli(["cluster", "user", "remove", "fra"]).await.assert_exit(0);
    browser.wait_until("the token is revoked", &region_contains("ams", "unknown")).await;
    assert_eq!(browser.errors, Vec::<String>::new());
}
