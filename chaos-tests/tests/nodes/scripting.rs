//! Tests what `docs/scripting.md` promises: commands that can be repeated, and deploy scripts that lose no request.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::Command,
};

use flotilla_chaos_tests::{
    client::whoami,
    load::Load,
    origin::{Echo, Http},
    peers,
    poll::eventually,
    process::{Output, SOON, TestFleet},
    spec,
};
use flotilla_test_tls::Cert;
use futures_util::future::join_all;
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use crate::PROGRAM;

/// A server that takes its time over each request, and fails all of them during its first second.
const BACKEND: &str = r#"
import http.server, socketserver, sys, time
ready = time.time() + 1
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.send_response(200 if time.time() > ready else 500)
        self.send_header("content-length", "2")
        self.send_header("x-token", self.headers.get("x-token", ""))
        self.end_headers()
        time.sleep(0 if self.path == "/healthz" else 0.4)
        self.wfile.write(b"ok")
    def log_message(*_): pass
server = http.server.ThreadingHTTPServer((sys.argv[1], 3000), Handler, False)
server.request_queue_size = 128
# HTTPServer would look up the name of the address, and wait for a resolver.
socketserver.TCPServer.server_bind(server), server.server_activate(), server.serve_forever()
"#;

/// Stands in for `ssh HOST systemctl ACTION web`, and stops a server without any grace.
const SSH: &str = r#"#!/bin/sh
if [ -f "$1.pid" ]; then
    pid=$(cat "$1.pid") && kill -9 "$pid" && rm "$1.pid"
    while grep -qs '^State:.[^Z]' "/proc/$pid/status"; do sleep 0.02; done
fi
[ "$3" = stop ] || { python3 backend.py "$1" >/dev/null 2>&1 & echo $! > "$1.pid"; }
"#;

struct Backends<'a> {
    directory: &'a Path,
    hosts: Vec<String>,
}

impl Backends<'_> {
    fn control(&self, host: &str, action: &str) {
        let mut ssh = Command::new("sh");
        assert!(
            ssh.args(["ssh", host, "systemctl", action])
                .current_dir(self.directory)
                .status()
                .unwrap()
                .success()
        );
    }
}

impl Drop for Backends<'_> {
    fn drop(&mut self) {
        self.hosts.iter().for_each(|host| self.control(host, "stop"));
    }
}

async fn run(fleet: &TestFleet, node: usize, command: &str) -> Output {
    fleet.cli_at(node, command.split(' ')).await
}

async fn targets(fleet: &TestFleet) -> Vec<String> {
    let listed = run(fleet, 0, "target list web -o json").await.assert_exit(0).json();
    let items = listed["items"].as_array().unwrap().iter();
    let mut targets: Vec<_> = items.map(|item| item["target"].as_str().unwrap().to_owned()).collect();
    targets.sort();
    targets
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_recipes_restart_and_replace_all_backends_without_a_failed_request() {
    let Some(_) = peers::program("python3") else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    fleet.file("backend.py", BACKEND);
    fs::set_permissions(fleet.file("ssh", SSH), fs::Permissions::from_mode(0o755)).unwrap();
    let hosts = (0..4).map(|number| fleet.spare_address(number).to_string()).collect();
    let backends = Backends { directory: fleet.directory(), hosts };
    let addresses: Vec<_> = backends.hosts.iter().map(|host| format!("{host}:3000")).collect();
    backends.hosts[..2].iter().for_each(|host| backends.control(host, "start"));
    for address in &addresses[..2] {
        eventually("the backend listens", SOON, async || TcpStream::connect(address).await).await;
    }
    let settings = "check = { path = '/healthz', interval = '1s' }\nbalance = 'round_robin'";
    fleet.apply(&spec::app("web", r#""http:8080""#, &addresses[..2], settings)).await.assert_exit(0);
    for address in &addresses[..2] {
        run(&fleet, 0, &format!("target undrain web {address} --wait")).await.assert_exit(0);
    }

    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/scripting.md")).unwrap();
    let blocks = page.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let mut script = blocks.filter(|block| block.contains("ssh ")).collect::<String>();
    for (written, host) in ["10.0.0.11", "10.0.0.12", "10.0.0.21", "10.0.0.22"].iter().zip(&backends.hosts) {
        script = script.replace(written, host);
    }
    let load = Load::http_keep_alive(fleet.port(8080), "/").clients(12).per_second(24).start();
    symlink(PROGRAM, fleet.directory().join("flotilla")).unwrap();
    let output = tokio::process::Command::new("sh")
        .args(["-c", &script])
        .current_dir(fleet.directory())
        .env("PATH", format!("{}:{}", fleet.directory().display(), std::env::var("PATH").unwrap()))
        .env("HOME", fleet.directory())
        .env_remove("XDG_CONFIG_HOME")
        .env("FLOTILLA_ADDR", fleet.node(1).cluster_address().to_string())
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    load.stop().await.assert_clean();
    assert_eq!(targets(&fleet).await, addresses[2..]);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_undrain_during_a_canary_waits_only_for_the_nodes_that_have_the_target() {
    let (fleet, old, new) = (TestFleet::start(PROGRAM, 2).await, Echo::start("old"), Echo::start("new"));
    fleet.apply(&spec::app("web", "8080", &[old.address()], "")).await.assert_exit(0);
    let canary = format!(
        "[[app]]\nname = 'web'\nlisten = [8080]\ntargets = ['{}']\nrollout = {{ strategy = 'canary', auto_promote = false }}",
        new.address()
    );
    let file = fleet.file("canary.toml", &canary);
    run(&fleet, 0, &format!("app apply -f {file} --no-wait")).await.assert_exit(0);
    for target in [new.address(), old.address()] {
        run(&fleet, 0, &format!("target undrain web {target} --wait")).await.assert_exit(0);
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_edit_during_a_canary_takes_effect_at_once_and_outlasts_its_promotion_or_abort() {
    let (fleet, origins) = (TestFleet::start(PROGRAM, 3).await, ["a", "b", "c"].map(Echo::start));
    let [a, b, c] = origins.each_ref().map(Echo::address);
    let assert_served_by = async |name: &str| {
        for node in 0..3 {
            assert_eq!(whoami(fleet.node(node).port(8080)).await.unwrap(), name);
        }
    };
    fleet.apply(&spec::app("web", "8080", &[a], "")).await.assert_exit(0);
    for (old, (name, new), version, action) in [(a, ("b", b), 2, "abort"), (b, ("c", c), 4, "promote --full")]
    {
        let canary = format!(
            "[[app]]\nname = 'web'\nlisten = [8080]\ntargets = ['{old}']\nrollout = {{ strategy = 'canary', auto_promote = false }}"
        );
        let file = fleet.file("canary.toml", &canary);
        run(&fleet, 0, &format!("app apply -f {file} --no-wait")).await.assert_exit(0);
        let closed = format!("{}:9", fleet.spare_address(0));
        run(&fleet, 1, &format!("target set web {closed} --timeout 3s"))
            .await
            .assert_exit(1)
            .assert_contains("E0313");
        run(&fleet, 1, &format!("target remove web {old}")).await.assert_exit(1).assert_contains("E0312");
        run(&fleet, 1, &format!("target set web {new}"))
            .await
            .assert_exit(0)
            .assert_contains(&format!("{old} is idle"));
        assert_served_by(name).await;

        run(&fleet, 0, &format!("app apply -f {file} --if-version {version}")).await.assert_exit(5);
        run(&fleet, 0, &format!("rollout {action} web --if-version {version}")).await.assert_exit(0);
        eventually("the rollout ends", SOON, async || {
            let described = run(&fleet, 0, "rollout status web -o json").await.json();
            if described["items"][0]["finished"] == true { Ok(()) } else { Err(described) }
        })
        .await;
        assert_served_by(name).await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_drain_waits_for_the_last_session_and_an_undrain_for_the_server() {
    let (mut fleet, old, other) =
        (TestFleet::start(PROGRAM, 3).await, Echo::start("old"), Echo::start("other"));
    let address = old.address();
    fleet.apply(&spec::app("web", "8080", &[address, other.address()], "")).await.assert_exit(0);
    run(&fleet, 0, &format!("target drain web {} --wait", other.address())).await.assert_exit(0);
    let mut session = TcpStream::connect(fleet.node(1).port(8080)).await.unwrap();
    session.write_all(b"hello").await.unwrap();
    run(&fleet, 0, &format!("target undrain web {} --wait", other.address())).await.assert_exit(0);

    let drain = format!("target drain web {address} --wait");
    let open = format!("{}: 1 in flight", fleet.node(1).name());
    run(&fleet, 0, &format!("{drain} --timeout 2s")).await.assert_exit(7).assert_contains(&open);
    drop(session);
    fleet.node_mut(2).kill();
    run(&fleet, 0, &drain).await.assert_exit(0).assert_contains("is down, and was not waited for");

    drop(old);
    let undrain = format!("target undrain web {address} --wait");
    run(&fleet, 0, &format!("{undrain} --timeout 2s"))
        .await
        .assert_exit(7)
        .assert_contains("nothing was changed");
    let _back = Echo::start_at("back", address).unwrap();
    assert_eq!(run(&fleet, 0, &format!("{undrain} -o json")).await.assert_exit(0).json()["changed"], true);
    run(&fleet, 0, "target undrain web misspelt:80 --wait").await.assert_exit(6);
    run(&fleet, 0, &format!("target add web localhost:{}", other.address().port())).await.assert_exit(0);
    run(&fleet, 0, "target drain web 127.0.0.1:9 --wait").await.assert_exit(6);
    let remove = format!("target remove web {} --wait", other.address());
    run(&fleet, 0, &remove).await.assert_exit(1).assert_contains("a name that resolves to it");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_wait_declares_the_only_live_server_idle() {
    let (fleet, live, dead) = (TestFleet::start(PROGRAM, 1).await, Echo::start("live"), Echo::start("dead"));
    let addresses = [live.address(), dead.address()];
    let hosts = [0, 1].map(|number| fleet.spare_address(number));
    let listen = |port: u16| hosts.map(|host| Echo::start_at("mail", (host, port).into()).unwrap());
    let (_first_ports, [_second_port, dead_port]) = (listen(8587), listen(8993));
    let patterns = hosts.map(|host| format!("{host}:*"));
    let named = [format!("localhost:{}", live.address().port()), dead.address().to_string()];
    let settings = "check.interval = '1h'";
    let unchecked =
        format!("pool.ws = {{ targets = {:?}, check = 'none' }}", addresses.map(|at| at.to_string()));
    let apps = [
        spec::app(
            "pools",
            "8082, { port = 8083, pool = 'ws' }",
            &addresses,
            &format!("{settings}\n{unchecked}"),
        ),
        spec::app("web", "8080", &addresses, settings),
        spec::app("named", "8081", &named, settings),
        spec::app("mail", "8587, 8993", &patterns, settings),
    ];
    fleet.apply(&apps.concat()).await.assert_exit(0);
    let servers = (dead, dead_port);
    let [live, dead] = addresses;
    // Every way to name a server.
    let selectors = [
        format!("web {live}"),
        format!("pools {live}"),
        format!("named {live}"),
        format!("named {}", named[0]),
        format!("mail {}:8993", hosts[0]),
        format!("mail {}", patterns[0]),
    ];
    for selector in &selectors {
        for action in ["drain", "drain", "undrain"] {
            run(&fleet, 0, &format!("target {action} {selector} --wait")).await.assert_exit(0);
        }
    }
    drop(servers);
    for selector in &selectors {
        run(&fleet, 0, &format!("target drain {selector} --wait"))
            .await
            .assert_exit(1)
            .assert_contains("E0312");
    }
    let undrain = format!("target undrain pools {dead} --wait --check-pool");
    run(&fleet, 0, &format!("{undrain} default --timeout 2s")).await.assert_exit(7);
    run(&fleet, 0, &format!("{undrain} ws")).await.assert_exit(0);
    run(&fleet, 0, &format!("target undrain mail {} --wait --timeout 2s", patterns[1])).await.assert_exit(7);
    run(&fleet, 0, &format!("target remove web localhost:{} --wait", live.port())).await.assert_exit(6);
    for _ in 0..2 {
        run(&fleet, 0, &format!("target remove web {dead} --wait")).await.assert_exit(0);
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn concurrent_edits_of_targets_all_take_effect() {
    let (fleet, origins) = (TestFleet::start(PROGRAM, 3).await, ["a", "b", "c", "d", "e"].map(Http::start));
    let addresses = origins.each_ref().map(|origin| origin.address().to_string());
    let file = fleet.file("web.toml", &spec::app("web", r#""http:8080""#, &addresses[..2], ""));
    run(&fleet, 0, &format!("app apply -f {file}")).await.assert_exit(0);
    let edit = async |(index, action): (usize, &str)| {
        run(&fleet, index % 3, &format!("target {action} web {}", addresses[index])).await.assert_exit(0);
    };
    join_all([(0, "remove"), (2, "add"), (3, "add"), (4, "add")].map(edit)).await;
    let mut expected = addresses[1..].to_vec();
    expected.sort();
    assert_eq!(targets(&fleet).await, expected);
    run(&fleet, 0, &format!("app plan -f {file}"))
        .await
        .assert_contains("version 5")
        .assert_contains("1 app changes");

    join_all([(1, "remove"), (2, "remove"), (3, "remove")].map(edit)).await;
    run(&fleet, 0, &format!("target remove web {}", addresses[4]))
        .await
        .assert_exit(1)
        .assert_contains("E0312");
    run(&fleet, 0, "target add web a:80 --pool absent")
        .await
        .assert_exit(6)
        .assert_contains("no pool `absent`");
    run(&fleet, 0, "target add web no-port").await.assert_exit(2);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_repeated_command_succeeds_and_says_that_it_changed_nothing() {
    let (fleet, [one, two]) = (TestFleet::start(PROGRAM, 3).await, ["one", "two"].map(Http::start));
    let (leader, two) = (fleet.leader().await, two.address());
    let (follower, node) = ((leader + 1) % 3, fleet.node((leader + 2) % 3).name());
    let web = fleet.file("web.toml", &spec::app("web", r#""http:8080""#, &[one.address()], ""));
    let (one, issued) = (one.address(), Cert::self_signed(&["a.test"]));
    let (cert, key) = (fleet.file("cert", &issued.pem()), fleet.file("key", &issued.key_pem()));
    let commands = format!(
        "app apply -f {web}
         app scale web 2
         app maintenance web on
         app maintenance web on --message soon
         app maintenance web off
         target set web {two}
         target set web {one}
         target add web {two}
         target add web {two} --weight 5
         target weight web {two} 7
         target drain web {two}
         target undrain web {two}
         target remove web {two}
         secret put token -f {key}
         secret put token -f {cert}
         cert import a.test --cert {cert} --key {key}
         team add shop
         team grant shop --port 8080 --target-net 127.0.0.0/8
         team assign shop --app web
         node cordon {node}
         node uncordon {node}
         node drain {node} --quiet-for 1s --deadline 20s
         node undrain {node}
         cluster demote {node}
         cluster promote {node}
         balancer add agent-check agents --port 7402
         cluster transfer-leader {node}"
    );
    let is_changed = async |command: &str| {
        run(&fleet, follower, &format!("{} -o json", command.trim())).await.assert_exit(0).json()["changed"]
            .as_bool()
    };
    let mut wrong = Vec::new();
    for command in commands.lines() {
        let results = [is_changed(command).await, is_changed(command).await];
        wrong.extend((results != [Some(true), Some(false)]).then_some((command, results)));
    }
    assert_eq!(wrong, []);
    // The weight of 7 was set for the server that has been removed.
    run(&fleet, follower, &format!("target add web {two} --weight 50")).await.assert_exit(0);
    assert_eq!(is_changed(&format!("target weight web {two} spec")).await, Some(false));
    let join = format!("cluster join {}", fleet.node(leader).cluster_address());
    for command in
        ["cluster init --name test", "cluster secure", "cluster ca rotate --finish", "app resume web", &join]
    {
        assert_eq!(is_changed(command).await, Some(false), "{command}");
    }
    run(&fleet, 0, "cluster init --name test --insecure").await.assert_exit(1).assert_contains("E0501");
    run(&fleet, 0, "cluster status").await.assert_contains("format level 5");
}
