//! A certificate that is brought once is on every node, and its key on no disk.

use std::{fs, path::Path, process::Command};

use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::secrets::with;
use crate::PROGRAM;

/// An authority, with a directory for what it issues.
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: tempfile::TempDir,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Else a certificate would bear the name of its issuer, and pass for one that has signed itself.
        params.distinguished_name.push(DnType::CommonName, "authority of a test");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("ca.pem"), issuer.pem()).unwrap();
        Self { issuer, directory }
    }

    /// Issues a certificate, and returns its serial number. `NAME.pem` and `NAME.key` have it.
    fn issue(&self, name: &str, host: &str, serial: u64) -> String {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.serial_number = Some(serial.into());
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        fs::write(self.path(&format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
        key.serialize_pem()
    }

    fn path(&self, file: &str) -> String {
        self.directory.path().join(file).to_str().unwrap().to_owned()
    }

    async fn import(&self, fleet: &TestFleet, name: &str) -> flotilla_chaos_tests::process::Output {
        let (cert, key) = (self.path(&format!("{name}.pem")), self.path(&format!("{name}.key")));
        fleet.cli(["cert", "import", "shop", "--cert", &cert, "--key", &key]).await
    }
}

/// Waits until each node answers for `host` with a certificate of the authority that has the serial number `serial`.
async fn all_serve(fleet: &TestFleet, authority: &Authority, host: &str, serial: &str) {
    for address in fleet.port(9443) {
        eventually(&format!("{address} serves {host} with certificate {serial}"), SOON, async || {
            let shown = Command::new("sh")
                .arg("-c")
                .arg(format!(
                    "openssl s_client -connect {address} -servername {host} -verify_hostname {host} -verify_return_error \
                     -CAfile {} </dev/null 2>/dev/null | openssl x509 -noout -serial",
                    authority.path("ca.pem")
                ))
                .output()
                .unwrap();
            let shown = String::from_utf8_lossy(&shown.stdout).trim().to_owned();
            if shown == format!("serial={serial}") { Ok(()) } else { Err(shown) }
        })
        .await;
    }
}

/// Lines of a key, as they would stand in a file.
fn telling(key: &str) -> &str {
    key.lines().nth(1).unwrap()
}

#[tokio::test]
async fn a_certificate_serves_on_every_node_and_its_key_is_on_no_disk() {
    let Some(_) = peers::program("openssl") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let authority = Authority::new();
    let echo = origin::Http::start("in");
    // One node has a file for the same host, and of the same name.
    let files = fleet.node(0).data_dir().join("certificates");
    fs::create_dir_all(&files).unwrap();
    authority.issue("old", "shop.example", 1);
    for ending in ["pem", "key"] {
        fs::copy(authority.path(&format!("old.{ending}")), files.join(format!("shop.{ending}"))).unwrap();
    }
    let first = authority.issue("first", "shop.example", 2);
    authority.import(&fleet, "first").await.exits(0).says("every node has shop");
    let spec = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"https:9443\"]\ntargets = [\"{}\"]\ncheck = \"none\"",
        echo.address()
    );
    fleet.apply(&spec).await.exits(0);
    all_serve(&fleet, &authority, "shop.example", "02").await;
    fleet.cli(["cert", "list"]).await.exits(0).says("shop.example").says("imported").says("web");
    let (_, metrics) = get(fleet.node(1).admin_address(), "/metrics").await.unwrap();
    assert!(metrics.contains("flotilla_tls_certificate_not_after_timestamp_seconds{certificate=\"shop\"}"));

    // The next one comes without a rollout, and what is no pair changes nothing.
    let second = authority.issue("second", "shop.example", 3);
    authority.import(&fleet, "second").await.exits(0);
    all_serve(&fleet, &authority, "shop.example", "03").await;
    fs::copy(authority.path("first.key"), authority.path("second.key")).unwrap();
    authority.import(&fleet, "second").await.exits(2).says("the key is not the key of the certificate");
    fleet.cli(["cert", "remove", "shop"]).await.exits(1).says("certificate shop is used by web");

    // A new node serves with it, and one that starts again, without the others.
    let new = fleet.add(NodeSettings::default()).await;
    fleet.join(new, 0).await;
    all_serve(&fleet, &authority, "shop.example", "03").await;
    for node in [0, 1, 2] {
        fleet.node_mut(node).kill();
    }
    fleet.node_mut(1).start().await;
    all_serve(&fleet, &authority, "shop.example", "03").await;
    for key in [&first, &second] {
        assert_eq!(with(Path::new(fleet.directory()), telling(key)), "", "a key is in these files");
    }
}

#[tokio::test]
async fn an_open_cluster_keeps_no_certificate_and_says_how_to_close_it() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings::default()).await;
    fleet.cli_at(0, ["cluster", "init", "--open"]).await.exits(0);
    fleet.settled().await;
    let authority = Authority::new();
    authority.issue("first", "shop.example", 2);
    authority.import(&fleet, "first").await.exits(1).says("this cluster is open").says("cluster secure");
}
