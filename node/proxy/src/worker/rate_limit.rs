//! Applies rate limits to new TCP and UDP sessions, and handles the sessions and requests that exceed one.

use std::net::IpAddr;

use flotilla_spec::RateKey;
use tokio::time::Instant;

use super::{Worker, admit::RejectReason, generation::WorkerConfig};
use crate::limit::{
    rate_limit::{Check, Key, RateLimiter},
    top_keys,
};

impl WorkerConfig {
    /// Whether new connections count against rate limits. On HTTP ports, requests do.
    pub(crate) fn limits_session_rate(&self) -> bool {
        let config = &self.shared;
        !config.protocol.is_http()
            && !config.is_probe_listener
            && !config.generation.policies.app.rate_limits.is_empty()
    }

    /// Counts a new session against the app's rate limits. Waits only if a fleet-wide limit needs another node.
    pub(crate) async fn limit_session_rate(&self, worker: &Worker, ip: IpAddr) -> Result<(), RejectReason> {
        if !self.limits_session_rate() || !self.shared.admits(ip) {
            return Ok(());
        }
        let (now, ip) = (Instant::now(), ip.to_canonical());
        for limiter in &self.shared.generation.policies.app.rate_limits {
            let key = match limiter.config.key {
                RateKey::Route => Key::Route(""),
                // The clients of a load balancer must not share one bucket.
                _ if self.shared.trusts(ip) || worker.shared.admission.is_balancer(ip) => continue,
                RateKey::ClientIp | RateKey::Header(_) => Key::Client(ip),
            };
            let decision = match limiter.check(key, worker.clock.stall(now), now) {
                Check::Decided(decision) => decision,
                Check::Pending(check) => Box::pin(check.decide(now)).await,
            };
            if decision.has_evicted {
                worker.limit_metrics.rate_keys.inc();
            }
            if !decision.is_allowed()
                && self.reject_over_rate(worker, limiter, key, decision.may_ban.then_some(ip), now)
            {
                return Err(RejectReason::RateLimited);
            }
        }
        Ok(())
    }

    /// Records that a client has exceeded a limit, and bans `offender` if the limit does so. Returns false for a dry run.
    pub(crate) fn reject_over_rate(
        &self,
        worker: &Worker,
        limiter: &RateLimiter,
        key: Key<'_>,
        offender: Option<IpAddr>,
        now: Instant,
    ) -> bool {
        let config = &limiter.config;
        limiter.rejections.record(key, &config.key, now);
        if config.dry_run {
            if limiter.rejections.may_log(now) {
                let (app, limit, key) =
                    (&limiter.id.app, &limiter.id.name, top_keys::label(key, &config.key));
                tracing::info!(%app, %limit, %key, total = limiter.rejections.total(), "rate limit exceeded (dry run)");
            }
            return false;
        }
        if let Some(ip) = offender.filter(|_| !config.ban_for.is_zero()) {
            self.ban_client(worker, ip, config.ban_for);
        }
        self.local.metrics.rate_limited.inc();
        true
    }
}
