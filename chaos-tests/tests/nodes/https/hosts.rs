//! Tests that hosts and apps get their certificates independently of each other, and that the fleet reports which
//! certificate each uses.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use flotilla_test_tls::Cert;

use super::{
    acme_server::AcmeServer,
    internal_ca::export_root_ca,
    orders::{ISSUANCE_TIMEOUT, app, serial, wait_for_https_on_all_nodes},
};
use crate::PROGRAM;

async fn metrics(fleet: &TestFleet) -> String {
    get(fleet.node(0).admin_address(), "/metrics").await.unwrap().1
}

async fn import(fleet: &TestFleet, name: &str, host: &str) -> flotilla_chaos_tests::process::Output {
    let pem = Cert::self_signed(&[host]).pem_with_key();
    fleet.cli(["cert", "import", name, "--cert", &fleet.file("both.pem", &pem)]).await
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_failing_host_and_the_certificates_of_other_apps_do_not_block_a_host() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let command = fleet.file("dns", "#!/bin/sh\necho 'no such zone' >&2\nexit 1\n");
    fs::set_permissions(&command, fs::Permissions::from_mode(0o755)).unwrap();
    fleet
        .add(NodeSettings {
            extra_config: format!("[certificates]\ndns_command = {command:?}"),
            ..NodeSettings::default()
        })
        .await;
    fleet.init(0).await;
    let Some(acme) = AcmeServer::start(&fleet, 0).await else { return };
    acme.install_ca(&fleet).await;
    let origin = origin::Http::start("in");
    let target = origin.address().to_string();
    let internal = "hosts = [\"*.example\", \"shop.example\"]\ntls = { internal = true }\ncheck = \"none\"";
    fleet.apply(&spec::app("previews", "\"https:9444\"", &[&target], internal)).await.assert_exit(0);

    // First the ACME directory URL is wrong. Then the dns-01 hook fails, which leaves the wildcard without a usable
    // challenge type.
    let web = app("web", "\"https:9443\"", "\"shop.example\", \"*.dead.example\"", &target);
    let settings = acme.settings("challenges = [\"dns-01\", \"http-01\"]");
    let wrong = fleet.file("wrong.toml", &(settings.replace("/dir\"", "/nothing\"") + &web));
    fleet.cli(["app", "apply", "--no-wait", "-f", &wrong]).await.assert_exit(0);
    eventually("the error names the URL and the status", SOON, async || {
        let listed = fleet.cli(["cert", "list"]).await.stdout;
        listed.contains(":14000/nothing returned 404").then_some(()).ok_or(listed)
    })
    .await;
    fleet
        .cli(["app", "apply", "--no-wait", "-f", &fleet.file("web.toml", &(settings.clone() + &web))])
        .await
        .assert_exit(0);
    wait_for_https_on_all_nodes(&fleet, 9443, "shop.example", &acme.root(), ISSUANCE_TIMEOUT).await;
    wait_for_https_on_all_nodes(&fleet, 9444, "shop.example", &export_root_ca(&fleet).await, SOON).await;
    let described = fleet.cli(["app", "describe", "web", "-o", "json"]).await.assert_exit(0).json();
    let [dead, shop] = [0, 1].map(|at| &described["certificates"][at]);
    assert!(dead["problem"] == true && dead["reason"].to_string().contains("no such zone"), "{dead}");
    assert!(shop["certificate"] == "shop.example" && shop["reason"] == "from ACME", "{shop}");
    fleet.cli(["check"]).await.assert_contains("W0717").assert_contains("no such zone");
    assert!(metrics(&fleet).await.contains("flotilla_acme_orders_failing{kind=\"first\"} 1"));

    import(&fleet, "shop.example", "blog.example")
        .await
        .assert_exit(2)
        .assert_contains("not for shop.example");
    import(&fleet, "bought", "shop.example")
        .await
        .assert_exit(0)
        .assert_contains("import this one as shop.example");
    let before = serial(&fleet).await;
    let other_ca = acme.settings("challenges = [\"http-01\"]").replace("/dir\"", "/dir?other\"");
    fleet.apply(&(other_ca + &web)).await.assert_exit(0);
    eventually("the other CA has issued a certificate", ISSUANCE_TIMEOUT, async || {
        (serial(&fleet).await != before).then_some(()).ok_or("same serial number")
    })
    .await;

    let series = "not_after_timestamp_seconds{certificate=\"shop.example\"}";
    assert!(metrics(&fleet).await.contains(series));
    fleet.cli(["app", "delete", "web", "--yes"]).await.assert_exit(0);
    eventually("the certificate's series is removed", SOON * 3, async || {
        (!metrics(&fleet).await.contains(series)).then_some(()).ok_or("still exported")
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn apps_that_share_a_port_must_change_its_settings_together() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let origin = origin::Http::start("in");
    let app = |name: &str, port: &str| {
        let listen = format!("{{ port = 9080, protocol = \"http\", hosts = [\"{name}.test\"], {port} }}");
        spec::app(name, &listen, &[origin.address()], "")
    };
    let [before, after] =
        ["socket.backlog = 100", "proxy_protocol = \"accept\", trusted_proxies = [\"127.0.0.0/8\"]"];
    fleet.apply(&["a", "b", "c"].map(|name| app(name, before)).concat()).await.assert_exit(0);
    fleet
        .apply(&(app("a", after) + &app("b", after)))
        .await
        .assert_exit(1)
        .assert_contains("app `c`")
        .assert_contains("declare them once, in a `[[port]]` table");
    fleet.apply(&(app("a", after) + &app("b", after) + &app("c", after))).await.assert_exit(0);
    fleet.apply(&app("d", before)).await.assert_exit(1).assert_contains("give them the same settings");
    fleet.apply(&app("d", after)).await.assert_exit(0);
    let Some(curl) = peers::program("curl") else { return };
    for (address, host) in fleet.port(9080).into_iter().zip(["Host: a.test", "Host: c.test"]) {
        let mut command = tokio::process::Command::new(&curl);
        let run = command
            .args(["-sSf", "--haproxy-protocol", "-H", host, &format!("http://{address}/")])
            .output()
            .await;
        assert!(run.as_ref().unwrap().status.success(), "{run:?}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn one_app_serves_more_hosts_than_fit_into_one_log_entry() {
    let Some(_) = peers::program("curl") else { return };
    let count = 1_100;
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, origin::Http::start("in"));
    let hosts: Vec<String> = (0..count).map(|number| format!("customer-{number}.example")).collect();
    let more = format!("hosts = {hosts:?}\ntls = {{ internal = true }}\ncheck = \"none\"");
    let file = fleet.file("many.toml", &spec::app("web", "\"https:9443\"", &[origin.address()], &more));
    fleet.cli(["app", "apply", "--no-wait", "-f", &file]).await.assert_exit(0);
    eventually("the app serves", SOON * 4, async || {
        let (status, text) = get(fleet.node(0).admin_address(), "/readyz?app=web").await?;
        (status == 200).then_some(()).ok_or(text)
    })
    .await;
    let root = export_root_ca(&fleet).await;
    for host in [&hosts[0], &hosts[count - 1]] {
        wait_for_https_on_all_nodes(&fleet, 9443, host, &root, Duration::ZERO).await;
    }
}
