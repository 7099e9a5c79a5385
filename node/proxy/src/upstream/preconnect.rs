//! Opens connections to endpoints in advance, so that the first byte of a request waits for no handshake.
//!
//! This goes on for as long as a pool runs, from the preparation of its first generation until the last one has
//! released its ports. Each worker looks at every endpoint that may be chosen and opens the connections that are
//! missing there: at the beginning, after requests have taken some, and before the oldest would be idle for too long.
//! [`crate::upstream::conn_pool`] manages the idle connections after that.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::task::JoinSet;

use crate::{
    control::RunningPool,
    http::{h2::client::ClientConn, upstream_conn::UpstreamConn},
    upstream::{EndpointSet, conn_pool::LocalEndpoint, connect::preconnect},
    worker::Worker,
};

/// Largest number of connections that one worker opens at the same time. Further ones are opened in the next round of
/// upkeep.
const CONCURRENT_PRECONNECTS_MAX: usize = 64;
/// How long opening one connection may take, TLS handshake included.
const PRECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The pools whose connections one worker opens in advance.
#[derive(Default)]
pub(crate) struct Preconnector {
    pools: RefCell<Vec<PreconnectPool>>,
    tasks: RefCell<JoinSet<()>>,
}

/// A pool, with the endpoints of its last published set.
struct PreconnectPool {
    running: Weak<RunningPool>,
    set: Arc<EndpointSet>,
    /// The endpoints that may be chosen.
    endpoints: Vec<Rc<LocalEndpoint>>,
}

impl Preconnector {
    pub(crate) fn add(&self, running: Weak<RunningPool>) {
        self.pools.borrow_mut().push(PreconnectPool { running, set: Arc::default(), endpoints: Vec::new() });
    }

    /// Opens the connections that are missing.
    pub(crate) fn replenish(&self, worker: &Rc<Worker>) {
        let mut tasks = self.tasks.borrow_mut();
        while tasks.try_join_next().is_some() {}
        let mut pools = self.pools.borrow_mut();
        pools.retain_mut(|pool| pool.refresh(worker));
        for endpoint in pools.iter().flat_map(|pool| &pool.endpoints) {
            for _ in 0..endpoint.preconnects_needed(worker.clock.now()) {
                if tasks.len() >= CONCURRENT_PRECONNECTS_MAX {
                    return;
                }
                endpoint.begin_preconnect();
                tasks.spawn_local(preconnect_one(Rc::clone(worker), Rc::clone(endpoint)));
            }
        }
    }
}

impl PreconnectPool {
    /// Updates the endpoints. Returns false if the pool does not run any more.
    fn refresh(&mut self, worker: &Worker) -> bool {
        let Some(running) = self.running.upgrade() else { return false };
        let set = running.upstream.set().load_full();
        if !Arc::ptr_eq(&set, &self.set) {
            let local = |&index: &u32| running.endpoint(worker, &set.endpoints[index as usize]);
            self.endpoints = set.available.iter().map(local).collect();
            self.set = set;
        }
        true
    }
}

async fn preconnect_one(worker: Rc<Worker>, endpoint: Rc<LocalEndpoint>) {
    let timer = worker.clock.timer();
    let opened = preconnect(&worker.clock, &timer, worker.clock.after(PRECONNECT_TIMEOUT), &endpoint).await;
    let now = worker.clock.now();
    let Some(stream) = opened else { return endpoint.finish_preconnect(false, now) };
    endpoint.finish_preconnect(true, now);
    if endpoint.detect_http2(&stream, endpoint.preconnect_protocol()) {
        let client_conn = ClientConn::open(&worker, &endpoint.app_metrics, stream, None);
        let _first_stream = endpoint.add_multiplexed(client_conn, now).await;
    } else {
        endpoint.checkin(UpstreamConn::new(stream, &endpoint.app_metrics), now);
    }
}
