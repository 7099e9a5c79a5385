//! Measures what `DOMAINS=10000,100000` customer domains cost on three nodes.

use std::{fmt::Write as _, fs, net::SocketAddr, path::Path, process::Stdio, time::Duration};

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use serde_json::json;
use tokio::{process::Command, time::Instant};

use super::{acme_server::TLS_PORT, domains::app, internal_ca::export_root_ca, orders::wait_for_https};
use crate::{PROGRAM, backup::replace_cluster, http_api};

const CHANGES: u32 = 200;
const HANDSHAKES: u32 = 1_000;
const PATIENCE: Duration = Duration::from_secs(600);

/// The CPU time of a process, and the bytes that it has written.
fn usage(pid: u32) -> (Duration, u64) {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let ticks = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2).flat_map(str::parse::<u64>);
    (Duration::from_millis(10 * ticks.sum::<u64>()), number_in(pid, "io", "wchar:"))
}

fn number_in(pid: u32, file: &str, key: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    text.split_once(key).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

async fn add_one(admin: SocketAddr, host: &str) {
    http_api::send_json(admin, "POST", "/v1/apps/web/domains", &json!({ "hosts": [host] }));
    eventually("it is active", SOON, async || match http_api::get(admin, &format!("/v1/domains/{host}")) {
        domain if domain["state"] == "active" => Ok(()),
        domain => Err(domain),
    })
    .await;
}

/// Returns the node's CPU time for one connection. Each is for another name.
async fn connect(pid: u32, node: SocketAddr, root: &Path, prefix: &str, step: usize) -> (Duration, bool) {
    let url = format!("https://{prefix}[1-{}:{step}].test:{TLS_PORT}/", HANDSHAKES as usize * step);
    let (before, mut curl) = (usage(pid).0, Command::new("curl"));
    curl.args(["-sf", "--connect-to", &format!("::{node}"), &url, "--cacert"]).arg(root);
    let is_served = curl.stdout(Stdio::null()).status().await.unwrap().success();
    (usage(pid).0.saturating_sub(before) / HANDSHAKES, is_served)
}

#[tokio::test]
#[ignore = "a measurement"]
async fn manual_many_domains() {
    let program = std::env::var("FLOTILLA_BENCH_PROGRAM").unwrap_or_else(|_| PROGRAM.to_owned());
    for size in std::env::var("DOMAINS").unwrap_or_else(|_| "10000".to_owned()).split(',') {
        measure(&program, size.parse().unwrap()).await;
    }
}

async fn measure(program: &str, size: usize) {
    let (mut fleet, target) = (TestFleet::start(program, 3).await, origin::Http::start("web"));
    fleet.apply(&app("web", "internal", &target, "")).await.assert_exit(0);
    let (root, leader) = (export_root_ca(&fleet).await, fleet.leader().await);
    let (admin, mut hosts) = (fleet.node(leader).admin_address(), String::new());
    (1..=size).for_each(|number| writeln!(hosts, "d{number}.test").unwrap());
    let started = Instant::now();
    fleet
        .cli(["domain", "add", "--app", "web", "-f", &fleet.file("domains.txt", &hosts)])
        .await
        .assert_exit(0);
    eventually("all are active", PATIENCE, async || {
        // Counting visits all domains.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let summary = http_api::get(admin, "/v1/domain-summary");
        if summary["active"] == size { Ok(()) } else { Err(summary) }
    })
    .await;
    eprintln!("{size} domains are added and signed in {:.1?}", started.elapsed());

    let leader = fleet.leader().await;
    let (follower, admin) = ((leader + 1) % 3, fleet.node(leader).admin_address());
    let pids =
        [("leader", leader), ("follower", follower)].map(|(role, node)| (role, fleet.node(node).pid()));
    let before = pids.map(|(_, pid)| usage(pid));
    for number in 0..CHANGES {
        add_one(admin, &format!("more{number}.test")).await;
    }
    for ((role, pid), before) in pids.into_iter().zip(before) {
        let (cpu, bytes) = usage(pid);
        let (cpu, kib) =
            (cpu.saturating_sub(before.0) / CHANGES, (bytes - before.1) / u64::from(CHANGES) / 1024);
        let mib = number_in(pid, "status", "RssAnon:") / 1024;
        eprintln!(
            "{role}: one more with its certificate costs {cpu:.1?} of CPU and {kib} KiB; {mib} MiB of memory"
        );
    }

    let node = fleet.node(follower).port(TLS_PORT);
    for (what, prefix) in [("a domain's first", "d"), ("its second", "d"), ("an unknown name's", "x")] {
        let (cpu, is_served) = connect(pids[1].1, node, &root, prefix, size / HANDSHAKES as usize).await;
        assert_eq!(is_served, prefix == "d");
        eprintln!("{what} connection costs {cpu:.2?} of CPU");
    }

    fleet.node_mut(follower).kill();
    let started = Instant::now();
    fleet.node_mut(follower).start().await;
    wait_for_https(node, "d1.test", &root, PATIENCE).await;
    eprintln!("a killed node serves after {:.1?}", started.elapsed());
    fleet.wait_until_settled().await;

    let (new, started) = (fleet.add(NodeSettings::default()).await, Instant::now());
    fleet.join(new, leader).await;
    wait_for_https(fleet.node(new).port(TLS_PORT), "more0.test", &root, PATIENCE).await;
    eprintln!("a new node serves after {:.1?}", started.elapsed());

    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    let started = Instant::now();
    let successor = fleet.leader().await;
    add_one(fleet.node(successor).admin_address(), "last.test").await;
    eprintln!("after the leader's death, the next domain is active in {:.1?}", started.elapsed());

    fleet.cli(["cluster", "backup", "backup"]).await.assert_exit(0);
    fleet.node_mut(leader).start().await;
    replace_cluster(&mut fleet).await;
    let started = Instant::now();
    fleet.cli("cluster restore backup --yes".split(' ')).await.assert_exit(0);
    wait_for_https(fleet.node(0).port(TLS_PORT), "more0.test", &root, PATIENCE).await;
    eprintln!("a new cluster has restored them after {:.1?}", started.elapsed());
}
