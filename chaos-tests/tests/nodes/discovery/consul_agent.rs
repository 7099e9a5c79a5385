//! A real Consul server with ACLs, whose state survives a restart.

use std::{fs, net::Ipv4Addr};

use flotilla_chaos_tests::{poll::eventually, process::SOON};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Child;

use super::{curl, spawn_server};

/// The Consul ACL token for proxy nodes, with only the permissions that the manual lists.
pub(crate) const READ_TOKEN: &str = "6f1c2a54-0d3b-4c8e-9a77-5b1e3f2d4c60";
const ADMIN_TOKEN: &str = "0a9b8c7d-1111-4222-8333-444455556666";

pub(crate) struct ConsulAgent {
    ip: Ipv4Addr,
    process: Option<Child>,
    directory: TempDir,
}

impl ConsulAgent {
    /// Starts a Consul agent of the datacenter `fra`, with its HTTP API on port 8500 of `ip`.
    pub(crate) async fn start(ip: Ipv4Addr) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = json!({
            "server": true, "bootstrap_expect": 1, "datacenter": "fra", "primary_datacenter": "fra", "node_name": "agent",
            "data_dir": "data", "bind_addr": ip, "client_addr": ip, "ports": { "dns": -1, "serf_wan": -1 },
            "disable_update_check": true, "performance": { "raft_multiplier": 1 },
            "acl": { "enabled": true, "default_policy": "deny", "tokens": { "master": ADMIN_TOKEN, "agent": ADMIN_TOKEN } },
        });
        fs::write(directory.path().join("consul.json"), config.to_string()).unwrap();
        let mut agent = Self { ip, process: None, directory };
        agent.restart().await;
        let rules = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
        agent.put("acl/policy", &json!({ "Name": "flotilla", "Rules": rules })).await;
        agent
            .put("acl/token", &json!({ "SecretID": READ_TOKEN, "Policies": [{ "Name": "flotilla" }] }))
            .await;
        agent
    }

    pub(crate) async fn kill(&mut self) {
        self.process.take().expect("the agent runs").kill().await.unwrap();
    }

    /// Starts the Consul agent's process, and waits until it is the leader and accepts ACL tokens.
    pub(crate) async fn restart(&mut self) {
        self.process = Some(spawn_server("consul", "agent -config-file consul.json", self.directory.path()));
        let url = format!("http://{}:8500/v1/acl/policies", self.ip);
        eventually("Consul is ready", SOON, async || curl(ADMIN_TOKEN, &[&url]).await).await;
    }

    /// Registers a service instance, given in the format of Consul's agent API.
    pub(crate) async fn register(&self, instance: Value) {
        self.put("agent/service/register", &instance).await;
    }

    pub(crate) async fn deregister(&self, id: &str) {
        self.put(&format!("agent/service/deregister/{id}"), &json!({})).await;
    }

    /// Sends a PUT request to `/v1/PATH` of the Consul API as an administrator.
    pub(crate) async fn put(&self, path: &str, body: &Value) {
        let url = format!("http://{}:8500/v1/{path}", self.ip);
        curl(ADMIN_TOKEN, &["-XPUT", "-d", &body.to_string(), &url]).await.unwrap();
    }
}
