//! Decides which certificates to order or sign now, and how long to back off after a failure. Performs no I/O.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use flotilla_node_core::security::app_certificates::{INTERNAL_SUFFIX, host_of_name};
use flotilla_proxy::certificate::select::Fit;
use flotilla_raft_store::{Authority, Fleet, Object, Order, Origin, Timestamp};
use flotilla_spec::ChallengeKind;

use crate::{
    acme::{Cause, Failure},
    desired::{self, Demand, DesiredCertificates},
    later,
};

const HOUR_MS: u64 = 3_600_000;
/// Minimum delays between the issuance of an ACME certificate and its renewal, in milliseconds. The array is indexed by
/// how many consecutive earlier certificates were replaced in the first third of their lifetime. Repeated early
/// renewals are delayed more and more, because Let's Encrypt issues only five certificates per name per week.
const RENEWAL_DELAYS_MS: [u64; 4] = [10_000, HOUR_MS, 6 * HOUR_MS, 36 * HOUR_MS];
/// Shortly before an imported or wildcard certificate expires, the hosts that it covers get their own certificates.
/// This happens when a tenth of its lifetime remains, but at most this many milliseconds before it expires.
const HANDOVER_MS_MAX: u64 = 7 * 24 * HOUR_MS;
/// Retry delay after an ACME order failure that did not count against the CA's limit on failed validations.
const SHORT_RETRY_DELAY: Duration = Duration::from_secs(10);
/// An open order that has had temporary failures for this long is replaced by a new one.
const STUCK_ORDER: Duration = Duration::from_secs(3600);
/// Maximum `Retry-After` that is honored. Let's Encrypt's rate limits last up to a week.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A certificate's validity period, and the other inputs that decide when it is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CertificateValidity {
    pub(crate) not_before: Timestamp,
    pub(crate) not_after: Timestamp,
    /// Whether the certificate is valid for the host name under which it is stored.
    pub(crate) covers_name: bool,
    /// Whether it is an internal certificate that must be replaced at once, whatever its dates.
    pub(crate) needs_reissue: bool,
    /// The certificate renewal window that the ACME CA suggests (RFC 9773), or `None` if it has not provided one.
    pub(crate) renewal_window: Option<(Timestamp, Timestamp)>,
    /// Number of consecutive earlier certificates for this host that were renewed early, in the first third of their
    /// lifetime.
    pub(crate) early_renewals: usize,
}

/// The current time on both clocks: the monotonic cluster clock for backoffs, and the wall clock for certificate
/// validity.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReadings {
    pub(crate) fleet: Timestamp,
    pub(crate) wall: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Order an ACME certificate for the given host, or resume the host's open order.
    Order(String),
    Sign(SigningJob),
    /// Discard this host's ACME order, because no app needs the certificate any more.
    Forget(String),
    /// Remove this certificate, which no app needs any more.
    Remove(String),
    /// Take this certificate from the team whose import it has replaced.
    Release(String),
}

/// A certificate that the internal CA is to sign.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SigningJob {
    pub(crate) host: String,
    /// The name under which the cluster stores the certificate once it is signed.
    pub(crate) name: String,
}

/// How to retry after an ACME order has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retry {
    pub(crate) after: Duration,
    /// Whether the failed ACME order is abandoned, so that the next attempt creates a new order with the next challenge
    /// type.
    pub(crate) ends_order: bool,
}

/// The inputs for deciding which certificates to order, renew or remove.
#[derive(Clone, Copy)]
pub(crate) struct PlanInputs<'a> {
    pub(crate) fleet: &'a Fleet,
    pub(crate) desired: &'a DesiredCertificates,
    /// The validity period of every stored certificate, by name.
    pub(crate) validities: &'a BTreeMap<String, CertificateValidity>,
    pub(crate) now: ClockReadings,
}

/// Returns the certificate management actions that are due now, such as orders and removals, most urgent first.
pub(crate) fn plan(inputs: PlanInputs<'_>) -> Vec<Step> {
    let PlanInputs { fleet, desired, validities, now } = inputs;
    let (mut due, mut unneeded) = (Vec::new(), Vec::new());
    for ((host, origin), demand) in desired {
        let name = inputs.storage_name(host, *origin);
        let own = fleet.certificates.get(&name).filter(|existing| existing.origin == *origin);
        let own = own.and_then(|existing| Some((existing.since, validities.get(&name)?)));
        // If a host needs both an ACME and an internal certificate, its order record belongs to the ACME one.
        let order = fleet
            .orders
            .get(host)
            .filter(|_| *origin == Origin::Ordered || !inputs.is_desired(host, Origin::Ordered));
        // A change of the CA marks each certificate under its name.
        let is_requested = order
            .into_iter()
            .chain(fleet.orders.get(&name).filter(|_| name != *host))
            .any(|order| order.is_asked_for);
        // An internal certificate that is about to move to another name counts as well.
        let has_own =
            own.is_some() || fleet.certificates.get(host).is_some_and(|existing| existing.origin == *origin);
        if !is_requested && inputs.is_covered(host, *origin, demand, has_own) {
            unneeded.extend(order.map(|_| host));
            continue;
        }
        let is_due = is_requested
            || own.is_none_or(|(since, validity)| {
                renewal_due(host, *origin, since, validity, now) <= now.fleet
            });
        let step = match origin {
            Origin::Internal => is_due.then(|| Step::Sign(SigningJob { host: host.clone(), name })),
            Origin::Ordered | Origin::Imported => {
                let is_open = order.is_some_and(|order| order.open.is_some());
                let may_try =
                    order.is_none_or(|order| order.not_before <= now.fleet) && !inputs.is_name_in_use(host);
                ((is_due || is_open) && may_try).then(|| Step::Order(host.clone()))
            }
        };
        // Hosts without a certificate come first, fewest failures first; then the hosts whose certificate expires soonest.
        due.extend(step.map(|step| {
            ((own.map(|(_, validity)| validity.not_after), order.map_or(0, |order| order.failures)), step)
        }));
    }
    due.sort_by_key(|(urgency, _)| *urgency);
    let abandoned =
        fleet.orders.iter().filter(|(host, order)| inputs.is_abandoned(host, order)).map(|(host, _)| host);
    let forgotten = abandoned.chain(unneeded).cloned().map(Step::Forget);
    let removed = validities.iter().filter(|(name, validity)| inputs.is_unneeded(name, validity));
    let removed = removed.map(|(name, _)| Step::Remove(name.clone()));
    let released = fleet.teams.objects().filter_map(|(object, _)| {
        let Object::Certificate(name) = object else { return None };
        former_owner(fleet, name).map(|_| Step::Release(name.clone()))
    });
    released.chain(due.into_iter().map(|(_, step)| step)).chain(forgotten).chain(removed).collect()
}

/// Returns the team that is still the owner of a certificate which is no import. The state machine cannot drop it when
/// it replaces the import, because the effect of a command never changes.
pub(crate) fn former_owner<'a>(fleet: &'a Fleet, name: &str) -> Option<&'a str> {
    fleet.certificates.get(name).filter(|certificate| certificate.origin != Origin::Imported)?;
    fleet.teams.team_of(&Object::Certificate(name.to_owned()))
}

impl PlanInputs<'_> {
    fn is_desired(&self, host: &str, origin: Origin) -> bool {
        self.desired.contains_key(&(host.to_owned(), origin))
    }

    /// Returns the name under which a certificate issued for `host` is stored. This is normally the host name. It
    /// has a suffix if the host name is needed for a certificate of another origin.
    fn storage_name(&self, host: &str, origin: Origin) -> String {
        if origin == Origin::Ordered {
            return desired::ordered_name(self.fleet, host).unwrap_or_else(|| host.to_owned());
        }
        let suffixed = format!("{host}{INTERNAL_SUFFIX}");
        let is_taken = || {
            self.fleet.certificates.contains_key(&suffixed)
                || self
                    .fleet
                    .certificates
                    .get(host)
                    .is_some_and(|existing| existing.origin != Origin::Internal)
                || self.is_desired(host, Origin::Ordered)
        };
        if is_taken() { suffixed } else { host.to_owned() }
    }

    /// Whether storing an ACME certificate for the host would overwrite a certificate from the internal CA that an app
    /// still needs.
    fn is_name_in_use(&self, host: &str) -> bool {
        self.fleet.certificates.get(host).is_some_and(|existing| existing.origin == Origin::Internal)
            && self.is_desired(host, Origin::Internal)
            && !self.fleet.certificates.contains_key(&self.storage_name(host, Origin::Internal))
    }

    /// Whether `host` needs no new certificate, because an imported or wildcard certificate covers it and is not close
    /// to expiry.
    ///
    /// A wildcard certificate that the cluster obtained itself counts only while the cluster still renews it. It also
    /// does not count if the host already has its own certificate (`has_own`), so that adding a wildcard for one app
    /// does not affect the existing certificates of another app.
    fn is_covered(&self, host: &str, origin: Origin, demand: &Demand, has_own: bool) -> bool {
        if has_own && demand.is_named {
            return false;
        }
        desired::candidates(self.fleet, host, origin).any(|(name, certificate, fit)| {
            let covered_host = host_of_name(name);
            let counts = match certificate.origin == Origin::Imported {
                true => demand.accepts(self.fleet, name),
                false => covered_host != host && !has_own && self.is_desired(covered_host, origin),
            };
            let stays_valid = |validity: &CertificateValidity| {
                let handover = (validity.lifetime_ms() / 10).min(HANDOVER_MS_MAX);
                validity.covers_name
                    && (validity.not_before.0..validity.not_after.0.saturating_sub(handover))
                        .contains(&self.now.wall.0)
            };
            fit == Fit::Requested && counts && self.validities.get(name).is_some_and(stays_valid)
        })
    }

    fn is_abandoned(&self, host: &str, order: &Order) -> bool {
        if self.is_desired(host, Origin::Ordered) {
            return false;
        }
        if self.is_desired(host, Origin::Internal) {
            return !order.is_asked_for || order.open.is_some();
        }
        // A certificate from a previous CA stays marked for renewal, for the next app that needs it.
        !(order.is_asked_for && order.open.is_none() && self.fleet.certificates.contains_key(host))
    }

    fn is_unneeded(&self, name: &str, validity: &CertificateValidity) -> bool {
        let origin = self.fleet.certificates.get(name).map_or(Origin::Imported, |existing| existing.origin);
        match name.strip_suffix(INTERNAL_SUFFIX) {
            Some(host) => !self.is_desired(host, Origin::Internal),
            None => {
                origin != Origin::Imported
                    && validity.not_after < self.now.wall
                    && !self.is_desired(host_of_name(name), origin)
            }
        }
    }
}

impl CertificateValidity {
    pub(crate) fn lifetime_ms(&self) -> u64 {
        self.not_after.0.saturating_sub(self.not_before.0)
    }

    /// Returns the renewal window that the ACME CA suggests for the certificate, unless it is invalid (RFC 9773 §4.2)
    /// or ends after the certificate expires.
    fn usable_window(&self) -> Option<(Timestamp, Timestamp)> {
        self.renewal_window.filter(|(from, to)| from < to && *to <= self.not_after)
    }
}

/// When a certificate is due for renewal. That and `since`, when it was stored, are on the monotonic cluster clock.
pub(crate) fn renewal_due(
    host: &str,
    origin: Origin,
    since: Timestamp,
    validity: &CertificateValidity,
    now: ClockReadings,
) -> Timestamp {
    let time = later(now.fleet, renewal_time(host, validity).since(now.wall));
    if origin == Origin::Internal {
        // A certificate that is not valid yet was signed while a clock was ahead.
        return if now.wall < validity.not_before || validity.needs_reissue { now.fleet } else { time };
    }
    // Only the CA's window justifies an immediate renewal. Otherwise a clock is wrong, and the next certificate would
    // be due at once too.
    let step = validity.early_renewals + usize::from(validity.usable_window().is_none());
    let delay = RENEWAL_DELAYS_MS[step.min(RENEWAL_DELAYS_MS.len() - 1)].min(validity.lifetime_ms() / 4);
    time.max(Timestamp(since.0.saturating_add(delay)))
}

/// Returns when to renew a certificate: within the CA's window if there is one, otherwise shortly before two thirds of
/// its lifetime. Per-host jitter keeps certificates that were issued together from being renewed together.
fn renewal_time(host: &str, validity: &CertificateValidity) -> Timestamp {
    let (jitter, length) = (jitter(host), validity.lifetime_ms());
    match validity.usable_window() {
        Some((from, to)) => {
            Timestamp((from.0 + (to.0 - from.0) / 1000 * jitter).min(validity.not_after.0 - length / 6))
        }
        None => Timestamp(validity.not_before.0 + length / 3 * 2 - length / 10 / 1000 * (jitter + 1)),
    }
}

/// Returns a deterministic number below 1000 for a host, used as jitter for its certificate's renewal time.
pub(crate) fn jitter(host: &str) -> u64 {
    (hash(host) >> 32) % 1000
}

/// FNV-1a, which is the same on every node.
pub(crate) fn hash(host: &str) -> u64 {
    host.bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Like [`retry`], for an order that the CA has created. It is continued until the CA fails it, or it is stuck.
pub(crate) fn retry_open(failure: &Failure, order: &Order, failing_for: Duration, has_other: bool) -> Retry {
    let usual = retry(failure, order);
    match failure.cause {
        // The ledger has the `Retry-After`, so the next order goes to the other CA.
        Cause::Temporary | Cause::RateLimited if has_other && failing_for + usual.after > STUCK_ORDER => {
            Retry { after: SHORT_RETRY_DELAY, ends_order: true }
        }
        Cause::Temporary if failing_for >= STUCK_ORDER => {
            Retry { after: usual.after.max(backoff(order.failures.saturating_add(1))), ends_order: true }
        }
        Cause::Temporary | Cause::RateLimited => usual,
        Cause::Rejected | Cause::Unauthorized | Cause::AccountInvalid | Cause::DnsCommand => {
            if has_other {
                retry_at_either(failure, order)
            } else {
                usual
            }
        }
    }
}

/// Like [`retry`], if the CA has not created the order. The ledger then pauses what the failure applies to. `one_of_two` is
/// that CA, if there is another.
pub(crate) fn retry_refused(
    failure: &Failure,
    order: &Order,
    is_domain: bool,
    one_of_two: Option<Authority>,
) -> Retry {
    let usual = if one_of_two.is_some() { retry_at_either(failure, order) } else { retry(failure, order) };
    let soon = Retry { after: if is_domain { Duration::ZERO } else { SHORT_RETRY_DELAY }, ends_order: false };
    match (failure.cause, failure.retry_after) {
        // The most urgent domain meets the failure first, and must not lose the fallback's budget to those behind it.
        (Cause::Temporary, _) if one_of_two == Some(Authority::First) => soon,
        (Cause::RateLimited, _) if one_of_two.is_some() => soon,
        // It keeps its place in the queue.
        (Cause::RateLimited, Some(after)) if is_domain => {
            Retry { after: after.clamp(Duration::from_secs(1), RETRY_AFTER_MAX), ends_order: false }
        }
        // Others get their turn, in case the error is for this name only.
        (Cause::Temporary, _) if is_domain && order.failures == 0 => Retry { ends_order: true, ..usual },
        (Cause::Temporary, _) if is_domain => {
            Retry { after: usual.after.max(backoff(order.failures)), ends_order: true }
        }
        _ => usual,
    }
}

/// One CA's `Retry-After` must not keep a name from the other, so only the ledger has it.
fn retry_at_either(failure: &Failure, order: &Order) -> Retry {
    retry(&Failure { retry_after: None, ..failure.clone() }, order)
}

/// Decides how to retry after an ACME order has failed. `order` is the host's order state before the failure is
/// recorded.
pub(crate) fn retry(failure: &Failure, order: &Order) -> Retry {
    let backoff = backoff(order.failures.saturating_add(1));
    let (after, ends_order) = match failure.cause {
        Cause::Temporary => (SHORT_RETRY_DELAY, false),
        Cause::RateLimited => (backoff, order.open.is_none()),
        Cause::DnsCommand | Cause::AccountInvalid if order.failures == 0 => (SHORT_RETRY_DELAY, true),
        Cause::DnsCommand | Cause::AccountInvalid | Cause::Rejected | Cause::Unauthorized => (backoff, true),
    };
    Retry { after: after.max(failure.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)), ends_order }
}

/// Whether to abandon a stuck ACME order and create a new one. True if the user retried the order with `cert renew`,
/// and the retry also failed with a temporary error. `before` is the state of the order at the start of the retry.
pub(crate) fn ends_resumed_order(failure: &Failure, before: &Order) -> bool {
    // A renewal request clears `problem`.
    let is_resumed = before.is_asked_for && before.open.is_some() && before.problem.is_none();
    is_resumed && failure.cause == Cause::Temporary
}

/// Returns how long to wait after `failures` consecutive ACME orders have failed. Let's Encrypt allows five failures
/// per host and hour.
fn backoff(failures: u32) -> Duration {
    const MINUTES: [u64; 8] = [1, 5, 15, 30, 60, 120, 240, 360];
    let index = usize::try_from(failures.saturating_sub(1)).unwrap_or(usize::MAX);
    Duration::from_secs(60 * MINUTES[index.min(MINUTES.len() - 1)])
}

/// Chooses an ACME challenge type from `available`, which is in order of preference. Each failed order moves on to the
/// next type.
pub(crate) fn challenge_type(
    available: &[ChallengeKind],
    host: &str,
    failures: u32,
) -> Option<ChallengeKind> {
    let (is_wildcard, is_address) = (host.starts_with("*."), host.parse::<IpAddr>().is_ok());
    let is_applicable = |kind: &&ChallengeKind| match kind {
        // RFC 8555 §7.1.3: a wildcard has no server to connect to.
        ChallengeKind::Http => !is_wildcard,
        // tls-alpn-01 for an IP address would need its reverse DNS name as SNI (RFC 8738 §6).
        ChallengeKind::Tls => !is_wildcard && !is_address,
        ChallengeKind::Dns => !is_address,
    };
    let applicable: Vec<_> = available.iter().filter(is_applicable).collect();
    Some(*applicable[usize::try_from(failures).unwrap_or(0).checked_rem(applicable.len())?])
}

#[cfg(test)]
mod tests;
