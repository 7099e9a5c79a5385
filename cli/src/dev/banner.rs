//! The banner that `flotilla dev` prints once the fleet is up. Every command in it can be pasted into a shell unchanged.

use std::{
    env,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_api::v1::ClusterStatusReply;
use serde_json::{Value, json};

use super::{
    demo::{self, Demo},
    layout::Layout,
};
use crate::{
    humanize::{plural, seconds},
    style::Style,
};

/// Column of the startup banner in which the elapsed times are printed.
const TIME_COLUMN: usize = 76;

pub(super) struct Banner<'a> {
    pub(super) layout: &'a Layout,
    pub(super) status: &'a ClusterStatusReply,
    /// For the dashboard and the HTTP API.
    pub(super) token: String,
    /// The process id of each node of the development cluster, in node order; 0 for a node that is not running.
    pub(super) pids: Vec<u32>,
    pub(super) bootstrap_time: Duration,
    pub(super) demo: Option<Demo>,
    /// The cluster's data directory if it is kept on exit; `None` if it is deleted.
    pub(super) persistent_dir: Option<&'a Path>,
}

impl Banner<'_> {
    pub(super) fn render(&self, style: Style) -> String {
        let program = program_invocation(self.layout.nodes[0].cluster);
        let nodes = plural(self.layout.nodes.len(), "node");
        let leader = &self.status.leader_name;
        let region = format!("region dev: {nodes} up, leader {leader} (term {})", self.status.term);
        let mut lines = vec![timed_line(&region, self.bootstrap_time, style)];
        if let Some(demo) = &self.demo {
            let summary = format!(
                "demo app `{}` on {} → {}",
                demo::APP,
                urls(&demo.addresses),
                plural(demo.targets, "target")
            );
            lines.push(timed_line(&summary, demo.elapsed, style));
        }
        lines.push(format!("  dashboard  {}#token={}", self.layout.dashboard_url(), self.token));
        let first = &self.layout.nodes[0];
        lines.push(format!(
            "  api        {}      health  http://{}/readyz      metrics  http://{}/metrics",
            first.cluster, first.admin, first.admin
        ));

        let mut suggestions = Vec::new();
        if let Some(demo) = &self.demo {
            if let Some(url) = demo.addresses.first() {
                suggestions
                    .push((format!("curl http://{url}"), "repeat to see requests spread over the targets"));
            }
            let apply =
                format!("{program} app apply -f {}", shell_quote(&demo.next_spec_file.display().to_string()));
            suggestions.push((apply, "watch a rollout move traffic"));
        }
        suggestions.push((format!("{program} cluster status"), "show the leader and the followers"));
        let all = self.layout.addresses().join(",");
        suggestions.push((format!("export FLOTILLA_ADDR={all}"), "use any reachable node"));
        if let Some(pid) = self.leader_pid().filter(|_| self.layout.addresses().len() > 1) {
            suggestions.push((format!("kill -9 {pid}"), "kill the leader; traffic continues"));
            if let Some(url) = self.follower_address() {
                suggestions.push((
                    format!("curl http://{url}"),
                    "the other nodes keep serving; the killed one restarts in 3 s",
                ));
            }
        }
        let mut label = "try";
        for (command, comment) in suggestions {
            lines.push(format!("  {label:<10} {command}   {}", style.dim(&format!("# {comment}"))));
            label = "";
        }
        lines.push(match self.persistent_dir {
            None => "Ctrl-C stops it and deletes its temporary directory.".to_owned(),
            Some(dir) => format!("Ctrl-C stops it; its data is kept in {}.", dir.display()),
        });
        lines.join("\n")
    }

    pub(super) fn json(&self) -> Value {
        let nodes: Vec<Value> = self
            .layout
            .nodes
            .iter()
            .zip(&self.pids)
            .map(|(node, pid)| {
                json!({
                    "name": node.name,
                    "pid": pid,
                    "clusterAddress": node.cluster,
                    "adminAddress": node.admin,
                    "trafficAddress": node.traffic,
                })
            })
            .collect();
        json!({
            "leader": self.status.leader_name,
            "dashboard": self.layout.dashboard_url(),
            "token": self.token,
            "nodes": nodes,
            "demo": self.demo.as_ref().map(|demo| json!({
                "app": demo::APP,
                "addresses": demo.addresses,
                "next": demo.next_spec_file,
            })),
        })
    }

    fn leader_index(&self) -> Option<usize> {
        self.layout.nodes.iter().position(|node| node.name == self.status.leader_name)
    }

    fn leader_pid(&self) -> Option<u32> {
        self.pids.get(self.leader_index()?).copied().filter(|pid| *pid != 0)
    }

    /// Returns an address of the demo app on a node other than the leader, which keeps serving if the leader is killed.
    fn follower_address(&self) -> Option<SocketAddr> {
        let (leader, demo) = (self.leader_index()?, self.demo.as_ref()?);
        demo.addresses.iter().enumerate().find(|(node, _)| *node != leader).map(|(_, address)| *address)
    }
}

fn timed_line(text: &str, elapsed: Duration, style: Style) -> String {
    let gap = TIME_COLUMN.saturating_sub(text.chars().count()).max(2);
    format!("{} {text}{}{}", style.green("✓"), " ".repeat(gap), style.dim(&seconds(elapsed)))
}

/// Formats addresses as URLs, abbreviated to `http://127.0.0.{1,2,3}:8080` if they differ only in the last octet.
fn urls(addresses: &[SocketAddr]) -> String {
    let same_port = addresses.windows(2).all(|pair| pair[0].port() == pair[1].port());
    match addresses {
        [first, _, ..] if same_port && addresses.iter().all(SocketAddr::is_ipv4) => {
            let last = |address: &SocketAddr| address.ip().to_string().rsplit('.').next().map(str::to_owned);
            let hosts: Vec<String> = addresses.iter().filter_map(last).collect();
            format!("http://127.0.0.{{{}}}:{}", hosts.join(","), first.port())
        }
        _ => addresses.iter().map(|address| format!("http://{address}")).collect::<Vec<_>>().join(" "),
    }
}

/// Returns the command that runs this program from another terminal: its name if it is on `PATH`, otherwise its full
/// path. Without `--addr`, it would go to the default context.
fn program_invocation(address: SocketAddr) -> String {
    let exe =
        env::current_exe().and_then(|exe| exe.canonicalize()).unwrap_or_else(|_| PathBuf::from("flotilla"));
    let on_path = env::var_os("PATH").is_some_and(|path| {
        let mut found = env::split_paths(&path).map(|dir| dir.join("flotilla")).filter(|file| file.is_file());
        found.next().and_then(|file| file.canonicalize().ok()).as_deref() == Some(&exe)
    });
    let name = if on_path { "flotilla".to_owned() } else { shell_quote(&exe.display().to_string()) };
    format!("{name} --addr {address}")
}

/// Quotes `text` for a shell if necessary. Single quotes preserve every character (POSIX.1-2017 §2.2.2).
fn shell_quote(text: &str) -> String {
    let safe = |char: char| char.is_ascii_alphanumeric() || "/._-+=:@%".contains(char);
    if text.chars().all(safe) { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn banner<'a>(layout: &'a Layout, status: &'a ClusterStatusReply) -> Banner<'a> {
        Banner {
            layout,
            status,
            token: "flotilla-1f-9c".to_owned(),
            pids: vec![11, 12, 13],
            bootstrap_time: Duration::from_millis(1230),
            demo: Some(Demo {
                addresses: layout.nodes.iter().map(|node| SocketAddr::new(node.traffic, 8080)).collect(),
                targets: 3,
                next_spec_file: PathBuf::from("/tmp/my fleet/hello-v2.toml"),
                elapsed: Duration::from_millis(400),
            }),
            persistent_dir: None,
        }
    }

    #[test]
    fn the_banner_shows_addresses_and_suggested_commands() {
        let layout = Layout::new(3, 7400, true);
        let status =
            ClusterStatusReply { leader_name: "n2".to_owned(), term: 1, ..ClusterStatusReply::default() };
        let text = banner(&layout, &status).render(Style::PLAIN);
        assert!(text.starts_with("✓ region dev: 3 nodes up, leader n2 (term 1)  "), "{text}");
        assert!(text.contains("demo app `hello` on http://127.0.0.{1,2,3}:8080 → 3 targets"), "{text}");
        assert!(text.contains("app apply -f '/tmp/my fleet/hello-v2.toml'   #"), "{text}");
        assert!(text.contains("kill -9 12   #"), "{text}");
        assert!(text.contains("  dashboard  http://127.0.0.1:7401/#token=flotilla-1f-9c\n"), "{text}");
        assert!(text.contains(" --addr 127.0.0.1:7400 cluster status"), "{text}");
    }

    #[test]
    fn commands_have_the_address_of_the_fleet() {
        let layout = Layout::new(3, 7600, true);
        let status = ClusterStatusReply::default();
        let text = banner(&layout, &status).render(Style::PLAIN);
        assert!(text.contains(" --addr 127.0.0.1:7600 cluster status"), "{text}");
        assert!(!text.contains("kill"), "no kill command is expected without a leader: {text}");
    }

    #[test]
    fn addresses_with_different_ports_are_listed_in_full() {
        let addresses = ["127.0.0.1:20000", "127.0.0.1:21000"].map(|address| address.parse().unwrap());
        assert_eq!(urls(&addresses), "http://127.0.0.1:20000 http://127.0.0.1:21000");
    }
}
