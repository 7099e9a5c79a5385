//! Who owns which hosts and path prefixes, on all ports and whether or not an app runs for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use arc_swap::ArcSwap;
use flotilla_rules::{domains::Domains, virtual_hosts::HostClaim};

use super::host_table::{HostTable, Key};

/// The owner of a [`Claim`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claimant {
    /// An app, which need not run on this proxy. It owns its claims for its group, if it has one.
    App(Arc<str>),
    /// A group of [`crate::Proxy::set_groups`]. If an app of a group has the same claim, that group owns it.
    Group(Arc<str>),
}

/// A host, a wildcard or a path prefix. On any port, its traffic goes to no app of a group that does not own it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    host: HostClaim,
    reserved_on: Option<SocketAddr>,
}

#[derive(Clone, Default)]
pub(crate) struct Ownership {
    holders: HostTable<Vec<Holder>>,
    /// By app.
    groups: Arc<BTreeMap<Arc<str>, Arc<str>>>,
    pub(crate) domains: Domains,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Holder {
    claimant: Claimant,
    reserved_on: Option<SocketAddr>,
}

/// The side of the [`Ownership`] that changes it, at a cost that depends only on the size of the change.
#[derive(Default)]
pub(crate) struct Claims {
    pub(crate) published: Arc<ArcSwap<Ownership>>,
    by_claimant: BTreeMap<Claimant, Box<[Claim]>>,
    by_address: BTreeMap<SocketAddr, BTreeSet<Claimant>>,
}

impl Claim {
    /// `host` is written as in [`flotilla_spec::Listen::hosts`].
    pub fn new(host: &str) -> Self {
        Self { host: HostClaim::parse(host), reserved_on: None }
    }

    /// Stands for all customer domains of an app.
    pub fn domains_of(app: &str) -> Self {
        Self { host: HostClaim::Domains(app.into()), reserved_on: None }
    }

    /// On the HTTP port with this address, the traffic then goes to no wider claim at all. It gets a 503 while no app has
    /// exactly this one.
    #[must_use]
    pub fn reserved_on(self, address: SocketAddr) -> Self {
        Self { reserved_on: Some(address), ..self }
    }
}

impl Ownership {
    pub(crate) fn has_group(&self, app: &str) -> bool {
        self.groups.contains_key(app)
    }

    /// Whether `app` is in a group that `other` is not in.
    pub(super) fn is_foreign_to(&self, app: &str, other: &str) -> bool {
        self.groups.get(app).is_some_and(|group| Some(group) != self.groups.get(other))
    }

    pub(super) fn holders(&self, key: Key<'_>) -> Option<&[Holder]> {
        self.holders.get(key).map(Vec::as_slice)
    }

    /// Whether groups hold a claim, and no app does.
    pub(super) fn is_only_granted(&self, key: Key<'_>) -> bool {
        self.holders(key).is_some_and(|all| all.iter().all(|it| matches!(it.claimant, Claimant::Group(_))))
    }

    pub(super) fn has_path_prefixes(&self, host: &str) -> bool {
        self.holders.path_prefixes(host).is_some()
    }

    /// Whether `app` may receive what `owners` hold. An app without a group may receive everything.
    pub(super) fn admits(&self, owners: &[Holder], app: &str) -> bool {
        self.groups.get(app).is_none_or(|own| self.groups_of(owners).any(|group| group == own))
    }

    /// Whether one of `holders` has reserved its claim on this address, and would get what `owners` hold.
    pub(super) fn is_reserved(
        &self,
        holders: &[Holder],
        address: SocketAddr,
        owners: Option<&[Holder]>,
    ) -> bool {
        let mut reserving = holders.iter().filter(|holder| holder.reserved_on == Some(address));
        reserving.any(|holder| match &holder.claimant {
            Claimant::App(app) => owners.is_none_or(|owners| self.admits(owners, app)),
            Claimant::Group(_) => true,
        })
    }

    fn groups_of<'a>(&'a self, holders: &'a [Holder]) -> impl Iterator<Item = &'a Arc<str>> {
        let has_app = holders
            .iter()
            .any(|holder| matches!(&holder.claimant, Claimant::App(app) if self.has_group(app)));
        holders.iter().filter_map(move |holder| match &holder.claimant {
            Claimant::App(app) => self.groups.get(app),
            Claimant::Group(group) => (!has_app).then_some(group),
        })
    }

    fn change_holders(&mut self, claim: &Claim, change: impl FnOnce(&mut Vec<Holder>)) {
        let Some(key) = Key::of(&claim.host) else { return };
        let mut holders = self.holders.get(key).cloned().unwrap_or_default();
        change(&mut holders);
        holders.shrink_to_fit();
        self.holders.set(key, Some(holders).filter(|holders| !holders.is_empty()));
    }
}

impl Claims {
    /// Replaces the claims of some claimants in one step. Returns the addresses whose reservations may have changed.
    pub(crate) fn replace(
        &mut self,
        mut changes: BTreeMap<Claimant, BTreeSet<Claim>>,
    ) -> BTreeSet<SocketAddr> {
        changes.retain(|claimant, claims| {
            !claims.iter().eq(self.by_claimant.get(claimant).into_iter().flatten())
        });
        let mut addresses = BTreeSet::new();
        if changes.is_empty() {
            return addresses;
        }
        let mut ownership = Ownership::clone(&self.published.load());
        for (claimant, claims) in changes {
            for claim in self.by_claimant.remove(&claimant).unwrap_or_default() {
                ownership
                    .change_holders(&claim, |holders| holders.retain(|holder| holder.claimant != claimant));
                if let Some(address) = claim.reserved_on {
                    self.by_address.entry(address).or_default().remove(&claimant);
                    addresses.insert(address);
                }
            }
            for claim in &claims {
                let holder = Holder { claimant: claimant.clone(), reserved_on: claim.reserved_on };
                ownership.change_holders(claim, |holders| holders.push(holder));
                if let Some(address) = claim.reserved_on {
                    self.by_address.entry(address).or_default().insert(claimant.clone());
                    addresses.insert(address);
                }
            }
            if !claims.is_empty() {
                self.by_claimant.insert(claimant, claims.into_iter().collect());
            }
        }
        for address in &addresses {
            if self.by_address[address].is_empty() {
                self.by_address.remove(address);
            }
        }
        self.published.store(Arc::new(ownership));
        addresses
    }

    /// `groups` has the group of each app that is in one.
    pub(crate) fn set_groups(&self, groups: BTreeMap<Arc<str>, Arc<str>>) {
        let before = Ownership::clone(&self.published.load());
        self.published.store(Arc::new(Ownership { groups: Arc::new(groups), ..before }));
    }

    pub(crate) fn claimants(&self) -> impl Iterator<Item = &Claimant> {
        self.by_claimant.keys()
    }

    pub(crate) fn is_held_by_app(&self, claim: &Claim) -> bool {
        let ownership = self.published.load();
        let mut holders = Key::of(&claim.host).and_then(|key| ownership.holders(key)).into_iter().flatten();
        holders.any(|holder| {
            holder.reserved_on == claim.reserved_on && matches!(holder.claimant, Claimant::App(_))
        })
    }

    /// Returns up to two claimants with reservations on an address, which shows whether any app is the only one.
    pub(crate) fn reserving(&self, address: SocketAddr) -> Vec<Claimant> {
        self.by_address.get(&address).into_iter().flatten().take(2).cloned().collect()
    }
}
