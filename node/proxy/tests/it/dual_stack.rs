//! Tests upstream hosts that have both IPv4 and IPv6 addresses: which address family is used, and how sessions fall
//! back when one is unreachable.

use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use flotilla_proxy::{
    App, Proxy, Resolution,
    model::Protocol::{self, Http, Tcp},
};
use flotilla_spec::{Balance, Policy, ResolveMode, Target};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    time::Instant,
};

use crate::{name_server::NameServer, support::*};

/// The proxy's Happy Eyeballs Connection Attempt Delay: the time before it tries an upstream host's next address (RFC
/// 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Binds listeners to the same port on 127.0.0.1 and ::1. `backlog` applies to the IPv6 listener. The IPv4 port stays
/// reserved after its listener is closed.
pub(crate) async fn dual_stack_listeners(backlog: u32) -> (TcpListener, TcpListener) {
    loop {
        let v4 = TcpListener::bind(free_addr()).await.unwrap();
        let v6 = TcpSocket::new_v6().unwrap();
        // The port may already be in use on ::1.
        if v6.bind((Ipv6Addr::LOCALHOST, v4.local_addr().unwrap().port()).into()).is_ok() {
            return (v4, v6.listen(backlog).unwrap());
        }
    }
}

/// Fills the accept queue of `listener`, so that it drops new SYNs. The caller must keep the returned connections.
pub(crate) async fn black_hole(listener: &TcpListener, backlog: u32) -> Vec<TcpStream> {
    let address = listener.local_addr().unwrap();
    let port = format!(":{:04X}", address.port());
    // Linux drops SYNs while the accept queue exceeds the backlog (`sk_acceptq_is_full`).
    let waiting = || {
        tcp6_sockets()
            .into_iter()
            .find(|row| row.state == "0A" && row.local.ends_with(&port))
            .unwrap()
            .rx_queue
    };
    let mut queued = Vec::new();
    while waiting() <= backlog {
        let before = waiting();
        queued.push(connect(address).await);
        eventually("the connection is in the accept queue", || waiting() > before).await;
    }
    queued
}

/// One TCP socket, as listed in `/proc/net/tcp6` (proc(5)).
struct SocketEntry {
    local: String,
    remote: String,
    state: String,
    /// Length of the receive queue; for a listener, the number of connections in the accept queue.
    rx_queue: u32,
}

fn tcp6_sockets() -> Vec<SocketEntry> {
    let row = |line: &str| {
        let mut words = line.split_whitespace().skip(1).map(str::to_owned);
        let [local, remote, state, queues] = std::array::from_fn(|_| words.next().unwrap());
        let rx_queue = u32::from_str_radix(queues.split_once(':').unwrap().1, 16).unwrap();
        SocketEntry { local, remote, state, rx_queue }
    };
    std::fs::read_to_string("/proc/net/tcp6").unwrap().lines().skip(1).map(row).collect()
}

/// Whether an IPv6 connection to `port` is in the SYN_SENT state.
fn is_connecting(port: u16) -> bool {
    let port = format!(":{port:04X}");
    tcp6_sockets().iter().any(|row| row.state == "02" && row.remote.ends_with(&port))
}

/// Serves an app whose target is `web.test`, which has an IPv4 and an IPv6 address. Returns once it is resolved.
pub(crate) async fn start_dual_stack_proxy(
    protocol: Protocol,
    origin: SocketAddr,
    change: impl FnOnce(&mut App),
) -> (Proxy, SocketAddr, NameServer) {
    let server = NameServer::start().await;
    server.set("web.test", "127.0.0.1 ::1");
    server.set_service("_app._tcp.web.test", &[&format!("0 0 {} web.test", origin.port())]);
    let proxy = proxy_with(|config| {
        config.workers = 1;
        config.name_server = Some(server.address);
    });
    let (mut config, listen) = app(protocol, &[]);
    let pool = config.pools.get_mut("default").unwrap();
    pool.targets = vec![Target::new(format!("web.test:{}", origin.port()), 100)];
    // Far longer than the test's timeouts, so a session that waits for the unreachable family fails the test.
    config.timeouts.connect = Duration::from_secs(120);
    change(&mut config);
    serve(&proxy, &config).await;
    let target = || proxy.status()[0].targets[0].clone();
    eventually("resolved", || target().resolution == Resolution::Resolved).await;
    assert_eq!(target().endpoints.len(), 2);
    (proxy, listen, server)
}

/// The ways in which the tests configure a target that has IPv4 and IPv6 addresses: using all resolved addresses, only
/// the first, or an SRV record.
const TARGET_FORMS: [fn(&mut App); 3] = [
    |_| (),
    |app| app.pools.get_mut("default").unwrap().resolve.mode = ResolveMode::First,
    |app| {
        let target = Target::new("srv:_app._tcp.web.test".to_owned(), 100);
        app.pools.get_mut("default").unwrap().targets = vec![target];
    },
];

pub(crate) fn greeter(name: &'static str) -> impl Fn(TcpStream) -> Task + Send + Sync + 'static {
    move |mut stream| {
        Box::pin(async move {
            send(&mut stream, name).await;
        })
    }
}

#[tokio::test]
async fn ipv6_is_preferred_when_both_families_work() {
    for target_form in TARGET_FORMS {
        let (v4, v6) = dual_stack_listeners(64).await;
        let (v4, v6) = (Origin::on(v4, greeter("four")), Origin::on(v6, greeter("six")));
        let (_proxy, listen, _server) = start_dual_stack_proxy(Tcp, v4.address, target_form).await;
        for _ in 0..20 {
            assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"six");
        }
        assert_eq!((v4.accepted(), v6.accepted()), (0, 20));
    }
}

#[tokio::test]
async fn an_unreachable_family_delays_one_session_and_fails_none() {
    for target_form in TARGET_FORMS {
        check_ipv4_fallback(target_form).await;
    }
}

async fn check_ipv4_fallback(target_form: fn(&mut App)) {
    let (v4, v6) = dual_stack_listeners(1).await;
    let queued = black_hole(&v6, 1).await;
    let v4 = Origin::on(v4, greeter("four"));
    let (proxy, listen, _server) = start_dual_stack_proxy(Tcp, v4.address, target_form).await;
    let start = Instant::now();
    assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"four");
    // IPv6 was tried first, for the whole attempt delay. A timer may fire a millisecond early by the test's clock.
    assert!(start.elapsed() > ATTEMPT_DELAY - Duration::from_millis(10), "{:?}", start.elapsed());
    eventually("the losing connection attempt is closed", || !is_connecting(v4.address.port())).await;
    // Later clients are not delayed, because IPv6 is no longer tried. If it were, it would succeed from now on.
    let v6 = Origin::on(v6, greeter("six"));
    eventually("the IPv6 origin has emptied its accept queue", || v6.accepted() == queued.len()).await;
    for _ in 0..20 {
        assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"four");
    }
    assert_eq!((v4.accepted(), v6.accepted()), (21, queued.len()));
    assert_eq!(proxy.status()[0].tally.unreached, 0);
    eventually("nothing is in flight", || proxy.status()[0].pins == 0).await;
}

#[tokio::test]
async fn a_family_that_refuses_connections_is_skipped_immediately() {
    for target_form in TARGET_FORMS {
        let (v4, v6) = dual_stack_listeners(1).await;
        drop(v6);
        let v4 = Origin::on(v4, greeter("four"));
        let (proxy, listen, _server) = start_dual_stack_proxy(Tcp, v4.address, target_form).await;
        for _ in 0..10 {
            assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"four");
        }
        assert_eq!(v4.accepted(), 10);
        assert_eq!(proxy.status()[0].tally.unreached, 0);
    }
}

#[tokio::test]
async fn both_families_of_an_srv_host_are_tried_before_another_host() {
    let (v4, v6) = dual_stack_listeners(1).await;
    drop(v6);
    let dual = Origin::on(v4, greeter("dual"));
    let other = Origin::greeter("other").await;
    let server = NameServer::start().await;
    server.set("dual.test", "127.0.0.1 ::1");
    server.set("other.test", "127.0.0.1");
    let records = [("dual", &dual), ("other", &other)]
        .map(|(host, origin)| format!("0 1 {} {host}.test", origin.address.port()));
    server.set_service("_app._tcp.test", &records.each_ref().map(String::as_str));
    let proxy = proxy_with(|config| {
        config.workers = 1;
        config.name_server = Some(server.address);
    });
    let (mut config, listen) = app(Tcp, &[]);
    let pool = config.pools.get_mut("default").unwrap();
    pool.targets = vec![Target::new("srv:_app._tcp.test".to_owned(), 100)];
    pool.balance = Balance { policy: Policy::RoundRobin, ..Balance::default() };
    // Disables ejection, so the first endpoint stays the first choice although it refuses every connection.
    pool.outlier.consecutive_failures = 0;
    serve(&proxy, &config).await;
    eventually("resolved", || proxy.status()[0].targets[0].endpoints.len() == 3).await;
    for _ in 0..20 {
        read_to_end(&mut connect(listen).await).await.unwrap();
    }
    assert_eq!((dual.accepted(), other.accepted()), (10, 10));
    assert_eq!(proxy.status()[0].tally.unreached, 0);
}

#[tokio::test]
async fn a_session_fails_when_one_family_times_out_and_the_other_refuses() {
    let (v4, v6) = dual_stack_listeners(1).await;
    let _queued = black_hole(&v6, 1).await;
    let address = v4.local_addr().unwrap();
    drop(v4);
    let timeout = Duration::from_millis(800);
    let (proxy, listen, _server) =
        start_dual_stack_proxy(Tcp, address, |config| config.timeouts.connect = timeout).await;
    assert_reset_at(listen).await;
    eventually("the session is counted as unreached", || proxy.status()[0].tally.unreached == 1).await;
    eventually("nothing is in flight", || proxy.status()[0].pins == 0).await;
    assert!(!is_connecting(address.port()));
}

#[tokio::test]
async fn requests_reuse_the_connection_that_won_the_race() {
    let (v4, v6) = dual_stack_listeners(1).await;
    let _queued = black_hole(&v6, 1).await;
    let v4 = Origin::on(v4, |mut stream| {
        Box::pin(async move {
            while read_head(&mut stream).await.is_ok() {
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nfour").await;
            }
        })
    });
    let (_proxy, listen, _server) = start_dual_stack_proxy(Http, v4.address, |_| ()).await;
    let mut client = connect(listen).await;
    for _ in 0..3 {
        assert_eq!(get(&mut client, "/").await, (200, "four".to_owned()));
    }
    assert_eq!(v4.accepted(), 1);
}
