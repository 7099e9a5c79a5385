//! Tests the files in `deploy/fail2ban` with the real fail2ban.

use std::{env, fs, path::Path};

use flotilla_chaos_tests::{origin::Http, peers, spec};
use tokio::process::Command;

use super::*;
use crate::PROGRAM;

#[tokio::test]
async fn fail2ban_bans_a_client_that_keeps_failing_to_sign_in() {
    let Some(server) = peers::program("fail2ban-server") else { return };
    let (fleet, web) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    let settings = r#"log = { format = "combined", output = "file:web.log" }
        route = [{ match.path = "/login", respond.status = 401 }]"#;
    fleet.apply(&spec::app("web", WEB, &[web.address()], settings)).await.assert_exit(0);
    let (address, logs) = (fleet.node(0).port(8080), fleet.node(0).data_dir().join("logs"));

    // The other client's requests only look like failures, and a quote hides none.
    for _ in 0..10 {
        request_from(OTHER_CLIENT, address, "/\"401").await;
    }
    for _ in 0..10 {
        assert!(request_from(CLIENT, address, "/login?\"").await.contains(" 401 "));
    }
    let lines = || fs::read_to_string(logs.join("web.log")).unwrap_or_default().lines().count();
    eventually(
        "the log is written",
        SOON,
        async || if lines() >= 20 { Ok(()) } else { Err(lines().to_string()) },
    )
    .await;

    let config = fleet.directory().join("fail2ban");
    for part in ["action.d", "filter.d", "jail.d"] {
        let file =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/fail2ban").join(part).join("flotilla.conf");
        let text =
            fs::read_to_string(file).unwrap().replace("/var/lib/flotilla/logs", logs.to_str().unwrap());
        fs::create_dir_all(config.join(part)).unwrap();
        fs::write(config.join(part).join("flotilla.conf"), text).unwrap();
    }
    let own = "[Definition]\nloglevel = INFO\nlogtarget = STDERR\nsyslogsocket = auto\nsocket = socket\npidfile = pid\ndbfile = None\n";
    fs::write(config.join("fail2ban.conf"), own).unwrap();
    fs::write(config.join("jail.conf"), "[DEFAULT]\nignoreself = false\n").unwrap();
    let local = "[flotilla]\nenabled = true\nfilter = flotilla[method=GET]\n";
    fs::write(config.join("jail.local"), local).unwrap();
    let path = format!("{}:{}", Path::new(PROGRAM).parent().unwrap().display(), env::var("PATH").unwrap());
    let _server = Command::new(server)
        .args(["-f", "-c", config.to_str().unwrap(), "-s", config.join("socket").to_str().unwrap()])
        .args(["-p", config.join("pid").to_str().unwrap(), "start"])
        .env("PATH", path)
        .env("HOME", fleet.directory())
        .env_remove("XDG_CONFIG_HOME")
        .env("FLOTILLA_ADDR", fleet.node(0).cluster_address().to_string())
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    wait_for_all(&fleet, CLIENT, "reset").await;
    let bans = json(&fleet, 0, "ban list").await["items"].clone();
    assert_eq!(
        (bans.as_array().unwrap().len(), &bans[0]["reason"]),
        (1, &"fail2ban flotilla".into()),
        "{bans}"
    );
    assert!((3_000_000..=3_600_000).contains(&bans[0]["remainingMs"].as_u64().unwrap()), "{bans}");
}
