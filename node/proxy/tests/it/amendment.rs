//! Tests of changing the targets of a generation while it runs.

use std::net::SocketAddr;

use flotilla_proxy::{
    Amendment, App, Proxy,
    model::{
        PoolSettings,
        Protocol::{Http, Tcp},
    },
};
use flotilla_spec::Target;

use crate::support::*;

/// Returns `app` with these targets, and a TCP check.
fn with_targets(app: &App, targets: &[SocketAddr]) -> App {
    let mut pool = PoolSettings::new(targets.iter().map(ToString::to_string));
    (pool.check.interval, pool.check.rise) = (std::time::Duration::from_millis(20), 1);
    modified(app.clone(), |app| drop(app.pools.insert("default".into(), pool)))
}

fn begin(proxy: &Proxy, app: &App) -> Amendment {
    proxy.begin_amendment(proxy.compile_app(app.clone()).unwrap()).unwrap()
}

async fn amend(proxy: &Proxy, app: &App) {
    let mut amendment = begin(proxy, app);
    eventually("the generation is amended", || proxy.try_amend(&mut amendment).unwrap()).await;
}

#[tokio::test]
async fn an_amended_generation_keeps_its_share_and_its_counters() {
    let (old, new) = (Origin::http("old").await, Origin::http("new").await);
    let (proxy, (stable, listen)) = (proxy(), app(Http, &[old.address]));
    let canary = modified(stable.clone(), |app| app.generation += 1);
    serve(&proxy, &stable).await;
    proxy.prepare(canary.clone()).await.unwrap();
    proxy.share("web", canary.generation, 30, stable.generation).unwrap();
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await, (200, "old".to_owned()));

    for app in [&stable, &canary] {
        amend(&proxy, &with_targets(app, &[new.address])).await;
    }
    assert_eq!(get(&mut client, "/").await, (200, "new".to_owned()));
    assert_eq!(Vec::from_iter(proxy.status().iter().map(|status| status.percent)), [70, 30]);
    let requests = || proxy.status().iter().map(|status| status.tally.requests).sum::<u64>();
    eventually("both requests are counted", || requests() == 2).await;
    assert_eq!(proxy.audit().await, []);
}

#[tokio::test]
async fn a_working_target_stays_until_its_replacement_passes_a_check() {
    let (old, later) = (Origin::http("old").await, free_addr());
    let (proxy, (app, listen)) = (proxy(), app(Http, &[old.address]));
    serve(&proxy, &app).await;
    let mut amendment = begin(&proxy, &with_targets(&app, &[later]));
    let tried = proxy.try_targets("web", "default", &[Target::new(later.to_string(), 1)]).await.unwrap();
    assert_eq!(tried[0].endpoints[0].available, Some(true), "the running pool has no check");
    assert!(!proxy.try_amend(&mut amendment).unwrap());
    assert_eq!(get(&mut connect(listen).await, "/").await, (200, "old".to_owned()));

    let _listener = tokio::net::TcpListener::bind(later).await.unwrap();
    eventually("the generation is amended", || proxy.try_amend(&mut amendment).unwrap()).await;
    assert_eq!(*proxy.status()[0].targets[0].target, later.to_string());
    let tried =
        proxy.try_targets("web", "default", &[Target::new(free_addr().to_string(), 1)]).await.unwrap();
    assert_eq!(tried[0].endpoints[0].available, Some(false));
}

#[tokio::test]
async fn a_session_from_before_an_amendment_belongs_to_its_generation() {
    let (old, new) = (Origin::echo().await, Origin::echo().await);
    let (proxy, (app, listen)) = (proxy(), app(Tcp, &[old.address]));
    serve(&proxy, &app).await;
    let mut session = connect(listen).await;
    send(&mut session, "a").await;
    assert_eq!(receive(&mut session, 1).await, b"a");

    amend(&proxy, &with_targets(&app, &[new.address])).await;
    send(&mut session, "b").await;
    assert_eq!(receive(&mut session, 1).await, b"b");
    assert_eq!(proxy.status()[0].pins, 1);
    proxy.abort_in_flight("web");
    eventually("the session is closed", || proxy.status()[0].pins == 0).await;
}
