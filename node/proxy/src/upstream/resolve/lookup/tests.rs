use flotilla_net::dns::resolv_conf::{Hosts, ResolvConf, ResolverEnv};
use flotilla_spec::Resolve;

use super::{super::tests::NameServer, *};

const NAME: &str = "web.test";
/// A lookup that ends within this time has not waited for the timeout of [`system_config`].
const BEFORE_TIMEOUT: Duration = Duration::from_secs(20);

fn query(name: &str, family: Family) -> Query {
    Query::new(name, QueryKind::Host, &Resolve { family, ..Resolve::default() })
}

/// Returns a resolver configuration that queries these servers, with a timeout of 30 seconds each unless `options`
/// sets another.
fn system_config(servers: &[&NameServer], options: &str) -> SystemConfig {
    let text = format!("options timeout:30 {options}");
    let addresses = servers.iter().map(|server| server.address).collect();
    let mut servers = ResolvConf::parse(&text, &ResolverEnv::default());
    servers.addresses = addresses;
    SystemConfig { hosts: Hosts::parse("10.0.0.7 Listed"), servers }
}

/// Runs a DNS lookup and formats the result as text: the addresses, followed by `+` if the answer is partial, or else
/// the error message.
async fn lookup_text(system: &SystemConfig, query: &Query, family_cache: &mut FamilyCache) -> String {
    match look_up(system, &Semaphore::new(8), query, family_cache).await {
        Ok(DnsAnswer { addresses, is_partial, .. }) => {
            let ips: Vec<String> = addresses.iter().map(|found| found.ip.to_string()).collect();
            ips.join(" ") + if is_partial { " +" } else { "" }
        }
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn servers_are_queried_in_order_until_one_gives_a_definitive_answer() {
    const REFUSED: u8 = 5;
    type Setup = fn(&NameServer);
    let (resolves, unresponsive): (Setup, Setup) =
        (|server| server.set(NAME, "10.0.0.1 fd00::1"), |server| server.silence(NAME));
    let both = "10.0.0.1 fd00::1";
    let cases: [(&str, Setup, Setup, &str, [usize; 2]); 8] = [
        ("the first resolves", resolves, |server| server.set(NAME, "10.0.0.2"), both, [2, 0]),
        ("the first returns NXDOMAIN", |_| (), resolves, "no such name", [2, 0]),
        (
            "the first returns NODATA",
            |server| server.set(NAME, ""),
            resolves,
            "the name has no addresses",
            [2, 0],
        ),
        ("the first refuses", |server| server.answer_code(NAME, REFUSED), resolves, both, [2, 2]),
        ("the first fails", |server| server.fail(NAME), resolves, both, [2, 2]),
        ("the first does not respond", unresponsive, resolves, both, [2, 2]),
        ("the first offers no recursion", |server| server.set_lame(NAME), resolves, both, [2, 2]),
        (
            "one family fails, and is not queried at the second server",
            |server| server.set_failing_v6(NAME, "10.0.0.1"),
            resolves,
            "10.0.0.1 +",
            [2, 0],
        ),
    ];
    for (what, first, second, want, query_counts) in cases {
        let servers = [NameServer::start().await, NameServer::start().await];
        first(&servers[0]);
        second(&servers[1]);
        let options = if what == "the first does not respond" { "timeout:2" } else { "" };
        let system = system_config(&[&servers[0], &servers[1]], options);
        assert_eq!(
            lookup_text(&system, &query(NAME, Family::Any), &mut FamilyCache::default()).await,
            want,
            "{what}"
        );
        assert_eq!(servers.each_ref().map(NameServer::questions), query_counts, "{what}");
    }
}

#[tokio::test]
async fn an_unresponsive_server_is_retried_as_configured_and_a_closed_port_fails_fast() {
    let server = NameServer::start().await;
    server.silence(NAME);
    let system = system_config(&[&server], "timeout:1 attempts:2");
    let result = lookup_text(&system, &query(NAME, Family::V4), &mut FamilyCache::default()).await;
    assert_eq!((&*result, server.questions()), ("DNS server 127.0.0.1: no response", 2));
    let system = system_config(&[&server], "");
    drop(server);
    let start = Instant::now();
    let result = lookup_text(&system, &query(NAME, Family::Any), &mut FamilyCache::default()).await;
    assert!(result.starts_with("DNS server 127.0.0.1: Connection refused"), "{result}");
    assert!(start.elapsed() < BEFORE_TIMEOUT, "{:?}", start.elapsed());
}

#[tokio::test]
async fn an_unanswered_family_delays_the_other_only_briefly() {
    let server = NameServer::start().await;
    server.set(NAME, "10.0.0.1 fd00::1");
    let (system, question, mut family_cache) =
        (system_config(&[&server], ""), query(NAME, Family::Any), FamilyCache::default());
    assert_eq!(lookup_text(&system, &question, &mut family_cache).await, "10.0.0.1 fd00::1");
    server.set_silent_v6(NAME, "10.0.0.2");
    // The last answer for the missing family is used.
    assert_eq!(lookup_text(&system, &question, &mut family_cache).await, "10.0.0.2 fd00::1 +");
    let start = Instant::now();
    assert_eq!(lookup_text(&system, &question, &mut FamilyCache::default()).await, "10.0.0.2 +");
    assert!(start.elapsed() < BEFORE_TIMEOUT, "{:?}", start.elapsed());
    // NODATA is a valid answer too, and replaces the cached addresses.
    server.set(NAME, "10.0.0.2");
    assert_eq!(lookup_text(&system, &question, &mut family_cache).await, "10.0.0.2");
    server.set_silent_v6(NAME, "10.0.0.2");
    assert_eq!(lookup_text(&system, &question, &mut family_cache).await, "10.0.0.2 +");
}

#[tokio::test]
async fn only_the_configured_record_types_are_queried() {
    let server = NameServer::start().await;
    server.set(NAME, "10.0.0.1 fd00::1");
    for (family, options, want, query_counts) in [
        (Family::V4, "", "10.0.0.1", 1),
        (Family::V6, "", "fd00::1", 1),
        (Family::Any, "", "10.0.0.1 fd00::1", 2),
        (Family::Any, "no-aaaa", "10.0.0.1", 1),
        (Family::Any, "edns0", "10.0.0.1 fd00::1", 2),
        // These queries use TCP, which the server does not count.
        (Family::Any, "use-vc", "10.0.0.1 fd00::1", 0),
    ] {
        let (system, before) = (system_config(&[&server], options), server.questions());
        let got = lookup_text(&system, &query(NAME, family), &mut FamilyCache::default()).await;
        let queries_sent = server.questions() - before;
        assert_eq!((&*got, queries_sent), (want, query_counts), "{family:?} {options}");
    }
    let listed = lookup_text(
        &system_config(&[&server], ""),
        &query("LISTED", Family::Any),
        &mut FamilyCache::default(),
    )
    .await;
    assert_eq!((&*listed, server.questions()), ("10.0.0.7", 7));
}

#[tokio::test]
async fn an_answer_has_the_lowest_ttl_of_its_cname_chain() {
    let server = NameServer::start().await;
    server.set_alias(NAME, "host.test", 2, "10.0.0.1");
    // A server that returns only the CNAME is queried again for its target.
    server.set_alias("short.test", "host.test", 3, "");
    server.set("host.test", "10.0.0.3");
    server.set_alias("ring.test", "ring.test", 3, "");
    let system = system_config(&[&server], "");
    for (name, want) in
        [(NAME, Ok((2, "10.0.0.1"))), ("short.test", Ok((1, "10.0.0.3"))), ("ring.test", Err(()))]
    {
        let answer =
            look_up(&system, &Semaphore::new(8), &query(name, Family::V4), &mut FamilyCache::default()).await;
        let got = answer.map(|answer| (answer.ttl.as_secs(), answer.addresses[0].ip.to_string()));
        assert_eq!(got.map_err(drop), want.map(|(ttl, ip)| (ttl, ip.to_owned())), "{name}");
    }
}

#[tokio::test]
async fn a_truncated_response_is_fetched_in_full_over_tcp() {
    let server = NameServer::start().await;
    let many: Vec<String> = (1..=100).map(|n| format!("10.0.1.{n}")).collect();
    server.set_long(NAME, &many.join(" "));
    let got =
        lookup_text(&system_config(&[&server], ""), &query(NAME, Family::V4), &mut FamilyCache::default())
            .await;
    assert_eq!(got, many.join(" "));
}

#[tokio::test]
async fn a_short_name_is_tried_in_each_search_domain() {
    let server = NameServer::start().await;
    server.set("db.b.test", "10.0.0.2");
    server.fail("db.a.test");
    server.set("empty.a.test", "");
    server.set("dot.ted", "10.0.0.3");
    let mut servers = ResolvConf::parse("search a.test b.test", &ResolverEnv::default());
    servers.addresses = vec![server.address];
    let system = SystemConfig { servers, ..SystemConfig::default() };
    for (name, want) in [
        ("db", "10.0.0.2"),
        ("db.", "no such name"),
        ("dot.ted", "10.0.0.3"),
        ("none", "no such name"),
        ("empty", "the name has no addresses"),
    ] {
        assert_eq!(
            lookup_text(&system, &query(name, Family::V4), &mut FamilyCache::default()).await,
            want,
            "{name}"
        );
    }
}

#[tokio::test]
async fn edns_is_used_unless_the_server_rejects_it() {
    let (server, addresses) = (NameServer::start().await, "10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4");
    for set in [NameServer::set_limited, NameServer::set_without_edns] {
        set(&server, NAME, addresses);
        let system = system_config(&[&server], "");
        assert_eq!(
            lookup_text(&system, &query(NAME, Family::V4), &mut FamilyCache::default()).await,
            addresses
        );
    }
}

#[tokio::test]
async fn a_failure_does_not_move_a_name_to_the_next_search_domain() {
    let server = NameServer::start().await;
    let system = system_config(&[&server], "\nsearch broken.test staging.test prod.test");
    let (query, mut cache) = (query("db", Family::V4), FamilyCache::default());
    server.fail("db.broken.test");
    server.set("db.staging.test", "10.0.0.1");
    server.set("db.prod.test", "10.0.0.2");
    assert_eq!(lookup_text(&system, &query, &mut cache).await, "10.0.0.1");
    server.fail("db.staging.test");
    let result = lookup_text(&system, &query, &mut cache).await;
    assert!(result.starts_with("DNS server"), "{result}");
    server.set("db.staging.test", "");
    assert_eq!(lookup_text(&system, &query, &mut cache).await, "10.0.0.2");
    server.set("db.prod.test", "");
    assert_eq!(lookup_text(&system, &query, &mut cache).await, "the name has no addresses");
}

#[tokio::test]
async fn a_late_a_answer_is_awaited() {
    let (server, relay) =
        (NameServer::start().await, tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap());
    server.set(NAME, "10.0.0.1 fd00::1");
    let mut system = system_config(&[], "");
    system.servers.addresses = vec![relay.local_addr().unwrap()];
    let forward = async || {
        let (socket, mut packet) = (tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap(), [0; 512]);
        let (length, client) = relay.recv_from(&mut packet).await.unwrap();
        socket.send_to(&packet[..length], server.address).await.unwrap();
        let length = socket.recv(&mut packet).await.unwrap();
        if packet[..length].ends_with(&[10, 0, 0, 1]) {
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
        relay.send_to(&packet[..length], client).await.unwrap();
    };
    let (query, mut cache) = (query(NAME, Family::Any), FamilyCache::default());
    let (found, (), ()) = tokio::join!(lookup_text(&system, &query, &mut cache), forward(), forward());
    assert_eq!(found, "10.0.0.1 fd00::1");
}

#[tokio::test]
async fn a_silent_host_of_a_service_delays_the_others_only_briefly() {
    let server = NameServer::start().await;
    let (system, mut cache) = (system_config(&[&server], ""), FamilyCache::default());
    let query = Query { kind: QueryKind::Srv, ..query("_a._tcp.test", Family::V4) };
    (1..=3).for_each(|host| server.set(&format!("h{host}.test"), &format!("10.0.0.{host}")));
    server.set_service(&query.host, &["0 1 80 h1.test", "9 1 80 h3.test"]);
    assert_eq!(lookup_text(&system, &query, &mut cache).await, "10.0.0.1 10.0.0.3");
    server.set_service(&query.host, &["0 1 80 h2.test", "9 1 80 h3.test"]);
    server.silence("h3.test");
    let found = timeout(BEFORE_TIMEOUT, lookup_text(&system, &query, &mut cache)).await;
    assert_eq!(found.unwrap(), "10.0.0.2 10.0.0.3 +");
}
