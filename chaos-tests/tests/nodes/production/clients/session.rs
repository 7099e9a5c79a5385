//! The sessions of test clients: how a client connects (through the load balancer or directly to a node), and what it
//! has observed.

use std::{
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use flotilla_test_tls::{Cert, client_config};
use rustls::{ClientConfig, client::Resumption, pki_types::CertificateDer};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream, UdpSocket},
    task::JoinSet,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{PAUSE, Transport, sso::WikiUser};
use crate::production::balancer;

const PUBLIC_CLIENT: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 100);
const PRIVATE_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 100);
/// An unused address in the range of the load balancers. Test clients that connect directly to a node use it as their
/// source address, so that they can send a PROXY header.
const TRUSTED: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 6);
/// The number of requests, messages or body chunks in each session of a background test client.
const ROUNDS: usize = 7;

/// The credentials that test clients get once, after the deployment is set up. They must remain sufficient through
/// every step of the test.
pub(in crate::production) struct Credentials {
    /// The root certificates that test clients trust: the simulated public CA, the CA of the OpenID provider, the ACME
    /// server's root and the fleet's internal CA.
    pub(in crate::production) roots: Arc<rustls::RootCertStore>,
    pub(in crate::production) staff: Cert,
    pub(in crate::production) token: String,
    pub(in crate::production) wiki_user: WikiUser,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::production) enum Route {
    Balancer,
    Node(SocketAddrV4),
}

pub(in crate::production) struct Session {
    pub(in crate::production) id: u32,
    route: Route,
    app_port: u16,
    pub(super) credentials: Arc<Credentials>,
    /// Whether the test client presents its TLS certificate when the server requests one.
    pub(super) has_client_certificate: bool,
    /// The number of requests, queries and messages that this test client session has started to send.
    pub(in crate::production) sent: u64,
    /// The transport protocol and source port of the test client's latest connection, which identify it in the load
    /// balancer's records.
    pub(in crate::production) source: (Transport, u16),
    /// The certificate that the server presented.
    pub(in crate::production) certificate: Option<CertificateDer<'static>>,
    /// The app version reported by the backend that responded to this test client session.
    pub(in crate::production) version: Option<u16>,
}

impl Session {
    pub(in crate::production) fn new(route: Route, app_port: u16, credentials: &Arc<Credentials>) -> Self {
        static SESSIONS: AtomicU32 = AtomicU32::new(0);
        Self {
            id: SESSIONS.fetch_add(1, Ordering::Relaxed),
            route,
            app_port,
            credentials: Arc::clone(credentials),
            has_client_certificate: true,
            sent: 0,
            source: (Transport::Tcp, 0),
            certificate: None,
            version: None,
        }
    }

    pub(super) fn is_probe(&self) -> bool {
        self.route != Route::Balancer
    }

    pub(super) fn rounds(&self) -> usize {
        if self.is_probe() { 1 } else { ROUNDS }
    }

    pub(super) async fn pause(&self) {
        if !self.is_probe() {
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The source IP address that upstream targets are expected to see for this test client.
    pub(super) fn client_address(&self) -> Ipv4Addr {
        match (self.source.0, self.route) {
            (Transport::Tcp, _) => self.frontend().0,
            (Transport::Udp, Route::Balancer) => balancer::UDP_SOURCE,
            (Transport::Udp, Route::Node(_)) => PRIVATE_CLIENT,
        }
    }

    /// Returns the test client's source IP address, and the load balancer address at which it reaches the app.
    fn frontend(&self) -> (Ipv4Addr, SocketAddrV4) {
        match self.app_port {
            port @ (53 | 80 | 443) => (PUBLIC_CLIENT, SocketAddrV4::new(balancer::PUBLIC, port)),
            0 => (PRIVATE_CLIENT, SocketAddrV4::new(balancer::PRIVATE, 8080)),
            port => (PRIVATE_CLIENT, SocketAddrV4::new(balancer::PRIVATE, port)),
        }
    }

    /// Allocates the test client's next source port, round robin, so that a port identifies a single connection for a
    /// long time.
    fn next_port(&mut self, transport: Transport) -> u16 {
        static CONNECTIONS: AtomicU32 = AtomicU32::new(0);
        let port = u16::try_from(10_000 + CONNECTIONS.fetch_add(1, Ordering::Relaxed) % 50_000).unwrap();
        self.source = (transport, port);
        port
    }

    pub(in crate::production) async fn connect_tcp(&mut self) -> anyhow::Result<TcpStream> {
        let ((client, frontend), port) = (self.frontend(), self.next_port(Transport::Tcp));
        let (from, to) = match self.route {
            Route::Balancer => (client, frontend),
            Route::Node(node) => (TRUSTED, node),
        };
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.set_recv_buffer_size(32 << 10)?;
        socket.bind((from, port).into())?;
        let header = self.is_probe().then(|| proxy_v2(SocketAddrV4::new(client, port), frontend));
        // All probes share one task. On a busy machine, a header that waited for its turn there would be too late.
        let mut connecting = JoinSet::new();
        connecting.spawn(async move {
            let mut stream = socket.connect(to.into()).await?;
            stream.set_nodelay(true)?;
            stream.write_all(&header.unwrap_or_default()).await?;
            Ok(stream)
        });
        connecting.join_all().await.remove(0)
    }

    /// Binds a UDP socket for the test client. Returns it with the destination address, which is that of the load
    /// balancer or of a node.
    pub(super) async fn bind_udp(&mut self) -> anyhow::Result<(UdpSocket, SocketAddr)> {
        let (from, to) = match self.route {
            Route::Balancer => self.frontend(),
            Route::Node(node) => (PRIVATE_CLIENT, node),
        };
        Ok((UdpSocket::bind((from, self.next_port(Transport::Udp))).await?, to.into()))
    }

    pub(in crate::production) fn tls_config(&self, alpn: &str) -> ClientConfig {
        let Credentials { roots, staff, .. } = &*self.credentials;
        let mut config = client_config(Arc::clone(roots), self.has_client_certificate.then_some(staff));
        config.alpn_protocols = vec![alpn.into()];
        // A resumed session would report the certificate of an earlier handshake.
        config.resumption = Resumption::disabled();
        config
    }

    pub(super) async fn start_tls<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: S,
        host: &str,
        alpn: &str,
    ) -> anyhow::Result<TlsStream<S>> {
        let connector = TlsConnector::from(Arc::new(self.tls_config(alpn)));
        let stream = connector.connect(host.to_owned().try_into()?, stream).await?;
        self.certificate = stream.get_ref().1.peer_certificates().map(|chain| chain[0].clone().into_owned());
        Ok(stream)
    }
}

/// A PROXY v2 header for TCP over IPv4.
fn proxy_v2(source: SocketAddrV4, destination: SocketAddrV4) -> Vec<u8> {
    let addresses = [source, destination].map(|address| address.ip().octets()).concat();
    let ports = [source, destination].map(|address| address.port().to_be_bytes()).concat();
    [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &addresses, &ports].concat()
}
