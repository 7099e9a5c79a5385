//! Tests that a backup and its recovery key restore a cluster after the loss of all nodes.

use std::{
    collections::BTreeSet,
    fs,
    net::TcpListener,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use flotilla_chaos_tests::{
    client::{get_with_host, whoami},
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
    wasm::noop_filter,
};
use flotilla_test_tls::Cert;
use serde_json::Value;

use crate::{
    PROGRAM,
    https::{acme_server::AcmeServer, orders::wait_for_https_on_all_nodes},
    machines::{
        address, as_user, as_user_with_env, assert_output, setup_machines, start_nodes, wait_for_members,
    },
};

/// Runs a command that must succeed, and returns its stdout.
async fn run(fleet: &TestFleet, command: &str) -> String {
    fleet.cli(command.split(' ')).await.assert_exit(0).stdout
}

/// Runs a CLI command that lists items, and returns the given fields of each item in its JSON output.
async fn list_fields(fleet: &TestFleet, command: &str, fields: &[&str]) -> BTreeSet<String> {
    let list: Value = serde_json::from_str(&run(fleet, &format!("{command} -o json")).await).unwrap();
    let row = |item: &Value| {
        assert!(fields.iter().all(|field| !item[field].is_null()), "{item}");
        fields.iter().map(|field| item[field].to_string()).collect::<Vec<_>>().join(" ")
    };
    list["items"].as_array().unwrap().iter().map(row).collect()
}

/// Destroys all nodes, and creates a new cluster on the first one.
pub(crate) async fn replace_cluster(fleet: &mut TestFleet) {
    for node in 0..fleet.nodes().len() {
        fleet.node_mut(node).kill();
        fleet.node_mut(node).wipe();
    }
    fleet.node_mut(0).start().await;
    run(fleet, "cluster init --name successor").await;
    wait_for_members(fleet, 1).await;
}

fn https_app(name: &str, port: u16, tls: &str, target: &origin::Http) -> String {
    let more = format!("hosts = [\"{name}.example\"]\ntls = {{ {tls} }}\ncheck = \"none\"");
    spec::app(name, &format!("\"https:{port}\""), &[target.address()], &more)
}

#[tokio::test]
#[ignore = "long scenario"]
async fn one_restore_on_the_first_node_recovers_ports_certificates_secrets_and_balancers() {
    let mut fleet = TestFleet::start(PROGRAM, 2).await;
    let Some(acme) = AcmeServer::start(&fleet, 0).await else { return };
    acme.install_ca(&fleet).await;
    run(&fleet, "cluster recovery-key create old.key").await;
    fleet
        .cli(["cluster", "recovery-key", "create", "old.key"])
        .await
        .assert_exit(2)
        .assert_contains("never overwritten");

    let (web, [shop, admin]) = (origin::Http::start("web"), ["shop", "admin"].map(origin::Echo::start));
    let bought = Cert::self_signed(&["bought.example"]);
    let (bought_pem, bought_key) = (bought.pem(), bought.key_pem());
    let bought_root = fleet.file("bought.pem", &bought_pem);
    fleet.file("bought.key", &bought_key);
    run(&fleet, "cert import bought --cert bought.pem --key bought.key").await;
    // From here on, the existing secrets are sealed with a previous data key.
    run(&fleet, "cluster ca rotate").await;
    fleet
        .cli(["cluster", "recovery-key", "create", "fra.key"])
        .await
        .assert_exit(0)
        .assert_contains("earlier backups still need");
    fs::write(fleet.directory().join("idle.wasm"), noop_filter(b"")).unwrap();
    let filter = "filter = [{ name = \"idle\", wasm = \"idle.wasm\" }]";
    let apps = [
        acme.settings(""),
        https_app("ordered", 9443, "acme = true", &web),
        https_app("inner", 9444, "internal = true", &web),
        https_app("bought", 9445, "certificate = \"bought\"", &web),
        spec::app("filtered", "\"http:9080\"", &[web.address()], filter),
        spec::app("shop", "0", &[shop.address(), admin.address()], ""),
    ];
    fleet.apply(&apps.concat()).await.assert_exit(0);
    fleet.apply(&spec::app("admin", "0", &[admin.address()], "")).await.assert_exit(0);
    run(&fleet, &format!("target drain shop {}", admin.address())).await;
    let socket = fleet.directory().join("haproxy.sock");
    fleet.cli(format!("balancer add haproxy edge --node n2 --address {}", socket.display()).split(' ')).await;
    let internal_root = fleet.file("internal.pem", &run(&fleet, "cert ca").await);
    let state = async |fleet: &TestFleet| {
        let ports = list_fields(fleet, "app ports", &["node", "app", "port"]).await;
        (
            ports,
            list_fields(fleet, "cert list", &["name", "serial"]).await,
            list_fields(fleet, "balancer list", &["name"]).await,
        )
    };
    let before = state(&fleet).await;
    assert_eq!((before.0.len(), before.1.len(), before.2.len()), (12, 3, 1), "{before:?}");
    let recipient = run(&fleet, "cluster recovery-key show").await;
    fleet.cli(["cluster", "backup", "backup"]).await.assert_exit(0).assert_contains(recipient.trim());
    fleet
        .cli("cluster verify backup --recovery-key fra.key".split(' '))
        .await
        .assert_exit(0)
        .assert_contains("restores keys");

    replace_cluster(&mut fleet).await;
    let audit = run(&fleet, "audit").await;
    for (arguments, error) in [
        ("backup --yes", "needs the recovery key"),
        ("backup --dry-run", "needs the recovery key"),
        ("backup --yes --recovery-key old.key", "wrong recovery key"),
        ("backup --yes --recovery-key absent", "failed to read"),
    ] {
        fleet
            .cli(format!("cluster restore {arguments}").split(' '))
            .await
            .assert_exit(2)
            .assert_contains(error)
            .assert_contains("E0530");
    }
    let without = fleet.cli("cluster restore backup --without-keys --dry-run".split(' ')).await;
    without.assert_exit(1).assert_contains("flotilla cert import bought");
    let restore = "cluster restore backup --recovery-key fra.key";
    let plan = run(&fleet, &format!("{restore} --dry-run")).await;
    for part in ["secret pebble", "internal CA", "ACME account", "drain of target", "balancer activate edge"]
    {
        assert!(plan.contains(part), "`{part}` is not in {plan}");
    }
    assert_eq!(run(&fleet, "audit").await, audit, "nothing has changed so far");
    assert!(list_fields(&fleet, "app list", &["name"]).await.is_empty());

    // A smoke test leaves an internal CA and a certificate behind.
    fleet.apply(&https_app("smoke", 9447, "internal = true", &web)).await.assert_exit(0);
    assert_ne!(run(&fleet, "cert ca").await, fs::read_to_string(&internal_root).unwrap());
    run(&fleet, "app delete smoke --yes").await;

    // The leader dies before the apps serve, and the command is repeated.
    let first = fleet.cli(format!("{restore} --yes --no-wait").split(' ')).await.assert_exit(0);
    assert!(first.stderr.contains(plan.trim()), "the dry run differs:\n{plan}\n{first}");
    fleet.node_mut(0).kill();
    fleet.node_mut(0).start().await;
    fleet.leader().await;
    run(&fleet, &format!("{restore} --yes")).await;
    fleet.node_mut(1).start().await;
    fleet.join(1, 0).await;
    run(&fleet, "balancer activate edge").await;
    eventually("ports, serials and balancers are as before", SOON, async || {
        let after = state(&fleet).await;
        if after == before { Ok(()) } else { Err(format!("{after:?}\nwas {before:?}")) }
    })
    .await;
    wait_for_https_on_all_nodes(&fleet, 9443, "ordered.example", &acme.root(), SOON).await;
    wait_for_https_on_all_nodes(&fleet, 9444, "inner.example", Path::new(&internal_root), SOON).await;
    wait_for_https_on_all_nodes(&fleet, 9445, "bought.example", Path::new(&bought_root), SOON).await;
    for address in fleet.port(20_000) {
        eventually("shop listens", SOON, async || whoami(address).await).await;
        for _ in 0..8 {
            assert_eq!(whoami(address).await.unwrap(), "shop", "the other target is still drained");
        }
    }
    fleet
        .cli(format!("{restore} --yes").split(' '))
        .await
        .assert_exit(0)
        .assert_contains("already matches the backup");
    assert_eq!(run(&fleet, "cluster recovery-key show").await, recipient);

    // The internal CA signs under its old name, and a renewal uses the old ACME account.
    fleet.apply(&https_app("later", 9446, "internal = true", &web)).await.assert_exit(0);
    wait_for_https_on_all_nodes(&fleet, 9446, "later.example", Path::new(&internal_root), SOON).await;
    let count = |text: &str| fs::read_to_string(acme.directory().join("log")).unwrap().matches(text).count();
    assert_eq!(count("Added order"), 1);
    run(&fleet, "cert renew ordered.example").await;
    eventually("the certificate is ordered again", SOON, async || match count("Added order") {
        1 => Err("no second order"),
        _ => Ok(()),
    })
    .await;
    assert_eq!(count("accounts in memory"), 1);

    let audit = run(&fleet, "audit").await;
    assert!(audit.contains("put secret pebble") && audit.contains("set recovery key"), "{audit}");
    fleet.file("audit", &audit);
    let identity = fs::read_to_string(fleet.directory().join("fra.key")).unwrap();
    let secrets = [("bought.key", bought_key.lines().nth(1)), ("fra.key", identity.lines().last())];
    for (file, secret) in secrets {
        let found = Command::new("grep")
            .args(["-rlaF", "--", secret.unwrap(), "."])
            .current_dir(fleet.directory())
            .output();
        assert_eq!(String::from_utf8(found.unwrap().stdout).unwrap(), format!("./{file}\n"));
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn users_keep_their_credentials_and_lost_nodes_gain_no_access() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(1).await;
    run(&fleet, "cluster init --name fra").await;
    wait_for_members(&fleet, 1).await;
    let token = async |fleet: &TestFleet, name: &str, options: &str| {
        fleet.file(&format!("{name}.token"), &run(fleet, &format!("cluster user add {name} {options}")).await)
    };
    let enrol = async |fleet: &TestFleet, name: &str, options: &str| {
        let file = token(fleet, name, options).await;
        assert_output(as_user(fleet, name, &format!("context add fra --token-file {file}")), 0, name);
    };
    // Ann misses a CA rotation before the backup.
    enrol(&fleet, "ann", "--role deployer --app shop-*").await;
    run(&fleet, "cluster recovery-key create fra.key").await;
    run(&fleet, "cluster ca rotate").await;
    run(&fleet, "cluster ca rotate --finish").await;
    enrol(&fleet, "bob", "--role operator").await;
    enrol(&fleet, "eve", "--role admin").await;
    let ci = token(&fleet, "ci", "--role viewer --uses 5").await;
    assert_output(as_user(&fleet, "runner", &format!("context add fra --token-file {ci}")), 0, "ci");
    // Only the team has written one of its secrets.
    run(&fleet, "team add shop").await;
    enrol(&fleet, "sam", "--role deployer --team shop").await;
    for name in ["own", "rotated"] {
        assert_output(as_user(&fleet, "sam", &format!("secret put {name} -f {ci}")), 0, name);
    }
    run(&fleet, &format!("secret put shop/rotated -f {ci}")).await;
    let laptop = fleet.file("admin.toml", &run(&fleet, "context export fra").await);
    assert_output(as_user(&fleet, "laptop", &format!("context add fra -f {laptop}")), 0, "saved");
    run(&fleet, "cluster token create").await;
    assert_output(
        as_user(&fleet, "bob", "cluster recovery-key create own.key"),
        1,
        "requires the role admin",
    );
    assert!(!fleet.directory().join("bob/own.key").exists());
    run(&fleet, "cluster backup backup").await;
    // A context with the key and certificate on the disk of the node that is about to be lost.
    let trust = fleet.node(0).data_dir().join("trust");
    let node: Value = serde_json::from_slice(&fs::read(trust.join("certificates.json")).unwrap()).unwrap();
    let exported = fs::read_to_string(&laptop).unwrap();
    let (head, _) = exported.split_once("certificate =").unwrap();
    let (certificate, key) =
        (pem(node["own"].as_str().unwrap()), fs::read_to_string(trust.join("node.key")).unwrap());
    let lost = fleet.file("lost.toml", &format!("{head}certificate = {certificate:?}\nkey = {key:?}\n"));
    assert_output(as_user(&fleet, "lost", &format!("context add fra -f {lost}")), 0, "saved");
    assert_output(as_user(&fleet, "lost", "cluster user list"), 0, "ann");

    run(&fleet, "context remove fra").await;
    replace_cluster(&mut fleet).await;
    token(&fleet, "eve", "--role viewer").await;
    let restore = || "cluster restore backup --recovery-key fra.key --yes".split(' ');
    fleet
        .cli(restore())
        .await
        .assert_exit(0)
        .assert_contains("ann (deployer)")
        .assert_contains("! user eve")
        .assert_contains("join tokens are not restored");
    eventually("the node presents the cross certificate", SOON, async || {
        let (code, output) = as_user(&fleet, "laptop", "cluster user list");
        if code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
    let app = |name: &str| {
        fleet.file(&format!("{name}.toml"), &spec::app(name, "0", &["127.0.0.1:9"], "check = \"none\""))
    };
    assert_output(
        as_user(&fleet, "ann", &format!("app apply --no-wait -f {}", app("shop-web"))),
        0,
        "shop-web",
    );
    assert_output(
        as_user(&fleet, "ann", &format!("app apply --no-wait -f {}", app("bank"))),
        1,
        "may change shop-*",
    );
    assert_output(
        as_user_with_env(&fleet, "ci", [("FLOTILLA_TOKEN_FILE", Path::new(&ci))], "app list"),
        0,
        "shop-web",
    );
    for rejected in ["eve", "lost"] {
        assert_output(as_user(&fleet, rejected, &format!("--addr {} app list", address(1))), 1, "E0602");
    }
    let tokens = run(&fleet, "cluster token list").await;
    assert!(!tokens.contains("nodes with the token"));
    assert_output(as_user(&fleet, "runner", "app list"), 0, "shop-web");
    let (id, _) = tokens.lines().find(|line| line.contains("user ci")).unwrap().split_once(' ').unwrap();
    run(&fleet, &format!("cluster token revoke {id}")).await;
    assert_output(as_user(&fleet, "runner", "app list"), 1, "E0602");
    run(&fleet, &format!("secret put rotated -f {ci}")).await;
    fleet.cli(["secret", "put", "own", "-f", &ci]).await.assert_exit(1).assert_contains("shop/own");

    // Bob first connects after another rotation. Repeating the restore does not undo a removal.
    run(&fleet, "cluster ca rotate").await;
    run(&fleet, "cluster ca rotate --finish").await;
    assert_output(as_user(&fleet, "bob", "secret list"), 0, "");
    run(&fleet, "cluster user remove bob").await;
    fleet.cli(restore()).await.assert_exit(0).assert_contains("already matches the backup");
    assert_output(as_user(&fleet, "bob", "secret list"), 1, "E0602");
}

#[tokio::test]
async fn a_node_with_its_old_disk_stops_beside_the_restored_cluster() {
    let mut fleet = restore_at_the_first_address(2).await;
    fleet.node_mut(1).start_and_fail().await;
    assert!(
        fleet.node(1).log().contains("has been removed from the cluster"),
        "{}",
        fleet.node(1).log_tail()
    );
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_starts_before_its_peers_keeps_running_beside_a_restored_copy() {
    let mut fleet = restore_at_the_first_address(3).await;
    fleet.node_mut(1).start().await;
    fleet.node(1).wait_for_log("restored from a backup of this one has the address of node n1").await;
}

/// Kills all nodes of a new cluster, and restores its backup on the first one.
async fn restore_at_the_first_address(nodes: usize) -> TestFleet {
    let mut fleet = TestFleet::start(PROGRAM, nodes).await;
    run(&fleet, "cluster backup backup").await;
    (0..nodes).rev().for_each(|node| fleet.node_mut(node).kill());
    fleet.node_mut(0).wipe();
    fleet.node_mut(0).start().await;
    run(&fleet, "cluster init --name successor").await;
    run(&fleet, "cluster restore backup --yes").await;
    fleet
}

/// Converts a certificate from hex-encoded DER to PEM.
fn pem(hex: &str) -> String {
    use base64::{Engine as _, prelude::BASE64_STANDARD};
    let der: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64_STANDARD.encode(der))
}

#[tokio::test]
async fn ports_are_restored_and_a_port_in_use_is_reported() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let origins = ["zulu", "mike", "alfa"].map(|name| (name, origin::Echo::start(name)));
    for (name, origin) in &origins {
        fleet.apply(&spec::app(name, "0", &[origin.address()], "")).await.assert_exit(0);
    }
    run(&fleet, "cluster backup backup").await;
    replace_cluster(&mut fleet).await;
    let _other_process = TcpListener::bind(fleet.node(0).port(20_001)).unwrap();
    let restored = fleet.cli(["cluster", "restore", "backup", "--yes"]).await.assert_exit(0);
    restored.assert_contains(
        "port 20001 of app mike on node n1: it cannot be kept; the app has port 20003 there",
    );
    for (port, name) in [(20_000, "zulu"), (20_003, "mike"), (20_002, "alfa")] {
        assert_eq!(whoami(fleet.node(0).port(port)).await.unwrap(), name);
    }

    // A backup of version 0.2 has no recovery key, so its keys are reported as missing.
    let released = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/released/0.2/fra.flotilla");
    fleet.cli(["cluster", "verify", released]).await.assert_exit(0).assert_contains("no recovery key");
    let plan = fleet.cli(["cluster", "restore", released, "--dry-run"]).await.assert_exit(1);
    plan.assert_contains("web (")
        .assert_contains("[acme]")
        .assert_contains("flotilla secret put users")
        .assert_contains("flotilla cert import bought");
}

/// Returns the files in which the CLI has stored recovery keys.
fn stored_keys(fleet: &TestFleet) -> Vec<PathBuf> {
    let files = fs::read_dir(fleet.directory().join(".config/flotilla/recovery-keys"));
    files.into_iter().flatten().map(|file| file.unwrap().path()).collect()
}

#[tokio::test]
async fn a_default_backup_restores_secrets_with_the_key_that_init_has_left() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let [key] = &stored_keys(&fleet)[..] else { panic!("`cluster init` leaves one key") };
    assert_eq!(fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
    let (recipient, secret) = (run(&fleet, "cluster recovery-key show").await, fleet.file("secret", "one"));
    run(&fleet, &format!("secret put db -f {secret}")).await;
    run(&fleet, "cluster backup backup").await;
    fleet.cli(["cluster", "verify", "backup"]).await.assert_exit(0).assert_contains("decrypts the backup");

    replace_cluster(&mut fleet).await;
    assert_eq!(stored_keys(&fleet).len(), 2, "the new cluster's key replaces no other");
    let away = fleet.directory().join("away");
    fs::rename(key, &away).unwrap();
    fleet.cli(["cluster", "restore", "backup", "--yes"]).await.assert_exit(2).assert_contains("E0530");
    fs::rename(away, key.with_file_name("any name")).unwrap();
    run(&fleet, "cluster restore backup --yes").await;
    assert!(run(&fleet, "secret list").await.contains("db"));
    assert_eq!(run(&fleet, "cluster recovery-key show").await, recipient);
}

#[tokio::test]
async fn a_cluster_without_a_recovery_key_gets_one_with_its_next_backup_or_gets_no_backup() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings::default()).await;
    // A file in its place keeps the directory from being created.
    let blocker = fleet.directory().join(".config/flotilla/recovery-keys");
    fs::create_dir_all(blocker.parent().unwrap()).unwrap();
    fs::write(&blocker, "").unwrap();
    fleet.init(0).await;
    fleet.cli(["cluster", "recovery-key", "show"]).await.assert_exit(6);
    fleet.cli(["cluster", "backup", "backup"]).await.assert_exit(2).assert_contains("E0530");
    assert!(!fleet.directory().join("backup").exists());
    let token = run(&fleet, "cluster user add cron --role admin --uses 9").await;
    let download = || {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
            "--oauth2-bearer",
            token.trim(),
        ]);
        let output =
            curl.arg(format!("http://{}/v1/backup", fleet.node(0).admin_address())).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(download(), "409");

    fs::remove_file(blocker).unwrap();
    let first = fleet.cli(["cluster", "backup", "backup", "--quiet"]).await.assert_exit(0);
    first.assert_contains(stored_keys(&fleet)[0].to_str().unwrap());
    fleet.cli(["cluster", "verify", "backup"]).await.assert_exit(0).assert_contains("decrypts the backup");
    assert_eq!(fleet.cli(["cluster", "backup", "backup"]).await.assert_exit(0).stderr, "");
    assert_eq!(download(), "200");
}

#[tokio::test]
async fn keys_are_interchangeable_with_the_age_tool() {
    let (Some(age), Some(keygen)) = (peers::program("age"), peers::program("age-keygen")) else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let tool = |program: &Path, arguments: &str| {
        let output =
            Command::new(program).args(arguments.split(' ')).current_dir(fleet.directory()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    let recipient_of = |file: &str| String::from_utf8(tool(&keygen, &format!("-y {file}"))).unwrap();
    run(&fleet, "cluster recovery-key create ours.key").await;
    assert_eq!(run(&fleet, "cluster recovery-key show").await, recipient_of("ours.key"));

    tool(&keygen, "-o theirs.key");
    let identity = fs::read_to_string(fleet.directory().join("theirs.key")).unwrap();
    let private = identity.lines().last().unwrap();
    let rejected = fleet.cli(["cluster", "recovery-key", "set", private]).await.assert_exit(2);
    assert!(!rejected.stderr.contains(private));
    let low_order_point = "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z";
    fleet
        .cli(["cluster", "recovery-key", "set", low_order_point])
        .await
        .assert_exit(2)
        .assert_contains("E0530");
    assert!(!fleet.node(0).log().contains("panicked"));
    fleet.cli(["cluster", "recovery-key", "set", &recipient_of("theirs.key")]).await.assert_exit(0);
    run(&fleet, "cluster backup backup").await;
    run(&fleet, "cluster verify backup --recovery-key theirs.key").await;
    let backup = flotilla_api::backup::read(&fs::read(fleet.directory().join("backup")).unwrap()).unwrap();
    fs::write(fleet.directory().join("key.age"), &backup.head.encrypted_key).unwrap();
    let key = tool(&age, "-d -i theirs.key key.age");
    assert!(flotilla_api::backup::BackupKey::from_bytes(&key, &backup.body).is_some());

    fs::write(fleet.directory().join("key"), &key).unwrap();
    let recipients =
        format!("-r {} -r {}", recipient_of("ours.key").trim(), recipient_of("theirs.key").trim());
    let head = flotilla_api::v1::BackupHead {
        encrypted_key: tool(&age, &format!("-e {recipients} key")),
        ..backup.head
    };
    fs::write(fleet.directory().join("re-encrypted"), flotilla_api::backup::write(&head, &backup.body))
        .unwrap();
    run(&fleet, "cluster verify re-encrypted --recovery-key theirs.key").await;
}

#[tokio::test]
async fn the_domains_of_an_app_that_is_not_restored_yet_reach_no_other_app() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let extra_config = "[labels]\ndisk = 'ssd'".to_owned();
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.join(1, 0).await;
    fleet.wait_until_settled().await;
    let (own, other) = (origin::Http::start("own"), origin::Http::start("other"));
    let app = |name, target: &origin::Http, more: &str| {
        spec::app(name, "\"http:8080\"", &[target.address()], &format!("check = 'none'\n{more}"))
    };
    let sites = |more: &str| app("sites", &own, &format!("hosts = ['edge.test']\ndomains = {{}}\n{more}"));
    fleet
        .apply(&(sites("placement.require.disk = 'ssd'") + &app("default", &other, "")))
        .await
        .assert_exit(0);
    run(&fleet, "domain add a.test b.test --app sites").await;
    run(&fleet, "cluster backup backup").await;
    replace_cluster(&mut fleet).await;
    fleet.cli(["cluster", "restore", "backup", "--yes"]).await.assert_exit(1).assert_contains("app sites");
    let wait_for = async |host: &str, expected: &str| {
        eventually(&format!("{host} responds with {expected}"), SOON, async || {
            let seen = get_with_host(fleet.node(0).port(8080), host, "/").await?;
            let seen = format!("{} {}", seen.0.as_str(), seen.1);
            if seen.starts_with(expected) { Ok(()) } else { Err(seen) }
        })
        .await;
    };
    wait_for("c.test", "200 other").await;
    wait_for("a.test", "503").await;
    run(&fleet, "domain remove b.test --app sites").await;
    wait_for("b.test", "200 other").await;
    fleet.apply(&sites("")).await.assert_exit(0);
    wait_for("a.test", "200 own").await;
}
