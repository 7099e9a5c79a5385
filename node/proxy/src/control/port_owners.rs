//! Port ownership: which apps hold a port, which serve it, and for which host names.
//!
//! Apps join and leave a port independently. The sockets stay open from the first app to the last.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, hash_map::Entry},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use flotilla_net::{certificate::select::Strictness, metrics, port_key::PortKey, socket::PortSockets};
use flotilla_rules::{
    model::PortSettings,
    virtual_hosts::{HostClaim, HostClaims, SharedSettings},
};
use flotilla_spec::SocketOptions;
use tokio::time::Instant;

use super::Effect;
use crate::{
    generation::state::{ActiveConfig, Generation},
    port::{
        HostRouter, ListenerState, PortBinding, PortBindings,
        ownership::{Claimant, Claims},
    },
    tls::Tls,
};

pub(super) struct Port {
    pub(super) listener: Arc<ListenerState>,
    pub(super) sockets: Arc<PortSockets>,
    pub(super) stage: PortStage,
    /// Whether the workers were already instructed to end the sessions that keep this UDP port from closing.
    pub(super) sessions_aborted: bool,
    /// The apps that use the port, by name. The entries are boxed, because even a `BTreeMap` with one entry allocates
    /// space for eleven.
    pub(super) owners: BTreeMap<Arc<str>, Box<PortOwner>>,
    /// For each host name on a shared port, the app that has the exclusive right to it, because one of that app's
    /// prepared or serving config generations uses the name.
    held: HashMap<HostClaim, Arc<str>>,
    /// For each host name on a shared port, the apps that are waiting to take the name over. Only one app can own a
    /// name at a time, so their new configuration is prepared but cannot use the name until the current owner releases
    /// it.
    waiting_holders: BTreeMap<HostClaim, BTreeSet<Arc<str>>>,
    /// Maps host names to the apps that serve the port, including apps that are being removed from the port but still
    /// receive its traffic.
    names: HostRouter,
    /// See [`Claims::reserving`].
    reserving: Vec<Claimant>,
    /// When the last of the apps that are being removed from the port stops receiving traffic.
    closes_at: Option<Instant>,
    closing_count: usize,
    /// The socket options currently set on the port's listening sockets.
    options: Option<SocketOptions>,
    /// The apps that get traffic, by their generation. The last sets what applies to the whole port, because the
    /// rollouts that change that end independently.
    by_generation: BTreeSet<(u64, Arc<str>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PortStage {
    Bound,
    Listening,
    /// The port is closing, and the worker threads are dropping their handles to its listening sockets.
    Releasing,
}

/// The state of one app on a listening port. Its host names are kept in hash sets rather than B-trees: most apps have
/// only one host name, and a B-tree with one entry takes twice the memory.
pub(super) struct PortOwner {
    pub(super) binding: Arc<PortBinding>,
    pub(super) stage: OwnerStage,
    /// Its key in [`Port::by_generation`].
    generation: u64,
    /// The host names that this app has reserved on the port, because one of its prepared or serving config generations
    /// uses them. No other app may use them, and the port stays open while any is reserved. They are also recorded in
    /// [`Port::held`].
    holds: HashSet<HostClaim>,
    /// The host names on this port that the app's serving config generations are configured to receive traffic for.
    claims: HashMap<HostClaim, ClaimRank>,
    /// The host names for which a listening port currently routes traffic to this app.
    routed: HashSet<HostClaim>,
    takes_all_alone: bool,
    /// Which clients the app rejects before their first request: [`ActiveConfig::is_restricted`], and its TLS settings.
    restrictions: (bool, Strictness),
}

/// The host names for which an app receives traffic on a port, according to its serving config generations.
pub(super) struct ServingClaims {
    pub(super) names: HashMap<HostClaim, ClaimRank>,
    /// Whether the app is the catch-all for host names that it does not list, as long as it is the only app on the
    /// port; see [`HostClaims::is_catch_all_if_exclusive`].
    pub(super) takes_all_alone: bool,
}

/// An app's priority for a host name on a shared port. If several apps are configured for the same name, the one with
/// the highest priority gets its traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClaimRank {
    /// Whether the host name is configured in every config generation of the app that is serving traffic. If so, a
    /// client of that host can be served by either generation while a rollout splits traffic between them.
    pub(super) is_claimed_by_all: bool,
    /// The newest of the app's config generations that is configured to serve the host name.
    pub(super) generation: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnerStage {
    /// The app is assigned to the port, but none of its config generations serves traffic there yet.
    Waiting,
    Serving,
    /// The app no longer needs the listening port, but keeps receiving traffic on it for a grace period before the port
    /// closes.
    Closing {
        since: Instant,
        until: Instant,
    },
}

/// How long an app keeps receiving traffic on a port that it no longer needs.
#[derive(Clone, Copy)]
pub(super) enum Departure {
    /// At least this long.
    Graceful(Duration),
    /// Exactly this long.
    Urgent(Duration),
}

impl OwnerStage {
    fn is_routed(self) -> bool {
        match self {
            OwnerStage::Waiting => false,
            OwnerStage::Serving | OwnerStage::Closing { .. } => true,
        }
    }
}

impl PortOwner {
    fn new(binding: Arc<PortBinding>) -> PortOwner {
        PortOwner {
            binding,
            stage: OwnerStage::Waiting,
            generation: 0,
            holds: HashSet::new(),
            claims: HashMap::new(),
            routed: HashSet::new(),
            takes_all_alone: false,
            restrictions: Default::default(),
        }
    }

    pub(super) fn serves(&self, generation: &Generation) -> bool {
        self.binding.active.load().as_ref().is_some_and(|active| active.routes_to(generation))
    }

    pub(super) fn is_held(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Whether this app's settings for a shared port conflict with those in the configuration `other`. Only the
    /// settings on which all apps on the port must agree are compared.
    fn differs_from(&self, other: &ActiveConfig, key: PortKey) -> bool {
        let own = self.binding.active.load();
        let own = own.as_ref().and_then(|own| port_config(own.port_generation(), key));
        own.zip(port_config(&other.generation, key)).is_some_and(|(own, other)| {
            SharedSettings::of(own).mismatch(&SharedSettings::of(other)).is_some()
        })
    }

    /// Updates a listener that was removed from an app's spec but still accepts clients, so that it handles requests
    /// with the settings of `serving`. That is the config generation that now serves the app's other ports.
    pub(super) fn follow(&self, serving: &Arc<Generation>, key: PortKey) {
        let active = self.binding.active.load_full();
        let Some(active) = active.filter(|active| !active.follows(serving)) else { return };
        self.binding.active.store(Some(Arc::new(active.following(serving, key))));
    }

    fn set_closing(&self, closing: bool) {
        if let Some(active) = self.binding.active.load().as_ref() {
            self.binding.active.store(Some(Arc::new(active.with_closing(closing))));
        }
    }
}

impl Port {
    pub(super) fn new(listener: ListenerState, sockets: PortSockets, claims: &Claims) -> Port {
        let address = SocketAddr::new(listener.address, listener.port);
        Port {
            listener: Arc::new(listener),
            sockets: Arc::new(sockets),
            stage: PortStage::Bound,
            sessions_aborted: false,
            owners: BTreeMap::new(),
            held: HashMap::new(),
            waiting_holders: BTreeMap::new(),
            names: HostRouter::new(address, Arc::clone(&claims.published)),
            reserving: claims.reserving(address),
            closes_at: None,
            closing_count: 0,
            options: None,
            by_generation: BTreeSet::new(),
        }
    }

    pub(super) fn owner(&self, app: &str) -> Option<&PortOwner> {
        self.owners.get(app).map(Box::as_ref)
    }

    /// Returns why an app cannot use this port with the given settings and host names; `None` if it can. The callback
    /// `others` looks up another app's settings for the port. The callback `differ` explains why two sets of settings
    /// conflict. The callback `is_releasing` returns whether another app is about to stop using a host name.
    pub(super) fn find_conflict<'a>(
        &self,
        app: &str,
        config: &PortSettings,
        claims: &HostClaims,
        differ: impl Fn(&SharedSettings<'_>, &SharedSettings<'_>) -> Option<&'static str>,
        others: impl FnOnce(&str) -> Vec<&'a PortSettings>,
        is_releasing: impl Fn(&str, &HostClaim) -> bool,
    ) -> Option<String> {
        let port = self.listener.port;
        // All apps that hold the port have compatible settings, so comparing with one is enough.
        let other = self.owners.iter().find(|(name, port_owner)| port_owner.is_held() && &***name != app);
        let (name, _) = other?;
        let settings = SharedSettings::of(config);
        if let Some(reason) =
            others(name).into_iter().find_map(|other| differ(&settings, &SharedSettings::of(other)))
        {
            return Some(format!("port {port} belongs to app `{name}`: {reason}"));
        }
        let holders = |claim| self.holders(claim).map(move |holder| (claim, holder));
        let mut clashes = claims.names.iter().flat_map(holders);
        let (claim, other_app) =
            clashes.find(|(claim, other_app)| &***other_app != app && !is_releasing(other_app, claim))?;
        let help = match claim {
            HostClaim::Any => "; one of the two must name its hosts",
            HostClaim::Exact(_)
            | HostClaim::Suffix(_)
            | HostClaim::Prefix(_)
            | HostClaim::Path(_)
            | HostClaim::Domains(_) => "",
        };
        Some(format!("port {port} belongs to app `{other_app}` for {claim}{help}"))
    }

    /// Records the host names that an app uses, in any version of its configuration, on a port shared with other apps.
    /// No other app can claim these names until they are released.
    pub(super) fn set_held_hosts(&mut self, app: &Arc<str>, holds: HashSet<HostClaim>) {
        let port_owner = self
            .owners
            .entry(Arc::clone(app))
            .or_insert_with(|| Box::new(PortOwner::new(self.listener.new_binding(app))));
        let before = std::mem::replace(&mut port_owner.holds, holds.clone());
        for claim in before.difference(&holds) {
            self.release_host(app, claim);
        }
        for claim in holds.difference(&before) {
            match self.held.entry(claim.clone()) {
                Entry::Vacant(free) => drop(free.insert(Arc::clone(app))),
                Entry::Occupied(_) => {
                    self.waiting_holders.entry(claim.clone()).or_default().insert(Arc::clone(app));
                }
            }
        }
    }

    fn holders(&self, claim: &HostClaim) -> impl Iterator<Item = &Arc<str>> {
        self.held.get(claim).into_iter().chain(self.waiting_holders.get(claim).into_iter().flatten())
    }

    fn release_host(&mut self, app: &Arc<str>, claim: &HostClaim) {
        let mut next = self.waiting_holders.remove(claim).unwrap_or_default();
        if self.held.get(claim) == Some(app) {
            match next.pop_first() {
                Some(next_owner) => drop(self.held.insert(claim.clone(), next_owner)),
                None => drop(self.held.remove(claim)),
            }
        } else {
            next.remove(app);
        }
        if !next.is_empty() {
            self.waiting_holders.insert(claim.clone(), next);
        }
    }

    /// Makes `app` the owner of the host names that it claims on a shared port, except names for which another serving
    /// app takes precedence. Returns the names that `app` gets; their previous owners stop serving them.
    fn acquire_hosts(
        &mut self,
        app: &Arc<str>,
        claims: &HashMap<HostClaim, ClaimRank>,
        is_releasing: impl Fn(&str, &HostClaim) -> bool,
    ) -> HashSet<HostClaim> {
        let mut names: HashSet<HostClaim> = claims.keys().cloned().collect();
        if self.waiting_holders.is_empty() {
            return names;
        }
        names.retain(|claim| {
            let own = claims[claim];
            let others: Vec<_> = self.holders(claim).filter(|other| *other != app).cloned().collect();
            let keeps = |other: &Arc<str>| {
                let port_owner = self.owners.get(other).filter(|other| other.stage == OwnerStage::Serving);
                let rank = port_owner.and_then(|other| other.claims.get(claim));
                rank.is_some_and(|rank| own < *rank && !(own.is_claimed_by_all && is_releasing(other, claim)))
            };
            if others.iter().any(keeps) {
                return false;
            }
            for other in others {
                if let Some(port_owner) = self.owners.get_mut(&other) {
                    port_owner.routed.remove(claim);
                }
            }
            true
        });
        names
    }

    /// Reassigns each host name that an app stops serving on a shared port to the highest-priority other app configured
    /// for it. If there is none, the name is removed from the port.
    fn reassign_hosts(&mut self, app: &Arc<str>, names: &HashSet<HostClaim>) {
        for claim in names {
            let candidates = self.holders(claim).filter_map(|other| {
                let port_owner = self.owners.get(other).filter(|_| other != app)?;
                let rank = port_owner.claims.get(claim).filter(|_| port_owner.stage.is_routed())?;
                Some((*rank, Arc::clone(other)))
            });
            match candidates.max() {
                Some((_, next_owner)) => {
                    let Some(port_owner) = self.owners.get_mut(&next_owner) else { continue };
                    port_owner.routed.insert(claim.clone());
                    let binding = Arc::clone(&port_owner.binding);
                    self.names.set(claim, Some(binding));
                }
                None => self.names.set(claim, None),
            }
        }
    }

    /// Atomically routes an app's traffic on this shared port to the configuration `active`.
    ///
    /// This also completes the pending removal of other apps from the port, if they have no host names left or conflict
    /// with the new port settings. Returns the names of the removed apps.
    pub(super) fn route_to(
        &mut self,
        active: ActiveConfig,
        claims: ServingClaims,
        is_releasing: impl Fn(&str, &HostClaim) -> bool,
    ) -> Vec<Arc<str>> {
        let config = &active.generation.config;
        let (app, generation) = (Arc::clone(&config.app), config.generation);
        let mut evicted = Vec::new();
        if self.closing_count > 0 {
            let key = self.listener.key();
            let closing = self.owners.iter_mut().filter(|(name, port_owner)| {
                **name != app && matches!(port_owner.stage, OwnerStage::Closing { .. })
            });
            for (name, other) in closing {
                // Host names that the new app does not claim stay with the closing app.
                other.routed.retain(|claim| !claims.names.contains_key(claim));
                if other.routed.is_empty() || other.differs_from(&active, key) {
                    evicted.push(Arc::clone(name));
                }
            }
        }
        for other in &evicted {
            self.remove_owner(other);
        }
        let names = self.acquire_hosts(&app, &claims.names, is_releasing);
        let Some(port_owner) = self.owners.get_mut(&app) else { return evicted };
        let binding = Arc::clone(&port_owner.binding);
        let restrictions = (active.is_restricted(), active.tls().map(Tls::strictness).unwrap_or_default());
        let old_restrictions = std::mem::replace(&mut port_owner.restrictions, restrictions);
        binding.active.store(Some(Arc::new(active)));
        let is_listed = port_owner.stage.is_routed()
            && restrictions == old_restrictions
            && port_owner.routed == names
            && port_owner.takes_all_alone == claims.takes_all_alone;
        self.closing_count -= usize::from(matches!(port_owner.stage, OwnerStage::Closing { .. }));
        self.by_generation
            .remove(&(std::mem::replace(&mut port_owner.generation, generation), Arc::clone(&app)));
        self.by_generation.insert((generation, Arc::clone(&app)));
        port_owner.stage = OwnerStage::Serving;
        port_owner.claims = claims.names;
        if is_listed && evicted.is_empty() {
            let published = self.listener.bindings.load().as_ref().map(|bindings| bindings.first.id);
            if self.update_settings().map(|binding| binding.id) != published {
                self.publish();
            }
            return evicted;
        }
        let before = std::mem::replace(&mut port_owner.routed, names.clone());
        port_owner.takes_all_alone = claims.takes_all_alone;
        self.reassign_hosts(&app, &before.difference(&names).cloned().collect());
        for claim in &names {
            self.names.set(claim, Some(Arc::clone(&binding)));
        }
        self.publish();
        evicted
    }

    /// Follows a change of the claims or the groups.
    pub(super) fn update_ownership(&mut self, claims: &Claims) {
        self.reserving = claims.reserving(SocketAddr::new(self.listener.address, self.listener.port));
        if self.by_generation.len() == 1 {
            self.publish();
        }
    }

    /// Starts listening on the port's bound sockets, if an app serves the port and the sockets are not listening yet.
    pub(super) fn listen(&mut self) -> Option<Effect> {
        let options = self
            .options
            .as_ref()
            .filter(|_| self.stage == PortStage::Bound && !self.by_generation.is_empty())?;
        if let Err(error) = self.sockets.listen(options.backlog) {
            let ListenerState { address, port, .. } = *self.listener;
            tracing::error!(%address, port, %error, "failed to listen");
            return None;
        }
        self.stage = PortStage::Listening;
        Some(Effect::Listen { listener: Arc::clone(&self.listener), sockets: Arc::clone(&self.sockets) })
    }

    /// Sets the socket options of the newest generation, and returns an app with its port settings. While the apps agree,
    /// that is always the same one.
    fn update_settings(&mut self) -> Option<Arc<PortBinding>> {
        let newest = Arc::clone(&self.owner(&self.by_generation.last()?.1)?.binding);
        let (active, key) = (newest.active.load_full()?, self.listener.key());
        if let Some(config) = port_config(active.port_generation(), key) {
            self.set_options(&config.listen.socket);
        }
        let catch_all = self.names.catch_all.as_ref().and_then(|binding| self.owners.get(&binding.app));
        let first = catch_all.or_else(|| self.owners.values().find(|it| it.stage.is_routed()))?;
        Some(if first.differs_from(&active, key) { newest } else { Arc::clone(&first.binding) })
    }

    /// Sets the options of the port's listening sockets. A change applies to connections that are accepted from then
    /// on.
    fn set_options(&mut self, options: &SocketOptions) {
        if self.options.as_ref() == Some(options) {
            return;
        }
        let before = self.options.replace(options.clone());
        let backlog_changed = before.is_some_and(|before| before.backlog != options.backlog);
        let mut set = self.sockets.set_options(options);
        if self.stage == PortStage::Listening && backlog_changed {
            set = set.and_then(|()| self.sockets.listen(options.backlog));
        }
        if let Err(error) = set {
            let ListenerState { address, port, .. } = *self.listener;
            tracing::error!(%address, port, %error, "failed to set socket options");
        }
    }

    /// Advances the state of one app on a listening port (waiting, serving or closing). Returns true if the port itself
    /// must be closed now.
    pub(super) fn reconcile(&mut self, app: &Arc<str>, now: Instant, departure: Departure) -> bool {
        let (Departure::Graceful(horizon) | Departure::Urgent(horizon)) = departure;
        let others_hold = || self.owners.iter().any(|(name, other)| name != app && other.is_held());
        let Some(port_owner) = self.owners.get(app) else { return false };
        match (port_owner.stage, port_owner.is_held()) {
            (OwnerStage::Waiting, false) => {
                self.owners.remove(app);
            }
            // Listening on the port has failed or is deferred.
            (OwnerStage::Serving | OwnerStage::Closing { .. }, false) if self.stage == PortStage::Bound => {
                self.remove_owner(app)
            }
            // Any app of the port may supply the settings for a new connection, so outdated ones must not linger.
            (OwnerStage::Serving, false)
                if self.stage == PortStage::Listening && self.is_outdated(port_owner) =>
            {
                metrics::set_listener_state(app, self.listener.port, false, false);
                self.remove_owner(app);
                self.publish();
            }
            (OwnerStage::Serving, false) if self.stage == PortStage::Listening => {
                self.closes_at = self.closes_at.max(Some(now + horizon));
                self.set_stage(app, OwnerStage::Closing { since: now, until: now + horizon });
            }
            (OwnerStage::Closing { .. }, true) if self.stage == PortStage::Listening => {
                self.set_stage(app, OwnerStage::Serving)
            }
            (OwnerStage::Closing { since, until }, false)
                if until <= now && self.stage == PortStage::Listening =>
            {
                // A load balancer retries a refused connection, but not a 404, so the last apps leave with the port.
                let is_last = self.by_generation.len() == 1
                    || self.closing_count == self.by_generation.len()
                        && matches!(departure, Departure::Graceful(_));
                if !is_last {
                    metrics::set_listener_state(app, self.listener.port, false, false);
                    metrics::record_drain_duration(app, now.saturating_duration_since(since));
                    self.remove_owner(app);
                    self.publish();
                } else if let Some(until) =
                    self.closes_at.filter(|at| *at > now && self.by_generation.len() > 1)
                {
                    self.set_stage(app, OwnerStage::Closing { since, until });
                } else if others_hold() {
                    // The port stays open until the other apps that hold it start to serve it.
                    self.keep_only_held_hosts(app);
                    self.set_stage(app, OwnerStage::Closing { since, until: now + horizon });
                } else {
                    self.stage = PortStage::Releasing;
                    return true;
                }
            }
            (OwnerStage::Waiting, true) | (OwnerStage::Serving | OwnerStage::Closing { .. }, _) => {}
        }
        false
    }

    /// Ends the traffic of a closing app, except for the hosts that a waiting app will take over.
    fn keep_only_held_hosts(&mut self, app: &Arc<str>) {
        let Some(port_owner) = self.owners.get_mut(app) else { return };
        let is_held =
            |claim: &HostClaim| self.held.contains_key(claim) || self.held.contains_key(&HostClaim::Any);
        let ended: HashSet<_> = port_owner.routed.extract_if(|claim| !is_held(claim)).collect();
        port_owner.takes_all_alone &= ended.is_empty();
        self.reassign_hosts(app, &ended);
        self.publish();
    }

    /// Whether an app that is being removed from a shared port disagrees with the remaining apps on settings that apply
    /// to the whole port.
    fn is_outdated(&self, leaving: &PortOwner) -> bool {
        let stays = |other: &&PortOwner| other.stage == OwnerStage::Serving && other.is_held();
        let staying = self.by_generation.iter().rev().filter_map(|(_, app)| self.owner(app)).find(stays);
        let active = staying.and_then(|other| other.binding.active.load_full());
        active.is_some_and(|active| leaving.differs_from(&active, self.listener.key()))
    }

    fn set_stage(&mut self, app: &Arc<str>, stage: OwnerStage) {
        let Some(port_owner) = self.owners.get_mut(app) else { return };
        let closes = |stage| matches!(stage, OwnerStage::Closing { .. });
        if closes(stage) != closes(port_owner.stage) {
            port_owner.set_closing(closes(stage));
            metrics::set_listener_state(app, self.listener.port, !closes(stage), closes(stage));
            self.closing_count = if closes(stage) { self.closing_count + 1 } else { self.closing_count - 1 };
        }
        port_owner.stage = stage;
    }

    /// Starts closing a shared listening port for all of its apps at once.
    pub(super) fn close_now(&mut self, now: Instant) {
        let apps: Vec<Arc<str>> = self.owners.keys().cloned().collect();
        for app in apps {
            if self.owner(&app).is_some_and(|port_owner| port_owner.stage == OwnerStage::Serving) {
                self.set_stage(&app, OwnerStage::Closing { since: now, until: now });
            }
        }
        self.stage = PortStage::Releasing;
    }

    /// Returns the apps that are being removed from the port, each with the start and the end of the period in which it
    /// still receives traffic.
    pub(super) fn closing(&self) -> impl Iterator<Item = (&Arc<str>, Instant, Instant)> {
        let some = if self.closing_count > 0 { Some(&self.owners) } else { None };
        some.into_iter().flatten().filter_map(|(app, port_owner)| match port_owner.stage {
            OwnerStage::Closing { since, until } => Some((app, since, until)),
            OwnerStage::Waiting | OwnerStage::Serving => None,
        })
    }

    /// Removes an app from the apps that use this listening port. The change is not published to the worker threads
    /// yet.
    fn remove_owner(&mut self, app: &Arc<str>) {
        let Some(port_owner) = self.owners.remove(app) else { return };
        port_owner.binding.is_removed.store(true, Relaxed);
        self.reassign_hosts(app, &port_owner.routed);
        for claim in &port_owner.holds {
            self.release_host(app, claim);
        }
        self.by_generation.remove(&(port_owner.generation, Arc::clone(app)));
        self.closing_count -= usize::from(matches!(port_owner.stage, OwnerStage::Closing { .. }));
    }

    fn publish(&mut self) {
        let Some(with_settings) = self.update_settings() else { return };
        let mut routed = self.owners.values().filter(|port_owner| port_owner.stage.is_routed());
        let Some(first) = routed.next() else { return };
        let is_http = first.binding.active.load().as_ref().is_some_and(|active| active.protocol.is_http());
        let (app, is_alone) = (&first.binding.app, self.by_generation.len() == 1);
        let has_group = self.names.ownership.load().has_group(app);
        let is_reserved_for_others =
            self.reserving.iter().any(|other| *other != Claimant::App(Arc::clone(app)));
        // A TCP client need not name a host, so the only app of a port gets it at once.
        let has_sole_app = is_alone && (!has_group || self.names.catch_all.is_some());
        let bindings =
            if has_sole_app && first.takes_all_alone && !(is_http && (has_group || is_reserved_for_others)) {
                PortBindings::exclusive(&first.binding)
            } else {
                // Each HTTP request selects its app by host, so any app can do the handshake. A TCP session would reach the
                // wrong app.
                let all = [first].into_iter().chain(routed);
                let open = all.clone().find(|it| it.restrictions == (false, Strictness::default()));
                let open = open.or_else(|| all.min_by_key(|it| it.restrictions));
                PortBindings {
                    exclusive: None,
                    no_sni_default: (is_http || is_alone && !first.routed.is_empty())
                        .then(|| Arc::clone(&open.unwrap_or(first).binding)),
                    first: with_settings,
                    hosts: self.names.clone(),
                    has_sole_app,
                }
            };
        self.listener.bindings.store(Some(Arc::new(bindings)));
    }
}

/// Returns a config generation's settings for a listening port; `None` if it does not use that port.
pub(super) fn port_config(generation: &Generation, key: PortKey) -> Option<&PortSettings> {
    generation.config.ports.iter().find(|port| port.key() == key)
}
