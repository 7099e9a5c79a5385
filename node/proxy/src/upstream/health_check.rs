//! A single health check of one endpoint.
//!
//! A check is stateless; `health` derives the endpoint's state from a series of results.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flotilla_net::{
    address::Address,
    proxy_protocol::{self, Tlvs},
    raw_io::undelivered,
    runtime::descriptors::{Ceiling, is_shortage},
    socket::self_connect::reject_self_connect,
};
use flotilla_rules::model::ProxyVersion;
use flotilla_spec::{Check, CheckKind};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream, UdpSocket},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    tls::{error, upstream::UpstreamTransport},
    upstream::{
        dial::dial_unix,
        grpc_health::{check_origin, grpc_health},
        health::{CheckError, CheckResult, FailureKind},
    },
};

mod dialogue;
mod http;
mod protocols;

use self::http::HttpCheck;

/// How long a UDP health check waits for an ICMP "port unreachable" error. It is longer than a round trip to a nearby
/// data centre.
const PORT_UNREACHABLE_WAIT: Duration = Duration::from_millis(250);
/// How long it waits if its datagram has not left this node. ARP and neighbour discovery give up after 3 s.
const HOST_UNREACHABLE_WAIT: Duration = Duration::from_secs(4);
/// Maximum number of bytes of a UDP health check response that are searched for the expected content.
const UDP_RESPONSE_BYTES_MAX: usize = 4_096;

const SHORTAGE_DELAY: Duration = Duration::from_millis(250);

/// The parameters of one health check: the endpoint, and how to check it.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    /// What is sent and expected; see [`without_timing`].
    pub(super) check: Check,
    /// Additional request headers of an HTTP check.
    pub(super) headers: Vec<(String, String)>,
    pub(super) address: Address,
    /// The target's host as written in the configuration. It is sent as the `Host` header unless the health check
    /// configures one.
    pub(super) host: Arc<str>,
    /// Timeout of the whole health check, including the connect, the request and the response.
    pub(super) timeout: Duration,
    /// The version of the PROXY protocol header that a health check sends at the start of each connection to the
    /// endpoint; `None` if the endpoint expects none.
    pub(super) send_proxy: Option<ProxyVersion>,
    pub(super) transport: Option<Arc<UpstreamTransport>>,
}

/// How far a check has come, for the reason of a timeout.
#[derive(Clone, Copy)]
enum Stage {
    Connecting,
    /// Counted from 1.
    Step(usize),
    /// See [`FailureKind::Abandoned`].
    Handshake,
    Other,
}

impl Probe {
    fn has_dialogue(&self) -> bool {
        self.check.kind.is_dialogue() || !self.check.steps.is_empty()
    }
}

/// Keeps only what a single result depends on, so that pools with the same check can share it.
pub(super) fn without_timing(check: &Check) -> Check {
    let Check { port, interval, timeout, rise, fall, close_sessions, .. } = Check::default();
    Check { port, interval, timeout, rise, fall, close_sessions, ..check.clone() }
}

pub(super) async fn run(probe: &Probe) -> CheckResult {
    let may_be_silent = probe.check.kind == CheckKind::Udp && probe.check.body.is_empty();
    let limit = if may_be_silent { Duration::MAX } else { probe.timeout };
    loop {
        let mut stage = Stage::Other;
        let result = tokio::time::timeout(limit, run_without_timeout(probe, &mut stage)).await;
        match (result, stage) {
            // The endpoint keeps its state until it can be checked.
            (Ok(Err(error)), _) if error.kind == FailureKind::Shortage => {
                tokio::time::sleep(SHORTAGE_DELAY).await
            }

            (Ok(Err(error)), Stage::Step(step)) => {
                return Err(format!("step {step}: {}", error.reason).into());
            }
            (Ok(Err(error)), Stage::Handshake) => {
                return Err(CheckError { kind: FailureKind::Abandoned, ..error });
            }
            (Ok(result), _) => return result,
            (Err(_), Stage::Handshake) => {
                let reason = format!("timed out after {:?}", probe.timeout);
                return Err(CheckError::new(FailureKind::Abandoned, reason));
            }
            (Err(_), Stage::Step(step)) => {
                return Err(format!("step {step}: timed out after {:?}", probe.timeout).into());
            }
            (Err(_), Stage::Connecting) => {
                let reason = format!("timed out after {:?} while connecting", probe.timeout);
                return Err(CheckError::new(FailureKind::Unreachable, reason));
            }
            (Err(_), Stage::Other) => return Err(format!("timed out after {:?}", probe.timeout).into()),
        }
    }
}

async fn run_without_timeout(probe: &Probe, stage: &mut Stage) -> CheckResult {
    let Check { kind, method, path, host, expect, service, send, body, .. } = &probe.check;
    if *kind == CheckKind::None {
        return Ok(None);
    }
    if *kind == CheckKind::Udp {
        let address = probe
            .address
            .inet()
            .ok_or_else(|| "UDP health checks are not supported for Unix sockets".to_owned())?;
        return check_udp(address, send.as_bytes(), body.as_bytes(), probe.timeout)
            .await
            .map(|()| None)
            .map_err(|err| connect_error(&err));
    }
    *stage = Stage::Connecting;
    let stream = match &probe.address {
        Address::Inet(address) => connect(*address, probe)
            .await
            .and_then(|stream| reject_self_connect(&stream, *address).map(|()| stream)),
        Address::Unix(path) => dial_unix(path, Ceiling::NONE).await,
    };
    *stage = Stage::Other;
    let stream = stream.map_err(|err| connect_error(&err))?;
    // Checks repeat for as long as the endpoint exists. Closing with a reset leaves no TIME_WAIT socket on either side,
    // where an orderly close would leave thousands. Nothing is lost: any data in flight was only for the check.
    // After a LOCAL header, however, the server reads the peer address from the socket, which fails once it is reset.
    // Postfix 3.7 then exits. And databases log a reset in the middle of their protocol.
    if probe.send_proxy != Some(ProxyVersion::V2) && !probe.has_dialogue() {
        stream.set_zero_linger().map_err(|err| io_error(&err))?;
    }
    if let Some(version) = probe.send_proxy {
        // As in HAProxy, version 1 has the check's own addresses, because some servers reject `UNKNOWN`.
        let addresses =
            stream.local_addr().ok().zip(probe.address.inet()).filter(|_| version == ProxyVersion::V1);
        let header = proxy_protocol::write(version, addresses, &Tlvs::default());
        // The header is a few bytes and the send buffer is empty, so one write is enough.
        stream.writable().await.map_err(|err| io_error(&err))?;
        stream.try_write(&header).map_err(|err| io_error(&err))?;
    }
    let result = match kind {
        CheckKind::None | CheckKind::Udp => Ok(()),
        // An endpoint whose certificate fails verification accepts connections but cannot serve traffic.
        CheckKind::Auto | CheckKind::Tcp if !probe.has_dialogue() => match tls_params(probe)? {
            None => Ok(()),
            Some(tls) => tls_handshake(tls, stream).await.map(drop),
        },
        CheckKind::Auto
        | CheckKind::Tcp
        | CheckKind::Postgres
        | CheckKind::Mysql
        | CheckKind::Redis
        | CheckKind::Smtp => {
            return Ok(dialogue::run(probe, stream, stage).await?.map(Arc::new));
        }
        CheckKind::Http => {
            let host = host.clone().unwrap_or_else(|| authority(probe));
            let check =
                HttpCheck { method, path, host: &host, headers: &probe.headers, statuses: expect, body };
            match tls_params(probe)? {
                None => check.run(stream).await,
                Some(tls) => check.run(tls_handshake(tls, stream).await?).await,
            }
        }
        CheckKind::Grpc => {
            let authority = authority(probe);
            match tls_params(probe)? {
                None => Ok(grpc_health(stream, &authority, service).await?),
                Some(tls) => {
                    let stream = tls_handshake(tls, stream).await?;
                    Ok(check_origin(stream, &format!("https://{authority}"), service).await?)
                }
            }
        }
    };
    result.map(|()| None)
}

fn connect_error(err: &io::Error) -> CheckError {
    let kind = match err.kind() {
        io::ErrorKind::ConnectionRefused => return CheckError::refused(),
        io::ErrorKind::HostUnreachable => FailureKind::Refused,
        // Linux reports a blackhole route as `EINVAL`.
        io::ErrorKind::NetworkUnreachable | io::ErrorKind::InvalidInput | io::ErrorKind::TimedOut => {
            FailureKind::Unreachable
        }
        _ => return io_error(err),
    };
    CheckError { kind, ..io_error(err) }
}

/// A TCP check delays the last ACK of its handshake, as HAProxy does, so that the server accepts nothing before the
/// reset. MySQL blocks a host after 100 connections without a login.
async fn connect(address: SocketAddr, probe: &Probe) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if probe.check.kind == CheckKind::Tcp && !probe.has_dialogue() {
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&socket).set_tcp_quickack(false)?;
    }
    socket.connect(address).await
}

/// Runs a UDP health check: sends a datagram and waits for a response that contains `expect`. If `expect` is empty, the
/// check also passes without a response, and only an error such as ICMP port unreachable fails it.
async fn check_udp(
    address: SocketAddr,
    send: &[u8],
    expect: &[u8],
    check_timeout: Duration,
) -> io::Result<()> {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;
    reject_self_connect(&socket, address)?;
    #[cfg(target_os = "linux")]
    flotilla_net::datagrams::report_all_errors(std::os::fd::AsFd::as_fd(&socket), address)?;
    socket.send(send).await?;
    let receive = async || {
        let mut response = vec![0; UDP_RESPONSE_BYTES_MAX];
        loop {
            let length = match socket.recv(&mut response).await {
                Ok(length) => length,
                // "Fragmentation needed" is about the path, and not about the target.
                Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => continue,
                Err(error) => return Err(error),
            };
            if expect.is_empty() || memchr::memmem::find(&response[..length], expect).is_some() {
                return io::Result::Ok(());
            }
        }
    };
    if !expect.is_empty() {
        return receive().await;
    }
    match tokio::time::timeout(PORT_UNREACHABLE_WAIT.min(check_timeout / 2), receive()).await {
        Ok(result) => result,
        Err(_elapsed) if undelivered(&socket) > 0 => {
            tokio::time::timeout(HOST_UNREACHABLE_WAIT, receive()).await.unwrap_or(Ok(()))
        }
        Err(_elapsed) => Ok(()),
    }
}

type TlsParams = (Arc<rustls::ClientConfig>, rustls::pki_types::ServerName<'static>);

fn tls_params(probe: &Probe) -> Result<Option<TlsParams>, String> {
    let Some(transport) = &probe.transport else { return Ok(None) };
    transport.tls(&authority(probe))
}

async fn tls_handshake<S: AsyncRead + AsyncWrite + Unpin>(
    (config, name): TlsParams,
    stream: S,
) -> Result<TlsStream<S>, CheckError> {
    TlsConnector::from(config)
        .connect(name, stream)
        .await
        .map_err(|err| format!("TLS: {}", error::describe(&err)).into())
}

/// Returns the authority (`host:port`) for a health check request. The port is omitted if it is HTTP's default, 80 (RFC
/// 9110 §7.2), or if the endpoint is a Unix socket.
fn authority(Probe { address, host, .. }: &Probe) -> String {
    match address.inet().map(|address| address.port()) {
        None | Some(80) => host.to_string(),
        Some(port) => format!("{host}:{port}"),
    }
}

/// Returns a short description of a health check's I/O error, such as "connection refused" for "Connection refused (os
/// error 111)".
fn io_error(err: &io::Error) -> CheckError {
    match err.raw_os_error() {
        Some(_) if is_shortage(err) => {
            CheckError::new(FailureKind::Shortage, "this node lacks memory or file descriptors")
        }
        // Only a Unix socket gives this error.
        Some(_) if err.kind() == io::ErrorKind::NotFound => "no such file".into(),
        // The standard library calls every kind without a name "uncategorized error".
        Some(_) if !err.kind().to_string().starts_with("uncategorized") => err.kind().to_string().into(),
        _ => err.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        task::JoinSet,
    };

    use super::*;

    async fn run(probe: &Probe) -> Result<(), String> {
        super::run(probe).await.map(drop).map_err(|error| error.reason.to_string())
    }

    #[test]
    fn a_failed_connect_is_classified_by_its_error_number() {
        for (code, kind) in [
            (libc::ECONNREFUSED, FailureKind::Refused),
            (libc::EHOSTUNREACH, FailureKind::Refused),
            (libc::ENETUNREACH, FailureKind::Unreachable),
            (libc::EINVAL, FailureKind::Unreachable),
            (libc::ETIMEDOUT, FailureKind::Unreachable),
            (libc::EADDRNOTAVAIL, FailureKind::Other),
        ] {
            assert_eq!(connect_error(&io::Error::from_raw_os_error(code)).kind, kind, "{code}");
        }
    }

    fn http(path: &str, expect: &[(u16, u16)]) -> Check {
        Check { path: path.to_owned(), expect: expect.to_vec(), ..of_kind(CheckKind::Http) }
    }

    fn of_kind(kind: CheckKind) -> Check {
        Check { kind, ..Check::default() }
    }

    fn probe(address: SocketAddr, check: Check) -> Probe {
        Probe {
            check,
            headers: Vec::new(),
            address: address.into(),
            host: "web".into(),
            timeout: Duration::from_secs(2),
            send_proxy: None,
            transport: None,
        }
    }

    /// Runs a health check against a test server that reads a request head, sends `response`, and closes. Returns the
    /// result of the check and the request that the server read.
    async fn check(kind: Check, response: &'static str) -> (Result<(), String>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut origin = JoinSet::new();
        origin.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") && stream.read_buf(&mut head).await.unwrap_or(0) > 0 {}
            stream.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(head).unwrap()
        });
        let result = run(&probe(address, kind)).await;
        let head = origin.join_next().await.unwrap().unwrap();
        (result, head.replace(&address.port().to_string(), "PORT"))
    }

    #[tokio::test]
    async fn an_open_port_passes_a_tcp_check() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(run(&probe(listener.local_addr().unwrap(), of_kind(CheckKind::Tcp))).await, Ok(()));
    }

    #[tokio::test]
    async fn a_server_that_accepts_a_check_late_still_learns_its_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let check = async |version| {
            let probe = Probe { send_proxy: Some(version), ..probe(address, of_kind(CheckKind::Tcp)) };
            assert_eq!(run(&probe).await, Ok(()));
            let (mut stream, peer) = listener.accept().await.unwrap();
            let mut header = Vec::new();
            stream.read_buf(&mut header).await.unwrap();
            (header, stream, peer)
        };
        let (header, _, peer) = check(ProxyVersion::V1).await;
        let expected = format!("PROXY TCP4 127.0.0.1 127.0.0.1 {} {}\r\n", peer.port(), address.port());
        assert_eq!(String::from_utf8(header).unwrap(), expected);
        let (header, mut stream, peer) = check(ProxyVersion::V2).await;
        assert_eq!(header[12..], [0x20, 0, 0, 0], "LOCAL");
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "an orderly close");
        assert_eq!(stream.peer_addr().unwrap(), peer);
    }

    #[tokio::test]
    async fn a_udp_check_fails_on_a_closed_port_and_on_an_unexpected_response() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        let mut echo = JoinSet::new();
        echo.spawn(async move {
            let mut datagram = [0; 64];
            while let Ok((length, from)) = server.recv_from(&mut datagram).await {
                if length > 0 {
                    server.send_to(&datagram[..length], from).await.unwrap();
                }
            }
        });
        let check = |send: &str, expect: &str| {
            let kind = Check { send: send.to_owned(), body: expect.to_owned(), ..of_kind(CheckKind::Udp) };
            // Only the check that never gets its expected response has a short timeout.
            let timeout = Duration::from_millis(if expect == "pong" { 300 } else { 20_000 });
            let probe = Probe { timeout, ..probe(address, kind) };
            async move { run(&probe).await }
        };
        assert_eq!(check("", "").await, Ok(()), "no response");
        assert_eq!(check("ping", "").await, Ok(()));
        assert_eq!(check("ping", "in").await, Ok(()));
        assert_eq!(check("ping", "pong").await, Err("timed out after 300ms".to_owned()));
        echo.shutdown().await;
        assert_eq!(check("", "").await, Err("connection refused".to_owned()));
        assert_eq!(check("ping", "ping").await, Err("connection refused".to_owned()));
    }

    #[tokio::test]
    async fn the_server_accepts_nothing_of_a_tcp_check() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        for _ in 0..20 {
            run(&probe(listener.local_addr().unwrap(), of_kind(CheckKind::Tcp))).await.unwrap();
        }
        // The kernel sends the ACK if this thread is held up for 200 ms.
        assert!(listener.incoming().map_while(Result::ok).count() < 5);
    }

    #[tokio::test]
    async fn a_closed_port_is_refused() {
        let address = flotilla_panics::free_addr();
        for kind in [of_kind(CheckKind::Tcp), http("/", &[(200, 399)])] {
            assert_eq!(super::run(&probe(address, kind)).await, Err(CheckError::refused()));
        }
    }

    #[tokio::test]
    async fn an_http_check_sends_the_standard_headers_and_checks_the_status() {
        let ok = "HTTP/1.1 204 No Content\r\n\r\n";
        let (result, head) = check(http("/healthz?full", &[(200, 399)]), ok).await;
        assert_eq!(result, Ok(()));
        assert_eq!(
            head,
            "GET /healthz?full HTTP/1.1\r\nhost: web:PORT\r\nuser-agent: flotilla-check\r\naccept: */*\r\n\
             connection: close\r\n\r\n"
        );
    }

    #[tokio::test]
    async fn a_configured_host_is_sent_in_the_host_header() {
        let host = Some("internal.example".to_owned());
        let kind = Check { host, ..http("/", &[(200, 200)]) };
        let (result, head) = check(kind, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await;
        assert_eq!(result, Ok(()));
        assert!(head.contains("host: internal.example\r\n"), "{head}");
    }

    #[tokio::test]
    async fn ranges_of_statuses_are_inclusive() {
        let ranges = [(200, 204), (418, 418)];
        for (status, passes) in
            [("200 x", true), ("204 x", true), ("205 x", false), ("418 x", true), ("500 x", false)]
        {
            let response: &'static str = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").leak();
            let (result, _) = check(http("/", &ranges), response).await;
            let expected = if passes { Ok(()) } else { Err(format!("status {}", &status[..3])) };
            assert_eq!(result, expected);
        }
    }

    #[tokio::test]
    async fn a_missing_or_invalid_response_gives_a_specific_error() {
        for (response, expected) in [
            ("", "connection closed without a response"),
            ("HTTP/1.1 200 OK\r\nContent-Le", "connection closed without a response"),
            ("SSH-2.0-OpenSSH_9.2\r\n", "invalid HTTP/1.1 response"),
        ] {
            assert_eq!(
                check(http("/", &[(200, 399)]), response).await.0,
                Err(expected.to_owned()),
                "{response}"
            );
        }
    }

    #[tokio::test]
    async fn an_unfinished_body_does_not_delay_the_result() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut origin = JoinSet::new();
        origin.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\nx").await.unwrap();
            // The server waits until the client closes.
            while stream.read(&mut [0; 64]).await.is_ok_and(|count| count > 0) {}
        });
        assert_eq!(run(&probe(address, http("/", &[(200, 399)]))).await, Ok(()));
        origin.join_next().await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn an_unresponsive_server_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut probe = probe(listener.local_addr().unwrap(), http("/", &[(200, 399)]));
        probe.timeout = Duration::from_millis(50);
        assert_eq!(run(&probe).await, Err("timed out after 50ms".to_owned()));
    }

    /// How the test server responds to the HTTP/2 connection preface.
    #[derive(Clone, Copy, Debug)]
    enum ServerBehavior {
        CloseBeforeRead,
        CloseAfterRead,
        /// The test server sends these bytes in response to the HTTP/2 preface, and nothing more.
        Write(&'static [u8]),
        WriteAndClose(&'static [u8]),
    }

    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    /// A test server's HTTP/2 output: empty SETTINGS, then a GOAWAY with NO_ERROR before any stream is processed.
    const GOAWAY: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";
    /// A test server's HTTP/2 output: empty SETTINGS, then a HEADERS frame on stream 1 with status 200 and without
    /// END_STREAM.
    const HEADERS: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x01\x01\x04\0\0\0\x01\x88";

    async fn run_server(listener: TcpListener, behavior: ServerBehavior) {
        let (mut stream, _) = listener.accept().await.unwrap();
        if matches!(behavior, ServerBehavior::CloseBeforeRead) {
            return;
        }
        // The check may have ended by then, and reset the connection.
        let mut read = [0; 1024];
        let _preface = stream.read(&mut read).await;
        let (bytes, closes) = match behavior {
            ServerBehavior::CloseBeforeRead | ServerBehavior::CloseAfterRead => (&[][..], true),
            ServerBehavior::Write(bytes) => (bytes, false),
            ServerBehavior::WriteAndClose(bytes) => (bytes, true),
        };
        let _written = stream.write_all(bytes).await;
        while !closes && stream.read(&mut read).await.is_ok_and(|count| count > 0) {}
    }

    #[tokio::test]
    async fn a_grpc_check_fails_in_time_against_any_misbehaving_server() {
        const CLOSED: &str = "connection closed without a response";
        const TIMED_OUT: &str = "timed out after 300ms";
        const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
        for (behavior, expected) in [
            (ServerBehavior::CloseBeforeRead, CLOSED),
            (ServerBehavior::CloseAfterRead, CLOSED),
            (ServerBehavior::Write(b""), TIMED_OUT),
            (ServerBehavior::Write(SETTINGS), TIMED_OUT),
            // These frames arrive too early, or never end the stream.
            (ServerBehavior::Write(HEADERS), ""),
            (ServerBehavior::WriteAndClose(SETTINGS), CLOSED),
            (ServerBehavior::WriteAndClose(HEADERS), ""),
            (ServerBehavior::Write(GOAWAY), "invalid gRPC response"),
            (ServerBehavior::WriteAndClose(GOAWAY), "invalid gRPC response"),
            (ServerBehavior::Write(b"HTTP/1.1 400 Bad Request\r\n\r\n"), "invalid gRPC response"),
            (ServerBehavior::WriteAndClose(b"SSH-2.0-OpenSSH_9.2\r\n"), "invalid gRPC response"),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let kind = of_kind(CheckKind::Grpc);
            let mut probe = probe(listener.local_addr().unwrap(), kind);
            // If the server closes or sends something invalid, the check must not wait for its timeout.
            probe.timeout =
                if ["", TIMED_OUT].contains(&expected) { SHORT_TIMEOUT } else { Duration::from_secs(20) };
            let mut server = JoinSet::new();
            server.spawn(run_server(listener, behavior));
            let result = tokio::time::timeout(Duration::from_secs(10), run(&probe)).await;
            let error = result.expect("the check finishes in time").expect_err("the server is not SERVING");
            assert!(error.starts_with(expected), "{behavior:?}: {error}");
            server.join_next().await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn an_invalid_path_is_an_error_and_not_a_panic() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let result = run(&probe(listener.local_addr().unwrap(), http("/a b", &[]))).await;
        assert!(result.unwrap_err().starts_with("failed to build the request for `/a b`"));
    }
}
