//! The subset of a fleet's state that one node needs to keep serving without the cluster.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_spec::{ANY_HOST, AppName, AppSpec, claims};

use super::{App, Desired, Fleet, Generation, GenerationId, GenerationState, NodeId, PortId, RolloutState};

impl Fleet {
    /// Returns the subset of the cluster state that `node` needs: the config generations assigned to it, everything
    /// needed to serve them, and the member list. Keys and secrets stay encrypted. Events and cached request results
    /// are omitted.
    ///
    /// Apps of other nodes are omitted too, unless they have hosts. The node needs those so that it does not route their
    /// requests to another app.
    pub fn node_view(&self, node: NodeId) -> Self {
        let assignments = self.assignments.get(&node).cloned().unwrap_or_default();
        let mut names: BTreeSet<&AppName> = assignments.keys().map(|(app, _)| app).collect();
        let has_hosts =
            |spec: &AppSpec| spec.listen.iter().any(|listen| !claims(spec, listen).contains(ANY_HOST));
        for (name, app) in &self.apps {
            if !names.contains(name) && self.specs_in_use(app).any(|spec| has_hosts(spec)) {
                names.insert(name);
            }
        }
        let mut view = Self {
            index: self.index,
            time: self.time,
            cluster: self.cluster.clone(),
            trust: self.trust.clone(),
            teams: self.teams.for_apps(&names),
            // Include all certificates: a listener with `tls = {}` may select any of them.
            certificates: self.certificates.clone(),
            root: self.root.clone(),
            // Every node responds to the challenges of open ACME orders.
            issuer: self.issuer.clone(),
            orders: self.orders.clone(),
            domains: self.domains.clone(),
            issuance: self.issuance.clone(),
            members: self.members.clone(),
            absences: self.absences.clone(),
            recovery: self.recovery.clone(),
            balancers: self.balancers.clone(),
            deferred_balancers: self.deferred_balancers.clone(),
            port_reservations: self.port_reservations.clone(),
            port_tables: self.port_tables.clone(),
            ports: self
                .ports
                .range((node, *PortId::all().start())..=(node, *PortId::all().end()))
                .map(|(key, owners)| (*key, owners.clone()))
                .collect(),
            // These are filled in below.
            apps: Default::default(),
            generations: Default::default(),
            assignments: Default::default(),
            rollouts: Default::default(),
            modules: Default::default(),
            // A node serves without these. There is no base value, so that each new field needs a decision.
            ballots: Default::default(),
            cache_purges: Default::default(),
            audit: Default::default(),
            routine_audit: Default::default(),
            events: Default::default(),
            requests: Default::default(),
        };
        for name in names {
            let Some(app) = self.apps.get(name) else { continue };
            let is_kept = |generation: GenerationId| {
                generation == app.wanted
                    || Some(generation) == app.serving
                    || assignments.contains_key(&(name.clone(), generation))
            };
            let lending = self.oldest_lender(name);
            let is_needed = |id: GenerationId| is_kept(id) || lending.is_some_and(|oldest| id >= oldest);
            for (generation, record) in self.generations_of(name).filter(|(id, _)| is_needed(*id)) {
                let key = (name.clone(), generation);
                let modules = self.modules_of(&record.spec).filter(|_| is_kept(generation));
                view.modules.extend(modules.map(|(digest, module)| (digest, module.clone())));
                if let Some(rollout) = self.rollouts.get(&key) {
                    view.rollouts.insert(key.clone(), rollout.clone());
                }
                view.generations.insert(key, record.clone());
            }
            let history = app.history.iter().filter(|entry| is_kept(entry.generation)).cloned().collect();
            view.apps.insert(name.clone(), Arc::new(App { history, ..App::clone(app) }));
        }
        if !assignments.is_empty() {
            view.assignments.insert(node, assignments);
        }
        view
    }

    /// Returns a generation of the app before which none lends its hashed assets any more; `None` if it has none.
    fn oldest_lender(&self, app: &AppName) -> Option<GenerationId> {
        let files = self.generations_of(app).flat_map(|(_, it)| &it.spec.route).flat_map(|it| &it.files);
        let keep = files.filter(|files| !files.hashed.is_empty()).map(|files| files.keep_hashed).max()?;
        let has_outlasted = |id: &GenerationId| {
            self.rollouts.get(&(app.clone(), *id)).is_some_and(|rollout| {
                rollout.state == RolloutState::Completed && self.time.since(rollout.progressed) >= keep
            })
        };
        Some(self.generations_of(app).map(|(id, _)| id).filter(has_outlasted).max().unwrap_or_default())
    }

    /// Fills in the certificates and WebAssembly modules that are missing from `self`, a node's saved subset of the
    /// cluster state. They are taken from `other`, an earlier state of the same cluster. Returns the completed copy, or
    /// `None` if there is nothing to add.
    ///
    /// A stored subset may have no certificates at all. A module is missing if its file was corrupt.
    pub fn completed_from(&self, other: &Self) -> Option<Self> {
        if self.cluster.id != other.cluster.id {
            return None;
        }
        let mut completed = None;
        if self.certificates.is_empty() && !other.certificates.is_empty() {
            let fleet = completed.get_or_insert_with(|| self.clone());
            fleet.certificates = other.certificates.clone();
            fleet.root = self.root.clone().or_else(|| other.root.clone());
        }
        for (digest, module) in &other.modules {
            let is_referenced = || {
                let mut filters = self.generations.values().flat_map(|generation| &generation.spec.filter);
                filters.any(|filter| filter.module() == Some(*digest))
            };
            if module.is_whole && !self.modules.contains_key(digest) && is_referenced() {
                completed.get_or_insert_with(|| self.clone()).modules.insert(*digest, module.clone());
            }
        }
        completed
    }

    /// Returns the config generations (versions of app configurations) that are serving or being rolled out: those that
    /// a node would have to load after a restart.
    pub fn live_generations(&self) -> impl Iterator<Item = (&AppName, &Generation)> {
        let assigned = self.assignments.values().flatten();
        let assigned: BTreeSet<_> = assigned
            .filter(|(_, assignment)| assignment.desired <= Desired::Serve)
            .map(|(key, _)| key)
            .collect();
        self.generations.iter().filter_map(move |(key, generation)| {
            let is_current = self.apps.get(&key.0).is_some_and(|app| {
                let is_rolling_out = key.1 == app.wanted && generation.state == GenerationState::Staged;
                !app.deleted && (is_rolling_out || app.serving == Some(key.1))
            });
            (is_current || assigned.contains(key)).then_some((&key.0, &**generation))
        })
    }
}
