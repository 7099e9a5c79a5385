//! Installs, upgrades and runs the packages and the container image that `deploy/package` builds, also with the role
//! in `deploy/ansible`.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use flotilla_chaos_tests::{client::get, network, peers, poll::eventually};

use super::{assert_succeeds, deploy_path};
use crate::PROGRAM;

/// The spec of a test app that listens on a privileged port and needs no target.
const WEB: &str = r#"
[[app]]
name = "web"
listen = ["http:80"]
route = [{ name = "all", respond = { status = 204 } }]
"#;

fn build_package(kind: &str, into: &Path, version: &str) {
    assert_succeeds(
        Command::new(deploy_path("package"))
            .args([kind, PROGRAM])
            .env("PACKAGES", into)
            .env("PACKAGE_VERSION", version)
            .env("COMPRESSION_LEVEL", "1")
            .stdin(Stdio::null()),
    );
}

/// A shell script that boots a throwaway container from the host's root file system, with a private network, and runs
/// the test script in it as root.
const BOOT: &str = r#"
mkdir "$1/root"
mount --bind / "$1/root"
systemd-nspawn --quiet --directory "$1/root" --volatile=overlay --private-network --register=no --keep-unit \
  --console=pipe --bind "$1:/test" --boot systemd.run=/test/script
"#;

#[test]
#[ignore = "long scenario"]
fn the_debian_package_installs_starts_upgrades_with_its_ports_open_and_purges() {
    let (Some(_), Some(unshare)) = (peers::program("systemd-nspawn"), peers::program("unshare")) else {
        return;
    };
    if !peers::is_root() || peers::program("dpkg-deb").is_none() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    for version in ["1", "2"] {
        build_package("deb", dir.path(), version);
    }
    fs::write(dir.path().join("web.toml"), WEB).unwrap();
    let script = dir.path().join("script");
    fs::write(&script, include_str!("debian.sh")).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let booted = Command::new(unshare)
        .args(["--mount", "--propagation", "private", "sh", "-ec", BOOT, "boot"])
        .arg(dir.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let script_output = fs::read_to_string(dir.path().join("said")).unwrap_or_default();
    let errors = String::from_utf8_lossy(&booted.stderr);
    let is_done = booted.status.success() && script_output.trim_end().ends_with("everything was tried");
    assert!(is_done, "{}\n{errors}\n{script_output}", booted.status);
}

/// Runs a script in `testdata/packages`, which boots its own machines, unless one of `programs` is missing.
fn run_on_machines(script: &str, programs: &[&str]) {
    let mut programs = ["systemd-nspawn", "unshare", "nsenter", "ip", "pgrep"].iter().chain(programs);
    if !programs.all(|name| peers::program(name).is_some()) || !peers::is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/packages").join(script);
    assert_succeeds(Command::new("bash").arg(script).arg(PROGRAM).arg(dir.path()).stdin(Stdio::null()));
}

#[test]
#[ignore = "long scenario"]
fn the_rpm_requires_its_glibc_installs_upgrades_with_its_ports_open_and_is_removed() {
    run_on_machines("rpm.sh", &["rpm", "rpmbuild"]);
}

#[test]
#[ignore = "long scenario"]
fn the_tarball_matches_its_checksums_and_its_instructions_install_and_upgrade_a_node() {
    run_on_machines("tarball.sh", &["tar"]);
}

#[test]
#[ignore = "long scenario"]
fn the_unit_reloads_within_one_memory_budget_and_restarts_after_a_crash() {
    run_on_machines("unit.sh", &["dpkg-deb"]);
}

#[test]
#[ignore = "long scenario"]
fn the_ansible_role_forms_a_fleet_is_idempotent_and_upgrades_one_node_at_a_time() {
    run_on_machines("ansible.sh", &["ansible-playbook", "dpkg-deb", "rpm", "rpmbuild", "jq"]);
}

#[test]
#[ignore = "long scenario"]
fn every_request_of_the_training_for_profile_guided_optimisation_succeeds() {
    if peers::program("h2load").is_none() || peers::program("openssl").is_none() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    assert_succeeds(
        Command::new(deploy_path("optimize"))
            .args(["train", PROGRAM])
            .env("CARGO_TARGET_DIR", dir.path())
            .env("TRAINING_PERCENT", "1")
            .stdin(Stdio::null()),
    );
}

/// A guard that removes the test's Podman container when the test ends, whether it passes or fails.
struct Container(Vec<String>);

impl Container {
    fn podman(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("podman");
        command.args(&self.0).args(arguments).stdin(Stdio::null());
        command
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // Ignore errors: the container may not exist.
        let _result = self.podman(&["rm", "--force", "--time", "0", "--volumes", "node"]).output();
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_container_image_runs_a_node_that_serves_below_port_1024() {
    let (Some(_), Some(_)) = (peers::program("podman"), peers::program("runc")) else { return };
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let path_flag = |name: &str| format!("--{name}={}", dir.path().join(name).display());
    let container = Container(vec![
        path_flag("root"),
        path_flag("runroot"),
        "--storage-driver=vfs".to_owned(),
        "--runtime=runc".to_owned(),
        // The host may have neither systemd nor a journal.
        "--cgroup-manager=cgroupfs".to_owned(),
        "--events-backend=file".to_owned(),
    ]);
    assert_succeeds(
        Command::new(deploy_path("package"))
            .args(["image", PROGRAM])
            .env("ENGINE", format!("podman {}", container.0.join(" ")))
            .stdin(Stdio::null()),
    );
    // Set the ulimits explicitly, because the host may not allow raising them to podman's defaults.
    let limits = ["--ulimit=nofile=1000:1000", "--ulimit=nproc=1000:1000"];
    let settings = ["--env=FLOTILLA_NODE_NAME=n1", "--env=FLOTILLA_CLUSTER_LISTEN=127.0.0.1:7400"];
    let run = ["run", "--detach", "--name=node", "--network=host", "--cap-add=NET_BIND_SERVICE"];
    let node = [&run[..], &limits, &settings, &["flotilla", "node", "run"]].concat();
    assert_succeeds(&mut container.podman(&node));
    let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    eventually("the node is live", Duration::from_secs(10), async || get(at(7401), "/livez").await).await;

    let web = dir.path().join("web.toml");
    fs::write(&web, WEB).unwrap();
    assert_succeeds(&mut container.podman(&[
        "exec",
        "node",
        "/flotilla",
        "cluster",
        "init",
        "--name",
        "image",
    ]));
    let apply = ["exec", "--interactive", "node", "/flotilla", "app", "apply", "-f", "-"];
    assert_succeeds(container.podman(&apply).stdin(fs::File::open(&web).unwrap()));
    assert_eq!(get(at(80), "/").await.unwrap().0, 204);
    // Without CA certificates in the image, an app with TLS to its targets is rejected.
    let tls = "[[app]]\nname = \"tls\"\nlisten = [\"http:81\"]\ntargets = [\"127.0.0.1:1\"]\ncheck = \"none\"\n\
               upstream = { tls = {} }";
    fs::write(&web, tls).unwrap();
    assert_succeeds(container.podman(&apply).stdin(fs::File::open(&web).unwrap()));
    assert_succeeds(&mut container.podman(&["stop", "--time=60", "node"]));
    let inspected = container.podman(&["inspect", "--format={{.State.ExitCode}}", "node"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&inspected.stdout).trim(), "0");
}
