//! Tests upstream host names whose DNS records change while sessions and requests are in progress.

use std::{net::SocketAddr, time::Duration};

use flotilla_proxy::{
    Proxy,
    model::Protocol::{self, Http, Tcp},
};
use flotilla_spec::{Check, CheckKind, Policy, Resolve, Target};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};

use crate::{name_server::NameServer, support::*};

const SESSIONS: usize = 50;
const FIRST: &str = "127.0.0.1";
const SECOND: &str = "127.0.0.2";

/// Binds two listeners with the same port number on different IP addresses.
async fn same_port_listeners() -> [TcpListener; 2] {
    loop {
        let one = TcpListener::bind((FIRST, 0)).await.unwrap();
        // The port may already be in use on the second address.
        if let Ok(other) = TcpListener::bind((SECOND, one.local_addr().unwrap().port())).await {
            return [one, other];
        }
    }
}

/// A test fixture with an app whose upstream target is the host name `web.test`, which is resolved about ten times per
/// second.
struct DnsFixture {
    proxy: Proxy,
    listen: SocketAddr,
    dns_server: NameServer,
}

impl DnsFixture {
    async fn start(protocol: Protocol, port: u16) -> DnsFixture {
        Self::with_check(protocol, port, None).await
    }

    async fn with_check(protocol: Protocol, port: u16, check: Option<Check>) -> DnsFixture {
        Self::with_backup(protocol, port, check, None).await
    }

    async fn with_backup(
        protocol: Protocol,
        port: u16,
        check: Option<Check>,
        backup: Option<SocketAddr>,
    ) -> DnsFixture {
        let dns_server = NameServer::start().await;
        dns_server.set("web.test", FIRST);
        let proxy = proxy_with(|config| config.name_server = Some(dns_server.address));
        let (mut config, listen) = app(protocol, &[]);
        let pool = config.pools.get_mut("default").unwrap();
        pool.targets = vec![Target::new(format!("web.test:{port}"), 100)];
        pool.targets
            .extend(backup.map(|address| Target { backup: true, ..Target::new(address.to_string(), 100) }));
        pool.check = check.unwrap_or(pool.check.clone());
        pool.balance.policy = Policy::RoundRobin;
        pool.resolve = Resolve { min_ttl: Duration::ZERO, max_ttl: Duration::ZERO, ..Resolve::default() };
        serve(&proxy, &config).await;
        let fixture = DnsFixture { proxy, listen, dns_server };
        fixture.set_addresses(FIRST).await;
        fixture
    }

    /// Sets the DNS records of `web.test` to these addresses, and waits until the proxy uses them as its endpoints.
    async fn set_addresses(&self, addresses: &str) {
        self.dns_server.set("web.test", addresses);
        let wanted: Vec<&str> = addresses.split(' ').collect();
        let ips = || -> Vec<String> {
            let endpoints = self.proxy.status()[0].targets[0].endpoints.clone();
            endpoints.iter().map(|endpoint| endpoint.address.inet().unwrap().ip().to_string()).collect()
        };
        eventually(addresses, || ips() == wanted).await;
    }
}

/// Sends data on each TCP session, and returns the number of sessions on which it is not echoed back.
async fn count_broken(sessions: &mut [TcpStream], round: u8) -> usize {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut broken = 0;
    for session in sessions {
        let mut echo = [0; 8];
        let sent = session.write_all(&[round; 8]).await;
        let got = tokio::time::timeout(TIMEOUT, session.read_exact(&mut echo)).await;
        broken += usize::from(sent.is_err() || !matches!(got, Ok(Ok(_))) || echo != [round; 8]);
    }
    broken
}

async fn open_sessions(listen: SocketAddr) -> Vec<TcpStream> {
    let mut sessions = Vec::new();
    for _ in 0..SESSIONS {
        sessions.push(connect(listen).await);
    }
    assert_eq!(count_broken(&mut sessions, b'0').await, 0, "new sessions must work");
    sessions
}

#[tokio::test]
async fn no_session_breaks_when_addresses_are_added_and_removed() {
    let [first, second] = same_port_listeners().await;
    let port = first.local_addr().unwrap().port();
    let echo = |mut stream: TcpStream| -> Task {
        Box::pin(async move {
            let (mut read, mut write) = stream.split();
            let _ended = tokio::io::copy(&mut read, &mut write).await;
        })
    };
    let (first, second) = (Origin::on(first, echo), Origin::on(second, echo));
    let fixture = DnsFixture::start(Tcp, port).await;
    let mut held = open_sessions(fixture.listen).await;
    assert_eq!((first.accepted(), second.accepted()), (SESSIONS, 0));
    let mut breaks = 0;
    // The first address is replaced, added back beside the second, removed again, and finally replaces the second.
    let (mut of_first, mut of_second) = (SESSIONS, 0);
    for (round, addresses) in (b'1'..).zip([SECOND, "127.0.0.1 127.0.0.2", SECOND, FIRST]) {
        fixture.set_addresses(addresses).await;
        breaks += count_broken(&mut held, round).await;
        let mut fresh = open_sessions(fixture.listen).await;
        match addresses {
            FIRST => of_first += SESSIONS,
            SECOND => of_second += SESSIONS,
            _ => {
                // Each of the two workers has its own round robin.
                let new = (first.accepted() - of_first, second.accepted() - of_second);
                assert!(new.0 + new.1 == SESSIONS && new.0.abs_diff(new.1) <= 2, "{new:?}");
                (of_first, of_second) = (first.accepted(), second.accepted());
            }
        }
        assert_eq!((first.accepted(), second.accepted()), (of_first, of_second), "new sessions, {addresses}");
        held.append(&mut fresh);
    }
    // When the DNS server fails, the last known addresses stay in use.
    let queries_before = fixture.dns_server.questions();
    fixture.dns_server.fail("web.test");
    eventually("several DNS queries have failed", || fixture.dns_server.questions() > queries_before + 4)
        .await;
    breaks += count_broken(&mut held, b'9').await;
    assert_eq!(held.len(), 5 * SESSIONS);
    assert_eq!(breaks, 0);
    assert_eq!(fixture.proxy.status()[0].tally.resets, 0);
}

#[tokio::test]
async fn an_in_flight_response_completes_and_the_next_request_goes_to_the_new_address() {
    let [first, second] = same_port_listeners().await;
    let port = first.local_addr().unwrap().port();
    let (release, released) = watch::channel(false);
    let origin = |listener, name: &'static str| {
        let released = released.clone();
        Origin::on(listener, move |mut stream| {
            let mut release = released.clone();
            Box::pin(async move {
                while let Ok(head) = read_head(&mut stream).await {
                    send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\n").await;
                    if head.starts_with("GET /wait ") {
                        send(&mut stream, "half").await;
                        release.wait_for(|release| *release).await.unwrap();
                        send(&mut stream, "half").await;
                    } else {
                        send(&mut stream, name).await;
                    }
                }
            })
        })
    };
    let (first, second) = (origin(first, "theFirst"), origin(second, "theOther"));
    let fixture = DnsFixture::start(Http, port).await;
    let mut waiting = Vec::new();
    for _ in 0..10 {
        let mut client = connect(fixture.listen).await;
        send(&mut client, "GET /wait HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
        assert_eq!(receive(&mut client, 4).await, b"half");
        waiting.push(client);
    }
    let mut idle = connect(fixture.listen).await;
    assert_eq!(get(&mut idle, "/").await, (200, "theFirst".to_owned()));
    fixture.set_addresses(SECOND).await;
    assert_eq!(get(&mut idle, "/").await, (200, "theOther".to_owned()));
    release.send_replace(true);
    for client in &mut waiting {
        assert_eq!(receive(client, 4).await, b"half");
        assert_eq!(get(client, "/").await, (200, "theOther".to_owned()));
    }
    assert_eq!(first.accepted(), 11);
    assert!(second.accepted() >= 1);
    let stats = fixture.proxy.status()[0].tally.clone();
    assert_eq!((stats.resets, stats.errors), (0, 0));
}

#[tokio::test]
async fn a_new_address_that_replaces_the_only_one_serves_before_its_first_check() {
    let [first, second] = same_port_listeners().await;
    let port = first.local_addr().unwrap().port();
    let origin = |listener, name: &'static str| {
        Origin::on(listener, move |mut stream| {
            Box::pin(async move {
                while read_head(&mut stream).await.is_ok() {
                    send(&mut stream, &format!("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n{name}")).await;
                }
            })
        })
    };
    let _old = origin(first, "old");
    let check =
        Check { kind: CheckKind::Http, expect: vec![(200, 200)], timeout: TIMEOUT * 3, ..Check::default() };
    let backup = Origin::http("backup").await;
    let fixture = DnsFixture::with_backup(Http, port, Some(check), Some(backup.address)).await;
    let endpoints = || fixture.proxy.status().remove(0).targets.remove(0).endpoints;
    eventually("the old address is checked", || endpoints()[0].available == Some(true)).await;
    fixture.dns_server.set("web.test", SECOND);
    let _unanswered_check = second.accept().await.unwrap();
    let _new = origin(second, "new");
    assert_eq!(Vec::from_iter(endpoints().iter().map(|one| one.available)), [None]);
    for _ in 0..4 {
        assert_eq!(get(&mut connect(fixture.listen).await, "/").await, (200, "new".to_owned()));
    }
}

#[tokio::test]
async fn an_address_that_refuses_a_client_while_dns_fails_is_not_used_until_dns_confirms_it() {
    let address = free_addr();
    let listener = TcpListener::bind(address).await.unwrap();
    let unchecked = Check { kind: CheckKind::None, ..Check::default() };
    let fixture = DnsFixture::with_check(Http, address.port(), Some(unchecked)).await;
    let target = || fixture.proxy.status().remove(0).targets.remove(0);
    fixture.dns_server.fail("web.test");
    eventually("the lookup fails", || target().resolution != flotilla_proxy::Resolution::Resolved).await;
    // A process that another test is starting has a copy of the socket, which would keep listening.
    socket2::SockRef::from(&listener).shutdown(std::net::Shutdown::Read).unwrap();
    drop(listener);
    assert!(get(&mut connect(fixture.listen).await, "/").await.0 >= 502);
    eventually("the address is withdrawn", || target().endpoints.is_empty()).await;
    let _stranger = TcpListener::bind(address).await.unwrap();
    assert_eq!(get(&mut connect(fixture.listen).await, "/").await.0, 503);
    fixture.set_addresses(FIRST).await;
}

#[tokio::test]
async fn a_refused_client_brings_the_next_check_forward() {
    let address = free_addr();
    let check = Check { kind: CheckKind::Tcp, interval: Duration::from_secs(3600), ..Check::default() };
    let fixture = DnsFixture::with_check(Http, address.port(), Some(check)).await;
    let available = || fixture.proxy.status()[0].targets[0].endpoints[0].available;
    eventually("the target is down", || available() == Some(false)).await;
    assert_eq!(get(&mut connect(fixture.listen).await, "/").await.0, 503);
    let _server = TcpListener::bind((FIRST, address.port())).await.unwrap();
    eventually("the target is up", || available() == Some(true)).await;
}
