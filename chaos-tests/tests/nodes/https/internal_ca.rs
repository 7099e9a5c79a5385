//! Tests that the fleet's internal CA issues certificates for private hosts, and client certificates for mTLS to
//! targets.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::{
    origin, peers,
    poll::eventually,
    process::{SOON, TestFleet},
};
use flotilla_test_tls::Cert;
use tokio::net::TcpStream;

use super::orders::wait_for_https_on_all_nodes;
use crate::PROGRAM;

/// A server process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _killed = self.0.kill();
        let _reaped = self.0.wait();
    }
}

pub(super) async fn export_root_ca(fleet: &TestFleet) -> std::path::PathBuf {
    let root = fleet.directory().join("root.pem");
    fs::write(&root, fleet.cli(["cert", "ca"]).await.assert_exit(0).stdout).unwrap();
    root
}

#[tokio::test]
async fn the_internal_ca_issues_certificates_for_private_hosts() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Http::start("in");
    let spec = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"http:9080\", \"https:9443\"]\nhosts = [\"shop.internal\"]\n\
         tls = {{ internal = true }}\nredirect_https = true\nresponse_headers = {{ hsts = \"1h\", security = true }}\n\
         targets = [\"{}\"]\ncheck = \"none\"",
        echo.address()
    );
    fleet.cli(["cert", "ca"]).await.assert_exit(6);
    fleet.apply(&spec).await.assert_exit(0);
    let root = export_root_ca(&fleet).await;
    wait_for_https_on_all_nodes(&fleet, 9443, "shop.internal", &root, SOON).await;
    let address = fleet.port(9080)[0];
    let run = Command::new("curl")
        .args(["-sSLi", "--max-time", "10", "--cacert", root.to_str().unwrap()])
        .args(["--resolve", &format!("shop.internal:9080:{}", address.ip())])
        .args(["--resolve", &format!("shop.internal:9443:{}", address.ip())])
        .arg("http://shop.internal:9080/")
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&run.stdout).to_lowercase();
    for line in
        ["location: https://shop.internal:9443/", "strict-transport-security: max-age=3600", "nosniff"]
    {
        assert!(output.contains(line), "`{line}` is not in {output}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_proxy_presents_a_client_certificate_to_a_target() {
    let Some(_) = peers::program("curl") else { return };
    let Some(_) = peers::program("openssl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = origin::Http::start("in");
    // The internal CA is created for the first app that needs it.
    let first = format!(
        "[[app]]\nname = \"first\"\nlisten = [\"https:9443\"]\nhosts = [\"a.internal\"]\ntls = {{ internal = true }}\n\
         targets = [\"{}\"]\ncheck = \"none\"",
        echo.address()
    );
    fleet.apply(&first).await.assert_exit(0);
    let root = export_root_ca(&fleet).await;
    let (target, _server) = start_mtls_server(&fleet, &root).await;
    let spec = |internal: bool| {
        format!(
            "[[app]]\nname = \"web\"\nlisten = [\"http:9080\"]\ntargets = [\"{target}\"]\ncheck = \"none\"\n\
             [app.upstream.tls]\nca = {:?}\nserver_name = \"target.internal\"\ninternal = {internal}",
            fleet.directory().join("target-ca.pem")
        )
    };
    let status = async || {
        let output = Command::new("curl")
            .args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "10"])
            .arg(format!("http://{}/", fleet.port(9080)[0]))
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    fleet.apply(&spec(false)).await.assert_exit(0);
    assert_eq!(status().await, "502", "the target requires a client certificate");
    fleet.apply(&spec(true)).await.assert_exit(0);
    eventually("the target accepts the client certificate", SOON, async || match status().await {
        status if status == "200" => Ok(()),
        status => Err(status),
    })
    .await;
}

/// Starts a TLS server that requires a client certificate issued by `root`, and returns its address.
async fn start_mtls_server(fleet: &TestFleet, root: &Path) -> (String, Server) {
    let issuer = Cert::ca("authority of the target");
    let leaf = issuer.issue(&["target.internal"]);
    let file = |name: &str, content: String| fleet.file(name, &content);
    file("target-ca.pem", issuer.pem());
    let (certificate, key) = (file("target.pem", leaf.pem()), file("target.key", leaf.key_pem()));
    let address = format!("{}:9444", fleet.spare_address(0));
    let child = Command::new("openssl")
        .args(["s_server", "-www", "-accept", &address, "-cert", &certificate, "-key", &key])
        .args(["-Verify", "1", "-verify_return_error", "-CAfile", root.to_str().unwrap()])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let server = Server(child);
    eventually("the target listens", SOON, async || TcpStream::connect(&address).await.map(drop)).await;
    (address, server)
}
