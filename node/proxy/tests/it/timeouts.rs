//! Tests that no timeout is early. That they are on time is tested with the clock, where time can be paused.

use std::time::Duration;

use flotilla_proxy::{
    App,
    model::{Protocol, RouteSettings},
};
use flotilla_spec::{Cache, CheckKind, ExtAuthz, ForwardAuth, Hedge, Jwt, UpstreamProtocol};
use futures_util::future::join_all;
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    time::{Instant, sleep, timeout},
};

use crate::{
    dual_stack::{black_hole, dual_stack_listeners},
    support::*,
    tls_support::TestCa,
};

const SETTING: Duration = Duration::from_millis(150);
const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

/// Starts an origin that responds only as far as the path says, and then stays silent.
async fn stalling_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let response = match head.split(' ').nth(1) {
                    Some("/whole") => "HTTP/1.1 204 No Content\r\n\r\n",
                    Some("/part") => "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\na",
                    Some("/tunnel") => {
                        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: a\r\n\r\n"
                    }
                    _ => "",
                };
                send(&mut stream, response).await;
            }
        })
    })
    .await
}

/// Sends `request` at several points between two ticks of the worker, and waits until the proxy ends the connection.
async fn check(name: &str, request: &str, change: impl FnOnce(&mut App)) {
    let (origin, proxy) = (stalling_origin().await, proxy_with(|config| config.workers = 1));
    let (mut app, listen) =
        app(if name == "tcp_idle" { Protocol::Tcp } else { Protocol::Http }, &[origin.address]);
    change(&mut app);
    serve(&proxy, &app).await;
    let mut occupant = None;
    if app.limits.max_in_flight > 0 {
        send(occupant.insert(connect(listen).await), GET).await;
        eventually("the limit is reached", || origin.accepted() == 1).await;
    }
    let attempt = async |phase: u32| {
        sleep(Duration::from_millis(23) * phase).await;
        let (start, mut client) = (Instant::now(), connect(listen).await);
        send(&mut client, request).await;
        let _closed_or_reset = read_to_end(&mut client).await;
        assert!((SETTING..TIMEOUT).contains(&start.elapsed()), "{name}: {:?}", start.elapsed());
    };
    join_all((0..5).map(attempt)).await;
}

/// Durations of the spec, with the file under `node` and the test that checks them. A route's `timeouts` replace those
/// of the app.
const TESTS: &[(&str, &str, &str)] = &[
    (
        "timeouts.connect timeouts.tls_handshake timeouts.request_header timeouts.request_body \
         timeouts.response_header timeouts.request timeouts.idle timeouts.stream_idle timeouts.tcp_idle \
         timeouts.tunnel route.timeout retry.per_try_timeout limits.pending_timeout forward.timeout \
         ext_authz.timeout jwt.timeout basic.timeout",
        "proxy/tests/it/timeouts.rs",
        "no_timeout_of_a_connection_is_early",
    ),
    (
        "hedge.after cache.lock_timeout",
        "proxy/tests/it/timeouts.rs",
        "no_second_request_to_a_silent_target_is_early",
    ),
    ("check.timeout", "proxy/tests/it/timeouts.rs", "the_timeout_of_a_health_check_is_not_early"),
    ("timeouts.udp_idle", "proxy/tests/it/timeouts.rs", "the_idle_timeout_of_a_udp_session_is_not_early"),
    (
        "upstream.idle_timeout",
        "proxy/src/upstream/conn_pool.rs",
        "preconnects_account_for_idle_pending_and_expiring_connections",
    ),
    ("abort_on.p99", "proxy/src/generation/stats.rs", "any_latency_limit_is_exact"),
    (
        "socket.user_timeout keepalive.idle keepalive.interval tcp_keepalive.idle tcp_keepalive.interval",
        "net/src/socket.rs",
        "durations_for_the_kernel_are_rounded_up",
    ),
    ("sticky_cookie.max_age", "rules/src/sticky_cookie.rs", "max_age_is_rounded_up"),
    ("cors.max_age", "rules/src/cors.rs", "max_age_is_rounded_up"),
    ("response_headers.hsts", "rules/src/model/app_headers.rs", "hsts_is_rounded_up"),
    (
        "backoff.base backoff.max",
        "proxy/src/upstream/retry.rs",
        "a_backoff_reaches_its_bound_and_never_exceeds_it",
    ),
    ("check.interval", "proxy/src/upstream/health.rs", "jitter_is_centered_on_the_interval"),
    ("probe.interval", "controllers/src/agent/probe.rs", "jitter_is_centered_on_the_interval"),
    ("probe.timeout", "controllers/src/agent/probe/run/tests.rs", "a_probe_times_out_on_time"),
    ("breaker.open_for", "proxy/src/upstream/breaker.rs", "the_circuit_half_opens_on_time"),
    ("breaker.window", "proxy/src/upstream/breaker.rs", "an_error_expires_in_the_last_tenth_of_the_window"),
    ("outlier.ejection", "proxy/src/upstream/outlier.rs", "an_ejection_ends_on_time"),
    ("rate.per", "proxy/src/limit/buckets.rs", "a_request_is_replenished_on_time_to_the_nanosecond"),
    ("rate.ban_for", "proxy/src/bans.rs", "an_automatic_ban_ends_on_time"),
    ("balance.slow_start", "proxy/src/upstream/pool_task/publish.rs", "slow_start_ends_on_time"),
    (
        "resolve.min_ttl resolve.max_ttl resolve.stale",
        "proxy/src/upstream/resolve/tests.rs",
        "an_answer_is_cached_for_as_long_as_configured",
    ),
    (
        "jwt.refresh jwt.refresh_floor",
        "proxy/src/auth/jwt/tests.rs",
        "keys_are_refreshed_on_time_and_never_before_the_floor",
    ),
    ("jwt.leeway", "proxy/src/auth/jwt/tests.rs", "the_leeway_is_exact_at_both_ends"),
    (
        "oidc.session_lifetime",
        "oidc/src/session/tests.rs",
        "a_session_never_ends_early_and_at_most_two_seconds_late",
    ),
    (
        "cache.default_ttl cache.heuristic_max cache.stale_if_unreachable lifetime.ttl",
        "proxy/src/cache/freshness.rs",
        "configured_lifetimes_keep_their_milliseconds",
    ),
    ("domains.wait", "rules/src/domains.rs", "a_handshake_waits_as_long_as_configured"),
    (
        "acme.order_period",
        "certificates/src/budget/tests.rs",
        "the_budget_refills_evenly_and_a_scheduled_renewal_needs_none",
    ),
    ("files.keep_hashed", "proxy/src/file_server/lending.rs", "lending_ends_on_time"),
    ("filter.timeout", "filter/src/instance.rs", "a_timeout_is_never_early_and_at_most_two_ticks_late"),
    ("autoscale.cooldown", "controllers/src/coordinator/autoscale/tests.rs", "the_cooldown_ends_on_time"),
    (
        "rollout.min_healthy rollout.healthy_deadline rollout.progress_deadline rollout.drain",
        "controllers/src/coordinator/plan/transcript.rs",
        "every_period_of_a_rollout_ends_on_time",
    ),
];

#[test]
fn every_duration_of_the_spec_has_a_test() {
    for (_, file, name) in TESTS {
        let source =
            std::fs::read_to_string(format!("{}/../{file}", env!("CARGO_MANIFEST_DIR"))).expect(file);
        let test = regex::Regex::new(&format!(r"#\[(tokio::)?test.*\]\s+(async )?fn {name}\(")).unwrap();
        assert!(test.is_match(&source), "{file} has no test `{name}`");
    }
    let mut known = Vec::from_iter(TESTS.iter().flat_map(|(durations, ..)| durations.split_whitespace()));
    known.sort_unstable();
    let line = regex::Regex::new(r#"(?m)^#?(?:\[\S*?(\w+)\]|(\w+) = "\d+(?:ms|s|m|h|d)")"#).unwrap();
    let (mut table, mut durations) = ("", std::collections::BTreeSet::new());
    for found in line.captures_iter(flotilla_spec::REFERENCE) {
        table = found.get(1).map_or(table, |name| name.as_str());
        durations.extend(found.get(2).map(|field| format!("{table}.{}", field.as_str())));
    }
    assert_eq!(Vec::from_iter(durations), known);
}

#[tokio::test]
async fn no_timeout_of_a_connection_is_early() {
    let (_, full) = dual_stack_listeners(1).await;
    let (_queued, ca) = (black_hole(&full, 1).await, TestCa::new());
    ca.issue("web", &["a"]);
    check("connect", GET, |app| {
        app.pools.insert("default".to_owned(), pool(&[full.local_addr().unwrap()]));
        app.timeouts.connect = SETTING;
    })
    .await;
    check("tls_handshake", "\x16\x03", |app| {
        (app.ports[0].tls, app.timeouts.tls_handshake) = (Some(ca.tls(&["web"])), SETTING);
    })
    .await;
    check("request_header", "GET / HTTP/1.1\r\n", |app| app.timeouts.request_header = SETTING).await;
    let upload = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\na";
    check("request_body", upload, |app| app.timeouts.request_body = SETTING).await;
    check("response_header", GET, |app| app.timeouts.response_header = Some(SETTING)).await;
    check("per_try_timeout", GET, |app| app.retry.per_try_timeout = SETTING).await;
    check("request", GET, |app| app.timeouts.request = SETTING).await;
    check("idle", "GET /whole HTTP/1.1\r\nhost: a\r\n\r\n", |app| app.timeouts.idle = SETTING).await;
    check("stream_idle", "GET /part HTTP/1.1\r\nhost: a\r\n\r\n", |app| app.timeouts.stream_idle = SETTING)
        .await;
    let upgrade = "GET /tunnel HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: a\r\n\r\n";
    check("tunnel", upgrade, |app| app.timeouts.tunnel = SETTING).await;
    check("tcp_idle", "a", |app| app.timeouts.tcp_idle = SETTING).await;
    check("pending_timeout", GET, |app| {
        (app.limits.max_in_flight, app.limits.pending_timeout) = (1, SETTING)
    })
    .await;
    check("forward.timeout", GET, |app| {
        let (pool, path) = ("default".to_owned(), "/".to_owned());
        app.access.forward_pool = Some(pool);
        app.access.spec.forward = Some(ForwardAuth { path, timeout: SETTING, ..ForwardAuth::default() });
    })
    .await;
    check("ext_authz.timeout", GET, |app| {
        app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
        app.access.ext_authz_pool = Some("default".to_owned());
        app.access.spec.ext_authz = Some(ExtAuthz { timeout: SETTING, ..ExtAuthz::default() });
    })
    .await;
    let with_credentials = |value: &str| GET.replace("host", &format!("authorization: {value}\r\nhost"));
    check("jwt.timeout", &with_credentials("Bearer a.b.c"), |app| {
        let jwks = format!("http://{}/", app.pools["default"].targets[0].address);
        app.access.spec.jwt = Some(Jwt { jwks, timeout: SETTING, ..Jwt::default() });
    })
    .await;
    // The password of `ann:a` takes longer to verify than all attempts.
    check("basic.timeout", &with_credentials("Basic YW5uOmE="), |app| {
        let hash = "$2y$14$abcdefghijklmnopqrstuuWCvIbyPfdFOLPmGfQ8dkYoJMN6i3X8u";
        let basic = app.access.spec.basic.insert(Default::default());
        (basic.users, basic.timeout) = ([("ann".to_owned(), hash.to_owned())].into(), SETTING);
    })
    .await;
    check("route.timeout", GET, |app| {
        app.routes.push(modified(RouteSettings::hosts("all", ["a"], "default"), |it| {
            it.spec.timeout = Some(SETTING)
        }));
    })
    .await;
}

#[tokio::test]
async fn no_second_request_to_a_silent_target_is_early() {
    for (phase, name) in (0..).zip(["hedge.after", "cache.lock_timeout"].repeat(3)) {
        let (origins, proxy) = ([stalling_origin().await, stalling_origin().await], proxy());
        let (mut app, listen) = app(Protocol::Http, &origins.each_ref().map(|origin| origin.address));
        (app.retry.attempts, app.retry.budget) = (2, 100);
        match name {
            "hedge.after" => app.retry.hedge = Some(Hedge { after: SETTING, ..Hedge::default() }),
            _ => app.cache = Some(Cache { lock_timeout: SETTING, ..Cache::default() }),
        }
        serve(&proxy, &app).await;
        let mut clients = [connect(listen).await, connect(listen).await];
        sleep(Duration::from_millis(17) * phase).await;
        let start = Instant::now();
        for client in &mut clients[usize::from(app.cache.is_none())..] {
            send(client, GET).await;
        }
        eventually(name, || origins.iter().map(Origin::accepted).sum::<usize>() >= 2).await;
        assert!(start.elapsed() >= SETTING, "{name}: {:?}", start.elapsed());
    }
}

#[tokio::test]
async fn the_timeout_of_a_health_check_is_not_early() {
    let (target, proxy) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), proxy());
    let (mut app, _) = app(Protocol::Http, &[target.local_addr().unwrap()]);
    let check = &mut app.pools.get_mut("default").unwrap().check;
    (check.kind, check.timeout) = (CheckKind::Grpc, SETTING);
    let start = Instant::now();
    serve(&proxy, &app).await;
    timeout(TIMEOUT, hold(target.accept().await.unwrap().0)).await.unwrap();
    assert!(start.elapsed() >= SETTING, "{:?}", start.elapsed());
}

#[tokio::test]
async fn the_idle_timeout_of_a_udp_session_is_not_early() {
    let (target, proxy) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), proxy());
    let (mut app, listen) = app(Protocol::Udp, &[target.local_addr().unwrap()]);
    app.timeouts.udp_idle = SETTING;
    serve(&proxy, &app).await;
    for phase in 0..5 {
        sleep(Duration::from_millis(23) * phase).await;
        let start = Instant::now();
        UdpSocket::bind("127.0.0.1:0").await.unwrap().send_to(b"a", listen).await.unwrap();
        target.recv(&mut [0]).await.unwrap();
        eventually("the session ends", || proxy.connections() == 0).await;
        assert!(start.elapsed() >= SETTING, "{:?}", start.elapsed());
    }
}

#[tokio::test]
async fn an_upload_that_is_read_slowly_is_making_progress() {
    const LENGTH: usize = 16 << 20;
    const LIMIT: Duration = Duration::from_secs(3);
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let origin = Origin::on(socket.listen(1).unwrap(), |mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            read_slowly(&mut stream, LENGTH, LIMIT * 3 / 2).await;
            send(&mut stream, "HTTP/1.1 204 No Content\r\n\r\n").await;
        })
    });
    let (_proxy, listen) =
        crate::route::serve_http_app(&origin, |app| app.timeouts.response_header = Some(LIMIT)).await;
    let mut client = connect(listen).await;
    send(&mut client, format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {LENGTH}\r\n\r\n")).await;
    send(&mut client, vec![0; LENGTH]).await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 204);
}

#[tokio::test]
async fn a_download_that_is_read_slowly_is_making_progress() {
    const LENGTH: usize = 16 << 20;
    const LIMIT: Duration = Duration::from_secs(2);
    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {LENGTH}\r\n\r\n{}", "a".repeat(LENGTH));
    let origin = Origin::respond_once(response, AfterResponse::Close).await;
    let (_proxy, listen) =
        crate::route::serve_http_app(&origin, |app| app.timeouts.stream_idle = LIMIT).await;
    let download = async |is_http2| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(64 << 10).unwrap();
        let mut client = socket.connect(listen).await.unwrap();
        if is_http2 {
            client = crate::frames::RawH2Conn::download(client).await.0;
        } else {
            send(&mut client, GET).await;
            read_head(&mut client).await.unwrap();
        }
        timeout(TIMEOUT * 3, read_slowly(&mut client, LENGTH, LIMIT * 5 / 2)).await.unwrap();
    };
    tokio::join!(download(false), download(true));
}

/// Reads `length` bytes, at 200 kB/s for the first `period`.
async fn read_slowly(stream: &mut TcpStream, length: usize, period: Duration) {
    let (start, mut chunk) = (Instant::now(), vec![0; 16 << 10]);
    for _ in 0..length / chunk.len() {
        stream.read_exact(&mut chunk).await.unwrap();
        if start.elapsed() < period {
            sleep(Duration::from_millis(80)).await;
        }
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn no_user_timeout_overrides_keepalive_or_ends_a_full_duplex_exchange() {
    if passed_in_own_process().await {
        return;
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_proxy, listen) = serve_targets(Protocol::Http, &[listener.local_addr().unwrap()]).await;
    let mut client = connect(listen).await;
    send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\na").await;
    let (mut target, from) = listener.accept().await.unwrap();
    // SAFETY: the descriptors are only queried, which fails for one that is not open.
    #[expect(unsafe_code, reason = "the socket belongs to the proxy")]
    let mut all = (0..1024).map(|fd| unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) });
    let upstream = all
        .find(|fd| socket2::SockRef::from(fd).local_addr().is_ok_and(|local| local.as_socket() == Some(from)))
        .unwrap();
    let has_timeout = || socket2::SockRef::from(&upstream).tcp_user_timeout().unwrap().is_some();
    assert!(!has_timeout());
    read_head(&mut target).await.unwrap();
    send(&mut target, "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n").await;
    read_head(&mut client).await.unwrap();
    assert!(!has_timeout());
}
