//! Hot restart: hands the listening sockets to a new process. The sockets are never closed, so connecting clients are
//! not affected.
//!
//! The new process first prepares its config generations without sockets ([`Proxy::await_sockets`]). When all are
//! ready, it receives the old process's sockets ([`Proxy::hand_off_sockets`], [`Proxy::inherit`]) and starts serving.
//! For a moment, both processes accept connections. The old process then shuts down ([`Proxy::shutdown`]). Unlike in a
//! normal shutdown, it does not make the sockets drop new TCP handshakes, because the new process shares their accept
//! queues.
//!
//! All datagrams of a UDP port arrive at its listening socket. After the handoff the new process therefore receives all
//! of them, including those of existing sessions. The old process still forwards the remaining responses from its
//! upstream targets.
//!
//! The old process receives no more configuration, but revoking a client certificate must still close its connections.
//! It therefore enforces the new process's client certificate policies ([`Proxy::client_policies`],
//! [`Proxy::enforce_client_policy`]).

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    sync::Arc,
};

use flotilla_net::{port_key::PortKey, socket::PortSockets};
use socket2::Socket;

use crate::{
    auth,
    control::{
        ControlState, PrepareError,
        handoff::{ClientPolicies, SocketSource},
    },
    proxy::Proxy,
    quic::{self, socket::DatagramRouter},
    tls::client_auth::ClientPolicy,
};

/// The sockets of one TCP or UDP port, handed over in a hot restart. There is one for each worker of the old process.
#[derive(Debug)]
pub struct InheritedPort {
    pub address: IpAddr,
    pub port: u16,
    pub sockets: Vec<OwnedFd>,
}

impl Proxy {
    /// Makes the proxy prepare config generations without binding sockets, until [`Proxy::inherit`] supplies those of
    /// the old process in a hot restart.
    pub fn await_sockets(&self) {
        self.state().source = SocketSource::Await;
    }

    /// Duplicates the sockets of all ports that are not about to close, to pass them to the new process in a hot
    /// restart. After this call, a port that closes in this process stays open in the new one.
    pub fn hand_off_sockets(&self) -> io::Result<Vec<InheritedPort>> {
        self.sample_memory();
        let (ports, channels) = self.state().hand_off_sockets()?;
        channels
            .into_iter()
            .for_each(|(router, channel)| self.spawn(quic::hot_restart::receive_forwarded(router, channel)));
        Ok(ports)
    }

    /// Cancels a hot restart whose new process has exited, by reverting [`Proxy::hand_off_sockets`]: this process is
    /// again the only owner of the listening ports.
    pub fn cancel_handoff(&self) {
        self.state().cancel_handoff();
    }

    /// Takes over the listening sockets in `ports`, which the old process passed in a hot restart, and assigns them to
    /// the configured ports that are still unbound. Any such port without an inherited socket is bound now.
    pub fn inherit(&self, ports: Vec<InheritedPort>) -> Result<(), PrepareError> {
        self.sample_memory();
        let workers = self.workers();
        self.state().inherit(ports, workers)
    }

    /// Returns the fetched key sets, the metadata of OpenID providers and the results of password checks,
    /// for the new process of a hot restart. The bytes are secret, and must not be stored.
    pub fn export_auth_state(&self) -> Vec<u8> {
        auth::state::export(self.retained())
    }

    /// Passes the old process's [`Proxy::export_auth_state`] to the generations that are prepared. What does not match
    /// them or cannot be decoded is ignored.
    pub fn import_auth_state(&self, saved: &[u8]) {
        auth::state::import(self.retained(), saved);
    }

    /// Closes all inherited sockets that no config generation uses.
    pub fn close_unused_inherited_sockets(&self) {
        self.state().source.close_unused();
    }

    /// Returns the client certificate policies of all serving ports that have a client CA.
    pub fn client_policies(&self) -> ClientPolicies {
        self.state().client_policies()
    }

    /// Replaces the client certificate policy (mTLS) of an app on a port, and closes the connections that the new
    /// policy rejects. The port's TLS files are no longer reloaded afterwards. Does nothing if the app does not
    /// terminate TLS there.
    ///
    /// # Errors
    ///
    /// Fails if the policy cannot be loaded; the previous one stays in effect.
    pub fn enforce_client_policy(
        &self,
        app: &str,
        address: SocketAddr,
        policy: ClientPolicy,
    ) -> Result<(), String> {
        let (ports, policy) = (self.state().tls_at(app, address), Arc::new(policy));
        ports.iter().try_for_each(|tls| tls.enforce(&policy))
    }
}

/// What the old process of a hot restart needs to keep serving its QUIC connections on one HTTP/3 port: the router that
/// assigns datagrams to its worker threads, and the socket on which the new process forwards these datagrams to it.
type QuicChannel = (Arc<DatagramRouter>, Socket);

impl ControlState {
    fn hand_off_sockets(&mut self) -> io::Result<(Vec<InheritedPort>, Vec<QuicChannel>)> {
        let open_ports = self.held_ports();
        let ports = open_ports.iter().map(|(key, sockets)| {
            Ok(InheritedPort { address: key.address, port: key.port, sockets: sockets.duplicate()? })
        });
        let mut ports: Vec<InheritedPort> = ports.collect::<io::Result<_>>()?;
        let mut channels = Vec::new();
        for (key, passed) in open_ports.keys().zip(&mut ports) {
            if let Some(router) = self.datagram_router(*key) {
                let (local_end, remote_end) = quic::hot_restart::open(&router)?;
                passed.sockets.extend(router.old_processes.duplicate()?);
                passed.sockets.push(remote_end);
                channels.push((router, local_end));
            }
        }
        open_ports.values().for_each(|sockets| sockets.set_handed_off(true));
        self.handed_over = open_ports.into_keys().collect();
        Ok((ports, channels))
    }

    fn cancel_handoff(&mut self) {
        self.held_ports().values().for_each(|sockets| sockets.set_handed_off(false));
        self.handed_over.clear();
    }

    fn inherit(&mut self, ports: Vec<InheritedPort>, workers: usize) -> Result<(), PrepareError> {
        let into_entry = |InheritedPort { address, port, sockets }: InheritedPort| {
            let sockets = PortSockets::from(sockets);
            (PortKey { address, port, transport: sockets.transport() }, sockets)
        };
        self.source = SocketSource::Inherit(ports.into_iter().map(into_entry).collect());
        for key in self.ports_without_sockets() {
            let sockets = self.open_sockets(key, workers)?;
            self.set_sockets(key, Arc::new(sockets));
        }
        Ok(())
    }
}
