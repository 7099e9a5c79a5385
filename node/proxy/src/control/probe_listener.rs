//! Probe listeners: a private loopback listener that routes to one specific generation, regardless of which generation
//! serves the app's ports.
//!
//! A connection to it is accepted, routed and balanced like a client's, and counts in the app's metrics. It is not
//! counted in any [`crate::GenerationStats`] or as a session in [`crate::AppLoad`], because only real clients should affect
//! rollout analysis, autoscaling and drains.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, OnceLock},
};

use flotilla_net::{port_key::PortKey, socket::PortSockets};
use flotilla_rules::model::Protocol;

use super::ControlState;
use crate::{
    generation::state::ActiveConfig,
    port::{ListenerState, PortBindings},
};

/// Index of the worker thread that serves the private loopback listeners, which this node's readiness and liveness
/// probes use to reach apps. One thread is enough, because probes open few connections.
pub(crate) const PROBE_WORKER: usize = 0;

pub(crate) struct ProbeSocket {
    pub(crate) listener: Arc<ListenerState>,
    pub(crate) sockets: Arc<PortSockets>,
    pub(crate) address: SocketAddr,
}

/// Why a private loopback listener for probing a config generation could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ProbeListenerError {
    #[error(transparent)]
    UnknownGeneration(#[from] super::UnknownGeneration),
    #[error("the generation has no {}", describe_port(*.port, *.protocol))]
    NoSuchPort { port: Option<u16>, protocol: Option<Protocol> },
    #[error("failed to open a probe listener: {0}")]
    Io(#[from] io::Error),
}

fn describe_port(port: Option<u16>, protocol: Option<Protocol>) -> String {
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

impl ControlState {
    /// Opens a private loopback listener through which health probes reach one config generation. The listener uses the
    /// protocol and routing of the generation's first port that matches `port` and `protocol`, if those are given.
    pub(crate) fn open_probe_listener(
        &mut self,
        app: &str,
        number: u64,
        port: Option<u16>,
        protocol: Option<Protocol>,
    ) -> Result<ProbeSocket, ProbeListenerError> {
        let entry = self.entry(app, number).ok_or(super::UnknownGeneration(number))?;
        let is_match = |candidate: &&flotilla_rules::model::PortSettings| {
            port.is_none_or(|port| port == candidate.listen.port)
                && protocol.is_none_or(|protocol| protocol == candidate.protocol)
        };
        let config = entry.generation.config.ports.iter().find(is_match);
        let config = config.ok_or(ProbeListenerError::NoSuchPort { port, protocol })?;
        let active = ActiveConfig {
            generation: Arc::clone(&entry.generation),
            protocol: config.protocol,
            max_connections: 0,
            // Probe connections are unencrypted and come from this node, so none of these checks apply.
            listener_filters: None,
            access_rules: None,
            redirect: None,
            closing: false,
            removed: None,
            split: None,
            has_http3: false,
            lacks_proxy_header: false,
            is_probe_listener: true,
            udp_responses: config.listen.answers,
            balances_datagrams: config.listen.answers > 0,
            session_pool: entry.generation.session_pool(config),
        };
        let label = config.listen.port;
        let transport = config.protocol.transport();
        let key = PortKey { address: IpAddr::V4(Ipv4Addr::LOCALHOST), port: 0, transport };
        let sockets = PortSockets::bind(key, 1)?;
        sockets.set_options(&config.listen.socket)?;
        sockets.listen(config.listen.socket.backlog)?;
        let address = sockets.local_address()?;
        self.last_id += 1;
        let listener = ListenerState {
            id: self.last_id,
            tcp_bindings: Default::default(),
            turns: 0.into(),
            unassigned: Arc::default(),
            unassigned_by_name: Default::default(),
            address: address.ip(),
            // Use the number of the real port: it is a metric label, and a probe listener must not add label values.
            port: label,
            transport,
            bindings: Arc::default(),
            apps: Default::default(),
            datagram_router: OnceLock::new(),
        };
        let binding = listener.new_binding(&active.generation.config.app);
        binding.active.store(Some(Arc::new(active)));
        listener.bindings.store(Some(Arc::new(PortBindings::exclusive(&binding))));
        Ok(ProbeSocket { listener: Arc::new(listener), sockets: Arc::new(sockets), address })
    }
}
