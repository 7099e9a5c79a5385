//! Tests that a certificate that is imported once is served by every node, and that its key is never on disk in plain
//! text.

use std::{fs, path::Path, process::Command};

use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use flotilla_test_tls::{Cert, Params};

use super::secrets::files_containing;
use crate::PROGRAM;

/// A test CA, with a temporary directory for the certificates that it issues.
struct TestCa {
    issuer: Cert,
    directory: tempfile::TempDir,
}

impl TestCa {
    fn new() -> Self {
        let issuer = Cert::ca("authority of a test");
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("ca.pem"), issuer.pem()).unwrap();
        Self { issuer, directory }
    }

    /// Issues a certificate into `NAME.pem` and `NAME.key`, and returns the private key in PEM.
    fn issue(&self, name: &str, host: &str, serial: u64) -> String {
        let certificate = Params::leaf(&[host]).serial(serial).signed_by(&self.issuer);
        certificate.write_files(self.directory.path(), name);
        certificate.key_pem()
    }

    fn path(&self, file: &str) -> String {
        self.directory.path().join(file).to_str().unwrap().to_owned()
    }

    async fn import(&self, fleet: &TestFleet, name: &str) -> flotilla_chaos_tests::process::Output {
        let (cert, key) = (self.path(&format!("{name}.pem")), self.path(&format!("{name}.key")));
        fleet.cli(["cert", "import", "shop", "--cert", &cert, "--key", &key]).await
    }
}

/// Waits until every node presents a certificate for `host` that the CA has issued with the serial number `serial`.
async fn wait_for_certificate(fleet: &TestFleet, ca: &TestCa, host: &str, serial: &str) {
    for address in fleet.port(9443) {
        eventually(&format!("{address} serves {host} with certificate {serial}"), SOON, async || {
            let output = Command::new("sh")
                .arg("-c")
                .arg(format!(
                    "openssl s_client -connect {address} -servername {host} -verify_hostname {host} -verify_return_error \
                     -CAfile {} </dev/null 2>/dev/null | openssl x509 -noout -serial",
                    ca.path("ca.pem")
                ))
                .output()
                .unwrap();
            let output = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            if output == format!("serial={serial}") { Ok(()) } else { Err(output) }
        })
        .await;
    }
}

/// Returns the first base64 line of a PEM key, which the test searches for in files to detect copies of the key.
fn key_marker(key: &str) -> &str {
    key.lines().nth(1).unwrap()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_certificate_serves_on_every_node_and_its_key_is_on_no_disk() {
    let Some(_) = peers::program("openssl") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let ca = TestCa::new();
    let echo = origin::Http::start("in");
    // One node has a local certificate file with the same name, for the same host.
    let files = fleet.node(0).data_dir().join("certificates");
    fs::create_dir_all(&files).unwrap();
    ca.issue("old", "shop.example", 1);
    for extension in ["pem", "key"] {
        fs::copy(ca.path(&format!("old.{extension}")), files.join(format!("shop.{extension}"))).unwrap();
    }
    let first = ca.issue("first", "shop.example", 2);
    ca.import(&fleet, "first").await.assert_exit(0).assert_contains("imported shop");
    let spec = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"https:9443\"]\ntargets = [\"{}\"]\ncheck = \"none\"",
        echo.address()
    );
    fleet.apply(&spec).await.assert_exit(0);
    wait_for_certificate(&fleet, &ca, "shop.example", "02").await;
    fleet
        .cli(["cert", "list"])
        .await
        .assert_exit(0)
        .assert_contains("shop.example")
        .assert_contains("imported")
        .assert_contains("web");
    let (_, metrics) = get(fleet.node(1).admin_address(), "/metrics").await.unwrap();
    assert!(metrics.contains("flotilla_tls_certificate_not_after_timestamp_seconds{certificate=\"shop\"}"));

    // A new certificate is served without a rollout, and a mismatched key changes nothing.
    let second = ca.issue("second", "shop.example", 3);
    ca.import(&fleet, "second").await.assert_exit(0);
    wait_for_certificate(&fleet, &ca, "shop.example", "03").await;
    fs::copy(ca.path("first.key"), ca.path("second.key")).unwrap();
    ca.import(&fleet, "second")
        .await
        .assert_exit(2)
        .assert_contains("the key does not match the certificate");
    fleet
        .cli(["cert", "remove", "shop"])
        .await
        .assert_exit(1)
        .assert_contains("certificate shop is used by web");

    // A new node serves the certificate, and so does a node that restarts without the others.
    let new = fleet.add(NodeSettings::default()).await;
    fleet.join(new, 0).await;
    wait_for_certificate(&fleet, &ca, "shop.example", "03").await;
    for node in [0, 1, 2] {
        fleet.node_mut(node).kill();
    }
    fleet.node_mut(1).start().await;
    wait_for_certificate(&fleet, &ca, "shop.example", "03").await;
    for key in [&first, &second] {
        assert_eq!(
            files_containing(Path::new(fleet.directory()), key_marker(key)),
            "",
            "a key is in these files"
        );
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_insecure_cluster_rejects_certificates_and_explains_how_to_enable_mtls() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings::default()).await;
    fleet.cli_at(0, ["cluster", "init", "--insecure"]).await.assert_exit(0);
    fleet.wait_until_settled().await;
    let ca = TestCa::new();
    ca.issue("first", "shop.example", 2);
    ca.import(&fleet, "first")
        .await
        .assert_exit(1)
        .assert_contains("this cluster is insecure")
        .assert_contains("cluster secure");
}
