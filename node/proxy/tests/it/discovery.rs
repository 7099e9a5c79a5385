//! Tests how sessions, wait queues and health checks react to changes in the endpoints that a service discovery source
//! publishes.

use std::{collections::BTreeSet, net::SocketAddr, pin::Pin, time::Duration};

use flotilla_proxy::{
    App, DiscoveredEndpoint, Endpoints, Extensions, Proxy, ProxyConfig, Source,
    model::{PoolSettings, PortSettings, Protocol},
};
use flotilla_spec::{Check, CheckKind, Limits};
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::watch,
    time::timeout,
};

use crate::{
    dual_stack::{black_hole, dual_stack_listeners},
    support::*,
};

/// A fake service discovery source whose endpoints are set by the test. Each endpoint is stored with the query that
/// returns it: `NAME/tcp` or `NAME/udp`.
#[derive(Clone, Default)]
struct Registry(watch::Sender<Vec<(&'static str, DiscoveredEndpoint)>>);

impl Source for Registry {
    fn follow(&self, query: &str, endpoints: Endpoints) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let query = format!("{query}/{}", if endpoints.is_udp() { "udp" } else { "tcp" });
        let mut listed = self.0.subscribe();
        Box::pin(async move {
            loop {
                let current = listed.borrow_and_update().clone();
                endpoints
                    .set_discovered(current.into_iter().filter(|(of, _)| *of == query).map(|(_, one)| one));
                if listed.changed().await.is_err() {
                    return;
                }
            }
        })
    }
}

impl Registry {
    fn set(&self, endpoints: &[(&'static str, SocketAddr)]) {
        let listed = endpoints.iter().map(|&(query, address)| (query, DiscoveredEndpoint::new(address)));
        self.0.send_replace(listed.collect());
    }

    /// Starts a proxy that serves `app`, and waits until it has discovered the endpoints of every target.
    async fn serve(&self, app: &App) -> Proxy {
        let mut extensions = Extensions::default();
        extensions.sources.register("test", self.clone());
        let proxy =
            Proxy::start_with(ProxyConfig { workers: 2, ..ProxyConfig::default() }, extensions).unwrap();
        serve(&proxy, app).await;
        eventually("every target has endpoints", || {
            proxy.status()[0].targets.iter().all(|target| !target.endpoints.is_empty())
        })
        .await;
        proxy
    }
}

fn unchecked_pool(targets: &[&str]) -> PoolSettings {
    let mut pool = PoolSettings::new(targets.iter().map(ToString::to_string));
    pool.check = Check { kind: CheckKind::None, ..Check::default() };
    pool
}

fn tcp_app(pool: PoolSettings) -> (App, SocketAddr) {
    let (mut config, listen) = app(Protocol::Tcp, &[]);
    config.pools.insert("default".to_owned(), pool);
    (config, listen)
}

async fn wait_until_available(proxy: &Proxy, address: SocketAddr, is_available: bool) {
    eventually("the endpoint has been checked", || {
        let status = proxy.status();
        let mut endpoints = status[0].targets.iter().flat_map(|target| &target.endpoints);
        endpoints.any(|one| one.address.inet() == Some(address) && one.available == Some(is_available))
    })
    .await;
}

#[tokio::test]
async fn a_new_endpoint_takes_the_sessions_that_wait_for_a_busy_one() {
    let (busy, added, registry) = (Origin::echo().await, Origin::echo().await, Registry::default());
    registry.set(&[("web/tcp", busy.address)]);
    let (mut config, listen) = tcp_app(unchecked_pool(&["custom:test:web"]));
    config.limits =
        Limits { target_hard: 1, max_pending: 1, pending_timeout: TIMEOUT * 3, ..Limits::default() };
    let _proxy = registry.serve(&config).await;
    let mut first = connect(listen).await;
    send(&mut first, "a").await;
    assert_eq!(receive(&mut first, 1).await, b"a");
    // The queue holds one session, so one client is known to wait once the other has been rejected.
    let mut clients =
        [tokio::net::TcpStream::connect(listen).await, tokio::net::TcpStream::connect(listen).await];
    let ended = async |client: &mut std::io::Result<tokio::net::TcpStream>| {
        if let Ok(stream) = client {
            read_to_end(stream).await.unwrap_err();
        }
    };
    let [one, other] = &mut clients;
    let waiting = tokio::select! { () = ended(one) => 1, () = ended(other) => 0 };

    registry.set(&[("web/tcp", busy.address), ("web/tcp", added.address)]);
    eventually("the waiting session reaches the new endpoint", || added.accepted() == 1).await;
    let waiting = clients[waiting].as_mut().unwrap();
    send(waiting, "b").await;
    assert_eq!(receive(waiting, 1).await, b"b");
}

#[tokio::test]
async fn tcp_sessions_of_a_removed_endpoint_are_closed_only_if_configured() {
    for closes_sessions in [true, false] {
        let (old, new, registry) = (Origin::echo().await, Origin::echo().await, Registry::default());
        registry.set(&[("db/tcp", old.address)]);
        let (config, listen) = tcp_app(modified(unchecked_pool(&["custom:test:db"]), |it| {
            it.check.close_sessions = Some(closes_sessions)
        }));
        let proxy = registry.serve(&config).await;
        let mut client = connect(listen).await;
        send(&mut client, "a").await;
        assert_eq!(receive(&mut client, 1).await, b"a");
        registry.set(&[("db/tcp", new.address)]);
        wait_until_available(&proxy, new.address, true).await;
        if closes_sessions {
            assert_reset(&mut client).await;
        } else {
            send(&mut client, "b").await;
            assert_eq!(receive(&mut client, 1).await, b"b");
        }
    }
}

#[tokio::test]
async fn the_udp_pool_of_a_mixed_app_moves_its_sessions_off_a_removed_endpoint() {
    let bind = async || UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (old, new, client, registry) = (bind().await, bind().await, bind().await, Registry::default());
    let tcp = Origin::echo().await;
    registry.set(&[("dns/tcp", tcp.address), ("dns/udp", old.local_addr().unwrap())]);
    let (mut config, listen) = tcp_app(unchecked_pool(&["custom:test:dns"]));
    config.pools.insert("udp".to_owned(), unchecked_pool(&["custom:test:dns"]));
    config.ports.push(modified(PortSettings::new(listen, Protocol::Udp), |it| {
        it.listen.pool = Some("udp".to_owned())
    }));
    let _proxy = registry.serve(&config).await;
    let reaches = async |target: &UdpSocket| loop {
        client.send_to(b"x", listen).await.unwrap();
        if timeout(Duration::from_millis(50), target.recv(&mut [0])).await.is_ok() {
            return;
        }
    };
    timeout(TIMEOUT, reaches(&old)).await.expect("the first endpoint gets the datagrams");
    // The old socket stays open, so no "port unreachable" ends the session.
    registry.set(&[("dns/tcp", tcp.address), ("dns/udp", new.local_addr().unwrap())]);
    timeout(TIMEOUT, reaches(&new)).await.expect("the session moves");
}

#[tokio::test]
async fn an_endpoint_that_listens_late_gets_traffic_before_the_next_regular_check() {
    let (address, registry) = (free_addr(), Registry::default());
    registry.set(&[("web/tcp", address)]);
    let check = Check { kind: CheckKind::Tcp, interval: Duration::from_secs(3600), ..Check::default() };
    let (config, _) = tcp_app(PoolSettings { check, ..unchecked_pool(&["custom:test:web"]) });
    let proxy = registry.serve(&config).await;
    wait_until_available(&proxy, address, false).await;
    let _server = TcpListener::bind(address).await.unwrap();
    wait_until_available(&proxy, address, true).await;
}

#[tokio::test]
async fn a_starting_endpoint_is_reported_as_down_only_once_its_target_has_no_other() {
    let (old, new, registry) = (Origin::greeter("o").await, free_addr(), Registry::default());
    registry.set(&[("web/tcp", new)]);
    let check = Check { kind: CheckKind::Tcp, ..Check::default() };
    let (config, _) = tcp_app(PoolSettings { check, ..unchecked_pool(&["custom:test:web"]) });
    let proxy = registry.serve(&config).await;
    wait_until_available(&proxy, new, false).await;
    registry.set(&[("web/tcp", new), ("web/tcp", old.address)]);
    wait_until_available(&proxy, old.address, true).await;
    let endpoints = proxy.status().remove(0).targets.remove(0).endpoints;
    let starting = endpoints.iter().find(|one| one.address.inet() == Some(new)).unwrap();
    assert_eq!(
        (starting.available, &starting.last_error),
        (None, &Some(flotilla_proxy::EndpointError::Refused))
    );
}

#[tokio::test]
async fn a_terminating_endpoint_ranks_below_the_ready_ones_of_other_targets() {
    for (is_backup, is_ready, expected) in [(false, true, "r"), (true, true, "r"), (true, false, "t")] {
        let (terminating, ready) = (Origin::greeter("t").await, Origin::greeter("r").await);
        let registry = Registry::default();
        registry.set(&[("old/tcp", terminating.address), ("other/tcp", ready.address)]);
        registry.0.send_modify(|listed| {
            (listed[0].1.is_terminating, listed[1].1.is_terminating) = (true, !is_ready)
        });
        let mut pool = unchecked_pool(&["custom:test:old", "custom:test:other"]);
        pool.targets[1].backup = is_backup;
        let (config, listen) = tcp_app(pool);
        let _proxy = registry.serve(&config).await;
        let mut greetings = BTreeSet::new();
        for _ in 0..30 {
            greetings.insert(receive(&mut connect(listen).await, 1).await);
        }
        assert_eq!(greetings, [expected.as_bytes().to_vec()].into(), "backup: {is_backup}");
    }
}

#[tokio::test]
async fn a_connect_to_a_removed_endpoint_moves_to_the_one_that_replaces_it() {
    let ((_, old), new, registry) =
        (dual_stack_listeners(1).await, Origin::greeter("new").await, Registry::default());
    let _queued = black_hole(&old, 1).await;
    registry.set(&[("web/tcp", old.local_addr().unwrap())]);
    let (mut config, listen) = tcp_app(unchecked_pool(&["custom:test:web"]));
    config.timeouts.connect = HOUR;
    let _proxy = registry.serve(&config).await;
    let mut client = connect(listen).await;
    assert!(timeout(Duration::from_millis(300), client.readable()).await.is_err());
    registry.set(&[("web/tcp", new.address)]);
    assert_eq!(receive(&mut client, 3).await, b"new");
}
