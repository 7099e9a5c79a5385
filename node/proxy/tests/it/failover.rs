//! Tests how load and concurrency limits steer first attempts, failovers and retries.

use std::time::Duration;

use flotilla_proxy::model::Protocol;
use flotilla_spec::{Policy, RetryOn};
use tokio::{net::TcpListener, time::timeout};

use crate::support::*;

#[tokio::test]
async fn a_failover_or_retry_waits_for_a_target_at_its_limit() {
    const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    let (refusing, closing) = (free_addr(), Origin::greeter("").await);
    for (protocol, failing) in
        [(Protocol::Tcp, refusing), (Protocol::Http, refusing), (Protocol::Http, closing.address)]
    {
        let (busy, proxy) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), proxy());
        let (mut app, listen) = app(protocol, &[failing, busy.local_addr().unwrap()]);
        app.pools.get_mut("default").unwrap().outlier.consecutive_failures = 0;
        (app.limits.target_hard, app.limits.pending_timeout) = (1, HOUR);
        (app.retry.attempts, app.retry.on) = (2, vec![RetryOn::Reset]);
        serve(&proxy, &app).await;
        let mut first = connect(listen).await;
        send(&mut first, GET).await;
        let (mut upstream, _) = busy.accept().await.unwrap();
        read_head(&mut upstream).await.unwrap();

        let mut second = connect(listen).await;
        send(&mut second, GET).await;
        // Longer than a refused connection is tried again.
        let early = timeout(Duration::from_millis(1_500), read_head(&mut second)).await;
        assert!(early.is_err(), "{protocol:?}: {early:?}");
        reset(first);
        let (mut upstream, _) = timeout(TIMEOUT, busy.accept()).await.unwrap().unwrap();
        read_head(&mut upstream).await.unwrap();
        send(&mut upstream, "HTTP/1.1 204 No Content\r\n\r\n").await;
        assert_eq!(status(&read_head(&mut second).await.unwrap()), 204);
    }
}

#[tokio::test]
async fn least_conn_counts_the_sessions_of_all_workers_and_generations() {
    let origins = futures_util::future::join_all((0..4).map(|_| Origin::echo())).await;
    let proxy = proxy_with(|config| config.workers = 4);
    let (mut app, listen) = app(Protocol::Tcp, &Vec::from_iter(origins.iter().map(|origin| origin.address)));
    app.pools.get_mut("default").unwrap().balance.policy = Policy::LeastConn;
    let mut sessions = Vec::new();
    for round in 1..=5 {
        for _ in &origins {
            app.generation += 1;
            serve(&proxy, &app).await;
            let mut session = connect(listen).await;
            send(&mut session, "a").await;
            receive(&mut session, 1).await;
            sessions.push(session);
        }
        assert_eq!(Vec::from_iter(origins.iter().map(Origin::accepted)), [round; 4]);
    }
}

#[tokio::test]
async fn a_rolling_restart_fails_no_request_although_it_ejects_a_target() {
    for protocol in [Protocol::Tcp, Protocol::Http] {
        let (targets, proxy) = ([free_addr(), free_addr()], proxy());
        let (mut app, listen) = app(protocol, &targets);
        let pool = app.pools.get_mut("default").unwrap();
        (pool.outlier.consecutive_failures, pool.outlier.ejection) = (1, HOUR);
        pool.balance.policy = Policy::RoundRobin;
        serve(&proxy, &app).await;
        for running in targets {
            let server = TcpListener::bind(running).await.unwrap();
            for _ in 0..20 {
                let mut client = connect(listen).await;
                send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
                let (mut upstream, _) = timeout(TIMEOUT, server.accept()).await.unwrap().unwrap();
                read_head(&mut upstream).await.unwrap();
                send(&mut upstream, "HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await;
                assert_eq!(status(&read_head(&mut client).await.unwrap()), 204);
            }
            eventually("the target is ejected", || proxy.status()[0].targets[1].endpoints[0].ejected).await;
        }
    }
}
