//! Tests apps that are paused or in maintenance mode.

use std::{collections::BTreeMap, time::Duration};

use flotilla_proxy::{Activity, Maintenance, Pause, Proxy, Suspension, model::Protocol};
use flotilla_spec::{ErrorPage, Rate};
use futures_util::future::join_all;
use tokio::{
    io::AsyncWriteExt as _,
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use crate::{
    any_client::{Site, VERSIONS},
    bans::{echoes, web_origin, websocket},
    support::*,
};

fn suspend(proxy: &Proxy, suspension: Suspension) {
    proxy.set_suspensions(&BTreeMap::from([("web".into(), suspension)]));
}

pub(crate) fn pause(proxy: &Proxy, max: Duration, queue_max: usize) {
    suspend(
        proxy,
        Suspension { pause: Some(Pause { until: Instant::now() + max, queue_max }), maintenance: None },
    );
}

fn maintain(proxy: &Proxy, maintenance: Maintenance) {
    suspend(proxy, Suspension { pause: None, maintenance: Some(maintenance) });
}

fn resume(proxy: &Proxy) {
    proxy.set_suspensions(&BTreeMap::new());
}

pub(crate) async fn wait_for(proxy: &Proxy, requests: u64, sessions: u64, held: u64) {
    let expected = Activity { requests, sessions, held };
    let reached = async {
        while proxy.activity("web").await != expected {
            sleep(Duration::from_millis(5)).await;
        }
    };
    if timeout(TIMEOUT, reached).await.is_err() {
        assert_eq!(proxy.activity("web").await, expected);
    }
}

#[tokio::test]
async fn held_requests_of_all_versions_reach_the_targets_that_the_app_has_when_it_resumes() {
    let (old, new) = (Origin::http("old").await, Origin::http("new").await);
    let mut site = Site::new(&[old.address], |_| ()).await;
    let clients = join_all(VERSIONS.map(|version| site.client(version))).await;
    pause(&site.proxy, HOUR, 0);
    let uploads = join_all(clients.iter().map(async |client| {
        let (chunks, body) = mpsc::channel(1);
        chunks.send(vec![b'x'; 200_000].into()).await.unwrap();
        drop(chunks);
        client.post(&[], 200_000, body).await
    }));
    let failover = async {
        wait_for(&site.proxy, 0, 0, 3).await;
        site.roll_out(|app| drop(app.pools.insert("default".to_owned(), pool(&[new.address])))).await;
        resume(&site.proxy);
    };
    for response in tokio::join!(uploads, failover).0 {
        assert_eq!((response.status, response.body.as_str()), (200, "new"));
    }
    assert_eq!(old.accepted(), 0);
}

#[tokio::test]
async fn held_requests_count_against_a_rate_limit() {
    let (origin, proxy) = (Origin::http("ok").await, proxy());
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.limits.rate = vec![Rate { per_second: 2, burst: 2, per: HOUR, ..Rate::default() }];
    serve(&proxy, &app).await;
    pause(&proxy, HOUR, 0);
    let requests = join_all((0..5).map(async |_| get(&mut connect(listen).await, "/").await.0));
    let release = async {
        wait_for(&proxy, 0, 0, 5).await;
        resume(&proxy);
    };
    let mut statuses = tokio::join!(requests, release).0;
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 429, 429, 429]);
}

#[tokio::test]
async fn the_queue_is_bounded_and_a_client_that_disconnects_leaves_it() {
    let origin = Origin::http("ok").await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    pause(&proxy, HOUR, 2);
    let (mut patient, mut impatient) = (connect(listen).await, connect(listen).await);
    for client in [&mut patient, &mut impatient] {
        send(client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    }
    wait_for(&proxy, 0, 0, 2).await;
    assert_eq!(get(&mut connect(listen).await, "/").await.0, 503);
    reset(impatient);
    wait_for(&proxy, 0, 0, 1).await;

    // The pause ends by itself.
    pause(&proxy, Duration::from_millis(100), 2);
    assert_eq!(read_response(&mut patient).await.1, "ok");
    wait_for(&proxy, 0, 0, 0).await;
    let stats = proxy.generation_stats("web", 1).unwrap();
    assert_eq!((stats.requests, stats.errors), (2, 0), "the 503 is not a failure");
}

#[tokio::test]
async fn requests_and_tunnels_in_flight_are_counted_and_can_be_aborted() {
    let origin = web_origin().await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let (mut socket, mut slow, mut held) =
        (websocket(listen).await, connect(listen).await, connect(listen).await);
    send(&mut slow, "GET /slow HTTP/1.1\r\nhost: a\r\n\r\n").await;
    wait_for(&proxy, 1, 1, 0).await;
    pause(&proxy, HOUR, 0);
    send(&mut held, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    wait_for(&proxy, 1, 1, 1).await;
    proxy.abort_in_flight("web");
    assert_reset(&mut socket).await;
    assert_reset(&mut slow).await;
    wait_for(&proxy, 0, 0, 1).await;
    resume(&proxy);
    assert_eq!(read_response(&mut held).await.1, "ok");
}

#[tokio::test]
async fn a_held_tcp_session_keeps_its_data_and_connects_to_the_new_target() {
    let (old, new, proxy) = (Origin::echo().await, Origin::echo().await, proxy());
    let (mut app, listen) = app(Protocol::Tcp, &[old.address]);
    serve(&proxy, &app).await;
    let mut open = connect(listen).await;
    echoes(&mut open).await;
    pause(&proxy, HOUR, 1);
    let mut held = connect(listen).await;
    send(&mut held, "early").await;
    held.shutdown().await.unwrap();
    wait_for(&proxy, 0, 1, 1).await;
    assert_reset_at(listen).await;
    echoes(&mut open).await;

    app.generation += 1;
    app.pools.insert("default".to_owned(), pool(&[new.address]));
    serve(&proxy, &app).await;
    resume(&proxy);
    assert_eq!(read_to_end(&mut held).await.unwrap(), b"early");
    assert_eq!((old.accepted(), new.accepted()), (1, 1));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn datagrams_that_would_start_a_session_are_held_in_order() {
    check_held_datagrams("balance = { policy = 'round_robin' }").await;
    check_held_datagrams("balance = { policy = 'round_robin', per_datagram = true }").await;
}

async fn check_held_datagrams(spec: &str) {
    use tokio::net::UdpSocket;

    use crate::bans::{receive_datagram, udp_echo};

    let (mut tasks, proxy) = (tokio::task::JoinSet::new(), proxy_with(|config| config.workers = 1));
    let (app, listen) = app(Protocol::Udp, &[udp_echo(&mut tasks).await]);
    serve_with_spec(&proxy, &app, spec).await;
    let [open, held] =
        [UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap()];
    open.send_to(b"before", listen).await.unwrap();
    assert_eq!(receive_datagram(&open).await, "before");
    pause(&proxy, HOUR, 0);
    for (socket, text) in [(&held, "one"), (&held, "two"), (&open, "during")] {
        socket.send_to(text.as_bytes(), listen).await.unwrap();
    }
    assert_eq!(receive_datagram(&open).await, "during");
    assert_eq!(proxy.activity("web").await.sessions, 1);
    resume(&proxy);
    assert_eq!([receive_datagram(&held).await, receive_datagram(&held).await], ["one", "two"]);
}

#[tokio::test]
async fn maintenance_responds_with_503_except_to_allowed_clients_and_probes() {
    let origin = Origin::http("ok").await;
    let mut site = Site::new(&[origin.address], |_| ()).await;
    let maintenance = Maintenance {
        allow: vec!["192.0.2.0/24".parse().unwrap()],
        message: "back soon".to_owned(),
        retry_after: Duration::from_secs(90),
    };
    maintain(&site.proxy, maintenance.clone());
    for version in VERSIONS {
        let response = site.client(version).await.get("/", &[("x-forwarded-for", "192.0.2.1")]).await;
        assert_eq!((response.status, response.body.as_str()), (503, "back soon\n"), "{version:?}");
        assert_eq!(response.headers["retry-after"], "90");
    }
    assert_eq!(site.proxy.generation_stats("web", 1).unwrap().errors, 0, "a rollout must not count the 503");
    let probe = site.proxy.open_probe_listener("web", 1, None, Some(Protocol::Http)).unwrap();
    assert_eq!(get(&mut connect(probe.address()).await, "/").await.0, 200);

    let (content_type, body) = ("text/html".to_owned(), "<h1>Soon</h1>".into());
    let page = ErrorPage {
        status: vec![(503, 503)],
        media_type: content_type,
        body,
        targets: false,
        ..ErrorPage::default()
    };
    site.roll_out(|app| app.error_pages = vec![page]).await;
    let client = site.client(VERSIONS[0]).await;
    let response = client.get("/", &[]).await;
    assert_eq!(
        (response.body.as_str(), response.headers["retry-after"].as_bytes()),
        ("<h1>Soon</h1>", &b"90"[..])
    );
    maintain(&site.proxy, Maintenance { allow: vec![LOCALHOST.into()], ..maintenance });
    assert_eq!(client.get("/", &[]).await.body, "ok");
}

#[tokio::test]
async fn maintenance_rejects_new_and_held_tcp_sessions_and_keeps_open_ones() {
    let origin = Origin::echo().await;
    let (proxy, listen) = serve_targets(Protocol::Tcp, &[origin.address]).await;
    let mut open = connect(listen).await;
    echoes(&mut open).await;
    pause(&proxy, HOUR, 0);
    let mut held = connect(listen).await;
    wait_for(&proxy, 0, 1, 1).await;
    maintain(&proxy, Maintenance::default());
    assert_reset(&mut held).await;
    assert_reset_at(listen).await;
    echoes(&mut open).await;
}
