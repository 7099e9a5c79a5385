//! Tests which pools filters call, and when.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use flotilla_proxy::{
    App,
    model::{FilterSettings, PoolSettings, Protocol},
};
use flotilla_spec::FilterFailure;

use super::*;

/// Requests `/NAME` from the pool `svc`.
const FETCH: &str = r#"(data (i32.const 128) "svc")
    (data (i32.const 144) "\03\00\00\00\07\00\00\00\03\00\00\00\05\00\00\00\02\00\00\00\0a\00\00\00\01\00\00\00"
        ":method\00GET\00:path\00/NAME\00:authority\00a\00")
    (func $fetch (drop (call $call (i32.const 128) (i32.const 3) (i32.const 144) (i32.const 62) (i32.const 0) (i32.const 0)
        (i32.const 0) (i32.const 0) (i32.const 9000) (i32.const 256))))"#;
const AT_START: &str =
    r#"(func (export "proxy_on_configure") (param i32 i32) (result i32) (call $fetch) i32.const 1)"#;
const REPEAT: &str =
    r#"(func (export "proxy_on_http_call_response") (param i32 i32 i32 i32 i32) (call $fetch))"#;
const TIMER: &str = r#"(func (export "proxy_on_tick") (param i32) (call $fetch))
    (func (export "proxy_on_configure") (param i32 i32) (result i32) (i32.eqz (call $period (i32.const 5))))"#;
/// Longer than the period of [`TIMER`], so that its calls overlap.
const DELAY: Duration = Duration::from_millis(20);

/// The filter's name and the service's number, for each call that was still waiting when its response was due.
type Calls = Arc<Mutex<Vec<(char, usize)>>>;

fn calling(name: char, functions: &str) -> Vec<FilterSettings> {
    vec![filter("calls", &(FETCH.replace("NAME", &name.to_string()) + functions), FilterFailure::Closed)]
}

async fn service(number: usize, delay: Duration, calls: &Calls) -> Origin {
    let calls = Arc::clone(calls);
    Origin::new(move |mut stream| {
        let calls = Arc::clone(&calls);
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await
                && tokio::time::timeout(delay, stream.read_u8()).await.is_err()
            {
                calls.lock().unwrap().push((head.chars().nth("GET /".len()).unwrap(), number));
                send(&mut stream, "HTTP/1.1 204 No Content\r\n\r\n").await;
            }
        })
    })
    .await
}

/// Waits for a period in which exactly these calls are made.
async fn wait_for_calls(calls: &Calls, expected: &BTreeSet<(char, usize)>, step: &str) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        calls.lock().unwrap().clear();
        tokio::time::sleep(4 * DELAY).await;
        let seen = BTreeSet::from_iter(calls.lock().unwrap().clone());
        if seen == *expected {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{step}: {seen:?} instead of {expected:?}");
    }
}

#[tokio::test]
async fn in_any_history_of_versions_a_filter_calls_the_pools_of_the_stable_one_that_has_it() {
    let (origin, calls) = (Origin::http("").await, Calls::default());
    let services = [service(0, DELAY, &calls).await, service(1, DELAY, &calls).await];
    for (seed, functions) in (0..).zip([TIMER, &[AT_START, REPEAT].concat()]) {
        let (proxy, mut random) = (proxy(), Random(seed));
        let (base, listen) = app(Protocol::Http, &[origin.address]);
        let version = |generation, (name, number): (char, usize)| {
            let mut config = App { generation, filters: calling(name, functions), ..base.clone() };
            config.pools.insert("svc".into(), pool(&[services[number].address]));
            config
        };
        let (mut serving, mut stable) = (1, ('A', 0));
        serve(&proxy, &version(serving, stable)).await;
        for generation in 2..10 {
            let step = format!("seed {seed}, generation {generation}");
            let new = (random.pick(&['A', 'B']), 1 - stable.1);
            proxy.prepare(version(generation, new)).await.unwrap();
            if random.pick(&[true, false]) {
                proxy.share("web", generation, 99, serving).unwrap();
            }
            assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
            wait_for_calls(&calls, &[stable, if new.0 == stable.0 { stable } else { new }].into(), &step)
                .await;
            let mut removed = generation;
            if random.pick(&[true, false]) {
                proxy.serve("web", generation).unwrap();
                (removed, serving, stable) = (serving, generation, new);
            }
            proxy.remove("web", removed, None).unwrap();
            wait_for_calls(&calls, &[stable].into(), &step).await;
        }
        proxy.remove("web", serving, None).unwrap();
        wait_for_calls(&calls, &BTreeSet::new(), "the app is deleted").await;
    }
}

#[tokio::test]
async fn each_worker_makes_its_first_call_before_the_version_serves_and_with_its_own_timeout() {
    let (proxy, calls) = (proxy(), Calls::default());
    let slow = service(0, 25 * DELAY, &calls).await;
    let (mut config, _) = app(Protocol::Http, &[slow.address]);
    // This pool has no endpoint until its name is resolved and checked.
    config.pools.insert("svc".into(), PoolSettings::new([format!("localhost:{}", slow.address.port())]));
    (config.filters, config.timeouts.response_header) = (calling('A', AT_START), Some(DELAY));
    proxy.prepare(config).await.unwrap();
    eventually("both workers get a response", || calls.lock().unwrap().len() == 2).await;
}

#[tokio::test]
async fn a_version_waits_for_the_first_calls_of_its_filter_but_not_for_a_long_poll() {
    for (delay, responses) in [(10 * DELAY, 2), (Duration::from_secs(3600), 0)] {
        let (proxy, calls) = (proxy(), Calls::default());
        let rules = service(0, delay, &calls).await;
        let (mut config, _) = app(Protocol::Http, &[rules.address]);
        config.pools.insert("svc".into(), pool(&[rules.address]));
        let functions = FETCH.replace("NAME", "A").replace("9000", "3600000") + AT_START;
        config.filters = vec![filter("calls", &functions, FilterFailure::Closed)];
        tokio::time::timeout(3 * TIMEOUT, proxy.shift(config)).await.unwrap().unwrap();
        assert_eq!(calls.lock().unwrap().len(), responses);
    }
}

#[tokio::test]
async fn a_superseded_filter_keeps_running_until_its_version_drains() {
    let (proxy, calls) = (proxy(), Calls::default());
    let rules = service(0, DELAY, &calls).await;
    let (mut base, _) = app(Protocol::Http, &[rules.address]);
    base.pools.insert("svc".into(), pool(&[rules.address]));
    for (generation, name) in [(1, 'A'), (2, 'B')] {
        serve(&proxy, &App { generation, filters: calling(name, TIMER), ..base.clone() }).await;
    }
    // The first period may still have calls from before the shift.
    for step in ["after the shift", "during the bake"] {
        wait_for_calls(&calls, &[('A', 0), ('B', 0)].into(), step).await;
    }
    proxy.drain("web", 1).unwrap();
    wait_for_calls(&calls, &[('B', 0)].into(), "the rollout has ended").await;
}

#[tokio::test]
async fn a_version_with_the_filter_of_a_draining_one_waits_for_its_first_calls() {
    let (proxy, calls) = (proxy(), Calls::default());
    let rules = service(0, DELAY, &calls).await;
    let (mut base, _) = app(Protocol::Http, &[rules.address]);
    base.pools.insert("svc".into(), pool(&[rules.address]));
    let filtered = |generation| App { generation, filters: calling('A', AT_START), ..base.clone() };
    proxy.shift(filtered(1)).await.unwrap();
    serve(&proxy, &App { generation: 2, ..base.clone() }).await;
    proxy.drain("web", 1).unwrap();
    proxy.prepare(filtered(3)).await.unwrap();
    // The service runs on this thread, so it cannot have responded yet.
    let status = proxy.status_of(["web"]).into_iter().find(|status| status.generation == 3).unwrap();
    assert!(
        status
            .targets
            .iter()
            .any(|target| target.dependency == flotilla_proxy::Dependency::Filter("calls".into()))
    );
}
