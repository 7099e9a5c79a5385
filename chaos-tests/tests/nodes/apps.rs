//! Tests the lifecycle of apps from the first `app apply` to deletion, as a user sees it.

use std::{collections::BTreeSet, process::Command};

use flotilla_chaos_tests::{
    client::{get, get_with_host, whoami},
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::PROGRAM;

#[tokio::test]
async fn an_apply_through_any_node_serves_on_all_nodes_when_it_returns() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origins = ["one", "two", "three"].map(origin::Http::start);
    for (node, origin) in origins.iter().enumerate() {
        let port = 8081 + u16::try_from(node).unwrap();
        let name = format!("web{node}");
        let file =
            fleet.file("web.toml", &spec::app(&name, &format!("\"http:{port}\""), &[origin.address()], ""));
        fleet.cli_at(node, ["app", "apply", "-f", &file]).await.assert_exit(0).assert_contains(&name);
        for address in fleet.port(port) {
            let (status, body) = get(address, "/").await.unwrap();
            assert_eq!((status.as_u16(), body.trim()), (200, ["one", "two", "three"][node]), "at {address}");
        }
    }
    for node in 0..3 {
        let list = fleet.cli_at(node, ["app", "list", "-o", "json"]).await.assert_exit(0).json();
        let apps: Vec<_> =
            list["items"].as_array().unwrap().iter().map(|app| app["name"].as_str().unwrap()).collect();
        assert_eq!(apps, ["web0", "web1", "web2"]);
    }
}

#[tokio::test]
async fn an_app_has_versions_and_a_history_and_can_be_rolled_back() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (blue, green) = (origin::Echo::start("blue"), origin::Echo::start("green"));
    let blue_spec = spec::app("web", "8080", &[blue.address()], "");
    let green_spec = spec::app("web", "8080", &[green.address()], "");
    let assert_served_by = async |name: &str| {
        for address in fleet.port(8080) {
            assert_eq!(whoami(address).await.unwrap(), name, "at {address}");
        }
    };

    fleet.apply(&blue_spec).await.assert_exit(0);
    assert_served_by("blue").await;
    fleet.apply(&blue_spec).await.assert_exit(0).assert_contains("unchanged");
    fleet
        .cli(["app", "plan", "-f", &fleet.file("green.toml", &green_spec), "--exit-code"])
        .await
        .assert_exit(10)
        .assert_contains("update in place");
    assert_served_by("blue").await;
    fleet.apply(&green_spec).await.assert_exit(0);
    assert_served_by("green").await;

    let described = fleet.cli(["app", "describe", "web", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(described["app"]["version"], 2);
    assert_eq!(described["app"]["state"], "serving");
    assert_eq!((&described["app"]["nodesServing"], &described["app"]["nodesPlaced"]), (&3.into(), &3.into()));
    let history = fleet.cli(["app", "history", "web", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(history["items"].as_array().unwrap().len(), 2, "{history}");

    let ports = fleet.cli(["app", "ports", "web", "-o", "json"]).await.assert_exit(0).json();
    let nodes: BTreeSet<_> =
        ports["items"].as_array().unwrap().iter().map(|port| port["node"].to_string()).collect();
    assert_eq!(nodes.len(), 3, "{ports}");
    assert!(ports["items"].as_array().unwrap().iter().all(|port| port["port"] == 8080), "{ports}");

    fleet.cli(["app", "rollback", "web"]).await.assert_exit(0);
    assert_served_by("blue").await;
    // The output of `get` is valid input for `apply`.
    let text = fleet.cli(["app", "get", "web", "--version", "2"]).await.assert_exit(0).stdout;
    fleet.apply(&text).await.assert_exit(0);
    assert_served_by("green").await;
    fleet.cli(["rollout", "status", "web"]).await.assert_exit(0).assert_contains("completed");
    fleet.cli(["rollout", "list"]).await.assert_exit(0).assert_contains("web");

    fleet.cli(["app", "delete", "web"]).await.assert_exit(2).assert_contains("--yes");
    assert_served_by("green").await;
    // A port that an apply removes stays open for a minute, but that of a deleted app does not.
    fleet.cli(["app", "delete", "web", "--yes", "--wait=closed", "--timeout", "30s"]).await.assert_exit(0);
    for address in fleet.port(8080) {
        assert!(whoami(address).await.is_err(), "{address} still serves");
    }
    fleet.cli(["app", "describe", "web"]).await.assert_exit(6);
    let list = fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(list["items"].as_array().unwrap().len(), 0, "{list}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn rollback_returns_to_the_last_version_that_served() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let blue = origin::Echo::start("blue");
    let quick = |spec: String| spec.replace("healthy_deadline = \"10s\"", "healthy_deadline = \"500ms\"");
    fleet.apply(&spec::app("web", "8080", &[blue.address()], "")).await.assert_exit(0);
    // Nothing listens on these ports.
    for port in [1, 2] {
        fleet
            .apply(&quick(spec::app("web", "8080", &[format!("127.0.0.1:{port}")], "")))
            .await
            .assert_exit(1);
    }
    let output = fleet
        .cli(["app", "get", "web"])
        .await
        .assert_exit(0)
        .assert_contains("version 3 of web was rolled back");
    assert!(output.stdout.contains(&blue.address().to_string()), "{output}");
    fleet.cli(["app", "get", "web", "--version", "3"]).await.assert_exit(0).assert_contains("127.0.0.1:2");
    fleet.cli(["app", "describe", "web"]).await.assert_exit(0).assert_contains("fails its check");

    fleet.cli(["app", "rollback", "web"]).await.assert_exit(0);
    assert_eq!(whoami(fleet.node(0).port(8080)).await.unwrap(), "blue");
    let history = fleet.cli(["app", "history", "web", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(history["items"][3]["cause"], "rolled back to 1", "{history}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_without_a_healthy_target_is_not_reported_as_serving() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = origin::Http::start("origin");
    let check = "check = { type = \"tcp\", interval = \"100ms\", fall = 1 }";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], check)).await.assert_exit(0);
    let list = async || {
        let list = fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json();
        let app = &list["items"][0];
        (app["state"].as_str().unwrap().to_owned(), app["nodesServing"].as_u64().unwrap(), list.to_string())
    };
    assert_eq!(list().await.0, "serving");
    drop(origin);
    eventually("the app is down", SOON, async || match list().await {
        (state, 0, text) if state == "down" && text.contains("connection refused") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    fleet.cli(["cluster", "status"]).await.assert_exit(0).assert_contains("no healthy target is left");
}

#[tokio::test]
async fn ports_can_be_added_or_allocated_by_the_cluster() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    let listening = async |port: u16| {
        let mut responses = Vec::new();
        for address in fleet.port(port) {
            responses.push(whoami(address).await.is_ok());
        }
        responses
    };
    fleet.apply(&spec::app("web", "8081", &[echo.address()], "")).await.assert_exit(0);
    assert_eq!(listening(8081).await, [true; 3]);
    assert_eq!(listening(8082).await, [false; 3]);
    fleet.apply(&spec::app("web", "8081, 8082", &[echo.address()], "")).await.assert_exit(0);
    assert_eq!((listening(8081).await, listening(8082).await), (vec![true; 3], vec![true; 3]));

    fleet.apply(&spec::app("any", "0", &[echo.address()], "")).await.assert_exit(0);
    let ports = fleet.cli(["app", "ports", "any", "-o", "json"]).await.assert_exit(0).json();
    for port in ports["items"].as_array().unwrap() {
        let number = u16::try_from(port["port"].as_u64().unwrap()).unwrap();
        assert!((20_000..30_000).contains(&number), "{port}");
        let node = fleet.nodes().iter().find(|node| port["node"] == node.name()).unwrap();
        assert_eq!(whoami(node.port(number)).await.unwrap(), "echo");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_port_in_use_by_another_process_fails_a_fixed_listener_and_is_skipped_by_allocation() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    let taken = fleet.node(1).port(9100);
    let other_process = std::net::TcpListener::bind(taken).unwrap();
    let fixed = spec::app("fixed", "9100", &[echo.address()], "");
    let refused = fleet.apply(&fixed).await.assert_exit(1);
    assert!(refused.stderr.contains("port 9100 is in use by"), "{refused}");
    for node in [0, 2] {
        assert!(
            whoami(fleet.node(node).port(9100)).await.is_err(),
            "traffic was shifted before all nodes were ready"
        );
    }
    drop(other_process);
    fleet.apply(&fixed).await.assert_exit(0);
    assert_eq!(whoami(taken).await.unwrap(), "echo");

    // Allocation starts with the lowest port of the pool.
    let _other_process = std::net::TcpListener::bind(fleet.node(1).port(20_000)).unwrap();
    fleet.apply(&spec::app("any", "0", &[echo.address()], "")).await.assert_exit(0);
    let ports = fleet.cli(["app", "ports", "any", "-o", "json"]).await.assert_exit(0).json();
    let port_of = |name: &str| {
        let ports = ports["items"].as_array().unwrap();
        let port = ports.iter().find(|port| port["node"] == name).and_then(|port| port["port"].as_u64());
        u16::try_from(port.unwrap()).unwrap()
    };
    for node in fleet.nodes() {
        assert_eq!(whoami(node.port(port_of(node.name()))).await.unwrap(), "echo");
    }
    assert_eq!(port_of("n1"), 20_000);
    assert_ne!(port_of("n2"), 20_000, "the port is in use by another process");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn updating_rolling_back_and_deleting_an_app_does_not_affect_another_on_the_same_port() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let [one, two, other] = ["one", "two", "other"].map(origin::Http::start);
    let app = |name: &str, host: &str, origin: &origin::Http| {
        let listen = format!("{{ port = 8080, protocol = \"http\", hosts = [\"{host}\"] }}");
        spec::app(name, &listen, &[origin.address()], "")
    };
    let responses = async |host: &str| {
        let mut responses = Vec::new();
        for address in fleet.port(8080) {
            let (status, body) = get_with_host(address, host, "/").await.unwrap();
            responses.push((status.as_u16(), body.trim().to_owned()));
        }
        responses
    };
    let all = |status: u16, body: &str| vec![(status, body.to_owned()); 3];

    fleet.apply(&app("a", "a.test", &one)).await.assert_exit(0);
    fleet.apply(&app("b", "b.test", &other)).await.assert_exit(0);
    assert_eq!((responses("a.test").await, responses("b.test").await), (all(200, "one"), all(200, "other")));
    fleet
        .apply(&app("c", "B.test", &one))
        .await
        .assert_exit(1)
        .assert_contains("cannot share it with app `b`")
        .assert_contains("`b.test`");
    fleet
        .apply(&spec::app("c", "8080", &[one.address()], ""))
        .await
        .assert_exit(1)
        .assert_contains("one uses HTTP and the other TCP");

    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    for address in fleet.port(8080) {
        let stop = stop.clone();
        clients.spawn(async move {
            let mut requests = 0;
            while !stop.is_cancelled() {
                let (status, body) = get_with_host(address, "b.test", "/").await.unwrap();
                assert_eq!((status.as_u16(), body.trim()), (200, "other"), "at {address} after {requests}");
                requests += 1;
            }
            requests
        });
    }
    fleet.apply(&app("a", "a.test", &two)).await.assert_exit(0);
    assert_eq!(responses("a.test").await, all(200, "two"));
    fleet.cli(["app", "rollback", "a"]).await.assert_exit(0);
    assert_eq!(responses("a.test").await, all(200, "one"));
    fleet.cli(["app", "delete", "a", "--yes", "--wait=closed"]).await.assert_exit(0);
    stop.cancel();
    let requests: u32 = clients.join_all().await.into_iter().sum();
    assert!(requests > 50, "{requests} requests");
    assert_eq!(responses("b.test").await, all(200, "other"));
    // A deleted app keeps its host while clients may still be connecting. After that, another app can take it.
    fleet.apply(&app("c", "a.test", &two)).await.assert_exit(0);
    assert_eq!(responses("a.test").await, all(200, "two"));
    assert_eq!(responses("d.test").await, all(404, "no such host"));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_host_moves_between_two_apps_in_one_apply_without_a_failed_request() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let [a, b] = ["a", "b"].map(origin::Http::start);
    let app = |name: &str, hosts: &str, origin: &origin::Http| {
        let listen = format!("{{ port = 8080, protocol = \"http\", hosts = [{hosts}] }}");
        spec::app(name, &listen, &[origin.address()], "")
    };
    let before = app("a", "'a.test', 'x.test'", &a) + &app("b", "'b.test'", &b);
    let after = app("a", "'a.test'", &a) + &app("b", "'b.test', 'x.test'", &b);
    fleet.apply(&before).await.assert_exit(0);

    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    for address in fleet.port(8080) {
        for (host, owners) in [("a.test", &["a"][..]), ("b.test", &["b"]), ("x.test", &["a", "b"])] {
            let stop = stop.clone();
            clients.spawn(async move {
                let mut requests = 0;
                while !stop.is_cancelled() {
                    let (status, body) = get_with_host(address, host, "/").await.unwrap();
                    let is_right = status.as_u16() == 200 && owners.contains(&body.trim());
                    assert!(is_right, "{host} at {address} after {requests}: {status} {body}");
                    requests += 1;
                }
                requests
            });
        }
    }
    let owners = async |host: &str| {
        let mut responses = BTreeSet::new();
        for address in fleet.port(8080) {
            responses.insert(get_with_host(address, host, "/").await.unwrap().1.trim().to_owned());
        }
        responses.into_iter().collect::<Vec<_>>().join("+")
    };
    for (spec, owner) in [(&after, "b"), (&before, "a"), (&after, "b")] {
        fleet.apply(spec).await.assert_exit(0);
        assert_eq!(owners("x.test").await, owner);
    }
    let swapped = app("a", "'b.test'", &a) + &app("b", "'a.test', 'x.test'", &b);
    fleet
        .apply(&swapped)
        .await
        .assert_exit(1)
        .assert_contains("in the same apply: move those in another one");
    assert_eq!(owners("x.test").await, "b");
    stop.cancel();
    let requests: u32 = clients.join_all().await.into_iter().sum();
    assert!(requests > 100, "{requests} requests");
}

/// Tests converting a config of fproxy, the proxy that Flotilla replaces: three apps with four ports each, and a target
/// that does not resolve. One port is 7400, the cluster port, so the nodes use separate traffic addresses.
#[tokio::test]
async fn a_converted_fproxy_config_forwards_traffic_to_all_its_targets() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for node in 0..3 {
        let traffic = Some(fleet.spare_address(node));
        fleet.add(NodeSettings { traffic, zone: format!("z{node}"), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;

    let apps = [
        ("five-thousand", [5001, 5200, 5300, 5400]),
        ("six-thousand", [6001, 6200, 6300, 6400]),
        ("seven-thousand", [7001, 7200, 7300, 7400]),
    ];
    let echoes = apps.map(|(name, _)| [1, 2].map(|number| origin::Echo::start(&format!("{name}-{number}"))));
    let entries: Vec<_> = apps
        .iter()
        .zip(&echoes)
        .map(|((name, ports), echoes)| {
            let mut targets: Vec<_> = echoes.iter().map(|echo| echo.address().to_string()).collect();
            if *name == "six-thousand" {
                targets.push("bad.target.invalid:6003".to_owned());
            }
            serde_json::json!({ "Name": name, "Ports": ports, "Targets": targets })
        })
        .collect();
    let config = fleet.file("config.json", &serde_json::json!({ "Apps": entries }).to_string());
    let converted = fleet.cli(["app", "convert", "--from", "fproxy", &config]).await.assert_exit(0).stdout;
    fleet.cli(["app", "apply", "-f", &fleet.file("apps.toml", &converted)]).await.assert_exit(0);

    for ((_, ports), echoes) in apps.iter().zip(&echoes) {
        let expected: BTreeSet<_> = echoes.iter().map(|echo| echo.name().to_owned()).collect();
        for address in ports.iter().flat_map(|&port| fleet.port(port)) {
            let mut responded = BTreeSet::new();
            eventually(&format!("both targets respond at {address}"), SOON, async || {
                responded.insert(whoami(address).await.map_err(|err| err.to_string())?);
                (responded == expected).then_some(()).ok_or(format!("{responded:?}"))
            })
            .await;
        }
    }
    let address = fleet.port(6400)[0].to_string();
    let balance = fleet.cli(["balance", &address, "-n", "100"]).await.assert_exit(0);
    for echo in &echoes[1] {
        assert!(balance.stdout.contains(echo.name()), "{balance}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_file_tree_fetched_through_a_node_equals_its_source() {
    let Some(wget) = peers::program("wget") else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let source = tempfile::tempdir().unwrap();
    let mut pattern = origin::pattern::Pattern::default();
    for directory in ["", "a", "a/deeper", "b", "b/deeper/and-deeper"] {
        let directory = source.path().join(directory);
        std::fs::create_dir_all(&directory).unwrap();
        // Empty, small, larger than one buffer, and larger than many buffers.
        for (name, size) in [("empty", 0), ("small.txt", 9), ("one-buffer", 70_000), ("large.bin", 3_000_000)]
        {
            let mut content = Vec::new();
            while content.len() < size {
                content.extend_from_slice(pattern.next((size - content.len()) as u64));
            }
            std::fs::write(directory.join(name), content).unwrap();
        }
    }
    let files = origin::Files::start(source.path());
    fleet.apply(&spec::app("files", "\"http:8080\"", &[files.address()], "")).await.assert_exit(0);
    for address in fleet.port(8080) {
        let fetched = tempfile::tempdir().unwrap();
        let output = Command::new(&wget)
            .args([
                "--recursive",
                "--no-verbose",
                "--level=inf",
                "--no-host-directories",
                "--reject=index.html*",
            ])
            .arg(format!("http://{address}/"))
            .current_dir(fetched.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let diff = Command::new("diff").arg("-r").args([source.path(), fetched.path()]).output().unwrap();
        assert!(diff.status.success(), "{}", String::from_utf8_lossy(&diff.stdout));
    }
}

#[tokio::test]
async fn a_custom_binary_adds_extensions_and_apps_that_need_them_are_rejected_if_a_node_lacks_them() {
    let mut fleet = TestFleet::start(env!("CARGO_BIN_EXE_flotilla-with-extensions"), 2).await;
    let origins = ["one", "two"].map(origin::Http::start);
    let targets = [origins[0].address(), origins[1].address()];
    let more = "layers = [\"tag\"]\nbalance = \"custom:first\"\naccess = { signer = \"who\" }";
    let file = fleet.file("web.toml", &spec::app("web", "\"http:9000\"", &targets, more));
    fleet.cli(["app", "apply", "-f", &file]).await.assert_exit(0);
    for address in fleet.port(9000) {
        let (status, headers) = get(address, "/fields?a=b").await.unwrap();
        assert_eq!(status.as_u16(), 200, "{headers}");
        for header in ["x-tagged-by: own program", "x-signed-path: /fields?a=b"] {
            assert!(headers.contains(header), "{headers}");
        }
        for _ in 0..4 {
            assert_eq!(get(address, "/").await.unwrap().1, "one\n", "the strategy picks the first target");
        }
    }
    // The targets of this app come from a custom discovery source.
    let list = fleet.file("targets", &origins[0].address().to_string());
    let listed =
        format!("[[app]]\nname = \"listed\"\nlisten = [\"http:9002\"]\ntargets = [\"custom:file:{list}\"]");
    let file = fleet.file("listed.toml", &listed);
    fleet.cli(["app", "apply", "-f", &file]).await.assert_exit(0);
    for name in ["one\n", "two\n"] {
        for address in fleet.port(9002) {
            eventually("the discovered target responds", SOON, async || match get(address, "/").await?.1 {
                body if body == name => Ok(()),
                other => Err(other),
            })
            .await;
        }
        fleet.file("targets", &origins[1].address().to_string());
    }
    let plain = fleet.add(NodeSettings { program: Some(PROGRAM.into()), ..NodeSettings::default() }).await;
    fleet.join(plain, 0).await;
    fleet.wait_until_settled().await;
    let other = fleet.file("other.toml", &spec::app("other", "\"http:9001\"", &targets, more));
    let refused = fleet.cli(["app", "apply", "-f", &other]).await.assert_exit(1);
    refused
        .assert_contains("app other needs balance strategy `first`, which node n3 does not have")
        .assert_contains("E0206");
    fleet.cli(["app", "list"]).await.assert_exit(0).assert_contains("web");
}

#[tokio::test]
async fn a_table_inherits_only_for_a_client_that_knows_it_does() {
    use flotilla_api::v1::{AppChange, ApplyAppsRequest};
    use flotilla_spec::{AppSpec, Format};

    let fleet = TestFleet::start(PROGRAM, 1).await;
    let client = fleet.node(0).client().await.unwrap();
    for (credentials, merges_tables, is_accepted) in
        [(false, false, false), (true, false, true), (false, true, true)]
    {
        let file = format!(
            "name = 'web'\nlisten = ['http:9012']\ntargets = ['127.0.0.1:1']\n\
             cors = {{ origins = ['https://a.test'], credentials = true }}\n\
             route = [{{ match.path_prefix = '/a', cors.credentials = {credentials} }}]"
        );
        // What the CLI of 0.5 sends.
        let spec = AppSpec::from_text(&file, Format::Toml).unwrap().to_stored();
        let apps = vec![AppChange { spec, if_version: None, merges_tables }];
        let reply = client.clone().apply_apps(ApplyAppsRequest { apps, ..Default::default() }).await;
        assert_eq!(reply.is_ok(), is_accepted, "{reply:?}");
        assert!(reply.err().is_none_or(|refusal| refusal.message().contains("has a table that inherits")));
    }
}
