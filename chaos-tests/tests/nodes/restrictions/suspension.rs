//! Tests pausing apps and putting them in maintenance mode across a fleet.

use std::{fs, path::Path};

use flotilla_chaos_tests::{
    load::Load,
    origin::{Echo, Http},
    process::NodeSettings,
    spec,
};
use futures_util::future::join_all;
use nix::sys::signal::Signal;

use super::*;
use crate::PROGRAM;

#[tokio::test]
#[ignore = "long scenario"]
async fn no_request_fails_while_the_only_target_of_a_paused_app_is_replaced() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (old, new) = (Http::start("old"), Http::start("new"));
    let app = |target: &Http| spec::app("web", WEB, &[target.address()], "");
    fleet.apply(&app(&old)).await.assert_exit(0);
    let loads = [Load::http(fleet.port(8080), "/slow?ms=20"), Load::http_keep_alive(fleet.port(8080), "/")]
        .map(|load| load.clients(6).per_second(60).timeout(2 * SOON).start());

    let before = old.requests();
    let slow = request_from(CLIENT, fleet.node(2).port(8080), "/slow?ms=1500");
    let pause = async {
        eventually("requests arrive", SOON, async || {
            (old.requests() > before + 20).then_some(()).ok_or("few")
        })
        .await;
        run(&fleet, 1, "app pause web --max 2m").await.assert_exit(0).assert_contains("nothing is in flight");
        drop(old);
    };
    assert!(tokio::join!(slow, pause).0.contains("200 OK"));
    run(&fleet, 0, "app list").await.assert_contains("traffic paused");
    run(&fleet, 2, "app describe web").await.assert_contains("flotilla app resume web");
    fleet.apply(&app(&new)).await.assert_exit(0);
    assert_eq!(new.requests(), 0);
    run(&fleet, 2, "app resume web").await.assert_exit(0).assert_contains("has resumed");

    eventually("requests arrive again", SOON, async || (new.requests() > 30).then_some(()).ok_or("few"))
        .await;
    for load in loads {
        load.stop().await.assert_clean();
    }
    assert_eq!(json(&fleet, 0, "app list").await["items"][0]["pause"], Value::Null);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_resume_waits_until_the_restarted_target_has_passed_its_health_checks() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let address = SocketAddr::from((fleet.spare_address(0), 3000));
    let target = Http::start_at("before", address).unwrap();
    let check = r#"check = { type = "tcp", interval = "500ms", timeout = "400ms", fall = 1, rise = 4 }"#;
    fleet.apply(&spec::app("web", WEB, &[address], check)).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 5m").await.assert_exit(0);
    drop(target);
    let restart = async {
        eventually("the target is down", SOON, async || {
            let target = json(&fleet, 0, "target list web").await["items"][0].clone();
            if target["state"] == "down" { Ok(()) } else { Err(target) }
        })
        .await;
        eventually("the port has been down for a round of checks", SOON, async || {
            let (status, reason) = get(fleet.node(0).admin_address(), "/readyz?app=web").await.unwrap();
            assert_eq!(status, 200, "load balancers must keep sending clients: {reason}");
            reason.contains("other nodes cannot take its clients").then_some(()).ok_or(reason)
        })
        .await;
        let target = Http::start_at("after", address).unwrap();
        run(&fleet, 0, "app resume web").await.assert_exit(0);
        target
    };
    let (held, _target) = tokio::join!(request_from(CLIENT, fleet.node(0).port(8080), "/"), restart);
    assert!(held.contains("200 OK") && held.contains("after"), "{held}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_pause_reports_open_sessions_and_nodes_that_are_frozen_or_down() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = Echo::start("echo");
    fleet.apply(&spec::app("db", "9000", &[echo.address()], "")).await.assert_exit(0);
    let leader = fleet.leader().await;
    let (other, failing) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut session = open_session(CLIENT, fleet.node(other).port(9000)).await;
    let pause = "app pause db --max 5m --wait 300ms";
    let busy = format!("{} has 1 session", fleet.node(other).name());
    run(&fleet, leader, pause).await.assert_exit(1).assert_contains(&busy);
    run(&fleet, leader, &format!("{pause} --sessions keep"))
        .await
        .assert_exit(0)
        .assert_contains("1 session still open");
    run(&fleet, leader, &format!("{pause} --sessions close")).await.assert_exit(0);
    assert_reset(&mut session).await;
    run(&fleet, leader, "app resume db").await.assert_exit(0);

    // A frozen node blocks a pause only until the leader has found it to be down.
    let unconfirmed = format!("not confirmed by {}", fleet.node(failing).name());
    fleet.node(failing).pause();
    run(&fleet, other, "app pause db --max 5m").await.assert_exit(0).assert_contains(&unconfirmed);
    fleet.node(failing).resume();
    wait_for_metric(&fleet, failing, "flotilla_apps_suspended{state=\"paused\"} 1").await;

    // A node that restarts or joins during the pause holds sessions too.
    fleet.node_mut(failing).kill();
    run(&fleet, other, "app pause db --max 5m").await.assert_exit(0).assert_contains(&unconfirmed);
    fleet.node_mut(failing).start().await;
    let joined = fleet.add(NodeSettings::default()).await;
    fleet.join(joined, leader).await;
    wait_for_metric(&fleet, joined, "flotilla_apps_suspended{state=\"paused\"} 1").await;
    let mut held = Vec::new();
    for node in [failing, joined] {
        let address = fleet.node(node).port(9000);
        held.push(eventually("the port is open", SOON, async || connect_from(CLIENT, address).await).await);
        wait_for_metric(&fleet, node, "flotilla_requests_held{app=\"db\"} 1").await;
    }

    // The pause ends by itself.
    run(&fleet, leader, "app pause db --max 5s --wait 4s").await.assert_exit(0);
    for mut stream in held {
        stream.write_all(b"ping\n").await.unwrap();
        timeout(SOON, stream.read_exact(&mut [0; 5])).await.unwrap().unwrap();
    }
    run(&fleet, leader, "app resume db").await.assert_exit(0).assert_contains("was not paused");

    // A node that reaches no majority cannot know whether the others still forward.
    [leader, failing, joined].into_iter().for_each(|node| fleet.node_mut(node).kill());
    run(&fleet, other, pause).await.assert_exit(1).assert_contains("is in an unknown state");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_old_process_of_an_upgrade_follows_later_bans_and_the_resume() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { drain: "2m".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let (web, echo) = (Http::start("web"), Echo::start("echo"));
    let specs = spec::app("web", WEB, &[web.address()], "") + &spec::app("db", "9000", &[echo.address()], "");
    fleet.apply(&specs).await.assert_exit(0);
    let mut session = open_session(CLIENT, fleet.node(0).port(9000)).await;
    run(&fleet, 0, &format!("ban add {OTHER_CLIENT}")).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 10m").await.assert_exit(0);
    let operate = async {
        wait_for_metric(&fleet, 0, "flotilla_requests_held{app=\"web\"} 1").await;
        upgrade(&fleet, 0).await;
        assert_all(&fleet, OTHER_CLIENT, "reset").await;
        assert_eq!(web.requests(), 0);
        run(&fleet, 0, "app resume web").await.assert_exit(0).assert_contains("has resumed");
    };
    let (held, ()) = tokio::join!(request_from(CLIENT, fleet.node(0).port(8080), "/"), operate);
    assert!(held.contains("200 OK"), "{held}");
    run(&fleet, 0, &format!("ban add {CLIENT}")).await.assert_exit(0);
    assert_reset(&mut session).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_resume_checks_the_targets_of_the_old_process_too() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { drain: "2m".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let (first, second) = (Http::start("first"), Http::start("second"));
    let settings = "balance = 'failover'\ncheck = { path = '/healthz', interval = '1h' }";
    fleet.apply(&spec::app("web", WEB, &[first.address(), second.address()], settings)).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 10m").await.assert_exit(0);
    let operate = async {
        wait_for_metric(&fleet, 0, "flotilla_requests_held{app=\"web\"} 1").await;
        upgrade(&fleet, 0).await;
        first.fail_with(503.try_into().unwrap());
        run(&fleet, 0, "app resume web").await.assert_exit(0);
    };
    let (held, ()) = tokio::join!(request_from(CLIENT, fleet.node(0).port(8080), "/"), operate);
    assert!(held.contains("200 OK") && held.contains("second"), "{held}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn requests_held_by_upgraded_and_stopping_processes_go_to_the_new_target() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for _ in 0..3 {
        fleet.add(NodeSettings { drain: "5m".to_owned(), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    let (old, new) = (Http::start("old"), Http::start("new"));
    let app = |target: &Http| spec::app("web", WEB, &[target.address()], "");
    fleet.apply(&app(&old)).await.assert_exit(0);
    let (first, second) = (Http::start("first"), Http::start("second"));
    let unpaused = |target: &Http| spec::app("other", "\"http:8081\"", &[target.address()], "");
    fleet.apply(&unpaused(&first)).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 10m").await.assert_exit(0);
    let operate = async {
        for node in 0..3 {
            wait_for_metric(&fleet, node, "flotilla_requests_held{app=\"web\"} 1").await;
        }
        upgrade(&fleet, 1).await;
        let mut idle = connect_from(CLIENT, fleet.node(2).port(8081)).await.unwrap();
        let mut request = async || {
            idle.write_all(b"HEAD / HTTP/1.1\r\nhost: other\r\n\r\n").await.unwrap();
            assert_ne!(idle.read(&mut [0; 4096]).await.unwrap(), 0);
        };
        request().await;
        fleet.node(2).signal(Signal::SIGTERM);
        eventually("the stopping node closes its port", SOON, async || {
            connect_from(CLIENT, fleet.node(2).port(8080)).await.err().ok_or("it is open")
        })
        .await;
        fleet.apply(&unpaused(&second)).await.assert_exit(0);
        eventually("the stopping node has switched", SOON, async || {
            let log = fleet.node(2).log();
            log.contains("idle connections will use the new generation").then_some(()).ok_or(log)
        })
        .await;
        request().await;
        assert_eq!((first.requests(), second.requests()), (1, 1));
        fleet.apply(&app(&new)).await.assert_exit(0);
        run(&fleet, 0, "app resume web").await.assert_exit(0).assert_contains("has resumed");
    };
    let held = join_all(fleet.port(8080).into_iter().map(|address| request_from(CLIENT, address, "/")));
    for response in tokio::join!(held, operate).0 {
        assert!(response.contains("200 OK"), "{response}");
    }
    assert_eq!((old.requests(), new.requests()), (0, 3));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn requests_held_by_a_drained_node_go_to_the_new_target() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (old, new) = (Http::start("old"), Http::start("new"));
    let app = |target: &Http| spec::app("web", WEB, &[target.address()], "");
    fleet.apply(&app(&old)).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 10m").await.assert_exit(0);
    let operate = async {
        wait_for_metric(&fleet, 1, "flotilla_requests_held{app=\"web\"} 1").await;
        run(&fleet, 0, "node drain n2 --no-wait").await.assert_exit(0);
        fleet.apply(&app(&new)).await.assert_exit(0);
        eventually("the drained node has switched", SOON, async || {
            let log = fleet.node(1).log();
            (log.matches("serving generation").count() == 2).then_some(()).ok_or(log)
        })
        .await;
        run(&fleet, 0, "app resume web").await.assert_exit(0);
    };
    let response = tokio::join!(request_from(CLIENT, fleet.node(1).port(8080), "/"), operate).0;
    assert!(response.contains("200 OK"), "{response}");
    assert_eq!((old.requests(), new.requests()), (0, 1));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn maintenance_survives_restarts_and_ends_with_its_app() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let web = Http::start("web");
    let app = spec::app("web", WEB, &[web.address()], "");
    fleet.apply(&app).await.assert_exit(0);
    let on = format!("app maintenance web on --allow {OTHER_CLIENT} --message later --retry-after 5m");
    run(&fleet, 1, &on).await.assert_exit(0);
    assert_all(&fleet, CLIENT, "Retry-After: 300\r\nConnection: close\r\n\r\nlater\n").await;
    assert_all(&fleet, OTHER_CLIENT, "200 OK").await;
    run(&fleet, 0, "app list").await.assert_contains("serving, maintenance");
    for node in fleet.nodes() {
        assert_eq!(
            get(node.admin_address(), "/readyz?app=web").await.unwrap().0,
            200,
            "balancers keep the node"
        );
    }
    run(&fleet, 2, "app maintenance web off").await.assert_exit(0);
    assert_all(&fleet, CLIENT, "200 OK").await;

    run(&fleet, 2, &on).await.assert_exit(0);
    (0..3).for_each(|node| fleet.node_mut(node).kill());
    for node in 0..2 {
        fleet.node_mut(node).start().await;
    }
    wait_for_all(&fleet, OTHER_CLIENT, "200 OK").await;
    assert_all(&fleet, CLIENT, "503").await;

    // The third node misses the deletion.
    fleet.leader().await;
    run(&fleet, 0, &format!("ban add {OTHER_CLIENT} --app web")).await.assert_exit(0);
    run(&fleet, 0, "app delete web --yes --no-wait").await.assert_exit(0);
    fleet.cli(["app", "apply", "--no-wait", "-f", &fleet.file("web.toml", &app)]).await.assert_exit(0);
    assert_eq!(json(&fleet, 0, "app list").await["items"][0]["maintenance"], Value::Null);
    fleet.node_mut(2).start().await;
    wait_for_all(&fleet, CLIENT, "200 OK").await;
    wait_for_all(&fleet, OTHER_CLIENT, "200 OK").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_rollout_is_not_rolled_back_because_maintenance_stops_its_traffic() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let (old, new) = (Http::start("old"), Http::start("new"));
    fleet.apply(&spec::app("web", WEB, &[old.address()], "")).await.assert_exit(0);
    let load = Load::http_keep_alive(fleet.port(8080), "/").clients(4).per_second(100).start();
    // The gate needs several seconds of steady traffic as its baseline.
    eventually("there is a baseline", SOON, async || (load.finished() > 1_200).then_some(()).ok_or("few"))
        .await;
    run(&fleet, 0, "app maintenance web on").await.assert_exit(0);
    let next = spec::app("web", WEB, &[new.address()], "").replace("100ms", "2s");
    fleet.apply(&next).await.assert_exit(0);
    assert!(load.stop().await.failed() > 0);
    assert_eq!(new.requests(), 0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_resume_waits_for_a_stopped_target_that_is_not_yet_marked_down() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let address = SocketAddr::from((fleet.spare_address(0), 3000));
    let target = Http::start_at("before", address).unwrap();
    let check = r#"check = { type = "tcp", interval = "5m" }"#;
    fleet.apply(&spec::app("web", WEB, &[address], check)).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 5m").await.assert_exit(0);
    drop(target);
    run(&fleet, 0, "app resume web --wait 1s").await.assert_exit(0).assert_contains("no available target");

    run(&fleet, 0, "app pause web --max 5m").await.assert_exit(0);
    let _target = Http::start_at("after", address).unwrap();
    let resumed = run(&fleet, 0, "app resume web").await;
    assert!(!resumed.stderr.contains("no available target"), "{}", resumed.stderr);
    assert_all(&fleet, CLIENT, "after").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_pause_counts_and_aborts_what_the_old_process_of_an_upgrade_drains() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { drain: "2m".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let web = Http::start("web");
    fleet.apply(&spec::app("web", WEB, &[web.address()], "")).await.assert_exit(0);
    let mut slow = connect_from(CLIENT, fleet.node(0).port(8080)).await.unwrap();
    slow.write_all(b"GET /slow?ms=100000 HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    eventually("the request arrives", SOON, async || (web.requests() > 0).then_some(()).ok_or("none")).await;
    upgrade(&fleet, 0).await;
    let pause = "app pause web --max 5m --wait 300ms";
    run(&fleet, 0, pause).await.assert_exit(1).assert_contains("has 1 request");
    run(&fleet, 0, &format!("{pause} --sessions close")).await.assert_exit(0);
    assert_reset(&mut slow).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_starts_during_a_pause_forwards_nothing() {
    check_start_during_a_pause(|_| ()).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_starts_from_its_store_during_a_pause_forwards_nothing() {
    check_start_during_a_pause(|data_dir| {
        let files = fs::read_dir(data_dir).unwrap().map(|entry| entry.unwrap().path());
        let served = files.filter(|path| path.file_stem().is_some_and(|stem| stem == "served"));
        assert!(served.map(|path| fs::remove_file(path).unwrap()).count() > 0);
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_starts_during_a_pause_of_a_recovered_cluster_forwards_nothing() {
    let (mut fleet, web) = fleet_with_a_stopped_node().await;
    fleet.node_mut(1).kill();
    eventually("the cluster is recovered", SOON, async || {
        let output = fleet.cli_at(0, ["cluster", "recover", "--yes"]).await;
        if output.code == Some(0) { Ok(()) } else { Err(output.stderr) }
    })
    .await;
    start_during_a_pause(fleet, &web).await;
}

async fn check_start_during_a_pause(damage: impl FnOnce(&Path)) {
    let (fleet, web) = fleet_with_a_stopped_node().await;
    damage(&fleet.node(2).data_dir());
    start_during_a_pause(fleet, &web).await;
}

async fn fleet_with_a_stopped_node() -> (TestFleet, Http) {
    let (mut fleet, web) = (TestFleet::start(PROGRAM, 3).await, Http::start("web"));
    fleet.apply(&spec::app("web", WEB, &[web.address()], "")).await.assert_exit(0);
    fleet.node_mut(2).stop().await;
    (fleet, web)
}

async fn start_during_a_pause(mut fleet: TestFleet, web: &Http) {
    let (address, saved) = (fleet.node(2).port(8080), fleet.node(2).data_dir().join("restrictions"));
    run(&fleet, 0, "app pause web --max 5m").await.assert_exit(0);
    assert!(!saved.exists());
    let first_request = async {
        // Without a delay between the attempts, which would give the peers time to send the pause.
        let mut stream = loop {
            match connect_from(CLIENT, address).await {
                Ok(stream) => break stream,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        stream
    };
    let (stream, _) = tokio::join!(timeout(2 * SOON, first_request), fleet.node_mut(2).start());
    let _held = stream.unwrap();
    wait_for_metric(&fleet, 2, "flotilla_requests_held{app=\"web\"} 1").await;
    assert_eq!(web.requests(), 0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_rollout_that_begins_during_a_pause_does_not_bake() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let (old, new) = (Http::start("old"), Http::start("new"));
    fleet.apply(&spec::app("web", WEB, &[old.address()], "")).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 5m").await.assert_exit(0);
    let next = spec::app("web", WEB, &[new.address()], "").replace("100ms", "10m").replace("20s", "1h");
    timeout(2 * SOON, fleet.apply(&next)).await.expect("no bake").assert_exit(0);
    run(&fleet, 0, "app resume web").await.assert_exit(0).assert_contains("has resumed");
    assert_all(&fleet, CLIENT, "new").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn held_requests_outlast_the_queue_limits_unless_their_client_has_closed() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = Http::start("web");
    let limits = r#"limits = { max_in_flight = 1, max_pending = 2, pending_timeout = "100ms" }"#;
    fleet.apply(&spec::app("web", WEB, &[web.address()], limits)).await.assert_exit(0);
    run(&fleet, 0, "app pause web --max 5m").await.assert_exit(0);
    let address = fleet.node(0).port(8080);
    let mut abandoned = connect_from(CLIENT, address).await.unwrap();
    abandoned.write_all(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx").await.unwrap();
    wait_for_metric(&fleet, 0, "flotilla_requests_held{app=\"web\"} 1").await;
    drop(abandoned);
    wait_for_metric(&fleet, 0, "flotilla_requests_held{app=\"web\"} 0").await;

    let requests =
        futures_util::future::join_all((0..8).map(|_| request_from(CLIENT, address, "/slow?ms=100")));
    let resume = async {
        wait_for_metric(&fleet, 0, "flotilla_requests_held{app=\"web\"} 8").await;
        run(&fleet, 0, "app resume web").await.assert_exit(0);
    };
    for response in tokio::join!(requests, resume).0 {
        assert!(response.contains("200 OK"), "{response}");
    }
    assert_eq!(web.requests(), 8);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_pause_stops_waiting_when_the_app_is_resumed() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = Echo::start("echo");
    fleet.apply(&spec::app("db", "9000", &[echo.address()], "")).await.assert_exit(0);
    let _session = open_session(CLIENT, fleet.node(0).port(9000)).await;
    let resume = async {
        wait_for_metric(&fleet, 0, "flotilla_apps_suspended{state=\"paused\"} 1").await;
        run(&fleet, 0, "app resume db").await.assert_exit(0);
    };
    let (paused, ()) = tokio::join!(run(&fleet, 0, "app pause db --max 5m"), resume);
    paused.assert_exit(1).assert_contains("was resumed before it became idle");
}
