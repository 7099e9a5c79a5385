//! Protobuf encoding of external load balancers.

use std::time::Duration;

use super::wire;
use crate::codec::{DecodeError, read_app_name, read_port, required};
use crate::{Balancer, BalancerKind, Exported, ExportedFile, Haproxy, NodeId};

pub(in crate::codec) fn write_balancer(name: &str, balancer: &Balancer) -> wire::Balancer {
    let check = |port: u16, closes_on_drain| wire::CheckPort { port: port.into(), closes_on_drain };
    let kind = match &balancer.kind {
        BalancerKind::Haproxy(haproxy) => wire::BalancerKind::Haproxy(wire::Haproxy {
            address: haproxy.address.clone(),
            node: haproxy.node.map(|node| node.0),
            backend: haproxy.backend.clone(),
            prefix: haproxy.prefix.clone(),
            options: haproxy.options.clone(),
        }),
        BalancerKind::AgentCheck { port } => wire::BalancerKind::AgentCheck(check(*port, false)),
        BalancerKind::TcpCheck { port, closes_on_drain } => {
            wire::BalancerKind::TcpCheck(check(*port, *closes_on_drain))
        }
        BalancerKind::Envoy { port, admin } => {
            wire::BalancerKind::Envoy(wire::Envoy { port: (*port).into(), admin: admin.clone() })
        }
        BalancerKind::Nginx { node } => wire::BalancerKind::Nginx(wire::Node { node: node.0 }),
        BalancerKind::Exported(exported) => wire::BalancerKind::Exported(wire::Exported {
            forwards_udp: exported.forwards_udp,
            has_own_headers: exported.has_own_headers,
            file: exported.file.as_ref().map(|file| wire::ExportedFile {
                nodes: file.nodes.iter().cloned().collect(),
                ports: file.ports.iter().map(|(port, has_header)| ((*port).into(), *has_header)).collect(),
            }),
        }),
    };
    wire::Balancer {
        name: name.to_owned(),
        apps: balancer.apps.iter().map(ToString::to_string).collect(),
        min_interval_ms: u64::try_from(balancer.min_interval.as_millis()).unwrap_or(u64::MAX),
        kind: Some(kind),
        labels: balancer.labels.clone(),
        hides_clients: balancer.hides_clients,
    }
}

pub(in crate::codec) fn read_balancer(wire: wire::Balancer) -> Result<(String, Balancer), DecodeError> {
    let kind = match required(wire.kind, "unknown balancer kind")? {
        wire::BalancerKind::Haproxy(haproxy) => BalancerKind::Haproxy(Haproxy {
            address: haproxy.address,
            node: haproxy.node.map(NodeId),
            backend: haproxy.backend,
            prefix: haproxy.prefix,
            options: haproxy.options,
        }),
        wire::BalancerKind::AgentCheck(check) => BalancerKind::AgentCheck { port: read_port(check.port)? },
        wire::BalancerKind::TcpCheck(check) => {
            BalancerKind::TcpCheck { port: read_port(check.port)?, closes_on_drain: check.closes_on_drain }
        }
        wire::BalancerKind::Envoy(envoy) => {
            BalancerKind::Envoy { port: read_port(envoy.port)?, admin: envoy.admin }
        }
        wire::BalancerKind::Nginx(node) => BalancerKind::Nginx { node: NodeId(node.node) },
        wire::BalancerKind::Exported(wire::Exported { forwards_udp, has_own_headers, file }) => {
            BalancerKind::Exported(Exported {
                forwards_udp,
                has_own_headers,
                file: file.map(read_file).transpose()?,
            })
        }
    };
    let apps = wire.apps.iter().map(|app| read_app_name(app)).collect::<Result<_, _>>()?;
    let min_interval = Duration::from_millis(wire.min_interval_ms);
    Ok((
        wire.name,
        Balancer { apps, labels: wire.labels, hides_clients: wire.hides_clients, min_interval, kind },
    ))
}

fn read_file(file: wire::ExportedFile) -> Result<ExportedFile, DecodeError> {
    let ports = file.ports.into_iter().map(|(port, has_header)| Ok((read_port(port)?, has_header)));
    Ok(ExportedFile {
        nodes: file.nodes.into_iter().collect(),
        ports: ports.collect::<Result<_, DecodeError>>()?,
    })
}
