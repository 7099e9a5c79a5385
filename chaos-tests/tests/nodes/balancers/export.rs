//! Tests the output of `flotilla balancer export` with the load balancers that consume it.

use std::{
    fs,
    hash::BuildHasher as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use flotilla_chaos_tests::{
    origin, peers,
    poll::eventually,
    process::{SOON, TestFleet},
    simulation::random::Random,
    spec,
};

use super::support::{Process, fleet_with_web, watch_export};
use crate::PROGRAM;

/// Returns a valid app that shares some of its ports with other apps, and has others alone.
fn random_app(random: &Random, number: u16, target: &origin::Http) -> String {
    let name = format!(
        "{}{number}",
        random.pick(&["web", "tcp-", "default-", "a-very-long-name-for-an-app-", "x-udp-"])
    );
    let (own, proxied) = (9000 + number, "proxy_protocol = 'accept', trusted_proxies = ['10.0.0.9']");
    let web = [
        "'http:8080'".to_owned(),
        format!("{{ port = 8081, protocol = 'http', {proxied} }}"),
        "{ port = 8443, protocol = 'http', tls = { internal = true } }".to_owned(),
        format!("{{ port = 8444, protocol = 'http', tls = {{ internal = true, http3 = true }}, {proxied} }}"),
        "{ port = 0, protocol = 'http' }".to_owned(),
    ];
    let plain = [
        own.to_string(),
        format!("'udp:{own}'"),
        "0".to_owned(),
        "{ port = 0, protocol = 'udp' }".to_owned(),
    ];
    let (choices, hosts) = match random.chance(70) {
        true => {
            let domain = format!(
                "{name}.{}example",
                random.pick(&["", "a-label-that-makes-the-name-of-the-host-long."])
            );
            (&web[..], format!("hosts = ['{}{domain}', 'h{number}']", random.pick(&["", "*.", "www."])))
        }
        false => (&plain[..], String::new()),
    };
    let mut listen: Vec<_> = choices.iter().filter(|_| random.chance(40)).cloned().collect();
    if listen.is_empty() {
        listen.push(random.pick(choices));
    }
    listen.sort_by_cached_key(|_| random.next());
    let placement = random.pick(&["", "", "placement = { replicas = 1 }", "placement = { replicas = 2 }"]);
    spec::app(
        &name,
        &listen.join(", "),
        &[target.address()],
        &format!("check = 'none'\n{hosts}\n{placement}"),
    )
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_exports_of_generated_apps_are_accepted_by_their_load_balancers() {
    let (fleet, target) = (TestFleet::start(PROGRAM, 3).await, origin::Http::start("target"));
    let random = Random::new(std::hash::RandomState::new().hash_one(0));
    for round in 0..8 {
        let apps: String = (0..4).map(|app| random_app(&random, round * 4 + app, &target)).collect();
        eprintln!("{apps}");
        fleet.apply(&apps).await.assert_exit(0);
        // All apps so far, and then a new one alone.
        let names =
            apps.lines().filter_map(|line| line.strip_prefix("name = ")).map(|name| name.trim_matches('"'));
        for filter in [Vec::new()].into_iter().chain(names.take(1).map(|name| vec!["--app", name])) {
            for format in ["haproxy", "nginx", "envoy"] {
                let export = fleet.cli([&["balancer", "export", format], &filter[..]].concat()).await;
                let text = export.assert_exit(0).stdout;
                // HAProxy rejects a file without a listener, which is all that there is for UDP.
                if format != "haproxy" || text.contains("\nfrontend ") {
                    peers::assert_accepted(format, &text, fleet.spare_address(9));
                }
            }
        }
    }
}

#[tokio::test]
async fn exported_configs_are_accepted_by_their_load_balancers() {
    let (fleet, _echo) = fleet_with_web().await;
    let export = async |format: &str, name: &str| {
        let file = fleet.directory().join(name).to_str().unwrap().to_owned();
        fleet.cli(["balancer", "export", format, "--file", &file]).await.assert_exit(0);
        let text = std::fs::read_to_string(&file).unwrap();
        for node in fleet.nodes() {
            assert!(text.contains(&node.cluster_address().ip().to_string()), "{}: {text}", node.name());
        }
        (file, text)
    };
    for format in ["haproxy", "nginx", "envoy"] {
        peers::assert_accepted(format, &export(format, "exported").await.1, fleet.spare_address(9));
    }
    let services: serde_json::Value = serde_json::from_str(&export("json", "services.json").await.1).unwrap();
    assert_eq!(services["items"][0]["endpoints"][2]["state"], "ready", "{services:#}");
    let nodes: serde_json::Value = serde_json::from_str(&export("prometheus-sd", "sd.json").await.1).unwrap();
    assert_eq!(nodes[1]["labels"]["node"], "n2", "{nodes:#}");
    fleet
        .cli(["balancer", "export", "json", "--app", "nobody"])
        .await
        .assert_exit(6)
        .assert_contains("nobody");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn exported_udp_ports_forward_datagrams_through_nginx_and_envoy() {
    const PORT: u16 = 5300;
    let echo = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let target = echo.local_addr().unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move {
        let mut datagram = [0; 64];
        loop {
            let (length, from) = echo.recv_from(&mut datagram).await.unwrap();
            let _result = echo.send_to(&datagram[..length], from).await;
        }
    });
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let listen = format!("{{ port = {PORT}, protocol = \"udp\" }}");
    fleet.apply(&spec::app("game", &listen, &[target], "")).await.assert_exit(0);
    let export = async |format: &str, name: &str| {
        let file = fleet.directory().join(name).to_str().unwrap().to_owned();
        fleet.cli(["balancer", "export", format, "--file", &file]).await.assert_exit(0);
        file
    };
    // The balancers bind the wildcard address, and the nodes' more specific bindings take precedence.
    let frontend = (fleet.spare_address(5), PORT);
    let wait_for_forwarding = async |balancer: &str| {
        let client = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.connect(frontend).await.unwrap();
        eventually(&format!("{balancer} forwards"), SOON, async || {
            client.send(b"ping").await.map_err(|err| err.to_string())?;
            let mut response = [0; 64];
            let received = tokio::time::timeout(Duration::from_millis(500), client.recv(&mut response)).await;
            match received.map_err(|_| "no response")?.map_err(|err| err.to_string())? {
                4 if response.starts_with(b"ping") => Ok(()),
                length => Err(format!("{:?}", &response[..length])),
            }
        })
        .await;
    };
    if let Some(nginx) = peers::program("nginx") {
        let file = export("nginx", "exported.conf").await;
        fs::write(&file, peers::nginx_stream_module() + &fs::read_to_string(&file).unwrap()).unwrap();
        let pid = fleet.directory().join("pid");
        let settings = format!("daemon off; pid {}; error_log stderr;", pid.display());
        let _nginx =
            Process::start(Command::new(nginx).args(["-g", &settings, "-c", &file]), fleet.directory());
        wait_for_forwarding("nginx").await;
    }
    if let Some(envoy) = peers::program("envoy") {
        let file = export("envoy", "exported.json").await;
        let arguments = ["--disable-hot-restart", "--concurrency", "1", "-c", &file];
        let _envoy = Process::start(Command::new(envoy).args(arguments), fleet.directory());
        wait_for_forwarding("envoy").await;
    }
}

/// Waits until the exported file of load balancer endpoints lists these node states, and the export's `--exec` hook has
/// copied the file.
async fn wait_for_export(file: &Path, copy: &Path, states: [&str; 3]) {
    eventually(&format!("the export has the states {states:?}"), SOON, async || {
        let text = fs::read_to_string(file).map_err(|err| err.to_string())?;
        let services: serde_json::Value =
            serde_json::from_str(&text).expect("the file is written atomically");
        let endpoints = services["items"][0]["endpoints"].as_array().ok_or_else(|| text.clone())?;
        let actual: Vec<_> = endpoints.iter().filter_map(|endpoint| endpoint["state"].as_str()).collect();
        let copied = fs::read_to_string(copy).unwrap_or_default();
        if actual == states && copied == text {
            Ok(())
        } else {
            Err(format!("{actual:?}; the command copied {copied}"))
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_watched_export_tracks_drains_and_crashes_and_runs_its_command_after_each() {
    let (mut fleet, _echo) = fleet_with_web().await;
    let path = |name: &str| -> PathBuf { fleet.directory().join(name) };
    let (file, copy) = (path("services.json"), path("copy.json"));
    let command = format!("cp {} {}", file.display(), copy.display());
    let _watch = watch_export(&fleet, &["json"], &file, &command);
    wait_for_export(&file, &copy, ["ready", "ready", "ready"]).await;

    fleet
        .cli(["node", "drain", "n2", "--quiet-for", "1h", "--deadline", "3h", "--no-wait"])
        .await
        .assert_exit(0);
    wait_for_export(&file, &copy, ["ready", "drain", "ready"]).await;
    fleet.cli(["node", "undrain", "n2"]).await.assert_exit(0);
    wait_for_export(&file, &copy, ["ready", "ready", "ready"]).await;

    // Kill the leader, which is the source of the node states.
    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    let mut states = ["ready"; 3];
    states[leader] = "down";
    wait_for_export(&file, &copy, states).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_command_that_fails_after_an_export_is_reported() {
    let (fleet, _echo) = fleet_with_web().await;
    let file = fleet.directory().join("services.json").to_str().unwrap().to_owned();
    let export = ["balancer", "export", "json", "--file", &file, "--exec", "exit 3"];
    fleet.cli(export).await.assert_exit(1).assert_contains("`exit 3` failed with exit status: 3");
    assert!(Path::new(&file).exists());
}
