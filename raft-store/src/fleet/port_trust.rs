//! Whom each TCP port believes about the client's address.
//!
//! A port has one set of settings. A `[[port]]` table declares them, or else the listeners on the port do. Where a
//! listener does not say what holds, because it is silent or has been rolled back, its app records the port's settings in
//! [`App::port_trust`].

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_spec::{
    AppName, AppSpec, Listen, PortTrust, PortTrusts, ProxyMode, TRUST_MISMATCH, are_disjoint,
};
use serde::{Deserialize, Serialize};

use super::{App, Fleet, LogPosition, NodeId, PortId};
use crate::Rejection;

/// The settings of a `[[port]]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortTable {
    pub trust: PortTrust,
    /// The log index that a node must have applied before load balancers may send it PROXY headers.
    pub headers_since: u64,
}

/// Where a new version comes from, which decides what its listeners say about their ports.
#[derive(Clone, Copy)]
pub enum VersionSource<'a> {
    Apply,
    /// It says nothing about a port that other apps share.
    Rollback,
    /// With [`App::port_trust`] of the backup.
    Restore(&'a PortTrusts),
}

/// A listener of an app whose version stays.
#[derive(Clone, Copy)]
struct Neighbour<'a> {
    node: NodeId,
    spec: &'a AppSpec,
    listen: &'a Listen,
}

impl Fleet {
    /// Returns a listener of an app as nodes run it.
    pub fn effective_listener<'a>(&self, app: &AppName, listen: &'a Listen) -> Cow<'a, Listen> {
        let mut effective = Cow::Borrowed(listen);
        let recorded = self.apps.get(app).map(|app| &app.port_trust);
        if let Some(trust) = self.trust_of(listen.port, recorded).filter(|_| listen.has_fixed_tcp_port()) {
            effective.to_mut().set_trust(trust.clone());
        }
        effective
    }

    /// Returns a spec as nodes run it.
    pub fn effective_spec<'a>(&self, spec: &'a AppSpec) -> Cow<'a, AppSpec> {
        self.spec_with(spec, self.apps.get(&spec.name).map(|app| &app.port_trust))
    }

    /// Returns a spec as nodes would run it if its app had `recorded` these settings.
    pub fn spec_with<'a>(&self, spec: &'a AppSpec, recorded: Option<&PortTrusts>) -> Cow<'a, AppSpec> {
        let mut effective = Cow::Borrowed(spec);
        if spec.listen.iter().any(|listen| self.trust_of(listen.port, recorded).is_some()) {
            effective.to_mut().set_port_trust(|port| self.trust_of(port, recorded));
        }
        effective
    }

    fn trust_of<'a>(&'a self, port: u16, recorded: Option<&'a PortTrusts>) -> Option<&'a PortTrust> {
        self.port_tables.get(&port).map(|table| &table.trust).or_else(|| recorded?.get(&port))
    }

    /// Returns the apps that have a TCP port, each once for every node.
    pub fn owners_of(&self, port: u16) -> impl Iterator<Item = (NodeId, &App)> {
        self.members.keys().flat_map(move |&node| {
            let owners =
                self.ports.get(&(node, PortId::tcp(port))).into_iter().flat_map(|owners| &owners.apps);
            owners.filter_map(move |app| Some((node, &**self.apps.get(app)?)))
        })
    }

    /// Returns the settings that the listeners do not show: the tables, and what apps have kept of a listener that is gone.
    pub fn port_settings(&self) -> PortTrusts {
        let apps = || self.apps.values().filter(|app| !app.deleted);
        let mut ports = PortTrusts::from_iter(apps().flat_map(|app| app.port_trust.clone()));
        for listen in apps().flat_map(|app| &self.current_spec(app).listen) {
            if ports.get(&listen.port) == Some(&listen.trust()) && listen.has_fixed_tcp_port() {
                ports.remove(&listen.port);
            }
        }
        ports.retain(|_, trust| !trust.is_empty());
        ports.extend(self.port_tables.iter().map(|(port, table)| (*port, table.trust.clone())));
        ports
    }

    /// Stores `[[port]]` tables. Empty settings remove the table, and then only what all listeners say holds.
    pub(super) fn set_ports(&mut self, at: LogPosition, ports: &PortTrusts) {
        for (&port, trust) in ports {
            if self.port_settings().get(&port) == Some(trust).filter(|trust| !trust.is_empty())
                && self.port_tables.contains_key(&port) != trust.is_empty()
            {
                continue;
            }
            let listeners = self
                .apps
                .iter()
                .filter_map(|(name, app)| Some((name, listener_on(self.current_spec(app), port)?)));
            let was_off = listeners
                .clone()
                .any(|(app, one)| self.effective_listener(app, one).proxy_protocol == ProxyMode::Off);
            let own = BTreeMap::from_iter(listeners.map(|(app, one)| (app.clone(), one.trust())));
            let mut declared = own.values().filter(|trust| !trust.is_empty());
            let agreed = declared
                .next()
                .filter(|first| declared.all(|other| other == *first))
                .cloned()
                .unwrap_or_default();
            let recorded = self.apps.iter().map(|(name, app)| {
                let mut recorded = app.port_trust.clone();
                recorded.remove(&port);
                if trust.is_empty() && own.get(name).is_some_and(|own| *own != agreed) {
                    recorded.insert(port, agreed.clone());
                }
                (name.clone(), recorded)
            });
            self.record_port_trust(recorded.collect());
            let before = self.port_tables.remove(&port).map_or(0, |table| table.headers_since);
            let table =
                PortTable { trust: trust.clone(), headers_since: if was_off { at.index } else { before } };
            self.port_tables.extend((!trust.is_empty()).then_some((port, table)));
            let verb = if trust.is_empty() { "removed" } else { "set" };
            self.record_event(at, None, None, format!("settings of port {port} {verb}"));
        }
    }

    /// Returns [`App::port_trust`] of each app that new versions affect. Fails if they would give a port two sets of settings.
    pub fn resolve_port_trust(
        &self,
        versions: &[(&AppSpec, VersionSource<'_>)],
    ) -> Result<BTreeMap<AppName, PortTrusts>, Rejection> {
        let (mut recorded, mut by_port) = (BTreeMap::new(), BTreeMap::<u16, Vec<_>>::new());
        for &(spec, source) in versions {
            let live = self.live_app(&spec.name).ok();
            let mut own = live.map(|app| app.port_trust.clone()).unwrap_or_default();
            let specs =
                || live.into_iter().flat_map(|app| self.specs_in_use(app)).map(AsRef::as_ref).chain([spec]);
            own.retain(|port, _| specs().any(|spec| listener_on(spec, *port).is_some()));
            recorded.insert(spec.name.clone(), own);
            let listeners = spec.listen.iter().filter(|listen| listen.has_fixed_tcp_port());
            for listen in listeners.filter(|listen| !self.port_tables.contains_key(&listen.port)) {
                by_port.entry(listen.port).or_default().push((spec, listen, source));
            }
        }
        let changed = BTreeSet::from_iter(versions.iter().map(|(spec, _)| &spec.name));
        for (port, listeners) in by_port {
            self.resolve_port(port, &listeners, &changed, &mut recorded)?;
        }
        Ok(recorded)
    }

    fn resolve_port(
        &self,
        port: u16,
        listeners: &[(&AppSpec, &Listen, VersionSource<'_>)],
        changed: &BTreeSet<&AppName>,
        recorded: &mut BTreeMap<AppName, PortTrusts>,
    ) -> Result<(), Rejection> {
        let staying = || {
            let others =
                self.owners_of(port).filter(|(_, app)| !app.deleted && !changed.contains(&app.spec.name));
            others.filter_map(move |(node, app)| {
                let spec = &**self.current_spec(app);
                Some(Neighbour { node, spec, listen: listener_on(spec, port)? })
            })
        };
        let has_declared = |spec: &AppSpec| {
            let before =
                self.live_app(&spec.name).ok().and_then(|app| listener_on(self.current_spec(app), port));
            before.is_some_and(|listen| !listen.takes_port_settings())
        };
        // The last listener that has declared the settings takes them away from the others too.
        let revokes = |spec: &AppSpec| {
            let all = listeners
                .iter()
                .map(|&(spec, listen, _)| (spec, listen))
                .chain(staying().map(|one| (one.spec, one.listen)));
            has_declared(spec)
                && all
                    .filter(|(other, _)| !are_disjoint(&spec.placement, &other.placement))
                    .all(|(_, listen)| listen.takes_port_settings())
        };
        let declared = |spec: &AppSpec, listen: &Listen, source| match source {
            VersionSource::Apply => Some(listen.trust()).filter(|trust| !trust.is_empty() || revokes(spec)),
            VersionSource::Rollback => None,
            VersionSource::Restore(saved) => {
                saved.get(&port).cloned().or(Some(listen.trust()).filter(|own| !own.is_empty()))
            }
        };
        let declarations = listeners
            .iter()
            .filter_map(|&(spec, listen, source)| Some((spec, declared(spec, listen, source)?)));
        let (declarations, first) = (Vec::from_iter(declarations), staying().next());
        for &(spec, listen, source) in listeners {
            // Apps that no node can run together have different ports with one number.
            let is_near = |other: &AppSpec| !are_disjoint(&spec.placement, &other.placement);
            let neighbours = || {
                first
                    .into_iter()
                    .chain(first.into_iter().flat_map(|_| staying()))
                    .filter(|one| is_near(one.spec))
            };
            let of_port =
                neighbours().next().map(|one| self.effective_listener(&one.spec.name, one.listen).trust());
            let has_declared = has_declared(spec);
            let own_record = recorded[&spec.name].get(&port).cloned();
            let of_apply = declarations.iter().find(|(other, _)| is_near(other));
            let refuse = |node: String, owner: &AppName| {
                let why = format!("{TRUST_MISMATCH}; declare them once, in a `[[port]]` table");
                Err(Rejection::CannotShare { port, node, app: spec.name.clone(), owner: owner.clone(), why })
            };
            let trust = match (declared(spec, listen, source), source) {
                (Some(trust), _)
                    if let Some((other, _)) = of_apply.filter(|(_, theirs)| *theirs != trust) =>
                {
                    let mut members =
                        self.current_members().filter(|(_, member)| member.matches(&spec.placement));
                    return refuse(
                        members.next().map(|(_, member)| member.name.clone()).unwrap_or_default(),
                        &other.name,
                    );
                }
                (Some(trust), _) if of_port.as_ref().is_some_and(|of_port| *of_port != trust) => {
                    for Neighbour { node, spec: other, listen } in neighbours() {
                        if !has_declared || !listen.takes_port_settings() {
                            return refuse(self.node_name(node), &other.name);
                        }
                        let of_other = || self.apps[&other.name].port_trust.clone();
                        recorded
                            .entry(other.name.clone())
                            .or_insert_with(of_other)
                            .insert(port, trust.clone());
                    }
                    // The others change now, so this app cannot wait for its rollout.
                    recorded.entry(spec.name.clone()).or_default().insert(port, trust);
                    continue;
                }
                (Some(trust), _) => trust,
                (None, VersionSource::Rollback) => {
                    of_port.or(own_record.clone()).unwrap_or_else(|| listen.trust())
                }
                (None, VersionSource::Apply | VersionSource::Restore(_)) => {
                    let of_apply = of_apply.map(|(_, trust)| trust.clone());
                    of_apply.or(of_port).or(own_record.clone().filter(|_| !has_declared)).unwrap_or_default()
                }
            };
            if own_record.is_some() || trust != listen.trust() {
                recorded.entry(spec.name.clone()).or_default().insert(port, trust);
            }
        }
        Ok(())
    }

    pub(super) fn record_port_trust(&mut self, recorded: BTreeMap<AppName, PortTrusts>) {
        for (name, port_trust) in recorded {
            if self.apps.get(&name).is_some_and(|app| app.port_trust != port_trust) {
                Arc::make_mut(&mut self.apps[&name]).port_trust = port_trust;
            }
        }
    }
}

fn listener_on(spec: &AppSpec, port: u16) -> Option<&Listen> {
    spec.listen.iter().find(|listen| listen.has_fixed_tcp_port() && listen.port == port)
}
