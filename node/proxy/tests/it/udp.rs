//! Tests of UDP proxying.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App, PortState, PrepareError,
    model::{AccessSettings, LogSettings, LogTo, Protocol},
};
use flotilla_spec::{Access, Check, CheckKind, Log, LogFormat, Policy, Rate, RateKey};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};

use crate::{namespace, support::*};

const ANY: &str = "127.0.0.1:0";

/// A target that responds to each datagram with its name followed by the payload. It counts clients by source address.
struct Target {
    address: SocketAddr,
    clients: Arc<Mutex<BTreeSet<SocketAddr>>>,
    received: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

impl Target {
    async fn new(name: &'static str) -> Target {
        Target::with_responses(name, 1).await
    }

    async fn with_responses(name: &'static str, responses: usize) -> Target {
        let socket = UdpSocket::bind(ANY).await.unwrap();
        let address = socket.local_addr().unwrap();
        let (clients, received): (Arc<Mutex<BTreeSet<SocketAddr>>>, Arc<AtomicUsize>) = Default::default();
        let (sources, count) = (Arc::clone(&clients), Arc::clone(&received));
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut datagram = vec![0; 65_536];
            loop {
                let Ok((length, from)) = socket.recv_from(&mut datagram).await else { continue };
                sources.lock().unwrap().insert(from);
                count.fetch_add(1, SeqCst);
                let response = [name.as_bytes(), &datagram[..length]].concat();
                for _ in 0..responses {
                    socket.send_to(&response, from).await.unwrap();
                }
            }
        });
        Target { address, clients, received, _task: task }
    }

    fn clients(&self) -> usize {
        self.clients.lock().unwrap().len()
    }
}

/// Returns a UDP app on a free port in front of `targets`, without health checks. `responses` is the number of response
/// datagrams expected per request; with 0, all datagrams of a client share one session.
fn udp(targets: &[SocketAddr], responses: u32) -> (App, SocketAddr) {
    let (mut app, listen) = app(Protocol::Udp, targets);
    app.ports[0].listen.answers = responses;
    (app, listen)
}

async fn client(to: SocketAddr) -> UdpSocket {
    let client = UdpSocket::bind(ANY).await.unwrap();
    client.connect(to).await.unwrap();
    client
}

async fn round_trip(client: &UdpSocket, request: &str) -> String {
    client.send(request.as_bytes()).await.unwrap();
    recv_response(client).await
}

async fn recv_response(client: &UdpSocket) -> String {
    let mut response = vec![0; 65_536];
    let length = timeout(TIMEOUT, client.recv(&mut response)).await.expect("a response in time").unwrap();
    String::from_utf8(response[..length].to_vec()).unwrap()
}

#[tokio::test]
async fn a_client_has_one_session_until_the_idle_timeout() {
    let timer = Duration::from_secs(1);
    let target = Target::new("a:").await;
    let (mut app, listen) = udp(&[target.address], 0);
    app.timeouts.udp_idle = timer;
    let proxy = proxy();
    serve(&proxy, &app).await;
    let one = client(listen).await;
    // A response is lost if its session expires first.
    let exchanges = async {
        assert_eq!(round_trip(&one, "1").await, "a:1");
        assert_eq!(round_trip(&one, "").await, "a:", "an empty datagram is forwarded too");
        assert_eq!(round_trip(&one, &"x".repeat(20_000)).await.len(), 20_002);
        assert_eq!((target.clients(), proxy.connections()), (1, 1));
        assert_eq!(round_trip(&client(listen).await, "2").await, "a:2");
    };
    timeout(timer, exchanges).await.unwrap();
    assert_eq!(target.clients(), 2);
    eventually("the sessions have ended", || proxy.connections() == 0).await;
    assert_eq!(timeout(timer, round_trip(&one, "3")).await.unwrap(), "a:3");
    assert_eq!(target.clients(), 3);
    let stats = &proxy.status()[0].tally;
    assert_eq!((stats.requests, stats.unreached, stats.resets), (3, 0, 0));
}

#[tokio::test]
async fn a_session_ends_with_its_last_response_and_the_next_request_is_balanced_again() {
    let (a, b) = (Target::with_responses("a:", 2).await, Target::with_responses("b:", 2).await);
    let (mut app, listen) = udp(&[a.address, b.address], 2);
    app.pools.get_mut("default").unwrap().balance.policy = Policy::RoundRobin;
    let proxy = proxy();
    serve(&proxy, &app).await;
    let client = client(listen).await;
    for number in 0..20 {
        let first = round_trip(&client, &number.to_string()).await;
        assert_eq!(recv_response(&client).await, first);
        eventually("the session has ended", || proxy.connections() == 0).await;
    }
    assert_eq!((a.received.load(SeqCst), b.received.load(SeqCst)), (10, 10));
    assert_eq!(proxy.status()[0].tally.requests, 20);
    // Upstream sockets are kept briefly, so that further requests of a client reuse them.
    assert!(a.clients() + b.clients() <= 4, "{} {}", a.clients(), b.clients());
}

#[tokio::test]
async fn a_refused_datagram_is_retried_on_another_target() {
    for responses in [0, 1] {
        let target = Target::new("here:").await;
        let (app, listen) = udp(&[free_addr(), free_addr(), free_addr(), target.address], responses);
        let proxy = proxy();
        serve(&proxy, &app).await;
        for number in 0..20 {
            assert_eq!(
                round_trip(&client(listen).await, &number.to_string()).await,
                format!("here:{number}")
            );
        }
        let stats = &proxy.status()[0].tally;
        assert_eq!((stats.requests, stats.unreached), (20, 0));
    }
}

#[tokio::test]
async fn a_datagram_that_cannot_be_sent_does_not_end_its_session() {
    let target = Target::new("a").await;
    let (mut app, listen) = udp(&[target.address], 0);
    // IPv6 carries datagrams that are 20 bytes longer than those of IPv4.
    let Ok(client) = UdpSocket::bind("[::1]:0").await else { return };
    app.ports[0].listen.address = client.local_addr().unwrap().ip();
    let proxy = proxy();
    serve(&proxy, &app).await;
    client.connect((app.ports[0].listen.address, listen.port())).await.unwrap();
    assert_eq!(round_trip(&client, "1").await, "a1");
    client.send(&vec![0; 65_520]).await.unwrap();
    assert_eq!(round_trip(&client, "2").await, "a2");
    assert_eq!(target.clients(), 1);
}

#[tokio::test]
async fn the_session_ends_if_every_target_refuses() {
    let (app, listen) = udp(&[free_addr(), free_addr()], 0);
    let proxy = proxy();
    serve(&proxy, &app).await;
    client(listen).await.send(b"?").await.unwrap();
    eventually("the session is counted as unreached", || proxy.status()[0].tally.unreached == 1).await;
    eventually("the session has ended", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn a_target_that_refuses_fails_its_udp_health_check() {
    assert_check_fails(free_addr()).await;
}

#[tokio::test]
async fn a_host_that_is_off_fails_its_udp_health_check() {
    if namespace::is_inside("udp::a_host_that_is_off_fails_its_udp_health_check", &[]) {
        for command in [
            "link set lo up",
            "link add near up type veth peer name far",
            "link set far up",
            "address add 192.0.2.1/24 dev near",
        ] {
            namespace::run(&format!("ip {command}"));
        }
        assert_check_fails("192.0.2.2:514".parse().unwrap()).await;
    }
}

#[tokio::test]
async fn senders_leave_a_target_that_a_router_cannot_reach() {
    if !namespace::is_inside("udp::senders_leave_a_target_that_a_router_cannot_reach", &["mount", "sysctl"]) {
        return;
    }
    for command in [
        "mount -t tmpfs none /run",
        "ip netns add router",
        "ip link set lo up",
        "ip link add near up type veth peer name far netns router",
        "ip address add 192.0.2.1/24 dev near",
        "ip -n router link set far up",
        "ip -n router address add 192.0.2.2/24 dev far",
        "ip -n router route add unreachable 198.51.100.1",
        // With the rate limit, the router would not report all four datagrams.
        "ip netns exec router sysctl -q net.ipv4.ip_forward=1 net.ipv4.icmp_ratemask=0",
        "ip route add default via 192.0.2.2",
    ] {
        namespace::run(command);
    }
    // The router reports "host unreachable" for the first, and "network unreachable" for the second.
    for gone in ["198.51.100.1:514", "198.51.100.2:514"] {
        let (target, proxy) = (Target::new("here:").await, proxy_with(|config| config.workers = 1));
        let (mut app, listen) = udp(&[gone.parse().unwrap(), target.address], 0);
        app.pools.get_mut("default").unwrap().balance.policy = Policy::RoundRobin;
        serve(&proxy, &app).await;
        for sender in [client(listen).await, client(listen).await] {
            assert_eq!(round_trip(&sender, "1").await, "here:1", "{gone}");
        }
        eventually("the target is ejected", || proxy.status()[0].targets[0].endpoints[0].ejected).await;
    }
}

async fn assert_check_fails(gone: SocketAddr) {
    let target = Target::new("here:").await;
    let (mut app, listen) = udp(&[gone, target.address], 1);
    let pool = app.pools.get_mut("default").unwrap();
    pool.check = Check { kind: CheckKind::Udp, interval: Duration::from_millis(50), ..Check::default() };
    let proxy = proxy();
    serve(&proxy, &app).await;
    let is_unhealthy = || {
        let endpoints =
            proxy.status()[0].targets.iter().flat_map(|target| target.endpoints.clone()).collect::<Vec<_>>();
        endpoints.iter().map(|endpoint| endpoint.available).collect::<Vec<_>>() == [Some(false), Some(true)]
    };
    eventually("the health check marks the target down", is_unhealthy).await;
    for _ in 0..9 {
        assert_eq!(round_trip(&client(listen).await, "1").await, "here:1");
    }
}

/// Sends requests one after another until `stop` is set, and returns the name of the target behind each response.
async fn run_client(to: SocketAddr, stop: Arc<AtomicBool>) -> Vec<String> {
    let client = client(to).await;
    let mut responses = Vec::new();
    while !stop.load(SeqCst) {
        let request = format!(":{}", responses.len());
        let response = round_trip(&client, &request).await;
        responses.push(response.strip_suffix(&request).expect("the response matches the request").to_owned());
    }
    responses
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shift_loses_no_datagram_and_applies_to_requests_immediately() {
    let (old, new) = (Target::new("old").await, Target::new("new").await);
    let (first, listen) = udp(&[old.address], 1);
    let proxy = proxy();
    serve(&proxy, &first).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for _ in 0..4 {
        clients.spawn(run_client(listen, Arc::clone(&stop)));
    }
    for generation in 2..12 {
        let target = if generation % 2 == 0 { &new } else { &old };
        let pools = [("default".to_owned(), pool(&[target.address]))].into();
        let next = App { generation, pools, ..first.clone() };
        serve(&proxy, &next).await;
        let before = target.received.load(SeqCst);
        eventually("the new target receives requests", || target.received.load(SeqCst) > before + 8).await;
        proxy.remove("web", generation - 1, Some(TIMEOUT)).unwrap();
    }
    stop.store(true, SeqCst);
    // Every request got a response; otherwise its client would have timed out.
    for responses in clients.join_all().await {
        assert!(responses.windows(2).any(|two| two[0] != two[1]), "the client reached both targets");
    }
    eventually("every session has ended", || proxy.connections() == 0).await;
    assert!(proxy.status().iter().all(|status| status.tally.unreached == 0));
}

#[tokio::test]
async fn a_session_stays_on_its_generation_until_it_is_aborted() {
    let timer = Duration::from_secs(1);
    let (old, new) = (Target::new("old:").await, Target::new("new:").await);
    let (first, listen) = udp(&[old.address], 0);
    let proxy = proxy();
    serve(&proxy, &first).await;
    let early = client(listen).await;
    assert_eq!(round_trip(&early, "1").await, "old:1");
    let pools = [("default".to_owned(), pool(&[new.address]))].into();
    serve(&proxy, &App { generation: 2, pools, ..first.clone() }).await;
    assert_eq!(round_trip(&early, "2").await, "old:2");
    assert_eq!(round_trip(&client(listen).await, "3").await, "new:3");
    proxy.remove("web", 1, Some(timer)).unwrap();
    assert_eq!(round_trip(&early, "4").await, "old:4");
    eventually("the old session is aborted", || proxy.connections() == 1).await;
    assert_eq!(round_trip(&early, "5").await, "new:5");
}

#[tokio::test]
async fn a_closing_port_serves_existing_sessions_and_accepts_no_new_ones() {
    let target = Target::new("a:").await;
    let (app, listen) = udp(&[target.address], 0);
    let proxy = proxy();
    serve(&proxy, &app).await;
    let existing = client(listen).await;
    assert_eq!(round_trip(&existing, "1").await, "a:1");
    proxy.drain("web", 1).unwrap();
    let is_past_horizon = || {
        let state = proxy.status()[0].ports.first().map(|port| port.state);
        state == Some(PortState::Closing { left: Duration::ZERO })
    };
    eventually("the port accepts no new sessions", is_past_horizon).await;
    // The workers are notified slightly later.
    let late = client(listen).await;
    let is_refused =
        async { while timeout(Duration::from_millis(100), round_trip(&late, "2")).await.is_ok() {} };
    // A session that started in that interval counts as an existing session.
    let _timed_out = timeout(Duration::from_secs(1), is_refused).await;
    let rejected = client(listen).await;
    rejected.send(b"3").await.unwrap();
    assert_eq!(round_trip(&existing, "4").await, "a:4");
    assert!(timeout(Duration::from_millis(200), rejected.recv(&mut [0; 9])).await.is_err());
    proxy.remove("web", 1, Some(Duration::from_millis(100))).unwrap();
    eventually("the port is closed", || proxy.status().is_empty()).await;
    eventually("the session has ended", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn an_app_that_is_added_again_does_not_wait_for_its_old_sessions() {
    let target = Target::new("a:").await;
    let (app, listen) = udp(&[target.address], 0);
    let proxy = proxy();
    serve(&proxy, &app).await;
    let existing = client(listen).await;
    assert_eq!(round_trip(&existing, "1").await, "a:1");
    proxy.remove("web", 1, None).unwrap();
    let is_past_horizon = || {
        let status = proxy.status();
        let port = status.first().and_then(|status| status.ports.first());
        port.is_none_or(|port| port.state == PortState::Closing { left: Duration::ZERO })
    };
    eventually("the port waits for its session", is_past_horizon).await;
    timeout(TIMEOUT, serve(&proxy, &App { generation: 2, ..app })).await.unwrap();
    assert_eq!(round_trip(&existing, "2").await, "a:2");
}

#[tokio::test]
async fn tcp_and_udp_ports_with_the_same_number_may_belong_to_different_apps() {
    let (target, origin) = (Target::new("udp:").await, Origin::greeter("tcp").await);
    let (app, listen) = udp(&[target.address], 0);
    let proxy = proxy();
    serve(&proxy, &app).await;
    let mut other = App::tcp("other", listen, [origin.address.to_string()]);
    other.pools.insert("default".to_owned(), pool(&[origin.address]));
    serve(&proxy, &other).await;
    assert_eq!(round_trip(&client(listen).await, "1").await, "udp:1");
    assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"tcp");
    let same = App { app: "third".into(), ..app };
    let taken = proxy.prepare(same).await.unwrap_err();
    assert!(
        matches!(&taken, PrepareError::Taken(reason) if reason.contains("belongs to app `web`")),
        "{taken}"
    );
}

#[tokio::test]
async fn the_limits_and_the_access_list_of_an_app_apply_to_udp_sessions() {
    let target = Target::new("a:").await;
    let (mut app, listen) = udp(&[target.address], 0);
    app.limits.max_connections_per_ip = 1;
    let proxy = proxy();
    serve(&proxy, &app).await;
    assert_eq!(round_trip(&client(listen).await, "1").await, "a:1");
    client(listen).await.send(b"2").await.unwrap();
    eventually("the second session is refused", || proxy.status()[0].tally.requests == 2).await;
    let access = AccessSettings {
        spec: Access { deny: vec!["127.0.0.0/8".parse().unwrap()], ..Access::default() },
        ..AccessSettings::default()
    };
    serve(&proxy, &App { generation: 2, access, ..app }).await;
    client(listen).await.send(b"3").await.unwrap();
    eventually("the client is refused", || proxy.status()[1].tally.requests == 1).await;
    eventually("its older session has ended", || proxy.connections() == 0).await;
    assert_eq!(target.received.load(SeqCst), 1);
}

#[tokio::test]
async fn a_missing_response_is_logged_as_a_target_timeout() {
    let silent = UdpSocket::bind(ANY).await.unwrap();
    let (mut app, listen) = udp(&[silent.local_addr().unwrap()], 1);
    app.timeouts.udp_idle = Duration::from_millis(300);
    let directory = tempfile::TempDir::new().unwrap();
    let path = directory.path().join("udp.log");
    let (format, to) = (LogFormat::Logfmt, LogTo::File(path.clone()));
    app.log =
        Some(Arc::new(LogSettings { spec: Log { format, ..Log::default() }, to, ..LogSettings::default() }));
    let proxy = proxy();
    serve(&proxy, &app).await;
    client(listen).await.send(b"anybody?").await.unwrap();
    let line = || std::fs::read_to_string(&path).unwrap_or_default();
    eventually("an access log line is written", || line().ends_with('\n')).await;
    let expected = " client=127.0.0.1 protocol=UDP received=8 sent=0 duration_ms=";
    assert!(line().contains(expected) && line().ends_with(" end=target_timeout\n"), "{}", line());
    assert_eq!(proxy.status()[0].tally.unreached, 1);
}

#[tokio::test]
async fn settings_that_udp_does_not_support_are_rejected() {
    let proxy = proxy();
    let compile_error = |change: fn(&mut App)| {
        let (mut app, _) = udp(&[free_addr()], 0);
        change(&mut app);
        proxy.compile_app(app).err().expect("the config is rejected").to_string()
    };
    let hosts = compile_error(|app| app.ports[0].listen.hosts = vec!["a.test".to_owned()]);
    assert!(hosts.ends_with("is UDP, which does not support TLS, hosts or redirects"), "{hosts}");
    let file =
        compile_error(|app| app.pools.get_mut("default").unwrap().targets[0].address = "unix:/a".to_owned());
    assert_eq!(file, "pool `default`: unix:/a is a Unix socket, which is not supported for UDP");
}

#[tokio::test]
async fn the_common_log_format_names_the_protocol_of_a_session() {
    let target = Target::new("a").await;
    let directory = tempfile::TempDir::new().unwrap();
    let path = directory.path().join("access.log");
    let (mut app, listen) = udp(&[target.address], 1);
    let log = LogSettings {
        spec: Log { format: LogFormat::Common, ..Log::default() },
        to: LogTo::File(path.clone()),
        ..LogSettings::default()
    };
    app.log = Some(Arc::new(log));
    let proxy = proxy();
    serve(&proxy, &app).await;
    round_trip(&client(listen).await, "x").await;
    let read = || std::fs::read_to_string(&path).unwrap_or_default();
    eventually("the session is logged", || read().ends_with('\n')).await;
    assert!(read().contains(&format!("\"UDP :{}\"", listen.port())), "{}", read());
}

#[tokio::test]
async fn a_session_leaves_a_removed_target_only_if_that_is_silent() {
    let (silent, responding) = (Target::with_responses("", 0).await, Target::new("old").await);
    let (new, proxy) = (Target::with_responses("", 0).await, proxy());
    let (mut app, listen) = udp(&[silent.address], 0);
    let (sender, caller) = (client(listen).await, client(listen).await);
    serve(&proxy, &app).await;
    sender.send(b"a").await.unwrap();
    eventually("the sender has a session", || silent.clients() == 1).await;
    for target in [&responding, &new] {
        app.generation += 1;
        app.pools.insert("default".to_owned(), pool(&[target.address]));
        serve(&proxy, &app).await;
        assert_eq!(round_trip(&caller, "a").await, "olda");
    }
    eventually("the sender has moved", || sender.try_send(b"a").is_ok() && new.clients() == 1).await;
    assert_eq!(round_trip(&caller, "a").await, "olda");
}

#[tokio::test]
async fn a_steady_sender_leaves_a_target_that_is_down() {
    let (mut targets, mut checked, proxy) = (Vec::new(), Vec::new(), proxy());
    while targets.len() < 2 {
        let target = Target::with_responses("", 0).await;
        // The TCP port with that number may be in use.
        if let Ok(listener) = tokio::net::TcpListener::bind(target.address).await {
            checked.push(listener);
            targets.push(target);
        }
    }
    let (mut app, listen) = udp(&[targets[0].address, targets[1].address], 0);
    let interval = Duration::from_millis(100);
    app.pools.get_mut("default").unwrap().check =
        Check { kind: CheckKind::Tcp, interval, ..Check::default() };
    serve(&proxy, &app).await;
    let sender = client(listen).await;
    let has_sent_to = |index: usize| sender.try_send(b"a").is_ok() && targets[index].clients() > 0;
    eventually("the sender has a session", || has_sent_to(0) || has_sent_to(1)).await;
    let first = usize::from(targets[1].clients() > 0);
    checked.remove(first);
    eventually("the sender has moved", || has_sent_to(1 - first)).await;
}

#[tokio::test]
async fn a_steady_sender_leaves_a_backup() {
    let (primary, backup, proxy) =
        (Target::with_responses("", 0).await, Target::with_responses("", 0).await, proxy());
    let (mut app, listen) = udp(&[primary.address, backup.address], 0);
    app.pools.get_mut("default").unwrap().targets[1].backup = true;
    serve(&proxy, &app).await;
    let sender = client(listen).await;
    for (weight, target) in [(0, &backup), (1, &primary)] {
        proxy.set_weights("web", &[(primary.address.to_string(), weight)].into());
        let before = target.clients();
        eventually("the sender has moved", || sender.try_send(b"a").is_ok() && target.clients() > before)
            .await;
    }
}

#[tokio::test]
async fn per_datagram_spreads_a_steady_sender_that_already_has_a_session() {
    let (a, b) = (Target::with_responses("a:", 0).await, Target::with_responses("b:", 0).await);
    let ((mut app, listen), proxy) = (udp(&[a.address, b.address], 0), proxy());
    app.pools.get_mut("default").unwrap().balance.policy = Policy::RoundRobin;
    serve(&proxy, &app).await;
    let (sender, counts) = (client(listen).await, || [&a, &b].map(|target| target.received.load(SeqCst)));
    let deliver = async |count: usize| {
        let before = counts();
        for _ in 0..count {
            sender.send(b"line").await.unwrap();
        }
        let added = || [0, 1].map(|index| counts()[index] - before[index]);
        eventually("all arrive", || added().iter().sum::<usize>() == count).await;
        added()
    };
    assert!(deliver(10).await.contains(&0));
    app.generation += 1;
    serve_with_spec(&proxy, &app, "balance = { policy = 'round_robin', per_datagram = true }").await;
    timeout(TIMEOUT, async { while deliver(2).await.contains(&0) {} }).await.unwrap();
    assert_eq!(deliver(20).await, [10, 10]);
    app.generation += 1;
    serve_with_spec(&proxy, &app, "balance = { policy = 'round_robin', per_datagram = true }").await;
    assert_eq!(deliver(20).await, [10, 10]);
    assert_eq!(proxy.connections(), 2, "one session with each target, also after a rollout");
    proxy.remove("web", app.generation, Some(HOUR)).unwrap();
    // Longer than the port accepts new sessions.
    let removed = tokio::time::Instant::now();
    while removed.elapsed() < Duration::from_secs(1) {
        deliver(2).await;
    }
}

#[tokio::test]
async fn one_way_traffic_closes_a_circuit_breaker() {
    let (address, other, proxy) = (free_addr(), Target::with_responses("a:", 0).await, proxy());
    let (app, listen) = udp(&[address, other.address], 0);
    let settings = "balance = { policy = 'round_robin', per_datagram = true }
        outlier.consecutive_failures = 0
        breaker = { min_requests = 1, open_for = '200ms' }";
    serve_with_spec(&proxy, &app, settings).await;
    let sender = client(listen).await;
    let send_batch = async || {
        for _ in 0..20 {
            sender.send(b"line").await.unwrap();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    send_batch().await;
    let restarted = UdpSocket::bind(address).await.unwrap();
    let recovery = async {
        while std::iter::from_fn(|| restarted.try_recv(&mut [0]).ok()).count() < 8 {
            send_batch().await;
        }
    };
    timeout(TIMEOUT * 2, recovery).await.expect("the target gets its share again");
}

#[tokio::test]
async fn a_lost_response_does_not_shorten_the_timeout_of_a_later_request() {
    let (target, proxy) = (UdpSocket::bind(ANY).await.unwrap(), proxy());
    let (mut app, listen) = udp(&[target.local_addr().unwrap()], 1);
    app.timeouts.udp_idle = Duration::from_secs(6);
    serve(&proxy, &app).await;
    let client = client(listen).await;
    let mut session = listen;
    for request in ["lost", "slow"] {
        client.send(request.as_bytes()).await.unwrap();
        session = target.recv_from(&mut [0; 4]).await.unwrap().1;
        tokio::time::sleep(Duration::from_secs(4)).await;
    }
    target.send_to(b"in time", session).await.unwrap();
    assert_eq!(recv_response(&client).await, "in time");
}

#[tokio::test]
async fn the_requests_of_a_steady_client_time_out() {
    let (target, proxy) = (Target::with_responses("", 0).await, proxy());
    let (mut app, listen) = udp(&[target.address], 1);
    app.timeouts.udp_idle = Duration::from_millis(500);
    serve(&proxy, &app).await;
    let client = client(listen).await;
    eventually("a timeout is counted", || {
        client.try_send(b"query").is_ok() && proxy.status()[0].tally.unreached > 0
    })
    .await;
}

#[tokio::test]
async fn accepted_one_way_traffic_ends_a_series_of_failures() {
    let (address, other, proxy) = (free_addr(), Target::with_responses("", 0).await, proxy());
    let (mut app, listen) = udp(&[address, other.address], 0);
    let pool = app.pools.get_mut("default").unwrap();
    (pool.outlier.consecutive_failures, pool.targets[1].backup) = (2, true);
    serve(&proxy, &app).await;
    let mut senders = Vec::new();
    let mut send = async || {
        senders.push(client(listen).await);
        senders.last().unwrap().send(b"line").await.unwrap();
    };
    for restarts in 1..=3 {
        send().await;
        eventually("the backup has the datagram", || other.received.load(SeqCst) == restarts).await;
        let restarted = UdpSocket::bind(address).await.unwrap();
        send().await;
        assert_eq!(recv_response(&restarted).await, "line");
        // Silence counts after a second, at the session's next sweep.
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
}

#[tokio::test]
async fn the_rate_limit_counts_each_request_whatever_the_target_responds() {
    for responses in 0..=2 {
        let (target, proxy) = (UdpSocket::bind(ANY).await.unwrap(), proxy_with(|config| config.workers = 1));
        let (mut app, listen) = udp(&[target.local_addr().unwrap()], 2);
        app.limits.rate =
            vec![Rate { key: RateKey::ClientIp, per_second: 1, per: HOUR, burst: 2, ..Rate::default() }];
        serve(&proxy, &app).await;
        let client = client(listen).await;
        for _ in 0..2 {
            client.send(b"query").await.unwrap();
            let (_, from) = timeout(TIMEOUT, target.recv_from(&mut [0; 9])).await.unwrap().unwrap();
            for _ in 0..responses {
                target.send_to(b"response", from).await.unwrap();
                recv_response(&client).await;
            }
        }
        client.send(b"excess").await.unwrap();
        let other = UdpSocket::bind("127.0.0.2:0").await.unwrap();
        for _ in 0..2 {
            other.send_to(b"other", listen).await.unwrap();
            assert_eq!(recv_response(&target).await, "other", "{responses} responses");
        }
    }
}

#[tokio::test]
async fn later_responses_do_not_keep_the_session_of_a_lost_one() {
    let (target, proxy) = (Target::new("").await, proxy());
    let (mut app, listen) = udp(&[target.address], 2);
    app.timeouts.udp_idle = Duration::from_millis(500);
    serve(&proxy, &app).await;
    let client = client(listen).await;
    eventually("another session begins", || client.try_send(b"query").is_ok() && target.clients() > 1).await;
}

#[tokio::test]
async fn each_pending_request_of_a_socket_counts_for_the_target_limit() {
    let (target, proxy) = (UdpSocket::bind(ANY).await.unwrap(), proxy());
    let (mut app, listen) = udp(&[target.local_addr().unwrap()], 1);
    app.limits.target_hard = 2;
    serve(&proxy, &app).await;
    let client = client(listen).await;
    for request in [b"1", b"2", b"3"] {
        client.send(request).await.unwrap();
    }
    let (_, session) = timeout(TIMEOUT, target.recv_from(&mut [0])).await.unwrap().unwrap();
    assert_eq!(recv_response(&target).await, "2");
    assert!(timeout(Duration::from_millis(200), target.recv(&mut [0])).await.is_err());
    target.send_to(b"1", session).await.unwrap();
    assert_eq!(recv_response(&client).await, "1");
    client.send(b"4").await.unwrap();
    recv_response(&target).await;
}

#[tokio::test]
async fn a_rollout_sees_a_missing_response_before_the_session_ends() {
    let (target, proxy) = (UdpSocket::bind(ANY).await.unwrap(), proxy());
    let (app, listen) = udp(&[target.local_addr().unwrap()], 1);
    serve(&proxy, &app).await;
    let client = client(listen).await;
    client.send(b"query").await.unwrap();
    let (_, from) = target.recv_from(&mut [0; 16]).await.unwrap();
    tokio::time::sleep(flotilla_proxy::GenerationStats::UNANSWERED_AFTER).await;
    eventually("the query is unanswered", || proxy.unanswered_requests("web", 1) == 1).await;
    target.send_to(b"late", from).await.unwrap();
    eventually("the query is answered", || proxy.unanswered_requests("web", 1) == 0).await;
}
