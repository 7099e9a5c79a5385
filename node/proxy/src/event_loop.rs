//! A worker thread and its event loop, which accepts connections and executes the control plane's commands.
//!
//! A worker makes no decisions itself. If its event loop panics or one of its essential tasks ends, it is restarted on
//! the same thread, with a new runtime and new state.

use std::{
    collections::BTreeSet,
    collections::VecDeque,
    io, mem,
    ops::ControlFlow,
    pin::pin,
    rc::Rc,
    sync::{self, Arc},
    thread,
    time::Duration,
};

use flotilla_net::{
    batch,
    runtime::{clock::TICK, heavy, task::catch_panic, time_slice},
    socket::PortSockets,
};
use flotilla_rules::model::ProxyConfig;
use tokio::{
    runtime::{Builder, LocalOptions, LocalRuntime, RuntimeMetrics},
    sync::{mpsc, oneshot},
    task::yield_now,
    time::MissedTickBehavior,
};

use crate::{
    accept::listener::{Listeners, OpenPort},
    http::worker::HttpWorker,
    port::ListenerState,
    upstream::pool::RunningPool,
    worker::{MAINTENANCE_INTERVAL, Worker, WorkerShared, handoff::Handoff},
};

/// Capacity of a worker thread's command queue, enough for several commands for each of the 65,536 possible ports. The
/// queue fills up only if the thread has been stalled for a long time, and by then the watchdog has already reported
/// the stall.
const COMMANDS_MAX: usize = 1 << 18;
/// How long a failed worker's tasks may take to reset their connections. It also keeps a worker that fails again and
/// again from spinning.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// A command from the control plane to a worker.
pub(crate) enum WorkerCommand {
    /// Command for a worker thread to start accepting connections on a port.
    Listen { listener: Arc<ListenerState>, sockets: Arc<PortSockets> },
    /// Command for a worker thread to close a listener: accept the connections left in its backlog, drop its socket,
    /// and then signal completion on `done`.
    Close { listener_id: u64, done: oneshot::Sender<()> },
    /// Command for a worker to start and stop an app's WebAssembly filters, after a change of its generations.
    RunFilters { app: Arc<str> },
    /// Command for a worker thread to abort the sessions of a closing UDP port.
    AbortUdpSessions { listener_id: u64 },
    /// Command for a worker to abort all connections and requests that still use the given config generation.
    AbortGeneration { generation: u64 },
    /// Command for a worker to abort the sessions and requests of an app on a port that it has left.
    AbortBinding { binding: u64 },
    /// Makes a worker thread close its client connections gracefully, staggered over `period`; `None` = stop draining.
    Drain { period: Option<Duration> },
    /// Makes a worker thread wake all waiting tasks when the node shuts down, so that they recheck their state.
    Stop,
    /// Abort all connections of the worker thread.
    AbortAll,
    /// Stop the worker thread.
    Exit,
    /// Command for a worker thread to open connections to a pool's endpoints in advance, for as long as the pool runs.
    Preconnect { pool: sync::Weak<RunningPool> },
    /// Command for a worker thread to reply with the ids of the listeners on which it accepts connections.
    ListListeners { reply: oneshot::Sender<Vec<u64>> },
    /// Command for a worker thread to reply with the number of an app's HTTP requests that it has in flight.
    CountRequests { app: Box<str>, targets: Option<BTreeSet<String>>, reply: oneshot::Sender<u64> },
    /// Blocks the worker thread for the given time, to test the watchdog.
    #[cfg(feature = "test-hooks")]
    Stall { time: Duration },
    /// Command for a worker thread to make a port's accept task panic. Tests use it to check that the task is
    /// restarted.
    #[cfg(feature = "test-hooks")]
    InjectAcceptPanic { listener_id: u64 },
    /// Makes the worker thread panic the next time that it reaches the failpoint `name`.
    #[cfg(feature = "test-hooks")]
    ArmFailpoint { name: &'static str, done: oneshot::Sender<()> },
}

/// The control plane's handle to a proxy worker thread, used to send it commands and to join it.
pub(crate) struct WorkerHandle {
    pub(crate) commands: mpsc::Sender<WorkerCommand>,
    pub(crate) thread: thread::JoinHandle<()>,
    pub(crate) runtime: RuntimeMetrics,
}

/// Spawns the thread of one worker. It exits on `WorkerCommand::Exit`, or when its handle is dropped.
pub(crate) fn start(
    index: usize,
    config: &ProxyConfig,
    shared: Arc<WorkerShared>,
    mut handoffs: mpsc::Receiver<Handoff>,
) -> io::Result<WorkerHandle> {
    let (commands, received) = mpsc::channel(COMMANDS_MAX);
    let (started, starting) = std::sync::mpsc::sync_channel(1);
    let uses_io_uring = config.io_uring;
    let thread = thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
        time_slice::shorten();
        let mut runtime = match new_runtime() {
            Ok(runtime) => runtime,
            Err(error) => return drop(started.send(Err(error))),
        };
        if started.send(Ok(runtime.metrics())).is_err() {
            return;
        }
        let mut inbox = Inbox { replayed: VecDeque::new(), received };
        while runtime
            .block_on(run_supervised(index, &shared, uses_io_uring, &mut inbox, &mut handoffs))
            .is_continue()
        {
            // This ends all remaining tasks of the failed worker, and closes their sockets.
            runtime.shutdown_background();
            runtime = match new_runtime() {
                Ok(runtime) => runtime,
                // A worker that has ended sends no heartbeats, which the watchdog reports.
                Err(error) => return tracing::error!(worker = index, %error, "failed to restart the worker"),
            };
        }
    })?;
    let runtime = starting.recv().map_err(io::Error::other)??;
    Ok(WorkerHandle { commands, thread, runtime })
}

/// Creates a worker's runtime, which must stay on the calling thread.
fn new_runtime() -> io::Result<LocalRuntime> {
    Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
}

/// The commands for a worker thread.
struct Inbox {
    /// The commands that restore the state of a restarted worker. They are executed first.
    replayed: VecDeque<WorkerCommand>,
    received: mpsc::Receiver<WorkerCommand>,
}

impl Inbox {
    async fn recv(&mut self) -> Option<WorkerCommand> {
        match self.replayed.pop_front() {
            Some(command) => Some(command),
            None => self.received.recv().await,
        }
    }
}

/// Runs a worker with new state. Returns `Break` when it is stopped, and `Continue` when it has failed and must be
/// restarted. Its listening sockets stay open, so new connections wait in their backlog meanwhile.
async fn run_supervised(
    index: usize,
    shared: &Arc<WorkerShared>,
    uses_io_uring: bool,
    inbox: &mut Inbox,
    handoffs: &mut mpsc::Receiver<Handoff>,
) -> ControlFlow<()> {
    let worker = Rc::new(HttpWorker::new(Worker::new(index, Arc::clone(shared))));
    worker.essential_tasks.spawn(heavy::enable());
    if uses_io_uring {
        match batch::enable() {
            Ok(task) => worker.essential_tasks.spawn(task),
            Err(error) => {
                tracing::info!(worker = index, %error, "io_uring is not available; using ordinary system calls");
            }
        }
    }
    let mut listeners = Listeners::new(Rc::clone(&worker));
    if worker.essential_tasks.supervise(run(&worker, &mut listeners, inbox, handoffs)).await.is_some() {
        return ControlFlow::Break(());
    }
    tracing::error!(
        worker = index,
        "an essential task ended; restarting the worker, which aborts its connections"
    );
    let unfinished = mem::take(&mut inbox.replayed);
    inbox.replayed = restoring_commands(&worker, listeners).chain(unfinished).collect();
    // Aborted connections are reset and logged; dropping their tasks would look like an orderly close. The worker's
    // state may be inconsistent, so this may panic too.
    catch_panic(async { worker.abort_all() }).await;
    tokio::time::sleep(RESTART_DELAY).await;
    catch_panic(async { worker.log.flush() }).await;
    ControlFlow::Continue(())
}

/// Returns the commands that give a new worker the ports, preconnected pools and drain of a failed one.
fn restoring_commands(worker: &Worker, listeners: Listeners) -> impl Iterator<Item = WorkerCommand> {
    let mut commands = vec![WorkerCommand::Drain { period: worker.drain_time_left() }];
    for OpenPort { listener, sockets } in listeners.into_open_ports() {
        commands.push(WorkerCommand::Listen { listener, sockets });
    }
    commands
        .into_iter()
        .chain(worker.preconnector.pools().into_iter().map(|pool| WorkerCommand::Preconnect { pool }))
}

async fn run(
    worker: &Rc<HttpWorker>,
    listeners: &mut Listeners,
    inbox: &mut Inbox,
    handoffs: &mut mpsc::Receiver<Handoff>,
) {
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut maintenance = pin!(run_maintenance(worker));
    loop {
        // `recv`, `tick` and `ended` are cancel-safe. `maintenance` is pinned outside the loop and resumes where it was.
        tokio::select! {
            command = inbox.recv() => match command {
                Some(WorkerCommand::Listen { listener, sockets }) => {
                    listeners.listen(listener, sockets);
                    // This takes some tens of microseconds, and a thousand such commands may come in a row.
                    yield_now().await;
                }
                Some(WorkerCommand::Close { listener_id: listener, done }) => listeners.close(listener, done),
                Some(WorkerCommand::RunFilters { app }) => worker.run_filters(app),
                Some(WorkerCommand::AbortUdpSessions { listener_id: listener }) => listeners.abort_sessions(listener),
                Some(WorkerCommand::AbortGeneration { generation }) => worker.clock.abort_generation(generation),
                Some(WorkerCommand::AbortBinding { binding }) => worker.clock.abort_binding(binding),
                Some(WorkerCommand::Drain { period }) => {
                    worker.set_drain(period);
                    worker.parking.wake_due(worker);
                }
                Some(WorkerCommand::Preconnect { pool }) => {
                    worker.preconnector.add(pool);
                    worker.preconnector.replenish(worker);
                }
                Some(WorkerCommand::Stop) => {
                    worker.clock.wake_all();
                    worker.parking.wake_due(worker);
                }
                Some(WorkerCommand::AbortAll) => worker.abort_all(),
                #[cfg(feature = "test-hooks")]
                Some(WorkerCommand::InjectAcceptPanic { listener_id: listener }) => listeners.inject_failure(listener),
                #[cfg(feature = "test-hooks")]
                Some(WorkerCommand::ArmFailpoint { name, done }) => {
                    flotilla_net::runtime::task::FAILPOINT.set(name);
                    drop(done);
                }
                // The receiver is gone if the caller has timed out.
                Some(WorkerCommand::ListListeners { reply }) => drop(reply.send(listeners.listener_ids())),
                Some(WorkerCommand::CountRequests { app, targets, reply }) => {
                    let _timed_out = reply.send(match targets {
                        Some(targets) => worker.apps.in_flight_at(&app, &targets),
                        None => worker.apps.requests_in_flight(&app),
                    });
                }
                #[cfg(feature = "test-hooks")]
                Some(WorkerCommand::Stall { time }) => stall(time),
                Some(WorkerCommand::Exit) | None => break,
            },
            Some(handoff) = handoffs.recv() => listeners.serve(handoff),
            now = tick.tick() => worker.tick(now),
            () = listeners.supervise() => {}
            () = &mut maintenance => {}
        }
    }
    worker.registry.flush_now();
    worker.log.flush();
}

/// Runs a worker thread's periodic maintenance for its lifetime, such as replenishing pre-opened upstream connections
/// and releasing freed memory.
async fn run_maintenance(worker: &Rc<HttpWorker>) {
    let mut interval = tokio::time::interval(MAINTENANCE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        #[cfg(feature = "test-hooks")]
        flotilla_net::runtime::task::failpoint("event loop");
        worker.maintain().await;
        worker.preconnector.replenish(worker);
        batch::shrink();
        (worker.shared.release_memory)();
    }
}

#[allow(clippy::disallowed_methods, reason = "this test hook blocks the worker thread on purpose")]
#[cfg(feature = "test-hooks")]
fn stall(time: Duration) {
    thread::sleep(time);
}
