//! Starts nodes of the current build on the data of released clusters with mTLS, users, secrets and certificates, and
//! checks what they report and serve.
//!
//! The certificates, tokens and bans in the data expire. The nodes and the CLI therefore run with a clock that is set
//! back to the time when the data was written.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use bytes::Bytes;
use flotilla_chaos_tests::{
    network,
    origin::Http,
    poll::eventually,
    process::{Cli, Output, SOON, SkewedClock, TestFleet},
};
use http::Response;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    client::{Failure, request, send, send_from, send_tls},
    data::{check_preserved, prepare, remove_wording, restart},
    fixture_path, from_hex, read_fixture,
};
use crate::PROGRAM;

/// The home directory of the user `admin` in the archive, with that user's context.
const ADMIN_HOME: &str = "home";
/// The user `reader` with the password `open-sesame`, from the secret `users`.
const BASIC_AUTH: (&str, &str) = ("authorization", "Basic cmVhZGVyOm9wZW4tc2VzYW1l");
/// The content of the secret `keys`.
const API_KEY: (&str, &str) = ("x-api-key", "0123456789abcdef0123456789abcdef");

#[tokio::test]
#[ignore = "long scenario"]
async fn the_data_of_version_0_2_is_loaded_completely() {
    check(2, "2026-12-25T19:20:00Z").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_data_of_version_0_3_is_loaded_completely() {
    check(3, "2026-12-29T02:00:00Z").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_data_of_version_0_4_is_loaded_completely() {
    check(4, "2026-12-31T09:38:00Z").await;
}

#[tokio::test]
async fn the_data_of_version_0_5_is_loaded_completely() {
    check(5, "2027-01-05T17:14:00Z").await;
}

/// Checks the data of version 0.`minor`, with a clock that starts at `time`, shortly after its nodes were killed.
async fn check(minor: u8, time: &str) {
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let _targets = [3001, 3002, 3003]
        .map(|port| Http::start_at(&format!("t{port}"), ([127, 0, 0, 1], port).into()).unwrap());
    let mut cluster = StoredCluster::start(format!("0.{minor}"), time.parse().unwrap()).await;
    cluster.check_node_file().await;
    check_state(&cluster, minor).await;
    cluster.finalize().await;
    restart(&mut cluster.fleet).await;
    check_state(&cluster, minor).await;

    cluster.check_user_tokens().await;
    if minor >= 5 {
        cluster.check_earlier_bundle().await;
        cluster.check_held_rollback().await;
    }
    cluster.check_change().await;
}

/// Runs the checks that change nothing.
async fn check_state(cluster: &StoredCluster, minor: u8) {
    cluster.check_reports().await;
    cluster.check_http().await;
    cluster.check_tls().await;
    cluster.run("cluster verify ../fra.flotilla").await.assert_exit(0);
    if minor >= 3 {
        cluster.check_output("team list", "teams").await;
        cluster.run("team describe retail").await.assert_exit(0).assert_contains("store.test");
        cluster.run("cluster verify ../fra.flotilla --recovery-key ../recovery.token").await.assert_exit(0);
        cluster.check_restrictions().await;
    }
    if minor >= 4 {
        cluster.run("app get closed -o toml").await.assert_exit(0).assert_contains("127.0.0.1:3003");
    }
    if minor >= 5 {
        cluster
            .run("app get saas -o toml")
            .await
            .assert_exit(0)
            .assert_contains("failover")
            .assert_contains("utm_*");
        cluster.wait_for_page("second").await;
        cluster.check_domains().await;
    }
}

/// Three running nodes, and the files of the archive that they were started from.
struct StoredCluster {
    version: String,
    fleet: TestFleet,
    clock: SkewedClock,
}

impl StoredCluster {
    async fn start(version: String, time: Timestamp) -> Self {
        let mut fleet = prepare(&version);
        let ahead_seconds = time.as_second() - Timestamp::now().as_second();
        let clock = SkewedClock::new(fleet.directory(), "clock", ahead_seconds);
        for node in 0..3 {
            fleet.node_mut(node).settings_mut().clock = Some(clock.clone());
            fleet.node_mut(node).start().await;
        }
        Self { version, fleet, clock }
    }

    /// Retries until every member has announced its new version.
    async fn finalize(&self) {
        eventually("the upgrade is finalized", SOON, async || {
            let output = self.run("cluster finalize --yes").await;
            if output.code == Some(0) { Ok(()) } else { Err(output) }
        })
        .await;
    }

    async fn check_reports(&self) {
        let mut audit = self.read_json("audit");
        if self.version == "0.2" {
            remove_wording(&mut audit, "what");
        }
        self.wait_for_json(ADMIN_HOME, "audit", &audit).await;
        for (command, fixture) in
            [("app list", "app-list"), ("cluster user list", "users"), ("secret list", "secrets")]
        {
            self.check_output(command, fixture).await;
        }
        for app in ["web", "inner", "bought", "ordered", "names"] {
            self.check_output(&format!("app get {app}"), app).await;
            self.check_output(&format!("app history {app}"), &format!("{app}-history")).await;
        }
    }

    async fn check_node_file(&self) {
        let file = self.read_stored("n1.toml").replace("@DIR@/n1", self.stored("n1").to_str().unwrap());
        fs::write(self.stored("n1.toml"), file).unwrap();
        let output = self.run("check --pre -f ../n1.toml").await.assert_contains("belongs to node n1");
        assert!(!output.stdout.contains("W0730"), "{output}");
    }

    async fn check_http(&self) {
        for at in self.fleet.port(8080) {
            // The route removes `/old`, and the target responds to `/fields` with the request headers.
            let get = async || send(at, request("GET", "web.test", "/old/fields", &[])).await;
            let response = wait_for_status(at, 200, get).await;
            assert_eq!(response.headers()["x-stamp"], "kept", "the filter adds this header");
            assert!(
                String::from_utf8_lossy(response.body()).contains("x-real-ip: 127.0.0.1"),
                "{response:?}"
            );
        }
    }

    async fn check_tls(&self) {
        let certificates = self.expected_certificates().await;
        self.wait_for_json(ADMIN_HOME, "cert list", &certificates).await;
        self.run("cert ca").await.assert_exit(0).assert_contains(&self.read_stored("ca.pem"));
        for (host, port, credentials, status) in [
            ("inner.test", 8443, None, 200),
            ("ordered.test", 10443, None, 200),
            ("bought.test", 9443, Some(BASIC_AUTH), 200),
            ("bought.test", 9443, None, 401),
        ] {
            let certificate = items(&certificates).iter().find(|item| item["hosts"][0] == host).unwrap();
            let serial = from_hex(certificate["serial"].as_str().unwrap());
            for at in self.fleet.port(port) {
                let get =
                    async || send_tls(at, &serial, request("GET", host, "/", credentials.as_slice())).await;
                wait_for_status(at, status, get).await;
            }
        }
    }

    /// Returns what `cert list` must print. The leader signs an internal certificate of version 0.2 again at once,
    /// because it lacks an Authority Key Identifier.
    async fn expected_certificates(&self) -> Value {
        const INTERNAL: usize = 1;
        let mut expected = self.read_json("certificates");
        if self.version != "0.2" {
            return expected;
        }
        let current = eventually("the internal certificate is signed again", SOON, async || {
            let current = self.run("cert list -o json").await.assert_exit(0).json();
            let is_new = current["items"][INTERNAL]["serial"] != expected["items"][INTERNAL]["serial"];
            if is_new { Ok(current) } else { Err(current.to_string()) }
        })
        .await;
        for field in ["serial", "notBefore", "notAfter"] {
            expected["items"][INTERNAL][field] = current["items"][INTERNAL][field].clone();
        }
        expected
    }

    /// Checks that each user who had not used the stored token yet gets a certificate for it, and has the stored role.
    async fn check_user_tokens(&self) {
        let users = self.read_json("users");
        for user in items(&users).iter().filter(|user| user["name"] != "admin") {
            let name = user["name"].as_str().unwrap();
            fs::create_dir(self.stored(name)).unwrap();
            self.run_in(name, &format!("context add fra --token-file ../{name}.token")).await.assert_exit(0);
            let identity = json!({ "user": name, "role": user["role"], "apps": user["apps"] });
            self.wait_for_json(name, "whoami", &identity).await;
        }
    }

    /// Checks the API key, the sticky cookie, the maintenance and the ban, which are in the data since version 0.3.
    async fn check_restrictions(&self) {
        let cookie = self.read_stored("sticky.token");
        for node in self.fleet.nodes() {
            for (port, path, key, status) in [
                (8081, "/private/x", Some(API_KEY), 200),
                (8081, "/private/x", None, 401),
                (8082, "/", None, 503),
            ] {
                let at = node.port(port);
                let get = async || send(at, request("GET", "store.test", path, key.as_slice())).await;
                wait_for_status(at, status, get).await;
            }
            let at = node.port(8081);
            // A node sets a new cookie unless it accepts the one in the request.
            for (cookie, is_accepted) in [("srv=invalid", false), (cookie.as_str(), true)] {
                eventually(&format!("{at} accepts only the stored cookie"), SOON, async || {
                    match send(at, request("GET", "store.test", "/", &[("cookie", cookie)])).await {
                        Ok(response)
                            if response.status().is_success()
                                && response.headers().contains_key("set-cookie") != is_accepted =>
                        {
                            Ok(())
                        }
                        other => Err(format!("{cookie}: {other:?}")),
                    }
                })
                .await;
            }
            for (source, is_banned) in
                [(Ipv4Addr::new(127, 0, 8, 1), false), (Ipv4Addr::new(127, 0, 9, 1), true)]
            {
                eventually(&format!("{at} bans only 127.0.9.0/24"), SOON, async || {
                    let result = send_from(source, at, request("GET", "store.test", "/", &[])).await;
                    if result.is_err() == is_banned { Ok(()) } else { Err(format!("{source}: {result:?}")) }
                })
                .await;
            }
        }
    }

    /// Waits until every node serves the bundle whose only page has `text`.
    async fn wait_for_page(&self, text: &str) {
        for at in self.fleet.port(8083) {
            eventually(&format!("{at} serves the {text} bundle"), SOON, async || {
                match send(at, request("GET", "pages.test", "/deep/link", &[("accept", "*/*")])).await {
                    Ok(response) if response.body().trim_ascii() == text.as_bytes() => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
        }
    }

    /// Checks that both customer domains are served, the first with the certificate that it had.
    async fn check_domains(&self) {
        let serial = from_hex(self.read_stored("domain.token").strip_prefix("serial=").unwrap());
        for (host, part) in [("shop.customer.test", &serial[..]), ("www.other.test", b"www.other.test")] {
            for at in self.fleet.port(11443) {
                let get = async || send_tls(at, part, request("GET", host, "/", &[])).await;
                wait_for_status(at, 200, get).await;
            }
        }
    }

    async fn check_earlier_bundle(&self) {
        self.run("app rollback pages").await.assert_exit(0);
        self.wait_for_page("first").await;
    }

    /// Checks that `sync` does not send the spec again that was rolled back.
    async fn check_held_rollback(&self) {
        fs::create_dir(self.stored("synced")).unwrap();
        fs::copy(self.stored("synced.token"), self.stored("synced/a.toml")).unwrap();
        self.run("sync ../synced --name git --once").await.assert_exit(1);
        self.run("app get synced -o toml").await.assert_exit(0).assert_contains("127.0.0.1:3001");
    }

    /// Applies the original specs, which reverts a later change of `web`.
    async fn check_change(&self) {
        for name in ["apps.toml", "stamp.wasm"] {
            fs::copy(fixture_path(&format!("{}/{name}", self.version)), self.stored(name)).unwrap();
        }
        // The directory that the specs of 0.5 upload.
        fs::create_dir(self.stored("dist")).unwrap();
        fs::write(self.stored("dist/index.html"), "third").unwrap();
        self.run("app apply -f ../apps.toml").await.assert_exit(0);
        let apps = self.run("app list -o json").await.assert_exit(0).json();
        for (name, version) in [("web", 3), ("inner", 1), ("bought", 1), ("ordered", 1), ("names", 1)] {
            let app = items(&apps).iter().find(|app| app["name"] == name).unwrap();
            assert_eq!(app["version"], version, "{app}");
        }
    }

    /// Waits until `command` prints everything that the released version printed.
    async fn check_output(&self, command: &str, fixture: &str) {
        self.wait_for_json(ADMIN_HOME, command, &self.read_json(fixture)).await;
    }

    /// Waits until the JSON output of `command` contains everything in `expected`.
    async fn wait_for_json(&self, home: &str, command: &str, expected: &Value) {
        let arguments = format!("{command} -o json");
        eventually(
            &format!("the output of `{command}` matches version {}", self.version),
            SOON,
            async || {
                let output = self.run_in(home, &arguments).await;
                let current: Value = serde_json::from_str(&output.stdout).map_err(|_| output.to_string())?;
                check_preserved(expected, &current, command)
            },
        )
        .await;
    }

    /// Runs a CLI command with the stored context of the user `admin`.
    async fn run(&self, command: &str) -> Output {
        self.run_in(ADMIN_HOME, command).await
    }

    /// Runs a CLI command with the clock of the nodes. `home` is a directory beside the stored files, and serves as the
    /// working directory too.
    async fn run_in(&self, home: &str, command: &str) -> Output {
        let clock = self.clock.environment().map(|(name, value)| format!("{name}={}", value.display()));
        let arguments = clock.iter().map(String::as_str).chain([PROGRAM]).chain(command.split(' '));
        let address = self.fleet.node(0).cluster_address().to_string();
        Cli::new("env", self.stored(home), &address).run(arguments).await
    }

    /// Returns the path of a file from the archive.
    fn stored(&self, name: &str) -> PathBuf {
        self.fleet.directory().join("stored").join(name)
    }

    fn read_stored(&self, name: &str) -> String {
        fs::read_to_string(self.stored(name)).unwrap().trim().to_owned()
    }

    fn read_json(&self, fixture: &str) -> Value {
        serde_json::from_str(&read_fixture(&format!("{}/{fixture}.json", self.version))).unwrap()
    }
}

fn items(list: &Value) -> &[Value] {
    list["items"].as_array().unwrap()
}

/// Repeats the request `get` to the address `at` until its response has `status`.
async fn wait_for_status(
    at: SocketAddr,
    status: u16,
    get: impl AsyncFn() -> Result<Response<Bytes>, Failure>,
) -> Response<Bytes> {
    eventually(&format!("{at} responds with {status}"), SOON, async || match get().await {
        Ok(response) if response.status().as_u16() == status => Ok(response),
        other => Err(format!("{other:?}")),
    })
    .await
}
