//! Applies the cache purges in the Raft log to this node's HTTP cache.
//!
//! A node that is disconnected from the cluster can miss a purge. Each node therefore holds a lease, which the leader
//! renews by confirming that the node has missed no purge. If the lease is not renewed within [`PURGE_LEASE`], the node
//! must revalidate responses that it cached earlier before it serves them. A node on which no app has a cache sends no
//! lease requests.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_api::v1::{AwaitPurgesRequest, CountPurgesRequest, peer_cache_client::PeerCacheClient};
use flotilla_proxy::{PURGE_LEASE, Proxy, Purge, UrlPattern};
use flotilla_raft_store::{CachePurge, CachePurges, NodeId};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tracing::{debug, info, warn};

use crate::raft::{peer::channel::PeerChannel, replica::Replica};

/// Interval at which a node renews its HTTP cache lease with the leader; also the timeout for one renewal. A node may
/// serve cached responses only while it holds this lease, which confirms that it has missed no cache purge. A lease
/// lasts longer than a leader election takes.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(750);
/// Delay before another attempt to reach a node that has to confirm an HTTP cache purge.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The number of purges that this node has applied to its HTTP cache; `None` before its Raft replica has started.
pub type AppliedPurges = watch::Sender<Option<u64>>;

/// Applies the cache purges committed to the Raft log to this node's HTTP cache, until the future is dropped.
///
/// It also keeps renewing a lease, with which the leader confirms that the node has missed no purge. Without a valid
/// lease, the node serves a cached response only for a short time.
pub async fn run(replica: Arc<Replica>, proxy: Proxy, applied: AppliedPurges) -> anyhow::Result<()> {
    // A new replica may have another history than the last one.
    applied.send_replace(None);
    tokio::select! {
        result = apply_purges(&replica, &proxy, &applied) => result,
        () = renew_lease(&replica, &proxy, &applied) => Ok(()),
    }
}

async fn apply_purges(replica: &Replica, proxy: &Proxy, applied: &AppliedPurges) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    loop {
        let last = *applied.borrow();
        let purges =
            fleet.wait_for(|fleet| Some(fleet.cache_purges.count) != last).await?.cache_purges.clone();
        let (proxy, count) = (proxy.clone(), purges.count);
        tokio::task::spawn_blocking(move || apply(&proxy, &purges, last)).await?;
        applied.send_replace(Some(count));
    }
}

fn apply(proxy: &Proxy, purges: &CachePurges, applied: Option<u64>) {
    match applied.and_then(|applied| purges.after(applied)) {
        Some(missed) => missed.for_each(|purge| proxy.purge_cache(purge.app.as_str(), to_proxy(purge))),
        None => proxy.caches().clear(),
    }
}

fn to_proxy(CachePurge { app: _, urls, prefixes, tags, is_soft }: &CachePurge) -> Purge {
    let parse = |urls: &[String]| urls.iter().map(|url| UrlPattern::parse(url)).collect::<Option<Vec<_>>>();
    match parse(urls).zip(parse(prefixes)) {
        Some((urls, prefixes)) => Purge { urls, prefixes, tags: tags.clone(), is_soft: *is_soft },
        // A later version may accept URLs that this one cannot read. Purging too much is safe.
        None => Purge { is_soft: *is_soft, ..Purge::default() },
    }
}

async fn renew_lease(replica: &Replica, proxy: &Proxy, applied: &AppliedPurges) {
    let (caches, mut renewed_at, mut has_expired) = (proxy.caches(), Instant::now(), false);
    loop {
        let started = Instant::now();
        if !caches.is_in_use() {
            renewed_at = started;
        } else if let Err(error) = timeout(RENEWAL_INTERVAL * 2, catch_up(replica, applied))
            .await
            .unwrap_or_else(|late| Err(late.into()))
        {
            debug!(error = format!("{error:#}"), "failed to check for cache purges");
            if renewed_at.elapsed() > PURGE_LEASE && !std::mem::replace(&mut has_expired, true) {
                warn!(
                    error = format!("{error:#}"),
                    "failed to check for cache purges: cached responses are validated after 5 s"
                );
            }
        } else {
            caches.set_synced(Some(started));
            renewed_at = started;
            if std::mem::take(&mut has_expired) {
                info!("cache purges are up to date again");
            }
        }
        sleep_until(started + RENEWAL_INTERVAL).await;
    }
}

/// Waits until this node has applied every HTTP cache purge that was committed to the Raft log before the call.
async fn catch_up(replica: &Replica, applied: &AppliedPurges) -> anyhow::Result<()> {
    let count = match replica.leader().context("there is no leader")? {
        leader if leader == replica.me() => committed_count(replica).await?,
        leader => {
            let request = CountPurgesRequest { envelope: replica.peers.envelope(leader) };
            let channel = replica.peers.channel(leader, PeerChannel::Forwarded)?;
            PeerCacheClient::new(channel).count_purges(request).await?.into_inner().count
        }
    };
    wait_until_applied(applied, count).await;
    Ok(())
}

/// Returns the number of committed HTTP cache purges. Fails unless a quorum confirms that this node is the leader (Raft
/// §6.4).
pub async fn committed_count(replica: &Replica) -> anyhow::Result<u64> {
    replica.raft.ensure_linearizable().await?;
    Ok(replica.fleet().cache_purges.count)
}

pub async fn wait_until_applied(applied: &AppliedPurges, count: u64) {
    drop(applied.subscribe().wait_for(|applied| *applied >= Some(count)).await);
}

/// Waits on the leader until `node` has applied `count` HTTP cache purges, and returns whether it has. The wait also
/// ends when the node's cache lease expires, after which the node may not serve cached responses until it has contacted
/// the leader.
pub async fn confirm(replica: &Replica, applied: &AppliedPurges, node: NodeId, count: u64) -> bool {
    let now = Instant::now();
    if node == replica.me() {
        return timeout(PURGE_LEASE, wait_until_applied(applied, count)).await.is_ok();
    }
    // A node renews its lease with the leader, so one that has been silent for a while has less of it left.
    let silent_for = match replica.liveness.last(node) {
        Some(heartbeat) => heartbeat.received_at.elapsed().saturating_sub(replica.heartbeat * 2),
        None if replica.fleet().absences.contains_key(&node) => PURGE_LEASE,
        None => Duration::ZERO,
    };
    let call = async || {
        let request = AwaitPurgesRequest { envelope: replica.peers.envelope(node), count };
        let channel = replica.peers.channel(node, PeerChannel::Forwarded).ok()?;
        PeerCacheClient::new(channel).await_purges(request).await.ok()
    };
    let until_confirmed = async {
        while call().await.is_none() {
            sleep(RETRY_DELAY).await;
        }
    };
    timeout_at(now + PURGE_LEASE.saturating_sub(silent_for), until_confirmed).await.is_ok()
}
