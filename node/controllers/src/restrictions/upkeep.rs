//! The periodic upkeep of the replicated map of client bans, app pauses and maintenance periods: adds the proxy's
//! automatic bans to the map, drops entries that are no longer needed, and keeps the nodes' own addresses from being
//! banned.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use flotilla_api::v1::RestrictionDetails;
use flotilla_proxy::AutomaticBan;
use flotilla_raft_store::Fleet;
use flotilla_spec::AppName;
use futures_util::future::join_all;
use metrics::gauge;
use tokio::time::{Instant, sleep};

use super::{
    BAN_DURATION_MAX, Restrictions, Transaction, details,
    map::{Entry, Key},
    millis,
};
use crate::{balancer::addresses::resolve, raft::replica::Replica};

/// Maximum number of automatic client bans. Further ones are dropped, to leave room for bans that operators add.
const AUTOMATIC_BANS_MAX: usize = 100_000;
/// Minimum time between two batches of automatic client bans. Each batch makes every node rebuild its ban lookup index.
const AUTOMATIC_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between two scans that delete old records of client bans, app pauses and maintenance periods.
const FORGET_INTERVAL: Duration = Duration::from_secs(1);
/// After a scan that deletes old entries for client bans, app pauses and maintenance periods, the node waits at least
/// this many times the scan's duration before the next scan.
const FORGET_PAUSE_FACTOR: u32 = 20;
/// Interval between full syncs of client bans, app pauses and maintenance entries from the other nodes. Full syncs
/// repair a gap that the incremental sync can leave. A node never sends an entry that a newer one has replaced, yet the
/// receiver counts it as received. If the newer entry is lost in a node failure before it has spread, only a full sync
/// fetches the older one.
const FULL_SYNC_INTERVAL: Duration = Duration::from_secs(600);
/// How often the host names of the cluster's nodes are resolved again, to exempt their addresses from automatic bans.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the background tasks for client bans, app pauses and maintenance periods until the future is dropped:
/// replicates automatic bans, removes old entries, and exempts the nodes' addresses from automatic bans.
pub async fn run(restrictions: Arc<Restrictions>, replica: Arc<Replica>) -> anyhow::Result<()> {
    tokio::join!(
        add_automatic_bans(&restrictions, &replica),
        forget_old_entries(&restrictions, &replica),
        protect_nodes(&restrictions, &replica),
        super::resume_barrier::announce(&restrictions, &replica),
    );
    Ok(())
}

/// Returns the addresses of all nodes, each with the node's name.
pub async fn node_addresses(fleet: &Fleet) -> Vec<(IpAddr, String)> {
    let hosts: Vec<(String, String)> = fleet
        .current_members()
        .flat_map(|(_, member)| {
            [&member.cluster_address, &member.traffic_address].map(|host| (host.clone(), member.name.clone()))
        })
        .collect();
    let resolved = join_all(hosts.into_iter().map(|(host, name)| async move {
        resolve(&host).await.into_iter().map(move |ip| (ip, name.clone()))
    }));
    resolved.await.into_iter().flatten().collect()
}

async fn protect_nodes(restrictions: &Restrictions, replica: &Replica) {
    let mut fleet = replica.fleet.clone();
    loop {
        let current = fleet.borrow_and_update().clone();
        restrictions.proxy.bans().set_protected(node_addresses(&current).await.into_iter().map(|(ip, _)| ip));
        let changed = async { fleet.wait_for(|fleet| fleet.members != current.members).await.is_ok() };
        if tokio::time::timeout(RESOLVE_INTERVAL, changed).await == Ok(false) {
            return;
        }
    }
}

async fn add_automatic_bans(restrictions: &Arc<Restrictions>, replica: &Replica) {
    let proxy = restrictions.proxy.clone();
    // Subscribing waits for a rebuild of the proxy's index.
    let mut bans = restrictions.transact(move |_| proxy.bans().subscribe()).await;
    let mut batch = Vec::new();
    while bans.recv_many(&mut batch, usize::MAX).await > 0 {
        let (batch, fleet, node) =
            (std::mem::take(&mut batch), replica.fleet(), replica.identity.node_name.clone());
        restrictions.transact(move |transaction| add_batch(transaction, batch, &fleet, &node)).await;
        sleep(AUTOMATIC_INTERVAL).await;
    }
}

fn add_batch(transaction: &mut Transaction<'_>, batch: Vec<AutomaticBan>, fleet: &Fleet, node: &str) {
    let mut count = transaction.active().filter(|(_, entry)| entry.details.automatic).count();
    let mut by_app = BTreeMap::new();
    for AutomaticBan { key, expires } in batch {
        let details = by_app.entry(key.app.clone()).or_insert_with(|| {
            let details = details(fleet, key.app.as_deref(), format!("node {node}"));
            Arc::new(RestrictionDetails {
                automatic: true,
                reason: "rate limit exceeded".to_owned(),
                ..details
            })
        });
        // The map counts whole milliseconds from the start of the transaction.
        let start = transaction.epoch + Duration::from_millis(transaction.now.monotonic);
        let (key, duration) = (Key::Ban(key), expires + Duration::from_nanos(999_999) - start);
        if count < AUTOMATIC_BANS_MAX && transaction.get(&key).is_none() {
            transaction.write(key, millis(duration.min(BAN_DURATION_MAX)), details);
            count += 1;
        } else {
            // Replaces the proxy's own ban with what the map has.
            transaction.changed.push(key);
        }
    }
}

async fn forget_old_entries(restrictions: &Arc<Restrictions>, replica: &Replica) {
    let mut full_sync_at = Instant::now() + FULL_SYNC_INTERVAL;
    let mut changes = restrictions.changes.subscribe();
    loop {
        changes.mark_unchanged();
        let apps = KnownApps::of(replica);
        let is_full_sync_due = Instant::now() >= full_sync_at;
        if is_full_sync_due {
            full_sync_at = Instant::now() + FULL_SYNC_INTERVAL;
        }
        let forget = move |transaction: &mut Transaction<'_>| {
            let started = Instant::now();
            apps.forget(transaction);
            if is_full_sync_due {
                transaction.map.reset_versions();
            }
            record_metrics(transaction);
            (started.elapsed(), transaction.map.len())
        };
        let (elapsed, entries) = restrictions.transact(forget).await;
        sleep(FORGET_INTERVAL.max(elapsed * FORGET_PAUSE_FACTOR)).await;
        if entries == 0 {
            let _changed_or_due = tokio::time::timeout_at(full_sync_at, changes.changed()).await;
        }
    }
}

/// The apps that this node knows of, used to find the client bans, pauses and maintenance settings that belong to
/// deleted apps.
#[derive(Default)]
pub struct KnownApps {
    /// The cluster state, used to determine which apps exist. `None` if the node has no Raft store: such a node knows
    /// only the apps assigned to it, and so cannot determine whether an app was deleted.
    fleet: Option<Arc<Fleet>>,
    is_leader: bool,
}

impl KnownApps {
    pub fn of(replica: &Replica) -> Self {
        let is_leader = replica.is_leading();
        Self { fleet: replica.store_error.is_none().then(|| replica.fleet()), is_leader }
    }

    /// Whether the app that a ban, pause or maintenance entry applies to has been deleted, even if a new app now has
    /// the same name.
    pub(super) fn is_gone(&self, key: &Key, entry: &Entry) -> bool {
        let RestrictionDetails { index, generation, .. } = *entry.details;
        // A node that lags may not have learned of the app yet.
        let Some((fleet, app)) = self.fleet.as_ref().filter(|fleet| fleet.index >= index).zip(key.app())
        else {
            return false;
        };
        let Some(app) = AppName::parse(app).ok().and_then(|app| fleet.apps.get(&app)) else { return true };
        let is_new =
            app.history.front().is_some_and(|first| first.version == 1 && first.generation.0 > generation);
        // An app that is created again while it still drains keeps its history, in which the deletion has skipped a version.
        let mut steps = app.history.iter().zip(app.history.iter().skip(1));
        let is_recreated = steps
            .any(|(before, after)| after.version > before.version + 1 && after.generation.0 > generation);
        app.deleted || is_new || is_recreated
    }

    /// Drops the client bans, app pauses and maintenance entries that belong to deleted apps or are no longer needed.
    ///
    /// Only the leader also replicates the removal of a deleted app's entries, so that offline nodes receive it later.
    /// A follower drops them only locally. It may lag behind and not know that a new app of the same name exists, and
    /// would then remove the new app's entries from all nodes.
    pub(super) fn forget(&self, transaction: &mut Transaction<'_>) {
        if self.is_leader {
            transaction.remove(|key, entry| self.is_gone(key, entry));
        }
        let now = transaction.now.monotonic;
        let ended =
            transaction.map.forget(now, |key, entry| entry.is_active(now) && self.is_gone(key, entry));
        transaction.changed.extend(ended);
    }
}

fn record_metrics(transaction: &Transaction<'_>) {
    let (mut manual, mut automatic, mut paused, mut maintenance) = (0u32, 0u32, 0u32, 0u32);
    for (key, entry) in transaction.active() {
        match key {
            Key::Ban(_) if entry.details.automatic => automatic += 1,
            Key::Ban(_) => manual += 1,
            Key::Pause(_) => paused += 1,
            Key::Maintenance(_) => maintenance += 1,
            Key::ResumeBarrier(_) | Key::Logout(_) => {}
        }
    }
    gauge!("flotilla_bans", "source" => "manual").set(manual);
    gauge!("flotilla_bans", "source" => "automatic").set(automatic);
    gauge!("flotilla_apps_suspended", "state" => "paused").set(paused);
    gauge!("flotilla_apps_suspended", "state" => "maintenance").set(maintenance);
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change};

    use super::*;
    use crate::{
        restrictions::map::{Map, NEVER, Now},
        testing::{TestLog, app, spec},
    };

    #[tokio::test(start_paused = true)]
    async fn replication_does_not_shorten_an_automatic_ban() {
        let (epoch, now) = (Instant::now(), Now { monotonic: 7, wall: 0 });
        tokio::time::advance(Duration::from_micros(9_500)).await;
        for (micros, end) in [(150_000, 150), (150_001, 151), (2_500_999, 2_501)] {
            let key = flotilla_proxy::BanKey { app: None, network: "192.0.2.1/32".parse().unwrap() };
            let ban = AutomaticBan { key: key.clone(), expires: epoch + Duration::from_micros(micros) };
            let (key, mut map) = (Key::Ban(key), Map::new(1));
            let mut transaction =
                Transaction { map: &mut map, now, epoch, changed: Vec::new(), written: None };
            add_batch(&mut transaction, vec![ban], &TestLog::new().fleet, "n1");
            assert_eq!([end - 1, end].map(|at| map.get(&key, at).is_some()), [true, false], "{micros}");
        }
    }

    #[test]
    fn an_entry_ends_with_its_app_but_not_on_a_node_that_lags() {
        let mut log = TestLog::new();
        let apply = |log: &mut TestLog, port: u16| {
            let spec = spec("web", &format!(r#""http:{port}""#), "");
            log.apply(Change::ApplyApps {
                apps: vec![ApplyApp { spec, if_version: None, placed: vec![flotilla_raft_store::NodeId(1)] }],
            })
            .unwrap();
        };
        let lagging = log.fleet.clone();
        apply(&mut log, 80);
        let (key, mut map) = (Key::Maintenance("web".into()), Map::new(1));
        let written = Arc::new(details(&log.fleet, Some("web"), String::new()));
        map.write(key.clone(), NEVER, written, Now { monotonic: 0, wall: 0 });
        let is_gone = |fleet: &Fleet| {
            KnownApps { fleet: Some(Arc::new(fleet.clone())), is_leader: false }
                .is_gone(&key, map.get(&key, 0).unwrap())
        };
        assert!(!is_gone(&lagging) && !is_gone(&log.fleet));
        apply(&mut log, 81);
        assert!(!is_gone(&log.fleet));
        log.apply(Change::DeleteApp { app: app("web"), if_version: None }).unwrap();
        assert!(is_gone(&log.fleet));
        apply(&mut log, 80);
        assert!(is_gone(&log.fleet));
    }
}
