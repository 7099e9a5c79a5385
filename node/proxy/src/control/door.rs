//! A private way in to one generation: a listener on the loopback interface that leads to this generation, whichever
//! one serves its ports.
//!
//! A connection that comes in there is accepted, routed and balanced like that of a client, and counts in the metrics
//! of the app. But it is not in any [`crate::Tally`] and begins no session of [`crate::AppLoad`], because only clients
//! should affect how rollouts compare, how an app scales, and what a drain waits for.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, OnceLock},
};

use arc_swap::ArcSwapOption;

use super::{PortKey, State};
use crate::{
    config::Protocol,
    port::{Slot, Tenant, Tenants},
    serving::generation::Serving,
    socket::PortSockets,
};

/// The worker that serves all doors. They have few connections.
pub(crate) const DOOR_WORKER: usize = 0;

pub(crate) struct Opened {
    pub(crate) slot: Arc<Slot>,
    pub(crate) sockets: Arc<PortSockets>,
    pub(crate) address: SocketAddr,
}

/// The reason why a door could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum DoorError {
    #[error(transparent)]
    UnknownGeneration(#[from] super::UnknownGeneration),
    #[error("the generation has no {}", wanted(*.port, *.protocol))]
    NoSuchPort { port: Option<u16>, protocol: Option<Protocol> },
    #[error("open a door: {0}")]
    Io(#[from] io::Error),
}

fn wanted(port: Option<u16>, protocol: Option<Protocol>) -> String {
    let protocol = match protocol {
        Some(Protocol::Http) => "HTTP ",
        Some(Protocol::Http3) => "HTTP/3 ",
        Some(Protocol::Tcp) => "TCP ",
        Some(Protocol::Udp) => "UDP ",
        None => "",
    };
    match port {
        Some(port) => format!("{protocol}port {port}"),
        None => format!("{protocol}port"),
    }
}

impl State {
    /// Opens a door behind the first port of the generation that matches `port` and `protocol`, if those are given.
    pub(crate) fn open_door(
        &mut self,
        app: &str,
        number: u64,
        port: Option<u16>,
        protocol: Option<Protocol>,
    ) -> Result<Opened, DoorError> {
        let entry = self.entry(app, number).ok_or(super::UnknownGeneration(number))?;
        let fits = |known: &&crate::config::PortConfig| {
            port.is_none_or(|port| port == known.port)
                && protocol.is_none_or(|protocol| protocol == known.protocol)
        };
        let config = entry.generation.config.ports.iter().find(fits);
        let config = config.ok_or(DoorError::NoSuchPort { port, protocol })?;
        let serving = Serving {
            generation: Arc::clone(&entry.generation),
            protocol: config.protocol,
            max_connections: 0,
            // Connections through a door are unencrypted and come from this node, so none of these checks apply.
            edge: None,
            entry_rules: None,
            redirect: None,
            closing: false,
            split: None,
            has_http3: false,
            is_door: true,
            answers: config.answers,
        };
        let label = config.port;
        let carrier = config.protocol.carrier();
        let key = PortKey { address: IpAddr::V4(Ipv4Addr::LOCALHOST), port: 0, carrier };
        let sockets = PortSockets::bind(key, 1)?;
        sockets.set(&config.socket)?;
        sockets.listen(config.socket.backlog)?;
        let address = sockets.local_address()?;
        self.last_id += 1;
        let tenant = Tenant::new(&serving.generation.config.app);
        tenant.serving.store(Some(Arc::new(serving)));
        let slot = Slot {
            id: self.last_id,
            address: address.ip(),
            // The port that the door stands for. It is a label of metrics, and a door must not create new values for
            // it.
            port: label,
            carrier,
            tenants: Arc::new(ArcSwapOption::from_pointee(Tenants::alone(&Arc::new(tenant)))),
            post: OnceLock::new(),
        };
        Ok(Opened { slot: Arc::new(slot), sockets: Arc::new(sockets), address })
    }
}
