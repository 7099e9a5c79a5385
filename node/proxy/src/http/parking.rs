//! Idle connections without a task.
//!
//! A task and a place in the runtime's reactor take more than a KiB, and most connections that clients keep alive wait
//! for minutes. A connection that was idle for [`AFTER`] is therefore parked: a socket in a set that the kernel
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
    ask::PrivateConnections,
    connection::{Client, Connection},
    deadline::Deadline,
    go_on,
    headers::Seen,
};
use crate::{
    metrics::AppCells,
    port::At,
    serving::session::Admitted,
    tcp::socket::Socket,
    worker::{Worker, watched},
};

/// How long a connection is idle before it is parked. Short, so that memory follows the number of active clients, but
/// longer than the pauses of a client that asks once a second: parking and bringing back cost four system calls, an
/// allocation and a task.
pub(crate) const AFTER: Duration = Duration::from_secs(2);
/// Number of open connections of the node above which new ones are parked without waiting for [`AFTER`].
const CROWD: usize = 512;
/// How many connections are brought back before others get their turn.
const BATCH: usize = 256;

/// The parked connections of one worker.
#[derive(Default)]
pub(crate) struct Parking {
    /// The set of sockets that the kernel watches. Created with the first connection that is parked.
    watched: OnceCell<Registry>,
    slots: RefCell<Slab<Slot>>,
}

/// A parked connection. What the regular check needs stands here, so that it reads little memory.
struct Slot {
    /// When the connection has been idle for too long, in milliseconds of the worker's clock.
    until: u64,
    /// The place of the connection in the order in which connections are asked to go.
    lot: u16,
    parked: Box<Parked>,
}

/// The rest of a parked connection, needed only to bring it back.
struct Parked {
    stream: mio::net::TcpStream,
    at: At,
    seen: Seen,
    requests: u32,
    /// Counters of the app that took the latest request.
    cells: Rc<AppCells>,
    private: PrivateConnections,
    admitted: Admitted,
}

pub(super) fn is_crowded(worker: &Worker) -> bool {
    worker.shared.admission.open() > CROWD
}

/// Parks an idle connection that holds no bytes. A connection that cannot be watched goes on with a task.
pub(super) fn park<C: Client>(connection: Connection<C>, admitted: Admitted) {
    let Connection { io, worker, at, seen, deadline, cells, private, requests, lot, .. } = connection;
    let until = deadline.latest();
    drop(deadline);
    let stream = match io.into_std() {
        Ok(stream) => mio::net::TcpStream::from_std(stream),
        Err(error) => return tracing::warn!(%error, "park a connection"),
    };
    let slot = Slot {
        until,
        lot,
        parked: Box::new(Parked { stream, at, seen, requests, cells, private, admitted }),
    };
    worker.parking.add(&worker, slot);
}

impl Parking {
    fn add(&self, worker: &Rc<Worker>, mut slot: Slot) {
        let mut slots = self.slots.borrow_mut();
        let place = slots.vacant_entry();
        let token = Token(place.key());
        let registered = self
            .watch(worker)
            .and_then(|watched| watched.register(&mut slot.parked.stream, token, Interest::READABLE));
        match registered {
            Ok(()) => {
                slot.parked.cells.parked.up();
                place.insert(slot);
            }
            Err(error) => {
                tracing::debug!(%error, "watch a parked connection");
                bring_back(worker, slot);
            }
        }
    }

    fn watch(&self, worker: &Rc<Worker>) -> io::Result<&Registry> {
        if let Some(watched) = self.watched.get() {
            return Ok(watched);
        }
        let (registry, poll) = watched::set()?;
        spawn_local(attend(Rc::clone(worker), poll));
        Ok(self.watched.get_or_init(|| registry))
    }

    /// Gives a task to each connection that was idle for too long or is asked to go.
    pub(crate) fn look_around(&self, worker: &Rc<Worker>) {
        let now = worker.clock.now();
        let is_due = |slot: &Slot| slot.until <= now || worker.asks_to_go(slot.lot);
        let due: Vec<usize> =
            self.slots.borrow().iter().filter(|(_, slot)| is_due(slot)).map(|(key, _)| key).collect();
        due.into_iter().for_each(|key| self.wake(worker, key));
    }

    /// Gives a task to every parked connection.
    pub(crate) fn wake_all(&self, worker: &Rc<Worker>) {
        let all: Slab<Slot> = mem::take(&mut *self.slots.borrow_mut());
        all.into_iter().for_each(|(_, slot)| self.unwatch(worker, slot));
    }

    fn wake(&self, worker: &Rc<Worker>, key: usize) {
        let slot = self.slots.borrow_mut().try_remove(key);
        if let Some(slot) = slot {
            self.unwatch(worker, slot);
        }
    }

    fn unwatch(&self, worker: &Rc<Worker>, mut slot: Slot) {
        slot.parked.cells.parked.down();
        if let Some(watched) = self.watched.get()
            && let Err(error) = watched.deregister(&mut slot.parked.stream)
        {
            tracing::warn!(%error, "forget a parked connection");
        }
        bring_back(worker, slot);
    }
}

/// Waits for parked connections whose clients did something, and gives them a task again. Never ends while the runtime
/// lives.
async fn attend(worker: Rc<Worker>, mut poll: AsyncFd<Poll>) {
    let mut events = Events::with_capacity(BATCH);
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
fn bring_back(worker: &Rc<Worker>, slot: Slot) {
    let Slot { until, lot, parked } = slot;
    let Parked { stream, at, seen, requests, private, admitted, .. } = *parked;
    let stream = match TcpStream::from_std(stream.into()) {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "bring a parked connection back"),
    };
    let serving = at.home.look(worker);
    let mut connection = Connection::on(
        Socket::from(stream),
        Deadline::new(&worker.clock),
        Rc::clone(worker),
        at,
        &serving,
        seen,
    );
    connection.private = private;
    connection.resume(requests, lot, until);
    spawn_local(go_on(connection, None, admitted));
}
