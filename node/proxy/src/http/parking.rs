//! Parks idle keep-alive connections, so that they need no task.
//!
//! A task and a registration with the runtime's reactor take more than a KiB, and most keep-alive connections are idle
//! for minutes. A connection that has been idle for [`PARK_AFTER`] is therefore parked: its socket goes into an epoll
//! set, and a quarter of a KiB of state stays here. It gets a task again when its client sends data or disconnects,
//! when its idle timeout expires, and when it is due to be drained.
//!
//! When the node has many connections, a new one is parked right after its first response. Thousands of clients that
//! connect at once, as after the loss of another node, then never need a task each. A connection that continues to send
//! requests is unparked once.

use std::{
    cell::{OnceCell, RefCell},
    io, mem,
    rc::Rc,
    time::Duration,
};

use flotilla_net::{
    metrics::AppMetrics,
    runtime::{epoll_set, task::spawn_detached},
};
use flotilla_rules::headers::ClientInfo;
use mio::{Events, Interest, Poll, Registry, Token};
use slab::Slab;
use tokio::{io::unix::AsyncFd, net::TcpStream, task::yield_now};

use super::{
    connection::{Connection, Downstream},
    deadline::Deadline,
    run_connection,
    upstream::PrivateConnections,
    worker::HttpWorker,
};
use crate::{
    tcp::socket::LazySocket,
    worker::{Worker, port::ListenerRef, shared_connection::ConnectionGuard},
};

/// How long a keep-alive connection is idle before it is parked, that is, kept open without a task. A short time makes
/// memory use depend only on the number of active clients. But parking and unparking cost four system calls, an
/// allocation and a task, so the time is long enough not to park a client that sends one request per second.
pub(crate) const PARK_AFTER: Duration = Duration::from_secs(2);
/// Number of open connections on the node above which new keep-alive connections are parked as soon as they are idle,
/// instead of after [`PARK_AFTER`]. A parked connection stays open without a task.
const EAGER_PARK_THRESHOLD: usize = 512;
/// How many parked idle connections are resumed before yielding to other tasks.
const UNPARK_BATCH_SIZE: usize = 256;

/// The parked connections of one worker: idle keep-alive connections that stay open without a task.
#[derive(Default)]
pub(crate) struct ParkedConnections {
    /// The epoll set that watches the sockets of parked connections (idle, without a task). Created when the first
    /// connection is parked.
    epoll: OnceCell<Registry>,
    slots: RefCell<Slab<Slot>>,
}

/// A parked connection (idle, without a task). The fields that the periodic timeout check needs are stored inline, so
/// that the check touches little memory.
struct Slot {
    /// When the idle timeout expires, in milliseconds of the worker's clock.
    idle_deadline: u64,
    /// A random rank that determines when this idle connection is closed during a drain, relative to the others.
    drain_order: u16,
    parked: Box<ParkedConnection>,
}

/// The state of a parked connection (one that is idle and has no task) that is needed only when the connection resumes.
struct ParkedConnection {
    stream: mio::net::TcpStream,
    listener: ListenerRef,
    client_info: ClientInfo,
    requests: u32,
    /// Metrics of the app that served the latest request on this idle keep-alive connection.
    metrics: Rc<AppMetrics>,
    private_conns: PrivateConnections,
    guard: ConnectionGuard,
}

pub(super) fn should_park_eagerly(worker: &Worker) -> bool {
    worker.shared.admission.open_connections() > EAGER_PARK_THRESHOLD
}

/// Parks an idle connection that has no buffered bytes, so that it stays open without a task. If it cannot be
/// registered with epoll, it continues in a task.
pub(super) fn park<C: Downstream>(connection: Connection<C>, guard: ConnectionGuard) {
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
        Err(error) => return tracing::warn!(%error, "failed to park a connection"),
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
    fn add(&self, worker: &Rc<HttpWorker>, mut slot: Slot) {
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
                tracing::debug!(%error, "failed to register a parked connection");
                unpark(worker, slot);
            }
        }
    }

    fn registry(&self, worker: &Rc<HttpWorker>) -> io::Result<&Registry> {
        if let Some(epoll) = self.epoll.get() {
            return Ok(epoll);
        }
        let (registry, poll) = epoll_set::create()?;
        worker.essential_tasks.spawn(poll_parked(Rc::clone(worker), poll));
        Ok(self.epoll.get_or_init(|| registry))
    }

    /// Resumes each parked connection (idle, without a task) whose idle timeout has expired or that is due to be
    /// drained.
    pub(crate) fn wake_due(&self, worker: &Rc<HttpWorker>) {
        let now = worker.clock.now();
        let is_due = |slot: &Slot| slot.idle_deadline <= now || worker.should_drain(slot.drain_order);
        let due: Vec<usize> =
            self.slots.borrow().iter().filter(|(_, slot)| is_due(slot)).map(|(key, _)| key).collect();
        due.into_iter().for_each(|key| self.wake(worker, key));
    }

    /// Wakes the parked connections (idle keep-alive connections without a task) of banned clients, so that they are
    /// closed.
    pub(crate) fn wake_banned(&self, worker: &Rc<HttpWorker>) {
        let is_banned = |Slot { parked, .. }: &Slot| {
            parked.listener.client(&parked.client_info).is_some_and(|client| worker.bans.contains(client))
        };
        let banned: Vec<usize> =
            self.slots.borrow().iter().filter(|(_, slot)| is_banned(slot)).map(|(key, _)| key).collect();
        banned.into_iter().for_each(|key| self.wake(worker, key));
    }

    /// Resumes every parked connection (an idle keep-alive connection without a task) in a new task.
    pub(crate) fn wake_all(&self, worker: &Rc<HttpWorker>) {
        let all: Slab<Slot> = mem::take(&mut *self.slots.borrow_mut());
        all.into_iter().for_each(|(_, slot)| self.deregister_and_unpark(worker, slot));
    }

    fn wake(&self, worker: &Rc<HttpWorker>, key: usize) {
        let slot = self.slots.borrow_mut().try_remove(key);
        if let Some(slot) = slot {
            self.deregister_and_unpark(worker, slot);
        }
    }

    fn deregister_and_unpark(&self, worker: &Rc<HttpWorker>, mut slot: Slot) {
        slot.parked.metrics.parked.dec();
        if let Some(epoll) = self.epoll.get()
            && let Err(error) = epoll.deregister(&mut slot.parked.stream)
        {
            tracing::warn!(%error, "failed to deregister a parked connection");
        }
        unpark(worker, slot);
    }
}

/// Waits for socket events on parked connections (idle, without a task), and resumes each one that has an event. Runs
/// until the runtime shuts down.
async fn poll_parked(worker: Rc<HttpWorker>, mut poll: AsyncFd<Poll>) {
    let mut events = Events::with_capacity(UNPARK_BATCH_SIZE);
    // Waiting fails only when the runtime shuts down.
    while let Ok(mut ready) = poll.readable_mut().await {
        #[cfg(feature = "test-hooks")]
        flotilla_net::runtime::task::failpoint("parking");
        let polled = ready.get_inner_mut().poll(&mut events, Some(Duration::ZERO));
        if let Err(error) = &polled {
            tracing::warn!(%error, "failed to poll parked connections");
        }
        if polled.is_err() || events.is_empty() {
            ready.clear_ready();
            continue;
        }
        events.iter().for_each(|event| worker.parking.wake(&worker, event.token().0));
        yield_now().await;
    }
}

/// Resumes a parked connection (idle, without a task) in a new task.
fn unpark(worker: &Rc<HttpWorker>, slot: Slot) {
    let Slot { idle_deadline, drain_order, parked } = slot;
    let ParkedConnection { stream, listener, client_info, requests, private_conns, guard, .. } = *parked;
    let stream = match TcpStream::from_std(stream.into()) {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "failed to unpark a connection"),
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
    spawn_detached(run_connection(connection, guard));
}
