//! Spreads a port's new TCP connections over the workers in turn, as long as they are rare.
//!
//! The kernel chooses a worker by hashing the client's address and port. That is even for thousands of connections, but
//! can put most of a few busy ones, such as those of gRPC clients, on one worker. A handoff costs a wake-up of another
//! thread, so each worker makes only a few in each tick of its clock, and leaves the rest to the hash.

use std::{
    cell::Cell,
    net::{SocketAddr, TcpStream},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use tokio::sync::{mpsc, watch};

use crate::port::ListenerState;

/// How many connections a worker assigns in turn per clock tick.
const PER_TICK_MAX: u8 = 16;
/// How many connections may wait for a worker. While it is stalled, further ones stay with the worker that accepted them.
const QUEUED_MAX: usize = 64;

/// A connection that one worker has accepted, and another is to serve.
pub(crate) struct Handoff {
    pub(crate) listener: Arc<ListenerState>,
    pub(crate) stream: TcpStream,
    pub(crate) peer: SocketAddr,
    /// Keeps the port from closing until the connection has an app.
    pub(crate) _in_transit: watch::Receiver<()>,
}

/// Returns the sending and receiving ends of each worker's queue.
pub(crate) fn queues(workers: usize) -> (Vec<mpsc::Sender<Handoff>>, Vec<mpsc::Receiver<Handoff>>) {
    (0..workers).map(|_| mpsc::channel(QUEUED_MAX)).unzip()
}

/// The clock time at which a worker last assigned a connection in turn, and how many it assigned at that time.
#[derive(Default)]
pub(crate) struct Budget(Cell<(u64, u8)>);

impl Budget {
    /// Returns the worker whose turn it is on the listener's port; `None` if the budget for the time `now` is used up.
    pub(crate) fn next_worker(&self, listener: &ListenerState, workers: usize, now: u64) -> Option<usize> {
        let (at, used) = self.0.get();
        let used = if at == now { used } else { 0 };
        if used == PER_TICK_MAX {
            return None;
        }
        self.0.set((now, used + 1));
        // Ports start with different workers, because each may get only one connection.
        let turn = listener.turns.fetch_add(1, Relaxed).wrapping_add(listener.id);
        usize::try_from(turn % workers as u64).ok()
    }
}
