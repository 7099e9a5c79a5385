//! Reads an Envoy's actual state from its admin interface: `GET /clusters?format=json`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, header};
use http_body_util::Empty;
use serde::Deserialize;
use tokio::net::TcpStream;

use crate::{
    balancer::status::{ObservedServerState, Server},
    host::http_client,
};

const TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The upstream hosts of each Envoy cluster, with the state that Envoy's admin API reports for them.
pub(super) type Clusters = BTreeMap<String, BTreeMap<SocketAddr, ObservedServerState>>;

pub(super) async fn fetch_clusters(address: &str) -> Result<Clusters, String> {
    match tokio::time::timeout(TIMEOUT, get(address)).await {
        Ok(Ok(body)) => parse(&body),
        Ok(Err(err)) => Err(err.to_string()),
        Err(_) => Err(format!("no response within {TIMEOUT:?}")),
    }
}

async fn get(address: &str) -> anyhow::Result<Bytes> {
    let request = Request::get("/clusters?format=json").header(header::HOST, address).body(Empty::new())?;
    let response =
        http_client::exchange(TcpStream::connect(address).await?, request, RESPONSE_BYTES_MAX).await?;
    anyhow::ensure!(response.status() == 200, "status {}", response.status());
    Ok(response.into_body())
}

#[derive(Deserialize)]
struct ClustersResponse {
    #[serde(default)]
    cluster_statuses: Vec<Cluster>,
}

#[derive(Deserialize)]
struct Cluster {
    name: String,
    #[serde(default)]
    eds_service_name: String,
    #[serde(default)]
    host_statuses: Vec<Host>,
}

#[derive(Deserialize)]
struct Host {
    address: Address,
    #[serde(default)]
    health_status: Health,
}

#[derive(Deserialize)]
struct Address {
    socket_address: Option<Socket>,
}

#[derive(Deserialize)]
struct Socket {
    address: IpAddr,
    port_value: u16,
}

#[derive(Default, Deserialize)]
struct Health {
    #[serde(default)]
    eds_health_status: String,
    #[serde(default)]
    failed_active_health_check: bool,
    #[serde(default)]
    failed_outlier_check: bool,
}

fn parse(body: &[u8]) -> Result<Clusters, String> {
    let response: ClustersResponse = serde_json::from_slice(body).map_err(|err| err.to_string())?;
    let mut clusters = Clusters::new();
    for cluster in response.cluster_statuses {
        let service =
            if cluster.eds_service_name.is_empty() { cluster.name } else { cluster.eds_service_name };
        let hosts = clusters.entry(service).or_default();
        for host in cluster.host_statuses {
            let Some(socket) = host.address.socket_address else { continue };
            let observed = match host.health_status.eds_health_status.as_str() {
                "DRAINING" | "DEGRADED" => ObservedServerState::Drain,
                "UNHEALTHY" | "TIMEOUT" => ObservedServerState::Maint,
                _ if host.health_status.failed_active_health_check
                    || host.health_status.failed_outlier_check =>
                {
                    ObservedServerState::Failing
                }
                _ => ObservedServerState::Ready,
            };
            hosts.insert(SocketAddr::new(socket.address, socket.port_value), observed);
        }
    }
    Ok(clusters)
}

/// Updates the state of each backend server in `servers` from what one Envoy instance's admin API reports, which is
/// more accurate than its xDS acknowledgements.
///
/// A server that is already known to be out of sync is not updated. If this is called for several Envoy instances, a
/// server therefore counts as in sync only if it is in sync on all of them.
pub(super) fn apply_actual_state(servers: &mut [Server], clusters: &Clusters) {
    for server in servers {
        let Some(hosts) = clusters.get(&server.service) else { continue };
        let observed = hosts.get(&server.address).copied().unwrap_or(ObservedServerState::Absent);
        let actual = Server { observed, ..server.clone() };
        if server.is_in_sync() {
            *server = actual;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envoy_host_health_is_mapped_to_observed_states() {
        let body = br#"{"cluster_statuses":[
            {"name":"web_cluster","eds_service_name":"web","host_statuses":[
                {"address":{"socket_address":{"address":"10.0.0.1","port_value":8080}},
                 "health_status":{"eds_health_status":"HEALTHY"},"weight":100},
                {"address":{"socket_address":{"address":"10.0.0.2","port_value":8080}},
                 "health_status":{"eds_health_status":"DRAINING"}},
                {"address":{"socket_address":{"address":"10.0.0.3","port_value":8080}},
                 "health_status":{"failed_active_health_check":true,"eds_health_status":"HEALTHY"}}]},
            {"name":"xds"}]}"#;
        let clusters = parse(body).unwrap();
        let observed: Vec<ObservedServerState> = clusters["web"].values().copied().collect();
        assert_eq!(
            observed,
            [ObservedServerState::Ready, ObservedServerState::Drain, ObservedServerState::Failing]
        );
        assert!(clusters["xds"].is_empty());
        parse(b"{").expect_err("truncated JSON");
    }
}
