//! Tests of shifting traffic between config generations, and of its effect on ports and connections.

use std::{
    io::ErrorKind,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App, Phase, PortState, PrepareError, Proxy,
    model::{
        PortSettings,
        Protocol::{self, Http, Tcp},
    },
};
use flotilla_spec::Policy;
use tokio::{io::AsyncWriteExt as _, net::TcpStream, task::JoinSet, time::Instant};

use crate::support::*;

/// Returns a copy of the test app config `app` with the next generation number and the given upstream targets.
fn next_generation(app: &App, targets: &[SocketAddr]) -> App {
    let mut next = app.clone();
    next.generation += 1;
    next.pools.insert("default".into(), pool(targets));
    next
}

fn phases(proxy: &Proxy) -> Vec<(u64, Phase)> {
    proxy.status().iter().map(|status| (status.generation, status.phase)).collect()
}

/// Connects, and returns what arrives before EOF.
async fn greeting(address: SocketAddr) -> std::io::Result<Vec<u8>> {
    read_to_end(&mut TcpStream::connect(address).await?).await
}

async fn is_refused(address: SocketAddr) -> bool {
    matches!(TcpStream::connect(address).await, Err(error) if error.kind() == ErrorKind::ConnectionRefused)
}

#[tokio::test]
async fn an_open_connection_uses_the_new_generation_after_a_shift_and_the_old_one_after_a_rollback() {
    let (one, two) = (Origin::http("one").await, Origin::http("two").await);
    let proxy = proxy();
    let (first, listen) = app(Http, &[one.address]);
    let second = next_generation(&first, &[two.address]);
    serve(&proxy, &first).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.1, "one");
    proxy.prepare(second.clone()).await.unwrap();
    assert_eq!(get(&mut client, "/").await.1, "one");
    proxy.serve("web", 2).unwrap();
    assert_eq!(get(&mut client, "/").await.1, "two");
    assert_eq!(phases(&proxy), [(1, Phase::Prepared), (2, Phase::Serving)]);
    proxy.serve("web", 1).unwrap();
    assert_eq!(get(&mut client, "/").await.1, "one");
    proxy.remove("web", 2, None).unwrap();
    assert_eq!(phases(&proxy), [(1, Phase::Serving)]);
}

/// Connects to the proxy from a loopback source address that is derived from the number `client`. All of 127.0.0.0/8 is
/// loopback.
async fn connect_as(client: u8, listen: SocketAddr) -> TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::from(([127, 0, 1, client], 0))).unwrap();
    socket.connect(listen).await.unwrap()
}

#[tokio::test]
async fn a_split_between_two_generations_only_moves_clients_to_the_newer_one() {
    let (one, two) = (Origin::http("one").await, Origin::http("two").await);
    let proxy = proxy();
    let (first, listen) = app(Http, &[one.address]);
    let second = next_generation(&first, &[two.address]);
    serve(&proxy, &first).await;
    let mut clients = Vec::new();
    for client in 0..=255 {
        clients.push(connect_as(client, listen).await);
    }
    proxy.prepare(second.clone()).await.unwrap();
    let shares = |proxy: &Proxy| -> Vec<u8> { proxy.status().iter().map(|status| status.percent).collect() };
    let mut before = vec![false; clients.len()];
    for percent in [10, 50, 90] {
        proxy.share("web", 2, percent, 1).unwrap();
        assert_eq!(shares(&proxy), [100 - percent, percent]);
        assert_eq!(phases(&proxy), [(1, Phase::Serving), (2, Phase::Serving)]);
        // Connections opened before the shift are shifted too.
        let mut moved = Vec::new();
        for (client, stream) in clients.iter_mut().enumerate() {
            let is_new = get(stream, "/").await.1 == "two";
            assert!(is_new || !before[client], "client {client} moved back at {percent} %");
            moved.push(is_new);
            let mut again = connect_as(u8::try_from(client).unwrap(), listen).await;
            assert_eq!(
                get(&mut again, "/").await.1 == "two",
                is_new,
                "client {client} reaches both generations"
            );
        }
        let share = moved.iter().filter(|is_new| **is_new).count() * 100 / clients.len();
        assert!(share.abs_diff(percent.into()) < 10, "{share} % instead of {percent} %");
        before = moved;
    }
    // When the newer generation drains, the older one gets all clients immediately.
    proxy.drain("web", 2).unwrap();
    assert_eq!(shares(&proxy), [100, 0]);
    for stream in &mut clients {
        assert_eq!(get(stream, "/").await.1, "one");
    }
    proxy.share("web", 2, 1, 1).unwrap();
    proxy.serve("web", 2).unwrap();
    assert_eq!(
        (shares(&proxy), phases(&proxy)),
        (vec![0, 100], vec![(1, Phase::Prepared), (2, Phase::Serving)])
    );
    for stream in &mut clients {
        assert_eq!(get(stream, "/").await.1, "two");
    }
    assert!(proxy.share("web", 3, 1, 2).is_err(), "there is no such generation");
}

#[tokio::test]
async fn a_port_of_only_one_generation_is_not_split() {
    let (one, two) = (Origin::http("one").await, Origin::http("two").await);
    let proxy = proxy();
    let (first, old_listen) = app(Http, &[one.address]);
    let (other, new_listen) = app(Http, &[two.address]);
    let second = App { generation: 2, ..other };
    serve(&proxy, &first).await;
    proxy.prepare(second).await.unwrap();
    proxy.share("web", 2, 50, 1).unwrap();
    for client in 0..20 {
        assert_eq!(get(&mut connect_as(client, old_listen).await, "/").await.1, "one");
        assert_eq!(get(&mut connect_as(client, new_listen).await, "/").await.1, "two");
    }
}

#[tokio::test]
async fn stats_are_kept_per_generation() {
    let bad = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let (one, two) = (Origin::http("one").await, Origin::respond_once(bad, AfterResponse::Close).await);
    let proxy = proxy();
    let (first, listen) = app(Http, &[one.address]);
    serve(&proxy, &first).await;
    proxy.prepare(next_generation(&first, &[two.address])).await.unwrap();
    proxy.share("web", 2, 50, 1).unwrap();
    let mut failed = 0;
    for client in 0..100 {
        failed += u64::from(get(&mut connect_as(client, listen).await, "/").await.0 == 500);
    }
    assert!((20..80).contains(&failed), "{failed} of 100");
    eventually("all requests are counted", || {
        let status = proxy.status();
        status[0].tally.requests + status[1].tally.requests == 100
    })
    .await;
    let status = proxy.status();
    assert_eq!((status[0].tally.requests, status[0].tally.errors), (100 - failed, 0));
    assert_eq!((status[1].tally.requests, status[1].tally.errors), (failed, failed));
    assert_eq!(status[1].tally.latency.iter().sum::<u64>(), failed);
}

#[tokio::test]
async fn two_hundred_shifts_lose_no_connection() {
    for protocol in [Tcp, Http] {
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok";
        let (one, two) = (
            Origin::respond_once(response, AfterResponse::Close).await,
            Origin::respond_once(response, AfterResponse::Close).await,
        );
        let proxy = proxy();
        let (mut current, listen) = app(protocol, &[one.address]);
        serve(&proxy, &current).await;
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut clients = JoinSet::new();
        for _ in 0..8 {
            let (stop, done) = (Arc::clone(&stop), Arc::clone(&done));
            clients.spawn(async move {
                while !stop.load(SeqCst) {
                    let mut client = connect(listen).await;
                    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
                    let response = read_to_end(&mut client).await.expect("no reset");
                    assert!(response.ends_with(b"\r\n\r\nok"), "{}", String::from_utf8_lossy(&response));
                    done.fetch_add(1, SeqCst);
                }
            });
        }
        for shift in 0..200 {
            let before = done.load(SeqCst);
            current = next_generation(&current, &[if shift % 2 == 0 { two.address } else { one.address }]);
            serve(&proxy, &current).await;
            proxy.remove("web", current.generation - 1, None).unwrap();
            eventually("clients make progress", || done.load(SeqCst) > before + 2).await;
        }
        stop.store(true, SeqCst);
        while let Some(client) = clients.join_next().await {
            client.expect("no client saw a failure");
        }
        assert!(one.accepted() > 100 && two.accepted() > 100, "both generations were used");
        assert_eq!(phases(&proxy), [(201, Phase::Serving)]);
    }
}

#[tokio::test]
async fn an_unused_port_accepts_until_the_close_horizon_and_then_refuses() {
    const HORIZON: Duration = Duration::from_millis(800);
    let origin = Origin::greeter("hi").await;
    let proxy = proxy_with(|config| config.close_horizon = Some(HORIZON));
    let (app, listen) = app(Tcp, &[origin.address]);
    serve(&proxy, &app).await;
    let start = Instant::now();
    proxy.drain("web", 1).unwrap();
    while start.elapsed() < HORIZON * 3 / 4 {
        let (received, status) = (greeting(listen).await, proxy.status());
        // After a stall, the port may have closed before it was observed.
        if start.elapsed() < HORIZON {
            assert_eq!(received.unwrap(), b"hi");
            assert!(matches!(status[0].ports[0].state, PortState::Closing { .. }));
        }
    }
    eventually("the port is closed", || proxy.status()[0].ports.is_empty()).await;
    assert!(start.elapsed() >= HORIZON);
    assert!(is_refused(listen).await);
    assert_eq!(phases(&proxy), [(1, Phase::Draining)]);
}

#[tokio::test]
async fn a_port_that_is_reused_within_the_close_horizon_is_never_closed() {
    let origin = Origin::greeter("hi").await;
    let timer = Duration::from_secs(1);
    let proxy = proxy_with(|config| config.close_horizon = Some(timer));
    let (first, listen) = app(Tcp, &[origin.address]);
    serve(&proxy, &first).await;
    let start = Instant::now();
    proxy.remove("web", 1, None).unwrap();
    let second = next_generation(&first, &[origin.address]);
    serve(&proxy, &second).await;
    assert!(start.elapsed() < timer, "the port was reused only after the horizon");
    while start.elapsed() < timer * 2 {
        assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"hi");
    }
    assert_eq!(proxy.status()[0].ports[0].state, PortState::Listening);
    assert_eq!(phases(&proxy), [(2, Phase::Serving)]);
}

#[tokio::test]
async fn a_generation_that_is_served_again_before_its_ports_close_is_not_interrupted() {
    let origin = Origin::echo().await;
    let proxy = proxy_with(|config| config.close_horizon = Some(Duration::from_secs(3600)));
    let (first, listen) = app(Tcp, &[origin.address]);
    serve(&proxy, &first).await;
    let mut session = open_session(Tcp, listen).await;
    for abort_after in [None, Some(Duration::from_secs(3600))] {
        proxy.drain("web", 1).unwrap();
        abort_after.into_iter().for_each(|after| proxy.remove("web", 1, Some(after)).unwrap());
        assert!(matches!(proxy.status()[0].ports[0].state, PortState::Closing { .. }));
        serve(&proxy, &first).await;
        let status = proxy.status();
        assert_eq!((status[0].ports[0].state, status[0].pins), (PortState::Listening, 1));
        assert_eq!(phases(&proxy), [(1, Phase::Serving)]);
        drop(open_session(Tcp, listen).await);
        eventually("the other session has ended", || proxy.status()[0].pins == 1).await;
    }
    send(&mut session, "x").await;
    assert_eq!(receive(&mut session, 1).await, b"x");
}

#[tokio::test]
async fn a_shift_closes_only_the_ports_its_generation_does_not_have() {
    let origin = Origin::greeter("hi").await;
    let timer = Duration::from_secs(1);
    let proxy = proxy_with(|config| config.close_horizon = Some(timer));
    let (mut first, keep_alive) = app(Tcp, &[origin.address]);
    let (dropped, added) = (free_addr(), free_addr());
    first.ports.push(PortSettings::new(dropped, Tcp));
    serve(&proxy, &first).await;
    let mut second = next_generation(&first, &[origin.address]);
    second.ports[1] = PortSettings::new(added, Tcp);
    proxy.prepare(second).await.unwrap();
    assert!(is_refused(added).await, "bound, and not yet listening");
    proxy.serve("web", 2).unwrap();
    assert!(greeting(dropped).await.unwrap() == b"hi", "the dropped port accepts until the close horizon");
    for address in [keep_alive, added] {
        assert_eq!(read_to_end(&mut connect(address).await).await.unwrap(), b"hi", "{address}");
    }
    let deadline = Instant::now() + TIMEOUT;
    while !is_refused(dropped).await {
        assert!(Instant::now() < deadline, "the dropped port never closed");
    }
    assert_eq!(read_to_end(&mut connect(keep_alive).await).await.unwrap(), b"hi");
    // Rolling back to the first generation reopens its port.
    proxy.serve("web", 1).unwrap();
    assert_eq!(read_to_end(&mut connect(dropped).await).await.unwrap(), b"hi");
}

#[tokio::test]
async fn a_removed_port_has_the_policy_of_the_serving_generation_until_it_closes() {
    let (one, two) = (Origin::http("one").await, Origin::http("two").await);
    let proxy = proxy_with(|config| config.close_horizon = Some(Duration::from_secs(3600)));
    let (mut first, _) = app(Http, &[one.address]);
    let (http, tcp) = (free_addr(), free_addr());
    first.ports.extend([PortSettings::new(http, Http), PortSettings::new(tcp, Tcp)]);
    serve(&proxy, &first).await;
    let request = async |address| {
        let mut client = TcpStream::connect(address).await?;
        client.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await?;
        read_head(&mut client).await
    };
    let mut open = connect(http).await;
    assert_eq!(get(&mut open, "/").await.1, "one");

    let mut second = next_generation(&first, &[two.address]);
    second.ports.truncate(1);
    serve(&proxy, &second).await;
    assert_eq!(get(&mut connect(http).await, "/").await.1, "two");
    assert_eq!(get(&mut connect(tcp).await, "/").await.1, "one", "a TCP port keeps its targets");

    let mut third = next_generation(&second, &[two.address]);
    third.access.spec.allow = vec!["10.0.0.0/8".parse().unwrap()];
    serve(&proxy, &third).await;
    assert_eq!(get(&mut open, "/").await.0, 403);
    assert!(request(http).await.is_err() && request(tcp).await.is_err());

    proxy.serve("web", 1).unwrap();
    for address in [http, tcp] {
        assert_eq!(get(&mut connect(address).await, "/").await.1, "one");
    }
}

#[tokio::test]
async fn between_any_two_versions_a_request_is_served_only_if_one_of_them_alone_serves_it() {
    let origin = Origin::http("page").await;
    let hosts: [&[&str]; 4] = [&["a.test"], &["a.test", "b.test"], &["*.test"], &["a.test", "b.test/x"]];
    let requests =
        [("a.test", "/"), ("B.test:80", "/"), ("b.test", "/x/y"), ("b.test", "/xy"), ("c.test", "/")];
    // The hosts on the public port if the version has it, and whether it denies the client.
    let versions = Vec::from_iter(
        hosts.map(Some).into_iter().chain([None]).flat_map(|hosts| [(hosts, false), (hosts, true)]),
    );
    let config = |generation, (hosts, is_guarded): (Option<&[&str]>, bool), public| {
        let (mut config, _) = app(Http, &[origin.address]);
        config.access.spec.allow = Vec::from_iter(is_guarded.then(|| "192.0.2.0/24".parse().unwrap()));
        if let Some(hosts) = hosts {
            let hosts = hosts.iter().map(ToString::to_string).collect();
            config.ports = vec![modified(PortSettings::new(public, Http), |it| it.listen.hosts = hosts)];
        }
        App { generation, ..config }
    };
    let served = async |public: SocketAddr| {
        let mut served = std::collections::BTreeSet::new();
        for (host, path) in requests {
            let Ok(mut client) = TcpStream::connect(public).await else { continue };
            let _reset =
                client.write_all(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes()).await;
            served.extend(
                read_head(&mut client).await.is_ok_and(|head| status(&head) == 200).then_some((host, path)),
            );
        }
        served
    };
    let mut alone = Vec::new();
    for version in versions {
        let (proxy, public) = (proxy(), free_addr());
        serve(&proxy, &config(1, version, public)).await;
        alone.push((version, served(public).await));
    }
    for (old, by_old) in &alone {
        let proxy = proxy_with(|config| config.close_horizon = Some(HOUR));
        for (number, (new, by_new)) in alone.iter().enumerate() {
            let (name, public) = (format!("app{number}"), free_addr());
            serve(&proxy, &App { app: name.as_str().into(), ..config(1, *old, public) }).await;
            proxy.prepare(App { app: name.as_str().into(), ..config(2, *new, public) }).await.unwrap();
            for percent in [1, 99, 100] {
                match percent {
                    100 => proxy.serve(&name, 2).unwrap(),
                    _ => proxy.share(&name, 2, percent, 1).unwrap(),
                }
                let served = served(public).await;
                let is_between =
                    served.is_subset(&(by_old | by_new)) && served.is_superset(&(by_old & by_new));
                assert!(is_between, "{old:?} to {new:?} at {percent} %: {served:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_port_in_use_fails_prepare_and_the_other_ports_are_released() {
    let proxy = proxy();
    let (mut config, listen) = app(Tcp, &[free_addr()]);
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    config.ports.push(PortSettings::new(other.local_addr().unwrap(), Tcp));
    match proxy.prepare(config).await {
        Err(error @ PrepareError::Bind { .. }) => {
            assert!(error.to_string().contains("is in use by"), "{error}")
        }
        other => panic!("{other:?}"),
    }
    assert!(proxy.status().is_empty());
    std::net::TcpListener::bind(listen).expect("the other port is free again");
}

#[tokio::test]
async fn an_invalid_config_is_rejected_before_any_port_is_bound() {
    type Change = fn(&mut App);
    for (change, want) in [
        ((|app| app.ports.push(app.ports[0].clone())) as Change, "listed twice"),
        (|app| app.ports[0].listen.port = 0, "cannot listen on port 0"),
        (
            |app| app.pools.get_mut("default").unwrap().balance.policy = Policy::Custom("dice".into()),
            "`dice`",
        ),
        (|app| app.pools.clear(), "needs the pool"),
    ] {
        let proxy = proxy();
        let (mut config, _) = app(Tcp, &[free_addr()]);
        change(&mut config);
        let error = proxy.prepare(config).await.unwrap_err();
        assert!(matches!(error, PrepareError::Invalid(_)), "{error:?}");
        assert!(error.to_string().contains(want), "{error}");
    }
}

#[tokio::test]
async fn prepare_is_idempotent_and_rejects_a_different_config_for_the_same_generation() {
    let proxy = proxy();
    let (config, _) = app(Tcp, &[free_addr()]);
    proxy.prepare(config.clone()).await.unwrap();
    proxy.prepare(config.clone()).await.unwrap();
    assert_eq!(proxy.status().len(), 1);
    let mut other = config;
    other.limits.max_connections = 7;
    assert!(matches!(proxy.prepare(other).await, Err(PrepareError::Invalid(_))));
    assert!(proxy.serve("web", 9).is_err() && proxy.drain("other", 1).is_err());
}

#[tokio::test]
async fn a_dead_listener_is_restarted_without_affecting_sessions() {
    flotilla_panics::allow("asked to fail");
    let origin = Origin::echo().await;
    let proxy = proxy_with(|config| config.workers = 1);
    let (config, listen) = app(Tcp, &[origin.address]);
    serve(&proxy, &config).await;
    let mut session = connect(listen).await;
    send(&mut session, "a").await;
    receive(&mut session, 1).await;
    proxy.fail_listener(LOCALHOST, listen.port(), 0);
    eventually("the listener is restarted", || proxy.listener_restarts() == 1).await;
    send(&mut session, "b").await;
    assert_eq!(receive(&mut session, 1).await, b"b");
    let mut fresh = connect(listen).await;
    send(&mut fresh, "c").await;
    assert_eq!(receive(&mut fresh, 1).await, b"c");
}

#[tokio::test]
async fn the_ipv6_wildcard_address_listens_on_both_families() {
    let origin = Origin::greeter("hi").await;
    let proxy = proxy();
    let (mut config, mut listen) = app(Tcp, &[origin.address]);
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    listen.set_port(free_addr_at(if has_ipv6 { "::" } else { "0.0.0.0" }.parse().unwrap()).port());
    (config.ports[0].listen.address, config.ports[0].listen.port) = ("::".parse().unwrap(), listen.port());
    serve(&proxy, &config).await;
    let mut addresses = vec![listen];
    if has_ipv6 {
        addresses.push(SocketAddr::new("::1".parse().unwrap(), listen.port()));
    }
    for address in addresses {
        assert_eq!(read_to_end(&mut connect(address).await).await.unwrap(), b"hi", "{address}");
    }
}

#[tokio::test]
async fn sessions_survive_every_shift_and_are_pinned_until_they_end() {
    let origin = Origin::echo().await;
    let upgrade = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n";
    let websocket = Origin::new(move |mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, upgrade).await;
            let (mut read, mut write) = stream.split();
            let _ended = tokio::io::copy(&mut read, &mut write).await;
        })
    })
    .await;
    for (protocol, origin) in [(Tcp, &origin), (Http, &websocket)] {
        let proxy = proxy();
        let (mut current, listen) = app(protocol, &[origin.address]);
        serve(&proxy, &current).await;
        let mut session = open_session(protocol, listen).await;
        for _ in 0..20 {
            current = next_generation(&current, &[free_addr()]);
            serve(&proxy, &current).await;
            send(&mut session, "still").await;
            assert_eq!(receive(&mut session, 5).await, b"still");
        }
        let pins = |generation| {
            proxy.status().iter().find(|status| status.generation == generation).map(|status| status.pins)
        };
        eventually("only the session is pinned", || pins(1) == Some(1) && pins(21) == Some(0)).await;
        proxy.remove("web", 1, None).unwrap();
        assert_eq!(pins(1), None);
        send(&mut session, "still").await;
        assert_eq!(receive(&mut session, 5).await, b"still");
    }
}

async fn open_session(protocol: Protocol, listen: SocketAddr) -> TcpStream {
    let mut session = connect(listen).await;
    if protocol == Http {
        send(&mut session, "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n").await;
        let head = read_head(&mut session).await.unwrap();
        assert_eq!((status(&head), header_value(&head, "upgrade")), (101, Some("chat")), "{head}");
    }
    send(&mut session, "hello").await;
    assert_eq!(receive(&mut session, 5).await, b"hello");
    session
}

#[tokio::test]
async fn a_session_of_a_removed_generation_is_aborted_at_the_deadline() {
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (first, listen) = app(Tcp, &[origin.address]);
    serve(&proxy, &first).await;
    let mut old = open_session(Tcp, listen).await;
    let second = next_generation(&first, &[origin.address]);
    serve(&proxy, &second).await;
    let mut new = open_session(Tcp, listen).await;
    proxy.remove("web", 1, Some(Duration::from_millis(200))).unwrap();
    assert_reset(&mut old).await;
    send(&mut new, "x").await;
    assert_eq!(receive(&mut new, 1).await, b"x");
}

#[tokio::test]
async fn warm_connections_survive_a_shift_that_keeps_their_endpoint() {
    let origin = Origin::http("hello").await;
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut current, listen) = app(Http, &[origin.address]);
    serve(&proxy, &current).await;
    for _ in 0..10 {
        assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
        current = next_generation(&current, &[origin.address]);
        current.timeouts.request += Duration::from_secs(60);
        serve(&proxy, &current).await;
    }
    assert_eq!(origin.accepted(), 1);
}

#[tokio::test]
async fn a_closing_port_responds_with_connection_close() {
    let origin = Origin::http("hello").await;
    let proxy = proxy();
    let (config, listen) = app(Http, &[origin.address]);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
    proxy.drain("web", 1).unwrap();
    eventually("the port is closed", || proxy.status()[0].ports.is_empty()).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let (head, body) = read_response(&mut client).await;
    assert_eq!((header_value(&head, "connection"), body.as_str()), (Some("close"), "hello"));
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
}

#[tokio::test]
async fn a_shutdown_completes_in_flight_requests_and_aborts_remaining_sessions() {
    let (release, released) = tokio::sync::watch::channel(false);
    let origin = Origin::new(move |mut stream| {
        let mut released = released.clone();
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            released.wait_for(|open| *open).await.unwrap();
            send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
            hold(stream).await;
        })
    })
    .await;
    let echo = Origin::echo().await;
    let proxy = proxy();
    let (web, listen) = app(Http, &[origin.address]);
    let (mut raw, raw_listen) = app(Tcp, &[echo.address]);
    raw.app = "raw".into();
    serve(&proxy, &web).await;
    serve(&proxy, &raw).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut session = open_session(Tcp, raw_listen).await;
    eventually("the request is at the origin", || origin.accepted() == 1).await;
    let mut stopping = JoinSet::new();
    // 3 s is longer than the SYN retransmission delay of a client whose SYN the closing port dropped.
    stopping.spawn(proxy.clone().shutdown(Duration::from_secs(3)));
    let deadline = Instant::now() + TIMEOUT;
    while !is_refused(listen).await {
        assert!(Instant::now() < deadline, "the port never closed");
    }
    release.send(true).unwrap();
    let (head, body) = read_response(&mut client).await;
    assert_eq!((header_value(&head, "connection"), body.as_str()), (Some("close"), "ok"));
    assert_reset(&mut session).await;
    stopping.join_next().await.unwrap().unwrap();
    assert_eq!(proxy.connections(), 0);
}

#[tokio::test]
async fn a_port_moves_from_the_wildcard_address_to_a_specific_one_and_back() {
    let origin = Origin::http("one").await;
    let proxy = proxy();
    let (mut app, mut listen) = app(Http, &[origin.address]);
    let wildcard = "0.0.0.0".parse().unwrap();
    listen.set_port(free_addr_at(wildcard).port());
    let other_addr = SocketAddr::from(([127, 0, 0, 2], listen.port()));
    (app.ports[0].listen.address, app.ports[0].listen.port) = (wildcard, listen.port());
    serve(&proxy, &app).await;
    let mut keep_alive = connect(other_addr).await;
    assert_eq!(get(&mut keep_alive, "/").await.1, "one");
    for (generation, address) in [(2, listen.ip()), (3, wildcard)] {
        app.generation = generation;
        app.ports[0].listen.address = address;
        proxy.prepare(app.clone()).await.unwrap();
        proxy.serve("web", generation).unwrap();
        proxy.remove("web", generation - 1, None).unwrap();
        // One of the generations responds at all times.
        let is_gone = || !proxy.status().iter().any(|status| status.generation == generation - 1);
        while !is_gone() {
            assert_eq!(get(&mut connect(listen).await, "/").await.1, "one");
        }
        assert_eq!(get(&mut connect(listen).await, "/").await.1, "one");
        assert_eq!(is_refused(other_addr).await, generation == 2);
    }
}

#[tokio::test]
async fn a_change_of_socket_options_closes_nothing() {
    let origin = Origin::http("one").await;
    let proxy = proxy();
    let (mut app, listen) = app(Http, &[origin.address]);
    serve(&proxy, &app).await;
    let mut keep_alive = connect(listen).await;
    assert_eq!(get(&mut keep_alive, "/").await.1, "one");
    app.generation = 2;
    app.ports[0].listen.socket.backlog = 1;
    app.ports[0].listen.socket.user_timeout = Duration::from_secs(5);
    app.ports[0].listen.socket.send_buffer = 16 * 1024;
    serve(&proxy, &app).await;
    assert_eq!(get(&mut keep_alive, "/").await.1, "one");
    assert_eq!(get(&mut connect(listen).await, "/").await.1, "one");
}

#[tokio::test]
async fn an_app_added_during_shutdown_does_not_delay_it() {
    let origin = Origin::echo().await;
    let (proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let mut session = connect(listen).await;
    send(&mut session, "one").await;
    assert_eq!(receive(&mut session, 3).await, b"one");
    let mut shutdown = JoinSet::new();
    shutdown.spawn(proxy.clone().shutdown(100 * TIMEOUT));
    while !is_refused(listen).await {}
    let (mut late, late_listen) = app(Tcp, &[origin.address]);
    late.app = "late".into();
    serve(&proxy, &late).await;
    drop(session);
    tokio::time::timeout(TIMEOUT, shutdown.join_all()).await.expect("the last session has ended");
    assert!(is_refused(late_listen).await);
}
