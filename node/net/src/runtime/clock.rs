//! A worker thread's coarse clock and timer wheel, both advanced by the same periodic tick.
//!
//! A session or connection owns a single [`Timer`] for its whole lifetime, and changes its deadline by writing a value
//! to memory. Handling a request or copying data therefore never updates a timer queue. Only a deadline
//! that is less than one [`TICK`] away gets a timer of the runtime, so that it fires on time.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    pin::{Pin, pin},
    rc::{Rc, Weak},
    task::{Context, Poll, Waker},
    time::Duration,
};

use tokio::time::{Instant, Sleep, sleep_until};

use super::client::Client;

/// The tick interval of the timer wheel.
pub const TICK: Duration = Duration::from_millis(100);
/// Sentinel deadline for a timer that never expires.
pub const NEVER: u64 = u64::MAX;
/// Number of slots in the timer wheel, which makes one rotation last 6.4 s. A timer whose deadline is further away than
/// that is rechecked once per rotation. The timer of a finished connection therefore also leaves the wheel within one
/// rotation.
const SLOTS: u64 = 64;
/// A longer time between two ticks is a stall, in milliseconds.
const STALL_MIN: u64 = 150;
/// Clients give up long before a longer stall ends.
const STALL_MAX: u64 = 60_000;
/// How long the requests that a stall has held back take to be read, in milliseconds.
const BACKLOG_MILLIS: u64 = 1_000;

thread_local! {
    static READING: Cell<Reading> = const { Cell::new(Reading::Unshared) };
}

/// Whether new deadlines count from an earlier reading of the system's clock; see [`sharing_readings`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    Unshared,
    Missing,
    /// In milliseconds of the worker's clock.
    At(u64),
}

/// Lets the deadlines that `future` sets count from its last [`Clock::read`] in the same poll. A request sets several
/// within microseconds, and each reading costs as much as parsing a header.
pub fn sharing_readings<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    struct Scope;
    impl Drop for Scope {
        fn drop(&mut self) {
            stop_sharing_readings();
        }
    }
    std::future::poll_fn(move |cx| {
        let _scope = Scope;
        READING.set(Reading::Missing);
        Pin::new(&mut future).poll(cx)
    })
}

/// Suspends [`sharing_readings`] until the next poll. Call it before code that may run for long, such as a user's.
pub fn stop_sharing_readings() {
    READING.set(Reading::Unshared);
}

/// The coarse clock and timer wheel of one worker. It counts milliseconds since the worker started, and advances only
/// on ticks and when a deadline expires.
pub struct Clock {
    start: Instant,
    now: Cell<u64>,
    ticks: Cell<u64>,
    /// The length of the last stall, and the time at which it ended.
    last_stall: Cell<(u64, u64)>,
    /// The last tick in which the worker thread scheduled a timer or was marked as active.
    active_tick: Cell<u64>,
    wheel: RefCell<Vec<Vec<Rc<TimerEntry>>>>,
    /// Tasks to wake on the next tick of the worker thread's timer wheel.
    tick_waiters: RefCell<Vec<Waker>>,
}

/// Why waiting for a future ended early: the deadline expired, or the timer was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Deadline,
    /// The wait ended because its timer was aborted, for example when the control plane force-closed all sessions and
    /// requests that still use a config generation.
    Aborted,
}

/// A resettable deadline in the worker's timer wheel, owned by one task.
pub struct Timer(Rc<TimerEntry>);

/// The part of a timer that the timer wheel holds. It may remain in the wheel for a while after the `Timer` is dropped.
struct TimerEntry {
    deadline: Cell<u64>,
    /// The clock tick for which this timer is scheduled in the timer wheel; `NEVER` if it is not scheduled. Moving a
    /// deadline earlier leaves the timer's old entry in the wheel, so an entry for any other tick is stale.
    scheduled: Cell<u64>,
    is_aborted: Cell<bool>,
    /// Id of the config generation used by the task that owns this timer, so that [`Clock::abort_generation`] can abort
    /// the task; 0 = none.
    generation: Cell<u64>,
    /// Id of the app's binding to the port on which that use arrived; `NEVER` = none.
    binding: Cell<u64>,
    /// The client that the timer's task serves, so that [`Clock::abort_clients`] can abort the task when that client is
    /// banned; `None` if bans do not apply to the task.
    client: Cell<Option<Client>>,
    /// The admission of a TLS client by an app, under which the task runs; 0 = none.
    admission: Cell<u64>,
    /// Whether the timer was aborted because its client was banned.
    is_banned: Cell<bool>,
    waker: RefCell<Option<Waker>>,
    /// Waits for the part of a tick that is left until the deadline.
    remainder: Cell<Option<Pin<Box<Sleep>>>>,
}

impl Clock {
    #[expect(clippy::new_without_default, reason = "it reads the time")]
    pub fn new() -> Clock {
        let wheel = (0..SLOTS).map(|_| Vec::new()).collect();
        Clock {
            start: Instant::now(),
            now: Cell::new(0),
            ticks: Cell::new(0),
            last_stall: Cell::new((0, 0)),
            active_tick: Cell::new(0),
            wheel: RefCell::new(wheel),
            tick_waiters: RefCell::default(),
        }
    }

    #[inline]
    pub fn now(&self) -> u64 {
        self.now.get()
    }

    /// How long a stall of this thread may have held back a request that is read at `now`.
    pub fn stall(&self, now: Instant) -> Duration {
        Duration::from_millis(self.stall_at(self.millis_at(now)))
    }

    fn stall_at(&self, now: u64) -> u64 {
        let (length, ended_at) = self.last_stall.get();
        let recent = if now < ended_at + BACKLOG_MILLIS { length } else { 0 };
        // Requests may be read before the first tick after a stall.
        let current = Some(now.saturating_sub(self.now.get())).filter(|gap| *gap > STALL_MIN);
        recent.max(current.unwrap_or(0)).min(STALL_MAX)
    }

    /// Returns the deadline that lies the duration `after` in the future, in milliseconds of the worker's clock.
    /// Returns `NEVER` if `after` is zero, which disables the timeout.
    #[inline]
    pub fn after(&self, after: Duration) -> u64 {
        self.after_millis(timeout_millis(after))
    }

    /// Reads the system's clock, because [`Clock::now`] is up to a tick behind, and the deadline would be as much too early.
    #[inline]
    pub fn after_millis(&self, after: u64) -> u64 {
        let now = match READING.get() {
            _ if after == NEVER => return NEVER,
            Reading::At(now) => now,
            Reading::Unshared | Reading::Missing => self.millis_at(Instant::now()),
        };
        (now + 1).max(self.now.get()).saturating_add(after)
    }

    /// Reads the system's clock; see [`sharing_readings`].
    #[inline(never)]
    pub fn read(&self) -> Instant {
        let now = Instant::now();
        if READING.get() != Reading::Unshared {
            READING.set(Reading::At(self.millis_at(now)));
        }
        now
    }

    #[inline(never)]
    fn millis_at(&self, at: Instant) -> u64 {
        millis(at.saturating_duration_since(self.start))
    }

    /// Whether the worker thread has had no timer, and so no session or request, for a whole rotation of the timer
    /// wheel. Every live timer is scheduled again at least that often.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.ticks.get() > self.active_tick.get() + SLOTS
    }

    /// Records activity of the worker thread that involves no timer; see [`Clock::is_idle`].
    #[inline]
    pub fn mark_active(&self) {
        self.active_tick.set(self.ticks.get());
    }

    #[inline]
    pub fn timer(&self) -> Timer {
        let entry = Rc::new(TimerEntry {
            deadline: Cell::new(NEVER),
            scheduled: Cell::new(NEVER),
            is_aborted: Cell::new(false),
            generation: Cell::new(0),
            binding: Cell::new(NEVER),
            client: Cell::new(None),
            admission: Cell::new(0),
            is_banned: Cell::new(false),
            waker: RefCell::new(None),
            remainder: Cell::new(None),
        });
        // Many timers are dropped before the next tick. Check them then, so they do not stay for a whole rotation.
        self.insert(&entry, self.ticks.get() + 1);
        Timer(entry)
    }

    /// Sets a timer's deadline. Postponing it only updates a field; moving it before the tick for which the timer is
    /// scheduled inserts it into the timer wheel again.
    #[inline]
    pub fn set(&self, Timer(entry): &Timer, deadline: u64) {
        entry.deadline.set(deadline);
        let scheduled = entry.scheduled.get();
        if scheduled == NEVER || tick_of(deadline).max(self.ticks.get() + 1) < scheduled {
            self.schedule(entry);
        }
    }

    /// Advances the worker thread's timer wheel to `now`, and wakes the tasks whose timers have expired.
    pub fn tick(&self, now: Instant) {
        let elapsed = self.millis_at(now);
        let gap = elapsed.saturating_sub(self.now.get());
        if gap > STALL_MIN {
            self.last_stall.set((self.stall_at(elapsed), elapsed));
        }
        self.now.set(elapsed.max(self.now.get()));
        let target = elapsed / millis(TICK);
        // After a long stall, one rotation of the wheel reaches every entry.
        let first = self.ticks.get().max(target.saturating_sub(SLOTS)) + 1;
        if first <= target {
            self.tick_waiters.take().into_iter().for_each(Waker::wake);
        }
        for tick in first..=target {
            self.ticks.set(tick);
            let slot = std::mem::take(&mut self.wheel.borrow_mut()[slot_index(tick)]);
            for entry in slot {
                if Rc::strong_count(&entry) == 1 || entry.scheduled.get() > tick {
                    continue;
                }
                entry.scheduled.set(NEVER);
                if entry.deadline.get() < elapsed + millis(TICK) {
                    entry.wake();
                }
                if entry.deadline.get() > elapsed {
                    self.schedule(&entry);
                }
            }
        }
    }

    /// Whether the worker thread's clock has ticked since the first call with this `start_tick`. The first call stores
    /// the current tick in `start_tick`, and registers `waker` to be woken at the next tick.
    #[inline]
    pub fn has_ticked(&self, start_tick: &mut Option<u64>, waker: &Waker) -> bool {
        let since = *start_tick.get_or_insert_with(|| {
            self.tick_waiters.borrow_mut().push(waker.clone());
            self.ticks.get()
        });
        self.ticks.get() > since
    }

    /// Aborts the sessions and requests on this worker that use the given config generation, by signalling the deadline
    /// timers that their tasks wait on.
    pub fn abort_generation(&self, generation: u64) {
        self.abort_if(|entry| entry.generation.get() == generation);
    }

    /// Aborts the sessions and requests of one app on one port, in all generations. Idle connections may be shared, and stay.
    pub fn abort_binding(&self, binding: u64) {
        self.abort_if(|entry| entry.binding.get() == binding && entry.generation.get() != 0);
    }

    /// Aborts the requests whose admission has ended; see [`Timer::set_admission`].
    pub fn abort_admissions(&self, has_ended: impl Fn(u64) -> bool) {
        self.abort_if(|entry| has_ended(entry.admission.get()));
    }

    /// Ends the connections of banned clients on this worker, by aborting the timers of their tasks.
    pub fn abort_clients(&self, is_banned: impl Fn(Client) -> bool) {
        let wheel = self.wheel.borrow();
        let running = wheel.iter().flatten().filter(|entry| Rc::strong_count(entry) > 1);
        running
            .filter(|entry| entry.client.get().is_some_and(&is_banned))
            .for_each(|entry| entry.abort_for_ban());
    }

    /// Wakes every task that owns a timer on this worker, so that the task rechecks its state.
    pub fn wake_all(&self) {
        for entry in self.wheel.borrow().iter().flatten() {
            entry.wake();
        }
    }

    /// Marks all timers of this worker as aborted, which ends the sessions and requests that own them.
    pub fn abort_all(&self) {
        self.abort_if(|_| true);
    }

    fn abort_if(&self, is_selected: impl Fn(&TimerEntry) -> bool) {
        for entry in self.wheel.borrow().iter().flatten().filter(|entry| is_selected(entry)) {
            entry.is_aborted.set(true);
            entry.wake();
        }
    }

    /// Awaits `future` and returns its result, unless `deadline` passes or `timer` is aborted first.
    pub async fn timeout_at<F: Future>(
        &self,
        timer: &Timer,
        deadline: u64,
        future: F,
    ) -> Result<F::Output, Expiry> {
        self.set(timer, deadline);
        let mut future = pin!(future);
        std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => self.poll_expired(timer, cx).map(Err),
        })
        .await
    }

    #[inline]
    pub fn poll_expired(&self, Timer(entry): &Timer, cx: &Context<'_>) -> Poll<Expiry> {
        if entry.is_aborted.get() {
            return Poll::Ready(Expiry::Aborted);
        }
        let left = entry.deadline.get().saturating_sub(self.now.get());
        if left == 0 || left < millis(TICK) && self.poll_remainder(entry, cx).is_ready() {
            return Poll::Ready(Expiry::Deadline);
        }
        entry.register(cx.waker());
        Poll::Pending
    }

    #[cold]
    fn poll_remainder(&self, entry: &TimerEntry, cx: &Context<'_>) -> Poll<()> {
        let at = self.start + Duration::from_millis(entry.deadline.get());
        let current = entry.remainder.take().filter(|sleep| sleep.deadline() == at);
        let mut sleep = current.unwrap_or_else(|| Box::pin(sleep_until(at)));
        let polled = sleep.as_mut().poll(&mut Context::from_waker(cx.waker()));
        match polled {
            Poll::Ready(()) => self.now.set(entry.deadline.get()),
            Poll::Pending => entry.remainder.set(Some(sleep)),
        }
        polled
    }

    #[inline(never)]
    fn schedule(&self, entry: &Rc<TimerEntry>) {
        let next = self.ticks.get() + 1;
        self.insert(entry, tick_of(entry.deadline.get()).clamp(next, next + SLOTS - 2));
    }

    fn insert(&self, entry: &Rc<TimerEntry>, tick: u64) {
        self.mark_active();
        entry.scheduled.set(tick);
        self.wheel.borrow_mut()[slot_index(tick)].push(Rc::clone(entry));
    }
}

/// Zero disables a timeout, and becomes [`NEVER`].
#[inline]
pub fn timeout_millis(timeout: Duration) -> u64 {
    if timeout.is_zero() { NEVER } else { millis(timeout) }
}

impl Timer {
    #[inline]
    pub fn deadline(&self) -> u64 {
        self.0.deadline.get()
    }

    /// Records the config generation that this timer's task uses, so that [`Clock::abort_generation`] can abort the
    /// task; 0 = none.
    #[inline]
    pub fn set_generation(&self, generation: u64) {
        self.0.generation.set(generation);
    }

    /// See [`Clock::abort_binding`].
    #[inline]
    pub fn set_binding(&self, binding: u64) {
        self.0.binding.set(binding);
    }

    /// Associates this timer with the client that its task serves, so that [`Clock::abort_clients`] can find and abort
    /// that task.
    #[inline]
    pub fn set_client(&self, client: Option<Client>) {
        self.0.client.set(client);
    }

    /// Records the id under which an app has admitted the TLS client of this timer's request.
    #[inline]
    pub fn set_admission(&self, id: u64) {
        self.0.admission.set(id);
    }

    pub fn abort_for_ban(&self) {
        self.0.abort_for_ban();
    }

    /// Whether this timer was aborted in order to end the connection of a banned client.
    #[inline]
    pub fn is_banned(&self) -> bool {
        self.0.is_banned.get()
    }

    /// Clears the timer's deadline and waker. Returns false if the timer was aborted, which is permanent.
    #[inline]
    pub fn clear(&self) -> bool {
        self.0.deadline.set(NEVER);
        self.0.client.set(None);
        self.0.admission.set(0);
        self.0.binding.set(NEVER);
        self.0.waker.take();
        self.0.remainder.take();
        !self.0.is_aborted.get()
    }

    /// Wakes the task that waits on this timer, so that the task rechecks its own state.
    pub fn wake(&self) {
        self.0.wake();
    }

    /// Returns a handle with which another task on the same worker can abort this timer.
    pub fn abort_handle(&self) -> AbortHandle {
        AbortHandle(Rc::downgrade(&self.0))
    }
}

/// Aborts a timer, which ends all current and future waits on it. It has no effect once the timer is dropped.
pub struct AbortHandle(Weak<TimerEntry>);

impl AbortHandle {
    pub fn abort(&self) {
        if let Some(entry) = self.0.upgrade() {
            entry.is_aborted.set(true);
            entry.wake();
        }
    }
}

impl Drop for Timer {
    /// Drops the timer's waker, which would otherwise keep its task's memory allocated for as long as the timer wheel
    /// holds the entry.
    #[inline]
    fn drop(&mut self) {
        self.0.waker.take();
        self.0.remainder.take();
    }
}

impl TimerEntry {
    fn abort_for_ban(&self) {
        self.is_aborted.set(true);
        self.is_banned.set(true);
        self.wake();
    }

    #[inline]
    fn register(&self, waker: &Waker) {
        let mut registered = self.waker.borrow_mut();
        if !registered.as_ref().is_some_and(|existing| existing.will_wake(waker)) {
            *registered = Some(waker.clone());
        }
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }
}

#[inline]
pub fn millis(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1000).saturating_add(duration.subsec_millis().into())
}

/// Rounds a deadline, given in milliseconds of the worker's clock, down to the index of a timer wheel tick.
#[inline]
fn tick_of(at: u64) -> u64 {
    at / millis(TICK)
}

#[inline]
fn slot_index(tick: u64) -> usize {
    usize::try_from(tick % SLOTS).expect("a slot number is small")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expired(clock: &Clock, timer: &Timer) -> bool {
        clock.poll_expired(timer, &Context::from_waker(Waker::noop())).is_ready()
    }

    #[tokio::test(start_paused = true)]
    async fn a_reading_is_shared_only_within_one_poll() {
        use futures_util::FutureExt as _;
        let clock = Clock::new();
        // The clock advances before the call yields.
        let work = || _ = tokio::time::advance(Duration::from_millis(10)).now_or_never();
        let request = pin!(async {
            clock.read();
            work();
            assert_eq!(clock.after_millis(100), 101);
            tokio::task::yield_now().await;
            assert_eq!(clock.after_millis(100), 111);
            stop_sharing_readings();
            clock.read();
            work();
            assert_eq!(clock.after_millis(100), 121);
            tokio::task::yield_now().await;
            clock.read();
        });
        sharing_readings(request).await;
        work();
        assert_eq!(clock.after_millis(100), 131);
    }

    #[test]
    fn a_worker_is_idle_only_while_it_has_no_timer() {
        let clock = Clock::new();
        let is_idle_at = |tick: u32| {
            clock.tick(clock.start + TICK * tick);
            clock.is_idle()
        };
        let without_deadline = clock.timer();
        assert!(!(1..200).any(is_idle_at));
        drop(without_deadline);
        assert!((200..270).any(is_idle_at));
        drop(clock.timer());
        assert!(!(270..300).any(is_idle_at));
    }

    #[test]
    fn requests_that_are_read_after_a_stall_may_be_as_old_as_it() {
        let clock = Clock::new();
        let at = |millis| clock.start + Duration::from_millis(millis);
        clock.tick(at(100));
        assert_eq!(clock.stall(at(220)), Duration::ZERO);
        assert_eq!(clock.stall(at(350)), Duration::from_millis(250));
        assert_eq!(clock.stall(at(3_100)), Duration::from_secs(3));
        for (now, stall) in (3_100..5_000).step_by(100).zip([3; 10].into_iter().chain([0; 9])) {
            clock.tick(at(now));
            assert_eq!(clock.stall(at(now)), Duration::from_secs(stall), "{now}");
        }
    }

    #[test]
    fn a_dropped_timer_does_not_keep_its_task_alive() {
        struct Task;
        #[expect(clippy::manual_noop_waker, reason = "the test counts its references")]
        impl std::task::Wake for Task {
            fn wake(self: std::sync::Arc<Task>) {}
        }
        let clock = Clock::new();
        let task = std::sync::Arc::new(Task);
        let timer = clock.timer();
        let waker = Waker::from(std::sync::Arc::clone(&task));
        assert!(clock.poll_expired(&timer, &Context::from_waker(&waker)).is_pending());
        drop(waker);
        assert_eq!(std::sync::Arc::strong_count(&task), 2, "the timer holds the waker");
        drop(timer);
        assert_eq!(std::sync::Arc::strong_count(&task), 1, "the waker was dropped");
    }

    #[test]
    fn the_timer_of_a_short_connection_is_removed_on_the_next_tick() {
        let clock = Clock::new();
        clock.set(&clock.timer(), 5_000);
        clock.tick(clock.start + TICK);
        assert_eq!(clock.wheel.borrow().iter().flatten().count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_is_never_early_and_at_most_two_milliseconds_late() {
        let clock = Clock::new();
        let tick = async {
            let mut ticks = tokio::time::interval(TICK);
            loop {
                clock.tick(ticks.tick().await);
            }
        };
        let check = async {
            // The pauses move each start to another point between two ticks.
            for (pause, timeout) in
                (0..100).zip([1, 40, 99, 100, 101, 250, 6_400, 60_000].into_iter().cycle())
            {
                tokio::time::sleep(Duration::from_millis(pause)).await;
                let (start, timeout) = (Instant::now(), Duration::from_millis(timeout));
                let (timer, deadline) = (clock.timer(), clock.after(timeout));
                let ended = clock.timeout_at(&timer, deadline, std::future::pending::<()>()).await;
                assert_eq!((ended, clock.now() >= deadline), (Err(Expiry::Deadline), true));
                let elapsed = start.elapsed();
                assert!(
                    (timeout..=timeout + Duration::from_millis(2)).contains(&elapsed),
                    "{timeout:?}: {elapsed:?}"
                );
            }
        };
        tokio::select! { () = tick => {}, () = check => {} }
    }

    #[test]
    fn a_waker_is_called_when_a_moved_deadline_passes() {
        let flag = std::sync::Arc::new(Flag::default());
        let waker = Waker::from(std::sync::Arc::clone(&flag));
        let clock = Clock::new();
        let timer = clock.timer();
        clock.set(&timer, 60_000);
        assert!(clock.poll_expired(&timer, &Context::from_waker(&waker)).is_pending());
        clock.set(&timer, 500); // earlier than the previous deadline
        for ms in (100..=400).step_by(100) {
            clock.tick(clock.start + Duration::from_millis(ms));
        }
        assert!(!flag.0.load(std::sync::atomic::Ordering::SeqCst));
        clock.tick(clock.start + Duration::from_millis(500));
        assert!(flag.0.load(std::sync::atomic::Ordering::SeqCst));
    }

    #[test]
    fn a_dropped_timer_is_removed_within_one_rotation_of_the_wheel() {
        let clock = Clock::new();
        for _ in 0..100 {
            drop(clock.timer());
        }
        for ms in (0..=6_500).step_by(100) {
            clock.tick(clock.start + Duration::from_millis(ms));
        }
        assert_eq!(clock.wheel.borrow().iter().map(Vec::len).sum::<usize>(), 0);
    }

    #[test]
    fn an_abort_affects_only_the_given_generation() {
        let clock = Clock::new();
        let (one, two) = (clock.timer(), clock.timer());
        one.set_generation(1);
        two.set_generation(2);
        clock.abort_generation(1);
        assert!(expired(&clock, &one) && !expired(&clock, &two));
    }

    #[derive(Default)]
    struct Flag(std::sync::atomic::AtomicBool);
    impl std::task::Wake for Flag {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.store(true, std::sync::atomic::Ordering::SeqCst);
        }
    }
}
