//! Customer domains: host names that an app gets while it runs. The embedding node owns the records, which the proxy
//! only looks up, so their number costs nothing here.

use std::{
    fmt,
    hash::{Hash, Hasher},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwapOption;
use flotilla_net::certificate::store::Entry;
use flotilla_spec::AppName;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::{CancellationToken, DropGuard};

/// How many handshakes may wait for a certificate. Further ones fail at once.
const WAITING_MAX: usize = 2_048;

/// Hosts are in lower case, without a trailing dot. The methods run on worker threads.
pub trait DomainRecords: Send + Sync {
    fn app(&self, host: &str) -> Option<AppName>;

    fn certificate(&self, host: &str) -> Option<Arc<Entry>>;

    /// Whether there is a record, and it has a certificate or will get none soon.
    fn is_settled(&self, host: &str) -> bool;

    /// Whether the domains of an app may be served with this certificate of the node's directory.
    fn allows_file(&self, app: &AppName, name: &str) -> bool;
}

/// A visit to a name that has no certificate.
pub struct Demand {
    pub host: String,
    /// The apps on the port that could get it.
    pub apps: Vec<Arc<str>>,
    pub client: IpAddr,
}

/// Acts when it is called. The future resolves to whether a certificate is on its way.
type OnDemand = dyn Fn(Demand) -> BoxFuture<'static, bool> + Send + Sync;

/// Clones share their state and compare equal.
#[derive(Clone, Default)]
pub struct Domains(Arc<Shared>);

struct Shared {
    records: ArcSwapOption<Box<dyn DomainRecords>>,
    on_demand: ArcSwapOption<(Box<OnDemand>, CancellationToken)>,
    changed: Notify,
    waiting: Semaphore,
}

/// The domains of one app.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AppDomains {
    pub all: Domains,
    pub app: AppName,
    /// `None` if the fleet obtains no certificates for them.
    pub first_visit: Option<FirstVisit>,
}

/// How an app treats a visitor of a name that has no certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FirstVisit {
    pub wait: Duration,
    /// Whether the visit can add the name as a domain.
    pub adds_domain: bool,
}

impl Domains {
    /// Takes effect with the next handshake or request.
    pub fn set_records(&self, records: impl DomainRecords + 'static) {
        self.0.records.store(Some(Arc::new(Box::new(records))));
        self.0.changed.notify_waiters();
    }

    /// Dropping the result ends the waits: a process that has been replaced learns of no certificate.
    pub fn set_on_demand(
        &self,
        on_demand: impl Fn(Demand) -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) -> DropGuard {
        let ended = CancellationToken::new();
        self.0.on_demand.store(Some(Arc::new((Box::new(on_demand), ended.clone()))));
        ended.drop_guard()
    }

    pub fn app_of(&self, host: &str) -> Option<AppName> {
        self.0.records.load().as_ref()?.app(host)
    }

    pub fn certificate(&self, host: &str) -> Option<Arc<Entry>> {
        self.0.records.load().as_ref()?.certificate(host)
    }

    pub fn is_settled(&self, host: &str) -> bool {
        self.0.records.load().as_ref().is_some_and(|records| records.is_settled(host))
    }

    /// Returns once the name has a certificate or will get none soon, and after `wait` at the latest.
    pub async fn acquire(&self, demand: Demand, wait: Duration) {
        let _timed_out = tokio::time::timeout(wait, self.request(demand, Self::is_settled)).await;
    }

    /// Returns once the name is a domain or has been refused, and after `wait` at the latest.
    pub async fn add(&self, demand: Demand, wait: Duration) {
        let is_added = |domains: &Self, host: &str| domains.app_of(host).is_some();
        let _timed_out = tokio::time::timeout(wait, self.request(demand, is_added)).await;
    }

    /// Reports a visit that need not wait.
    pub fn notify(&self, demand: Demand) {
        if let Some((on_demand, _)) = self.0.on_demand.load().as_deref() {
            drop(on_demand(demand));
        }
    }

    async fn request(&self, demand: Demand, is_done: fn(&Self, &str) -> bool) {
        let (Some(on_demand), Ok(_permit)) = (self.0.on_demand.load_full(), self.0.waiting.try_acquire())
        else {
            return;
        };
        let (host, (on_demand, ended)) = (demand.host.clone(), &*on_demand);
        if !on_demand(demand).await {
            return;
        }
        loop {
            let changed = self.0.changed.notified();
            if is_done(self, &host) || ended.run_until_cancelled(changed).await.is_none() {
                return;
            }
        }
    }
}

impl AppDomains {
    pub fn contains(&self, host: &str) -> bool {
        self.all.app_of(host).is_some_and(|app| app == self.app)
    }

    pub fn allows_file(&self, name: &str) -> bool {
        self.all.0.records.load().as_ref().is_some_and(|records| records.allows_file(&self.app, name))
    }
}

impl Default for Shared {
    fn default() -> Self {
        let (records, on_demand, changed) = Default::default();
        Self { records, on_demand, changed, waiting: Semaphore::new(WAITING_MAX) }
    }
}

impl fmt::Debug for Domains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Domains")
    }
}

impl PartialEq for Domains {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Domains {}

/// A new domain is no new configuration.
impl Hash for Domains {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn demand() -> Demand {
        Demand { host: "a.test".to_owned(), apps: Vec::new(), client: [192, 0, 2, 1].into() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_handshake_waits_as_long_as_configured() {
        let (domains, start, wait) =
            (Domains::default(), tokio::time::Instant::now(), Duration::from_millis(1_500));
        let _registration = domains.set_on_demand(|_| async { true }.boxed());
        domains.acquire(demand(), wait).await;
        assert_eq!(start.elapsed(), wait);
    }

    #[test]
    fn a_handshake_stops_waiting_when_the_control_plane_ends() {
        let domains = Domains::default();
        let registration = domains.set_on_demand(|_| async { true }.boxed());
        let mut waiting = domains.request(demand(), Domains::is_settled).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        drop(registration);
        assert!(waiting.now_or_never().is_some());
    }
}
