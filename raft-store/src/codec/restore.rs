//! Protobuf encoding, for Raft commands and snapshots, of state that a restore from backup leaves pending: port
//! reservations, and external load balancers that refer to a node which has not joined yet.

use flotilla_spec::AppName;

use super::{
    DecodeError,
    command::{read_balancer, write_balancer},
    corrupt,
    fleet::{read_history, write_history},
    read_app_name, read_json, read_port, required, write_json,
};
use crate::{Deferral, DeferredBalancer, PortsByNode, Reservation, RestoreChange, fleet::migration};

pub(crate) mod wire {
    use prost::{Message, Oneof};

    use super::super::{command::wire::Balancer, fleet::wire::HistoryEntry};

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Restore {
        #[prost(oneof = "Step", tags = "1, 2, 3")]
        pub(crate) step: Option<Step>,
    }

    #[derive(Clone, PartialEq, Oneof)]
    pub(crate) enum Step {
        #[prost(message, tag = "1")]
        ReservePorts(Reservations),
        #[prost(message, tag = "2")]
        DeferBalancer(DeferredBalancer),
        #[prost(message, tag = "3")]
        PrependVersion(HistoryEntry),
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Reservations {
        #[prost(message, repeated, tag = "1")]
        pub(crate) apps: Vec<Reservation>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Reservation {
        #[prost(string, tag = "1")]
        pub(crate) app: String,
        #[prost(message, repeated, tag = "2")]
        pub(crate) nodes: Vec<NodePorts>,
        /// Each as JSON.
        #[prost(bytes = "vec", repeated, tag = "3")]
        pub(crate) hosts: Vec<Vec<u8>>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct NodePorts {
        #[prost(string, tag = "1")]
        pub(crate) node: String,
        #[prost(uint32, repeated, tag = "2")]
        pub(crate) ports: Vec<u32>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct DeferredBalancer {
        #[prost(string, tag = "1")]
        pub(crate) node: String,
        #[prost(message, optional, tag = "2")]
        pub(crate) balancer: Option<Balancer>,
        #[prost(bool, tag = "3")]
        pub(crate) is_inactive: bool,
    }
}

pub(super) fn write_change(change: &RestoreChange) -> wire::Restore {
    let step = match change {
        RestoreChange::ReservePorts { apps } => {
            let apps = apps.iter().map(|(app, reserved)| write_reservation(app, reserved)).collect();
            wire::Step::ReservePorts(wire::Reservations { apps })
        }
        RestoreChange::DeferBalancer { name, deferred } => {
            wire::Step::DeferBalancer(write_deferred(name, deferred))
        }
        RestoreChange::PrependVersion { entry } => wire::Step::PrependVersion(write_history(entry)),
    };
    wire::Restore { step: Some(step) }
}

pub(super) fn read_change(restore: wire::Restore) -> Result<RestoreChange, DecodeError> {
    Ok(match required(restore.step, "unknown restore step")? {
        wire::Step::ReservePorts(wire::Reservations { apps }) => RestoreChange::ReservePorts {
            apps: apps.into_iter().map(read_reservation).collect::<Result<_, _>>()?,
        },
        wire::Step::DeferBalancer(deferred) => {
            let (name, deferred) = read_deferred(deferred)?;
            RestoreChange::DeferBalancer { name, deferred }
        }
        wire::Step::PrependVersion(entry) => RestoreChange::PrependVersion {
            entry: read_history(entry, |_| Err(corrupt("restored history entry has no spec")))?,
        },
    })
}

pub(super) fn write_reservation(app: &AppName, reserved: &Reservation) -> wire::Reservation {
    let nodes = reserved.ports.iter().map(|(node, ports)| wire::NodePorts {
        node: node.clone(),
        ports: ports.iter().copied().map(u32::from).collect(),
    });
    wire::Reservation {
        app: app.to_string(),
        nodes: nodes.collect(),
        hosts: reserved.hosts.iter().map(write_json).collect(),
    }
}

pub(super) fn read_reservation(mut wire: wire::Reservation) -> Result<(AppName, Reservation), DecodeError> {
    migration::wire::read_reservation(&mut wire);
    let mut by_node = PortsByNode::new();
    for wire::NodePorts { node, ports } in wire.nodes {
        by_node.insert(node, ports.into_iter().map(read_port).collect::<Result<_, _>>()?);
    }
    let hosts = wire.hosts.iter().map(|json| read_json(json)).collect::<Result<_, _>>()?;
    Ok((read_app_name(&wire.app)?, Reservation { ports: by_node, hosts }))
}

pub(super) fn write_deferred(name: &str, deferred: &DeferredBalancer) -> wire::DeferredBalancer {
    let balancer = Some(write_balancer(name, &deferred.balancer));
    let node = deferred.node_name().unwrap_or_default().to_owned();
    wire::DeferredBalancer { node, balancer, is_inactive: deferred.is_inactive() }
}

pub(super) fn read_deferred(
    mut wire: wire::DeferredBalancer,
) -> Result<(String, DeferredBalancer), DecodeError> {
    migration::wire::read_deferred(&mut wire);
    let (name, balancer) = read_balancer(required(wire.balancer, "missing balancer")?)?;
    let deferral = match wire.is_inactive {
        true => Deferral::Inactive { node: Some(wire.node).filter(|node| !node.is_empty()) },
        false => Deferral::UntilJoined { node: wire.node },
    };
    Ok((name, DeferredBalancer { deferral, balancer }))
}
