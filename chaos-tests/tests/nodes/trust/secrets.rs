//! Secrets of the fleet are read by nodes alone.

use std::{fs, path::Path, process::Command};

use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{SOON, TestFleet},
};

use crate::PROGRAM;

/// Files below that have this text in them.
pub(crate) fn with(directory: &Path, text: &str) -> String {
    let found = Command::new("grep").args(["-rlaF", "--", text]).arg(directory).output().unwrap();
    String::from_utf8(found.stdout).unwrap()
}

#[tokio::test]
async fn a_secret_serves_on_every_node_and_is_on_no_disk() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let marked = "marked-4f1c9a";
    let hash = bcrypt::hash(marked, 4).unwrap();
    let outside = tempfile::tempdir().unwrap();
    let put = async |users: String| {
        let file = outside.path().join("users");
        fs::write(&file, users).unwrap();
        fleet.cli(["secret", "put", "users", "-f", file.to_str().unwrap()]).await.exits(0);
    };
    let echo = origin::Http::start("in");
    let spec = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"http:9000\"]\ntargets = [\"{}\"]\ncheck = \"none\"\n[app.access]\nbasic = {{ file = \"secret:users\" }}",
        echo.address()
    );
    fleet.apply(&spec).await.exits(1).says("there is no secret `users`");
    put(format!("{marked}:{hash}\n")).await;
    fleet.apply(&spec).await.exits(0);
    let answers = async |user: &str, expected: &str| {
        for address in fleet.port(9000) {
            eventually(&format!("{address} answers {user} with {expected}"), SOON, async || {
                let words =
                    ["-s", "-o", "/dev/null", "-w", "%{http_code}", "-u", &format!("{user}:{marked}")]
                        .map(str::to_owned);
                let asked =
                    Command::new("curl").args(words).arg(format!("http://{address}/")).output().unwrap();
                let code = String::from_utf8_lossy(&asked.stdout).into_owned();
                if code == expected { Ok(()) } else { Err(code) }
            })
            .await;
        }
    };
    answers(marked, "200").await;
    answers("other", "401").await;
    fleet.cli(["secret", "remove", "users"]).await.exits(1).says("app web uses secret `users`");
    fleet.cli(["secret", "list"]).await.exits(0).says("users");
    // What else a node shows of itself, and what others on its machine see of it.
    fleet.cli(["cluster", "backup", "fleet.backup"]).await.exits(0);
    fleet.cli(["app", "get", "web"]).await.exits(0);
    for node in fleet.nodes() {
        let (_, metrics) = get(node.admin_address(), "/metrics").await.unwrap();
        let seen =
            ["cmdline", "environ"].map(|file| fs::read(format!("/proc/{}/{file}", node.pid())).unwrap());
        fleet.file(
            &format!("{}.seen", node.name()),
            &format!("{metrics}{}", String::from_utf8_lossy(&seen.concat())),
        );
    }
    for text in [marked, &hash] {
        assert_eq!(with(fleet.directory(), text), "", "`{text}` is in these files");
    }
    // Another one under the name, without a rollout.
    put(format!("other:{hash}\n")).await;
    answers("other", "200").await;
}

#[tokio::test]
async fn a_secret_with_a_chain_and_its_key_is_the_certificate_of_a_port() {
    let Some(curl) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = origin::Http::start("in");
    let spec = format!(
        "[[app]]\nname = \"shop\"\nlisten = [\"https:8443\"]\ntls = {{ certificate = \"secret:shop\" }}\ntargets = [\"{}\"]",
        origin.address()
    );
    fleet.apply(&spec).await.exits(1).says("there is no secret `shop`");
    fleet.apply(&spec.replace("secret:shop", "secret:../shop")).await.says("is not a certificate's name");
    let address = fleet.node(0).port(8443);
    // The second certificate replaces the first without a rollout.
    for _ in 0..2 {
        let issued = rcgen::generate_simple_self_signed([address.ip().to_string()]).unwrap();
        let ca = fleet.file("ca.pem", &issued.cert.pem());
        let both = fleet.file("shop.pem", &(issued.cert.pem() + &issued.signing_key.serialize_pem()));
        fleet.cli(["secret", "put", "shop", "-f", &both]).await.exits(0);
        fleet.apply(&spec).await.exits(0);
        eventually("the port presents the certificate of the secret", SOON, async || {
            let url = format!("https://{address}/");
            let run = Command::new(&curl).args(["-sSf", "--cacert", &ca, &url]).output().unwrap();
            if run.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&run.stderr).into_owned()) }
        })
        .await;
    }
}
