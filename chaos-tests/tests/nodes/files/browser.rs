//! Tests in Chromium that a Vite build loads during rollouts, through a balancer that sends each request to another node.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use flotilla_chaos_tests::{
    client, peers,
    poll::eventually,
    process::{Output, SOON, TestFleet},
};
use futures_util::FutureExt as _;
use serde_json::json;

use crate::{PROGRAM, balancers::support::Process, dashboard::browser::Browser};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/vite");
/// Returns the version of the page's script and of its style sheet, and that of a chunk which it loads only now.
const VERSIONS: &str = "window.loadCart?.().then((cart) =>
    [window.version, JSON.parse(getComputedStyle(document.body, '::after').content), cart]) ?? null";

struct Shop {
    fleet: TestFleet,
    browser: Browser,
    url: String,
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_browser_gets_every_asset_during_rolling_and_canary_rollouts_and_rollbacks() {
    let (Some(haproxy), Some((node, vite))) = (peers::program("haproxy"), peers::node_with("vite")) else {
        return;
    };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let balancer = fleet.spare_address(0);
    let Some(mut browser) = Browser::start(&format!("MAP shop.example {balancer}, MAP * ~NOTFOUND")).await
    else {
        return;
    };
    browser.call("Network.enable", json!({})).await;
    browser.call("Network.setCacheDisabled", json!({ "cacheDisabled": true })).await;
    for version in ["one", "two", "three", "four"] {
        build(&node, &vite, &fleet.directory().join(version), version);
    }
    let rolling = "{ max_parallel = 1, min_healthy = '2s' }";
    let canary = "{ strategy = 'canary', auto_promote = false, min_healthy = '1s' }";
    let spec = |version: &str, rollout: &str| {
        let route = format!(
            "{{ files = {{ upload = '{version}/dist', spa = '/index.html', hashed = '/assets/' }} }}"
        );
        let app =
            format!("[[app]]\nname = 'shop'\nlisten = ['http:8080']\nroute = [{route}]\nrollout = {rollout}");
        format!("app apply -f {}", fleet.file(&format!("{version}.toml"), &app))
    };
    let [one, two, three, four] = [("one", rolling), ("two", rolling), ("three", canary), ("four", canary)]
        .map(|(version, rollout)| spec(version, rollout));
    fleet.cli(one.split(' ')).await.assert_exit(0);
    let servers =
        String::from_iter(fleet.port(8080).iter().map(|node| format!(" server {} {node}\n", node.ip())));
    let config = format!(
        "listen shop\n bind {balancer}:8080\n mode http\n balance roundrobin\n timeout connect 9s\n timeout client 1m\n \
         timeout server 1m\n{servers}"
    );
    let config = fleet.file("haproxy.cfg", &config);
    let _haproxy = Process::start(Command::new(haproxy).args(["-db", "-f", &config]), fleet.directory());
    eventually("HAProxy forwards", SOON, async || client::get((balancer, 8080).into(), "/").await).await;
    let mut shop = Shop { fleet, browser, url: "http://shop.example:8080/products/7".to_owned() };

    // A tab stays open, and loads its chunk after the rollout.
    shop.open().await;
    shop.fleet.cli(two.split(' ')).await.assert_exit(0);
    assert_eq!(shop.version().await, "one");
    shop.reload_during("app rollback shop", &["one"]).await;
    shop.reload_during(&two, &["two"]).await;

    shop.reload_during(&format!("{three} --no-wait"), &["two", "three"]).await;
    shop.fleet.cli(["rollout", "promote", "shop"]).await.assert_exit(0);
    shop.reload_during("rollout status shop --watch", &["three"]).await;

    shop.reload_during(&format!("{four} --no-wait"), &["three", "four"]).await;
    eventually("a tab has the canary", SOON, async || {
        // Without the chunk, a load takes as many requests as there are nodes.
        client::get((balancer, 8080).into(), "/").await?;
        if shop.open().await == "four" { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    shop.fleet.cli(["rollout", "abort", "shop"]).await.assert_exit(0);
    shop.reload_during("rollout status shop", &["three"]).await;
    assert_eq!(shop.browser.errors, [] as [String; 0]);
}

impl Shop {
    /// Loads the page, and returns its version.
    async fn open(&mut self) -> String {
        self.browser.evaluate("delete window.version").await;
        self.browser.open(&self.url).await;
        self.browser
            .wait_until("the script has run", "window.version && document.readyState === 'complete'")
            .await;
        self.browser.evaluate("window.version").await.as_str().unwrap().to_owned()
    }

    async fn version(&mut self) -> String {
        let versions = self.browser.evaluate(VERSIONS).await;
        let first = versions[0].as_str().unwrap_or_else(|| panic!("{versions}: {:?}", self.browser.errors));
        assert_eq!(versions, json!([first, first, first]));
        first.to_owned()
    }

    /// Reloads until the command has ended, and the nodes serve exactly the `expected` versions.
    async fn reload_during(&mut self, command: &str, expected: &[&str]) {
        let cli = self.fleet.cli_with_program(PROGRAM.as_ref(), &[0, 1, 2]);
        let (mut running, mut output) = (Box::pin(cli.run(command.split(' '))), None::<Output>);
        let expected = BTreeSet::from_iter(expected.iter().map(ToString::to_string));
        eventually(&format!("`{command}` ends with {expected:?}"), 3 * SOON, async || {
            let (has_ended, mut seen) = (output.is_some(), BTreeSet::new());
            // A load takes four requests, so three loads get their pages from all nodes.
            for _ in 0..3 {
                output = output.take().or_else(|| running.as_mut().now_or_never());
                self.open().await;
                seen.insert(self.version().await);
            }
            if has_ended && seen == expected { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
    }
}

fn build(node: &Path, vite: &Path, directory: &Path, version: &str) {
    fs::create_dir(directory).unwrap();
    for file in fs::read_dir(SOURCE).unwrap().map(Result::unwrap) {
        let text = fs::read_to_string(file.path()).unwrap().replace("VERSION", version);
        fs::write(directory.join(file.file_name()), text).unwrap();
    }
    let output = Command::new(node)
        .arg(vite.join("bin/vite.js"))
        .arg("build")
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
