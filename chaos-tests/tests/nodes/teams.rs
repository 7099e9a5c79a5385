//! Tests team isolation on real nodes: every way to write an app spec, every way to read data, and the restrictions
//! that the data plane enforces.

use std::{fs, net::SocketAddr};

use flotilla_chaos_tests::{
    client::{get_with_host, whoami},
    origin::{Echo, Http},
    poll::eventually,
    process::{Cli, NodeSettings, Output, SOON, TestFleet},
    spec,
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use crate::PROGRAM;

/// A test user with a separate home directory, whose CLI connects to one node.
pub(crate) struct User(Cli);

impl User {
    pub(crate) async fn add(fleet: &TestFleet, name: &str, flags: &str, node: usize) -> Self {
        let token = admin(fleet, &format!("cluster user add {name} {flags}")).await.assert_exit(0).stdout;
        let home = fleet.directory().join(name);
        fs::create_dir(&home).unwrap();
        let user = Self(Cli::new(PROGRAM, home, &fleet.node(node).cluster_address().to_string()));
        user.run(&format!("context add fra --token-file {}", fleet.file(&format!("{name}.token"), &token)))
            .await
            .assert_exit(0);
        user
    }

    pub(crate) async fn run(&self, command: &str) -> Output {
        self.0.run(command.split(' ')).await
    }
}

async fn admin(fleet: &TestFleet, command: &str) -> Output {
    fleet.cli(command.split(' ')).await
}

/// Writes a spec into a new directory, and returns the directory.
fn write_spec_dir(fleet: &TestFleet, name: &str, spec: &str) -> String {
    let folder = fleet.directory().join(name);
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("app.toml"), spec).unwrap();
    folder.display().to_string()
}

async fn wait_for_serving(address: SocketAddr, expected: bool) {
    eventually(&format!("{address} serves: {expected}"), SOON, async || match whoami(address).await {
        result if result.as_ref().is_ok_and(|name| !name.is_empty()) == expected => Ok(()),
        result => Err(format!("{result:?}")),
    })
    .await;
}

#[tokio::test]
async fn a_member_changes_and_sees_only_what_belongs_to_the_team() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let follower = 1 - fleet.leader().await;
    let echo = Echo::start("echo");
    let (target, net) = ([echo.address()], echo.address().ip());
    admin(&fleet, &format!("team add shop --port 9000-9009 --target-net {net} --max-apps 2"))
        .await
        .assert_exit(0);
    admin(&fleet, "cluster user add eve --role deployer --team shpo")
        .await
        .assert_contains("team shpo does not exist");
    let ann = User::add(&fleet, "ann", "--role deployer --team shop", follower).await;
    admin(&fleet, "cluster user add ann --role deployer")
        .await
        .assert_exit(0)
        .assert_contains("updated existing user ann (deployer in team shop)");
    let viewer = User::add(&fleet, "viv", "--role viewer --team shop", follower).await;

    // The first version of `old` is outside the grants. The app can be assigned to the team only once another version
    // serves.
    fleet.apply(&spec::app("bank", "9100", &target, "log = { output = \"none\" }")).await.assert_exit(0);
    fleet.apply(&spec::app("old", "9200", &target, "")).await.assert_exit(0);
    admin(&fleet, "team assign shop --app old")
        .await
        .assert_exit(1)
        .assert_contains("flotilla team grant shop --port 9200");
    fleet.apply(&spec::app("old", "9001", &target, "")).await.assert_exit(0);
    admin(&fleet, "team assign shop --app old").await.assert_exit(0);
    ann.run("app rollback old --to 1").await.assert_exit(1).assert_contains("no grant for port 9200");

    let outside = write_spec_dir(&fleet, "outside", &spec::app("web", "9300", &target, ""));
    for command in ["app apply -f", "app plan -f", "app apply --dry-run -f", "sync --once"] {
        ann.run(&format!("{command} {outside}"))
            .await
            .assert_exit(1)
            .assert_contains("flotilla team grant shop --port 9300");
    }
    let web =
        write_spec_dir(&fleet, "web", &spec::app("web", "9000", &target, "log = { output = \"none\" }"));
    viewer
        .run(&format!("app apply -f {web}"))
        .await
        .assert_exit(1)
        .assert_contains("requires the role deployer");
    ann.run(&format!("app apply -f {web}")).await.assert_exit(0);
    let third = write_spec_dir(&fleet, "third", &spec::app("third", "9002", &target, ""));
    for command in ["app plan", "app apply"] {
        ann.run(&format!("{command} -f {third}")).await.assert_contains("--max-apps 3");
    }

    let file = fleet.file("secret", "content");
    admin(&fleet, &format!("secret put bank -f {file}")).await.assert_exit(0);
    ann.run(&format!("secret put own -f {file}")).await.assert_exit(0);
    admin(&fleet, &format!("secret put own -f {file}")).await.assert_exit(1).assert_contains("shop/own");
    admin(&fleet, &format!("secret put shop/own -f {file}"))
        .await
        .assert_exit(0)
        .assert_contains("secret:own");
    assert_eq!(ann.run("secret list").await.assert_exit(0).stdout.trim(), "own");
    for command in [
        "secret remove bank",
        &format!("secret put bank -f {file}"),
        "app scale bank 1",
        "rollout pause bank",
    ] {
        let output = ann.run(command).await;
        assert!(output.code != Some(0) && output.stderr.contains("bank"), "{command}: {output}");
    }
    for command in
        ["node cordon n1", "audit", "balancer list", "team grant shop --port 80", "cluster user list"]
    {
        ann.run(command).await.assert_exit(1).assert_contains("confined to a team");
    }

    for address in [9000, 9100].into_iter().flat_map(|port| fleet.port(port)) {
        wait_for_serving(address, true).await;
    }
    eventually("both apps have logged", SOON, async || {
        let logs = admin(&fleet, "logs -o json").await.stdout;
        let has = |app: &str| logs.lines().any(|line| line.contains(app) && line.contains("\"TCP\""));
        if has("\"web\"") && has("\"bank\"") { Ok(()) } else { Err(logs) }
    })
    .await;
    for command in
        ["status", "app list", "app ports", "rollout list", "target list", "events", "logs", "team list"]
    {
        let stdout = viewer.run(&format!("{command} -o json")).await.assert_exit(0).stdout;
        assert!(stdout.contains("web") && !stdout.contains("bank"), "{command}: {stdout}");
    }
    for command in ["app describe", "app get", "app history", "rollout status", "events", "logs"] {
        viewer.run(&format!("{command} bank")).await.assert_exit(6);
    }

    ann.run(&format!("app apply -f {web} --prune --yes"))
        .await
        .assert_exit(0)
        .assert_contains("old is being deleted");
    wait_for_serving(fleet.node(0).port(9100), true).await;
    admin(&fleet, "team remove shop").await.assert_exit(1).assert_contains("is still a member");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_enforce_the_target_networks_and_connection_quota_of_a_team() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = Echo::start("echo");
    admin(&fleet, "team add shop --port 9000-9001 --target-net ::1 --max-connections 2").await.assert_exit(0);
    let ann = User::add(&fleet, "ann", "--role deployer --team shop", 0).await;

    // The name passes the leader's check, because the team has one of its addresses. The server listens at the other.
    let target = [format!("localhost:{}", echo.address().port())];
    let apps = spec::app("one", "9000", &target, "resolve = { family = \"v4\" }")
        + &spec::app("two", "9001", &target, "resolve = { family = \"v4\" }\ncheck = \"none\"");
    ann.run(&format!("app apply --no-wait -f {}", write_spec_dir(&fleet, "apps", &apps)))
        .await
        .assert_exit(0);
    eventually("the node refuses the address", SOON, async || {
        let stdout = ann.run("app describe one -o json").await.stdout;
        if stdout.contains("outside the target networks") { Ok(()) } else { Err(stdout) }
    })
    .await;
    admin(&fleet, "team grant shop --target-net 127.0.0.1").await.assert_exit(0);
    let [one, two] = [9000, 9001].map(|port| fleet.node(0).port(port));
    for app in ["one", "two"] {
        ann.run(&format!("rollout status {app} --watch")).await.assert_exit(0);
    }
    fleet.apply(&spec::app("other", "9002", &[echo.address()], "")).await.assert_exit(0);

    let mut held = Vec::new();
    eventually("two connections to one app use up the quota of both", SOON, async || {
        if let Ok(mut stream) = TcpStream::connect(one).await {
            drop(stream.write_all(b"x").await);
            held.push(stream);
        }
        whoami(two).await.map_or(Ok(()), |name| if name.is_empty() { Ok(()) } else { Err(name) })
    })
    .await;
    assert!(held.len() >= 2);
    wait_for_serving(fleet.node(0).port(9002), true).await;
    drop(held);
    wait_for_serving(two, true).await;

    admin(&fleet, "team revoke shop --port 9000-9001")
        .await
        .assert_exit(1)
        .assert_contains("nothing was changed");
    admin(&fleet, "team revoke shop --target-net 127.0.0.1")
        .await
        .assert_exit(1)
        .assert_contains("127.0.0.1 of localhost");
    admin(&fleet, "team add bank --port 9000 --target-net ::1").await.assert_exit(0);
    admin(&fleet, "team assign bank --app one")
        .await
        .assert_exit(1)
        .assert_contains("--target-net 127.0.0.1");
    admin(&fleet, "team revoke shop --target-net 127.0.0.1 --force").await.assert_exit(0);
    wait_for_serving(one, false).await;
    wait_for_serving(two, false).await;
    assert!(fleet.node_mut(0).stop().await.success());
    fleet.node_mut(0).start().await;
    wait_for_serving(fleet.node(0).port(9002), true).await;
    wait_for_serving(two, false).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_limited_deployer_can_neither_prune_other_apps_nor_use_the_key_of_an_admin() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = Echo::start("echo");
    let app = |name, port| spec::app(name, port, &[echo.address()], "");
    fleet.apply(&(app("bank", "9000") + &app("shop-old", "9001"))).await.assert_exit(0);
    let ann = User::add(&fleet, "ann", "--role deployer --app shop-*", 0).await;
    let output = ann
        .run(&format!(
            "app apply -f {} --prune --yes",
            write_spec_dir(&fleet, "apps", &app("shop-web", "9002"))
        ))
        .await;
    assert!(!output.assert_exit(0).assert_contains("shop-old is being deleted").stderr.contains("bank"));

    let contexts = fs::read_dir(fleet.directory().join(".config/flotilla/contexts")).unwrap();
    let mut files = contexts.map(|entry| entry.unwrap().path());
    let context = files.find(|file| fs::read_to_string(file).unwrap().contains("PRIVATE KEY")).unwrap();
    let tls = format!(
        "upstream.tls = {{ certificate = {{ cert = {context:?}, key = {context:?} }}, ca = {context:?} }}"
    );
    let spec_dir = write_spec_dir(
        &fleet,
        "door",
        &spec::app("shop-door", "9003", &[fleet.node(0).cluster_address()], &tls),
    );
    ann.run(&format!("app apply -f {spec_dir}"))
        .await
        .assert_contains("identifies a node or a user of the cluster");

    admin(&fleet, "check").await.assert_contains("user ann is limited to the apps shop-* but is in no team");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_name_passes_nothing_on_to_its_next_bearer() {
    let (mut fleet, target) = (TestFleet::empty(PROGRAM), Http::start("web"));
    let extra_config = "[limits]\naggregator_timeout = '1s'".to_owned();
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    let file = fleet.file("secret", "content");
    admin(&fleet, &format!("secret put api-token -f {file}")).await.assert_exit(0);
    admin(&fleet, "team add shop --secret api-token").await.assert_exit(0);
    admin(&fleet, "team list -o json").await.assert_contains("api-token");
    admin(&fleet, "secret remove api-token").await.assert_exit(0);
    assert!(!admin(&fleet, "team list -o json").await.assert_exit(0).stdout.contains("api-token"));

    admin(&fleet, "team grant shop --secret db").await.assert_exit(0);
    admin(&fleet, "team add bank").await.assert_exit(0);
    let bob = User::add(&fleet, "bob", "--role deployer --team bank", 0).await;
    bob.run(&format!("secret put db -f {file}")).await.assert_exit(0);
    assert!(!admin(&fleet, "team describe shop -o json").await.assert_exit(0).stdout.contains("\"db\""));

    // A team that is above its quota gets all of its secrets back.
    bob.run(&format!("secret put second -f {file}")).await.assert_exit(0);
    admin(&fleet, "team grant bank --max-secrets 1").await.assert_exit(0);
    let backup = fleet.directory().join("backup").display().to_string();
    admin(&fleet, &format!("cluster backup {backup}")).await.assert_exit(0);
    bob.run("secret remove db").await.assert_exit(0);
    admin(&fleet, "team grant shop --secret db").await.assert_exit(0);
    admin(&fleet, &format!("cluster restore {backup} --yes")).await.assert_exit(0);
    bob.run(&format!("secret put third -f {file}"))
        .await
        .assert_contains("max-secrets 1, and this change needs 3");
    assert!(!admin(&fleet, "team describe shop -o json").await.assert_exit(0).stdout.contains("\"db\""));

    for scope in ["node", "fleet"].repeat(2) {
        let limit = format!("limits.rate = {{ per_second = 1, per = '1h', scope = '{scope}' }}");
        let more = format!("{limit}\ncache.default_ttl = '1h'\ncheck = 'none'");
        fleet.apply(&spec::app("web", "'http:8080'", &[target.address()], &more)).await.assert_exit(0);
        let (address, before) = (fleet.node(0).port(8080), target.requests());
        for expected in [200, 429] {
            assert_eq!(get_with_host(address, "web.test", "/").await.unwrap().0, expected, "{scope}");
        }
        assert_eq!(target.requests(), before + 1, "the response came from the deleted app's cache");
        admin(&fleet, "app delete web --yes --no-wait").await.assert_exit(0);
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn of_two_teams_that_apply_one_host_at_once_one_is_refused() {
    use tokio::io::AsyncReadExt as _;
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let mut tokens = Vec::new();
    for team in ["a", "b"] {
        admin(&fleet, &format!("team add {team} --host *.test --port 8080 --target-net 127.0.0.1"))
            .await
            .assert_exit(0);
        let add = format!("cluster user add {team} --role deployer --team {team} --uses 20");
        tokens.push(admin(&fleet, &add).await.assert_exit(0).stdout);
    }
    let (address, target) = (fleet.node(0).admin_address(), Http::start("web"));
    let apply = async |team: usize, round: usize, path: &str| {
        let (name, host) = (format!("app-{team}-{round}"), format!("h{round}.test{path}"));
        let spec = serde_json::json!({ "name": name, "listen": ["http:8080"], "hosts": [host], "targets": [target.address()] });
        let (body, token) =
            (serde_json::json!({ "apps": [{ "spec": spec }] }).to_string(), tokens[team].trim());
        let request = format!(
            "PUT /v1/apps HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let (mut stream, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    for round in 0..5 {
        let (one, other) = tokio::join!(apply(0, round, ""), apply(1, round, "/login"));
        assert_ne!(one.contains("E0621"), other.contains("E0621"), "{one}\n{other}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nothing_comes_to_depend_on_a_secret_that_is_missing() {
    let (fleet, target) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    // A header does not include the byte order mark.
    for (name, content) in [("header", "\u{feff}value"), ("account", "c2VjcmV0")] {
        admin(&fleet, &format!("secret put {name} -f {}", fleet.file(name, content))).await.assert_exit(0);
    }
    let acme = format!(
        "[acme]\ndirectory = 'https://{}/dir'\nterms_agreed = true\nexternal_account = {{ id = 'a', key = 'secret:account' }}\n",
        target.address()
    );
    for more in ["request_headers.set.a = 'secret:header'", ""] {
        fleet
            .apply(&(acme.clone() + &spec::app("web", "'http:8080'", &[target.address()], more)))
            .await
            .assert_exit(0);
    }
    admin(&fleet, "secret remove account").await.assert_contains("`[acme]` uses secret");
    eventually("the first version has retired", SOON, async || {
        let output = admin(&fleet, "secret remove header").await;
        if output.code == Some(0) { Ok(()) } else { Err(output.stderr) }
    })
    .await;
    admin(&fleet, "app rollback web --to 1").await.assert_contains("secret `header` does not exist");
    admin(&fleet, "team add shop --secret a,b").await.assert_contains("expected one name");
}
