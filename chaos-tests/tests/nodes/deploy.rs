//! Validates the files in `deploy/` with the programs that consume them, and tests the examples in the docs.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use flotilla_chaos_tests::peers;
use flotilla_node::config::{Config, ConfigFile};

use crate::PROGRAM;

mod packages;
mod pages;
mod transcripts;

fn deploy_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("deploy").join(path)
}

pub(crate) fn node_configs() -> Vec<Config> {
    let files = ["n1", "n2", "n3"].map(|name| deploy_path(&format!("nodes/{name}.toml")));
    files.iter().map(|file| ConfigFile::read(file).unwrap().resolve().unwrap()).collect()
}

fn assert_succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    // A summary of failures has only the first lines.
    let last = Vec::from_iter(stderr.lines().rev().take(3)).join(" < ");
    assert!(output.status.success(), "{last}\n{command:?}: {stdout}{stderr}");
}

#[test]
fn the_node_configs_form_one_region_of_three_nodes_in_three_zones() {
    let nodes = node_configs();
    let distinct = |of: fn(&Config) -> String| nodes.iter().map(of).collect::<BTreeSet<_>>().len();
    assert_eq!(distinct(|node| node.name.clone()), 3);
    assert_eq!(distinct(|node| node.zone.clone()), 3);
    assert_eq!(distinct(|node| node.region.clone()), 1);
    for node in &nodes {
        let others: BTreeSet<_> = nodes
            .iter()
            .map(|other| &other.cluster_advertise)
            .filter(|&address| *address != node.cluster_advertise)
            .collect();
        assert_eq!(node.join.iter().collect::<BTreeSet<_>>(), others, "{} must list its peers", node.name);
    }
}

#[test]
fn a_reload_by_systemd_starts_the_same_binary_as_a_restart() {
    let unit = fs::read_to_string(deploy_path("flotilla.service")).unwrap();
    let words = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap().split(' ');
    assert_eq!(
        words("ExecReload=").skip_while(|word| *word != "--binary").nth(1),
        words("ExecStart=").next()
    );
}

#[test]
fn the_systemd_stop_timeout_exceeds_the_drain_timeout() {
    let unit = fs::read_to_string(deploy_path("flotilla.service")).unwrap();
    let seconds = unit.lines().find_map(|line| line.strip_circumfix("TimeoutStopSec=", 's')).unwrap();
    let stop_timeout = Duration::from_secs(seconds.parse().unwrap());
    for node in node_configs() {
        assert!(stop_timeout > node.drain, "{} drains for {:?}", node.name, node.drain);
    }
}

#[test]
fn the_alerts_pass_their_tests_and_link_to_sections_of_the_manual() {
    let rules = fs::read_to_string(deploy_path("observe/rules.yaml")).unwrap();
    let links: Vec<_> = rules.lines().filter_map(|line| line.trim().strip_prefix("runbook: ")).collect();
    assert_eq!(links.len(), rules.matches("- alert: ").count(), "each alert has a link");
    for link in links {
        let (page, section) = link.split_once('#').unwrap();
        assert!(pages::has_heading(&deploy_path("..").join(page), section), "{link}");
    }
    let Some(promtool) = peers::program("promtool") else { return };
    assert_succeeds(Command::new(&promtool).args(["check", "rules"]).arg(deploy_path("observe/rules.yaml")));
    assert_succeeds(
        Command::new(promtool).args(["test", "rules"]).arg(deploy_path("observe/rules.test.yaml")),
    );
}

#[test]
fn old_and_current_load_balancers_accept_their_examples_without_warnings() {
    let read = |file| fs::read_to_string(deploy_path(file)).unwrap();
    let tutorial = read("../docs/tutorial.md");
    for (balancer, text) in [
        ("haproxy", read("load-balancer/haproxy.cfg")),
        ("haproxy", read("production/balancer/haproxy.cfg")),
        // The names of containers resolve only in their network.
        (
            "haproxy",
            ["n1", "n2", "n3"].iter().fold(read("compose/haproxy.cfg"), |text, name| {
                text.replace(&format!(" {name}:8080"), " 127.0.0.1:8080")
            }),
        ),
        (
            "haproxy",
            tutorial.split("```").find_map(|block| block.strip_prefix("haproxy")).unwrap().to_owned(),
        ),
        ("nginx", read("load-balancer/nginx.conf")),
        ("envoy", read("load-balancer/envoy.yaml")),
        ("envoy", read("load-balancer/envoy-xds.yaml")),
    ] {
        peers::assert_accepted(balancer, &text, [127, 0, 8, 8].into());
    }
}

#[test]
fn the_kubernetes_manifests_and_their_node_config_are_valid() {
    let Some(validate) = peers::program("kubernetes-validate") else { return };
    let manifests = deploy_path("kubernetes.yaml");
    assert_succeeds(Command::new(validate).arg("--strict").arg(&manifests));
    let text = fs::read_to_string(manifests).unwrap();
    let (_, settings) = text.split_once("  node.toml: |\n").unwrap();
    let settings = settings.lines().take_while(|line| line.is_empty() || line.starts_with("    "));
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), settings.collect::<Vec<_>>().join("\n")).unwrap();
    let mut settings = ConfigFile::read(file.path()).unwrap();
    // In a pod, an environment variable sets this.
    settings.cluster.advertise = Some("flotilla-0.flotilla:7400".to_owned());
    assert_eq!(settings.resolve().unwrap().join.len(), 3);
}

#[test]
fn systemd_accepts_the_unit() {
    let Some(analyze) = peers::program("systemd-analyze") else { return };
    let directory = tempfile::tempdir().unwrap();
    // `systemd-analyze verify` also checks that the binary exists.
    let unit = fs::read_to_string(deploy_path("flotilla.service")).unwrap();
    let unit = unit.replace("/usr/bin/flotilla", PROGRAM);
    let file = directory.path().join("flotilla.service");
    fs::write(&file, unit).unwrap();
    assert_succeeds(Command::new(analyze).arg("verify").arg(file));
}

#[test]
fn systemd_accepts_the_unit_of_udp_sync() {
    let Some(analyze) = peers::program("systemd-analyze") else { return };
    let directory = tempfile::tempdir().unwrap();
    let unit = fs::read_to_string(deploy_path("production/balancer/udp-sync.service")).unwrap();
    let script = deploy_path("production/balancer/udp-sync").canonicalize().unwrap();
    let file = directory.path().join("udp-sync.service");
    fs::write(&file, unit.replace("/usr/local/bin/udp-sync", script.to_str().unwrap())).unwrap();
    assert_succeeds(Command::new(analyze).arg("verify").arg(file));
}

#[test]
fn the_systemd_unit_is_hardened() {
    let Some(analyze) = peers::program("systemd-analyze") else { return };
    // The threshold is the exposure score in tenths; a higher score fails the command.
    assert_succeeds(
        Command::new(analyze)
            .args(["security", "--offline=true", "--no-pager", "--threshold=20"])
            .arg(deploy_path("flotilla.service")),
    );
}
