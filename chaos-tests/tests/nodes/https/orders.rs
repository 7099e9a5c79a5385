//! Tests that a host name in a spec is enough to get an ACME certificate, even if nodes or the ACME server fail during
//! the order.

use std::{net::SocketAddr, path::Path, process::Command, time::Duration};

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};

use super::acme_server::{AcmeServer, HTTP_PORT, TLS_PORT};
use crate::PROGRAM;

/// How long a test waits for a certificate to be issued. Pebble, the test ACME server, delays validation and rejects
/// valid nonces at random.
pub(crate) const ISSUANCE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn app(name: &str, listen: &str, hosts: &str, target: &str) -> String {
    format!(
        "[[app]]\nname = \"{name}\"\nlisten = [{listen}]\nhosts = [{hosts}]\ntls = {{ acme = true }}\ntargets = [\"{target}\"]\n\
         check = \"none\"\n"
    )
}

/// Waits until `curl` gets a response for `host` from every node, with a certificate that chains to `root`.
pub(crate) async fn wait_for_https_on_all_nodes(
    fleet: &TestFleet,
    port: u16,
    host: &str,
    root: &Path,
    within: Duration,
) {
    for address in fleet.port(port) {
        wait_for_https(address, host, root, within).await;
    }
}

/// Waits until `curl` gets a response for `host` from `address`, with a certificate that chains to `root`.
pub(crate) async fn wait_for_https(address: SocketAddr, host: &str, root: &Path, within: Duration) {
    let port = address.port();
    eventually(&format!("{address} serves {host}"), within, async || {
        let run = Command::new("curl")
            .args(["-sSf", "--max-time", "5", "--cacert", root.to_str().unwrap()])
            .args(["--resolve", &format!("{host}:{port}:{}", address.ip())])
            .arg(format!("https://{host}:{port}/"))
            .output()
            .unwrap();
        if run.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&run.stderr).into_owned()) }
    })
    .await;
}

#[tokio::test]
async fn one_apply_enables_https_on_all_nodes() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let Some(acme) = AcmeServer::start(&fleet, 1).await else { return };
    acme.install_ca(&fleet).await;
    let echo = origin::Http::start("in");
    let target = echo.address().to_string();
    let web = app("web", "\"https:9443\"", "\"shop.example\"", &target);
    fleet.apply(&web).await.assert_exit(1).assert_contains("terms_agreed = true");
    fleet.apply(&(acme.settings("") + &web)).await.assert_exit(0);
    let root = acme.root();
    wait_for_https_on_all_nodes(&fleet, 9443, "shop.example", &root, SOON).await;
    fleet
        .cli(["cert", "list"])
        .await
        .assert_exit(0)
        .assert_contains("shop.example")
        .assert_contains("Pebble")
        .assert_contains("ordered")
        .assert_contains("web");

    // A second app listens on the http-01 port, and redirects all other requests to HTTPS.
    let listen =
        format!("{{ port = {HTTP_PORT}, protocol = \"http\", redirect_https = true }}, \"https:9444\"");
    fleet.apply(&app("two", &listen, "\"two.example\"", &target)).await.assert_exit(0);
    wait_for_https_on_all_nodes(&fleet, 9444, "two.example", &root, SOON).await;
    // An additional host needs a new certificate; meanwhile the app keeps serving.
    let hosts = "\"two.example\", \"three.example\"";
    fleet.apply(&app("two", &listen, hosts, &target)).await.assert_exit(0);
    wait_for_https_on_all_nodes(&fleet, 9444, "three.example", &root, SOON).await;
    let before = serial(&fleet).await;
    fleet.cli(["cert", "renew", "shop.example"]).await.assert_exit(0);
    eventually("the certificate is renewed", ISSUANCE_TIMEOUT, async || match serial(&fleet).await {
        serial if serial == before => Err(serial),
        _ => Ok(()),
    })
    .await;
}

pub(crate) async fn serial(fleet: &TestFleet) -> String {
    let inspected = fleet.cli(["-o", "json", "cert", "inspect", "shop.example"]).await.assert_exit(0).json();
    inspected["serial"].as_str().unwrap_or_default().to_owned()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn certificates_are_issued_with_tls_alpn_01_and_dns_01() {
    let mut fleet = TestFleet::empty(PROGRAM);
    // The hook is written later, once the addresses are known.
    let command = fleet.directory().join("authority/dns");
    let more = format!("[certificates]\ndns_command = {command:?}");
    for _ in 0..3 {
        fleet.add(NodeSettings { extra_config: more.clone(), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    let Some(acme) = AcmeServer::start(&fleet, 2).await else { return };
    assert_eq!(acme.dns_command(), command);
    acme.install_ca(&fleet).await;
    let echo = origin::Http::start("in");
    let target = echo.address().to_string();
    let settings = acme.settings("challenges = [\"tls-alpn-01\", \"dns-01\"]");
    let one = app("one", "\"https:9443\"", "\"shop.example\"", &target);
    let two = app("two", &format!("\"https:{TLS_PORT}\""), "\"*.two.example\", \"a.two.example\"", &target);
    fleet.apply(&(settings + &one + &two)).await.assert_exit(0);
    let root = acme.root();
    wait_for_https_on_all_nodes(&fleet, 9443, "shop.example", &root, SOON).await;
    wait_for_https_on_all_nodes(&fleet, TLS_PORT, "a.two.example", &root, SOON).await;
    wait_for_https_on_all_nodes(&fleet, TLS_PORT, "b.two.example", &root, SOON).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn many_orders_complete_despite_an_acme_outage_and_a_leader_change() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let leader = fleet.leader().await;
    let Some(mut acme) = AcmeServer::start(&fleet, (leader + 1) % 3).await else { return };
    acme.install_ca(&fleet).await;
    let echo = origin::Http::start("in");
    let target = echo.address().to_string();
    acme.stop_pebble();
    // `HOSTS=500` takes several minutes.
    let count: usize = std::env::var("HOSTS").map_or(30, |count| count.parse().unwrap());
    let hosts: Vec<String> = (0..count).map(|number| format!("\"h{number}.example\"")).collect();
    let spec = acme.settings("") + &app("web", "\"https:9443\"", &hosts.join(", "), &target);
    let file = fleet.file("many.toml", &spec);
    fleet.cli(["app", "apply", "--no-wait", "-f", &file]).await.assert_exit(0);
    eventually("the rollout status explains the wait", SOON, async || {
        let output = fleet.cli(["rollout", "status", "web"]).await;
        let text = output.stdout.clone() + &output.stderr;
        if text.contains("waits for a certificate for h") && text.contains("refused") {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;
    acme.start_pebble().await;
    eventually("the first certificates are issued", ISSUANCE_TIMEOUT, async || {
        let listed = fleet.cli(["cert", "list"]).await.stdout;
        let issued = listed.lines().filter(|line| line.contains("Pebble")).count();
        if issued >= 3 { Ok(()) } else { Err(listed) }
    })
    .await;
    fleet.node_mut(leader).kill();
    let timeout = ISSUANCE_TIMEOUT * u32::try_from(count.div_ceil(30)).unwrap();
    eventually("the app serves", timeout, async || {
        let output = fleet.cli(["rollout", "status", "web"]).await;
        let text = output.stdout.clone() + &output.stderr;
        if text.contains("completed") { Ok(()) } else { Err(text) }
    })
    .await;
    let root = acme.root();
    for host in ["h0.example".to_owned(), format!("h{}.example", count - 1)] {
        wait_for_https_on_all_nodes(&fleet, 9443, &host, &root, timeout).await;
    }
    // A restarted node has all certificates before it serves.
    fleet.node_mut(leader).start().await;
    wait_for_https_on_all_nodes(&fleet, 9443, "h17.example", &root, timeout).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_restored_backup_serves_https_with_external_account_binding() {
    let (old, new) = (TestFleet::start(PROGRAM, 1).await, TestFleet::start(PROGRAM, 1).await);
    let Some(mut acme) = AcmeServer::start(&new, 0).await else { return };
    let key = "c2hhcmVkLXdpdGgtdGhlLWF1dGhvcml0eS1hbG9uZS0wMTIz";
    acme.require_external_account("shop", key).await;
    let put_secrets = async |fleet: &TestFleet| {
        acme.install_ca(fleet).await;
        fleet
            .cli(["secret", "put", "eab", "-f", &fleet.file("eab", &format!("{key}\n"))])
            .await
            .assert_exit(0);
    };
    put_secrets(&old).await;
    old.cli(["secret", "put", "spare", "-f", &old.file("spare", "x")]).await.assert_exit(0);
    let backup = old.directory().join("backup").display().to_string();
    old.cli(["cluster", "backup", &backup]).await.assert_exit(0);
    old.cli(["secret", "remove", "spare"]).await.assert_exit(0);
    old.cli(["cluster", "restore", &backup, "--yes"]).await.assert_exit(0).assert_contains("secret spare");
    old.cli(["secret", "remove", "spare"]).await.assert_exit(0);

    let target = origin::Http::start("in");
    let settings = acme.settings("external_account = { id = \"shop\", key = \"secret:eab\" }");
    let web = app("web", "\"https:9443\"", "\"shop.example\"", &target.address().to_string());
    old.cli(["app", "apply", "--no-wait", "-f", &old.file("web.toml", &(settings + &web))])
        .await
        .assert_exit(0);
    let backup = new.directory().join("backup").display().to_string();
    old.cli(["cluster", "backup", &backup]).await.assert_exit(0);
    // The recovery key is lost with it.
    drop(old);
    new.cli(["cluster", "restore", &backup, "--without-keys", "--dry-run"])
        .await
        .assert_exit(1)
        .assert_contains("flotilla secret put eab");
    put_secrets(&new).await;
    new.cli(["cluster", "restore", &backup, "--without-keys", "--yes"])
        .await
        .assert_exit(0)
        .assert_contains("[acme]");
    wait_for_https_on_all_nodes(&new, 9443, "shop.example", &acme.root(), ISSUANCE_TIMEOUT).await;
}
