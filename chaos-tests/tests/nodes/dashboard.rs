//! The dashboard in a real browser: one glance, clicks, a thousand apps, and nodes that die meanwhile.
//!
//! `PICTURES=DIR` keeps pictures of what the tests saw.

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

async fn picture(browser: &mut Browser, name: &str) {
    if let Some(directory) = env::var_os("PICTURES") {
        browser.picture(&PathBuf::from(directory).join(format!("{name}.png"))).await;
    }
}

fn address(fleet: &TestFleet, node: usize) -> String {
    format!("http://{}/", fleet.node(node).admin_address())
}

fn headline(text: &str) -> String {
    format!("document.querySelector('#headline').innerText === {text:?}")
}

#[tokio::test]
async fn one_glance_says_whether_to_get_up() {
    let Some(mut browser) = Browser::start("").await else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let web = origin::Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.exits(0);
    fleet.apply(&spec::app("lost", "\"http:8081\"", &["127.0.0.1:9"], "check = \"none\"")).await.exits(0);
    let load = Load::http(fleet.port(8080), "/").per_second(50).clients(4).start();
    let leader = fleet.leader().await;
    browser.look(1280, 1100, "light").await;
    browser.open(&address(&fleet, leader)).await;
    browser.until("it is calm", &headline("All is well")).await;
    browser
        .until("the curve moves", "document.querySelector('[data-app=web]').innerText.includes('/s')")
        .await;
    picture(&mut browser, "calm").await;

    // What a node sees of the targets is one click away, and the address leads there.
    browser.click("[data-app=web] button").await;
    browser
        .until(
            "each node reaches the target",
            "document.querySelectorAll('#app .cell[data-tone=good]').length === 3",
        )
        .await;
    browser
        .until("requests come", "document.querySelector('#app .feed li')?.innerText.includes('GET')")
        .await;
    picture(&mut browser, "app").await;
    assert!(browser.value("location.hash").await.as_str().unwrap().contains("web"));
    browser.press("Escape").await;
    browser.until("the app is closed", "!document.querySelector('#app').open").await;

    let follower = (leader + 1) % 3;
    let name = fleet.node(follower).name().to_owned();
    load.stop().await;
    fleet.node_mut(follower).kill();
    browser.until("it can wait", &headline("This can wait until morning")).await;
    assert!(browser.text("#reasons").await.contains(&format!("{name} does not answer")));
    picture(&mut browser, "morning").await;
    fleet.node_mut(follower).start().await;
    browser.until("it is calm again", &headline("All is well")).await;

    // The one that shows the page.
    fleet.node_mut(leader).kill();
    browser.until("it is said who is gone", &headline("This node does not answer")).await;
    fleet.node_mut(leader).start().await;
    browser.until("the page goes on by itself", &headline("All is well")).await;
    assert_eq!(browser.complaints, Vec::<String>::new());
}

#[tokio::test]
async fn a_target_that_is_gone_is_a_red_row() {
    let Some(mut browser) = Browser::start("").await else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let target = origin::Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[target.address()], "")).await.exits(0);
    browser.look(1280, 1100, "light").await;
    browser.open(&address(&fleet, 0)).await;
    browser
        .until(
            "there is no trouble",
            "document.querySelector('#reach-none').innerText.includes('every target')",
        )
        .await;
    browser.click("#reach-all").await;
    browser
        .until("all are shown", "document.querySelectorAll('#reach .cell[data-tone=good]').length === 3")
        .await;
    browser.click("#reach-all").await;
    drop(target);
    browser
        .until("it is gone for all", "document.querySelectorAll('#reach .cell[data-tone=bad]').length === 3")
        .await;
    picture(&mut browser, "reach").await;
    assert_eq!(browser.complaints, Vec::<String>::new());
}

#[tokio::test]
async fn each_change_asks_once() {
    let Some(mut browser) = Browser::start("").await else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let web = origin::Http::start("web");
    let slow = |version: u32| {
        let more = format!("labels = {{ version = \"{version}\" }}");
        spec::app("web", "\"http:8080\"", &[web.address()], &more)
            .replace("min_healthy = \"100ms\"", "min_healthy = \"60s\"")
            .replace("progress_deadline = \"20s\"", "progress_deadline = \"5m\"")
    };
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.exits(0);
    let file = fleet.file("slow.toml", &slow(2));
    fleet.cli(["app", "apply", "--no-wait", "-f", &file]).await.exits(0);
    browser.look(1280, 1100, "dark").await;
    browser.open(&address(&fleet, 0)).await;
    let of_web =
        |state: &str| format!("document.querySelector('[data-rollout=web]')?.innerText.includes({state:?})");
    browser.until("it is on its way", &of_web("progressing")).await;
    picture(&mut browser, "rollout").await;

    browser.click("[aria-label='Pause the rollout of web']").await;
    browser.until("it asks", "document.querySelector('#ask').open").await;
    picture(&mut browser, "question").await;
    // Whoever only presses Enter leaves it.
    browser.press("Enter").await;
    browser.until("nothing is asked any more", "!document.querySelector('#ask').open").await;
    let listed = fleet.cli(["rollout", "list", "-o", "json"]).await.exits(0);
    assert!(!listed.stdout.contains("paused"), "{listed}");
    browser.click("[aria-label='Pause the rollout of web']").await;
    browser.click("#ask-yes").await;
    browser.until("it is paused", &of_web("paused")).await;
    browser.click("[aria-label='Abort the rollout of web']").await;
    browser.click("#ask-yes").await;
    browser.until("it is over", "document.querySelector('#rollouts-part').hidden").await;

    browser.click("[aria-label='Drain n2']").await;
    browser.click("#ask-yes").await;
    browser
        .until("it drains", "document.querySelector('[data-node=n2]').innerText.includes('Undrain')")
        .await;
    browser.click("[aria-label='Undrain n2']").await;
    browser.click("#ask-yes").await;
    browser.until("it is back", "document.querySelector('[data-node=n2] [aria-label=\"Drain n2\"]')").await;
    assert_eq!(browser.complaints, Vec::<String>::new());
}

#[tokio::test]
async fn a_thousand_apps_are_found_by_a_key_and_a_word() {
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
    fleet.cli(["app", "apply", "--no-wait", "-f", &file]).await.exits(0);
    browser.look(390, 844, "light").await;
    browser.open(&address(&fleet, 0)).await;
    browser.until("all are counted", "document.querySelector('#apps-count').innerText === '1000'").await;
    assert_eq!(browser.value("document.querySelectorAll('#apps tr').length").await, 50);
    assert!(browser.text("#apps-more").await.contains("950"));
    picture(&mut browser, "phone").await;
    browser.press("/").await;
    browser.write("app-07").await;
    browser.until("they are found", "document.querySelectorAll('#apps tr').length === 50").await;
    browser.write("31").await;
    browser.until("one is found", "document.querySelectorAll('#apps tr').length === 1").await;
    // How long the page holds the browser up when everything is drawn anew.
    let drawn = "new Promise(done => { const at = performance.now(); \
                 document.querySelector('#apps-find').dispatchEvent(new Event('input')); \
                 requestAnimationFrame(() => setTimeout(() => done(performance.now() - at))); })";
    let took = browser.value(drawn).await.as_f64().unwrap();
    eprintln!("drawn in {took:.0} ms");
    assert_eq!(browser.complaints, Vec::<String>::new());
}

#[tokio::test]
async fn strangers_show_a_token_and_other_websites_get_nothing() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let node = fleet.node(0).admin_address();
    // Names of two websites, both bound to the address of the node.
    let hosts = format!("MAP fleet.example {0}, MAP evil.example {0}", node.ip());
    let Some(mut browser) = Browser::start(&hosts).await else { return };
    browser.look(1000, 700, "light").await;
    browser.open("http://fleet.example:7401/").await;
    browser.until("it asks who is there", "document.querySelector('#enter').offsetParent").await;
    picture(&mut browser, "enter").await;
    let token = fleet.cli(["cluster", "user", "add", "ann", "--role", "viewer"]).await.exits(0).stdout;
    browser.click("#token").await;
    browser.write(token.trim()).await;
    browser.press("Enter").await;
    browser.until("she sees the fleet", "document.querySelector('[data-node=n1]')").await;
    assert!(browser.text("#who").await.contains("ann"));
    // She may only look.
    assert_eq!(browser.value("document.querySelector('[data-node=n1] button').hidden").await, true);

    // What a page elsewhere can send without being asked first, on the machine of somebody who may do everything.
    let elsewhere = origin::Http::start("elsewhere");
    browser.open(&format!("http://{}/", elsewhere.address())).await;
    for kind in ["text/plain", "application/x-www-form-urlencoded"] {
        let body = json!({ "action": "cordon" }).to_string();
        let send = format!(
            "fetch('http://{node}/v1/nodes/n1', {{ method: 'POST', mode: 'no-cors', body: {body:?}, \
             headers: {{ 'content-type': '{kind}' }} }}).then(() => 'sent', () => 'failed')"
        );
        browser.value(&send).await;
    }
    let read = format!("fetch('http://{node}/v1/nodes').then(() => 'read', () => 'refused')");
    assert_eq!(browser.value(&read).await, "refused");
    let listed = fleet.cli(["node", "list", "-o", "json"]).await.exits(0);
    assert!(listed.stdout.contains("ready") && !listed.stdout.contains("cordoned"), "{listed}");
    fleet.node_mut(0).stop().await;
}

#[tokio::test]
async fn regions_stand_side_by_side_whether_they_are_well_silent_or_no_fleet_at_all() {
    let Some(mut browser) = Browser::start("").await else { return };
    let (ams, web, stranger) =
        (TestFleet::start(PROGRAM, 1).await, origin::Http::start("web"), origin::Http::start("other"));
    ams.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.exits(0);
    let token =
        ams.cli(["cluster", "user", "add", "fra", "--role", "viewer", "--ttl", "30d"]).await.exits(0).stdout;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let more = format!(
        "[regions]\nams = {{ url = {:?}, token_file = {:?} }}\nsin.url = \"http://{}\"\nsyd.url = \"http://{}\"",
        address(&ams, 0),
        ams.file("ams.token", &token),
        silent.local_addr().unwrap(),
        stranger.address(),
    );
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { more, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let says = |region: &str, text: &str| {
        format!("document.querySelector('[data-region={region}]')?.innerText.includes({text:?})")
    };
    browser.look(1280, 800, "light").await;
    browser.open(&address(&fleet, 0)).await;
    for (region, text) in
        [("test", "All is well"), ("ams", "carries 1 app"), ("sin", "no answer"), ("syd", "no dashboard")]
    {
        browser.until(text, &says(region, text)).await;
    }
    picture(&mut browser, "regions").await;
    drop(web);
    browser.until("the trouble of another region is named", &says("ams", "web serves nowhere")).await;
    ams.cli(["cluster", "user", "remove", "fra"]).await.exits(0);
    browser.until("the token is of no use any more", &says("ams", "Nothing is known")).await;
    assert_eq!(browser.complaints, Vec::<String>::new());
}
