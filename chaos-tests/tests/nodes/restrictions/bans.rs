//! Tests that client bans are replicated to all nodes and survive restarts.

use std::fmt::Write as _;

use flotilla_chaos_tests::{
    origin::{Echo, Http},
    process::{NodeSettings, SkewedClock},
    spec,
};

use super::*;
use crate::PROGRAM;

#[tokio::test]
#[ignore = "long scenario"]
async fn a_ban_applies_on_all_nodes_without_a_quorum_and_survives_restarts() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for (number, seconds) in [(1, 1_200), (2, 0), (3, -1_200)] {
        let clock = Some(SkewedClock::new(fleet.directory(), &format!("clock{number}"), seconds));
        fleet.add(NodeSettings { zone: format!("z{number}"), clock, ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    let (web, echo) = (Http::start("web"), Echo::start("echo"));
    let specs = spec::app("web", WEB, &[web.address()], "") + &spec::app("db", "9000", &[echo.address()], "");
    fleet.apply(&specs).await.assert_exit(0);
    let mut session = open_session(CLIENT, fleet.node(2).port(9000)).await;

    // The ban is shorter than the difference between the clocks, and is removed on the node whose clock is behind.
    let added = json(&fleet, 0, &format!("ban add {CLIENT} --for 10m --app web --reason test")).await;
    assert_eq!(added["unconfirmed"], serde_json::json!([]));
    assert_all(&fleet, CLIENT, "reset").await;
    assert_all(&fleet, OTHER_CLIENT, "200 OK").await;
    open_session(CLIENT, fleet.node(1).port(9000)).await;
    let listed = json(&fleet, 2, &format!("ban list {CLIENT}")).await["items"][0].clone();
    assert!((300_000..=600_000).contains(&listed["remainingMs"].as_u64().unwrap()), "{listed}");
    assert_eq!((&listed["app"], &listed["reason"]), (&"web".into(), &"test".into()));
    run(&fleet, 2, &format!("ban remove {CLIENT}")).await.assert_exit(6).assert_contains("/32 --app web");
    run(&fleet, 2, &format!("ban remove {CLIENT} --app web")).await.assert_exit(0);
    assert_all(&fleet, CLIENT, "200 OK").await;

    run(&fleet, 1, &format!("ban add {CLIENT}")).await.assert_exit(0);
    assert_reset(&mut session).await;
    assert_all(&fleet, CLIENT, "reset").await;
    wait_for_metric(&fleet, 2, "flotilla_bans{source=\"manual\"} 1").await;
    wait_for_metric(&fleet, 2, "flotilla_connections_rejected_total{app=\"web\",reason=\"banned\"} 2").await;

    // One node alone, which has no quorum, replaces the ban.
    fleet.node_mut(1).kill();
    fleet.node_mut(2).kill();
    run(&fleet, 0, &format!("ban remove {CLIENT}"))
        .await
        .assert_exit(0)
        .assert_contains("not confirmed by n2, n3");
    run(&fleet, 0, &format!("ban add {OTHER_CLIENT}")).await.assert_exit(0);
    assert_all(&fleet, OTHER_CLIENT, "reset").await;
    fleet.node_mut(0).kill();

    // Each node starts with what it has saved. The one that was absent does not bring the removed ban back.
    fleet.node_mut(1).start().await;
    wait_for_all(&fleet, OTHER_CLIENT, "200 OK").await;
    assert_all(&fleet, CLIENT, "reset").await;
    fleet.node_mut(0).start().await;
    wait_for_all(&fleet, CLIENT, "200 OK").await;
    wait_for_all(&fleet, OTHER_CLIENT, "reset").await;

    // The change is relayed to a node that has never been in contact with its writer, and whose file is damaged.
    fleet.node_mut(0).kill();
    std::fs::write(fleet.node(2).data_dir().join("restrictions"), "damaged").unwrap();
    fleet.node_mut(2).start().await;
    wait_for_all(&fleet, CLIENT, "200 OK").await;
    wait_for_all(&fleet, OTHER_CLIENT, "reset").await;
    eventually("the audit log has the first ban", SOON, async || {
        let audit = run(&fleet, 1, "audit").await.stdout;
        let line = audit.lines().find(|line| line.contains("ban 127.0.0.201/32 from web for 10m"));
        line.filter(|line| !line.contains("refused") && !line.contains("denied"))
            .map(drop)
            .ok_or(audit.clone())
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_hundred_thousand_bans_from_a_file_reach_a_node_that_joins_later() {
    let mut fleet = TestFleet::start(PROGRAM, 2).await;
    let web = Http::start("web");
    fleet.apply(&spec::app("web", WEB, &[web.address()], "")).await.assert_exit(0);
    let mut list = format!("# A blocklist.\n{CLIENT} ; a scanner\n");
    (1..100_000).for_each(|host| writeln!(list, "{}", Ipv4Addr::from_bits(10 << 24 | host << 1)).unwrap());
    let file = fleet.file("blocklist.txt", &list);
    run(&fleet, 1, &format!("ban add -f {file} --for 1d --timeout 110s"))
        .await
        .assert_exit(0)
        .assert_contains("100000 networks");

    let joined = fleet.add(NodeSettings::default()).await;
    fleet.join(joined, 0).await;
    // An unoptimised build needs several seconds of CPU time on each node.
    for node in 0..3 {
        eventually("the node has the last ban", 5 * SOON, async || {
            let found = run(&fleet, node, &format!("ban list {CLIENT}")).await;
            if found.stdout.contains("127.0.0.201/32") { Ok(()) } else { Err(found) }
        })
        .await;
    }
    wait_for_all(&fleet, OTHER_CLIENT, "200 OK").await;
    assert_all(&fleet, CLIENT, "reset").await;
    run(&fleet, joined, "ban list --limit 3").await.assert_exit(0).assert_contains("showing 3 of 100000");
    run(&fleet, joined, &format!("ban remove {CLIENT}")).await.assert_exit(0);
    wait_for_all(&fleet, CLIENT, "200 OK").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_and_trusted_proxies_are_not_banned_by_accident_and_bad_input_changes_nothing() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = Http::start("web");
    let listen = format!(r#"{{ port = 8080, protocol = "http", trusted_proxies = ["{OTHER_CLIENT}/32"] }}"#);
    fleet.apply(&spec::app("web", &listen, &[web.address()], "")).await.assert_exit(0);
    let (node, file) = (fleet.node(0).port(0).ip(), fleet.file("list", "192.0.2.1\n192.0.2.300\n"));
    for (command, exit, message) in [
        (format!("ban add 192.0.2.1 {node}"), 1, "would affect node n1"),
        ("ban add 127.0.0.200/30".to_owned(), 1, "would affect a trusted proxy of app web"),
        ("ban add 0.0.0.0/0 --app web".to_owned(), 1, "E0331"),
        (format!("ban add -f {file}"), 2, "list:2: `192.0.2.300` is not"),
        ("ban add".to_owned(), 2, "no address or network"),
        ("ban add 192.0.2.1 --for 0s".to_owned(), 2, "365 days"),
        ("ban add 192.0.2.1 --for 2years".to_owned(), 2, "365 days"),
        ("ban add 192.0.2.1 --app wbe".to_owned(), 6, "wbe"),
        ("ban list example.com".to_owned(), 2, "not an IP address"),
        ("app pause web --max 2h".to_owned(), 2, "at most 1h"),
        ("app pause web --max 5s --wait 5s".to_owned(), 2, "longer than --wait"),
        ("app pause wbe".to_owned(), 6, "did you mean `web`"),
        ("app maintenance web on --allow office".to_owned(), 2, "not an IP address"),
    ] {
        run(&fleet, 0, &command).await.assert_exit(exit).assert_contains(message);
    }
    assert_eq!(json(&fleet, 0, "ban list").await["total"], 0);
    assert_all(&fleet, CLIENT, "200 OK").await;

    run(&fleet, 0, "ban add 127.0.0.200/30 --force").await.assert_exit(0);
    assert_all(&fleet, CLIENT, "reset").await;
    assert_all(&fleet, OTHER_CLIENT, "200 OK").await;
    run(&fleet, 0, "ban add 192.0.2.1 --app web").await.assert_exit(0);
    assert_eq!(json(&fleet, 0, "ban remove --all").await["count"], 2);
    assert_all(&fleet, CLIENT, "200 OK").await;

    // Anyone may send the PROXY header, which makes nobody a trusted proxy.
    let listen = r#"{ port = 8081, protocol = "http", proxy_protocol = "accept", trusted_proxies = ["0.0.0.0/0"], client_ip_header = "proxy_protocol" }"#;
    fleet.apply(&spec::app("open", listen, &[web.address()], "")).await.assert_exit(0);
    run(&fleet, 0, "ban add 192.0.2.9 --app open").await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_ban_of_a_rate_limit_reaches_all_nodes_and_can_be_removed() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let web = Http::start("web");
    let limits = r#"limits = { rate = { key = "client_ip", per_second = 1, per = "1h", ban_for = "10m" } }"#;
    fleet.apply(&spec::app("web", WEB, &[web.address()], limits)).await.assert_exit(0);
    let first = fleet.node(0).port(8080);
    eventually("the limit is exceeded", SOON, async || {
        let response = request_from(CLIENT, first, "/").await;
        if response.contains("200 OK") { Err(response) } else { Ok(()) }
    })
    .await;
    let ban = eventually("the other node lists the ban", SOON, async || {
        let list = json(&fleet, 1, "ban list").await;
        if list["total"] == 1 { Ok(list["items"][0].clone()) } else { Err(list) }
    })
    .await;
    assert_eq!((&ban["automatic"], &ban["by"]), (&true.into(), &"node n1".into()), "{ban}");
    assert_all(&fleet, CLIENT, "reset").await;
    run(&fleet, 1, &format!("ban remove {CLIENT} --app web")).await.assert_exit(0);
    for _ in 0..3 {
        assert!(request_from(CLIENT, first, "/").await.contains("429"), "only the limit remains");
    }
    upgrade(&fleet, 0).await;
    // The old process accepts connections for a moment longer, and only the new one starts with a full bucket.
    eventually("the new process responds", SOON, async || {
        let response = request_from(CLIENT, first, "/").await;
        assert!(response.contains("200 OK") || response.contains("429"), "the client is banned: {response}");
        if response.contains("200 OK") { Ok(()) } else { Err(response) }
    })
    .await;
    for _ in 0..3 {
        assert!(request_from(CLIENT, first, "/").await.contains("429"), "the new process bans nobody");
    }
    assert_eq!(json(&fleet, 0, "ban list").await["total"], 0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_minority_allows_its_share_of_a_fleet_wide_limit_and_bans_nobody_for_that() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let web = Http::start("web");
    let limits = r#"limits.rate = { per_second = 12, per = "1h", scope = "fleet", ban_for = "10m" }"#;
    fleet.apply(&spec::app("web", WEB, &[web.address()], limits)).await.assert_exit(0);
    (1..3).for_each(|node| fleet.node_mut(node).kill());
    // Each attempt is a new client, which is rejected early once the node has found itself alone.
    let (node, mut clients) =
        (fleet.node(0).port(8080), (1..=250).map(|host| Ipv4Addr::new(127, 0, 1, host)));
    let client = eventually("the limit is lowered", SOON, async || {
        let client = clients.next().ok_or("too many attempts")?;
        for _ in 0..10 {
            if request_from(client, node, "/").await.contains("429") {
                return Ok(client);
            }
        }
        Err("ten requests were allowed")
    })
    .await;
    // A late decision allows a request, so not every one is rejected.
    for _ in 0..3 {
        eventually("the client is rejected again", SOON, async || {
            let response = request_from(client, node, "/").await;
            assert!(response.contains("429") || response.contains("200"), "the client is banned: {response}");
            response.contains("429").then_some(()).ok_or(response)
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_that_trusts_every_address_does_not_block_bans_from_all_apps() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = Http::start("web");
    let listen = r#"{ port = 8080, protocol = "http", trusted_proxies = ["0.0.0.0/0"] }"#;
    fleet.apply(&spec::app("web", listen, &[web.address()], "")).await.assert_exit(0);
    run(&fleet, 0, "ban add 203.0.113.9/24").await.assert_exit(0).assert_contains("banned 203.0.113.0/24");
    run(&fleet, 0, "ban add 203.0.113.9 --app web").await.assert_exit(1).assert_contains("E0331");
    let empty = fleet.file("list", "# No entries today.\n");
    run(&fleet, 0, &format!("ban add -f {empty}")).await.assert_exit(0);
    assert_eq!(json(&fleet, 0, "ban list").await["total"], 1);
}
