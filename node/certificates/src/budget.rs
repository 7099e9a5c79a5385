//! Decides which CA gets an order and when, within the CAs' rate limits. Performs no I/O.

use std::time::Duration;

use flotilla_raft_store::{Authority, Budget, Budgets, OpenOrder, Pause, PauseScope, Timestamp};
use flotilla_spec::Acme;

use crate::{
    acme::{Cause, Failure},
    later,
    plan::RETRY_AFTER_MAX,
};

/// A limit that seems to be the account's may be that of one name, so another name is tried after this long.
const ACCOUNT_PAUSE_MAX: Duration = Duration::from_secs(3 * 3600);
const PAUSE_WITHOUT_RETRY_AFTER: Duration = Duration::from_secs(60);
const OUTAGE_PAUSE: Duration = Duration::from_secs(10);
const OUTAGE_PAUSE_WITH_FALLBACK: Duration = Duration::from_secs(60);
/// For this long after a pause, orders start [`PROBE_INTERVAL`] apart, so that few meet the same limit again.
const PROBING_PERIOD: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Beyond this, the pauses of names that end soonest are dropped.
const PAUSES_MAX: usize = 128;

#[derive(Clone, Copy)]
pub(crate) struct OrderRequest<'a> {
    pub(crate) host: &'a str,
    pub(crate) failures: u32,
    pub(crate) is_renewal: bool,
    /// The directory of the CA that has scheduled this renewal (RFC 9773). Let's Encrypt does not count those.
    pub(crate) scheduled_by: Option<&'a str>,
}

/// Permission to send one order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub(crate) authority: Authority,
    pub(crate) is_counted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Other names would have to wait too.
    Queue,
    Name {
        until: Timestamp,
    },
}

/// How an attempt with a [`Ticket`] ended.
pub(crate) enum Attempt {
    Ordered,
    /// The CA has created the order, but issued no certificate.
    Interrupted(Failure),
    /// The failure is the same for every name.
    NoAccount(Failure),
    /// Nothing was sent.
    Skipped,
    Refused(Failure),
}

pub(crate) struct Ledger {
    /// The first CA and the fallback, as far as they are configured.
    authorities: Vec<Acme>,
    pub(crate) budgets: Budgets,
    next_probe: [Timestamp; 2],
}

impl Ticket {
    pub(crate) fn to_resume(order: &OpenOrder) -> Self {
        Self { authority: order.authority, is_counted: false }
    }
}

impl Ledger {
    pub(crate) fn new(budgets: Budgets) -> Self {
        Self { authorities: Vec::new(), budgets, next_probe: Default::default() }
    }

    /// Follows the settings, and drops what has no effect any more.
    pub(crate) fn update(&mut self, settings: Option<&Acme>, now: Timestamp) {
        let authorities = settings.cloned().into_iter().chain(settings.and_then(Acme::of_fallback)).collect();
        let before = std::mem::replace(&mut self.authorities, authorities);
        self.budgets.retain(|directory, budget| {
            // New settings may have corrected the fault.
            let current = self.authorities.iter().find(|it| it.directory == *directory);
            if !current.is_some_and(|current| before.is_empty() || before.contains(current)) {
                budget.pauses.retain(|pause| pause.scope != PauseScope::Everything);
            }
            // The period may have been shortened.
            budget.full_at =
                settings.map_or(budget.full_at, |it| budget.full_at.min(later(now, it.order_period)));
            budget.pauses.retain(|pause| now < later(pause.until, PROBING_PERIOD));
            now < budget.full_at || !budget.pauses.is_empty()
        });
    }

    pub(crate) fn take(&mut self, request: OrderRequest<'_>, now: Timestamp) -> Result<Ticket, Wait> {
        let mut order = Authority::ALL;
        // Two tries at each, so that both see more than one challenge type.
        order.rotate_left((request.failures / 2 % 2) as usize);
        let mut waits = Vec::new();
        for authority in order {
            let Some(settings) = self.authorities.get(authority as usize) else { continue };
            let ticket = Ticket { authority, is_counted: request.scheduled_by != Some(&settings.directory) };
            let mut budget = self.budgets.get(&settings.directory).cloned().unwrap_or_default();
            let next_probe = &mut self.next_probe[authority as usize];
            match admit(settings, &mut budget, next_probe, request, ticket, now) {
                Ok(()) if budget == Budget::default() => return Ok(ticket),
                Ok(()) => {
                    self.budgets.insert(settings.directory.clone(), budget);
                    return Ok(ticket);
                }
                Err(wait) => waits.push(wait),
            }
        }
        let of_name = waits.iter().filter_map(|wait| match wait {
            Wait::Name { until } => Some(*until),
            Wait::Queue => None,
        });
        // A name that one CA has paused must not hold up the others, but tries the second CA again soon.
        let soon = waits.contains(&Wait::Queue).then(|| later(now, PAUSE_WITHOUT_RETRY_AFTER));
        Err(of_name.min().map_or(Wait::Queue, |until| Wait::Name { until: until.min(soon.unwrap_or(until)) }))
    }

    /// Like [`Self::take`], for `cert renew`: the user may know that an outage, or a delay for this name, has ended. If it has
    /// not, the order's failure pauses the CA again.
    pub(crate) fn take_requested(
        &mut self,
        request: OrderRequest<'_>,
        now: Timestamp,
    ) -> Result<Ticket, Wait> {
        self.take(request, now).or_else(|_| {
            let before = self.budgets.clone();
            for budget in self.budgets.values_mut() {
                budget.pauses.retain(|pause| match &pause.scope {
                    PauseScope::Everything => false,
                    PauseScope::Domain(name) => name != request.host,
                    PauseScope::CountedOrders => true,
                });
            }
            self.take(request, now).inspect_err(|_| self.budgets = before)
        })
    }

    /// `has_backoff` says that the name is tried ever less often. Otherwise an error for it alone could pause a CA forever.
    pub(crate) fn settle(
        &mut self,
        ticket: Ticket,
        host: &str,
        attempt: &Attempt,
        has_backoff: bool,
        now: Timestamp,
    ) {
        let Some(settings) = self.authorities.get(ticket.authority as usize) else { return };
        let is_interrupted = matches!(attempt, Attempt::Interrupted(_));
        let has_other =
            self.authorities.len() > 1 && (ticket.authority == Authority::First || is_interrupted);
        let failure = match attempt {
            Attempt::Interrupted(failure)
                if failure.retry_after.is_some()
                    || has_other && matches!(failure.cause, Cause::Temporary | Cause::RateLimited) =>
            {
                Some(failure)
            }
            Attempt::Ordered | Attempt::Interrupted(_) => return,
            Attempt::Skipped => None,
            Attempt::Refused(failure) | Attempt::NoAccount(failure) => Some(failure),
        };
        let is_refunded = ticket.is_counted && !is_interrupted;
        let budget = self.budgets.entry(settings.directory.clone()).or_default();
        if let Some(interval) = interval(settings).filter(|_| is_refunded) {
            budget.full_at = Timestamp(budget.full_at.0.saturating_sub(interval));
        }
        let Some(Failure { cause, message, detail, retry_after }) = failure else { return };
        let (scope, default) = match cause {
            Cause::RateLimited if !matches!(attempt, Attempt::NoAccount(_)) => {
                (limited_scope(detail, host, ticket), PAUSE_WITHOUT_RETRY_AFTER)
            }
            Cause::Temporary if has_other => (PauseScope::Everything, OUTAGE_PAUSE_WITH_FALLBACK),
            Cause::Temporary if has_backoff || retry_after.is_some() => {
                (PauseScope::Everything, OUTAGE_PAUSE)
            }
            _ if matches!(attempt, Attempt::NoAccount(_)) => {
                (PauseScope::Everything, PAUSE_WITHOUT_RETRY_AFTER)
            }
            // A name that the CA does not accept is another error.
            Cause::Unauthorized if has_backoff => (PauseScope::Everything, PAUSE_WITHOUT_RETRY_AFTER),
            _ if retry_after.is_some() => (PauseScope::Domain(host.to_owned()), PAUSE_WITHOUT_RETRY_AFTER),
            Cause::Temporary
            | Cause::RateLimited
            | Cause::Rejected
            | Cause::Unauthorized
            | Cause::AccountInvalid
            | Cause::DnsCommand => return,
        };
        let longest =
            if matches!(scope, PauseScope::Domain(_)) { RETRY_AFTER_MAX } else { ACCOUNT_PAUSE_MAX };
        let until = later(now, retry_after.unwrap_or(default).clamp(PROBE_INTERVAL, longest));
        budget.pauses.retain(|pause| pause.scope != scope);
        budget.pauses.push(Pause { scope, until, reason: message.clone() });
        budget
            .pauses
            .sort_by_key(|pause| (matches!(pause.scope, PauseScope::Domain(_)), u64::MAX - pause.until.0));
        budget.pauses.truncate(PAUSES_MAX);
    }

    /// The pause that keeps new orders from a CA, the first one's first.
    pub(crate) fn pause(&self, now: Timestamp) -> Option<&Pause> {
        self.authorities.iter().find_map(|settings| self.account_pause(settings, now))
    }

    pub(crate) fn is_reachable(&self, directory: &str, now: Timestamp) -> bool {
        let mut pauses = self.budgets.get(directory).into_iter().flat_map(|budget| &budget.pauses);
        !pauses.any(|pause| pause.scope == PauseScope::Everything && now < pause.until)
    }

    /// Estimates how long the limits delay the last of this many counted orders.
    pub(crate) fn time_for(&self, orders: u64, now: Timestamp) -> Duration {
        let capacity = |settings: &Acme, after: u64| {
            let at = Timestamp(now.0 + after);
            if self.account_pause(settings, at).is_some() {
                return 0;
            }
            let full_at = self.budgets.get(&settings.directory).map_or(now, |budget| budget.full_at.max(now));
            let room = later(at, settings.order_period).0.saturating_sub(full_at.0);
            interval(settings).map_or(u64::MAX, |interval| room / interval)
        };
        let (mut low, mut high) = (0, u64::from(u32::MAX) * 1000 * u64::from(!self.authorities.is_empty()));
        while low < high {
            let middle = low.midpoint(high);
            match self.authorities.iter().map(|it| capacity(it, middle)).fold(0, u64::saturating_add)
                >= orders
            {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        Duration::from_millis(low)
    }

    fn account_pause(&self, settings: &Acme, now: Timestamp) -> Option<&Pause> {
        let mut pauses = self.budgets.get(&settings.directory)?.pauses.iter();
        pauses.find(|pause| now < pause.until && !matches!(pause.scope, PauseScope::Domain(_)))
    }
}

/// Returns the name whose limit delays the first certificate of `host`, and until when.
pub(crate) fn paused_name<'a>(
    budgets: &'a Budgets,
    host: &str,
    now: Timestamp,
) -> Option<(&'a str, Timestamp)> {
    let mut pauses = budgets.values().flat_map(|budget| &budget.pauses).filter(|pause| now < pause.until);
    pauses.find_map(|pause| match &pause.scope {
        PauseScope::Domain(name) if covers(name, host) => Some((name.trim_start_matches('.'), pause.until)),
        PauseScope::Domain(_) | PauseScope::Everything | PauseScope::CountedOrders => None,
    })
}

/// `paused` is one name, or `.PARENT` for a parent domain that the CA has named, and all names below it.
fn covers(paused: &str, host: &str) -> bool {
    paused.strip_prefix('.').map_or(host == paused, |parent| host == parent || host.ends_with(paused))
}

/// The milliseconds in which the budget grows by one order; `None` without a limit.
fn interval(settings: &Acme) -> Option<u64> {
    Some((later(Timestamp(0), settings.order_period).0 / u64::from(settings.order_limit()?)).max(1))
}

fn admit(
    settings: &Acme,
    budget: &mut Budget,
    next_probe: &mut Timestamp,
    request: OrderRequest<'_>,
    ticket: Ticket,
    now: Timestamp,
) -> Result<(), Wait> {
    let mut is_probe = false;
    for Pause { scope, until, .. } in &budget.pauses {
        match scope {
            PauseScope::Domain(name) => {
                // The limit of a parent domain does not count renewals.
                if now < *until && covers(name, request.host) && (!request.is_renewal || name == request.host)
                {
                    return Err(Wait::Name { until: *until });
                }
            }
            PauseScope::CountedOrders if !ticket.is_counted => {}
            PauseScope::Everything | PauseScope::CountedOrders if now < (*until).max(*next_probe) => {
                return Err(Wait::Queue);
            }
            PauseScope::Everything | PauseScope::CountedOrders => is_probe = true,
        }
    }
    if let Some(interval) = interval(settings).filter(|_| ticket.is_counted) {
        let full_at = Timestamp(budget.full_at.max(now).0 + interval);
        if full_at > later(now, settings.order_period) {
            return Err(Wait::Queue);
        }
        budget.full_at = full_at;
    }
    if is_probe {
        *next_probe = later(now, PROBE_INTERVAL);
    }
    Ok(())
}

/// ACME has no field for what a rate limit applies to, but CAs name the domain in the text.
fn limited_scope(detail: &str, host: &str, ticket: Ticket) -> PauseScope {
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && !"-.*".contains(character);
    let detail = detail.to_ascii_lowercase();
    let words = Vec::from_iter(detail.split(is_separator).map(|word| word.trim_end_matches('.')));
    let mut parents =
        host.match_indices('.').map(|(dot, _)| &host[dot..]).filter(|name| name[1..].contains('.'));
    match parents.find(|parent| words.contains(&&parent[1..]) && !words.contains(&host)) {
        Some(parent) => PauseScope::Domain(parent.to_owned()),
        None if words.contains(&host) || words.contains(&"certificates") => {
            PauseScope::Domain(host.to_owned())
        }
        None if ticket.is_counted => PauseScope::CountedOrders,
        None => PauseScope::Everything,
    }
}

#[cfg(test)]
mod tests;
