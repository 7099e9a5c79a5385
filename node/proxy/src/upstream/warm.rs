//! Opens connections to endpoints in advance, so that the first byte of a request waits for no handshake.
//!
//! This goes on for as long as a pool runs, from the preparation of its first generation until the last one has
//! released its ports. Each worker looks at every endpoint that may be chosen and opens the connections that are
//! missing there: at the beginning, after requests have taken some, and before the oldest would be idle for too long.
//! [`crate::upstream::pool`] manages the idle connections after that.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::task::JoinSet;

use crate::{
    control::Running,
    http::{h2::link::Carrier, link::Link},
    upstream::{EndpointSet, connect::open_ahead, pool::LocalEndpoint},
    worker::Worker,
};

/// Largest number of connections that one worker opens at the same time. Further ones are opened in the next round of
/// upkeep.
const OPENING_MAX: usize = 64;
/// How long opening one connection may take, TLS handshake included.
const TIME_MAX: Duration = Duration::from_secs(10);

/// The pools whose connections one worker opens in advance.
#[derive(Default)]
pub(crate) struct Warmth {
    pools: RefCell<Vec<Pool>>,
    opening: RefCell<JoinSet<()>>,
}

/// A pool, with the endpoints of its last published set.
struct Pool {
    running: Weak<Running>,
    set: Arc<EndpointSet>,
    /// The endpoints that may be chosen.
    endpoints: Vec<Rc<LocalEndpoint>>,
}

impl Warmth {
    pub(crate) fn add(&self, running: Weak<Running>) {
        self.pools.borrow_mut().push(Pool { running, set: Arc::default(), endpoints: Vec::new() });
    }

    /// Opens the connections that are missing.
    pub(crate) fn top_up(&self, worker: &Rc<Worker>) {
        let mut opening = self.opening.borrow_mut();
        while opening.try_join_next().is_some() {}
        let mut pools = self.pools.borrow_mut();
        pools.retain_mut(|pool| pool.refresh(worker));
        for endpoint in pools.iter().flat_map(|pool| &pool.endpoints) {
            for _ in 0..endpoint.missing(worker.clock.now()) {
                if opening.len() >= OPENING_MAX {
                    return;
                }
                endpoint.opens();
                opening.spawn_local(open_one(Rc::clone(worker), Rc::clone(endpoint)));
            }
        }
    }
}

impl Pool {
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

async fn open_one(worker: Rc<Worker>, endpoint: Rc<LocalEndpoint>) {
    let timer = worker.clock.timer();
    let opened = open_ahead(&worker.clock, &timer, worker.clock.after(TIME_MAX), &endpoint).await;
    let now = worker.clock.now();
    let Some(stream) = opened else { return endpoint.opened(false, now) };
    endpoint.opened(true, now);
    if endpoint.speaks_http2(&stream, endpoint.protocol_ahead()) {
        let carrier = Carrier::open(&worker, &endpoint.cells, stream, None);
        let _shared_with_all = endpoint.share(carrier, now).await;
    } else {
        endpoint.put(Link::new(stream, &endpoint.cells), now);
    }
}
