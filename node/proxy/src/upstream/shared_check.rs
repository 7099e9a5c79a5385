//! Deduplicates health checks: if several upstream pools run an identical check of an endpoint, it runs once and all
//! pools get the result.
//!
//! This module spawns no task. Each result includes the time of the next check, so all pools request that check at the
//! same time. The first pool runs it, and the others wait for the result. If the first pool stops meanwhile, the next
//! one runs the check. Each pool keeps its own thresholds and health state. While the check passes, only one pool
//! follows the schedule; see `subscribers`.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use ::metrics::Counter;
use flotilla_spec::{Check, CheckKind};
use tokio::{
    sync::{Semaphore, oneshot},
    time::Instant,
};

use self::subscribers::Subscribers;
use super::{
    health::{self, FailureKind},
    health_check::{self, Probe},
};
use crate::{app_group::Membership, limit::lock, tls::upstream::TlsFingerprint};
use flotilla_net::{address::Address, metrics};
use flotilla_rules::model::ProxyVersion;

mod subscribers;

/// Minimum time from the start of an endpoint's last health check until a newly created upstream pool may trigger an
/// extra check of it. A pool that is created sooner uses the result of that last check.
const UNSCHEDULED_SPACING: Duration = Duration::from_millis(100);
/// Limits the concurrent health checks of the apps without a group, so that starting 10,000 apps does not exhaust the
/// file descriptors. Further checks wait before their timeout starts.
const CONCURRENT_MAX: usize = 512;

/// The health checks that at least one pool of a proxy uses. An entry is removed when its check is dropped.
pub(super) struct Registry {
    checks: Mutex<HashMap<Arc<CheckKey>, Weak<SharedCheck>>>,
    permits: Arc<Semaphore>,
}

/// One health check of one endpoint, shared by all pools that configure it identically.
pub(super) struct SharedCheck {
    registry: Arc<Registry>,
    key: Arc<CheckKey>,
    permits: Arc<Semaphore>,
    /// The result of the latest health check. The lock is held while a check runs, so that only one runs at a time.
    latest: tokio::sync::Mutex<Option<CheckOutcome>>,
    subscribers: Mutex<Subscribers>,
}

/// A pool's commitment to run a shared health check on time, on which other pools may rely. It ends when dropped.
pub(super) struct Subscription {
    pub(super) check: Arc<SharedCheck>,
    key: usize,
}

/// The result of a health check, with the time at which it started and the time at which the next one is due.
#[derive(Clone, Debug)]
pub(super) struct CheckOutcome {
    /// The result of a health check; `Err` holds the reason why the endpoint is unhealthy.
    pub(super) result: health::CheckResult,
    started_at: Instant,
    /// Number of consecutive checks that have failed with [`FailureKind::Abandoned`].
    abandoned: u32,
    /// When the next health check of the endpoint is due.
    pub(super) next_at: Instant,
}

/// A key made of everything that can affect the results or timing of a health check. Health checks with equal keys run
/// only once and share the result.
#[derive(PartialEq, Eq, Hash)]
struct CheckKey {
    /// The address of the check's semaphore. Groups share no checks, so that none waits for the permits of another.
    permits: usize,
    interval: Duration,
    check: Check,
    /// The request headers of an HTTP health check. A value that comes from a secret is represented by the secret's
    /// file path, and is read when the check runs.
    headers: Vec<(String, String)>,
    address: Address,
    /// The host name of the upstream target; `None` if the health check does not use it, either in its request or to
    /// verify a certificate.
    host: Option<Arc<str>>,
    timeout: Duration,
    send_proxy: Option<ProxyVersion>,
    tls: Option<TlsFingerprint>,
}

impl Registry {
    pub(super) fn new() -> Self {
        Self { checks: Mutex::default(), permits: Arc::new(Semaphore::new(CONCURRENT_MAX)) }
    }

    /// Returns the shared check that runs `probe` every `interval`, and creates it if no pool uses it yet.
    pub(super) fn get_or_create(
        self: &Arc<Self>,
        probe: &Probe,
        interval: Duration,
        membership: &Membership,
    ) -> Arc<SharedCheck> {
        let permits = membership.health_checks().unwrap_or_else(|| Arc::clone(&self.permits));
        let key = CheckKey::new(probe, interval, &permits);
        let mut checks = lock(&self.checks);
        if let Some(check) = checks.get(&key).and_then(Weak::upgrade) {
            return check;
        }
        let check = Arc::new(SharedCheck {
            registry: Arc::clone(self),
            key: Arc::new(key),
            permits,
            latest: tokio::sync::Mutex::default(),
            subscribers: Mutex::default(),
        });
        checks.insert(Arc::clone(&check.key), Arc::downgrade(&check));
        check
    }
}

impl SharedCheck {
    /// Registers a pool that will request every scheduled result of this health check, except while it is suspended.
    pub(super) fn subscribe(self: &Arc<Self>) -> Subscription {
        Subscription { check: Arc::clone(self), key: lock(&self.subscribers).add() }
    }

    /// Returns an endpoint's first health check result for an upstream pool created at `created_at`. Reuses the result
    /// of a check that passed shortly before that time, if there is one.
    ///
    /// A new check would have to wait until [`UNSCHEDULED_SPACING`] after the previous one. That delay matters after a
    /// restart, when the new pool already receives traffic.
    pub(super) async fn first_outcome(&self, probe: &Probe, created_at: Instant) -> CheckOutcome {
        let latest = self.latest.lock().await.clone();
        match latest
            .filter(|latest| latest.result.is_ok() && latest.started_at + UNSCHEDULED_SPACING > created_at)
        {
            Some(recent) => recent,
            None => self.outcome(probe, created_at).await,
        }
    }

    /// Returns the outcome of a health check of the endpoint that started at or after `not_before`. Runs the check
    /// (`probe`) if there is no such outcome yet. While the check backs off, returns its last failure. Cancel-safe.
    pub(super) async fn outcome(&self, probe: &Probe, not_before: Instant) -> CheckOutcome {
        let mut latest = self.latest.lock().await;
        if let Some(latest) = &*latest {
            let is_backing_off =
                health::abandoned_check_delay(latest.abandoned).is_some() && Instant::now() < latest.next_at;
            if latest.started_at >= not_before || is_backing_off {
                return latest.clone();
            }
            let start_at = latest.next_at.min(latest.started_at + UNSCHEDULED_SPACING);
            if start_at > Instant::now() {
                tokio::time::sleep_until(start_at).await;
            }
        }
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let started_at = Instant::now();
        metrics::health_check_sent();
        // Boxed, because each of a pool's sets of checks holds space for one of these futures even while it is empty.
        let result = Box::pin(health_check::run(probe)).await;
        let next_at = match &*latest {
            // An unscheduled check does not move the schedule that the other pools follow.
            Some(latest) if started_at < latest.next_at => latest.next_at,
            Some(_) | None => {
                let random = RandomState::new().hash_one(started_at);
                let next_at =
                    Instant::now() + health::next_check_delay(self.key.interval, latest.is_none(), random);
                lock(&self.subscribers).record(&result, next_at);
                next_at
            }
        };
        let is_abandoned = result.as_ref().is_err_and(|error| error.kind == FailureKind::Abandoned);
        let abandoned =
            if is_abandoned { latest.as_ref().map_or(0, |latest| latest.abandoned) + 1 } else { 0 };
        let next_at = health::abandoned_check_delay(abandoned)
            .map_or(next_at, |delay| next_at.max(Instant::now() + delay));
        latest.insert(CheckOutcome { result, started_at, abandoned, next_at }).clone()
    }
}

impl Subscription {
    /// Tries to leave the health checks from `due_at` on to another pool, until one fails; see [`Subscribers::suspend`].
    pub(super) fn suspend(&self, due_at: Instant, passes: Counter) -> Option<oneshot::Receiver<Instant>> {
        // A suspended pool would not notice that its own TLS files were reloaded.
        if self.check.key.tls.is_some() {
            return None;
        }
        lock(&self.check.subscribers).suspend(self.key, due_at, passes)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        lock(&self.check.subscribers).remove(self.key);
    }
}

impl Drop for SharedCheck {
    fn drop(&mut self) {
        let mut checks = lock(&self.registry.checks);
        // Another thread may already have replaced the entry.
        if checks.get(&self.key).is_some_and(|check| check.strong_count() == 0) {
            checks.remove(&self.key);
        }
    }
}

impl CheckKey {
    fn new(probe: &Probe, interval: Duration, permits: &Arc<Semaphore>) -> Self {
        // No `..`: a new parameter of a check must be added to the key.
        let Probe { check, headers, address, host, timeout, send_proxy, transport } = probe;
        let tls = transport.as_ref().and_then(|transport| transport.tls_fingerprint());
        let sends_host = match check.kind {
            CheckKind::None
            | CheckKind::Auto
            | CheckKind::Tcp
            | CheckKind::Udp
            | CheckKind::Postgres
            | CheckKind::Mysql
            | CheckKind::Redis
            | CheckKind::Smtp => false,
            CheckKind::Http => check.host.is_none(),
            CheckKind::Grpc => true,
        };
        let verifies_host = tls.as_ref().is_some_and(|tls| !tls.has_server_name());
        Self {
            permits: Arc::as_ptr(permits).addr(),
            interval,
            check: check.clone(),
            headers: headers.clone(),
            address: address.clone(),
            host: (sends_host || verifies_host).then(|| Arc::clone(host)),
            timeout: *timeout,
            send_proxy: *send_proxy,
            tls,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app_group::{GroupConfig, Groups};

    #[tokio::test]
    async fn a_group_that_has_used_up_its_permits_delays_no_check_of_other_apps() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let probe = Probe {
            check: Check { kind: CheckKind::Tcp, ..Check::default() },
            headers: Vec::new(),
            address: listener.local_addr().unwrap().into(),
            host: "".into(),
            timeout: Duration::from_secs(60),
            send_proxy: None,
            transport: None,
        };
        let (registry, mut groups) = (Arc::new(Registry::new()), Groups::default());
        let group = |app: &str| GroupConfig { apps: [app.into()].into(), ..GroupConfig::default() };
        groups.replace(["a", "b"].map(|name| (name.to_owned(), group(name))).into());
        let [busy, others @ ..] = ["a", "b", "no-group"].map(|app| {
            let membership = Membership::default();
            groups.update(app, &membership);
            registry.get_or_create(&probe, Duration::from_secs(1), &membership)
        });
        busy.permits.forget_permits(usize::MAX);
        for check in others {
            let outcome = tokio::time::timeout(probe.timeout, check.outcome(&probe, Instant::now())).await;
            assert_eq!(outcome.unwrap().result, Ok(None));
        }
    }

    #[tokio::test]
    async fn a_mysql_check_backs_off_after_abandoned_handshakes() {
        let hung = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let probe = Probe {
            check: Check { kind: CheckKind::Mysql, ..Check::default() },
            headers: Vec::new(),
            address: hung.local_addr().unwrap().into(),
            host: "".into(),
            timeout: Duration::from_millis(20),
            send_proxy: None,
            transport: None,
        };
        let check =
            Arc::new(Registry::new()).get_or_create(&probe, Duration::from_millis(1), &Membership::default());
        let first = check.outcome(&probe, Instant::now()).await;
        assert_eq!(first.abandoned, 1);
        *check.latest.lock().await = Some(CheckOutcome { abandoned: 79, next_at: Instant::now(), ..first });
        for _ in 0..3 {
            let outcome = check.outcome(&probe, Instant::now()).await;
            assert_eq!(outcome.abandoned, 80);
            assert!(outcome.next_at >= outcome.started_at + Duration::from_secs(60));
        }
    }

    #[test]
    fn a_check_that_is_not_running_takes_little_memory() {
        fn size_of_future<A, B, C, F>(_: impl Fn(A, B, C) -> F) -> usize {
            size_of::<F>()
        }
        let size = size_of_future(SharedCheck::first_outcome);
        assert!(size < 1024, "{size} bytes");
    }
}
