//! Tests of configuration from outside the cluster: app specs that `flotilla sync` reads from a directory, and upstream
//! targets that are discovered from containers.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{SOON, TestFleet},
};

use crate::PROGRAM;

/// Returns the spec of an app that sends `text` as a direct response.
fn app(name: &str, port: u16, text: &str) -> String {
    format!(
        "[[app]]\nname = \"{name}\"\nlisten = [\"http:{port}\"]\n\
         route = [{{ name = \"all\", respond = {{ status = 200, body = \"{text}\" }} }}]\n"
    )
}

/// Waits until an HTTP GET to `port` returns the body `text` on every node.
async fn wait_for_body(fleet: &TestFleet, port: u16, text: &str) {
    eventually(&format!("port {port} responds with {text:?}"), SOON, async || {
        for address in fleet.port(port) {
            let body = get(address, "/").await?.1;
            if body != text {
                return Err(format!("{body:?} at {address}"));
            }
        }
        Ok(())
    })
    .await;
}

/// Waits until an app is deleted or being deleted; its last sessions may still be draining.
async fn wait_until_deleted(fleet: &TestFleet, app: &str) {
    eventually(&format!("{app} is deleted"), SOON, async || {
        let list = fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json();
        let is_present = |item: &serde_json::Value| item["name"] == app && item["state"] != "deleting";
        if list["items"].as_array().unwrap().iter().any(is_present) { Err(list.to_string()) } else { Ok(()) }
    })
    .await;
}

async fn wait_for_event(fleet: &TestFleet, text: &str) {
    eventually(&format!("an event contains {text}"), SOON, async || {
        let events = fleet.cli(["events"]).await.assert_exit(0).stdout;
        if events.contains(text) { Ok(()) } else { Err(events) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn sync_watches_a_directory_and_prunes_only_its_own_apps() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    fleet.apply(&app("own", 9010, "by hand")).await.assert_exit(0);
    // The layout of a ConfigMap that the kubelet mounts: the files are symlinks, and one symlink switches all of them.
    let mount = fleet.directory().join("mount");
    let version = |number: u32, files: &[(&str, String)]| {
        let folder = mount.join(format!("..{number}"));
        fs::create_dir_all(&folder).unwrap();
        files.iter().for_each(|(name, text)| fs::write(folder.join(name), text).unwrap());
        symlink(folder.file_name().unwrap(), mount.join("..new")).unwrap();
        fs::rename(mount.join("..new"), mount.join("..data")).unwrap();
        for name in ["web.toml", "mail.toml"] {
            let link = mount.join(name);
            match files.iter().any(|(file, _)| *file == name) {
                true if !link.is_symlink() => symlink(Path::new("..data").join(name), link).unwrap(),
                false if link.is_symlink() => fs::remove_file(link).unwrap(),
                _ => {}
            }
        }
    };
    let (web, mail) =
        (|text: &str| ("web.toml", app("web", 9011, text)), ("mail.toml", app("mail", 9012, "mail")));
    version(1, &[web("one"), mail.clone()]);
    let folder = mount.to_str().unwrap();
    // Two sync processes, for example on two hosts, do not conflict.
    let sync = ["sync", folder, "--name", "shop", "--prune"];
    let nodes = [0, 1].map(|node| fleet.cli_with_program(Path::new(PROGRAM), &[node]));
    let _running = nodes.each_ref().map(|cli| cli.spawn(&sync));
    wait_for_body(&fleet, 9011, "one").await;
    wait_for_body(&fleet, 9012, "mail").await;
    version(2, &[web("two"), mail.clone()]);
    wait_for_body(&fleet, 9011, "two").await;

    version(3, &[("web.toml", "[[app]]\nname = \"web\"\nlisten = [\"http:x\"]\n".to_owned()), mail]);
    wait_for_event(&fleet, "sync from shop: failed to apply").await;
    wait_for_body(&fleet, 9011, "two").await;
    version(4, &[web("four")]);
    wait_for_event(&fleet, "sync from shop: succeeded after an earlier failure").await;
    wait_for_body(&fleet, 9011, "four").await;
    wait_until_deleted(&fleet, "mail").await;

    fs::rename(&mount, fleet.directory().join("elsewhere")).unwrap();
    wait_for_event(&fleet, "No such file").await;
    wait_for_body(&fleet, 9011, "four").await;
    wait_for_body(&fleet, 9010, "by hand").await;
}

#[tokio::test]
async fn sync_can_run_once_or_as_a_dry_run() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let folder = fleet.directory().join("apps");
    fs::create_dir(&folder).unwrap();
    let at = folder.to_str().unwrap();
    fleet
        .cli(["sync", at, "--once"])
        .await
        .assert_exit(2)
        .assert_contains("no *.toml, *.yaml, *.yml or *.json files found");
    for (name, port) in [("web", 9011), ("mail", 9012)] {
        fs::write(folder.join(format!("{name}.toml")), app(name, port, name)).unwrap();
    }
    fleet.cli(["sync", at, "--dry-run"]).await.assert_exit(0).assert_contains("2 apps change");
    fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).assert_contains("\"items\": []");
    fleet.cli(["sync", at, "--once", "--name", "shop"]).await.assert_exit(0);
    wait_for_body(&fleet, 9011, "web").await;
    fleet
        .cli(["sync", at, "--once", "--name", "office"])
        .await
        .assert_exit(5)
        .assert_contains("is owned by sync `shop`");
    let acme = "[acme]\ndirectory = \"https://127.0.0.1:1/directory\"\nterms_agreed = true\n";
    let clash = fleet.file("clash.toml", &format!("{acme}{}", app("clash", 9012, "clash")));
    fleet.cli(["app", "apply", "-f", &clash]).await.assert_exit(1);
    let acme = fleet.file("acme.toml", acme);
    fleet.cli(["app", "plan", "-f", &acme, "--exit-code"]).await.assert_exit(10).assert_contains("[acme]");
    fleet.cli(["app", "apply", "-f", &acme]).await.assert_exit(0);
    fleet.cli(["app", "plan", "-f", &acme, "--exit-code"]).await.assert_exit(0);
    let once = ["sync", at, "--once", "--name", "shop"];
    fs::write(folder.join("web.toml"), app("web", 9011, "bad")).unwrap();
    fleet.cli(once).await.assert_exit(0);
    fleet.cli(["app", "rollback", "web"]).await.assert_exit(0);
    fleet.cli(once).await.assert_exit(1).assert_contains("web stays rolled back");
    wait_for_body(&fleet, 9011, "web").await;
    fs::remove_file(folder.join("web.toml")).unwrap();
    let prune = ["sync", at, "--once", "--name", "shop", "--prune"];
    fleet.cli([&prune[..], &["--dry-run"]].concat()).await.assert_exit(0).assert_contains("1 app deleted");
    let plan =
        fleet.cli([&prune[..], &["--dry-run", "-q", "-o", "json"]].concat()).await.assert_exit(0).json();
    assert_eq!(plan["appsDeleted"].as_array().map(Vec::len), Some(1), "{plan}");
    fleet.cli(prune).await.assert_exit(0).assert_contains("web is being deleted");
    wait_until_deleted(&fleet, "web").await;
    // Simulate syncing the wrong directory by mistake.
    fs::rename(folder.join("mail.toml"), fleet.directory().join("mail.toml")).unwrap();
    fs::write(folder.join("new.toml"), app("new", 9013, "new")).unwrap();
    for flags in [&["--dry-run"][..], &[], &[]] {
        let output = fleet.cli([&prune[..], flags].concat()).await;
        output.assert_exit(1).assert_contains("none of the previously synced apps: mail");
    }
    fleet.cli(["app", "get", "new"]).await.assert_exit(6);
    wait_for_body(&fleet, 9012, "mail").await;
    fleet.apply(&app("mail", 9012, "mail")).await.assert_exit(0).assert_contains("mail loses its label");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_rollout_that_fails_before_pruning_is_a_failure_of_the_sync() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let folder = fleet.directory().join("apps");
    fs::create_dir(&folder).unwrap();
    for (name, port) in [("web", 9011), ("mail", 9012)] {
        fs::write(folder.join(format!("{name}.toml")), app(name, port, name)).unwrap();
    }
    let sync = ["sync", folder.to_str().unwrap(), "--name", "shop", "--prune"];
    fleet.cli([&sync[..], &["--once"]].concat()).await.assert_exit(0);
    fs::remove_file(folder.join("mail.toml")).unwrap();
    let broken = flotilla_chaos_tests::spec::app("web", "\"http:9011\"", &["127.0.0.1:1"], "check = \"tcp\"");
    fs::write(folder.join("web.toml"), broken).unwrap();
    let _running = fleet.cli_with_program(Path::new(PROGRAM), &[0]).spawn(&sync);
    wait_for_event(&fleet, "sync from shop: failed to apply: a rollout failed, so no app was deleted").await;
    wait_for_body(&fleet, 9012, "mail").await;
    fs::create_dir(folder.join("moved")).unwrap();
    fs::write(folder.join("moved/mail.toml"), app("mail", 9012, "mail")).unwrap();
    fs::write(folder.join("web.toml"), app("web", 9011, "web")).unwrap();
    wait_for_event(&fleet, "moved also contains specs").await;
    fs::remove_dir_all(folder.join("moved")).unwrap();
    fs::write(folder.join("web.toml"), app("web", 9011, "fixed")).unwrap();
    wait_for_event(&fleet, "sync from shop: succeeded after an earlier failure").await;
    wait_until_deleted(&fleet, "mail").await;
}

/// Podman with its own storage directory, and its API service. Containers and service are stopped on drop.
struct Podman {
    directory: PathBuf,
    service: Child,
}

impl Podman {
    fn command(directory: &Path) -> Command {
        let at = |name: &str| format!("--{name}={}", directory.join(name).display());
        let mut command = Command::new("podman");
        let runtime =
            ["--storage-driver=vfs", "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=file"];
        command.args([at("root"), at("runroot")]).args(runtime).stdin(Stdio::null());
        command
    }

    fn start(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), service: Self::start_service(directory) }
    }

    fn start_service(directory: &Path) -> Child {
        let address = format!("unix://{}", directory.join("api.sock").display());
        let mut service = Self::command(directory);
        service.args(["system", "service", "--time=0", &address]).stdout(Stdio::null()).stderr(Stdio::null());
        service.spawn().unwrap()
    }

    #[track_caller]
    fn execute(&self, arguments: &[&str]) {
        let output = Self::command(&self.directory).args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Runs a container that forwards connections to `target`. It shares the host's `/usr` and network.
    fn run(&self, name: &str, port: u16, target: std::net::SocketAddr, extra: &[&str]) {
        let root = self.directory.join(name);
        ["proc", "dev", "sys", "tmp", "etc", "usr", "run"]
            .iter()
            .for_each(|folder| fs::create_dir_all(root.join(folder)).unwrap());
        for link in ["bin", "lib", "lib64", "sbin"] {
            symlink(format!("usr/{link}"), root.join(link)).unwrap();
        }
        let (named, port_label) = (format!("--name={name}"), format!("--label=flotilla.port={port}"));
        let run = [
            "run",
            "--detach",
            &named,
            "--network=host",
            "--volume=/usr:/usr:ro",
            "--label=app=web",
            &port_label,
        ];
        // Set the ulimits explicitly, because some hosts do not allow raising them to Podman's defaults.
        let limits = ["--ulimit=nofile=1000:1000", "--ulimit=nproc=1000:1000"];
        let listen = format!("TCP-LISTEN:{port},fork,reuseaddr,bind=127.0.0.1");
        let (root, target) = (root.display().to_string(), format!("TCP:{target}"));
        let program = ["--rootfs", &root, "socat", &listen, &target];
        self.execute(&[&run[..], &limits, extra, &program].concat());
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        // If the test passed, the containers are already gone.
        let _gone = Self::command(&self.directory).args(["rm", "--all", "--force", "--time=0"]).output();
        let _ended = self.service.kill().and_then(|()| self.service.wait());
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn containers_are_targets_while_their_engine_reports_them_healthy() {
    let needed = ["podman", "runc", "socat"].map(peers::program);
    if needed.iter().any(Option::is_none) || !peers::is_root() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut podman = Podman::start(directory.path());
    let origins = ["one", "two", "three"].map(origin::Http::start);
    let free = |_| std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let ports = [0, 1, 2].map(free);
    podman.run("one", ports[0], origins[0].address(), &[]);
    let socket = format!("unix://{}", directory.path().join("api.sock").display());
    let web = directory.path().join("web.toml");
    let listen = free(3);
    fs::write(&web, format!("[[app]]\nname = \"web\"\nlisten = [\"http:127.0.0.1:{listen}\"]\ntargets = [\"docker:app=web\"]\n"))
        .unwrap();
    let mut proxy = Command::new(PROGRAM);
    proxy.args(["proxy", "-f", web.to_str().unwrap()]).env("DOCKER_HOST", socket);
    let mut proxy = proxy.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
    let wait_for_origins = async |expected: &[&str]| {
        eventually(&format!("exactly {expected:?} respond"), SOON, async || {
            let mut responders = std::collections::BTreeSet::new();
            for _ in 0..12 {
                responders.insert(get(([127, 0, 0, 1], listen).into(), "/").await?.1.trim().to_owned());
            }
            let is_expected = responders.iter().eq(expected.iter());
            if is_expected { Ok(()) } else { Err(format!("{responders:?}")) }
        })
        .await;
    };
    wait_for_origins(&["one"]).await;
    let check = ["--health-cmd=test -f /tmp/well", "--health-interval=disable"];
    podman.run("two", ports[1], origins[1].address(), &check);
    wait_for_origins(&["one"]).await;
    fs::write(directory.path().join("two/tmp/well"), "").unwrap();
    podman.execute(&["healthcheck", "run", "two"]);
    wait_for_origins(&["one", "two"]).await;
    podman.execute(&["stop", "--time=0", "one"]);
    wait_for_origins(&["two"]).await;
    // A container that starts while the API is down is found when the API is back.
    podman.service.kill().and_then(|()| podman.service.wait()).unwrap();
    podman.run("three", ports[2], origins[2].address(), &[]);
    wait_for_origins(&["two"]).await;
    podman.service = Podman::start_service(directory.path());
    wait_for_origins(&["three", "two"]).await;
    proxy.kill().and_then(|()| proxy.wait()).unwrap();
}
