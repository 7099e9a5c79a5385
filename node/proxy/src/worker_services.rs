//! The runtime services of one worker thread: its clock, pools, metrics and random numbers.
//!
//! Code that needs only these services takes them instead of the whole worker, and so does not depend on the protocol
//! modules.

use std::{cell::Cell, rc::Rc, sync::Arc};

use flotilla_http::{
    head::Head,
    pool::{ObjectPool, WriteBufferPool},
    window_budget::WindowBudget,
};
use flotilla_net::{
    metrics::{LimitMetrics, Registry},
    runtime::{buffers::ReadBufferPool, clock::Clock, descriptors::Ceiling, pipe::PipePool},
};

use crate::limit::memory::{MemoryBudget, WorkerBudget};

pub(crate) struct Services {
    /// The index of this worker thread among the proxy's workers.
    pub(crate) index: usize,
    pub(crate) clock: Clock,
    pub(crate) buffers: Rc<ReadBufferPool>,
    pub(crate) write_buffers: Rc<WriteBufferPool>,
    pub(crate) pipes: PipePool,
    /// Pool of reusable message heads (status and headers) for HTTP/2 responses, which are decoded before the
    /// requesting task polls for them.
    pub(crate) heads: Rc<ObjectPool<Head>>,
    /// The part of the process's memory budget that is available for growing flow-control windows.
    pub(crate) window_budget: Arc<WindowBudget>,
    pub(crate) memory: Rc<WorkerBudget>,
    pub(crate) descriptors: Ceiling,
    pub(crate) registry: Registry,
    pub(crate) limit_metrics: Rc<LimitMetrics>,
    random: Cell<u64>,
}

impl Services {
    pub(crate) fn new(
        index: usize,
        window_budget: Arc<WindowBudget>,
        memory: Arc<MemoryBudget>,
        descriptors: Ceiling,
    ) -> Services {
        let registry = Registry::default();
        Services {
            index,
            clock: Clock::new(),
            buffers: Rc::default(),
            write_buffers: Rc::default(),
            pipes: PipePool::new(descriptors.halved()),
            heads: Rc::default(),
            window_budget,
            memory: Rc::new(WorkerBudget::new(memory)),
            descriptors,
            limit_metrics: registry.add(LimitMetrics::new()),
            registry,
            random: Cell::new(random_seed(index)),
        }
    }

    /// Returns 64 random bits for decisions such as picking an endpoint. They are not cryptographically secure
    /// (xorshift64*, Marsaglia 2003).
    pub(crate) fn random(&self) -> u64 {
        let mut x = self.random.get();
        x ^= x >> 12;
        x ^= x << 25;
        x ^= x >> 27;
        self.random.set(x);
        x.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Frees the memory in this worker thread's buffer pools that has not been used recently.
    pub(crate) fn shrink(&self) {
        self.pipes.reset_open_failure();
        self.buffers.shrink();
        self.write_buffers.shrink();
        self.heads.shrink();
    }
}

/// Returns a seed that differs between workers and between starts. It is never 0, which is a fixed point of xorshift.
fn random_seed(index: usize) -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(index) | 1
}
