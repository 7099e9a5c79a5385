//! Tests the dashboard in a real browser: the status headline, actions, a thousand apps, and node failures.
//!
//! `PICTURES=DIR` saves screenshots in that directory.

use std::{env, fmt::Write as _, path::PathBuf};

use flotilla_chaos_tests::{
    load::Load,
    origin,
    process::{NodeSettings, TestFleet},
    spec,
};
use serde_json::json;

mod browser;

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

fn headline_is(text: &str) -> String {
    format!("document.querySelector('#headline').innerText === {text:?}")
}

#[tokio::test]
async fn the_headline_shows_the_health_of_the_fleet() {
    let Some(mut browser) = Browser::start("").await else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let web = origin::Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    fleet
        .apply(&spec::app("lost", "\"http:8081\"", &["127.0.0.1:9"], "check = \"none\""))
        .await
        .assert_exit(0);
    let load = Load::http(fleet.port(8080), "/").per_second(50).clients(4).start();
    let leader = fleet.leader().await;
    browser.set_viewport(1280, 1100, "light").await;
    browser.open(&dashboard_url(&fleet, leader)).await;
    browser.wait_until("the fleet is healthy", &headline_is("Healthy")).await;
    browser
        .wait_until("the rate is shown", "document.querySelector('[data-app=web]').innerText.includes('/s')")
        .await;
    save_screenshot(&mut browser, "calm").await;

    // One click opens the app's details, with each node's view of the targets, and updates the URL.
    browser.click("[data-app=web] button").await;
    browser
        .wait_until(
            "each node reaches the target",
            "document.querySelectorAll('#app .cell[data-tone=good]').length === 3",
        )
        .await;
    browser
        .wait_until("requests appear", "document.querySelector('#app .feed li')?.innerText.includes('GET')")
        .await;
    save_screenshot(&mut browser, "app").await;
    assert!(browser.evaluate("location.hash").await.as_str().unwrap().contains("web"));
    browser.press("Escape").await;
    browser.wait_until("the app details are closed", "!document.querySelector('#app').open").await;

    let follower = (leader + 1) % 3;
    let name = fleet.node(follower).name().to_owned();
    load.stop().await;
    fleet.node_mut(follower).kill();
    browser.wait_until("the fleet is degraded", &headline_is("Degraded")).await;
    assert!(browser.text("#reasons").await.contains(&format!("{name} is unreachable")));
    save_screenshot(&mut browser, "morning").await;
    fleet.node_mut(follower).start().await;
    browser.wait_until("the fleet is healthy again", &headline_is("Healthy")).await;

    // Kill the node that serves the dashboard.
    fleet.node_mut(leader).kill();
    browser.wait_until("the lost connection is shown", &headline_is("Node unreachable")).await;
    fleet.node_mut(leader).start().await;
    browser.wait_until("the dashboard reconnects", &headline_is("Healthy")).await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
async fn an_unreachable_target_is_shown_as_a_red_row() {
    let Some(mut browser) = Browser::start("").await else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let target = origin::Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[target.address()], "")).await.assert_exit(0);
    browser.set_viewport(1280, 1100, "light").await;
    browser.open(&dashboard_url(&fleet, 0)).await;
    browser
        .wait_until(
            "all targets are reachable",
            "document.querySelector('#reach-none').innerText.includes('every target')",
        )
        .await;
    browser.click("#reach-all").await;
    browser
        .wait_until("all are shown", "document.querySelectorAll('#reach .cell[data-tone=good]').length === 3")
        .await;
    browser.click("#reach-all").await;
    drop(target);
    browser
        .wait_until(
            "all cells are red",
            "document.querySelectorAll('#reach .cell[data-tone=bad]').length === 3",
        )
        .await;
    save_screenshot(&mut browser, "reach").await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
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
    browser.open(&dashboard_url(&fleet, 0)).await;
    let rollout_is =
        |state: &str| format!("document.querySelector('[data-rollout=web]')?.innerText.includes({state:?})");
    browser.wait_until("the rollout is in progress", &rollout_is("progressing")).await;
    save_screenshot(&mut browser, "rollout").await;

    browser.click("[aria-label='Pause the rollout of web']").await;
    browser.wait_until("the confirmation dialog opens", "document.querySelector('#ask').open").await;
    save_screenshot(&mut browser, "question").await;
    // Pressing Enter cancels the action.
    browser.press("Enter").await;
    browser.wait_until("the confirmation dialog closes", "!document.querySelector('#ask').open").await;
    let listed = fleet.cli(["rollout", "list", "-o", "json"]).await.assert_exit(0);
    assert!(!listed.stdout.contains("paused"), "{listed}");
    browser.click("[aria-label='Pause the rollout of web']").await;
    browser.click("#ask-yes").await;
    browser.wait_until("the rollout is paused", &rollout_is("paused")).await;
    browser.click("[aria-label='Abort the rollout of web']").await;
    browser.click("#ask-yes").await;
    browser.wait_until("the rollout has ended", "document.querySelector('#rollouts-part').hidden").await;

    browser.click("[aria-label='Drain n2']").await;
    browser.click("#ask-yes").await;
    browser
        .wait_until(
            "n2 is draining",
            "document.querySelector('[data-node=n2]').innerText.includes('Undrain')",
        )
        .await;
    browser.click("[aria-label='Undrain n2']").await;
    browser.click("#ask-yes").await;
    browser
        .wait_until("n2 is ready", "document.querySelector('[data-node=n2] [aria-label=\"Drain n2\"]')")
        .await;
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
async fn a_thousand_apps_can_be_searched_with_the_keyboard() {
    const APPS: usize = 1_000;
    let Some(mut browser) = Browser::start("").await else { return };
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { log_level: "warn".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let file = (0..APPS).fold("version = 1\n".to_owned(), |mut file, number| {
        write!(file, "[[app]]\nname = \"app-{number:04}\"\nlisten = [0]\ntargets = [\"127.0.0.1:9\"]\ncheck = \"none\"\n")
            .unwrap();
        file
    });
    let file = fleet.file("many.toml", &file);
    fleet.cli(["app", "apply", "--no-wait", "-f", &file]).await.assert_exit(0);
    browser.set_viewport(390, 844, "light").await;
    browser.open(&dashboard_url(&fleet, 0)).await;
    browser.wait_until("all are counted", "document.querySelector('#apps-count').innerText === '1000'").await;
    assert_eq!(browser.evaluate("document.querySelectorAll('#apps tr').length").await, 50);
    assert!(browser.text("#apps-more").await.contains("950"));
    save_screenshot(&mut browser, "phone").await;
    browser.press("/").await;
    browser.type_text("app-07").await;
    browser.wait_until("the list is filtered", "document.querySelectorAll('#apps tr').length === 50").await;
    browser.type_text("31").await;
    browser.wait_until("one app matches", "document.querySelectorAll('#apps tr').length === 1").await;
    // Measure how long a full re-render blocks the browser.
    let render_script = "new Promise(done => { const at = performance.now(); \
                 document.querySelector('#apps-find').dispatchEvent(new Event('input')); \
                 requestAnimationFrame(() => setTimeout(() => done(performance.now() - at))); })";
    let took = browser.evaluate(render_script).await.as_f64().unwrap();
    eprintln!("rendered in {took:.0} ms");
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test]
async fn unauthenticated_users_need_a_token_and_cross_origin_requests_are_refused() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let node = fleet.node(0).admin_address();
    // Two host names that both resolve to the node's address.
    let hosts = format!("MAP fleet.example {0}, MAP evil.example {0}", node.ip());
    let Some(mut browser) = Browser::start(&hosts).await else { return };
    browser.set_viewport(1000, 700, "light").await;
    browser.open("http://fleet.example:7401/").await;
    browser.wait_until("the login form is shown", "document.querySelector('#enter').offsetParent").await;
    save_screenshot(&mut browser, "enter").await;
    let token = fleet.cli(["cluster", "user", "add", "ann", "--role", "viewer"]).await.assert_exit(0).stdout;
    browser.click("#token").await;
    browser.type_text(token.trim()).await;
    browser.press("Enter").await;
    browser.wait_until("the fleet is shown", "document.querySelector('[data-node=n1]')").await;
    assert!(browser.text("#who").await.contains("ann"));
    // A viewer has no action buttons.
    assert_eq!(browser.evaluate("document.querySelector('[data-node=n1] button').hidden").await, true);

    // Cross-origin requests that need no CORS preflight, sent from a machine that has admin access.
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
    browser.open(&dashboard_url(&fleet, 0)).await;
    for (region, text) in [
        ("test", "Healthy"),
        ("ams", "serves 1 app"),
        ("sin", "no response"),
        ("syd", "not a Flotilla dashboard"),
    ] {
        browser.wait_until(text, &region_contains(region, text)).await;
    }
    save_screenshot(&mut browser, "regions").await;
    drop(web);
    browser
        .wait_until(
            "the other region's problem is shown",
            &region_contains("ams", "web is down on all nodes"),
        )
        .await;
    ams.cli(["cluster", "user", "remove", "fra"]).await.assert_exit(0);
    browser.wait_until("the token is revoked", &region_contains("ams", "Status unknown")).await;
    assert_eq!(browser.errors, Vec::<String>::new());
}
