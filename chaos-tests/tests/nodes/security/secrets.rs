//! Tests that only nodes can read the fleet's secrets.

use std::{fs, path::Path, process::Command};

use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{SOON, TestFleet},
};
use flotilla_test_tls::Cert;

use crate::PROGRAM;

/// Returns the paths of all files under `directory` that contain `text`, one per line.
pub(crate) fn files_containing(directory: &Path, text: &str) -> String {
    let found = Command::new("grep").args(["-rlaF", "--", text]).arg(directory).output().unwrap();
    String::from_utf8(found.stdout).unwrap()
}

#[tokio::test]
async fn a_secret_serves_on_every_node_and_is_on_no_disk() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let marker = "marked-4f1c9a";
    let hash = bcrypt::hash(marker, 4).unwrap();
    let outside = tempfile::tempdir().unwrap();
    let put = async |users: String| {
        let file = outside.path().join("users");
        fs::write(&file, users).unwrap();
        fleet.cli(["secret", "put", "users", "-f", file.to_str().unwrap()]).await.assert_exit(0);
    };
    let echo = origin::Http::start("in");
    let spec = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"http:9000\"]\ntargets = [\"{}\"]\ncheck = \"none\"\n[app.access]\nbasic = {{ file = \"secret:users\" }}",
        echo.address()
    );
    fleet.apply(&spec).await.assert_exit(1).assert_contains("secret `users` does not exist");
    put(format!("{marker}:{hash}\n")).await;
    fleet.apply(&spec).await.assert_exit(0);
    let wait_for_status = async |user: &str, expected: &str| {
        for address in fleet.port(9000) {
            eventually(&format!("{address} responds to {user} with {expected}"), SOON, async || {
                let args = ["-s", "-o", "/dev/null", "-w", "%{http_code}", "-u", &format!("{user}:{marker}")]
                    .map(str::to_owned);
                let output =
                    Command::new("curl").args(args).arg(format!("http://{address}/")).output().unwrap();
                let code = String::from_utf8_lossy(&output.stdout).into_owned();
                if code == expected { Ok(()) } else { Err(code) }
            })
            .await;
        }
    };
    wait_for_status(marker, "200").await;
    wait_for_status("other", "401").await;
    fleet
        .cli(["secret", "remove", "users"])
        .await
        .assert_exit(1)
        .assert_contains("app web uses secret `users`");
    fleet.cli(["secret", "list"]).await.assert_exit(0).assert_contains("users");
    // Also search the backup, the metrics, and what other local processes can read in `/proc`.
    fleet.cli(["cluster", "backup", "fleet.backup"]).await.assert_exit(0);
    fleet.cli(["app", "get", "web"]).await.assert_exit(0);
    for node in fleet.nodes() {
        let (_, metrics) = get(node.admin_address(), "/metrics").await.unwrap();
        let process_info =
            ["cmdline", "environ"].map(|file| fs::read(format!("/proc/{}/{file}", node.pid())).unwrap());
        fleet.file(
            &format!("{}.seen", node.name()),
            &format!("{metrics}{}", String::from_utf8_lossy(&process_info.concat())),
        );
    }
    for text in [marker, &hash] {
        assert_eq!(files_containing(fleet.directory(), text), "", "`{text}` is in these files");
    }
    // Replacing the secret needs no rollout.
    put(format!("other:{hash}\n")).await;
    wait_for_status("other", "200").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_secret_with_a_chain_and_its_key_is_the_certificate_of_a_port() {
    let Some(curl) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = origin::Http::start("in");
    let spec = format!(
        "[[app]]\nname = \"shop\"\nlisten = [\"https:8443\"]\ntls = {{ certificate = \"secret:shop\" }}\ntargets = [\"{}\"]",
        origin.address()
    );
    fleet.apply(&spec).await.assert_exit(1).assert_contains("secret `shop` does not exist");
    fleet
        .apply(&spec.replace("secret:shop", "secret:../shop"))
        .await
        .assert_contains("is not a valid certificate name");
    let address = fleet.node(0).port(8443);
    // The second certificate replaces the first without a rollout.
    for _ in 0..2 {
        let issued = Cert::self_signed(&[&address.ip().to_string()]);
        let ca = fleet.file("ca.pem", &issued.pem());
        let both = fleet.file("shop.pem", &issued.pem_with_key());
        fleet.cli(["secret", "put", "shop", "-f", &both]).await.assert_exit(0);
        fleet.apply(&spec).await.assert_exit(0);
        eventually("the port presents the certificate of the secret", SOON, async || {
            let url = format!("https://{address}/");
            let run = Command::new(&curl).args(["-sSf", "--cacert", &ca, &url]).output().unwrap();
            if run.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&run.stderr).into_owned()) }
        })
        .await;
    }
    let wrong = fleet.file("wrong.pem", &Cert::self_signed(&["other.test"]).pem_with_key());
    fleet
        .cli(["secret", "put", "shop", "-f", &wrong])
        .await
        .assert_exit(2)
        .assert_contains("is for other.test");
}
