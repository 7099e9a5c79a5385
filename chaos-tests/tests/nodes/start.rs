//! Tests every way to start a node, with apps that need every kind of state: certificates, secrets, a Wasm module and
//! an automatically assigned port.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use flotilla_chaos_tests::{
    client::{get, get_with_host},
    network, origin,
    poll::eventually,
    process::{NodeSettings, Output, SOON, TestFleet},
    spec,
    wasm::noop_filter,
};
use flotilla_raft_store::LastKnownGoodFile;
use flotilla_test_tls::Params;
use serde_json::json;
use tokio::{net::UdpSocket, process::Command, task::JoinSet, time::timeout};

use crate::{
    PROGRAM,
    https::{acme_server::AcmeServer, http3, orders},
};

/// The index of the test node that is restarted. It is the only node whose data is on a small tmpfs rather than an
/// ordinary disk.
const NODE: usize = 2;
const DISK: &str = "/mnt/disk";
const MOUNT: &str = "ip link set lo up; mount -t tmpfs none /mnt; mkdir /mnt/disk; mount -t tmpfs -o size=160m none /mnt/disk";
const KEY_SET: &str = r#"{"keys":[{"kty":"oct","k":"bWFkZS11cC1mb3ItdGhpcy10ZXN0LWFsb25lLTAxMjM"}]}"#;

/// A test fleet with one app for each kind of state that a node must restore at startup.
struct Deployment {
    fleet: TestFleet,
    /// The CA certificates with which a client verifies all apps of the test.
    roots: String,
    /// Host name and port of each HTTPS app in the test deployment.
    sites: Vec<(&'static str, u16)>,
    /// The port that the fleet has assigned on the restarted node ([`NODE`]) to the test app that has a WebAssembly
    /// filter.
    chosen_port: u16,
    origin: origin::Http,
    _udp_origin: JoinSet<()>,
}

impl Deployment {
    /// Starts a three-node test cluster. `node` holds the settings of the third node.
    async fn start(node: NodeSettings) -> Self {
        let mut fleet = TestFleet::empty(PROGRAM);
        for (number, settings) in
            [NodeSettings::default(), NodeSettings::default(), node].into_iter().enumerate()
        {
            fleet.add(NodeSettings { zone: format!("z{number}"), heartbeat_ms: 300, ..settings }).await;
        }
        fleet.init(0).await;
        fleet.join(1, 0).await;
        fleet.join(2, 0).await;
        fleet.wait_until_settled().await;

        let (origin, udp) = (origin::Http::start("origin"), UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let (target, udp_target) = ([origin.address()], [udp.local_addr().unwrap()]);
        let mut udp_origin = JoinSet::new();
        udp_origin.spawn(async move {
            let mut datagram = [0; 64];
            while let Ok((length, from)) = udp.recv_from(&mut datagram).await {
                udp.send_to(&datagram[..length], from).await.unwrap();
            }
        });
        let (imported, secret) = (self_signed("imported.test"), self_signed("secret.test"));
        let (cert, key) = (fleet.file("imported.pem", &imported.0), fleet.file("imported.key", &imported.1));
        fleet.cli(["cert", "import", "imported.test", "--cert", &cert, "--key", &key]).await.assert_exit(0);
        put_secret(&fleet, "site", &format!("{}{}", secret.0, secret.1)).await.assert_exit(0);
        put_secret(&fleet, "users", &users("ann")).await.assert_exit(0);
        fs::write(fleet.directory().join("idle.wasm"), noop_filter(b"start")).unwrap();
        let app = |name, listen, extra: &str| spec::app(name, listen, &target, extra);
        let apps = [
            app("imported", "\"https:9443\"", "hosts = [\"imported.test\"]\ntls = {}"),
            app(
                "internal",
                "\"https:9444\"",
                "hosts = [\"shop.internal\"]\ntls = { internal = true, http3 = true }",
            ),
            app(
                "secret",
                "\"https:9445\"",
                "tls = { certificate = { cert = \"secret:site\", key = \"secret:site\" } }\naccess = { basic = { file = \"secret:users\" } }",
            ),
            app(
                "filter",
                "\"http:0\"",
                "filter = [{ name = \"idle\", wasm = \"idle.wasm\" }]\nlog = { output = \"file:access.log\" }",
            ),
            app(
                "proxied",
                r#"{ port = 9081, protocol = "http", proxy_protocol = "require", trusted_proxies = ["127.0.0.0/8"] }"#,
                "",
            ),
            spec::app("udp", "\"udp:9053\"", &udp_target, "check = \"none\""),
        ];
        fleet.apply(&apps.concat()).await.assert_exit(0);

        // One app is the target of another, and requires the client certificate that the internal CA issues to it.
        let internal_ca = fleet.cli(["cert", "ca"]).await.assert_exit(0).stdout;
        put_secret(&fleet, "ca", &internal_ca).await.assert_exit(0);
        let strict = "hosts = [\"strict.internal\"]\ntls = { internal = true, client_ca = \"secret:ca\" }";
        let caller = "check = \"none\"\nupstream = { tls = { ca = \"secret:ca\", server_name = \"strict.internal\", internal = true } }";
        let caller = spec::app("caller", "\"http:9080\"", &[fleet.node(NODE).port(9446)], caller);
        fleet.apply(&(app("strict", "\"https:9446\"", strict) + &caller)).await.assert_exit(0);

        let roots = fleet.file("roots.pem", &[internal_ca, imported.0, secret.0].concat());
        let sites = vec![("imported.test", 9443), ("shop.internal", 9444), ("secret.test", 9445)];
        let chosen_port = chosen_port(&fleet).await.unwrap();
        Self { fleet, roots, sites, chosen_port, origin, _udp_origin: udp_origin }
    }

    /// Adds an app with an ACME certificate to the test cluster. Does nothing if the test ACME server is not installed.
    async fn add_acme(&mut self) {
        let Some(authority) = AcmeServer::start(&self.fleet, 0).await else { return };
        authority.install_ca(&self.fleet).await;
        let app =
            orders::app("acme", "\"https:9447\"", "\"acme.example\"", &self.origin.address().to_string());
        self.fleet.apply(&(authority.settings("") + &app)).await.assert_exit(0);
        put_secret(&self.fleet, "pebble", "no CA")
            .await
            .assert_exit(2)
            .assert_contains("`[acme]` cannot use");
        let roots =
            [&self.roots.clone().into(), &authority.root()].map(|path: &PathBuf| fs::read(path).unwrap());
        fs::write(&self.roots, roots.concat()).unwrap();
        self.sites.push(("acme.example", 9447));
    }

    /// Waits until the restarted node reports that it is ready, and checks that it already serves every app at that
    /// moment.
    async fn assert_serves(&self, when: &str) {
        let node = self.fleet.node(NODE);
        eventually(&format!("the node is ready {when}"), SOON, async || {
            let (status, text) = get(node.admin_address(), "/readyz").await?;
            // A node whose disk fails has started too, but leaves the load balancers once it misses a log entry.
            if status == 200 || text.contains("cannot follow the log") { Ok(()) } else { Err(text) }
        })
        .await;
        for (host, port) in &self.sites {
            let resolve = format!("{host}:{port}:{}", node.port(*port).ip());
            let url = format!("https://{host}:{port}/");
            curl(when, &["--cacert", &self.roots, "--resolve", &resolve, "-u", "ann:password", &url]).await;
        }
        curl(when, &[&format!("http://{}/", node.port(self.chosen_port))]).await;
        curl(when, &["-H", "Host: strict.internal", &format!("http://{}/", node.port(9080))]).await;
        curl(when, &["--haproxy-protocol", &format!("http://{}/", node.port(9081))]).await;
        let connection = http3::connect(&http3::client(Path::new(&self.roots)), node.port(9444)).await;
        connection.unwrap_or_else(|error| panic!("HTTP/3 {when}: {error}")).close(0_u8.into(), b"");
        eventually(&format!("UDP {when}"), SOON, async || udp_echo(node.port(9053)).await).await;
    }

    /// Waits until the cluster state that the node has saved to disk for its next start (its last known good state)
    /// contains every app.
    async fn wait_until_persisted(&self) {
        let node = self.fleet.node(NODE);
        let apps = self.fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json()["items"]
            .as_array()
            .unwrap()
            .len();
        eventually("the node has stored its last known good state", SOON, async || {
            let served = LastKnownGoodFile::open(&node.data_dir()).1.ok_or("nothing is stored".to_owned())?;
            let serves =
                |app: &&_| served.fleet.newest_serving_generation(served.identity.node, app).is_some();
            let count = served.fleet.apps.keys().filter(serves).count();
            if count == apps { Ok(()) } else { Err(format!("{count} of {apps} apps")) }
        })
        .await;
    }

    async fn assert_serves_until_rejoined(&self, old_id: u64) {
        eventually("the node rejoins", SOON * 2, async || {
            self.assert_serves("during a rejoin").await;
            let id = node_id(&self.fleet).await?;
            if id == old_id { Err("the node still has its old id".to_owned()) } else { Ok(()) }
        })
        .await;
        self.fleet.wait_until_settled().await;
        self.assert_serves("after a rejoin").await;
    }

    async fn upgrade(&self) -> Output {
        let file = self.fleet.directory().join(self.fleet.node(NODE).name()).join("node.toml");
        self.fleet.cli_at(NODE, ["node", "upgrade", "-f", file.to_str().unwrap()]).await
    }

    async fn stop(&mut self) {
        assert!(self.fleet.node_mut(NODE).stop().await.success());
    }

    async fn start_and_assert_serves(&mut self, when: &str) {
        self.fleet.node_mut(NODE).start().await;
        self.assert_serves(when).await;
    }
}

/// Returns a self-signed certificate for `host` and its private key, both in PEM.
fn self_signed(host: &str) -> (String, String) {
    let cert = Params::leaf(&[host]).common_name(host).self_signed();
    (cert.pem(), cert.key_pem())
}

fn users(name: &str) -> String {
    format!("{name}:{}\n", bcrypt::hash("password", 4).unwrap())
}

async fn put_secret(fleet: &TestFleet, name: &str, content: &str) -> Output {
    fleet.cli(["secret", "put", name, "-f", &fleet.file("secret", content)]).await
}

async fn chosen_port(fleet: &TestFleet) -> Option<u16> {
    let ports = fleet.cli_at(0, ["app", "ports", "filter", "-o", "json"]).await.assert_exit(0).json();
    let port = ports["items"].as_array()?.iter().find(|port| port["node"] == fleet.node(NODE).name())?;
    u16::try_from(port["port"].as_u64()?).ok()
}

async fn node_id(fleet: &TestFleet) -> Result<u64, String> {
    let status = fleet.node(0).status().await.map_err(|status| status.message().to_owned())?;
    let node = status.nodes.iter().find(|node| node.name == fleet.node(NODE).name());
    node.map(|node| node.id).ok_or("the node is not a member".to_owned())
}

async fn curl(when: &str, arguments: &[&str]) {
    let run = Command::new("curl").args(["-sSf", "--max-time", "20"]).args(arguments).output().await.unwrap();
    assert!(run.status.success(), "{when}: {arguments:?}: {}", String::from_utf8_lossy(&run.stderr));
}

async fn udp_echo(address: SocketAddr) -> std::io::Result<()> {
    let socket = UdpSocket::bind("127.0.0.1:0").await?;
    socket.connect(address).await?;
    socket.send(b"ping").await?;
    let mut reply = [0; 4];
    timeout(Duration::from_secs(1), socket.recv(&mut reply)).await??;
    assert_eq!(&reply, b"ping");
    Ok(())
}

async fn sh(script: &str) -> bool {
    Command::new("sh").args(["-c", script]).stderr(Stdio::null()).status().await.unwrap().success()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn every_app_serves_after_an_upgrade_without_a_quorum_and_with_damaged_files() {
    if flotilla_chaos_tests::peers::program("curl").is_none() {
        return;
    }
    let mut deployment = Deployment::start(NodeSettings::default()).await;
    deployment.add_acme().await;
    deployment.assert_serves("at first").await;
    deployment.upgrade().await.assert_exit(0);
    deployment.assert_serves("after an upgrade").await;
    deployment.wait_until_persisted().await;

    deployment.fleet.node_mut(0).kill();
    deployment.fleet.node_mut(1).kill();
    deployment.stop().await;
    deployment.start_and_assert_serves("after a restart without a quorum").await;

    // Without a quorum the node cannot rejoin, so it has only its last known good state.
    deployment.stop().await;
    let data_dir = deployment.fleet.node(NODE).data_dir();
    fs::write(data_dir.join("log/db"), "damaged").unwrap();
    fs::write(data_dir.join("trust/certificates.json"), "damaged").unwrap();
    deployment.start_and_assert_serves("with a damaged store and node certificate").await;
    deployment.upgrade().await.assert_exit(0);
    deployment.assert_serves("after an upgrade without a store").await;

    deployment.fleet.node_mut(0).start().await;
    let before = eventually("n1 knows n3", SOON, async || node_id(&deployment.fleet).await).await;
    deployment.fleet.node_mut(1).start().await;
    deployment.assert_serves_until_rejoined(before).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn every_app_serves_after_a_restart_or_an_upgrade_on_a_full_or_read_only_disk() {
    if !network::enter_namespace(MOUNT) {
        return;
    }
    let on_disk = NodeSettings { data_dir: Some(Path::new(DISK).join("data")), ..NodeSettings::default() };
    let mut deployment = Deployment::start(on_disk).await;
    deployment.wait_until_persisted().await;

    deployment.stop().await;
    assert!(!sh(&format!("cat /dev/zero >{DISK}/junk")).await, "`cat` fails when the disk is full");
    deployment.start_and_assert_serves("on a full disk").await;
    deployment.upgrade().await.assert_exit(0);
    deployment.assert_serves("after an upgrade on a full disk").await;

    deployment.stop().await;
    assert!(sh(&format!("rm {DISK}/junk && mount -o remount,ro {DISK}")).await);
    deployment.start_and_assert_serves("on a read-only disk").await;
    deployment.fleet.cli_at(NODE, ["cert", "ca"]).await.assert_exit(0).assert_contains("BEGIN CERTIFICATE");
    // The old process resumes although it cannot open its store either.
    let script = format!("#!/bin/sh\nFLOTILLA_FAILS_TO_TAKE_OVER=1 exec {PROGRAM} \"$@\"\n");
    let failing = deployment.fleet.file("failing", &script);
    assert!(sh(&format!("chmod +x {failing}")).await);
    let arguments = ["node", "upgrade", "--data-dir", &format!("{DISK}/data"), "--binary", &failing];
    deployment
        .fleet
        .cli_at(NODE, arguments)
        .await
        .assert_exit(1)
        .assert_contains("the old process keeps running");
    deployment.assert_serves("after a failed upgrade on a read-only disk").await;
    deployment.upgrade().await.assert_exit(0);
    deployment.assert_serves("after an upgrade on a read-only disk").await;

    assert!(sh(&format!("mount -o remount,rw {DISK}")).await);
    deployment
        .fleet
        .apply(&spec::app("later", "9000", &[deployment.origin.address()], ""))
        .await
        .assert_exit(0);
    deployment.wait_until_persisted().await;

    // The node is killed right after it has decided to rejoin, and its disk fails.
    let status = deployment.fleet.node(0).status().await.unwrap();
    let before = node_id(&deployment.fleet).await.unwrap();
    let addresses = [deployment.fleet.node(0).cluster_address()];
    let rejoin =
        json!({ "cluster": status.id, "cluster_name": status.name, "node": before, "addresses": addresses });
    deployment.stop().await;
    fs::write(format!("{DISK}/data/rejoin.json"), rejoin.to_string()).unwrap();
    assert!(sh(&format!("mount -o remount,ro {DISK}")).await);
    deployment.start_and_assert_serves("in the middle of a rejoin on a read-only disk").await;
    deployment.upgrade().await.assert_exit(0);
    deployment.assert_serves("after an upgrade in the middle of a rejoin").await;
    assert!(sh(&format!("mount -o remount,rw {DISK}")).await);
    deployment.assert_serves_until_rejoined(before).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_is_not_ready_while_a_port_is_closed_that_another_node_serves() {
    let mut fleet = TestFleet::start(PROGRAM, 2).await;
    let echo = origin::Echo::start("echo");
    let app = |name, port| spec::app(name, port, &[echo.address()], "");
    fleet.apply(&(app("web", "9000") + &app("mail", "9001"))).await.assert_exit(0);
    let admin = fleet.node(0).admin_address();
    // A port that only a new app needs does not affect readiness.
    let _taken = TcpListener::bind(fleet.node(0).port(9002)).unwrap();
    fleet.apply(&app("new", "9002")).await.assert_exit(1);
    assert_eq!(get(admin, "/readyz").await.unwrap().0, 200);

    assert!(fleet.node_mut(0).stop().await.success());
    let taken = TcpListener::bind(fleet.node(0).port(9000)).unwrap();
    fleet.node_mut(0).start().await;
    eventually("only the other app is ready", SOON, async || {
        assert_eq!(get(admin, "/readyz?app=web").await?.0, 503);
        for (path, expected) in [("/readyz?app=mail", 200), ("/readyz", 503), ("/readyz?draining=ok", 503)] {
            let (status, text) = get(admin, path).await?;
            (status == expected).then_some(()).ok_or(text)?;
        }
        Ok::<_, String>(())
    })
    .await;
    let (_, text) = get(admin, "/readyz").await.unwrap();
    assert!(text.contains("app `web` is not serving on this node") && text.contains("9000"), "{text}");
    drop(taken);
    eventually("the node is ready", SOON, async || {
        let (status, text) = get(admin, "/readyz").await?;
        if status == 200 { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_shared_port_accepts_only_when_all_of_its_apps_serve() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = origin::Http::start("origin");
    // More apps than the agent acts on at once.
    let app = |number| {
        let hosts = format!("hosts = [\"app-{number}.test\"]\ncheck = \"none\"");
        spec::app(&format!("app-{number}"), "\"http:9000\"", &[origin.address()], &hosts)
    };
    fleet.apply(&(100..180).map(app).collect::<String>()).await.assert_exit(0);
    let address = fleet.node(0).port(9000);
    let status =
        async || get_with_host(address, "app-179.test", "/").await.map(|(status, _)| status.as_u16());

    let file = fleet.directory().join(fleet.node(0).name()).join("node.toml");
    let client = async {
        loop {
            assert_eq!(status().await, Ok(200), "during an upgrade");
        }
    };
    // Cancel-safe: the client is not needed after the upgrade.
    tokio::select! {
        upgraded = fleet.cli_at(0, ["node", "upgrade", "-f", file.to_str().unwrap()]) => drop(upgraded.assert_exit(0)),
        () = client => {}
    }

    assert!(fleet.node_mut(0).stop().await.success());
    let first_response = timeout(SOON, async {
        loop {
            match status().await {
                Ok(status) => break status,
                Err(_refused) => tokio::task::yield_now().await,
            }
        }
    });
    let (first, ()) = tokio::join!(first_response, fleet.node_mut(0).start());
    assert_eq!(first, Ok(200), "after a restart");
}

/// Tests that an in-place binary upgrade starts the binary that a symlink currently points to, whether the node was
/// started through that symlink by an absolute path, a relative path or `PATH`. The node logs to a full disk, and is
/// finally stopped while the process that the upgrade replaced is still exiting.
#[tokio::test]
#[ignore = "long scenario"]
async fn an_upgrade_starts_the_current_target_of_the_link_however_the_node_was_started() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let root = fleet.directory().to_owned();
    // Scripts would hide the link from the node. The build directory is usually on the program's file system.
    let releases = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let release = |name: &str| releases.path().join(name).join("flotilla");
    for name in ["one", "two"] {
        fs::create_dir(releases.path().join(name)).unwrap();
        fs::hard_link(PROGRAM, release(name))
            .or_else(|_| fs::copy(PROGRAM, release(name)).map(drop))
            .unwrap();
    }
    let current = root.join("current");
    let point_to = |name: &str| {
        drop(fs::remove_file(&current));
        symlink(releases.path().join(name), &current).unwrap();
    };
    let (root, current) = (root.display(), current.display());
    let launcher = fleet.file("launcher", "");
    assert!(sh(&format!("chmod +x {launcher}")).await);
    fleet.prepare(NodeSettings { program: Some(launcher.into()), ..NodeSettings::default() });
    for command in [
        format!("exec {current}/flotilla"),
        format!("cd {root}; exec current/flotilla"),
        format!("cd {current}; export PWD; exec ./flotilla"),
        format!("PATH=/nowhere:{current}; exec flotilla"),
    ] {
        point_to("one");
        fleet.file("launcher", &format!("#!/bin/sh\n{command} \"$@\" 2>/dev/full\n"));
        fleet.node_mut(0).start().await;
        for name in ["two", "one"] {
            point_to(name);
            let file = format!("{root}/n1/node.toml");
            let output = eventually("the node is upgraded", SOON, async || {
                let run = fleet.cli_at(0, ["node", "upgrade", "-f", &file]).await;
                if run.code == Some(0) { Ok(run.stdout + &run.stderr) } else { Err(run.stderr) }
            })
            .await;
            let pid = output.split_once("(process ").and_then(|(_, rest)| rest.split_once(')')).unwrap().0;
            let runs = fs::read_link(format!("/proc/{pid}/exe")).unwrap();
            assert_eq!(runs, release(name).canonicalize().unwrap(), "{command}");
        }
        assert!(fleet.node_mut(0).stop().await.success());
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_secret_is_rejected_if_a_serving_or_pending_generation_cannot_load_it() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = origin::Http::start("origin");
    let ((cert, key), (next_cert, next_key)) = (self_signed("a.test"), self_signed("a.test"));
    let pair = format!("{cert}{key}");
    let tls = |extra: &str| format!("tls = {{ certificate = \"secret:pair\"{extra} }}");
    let jwt =
        |fields: &str| format!("access = {{ jwt = {{ {fields}, issuer = \"i\", audience = [\"a\"] }} }}");
    let upstream = |fields: &str| format!("upstream = {{ tls = {{ {fields} }} }}");
    let service = |kind: &str| {
        let tls = format!("tls = {{ ca = \"secret:{}\" }}", kind.replace('_', "-"));
        format!("access = {{ {kind} = {{ targets = [\"{}\"], {tls} }} }}", origin.address())
    };
    // The name of a secret and its app, valid content, how the app uses it, and the role named in the error.
    let uses = [
        ("pair", pair.clone(), tls(""), "a server certificate"),
        (
            "key",
            key.clone(),
            "tls = { certificate = { cert = \"secret:cert\", key = \"secret:key\" } }".into(),
            "a server",
        ),
        ("clients", cert.clone(), tls(", client_ca = \"secret:clients\""), "the CA of clients"),
        ("servers", cert.clone(), upstream("ca = \"secret:servers\""), "the CA of upstream servers"),
        (
            "identity",
            pair,
            upstream("ca = \"secret:servers\", certificate = \"secret:identity\""),
            "a client certificate",
        ),
        ("forward", cert.clone(), service("forward"), "the CA of upstream servers"),
        ("ext-authz", cert.clone(), service("ext_authz"), "the CA of upstream servers"),
        ("users", users("ann"), "access = { basic = { file = \"secret:users\" } }".into(), "a password file"),
        (
            "keys",
            KEY_SET.to_owned(),
            jwt("jwks = \"secret:keys\", algorithms = [\"HS256\"]"),
            "a JWT key set",
        ),
        (
            "issuer",
            cert.clone(),
            jwt(&format!("jwks = \"https://{}/\", ca = \"secret:issuer\"", origin.address())),
            "the CA of a JWKS server",
        ),
    ];
    put_secret(&fleet, "cert", &cert).await.assert_exit(0);
    let mut apps = String::new();
    for (port, (name, good, using, _)) in (9000..).zip(&uses) {
        put_secret(&fleet, name, good).await.assert_exit(0);
        let listen = format!("\"http{}:{port}\"", if using.starts_with("tls") { "s" } else { "" });
        apps += &spec::app(name, &listen, &[origin.address()], &format!("check = \"none\"\n{using}"));
    }
    let file = fleet.file("apps.toml", &apps);
    // It does not matter whether they serve yet.
    fleet.cli(["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
    for (name, good, _, role) in &uses {
        let refused =
            put_secret(&fleet, name, "bob:$apr1$abcdefgh$0123456789abcdefghijk.\n").await.assert_exit(2);
        let refused = refused
            .assert_contains(&format!("secret `{name}` as {role}"))
            .assert_contains(&format!("secret:{name}"));
        assert!(!refused.stderr.contains("0123456789abcdefghijk"), "{}", refused.stderr);
        put_secret(&fleet, name, good).await.assert_exit(0);
    }
    let with_md5 =
        put_secret(&fleet, "users", &(users("eve") + "\nbob:$apr1$abcdefgh$0123456789abcdefghijk.")).await;
    with_md5.assert_exit(0).assert_contains("user `bob`: hashed with MD5");
    eventually("the status names the line", SOON, async || {
        let status = fleet.cli(["status"]).await;
        if status.stdout.contains("user `bob`") { Ok(()) } else { Err(status) }
    })
    .await;
    put_secret(&fleet, "unused", "anything").await.assert_exit(0);

    // A certificate and key in two secrets can be replaced so that they match at every step.
    put_secret(&fleet, "cert", &next_cert)
        .await
        .assert_exit(2)
        .assert_contains("secret:key does not match secret:cert")
        .assert_contains("the old and the new key together");
    for (name, content) in [("key", &format!("{key}{next_key}")), ("cert", &next_cert), ("key", &next_key)] {
        put_secret(&fleet, name, content).await.assert_exit(0);
    }

    // The serving generation is checked while the next one, which does not use the secret, is not ready.
    let listen = "\"http:9100\"";
    let with_secret = "access = { basic = { file = \"secret:staff\" } }";
    put_secret(&fleet, "staff", &users("ann")).await.assert_exit(0);
    fleet.apply(&spec::app("staff", listen, &[origin.address()], with_secret)).await.assert_exit(0);
    let closed = SocketAddr::from((fleet.spare_address(0), 1));
    let file = fleet.file("next.toml", &spec::app("staff", listen, &[closed], ""));
    fleet.cli(["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
    put_secret(&fleet, "staff", "no hash").await.assert_exit(2).assert_contains("app staff cannot use");
    fleet
        .cli(["secret", "remove", "staff"])
        .await
        .assert_exit(1)
        .assert_contains("app staff uses secret `staff`");
    fleet.apply(&spec::app("staff", listen, &[origin.address()], "")).await.assert_exit(0);
    eventually("the secret is unused", SOON, async || {
        let run = fleet.cli(["secret", "remove", "staff"]).await;
        if run.code == Some(0) { Ok(()) } else { Err(run.stderr) }
    })
    .await;
}

#[tokio::test]
async fn a_node_gets_no_transparent_huge_pages_whatever_the_host_is_set_to() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let status = fs::read_to_string(format!("/proc/{}/status", fleet.node(0).pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}
