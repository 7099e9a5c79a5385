//! Opens connections to upstream endpoints in advance, so that a request does not have to wait for a handshake.
//!
//! Preconnecting runs for an upstream pool from the time that the first config generation with the pool is prepared,
//! until the last one has released its ports. Each worker thread checks every available endpoint and opens the missing
//! connections: at startup, after requests have taken idle connections, and before the oldest connection would reach
//! its idle timeout. Once open, the connections are managed by [`crate::upstream::conn_pool`].

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::task::JoinSet;

use crate::{
    upstream::{
        EndpointSet,
        conn::UpstreamConn,
        conn_pool::{Holder, LocalEndpoint},
        dial::preconnect,
        h2::ClientConn,
        pool::RunningPool,
    },
    worker::Worker,
};

/// Maximum number of concurrent preconnects per worker. Further connections are opened in the next maintenance pass.
const CONCURRENT_PRECONNECTS_MAX: usize = 64;
/// Timeout for opening one upstream connection in advance of any request, including the TLS handshake.
const PRECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens upstream connections in advance for the pools that are registered with it, on one worker.
#[derive(Default)]
pub(crate) struct Preconnector {
    pools: RefCell<Vec<PreconnectPool>>,
    tasks: RefCell<JoinSet<()>>,
}

/// A pool whose upstream connections are opened in advance, with its most recently published endpoints.
struct PreconnectPool {
    running: Weak<RunningPool>,
    set: Arc<EndpointSet>,
    /// The pool's endpoints that are available for load balancing, to which connections are opened in advance.
    endpoints: Vec<Rc<LocalEndpoint>>,
}

impl Preconnector {
    pub(crate) fn add(&self, running: Weak<RunningPool>) {
        self.pools.borrow_mut().push(PreconnectPool { running, set: Arc::default(), endpoints: Vec::new() });
    }

    pub(crate) fn pools(&self) -> Vec<Weak<RunningPool>> {
        self.pools.borrow().iter().map(|pool| Weak::clone(&pool.running)).collect()
    }

    /// Opens upstream connections in advance for each endpoint that has fewer idle connections than configured.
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
    /// Updates the list of endpoints to preconnect to from the pool's current endpoint set. Returns false if the pool
    /// has stopped.
    fn refresh(&mut self, worker: &Worker) -> bool {
        let Some(running) = self.running.upgrade() else { return false };
        let set = running.upstream.set().load_full();
        if !Arc::ptr_eq(&set, &self.set) {
            let local = |&index: &u32| running.endpoint(worker, &worker.apps, &set.endpoints[index as usize]);
            self.endpoints = set.available.iter().map(local).collect();
            self.set = set;
        }
        true
    }
}

async fn preconnect_one(worker: Rc<Worker>, endpoint: Rc<LocalEndpoint>) {
    let timer = worker.clock.timer();
    let opened = preconnect(&worker, &timer, worker.clock.after(PRECONNECT_TIMEOUT), &endpoint).await;
    let now = worker.clock.now();
    let Some(stream) = opened else { return endpoint.finish_preconnect(false, now) };
    endpoint.finish_preconnect(true, now);
    if endpoint.detect_http2(&stream, endpoint.preconnect_protocol()) {
        let client_conn = ClientConn::open(&worker, &endpoint.app_metrics, stream, None);
        let _first_stream = endpoint.add_multiplexed(client_conn, Holder::Request).await;
    } else {
        endpoint.checkin(UpstreamConn::new(stream, &endpoint.app_metrics), now);
    }
}
