//! Idle connections without a task.
//!
//! A task and a place in the runtime's reactor take more than a KiB, and most connections that clients keep alive wait
//! for minutes. A connection that was idle for [`PARK_AFTER`] is therefore parked: a socket in a set that the kernel
//! watches, and a quarter of a KiB here. It gets a task again when its client sends something or hangs up, when it has
//! been idle for too long, and when it is asked to go.
//!
//! In a crowd, a connection is parked right after its first response. Thousands of clients that connect at once, as
//! after the loss of another node, then never have a task each. One that goes on asking is brought back once.

use std::{
    cell::{OnceCell, RefCell},
    io, mem,
    rc::Rc,
    time::Duration,
};

use mio::{Events, Interest, Poll, Registry, Token};
use slab::Slab;
use tokio::{
    io::unix::AsyncFd,
    net::TcpStream,
    task::{spawn_local, yield_now},
};

use super::{
    connection::{Connection, Downstream},
    deadline::Deadline,
    headers::ClientInfo,
    run_connection,
    upstream::PrivateConnections,
};
use crate::{
    generation::session::AdmittedConnection,
    metrics::AppMetrics,
    port::ListenerRef,
    tcp::socket::LazySocket,
    worker::{Worker, epoll_set},
};

/// How long a connection is idle before it is parked. Short, so that memory follows the number of active clients, but
/// longer than the pauses of a client that asks once a second: parking and bringing back cost four system calls, an
/// allocation and a task.
pub(crate) const PARK_AFTER: Duration = Duration::from_secs(2);
/// Number of open connections of the node above which new ones are parked without waiting for [`PARK_AFTER`].
const EAGER_PARK_THRESHOLD: usize = 512;
/// How many connections are brought back before others get their turn.
const UNPARK_BATCH_SIZE: usize = 256;

/// The parked connections of one worker.
#[derive(Default)]
pub(crate) struct ParkedConnections {
    /// The set of sockets that the kernel watches. Created with the first connection that is parked.
    epoll: OnceCell<Registry>,
    slots: RefCell<Slab<Slot>>,
}

/// A parked connection. What the regular check needs stands here, so that it reads little memory.
struct Slot {
    /// When the connection has been idle for too long, in milliseconds of the worker's clock.
    idle_deadline: u64,
    /// The place of the connection in the order in which connections are asked to go.
    drain_order: u16,
    parked: Box<ParkedConnection>,
}

/// The rest of a parked connection, needed only to bring it back.
struct ParkedConnection {
    stream: mio::net::TcpStream,
    listener: ListenerRef,
    client_info: ClientInfo,
    requests: u32,
    /// Counters of the app that took the latest request.
    metrics: Rc<AppMetrics>,
    private_conns: PrivateConnections,
    guard: AdmittedConnection,
}

pub(super) fn should_park_eagerly(worker: &Worker) -> bool {
    worker.shared.admission.open_connections() > EAGER_PARK_THRESHOLD
}

/// Parks an idle connection that holds no bytes. A connection that cannot be watched goes on with a task.
pub(super) fn park<C: Downstream>(connection: Connection<C>, guard: AdmittedConnection) {
    let Connection {
        io,
        worker,
        listener,
        client_info,
        deadline,
        metrics,
        private_conns,
        requests,
        drain_order,
        ..
    } = connection;
    let idle_deadline = deadline.hard_deadline();
    drop(deadline);
    let stream = match io.into_std() {
        Ok(stream) => mio::net::TcpStream::from_std(stream),
        Err(error) => return tracing::warn!(%error, "park a connection"),
    };
    let slot = Slot {
        idle_deadline,
        drain_order,
        parked: Box::new(ParkedConnection {
            stream,
            listener,
            client_info,
            requests,
            metrics,
            private_conns,
            guard,
        }),
    };
    worker.parking.add(&worker, slot);
}

impl ParkedConnections {
    fn add(&self, worker: &Rc<Worker>, mut slot: Slot) {
        let mut slots = self.slots.borrow_mut();
        let entry = slots.vacant_entry();
        let token = Token(entry.key());
        let registered = self
            .registry(worker)
            .and_then(|epoll| epoll.register(&mut slot.parked.stream, token, Interest::READABLE));
        match registered {
            Ok(()) => {
                slot.parked.metrics.parked.inc();
                entry.insert(slot);
            }
            Err(error) => {
                tracing::debug!(%error, "watch a parked connection");
                unpark(worker, slot);
            }
        }
    }

    fn registry(&self, worker: &Rc<Worker>) -> io::Result<&Registry> {
        if let Some(epoll) = self.epoll.get() {
            return Ok(epoll);
        }
        let (registry, poll) = epoll_set::create()?;
        spawn_local(poll_parked(Rc::clone(worker), poll));
        Ok(self.epoll.get_or_init(|| registry))
    }

    /// Gives a task to each connection that was idle for too long or is asked to go.
    pub(crate) fn wake_due(&self, worker: &Rc<Worker>) {
        let now = worker.clock.now();
        let is_due = |slot: &Slot| slot.idle_deadline <= now || worker.should_drain(slot.drain_order);
        let due: Vec<usize> =
            self.slots.borrow().iter().filter(|(_, slot)| is_due(slot)).map(|(key, _)| key).collect();
        due.into_iter().for_each(|key| self.wake(worker, key));
    }

    /// Gives a task to every parked connection.
    pub(crate) fn wake_all(&self, worker: &Rc<Worker>) {
        let all: Slab<Slot> = mem::take(&mut *self.slots.borrow_mut());
        all.into_iter().for_each(|(_, slot)| self.deregister_and_unpark(worker, slot));
    }

    fn wake(&self, worker: &Rc<Worker>, key: usize) {
        let slot = self.slots.borrow_mut().try_remove(key);
        if let Some(slot) = slot {
            self.deregister_and_unpark(worker, slot);
        }
    }

    fn deregister_and_unpark(&self, worker: &Rc<Worker>, mut slot: Slot) {
        slot.parked.metrics.parked.dec();
        if let Some(epoll) = self.epoll.get()
            && let Err(error) = epoll.deregister(&mut slot.parked.stream)
        {
            tracing::warn!(%error, "forget a parked connection");
        }
        unpark(worker, slot);
    }
}

/// Waits for parked connections whose clients did something, and gives them a task again. Never ends while the runtime
/// lives.
async fn poll_parked(worker: Rc<Worker>, mut poll: AsyncFd<Poll>) {
    let mut events = Events::with_capacity(UNPARK_BATCH_SIZE);
    // Waiting fails only when the runtime shuts down.
    while let Ok(mut ready) = poll.readable_mut().await {
        let polled = ready.get_inner_mut().poll(&mut events, Some(Duration::ZERO));
        if let Err(error) = &polled {
            tracing::warn!(%error, "look at parked connections");
        }
        if polled.is_err() || events.is_empty() {
            ready.clear_ready();
            continue;
        }
        events.iter().for_each(|event| worker.parking.wake(&worker, event.token().0));
        yield_now().await;
    }
}

/// Gives a parked connection a task again.
fn unpark(worker: &Rc<Worker>, slot: Slot) {
    let Slot { idle_deadline, drain_order, parked } = slot;
    let ParkedConnection { stream, listener, client_info, requests, private_conns, guard, .. } = *parked;
    let stream = match TcpStream::from_std(stream.into()) {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "bring a parked connection back"),
    };
    let worker_config = listener.binding.current_config(worker);
    let mut connection = Connection::with_deadline(
        LazySocket::from(stream),
        Deadline::new(&worker.clock),
        Rc::clone(worker),
        listener,
        &worker_config,
        client_info,
    );
    connection.private_conns = private_conns;
    connection.resume(requests, drain_order, idle_deadline);
    spawn_local(run_connection(connection, None, guard));
}
