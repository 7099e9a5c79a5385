//! Tests `balance = "failover"`.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{NodeSettings, Proxy, TargetOverrides, failover::Server};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
};

use crate::support::*;

/// Greets with its name. Each bit of `fails` makes it fail the checks of one node.
struct Database {
    origin: Origin,
    fails: Arc<AtomicU8>,
}

impl Database {
    async fn new(name: u8) -> Self {
        let fails = Arc::<AtomicU8>::default();
        let shared = Arc::clone(&fails);
        let origin = Origin::new(move |mut stream| {
            let fails = Arc::clone(&shared);
            Box::pin(async move {
                let _gone = stream.write_u8(name).await;
                while let Ok(node) = stream.read_u8().await
                    && fails.load(SeqCst) & node == 0
                {
                    let _gone = stream.write_u8(b'+').await;
                }
            })
        });
        Self { origin: origin.await, fails }
    }
}

struct Node {
    proxy: Proxy,
    listen: SocketAddr,
    bit: u8,
}

impl Node {
    fn new(bit: u8) -> Self {
        Self { proxy: proxy(), listen: free_addr(), bit }
    }

    async fn serve(&self, generation: u64, databases: &[Database], settings: &str) {
        serve_resolved(&self.proxy, &self.spec(databases, settings), generation, &NodeSettings::default())
            .await;
    }

    fn spec(&self, databases: &[Database], settings: &str) -> String {
        let targets = Vec::from_iter(databases.iter().map(|database| database.origin.address));
        let settings = format!(
            "balance.policy = 'failover'\n{settings}
            [app.check]\nsteps = [{{ send_hex = '{:02x}', expect = '+' }}]
            interval = '20ms'\ntimeout = '10s'\nrise = 1\nfall = 1",
            self.bit
        );
        tcp_spec(self.listen, &targets, &settings)
    }

    /// Returns the overrides with which a fleet has chosen `database`.
    fn choice(database: &Database) -> TargetOverrides {
        let address = database.origin.address.to_string();
        let chosen = [("default".to_owned(), Server { target: address.clone(), address })].into();
        TargetOverrides { chosen, ..TargetOverrides::default() }
    }

    /// Sets the overrides, and waits until the serving version uses `expected`.
    async fn follow(&self, overrides: &TargetOverrides, expected: Option<&Database>) {
        self.proxy.set_target_overrides("web", overrides);
        let expected = expected.map(|database| database.origin.address.to_string());
        eventually("the node has followed", || {
            let serving = self.proxy.status().into_iter().find(|generation| generation.percent > 0);
            serving.unwrap().failover.remove(0).active.map(|server| server.address) == expected
        })
        .await;
    }

    /// Waits until the node has this view of the databases, and returns one of ten sessions that all reach `name`.
    async fn expect<const N: usize>(&self, health: [bool; N], name: u8) -> TcpStream {
        eventually("the checks have their results", || {
            let targets = self.proxy.status().into_iter().flat_map(|generation| generation.targets);
            let states = Vec::from_iter(targets.map(|target| target.endpoints[0].available));
            states.chunks(N).all(|states| states == health.map(Some))
        })
        .await;
        let mut sessions = Vec::new();
        for _ in 0..10 {
            let mut session = connect(self.listen).await;
            assert_eq!(receive(&mut session, 1).await, [name], "{health:?}");
            sessions.push(session);
        }
        sessions.remove(0)
    }
}

async fn databases() -> [Database; 3] {
    [Database::new(b'a').await, Database::new(b'b').await, Database::new(b'c').await]
}

async fn assert_closed(mut session: TcpStream) {
    assert_eq!(read_to_end(&mut session).await.unwrap_or_default(), b"");
}

#[tokio::test]
async fn sessions_are_on_one_target_through_failover_and_failback() {
    let (all, node) = (databases().await, Node::new(1));
    node.serve(1, &all, "").await;
    let on_a = node.expect([true, true, true], b'a').await;
    all[0].fails.store(1, SeqCst);
    let mut on_b = node.expect([false, true, true], b'b').await;
    assert_closed(on_a).await;

    all[2].fails.store(1, SeqCst);
    node.expect([false, true, false], b'b').await;
    send(&mut on_b, [0]).await;
    assert_eq!(receive(&mut on_b, 1).await, b"+", "another target's failure closes nothing");

    all[0].fails.store(0, SeqCst);
    node.expect([true, true, false], b'a').await;
    assert_closed(on_b).await;
}

/// Serves a failover pool of two targets on a port with this protocol. Returns the overrides that drain the first.
async fn serve_pair(node: &Node, protocol: &str, [first, second]: [SocketAddr; 2]) -> TargetOverrides {
    let (address, port) = (node.listen.ip(), node.listen.port());
    let spec = format!(
        "[[app]]\nname = 'web'\nlisten = [{{ address = '{address}', port = {port}, protocol = '{protocol}' }}]
        targets = ['{first}', '{second}']\nbalance = 'failover'\ncheck = '{}'",
        if protocol == "udp" { "udp" } else { "tcp" }
    );
    serve_resolved(&node.proxy, &spec, 1, &NodeSettings::default()).await;
    wait_until_active(node, first).await;
    TargetOverrides { drained: [first.to_string()].into(), ..TargetOverrides::default() }
}

async fn wait_until_active(node: &Node, target: SocketAddr) {
    eventually("the target is active", || {
        let active = node.proxy.status().remove(0).failover.remove(0).active;
        active.is_some_and(|server| server.address == target.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_websocket_leaves_its_target_with_the_traffic() {
    const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let origin = || {
        Origin::new(|mut stream| {
            Box::pin(async move {
                let mut buffer = [0; 1024];
                if stream.read(&mut buffer).await.is_ok_and(|count| count > 0) {
                    let _gone = stream.write_all(format!("HTTP/1.1 101 OK\r\n{UPGRADE}").as_bytes()).await;
                    while stream.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
                }
            })
        })
    };
    let (node, origins) = (Node::new(1), [origin().await, origin().await]);
    let drained = serve_pair(&node, "http", origins.each_ref().map(|origin| origin.address)).await;
    let mut tunnel = connect(node.listen).await;
    send(&mut tunnel, format!("GET / HTTP/1.1\r\nhost: a\r\n{UPGRADE}")).await;
    assert_eq!(receive(&mut tunnel, 12).await, b"HTTP/1.1 101");
    node.proxy.set_target_overrides("web", &drained);
    let rest = read_to_end(&mut tunnel).await.unwrap_or_default();
    assert!(rest.is_empty() || rest.ends_with(b"\r\n\r\n"));
}

#[tokio::test]
async fn a_udp_session_leaves_its_target_with_the_traffic() {
    let bind = async || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (node, client, targets) = (Node::new(1), bind().await, [bind().await, bind().await]);
    let addresses = targets.each_ref().map(|target| target.local_addr().unwrap());
    let drained = serve_pair(&node, "udp", addresses).await;
    let reaches = async |target: &UdpSocket| {
        let (mut buffer, mut ticks) = ([0; 16], tokio::time::interval(Duration::from_millis(20)));
        loop {
            tokio::select! {
                _ = ticks.tick() => drop(client.send_to(b"write", node.listen).await.unwrap()),
                count = target.recv(&mut buffer) => if buffer[..count.unwrap()] == *b"write" { return },
            }
        }
    };
    let limit = Duration::from_secs(20);
    tokio::time::timeout(limit, reaches(&targets[0])).await.unwrap();
    node.proxy.set_target_overrides("web", &drained);
    tokio::time::timeout(limit, reaches(&targets[1])).await.expect("the session has stayed");
}

#[tokio::test]
async fn without_failback_the_choice_outlasts_a_change_and_a_reload_until_a_drain() {
    let (all, node) = (databases().await, Node::new(1));
    node.serve(1, &all, "balance.failback = false").await;
    node.expect([true, true, true], b'a').await;
    all[0].fails.store(1, SeqCst);
    node.expect([false, true, true], b'b').await;
    all[0].fails.store(0, SeqCst);
    node.expect([true, true, true], b'b').await;

    let changed = "balance.failback = false\nresolve.min_ttl = '2s'";
    node.serve(2, &all, changed).await;
    node.expect([true, true, true], b'b').await;

    let successor = Node::new(1);
    let presumed = successor.proxy.presume_healthy(&node.proxy.healthy_endpoints());
    successor.serve(2, &all, changed).await;
    drop(presumed);
    let on_b = successor.expect([true, true, true], b'b').await;

    successor.proxy.set_weights("web", &[(all[1].origin.address.to_string(), 0)].into());
    assert_closed(on_b).await;
    successor.expect([true, true, true], b'a').await;
}

#[tokio::test]
async fn a_target_that_is_down_needs_all_its_passes_after_a_reload() {
    let (all, node, successor) = (databases().await, Node::new(1), Node::new(1));
    node.serve(1, &all, "").await;
    all[0].fails.store(1, SeqCst);
    node.expect([false, true, true], b'b').await;
    let presumed = successor.proxy.presume_healthy(&node.proxy.healthy_endpoints());
    all[0].fails.store(0, SeqCst);
    let spec = successor.spec(&all, "").replace("rise = 1", "rise = 100").replace("20ms", "1m");
    serve_resolved(&successor.proxy, &spec, 1, &NodeSettings::default()).await;
    eventually("the first target has passed a check", || {
        let first = successor.proxy.status().remove(0).targets.remove(0).endpoints.pop();
        first.is_some_and(|first| first.available.is_some() && first.last_error.is_none())
    })
    .await;
    drop(presumed);
    successor.expect([false, true, true], b'b').await;
}

#[tokio::test]
async fn a_target_that_was_passed_over_needs_all_its_passes_also_with_another_check() {
    let (all, node) = (databases().await, Node::new(1));
    all[0].fails.store(1, SeqCst);
    node.serve(1, &all[..2], "").await;
    node.expect([false, true], b'b').await;
    // The first target passes the check of another node.
    let serve = async |generation, interval| {
        let spec = node.spec(&all[..2], "").replace("'01'", "'02'").replace("rise = 1", "rise = 20");
        serve_resolved(&node.proxy, &spec.replace("20ms", interval), generation, &NodeSettings::default())
            .await;
        node.proxy.remove("web", generation - 1, None).unwrap();
    };
    serve(2, "1h").await;
    node.expect([true; 2], b'b').await;
    serve(3, "59m").await;
    let on_b = node.expect([true; 2], b'b').await;
    serve(4, "20ms").await;
    assert_closed(on_b).await;
    node.expect([true; 2], b'a').await;
}

#[tokio::test]
async fn a_target_that_a_change_puts_first_takes_the_traffic_with_one_pass() {
    let (mut all, node) = (databases().await, Node::new(1));
    let serve = async |generation, databases: &[Database]| {
        let spec = node.spec(databases, "").replace("rise = 1", "rise = 20").replace("20ms", "1h");
        serve_resolved(&node.proxy, &spec, generation, &NodeSettings::default()).await;
    };
    serve(1, &all[1..]).await;
    let on_b = node.expect([true], b'b').await;
    serve(2, &all).await;
    assert_closed(on_b).await;
    let on_a = node.expect([true], b'a').await;
    all.reverse();
    serve(3, &all).await;
    assert_closed(on_a).await;
    node.expect([true], b'c').await;
}

#[tokio::test]
async fn sessions_of_an_earlier_version_follow_the_choice_and_do_not_affect_it() {
    let (all, node) = (databases().await, Node::new(1));
    let version = |number: u64| format!("balance.failback = false\nresolve.min_ttl = '{number}s'");
    node.serve(1, &all, &version(1)).await;
    let on_a = node.expect([true; 3], b'a').await;
    node.serve(2, &all, &version(2)).await;
    node.proxy.remove("web", 1, None).unwrap();
    node.expect([true; 3], b'a').await;

    node.proxy.set_weights("web", &[(all[0].origin.address.to_string(), 0)].into());
    assert_closed(on_a).await;
    node.proxy.set_weights("web", &[].into());
    let on_b = node.expect([true; 3], b'b').await;
    node.serve(3, &all, &version(3)).await;
    node.expect([true; 3], b'b').await;

    node.serve(4, &all[2..], &version(4)).await;
    assert_closed(on_b).await;
    node.serve(5, &all, &version(5)).await;
    node.expect([true], b'c').await;
}

#[tokio::test]
async fn a_rollback_does_not_undo_a_failover() {
    let (all, node) = (databases().await, Node::new(1));
    node.serve(1, &all[..2], "balance.failback = false").await;
    node.expect([true; 2], b'a').await;
    node.serve(2, &all[..2], "balance.failback = false\nresolve.min_ttl = '2s'").await;
    all[0].fails.store(1, SeqCst);
    node.expect([false, true], b'b').await;
    all[0].fails.store(0, SeqCst);
    node.expect([true; 2], b'b').await;
    node.proxy.serve("web", 1).unwrap();
    node.expect([true; 2], b'b').await;
}

#[tokio::test]
async fn sessions_close_when_the_app_has_left_the_node() {
    let (all, node) = (databases().await, Node::new(1));
    node.serve(1, &all, "").await;
    let session = node.expect([true; 3], b'a').await;
    node.proxy.remove("web", 1, None).unwrap();
    assert_closed(session).await;
}

#[tokio::test]
async fn a_written_close_sessions_keeps_the_sessions_of_a_target_that_was_left() {
    let (all, node) = (databases().await, Node::new(1));
    let spec = node.spec(&all, "").replace("fall = 1", "fall = 1\nclose_sessions = false");
    serve_resolved(&node.proxy, &spec, 1, &NodeSettings::default()).await;
    let mut on_a = node.expect([true; 3], b'a').await;
    node.follow(&Node::choice(&all[1]), Some(&all[1])).await;
    node.expect([true; 3], b'b').await;
    send(&mut on_a, [0]).await;
    assert_eq!(receive(&mut on_a, 1).await, b"+");
}

#[tokio::test]
async fn a_node_leaves_a_chosen_target_that_fails_only_without_a_leader() {
    let (all, node) = (databases().await, Node::new(1));
    node.serve(1, &all, "").await;
    let on_a = node.expect([true; 3], b'a').await;
    let led = Node::choice(&all[1]);
    node.follow(&led, Some(&all[1])).await;
    assert_closed(on_a).await;

    all[1].fails.store(1, SeqCst);
    node.follow(&led, None).await;
    node.follow(&TargetOverrides { is_leaderless: true, ..led.clone() }, Some(&all[0])).await;
    let on_a = node.expect([true, false, true], b'a').await;
    node.follow(&led, None).await;
    assert_closed(on_a).await;
    all[1].fails.store(0, SeqCst);
    node.expect([true; 3], b'b').await;
}

#[tokio::test]
async fn a_node_moves_ahead_of_the_leader_after_a_drain_or_a_removal_but_not_while_it_is_behind() {
    let (all, node) = (databases().await, Node::new(1));
    node.serve(1, &all[..2], "").await;
    let led = Node::choice(&all[0]);
    let drained = [all[0].origin.address.to_string()].into();
    node.follow(&TargetOverrides { drained, ..led.clone() }, Some(&all[1])).await;
    node.follow(&led, Some(&all[0])).await;
    node.serve(2, &all[1..2], "").await;
    node.follow(&led, Some(&all[1])).await;
    node.follow(&Node::choice(&all[2]), None).await;
}

#[tokio::test]
async fn a_removed_port_leads_to_the_same_target_as_the_new_one() {
    let proxy = proxy_with(|config| config.close_horizon = Some(Duration::from_secs(3600)));
    let (all, node) = (databases().await, Node { proxy, listen: free_addr(), bit: 1 });
    node.serve(1, &all[..2], "").await;
    let on_a = node.expect([true], b'a').await;
    let spec =
        node.spec(&all[1..2], "").replace(&format!("tcp:{}", node.listen), &format!("tcp:{}", free_addr()));
    serve_resolved(&node.proxy, &spec, 2, &NodeSettings::default()).await;
    assert_closed(on_a).await;
    let on_b = node.expect([true], b'b').await;
    node.proxy.serve("web", 1).unwrap();
    assert_closed(on_b).await;
    node.expect([true], b'a').await;
}

#[tokio::test]
async fn a_drain_closes_the_sessions_even_if_no_other_target_is_up() {
    let (all, node) = (databases().await, Node::new(1));
    all[1].fails.store(1, SeqCst);
    node.serve(1, &all[..2], "").await;
    let on_a = node.expect([true, false], b'a').await;
    node.proxy.set_weights("web", &[(all[0].origin.address.to_string(), 0)].into());
    assert_closed(on_a).await;
}

#[tokio::test]
async fn a_change_to_failover_closes_the_sessions_on_the_other_targets() {
    let (all, node) = (databases().await, Node::new(1));
    let spec = tcp_spec(node.listen, &[all[1].origin.address], "check.close_sessions = true");
    serve_resolved(&node.proxy, &spec, 1, &NodeSettings::default()).await;
    let on_b = node.expect([true], b'b').await;
    node.serve(2, &all, "").await;
    assert_closed(on_b).await;
}

#[tokio::test]
async fn nodes_that_disagree_on_health_use_different_targets_until_they_agree() {
    for (settings, after_recovery) in [("", b'a'), ("balance.failback = false", b'b')] {
        let (all, [one, other]) = (databases().await, [1, 2].map(Node::new));
        for node in [&one, &other] {
            node.serve(1, &all, settings).await;
            node.expect([true, true, true], b'a').await;
        }
        all[0].fails.store(other.bit, SeqCst);
        other.expect([false, true, true], b'b').await;
        one.expect([true, true, true], b'a').await;
        all[0].fails.store(0, SeqCst);
        other.expect([true, true, true], after_recovery).await;
    }
}

#[tokio::test]
async fn failed_connects_send_no_client_to_another_target_while_the_check_passes() {
    let (standby, health, proxy, listen) = (Origin::echo().await, Origin::echo().await, proxy(), free_addr());
    // Only the port of the check is open on the first target.
    let refusing = free_addr_at(Ipv4Addr::LOCALHOST.into());
    let settings =
        format!("balance = 'failover'\ncheck.port = {}\ntimeouts.connect = '200ms'", health.address.port());
    let spec = tcp_spec(listen, &[refusing, standby.address], &settings);
    serve_resolved(&proxy, &spec, 1, &NodeSettings::default()).await;
    for _ in 0..8 {
        if let Ok(session) = TcpStream::connect(listen).await {
            assert_closed(session).await;
        }
    }
    assert_eq!(standby.accepted(), 0);
}
