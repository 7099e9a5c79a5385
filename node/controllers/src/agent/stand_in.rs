//! Decides when a node serves an app's current generation although it is not assigned to. Performs no I/O.
//!
//! The leader withdraws an app from a node without knowing whether clients still arrive there. So:
//! - a node that the leader has given up keeps its apps, and starts those that run on all nodes or share its ports;
//! - a node that drains keeps its apps until the last one is withdrawn, so that its ports close for all at once, and
//!   until then starts those that share one of its ports;
//! - a node that an app has left switches to the current generation while the ports close, unless that drops a guard
//!   and excludes the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{GenerationStatus, Phase};
use flotilla_raft_store::{Assignment, Desired, Fleet, GenerationId, NodeId};
use flotilla_spec::{Access, AppName, AppSpec};
use tokio::time::Instant;

use super::{app_range, awaited::required_ports, plan::Assignments};
use crate::{
    balancer::readiness::{fixed_ports, is_given_up},
    cluster::eligibility::has_port,
};

/// How long a node that an app has left tries to make the current generation ready. Its ports stay open meanwhile, and
/// the node may be unable to reach the new targets.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct StandIns {
    /// At most one for each app. They replace the node's own assignments of the same generations.
    pub assignments: Assignments,
    switches: BTreeMap<AppName, (GenerationId, Instant)>,
}

/// What the proxy has loaded of one app.
#[derive(Clone)]
pub(crate) struct Loaded {
    pub phases: BTreeMap<GenerationId, Phase>,
    pub ports: Vec<u16>,
    /// Whether requests are held, which must reach the current targets when the app resumes.
    pub is_paused: bool,
}

impl Loaded {
    pub(super) fn new(status: &[GenerationStatus], is_paused: bool) -> Self {
        Self {
            phases: status.iter().map(|status| (GenerationId(status.generation), status.phase)).collect(),
            ports: status.iter().flat_map(|status| &status.ports).map(|port| port.port).collect(),
            is_paused,
        }
    }
}

impl StandIns {
    pub(crate) fn apps(&self) -> impl Iterator<Item = &AppName> {
        self.assignments.keys().map(|(app, _)| app)
    }

    pub(crate) fn update(
        &mut self,
        fleet: &Fleet,
        me: NodeId,
        apps: &BTreeSet<AppName>,
        loaded: impl Fn(&AppName) -> Loaded,
        now: Instant,
    ) {
        let is_serving = || {
            let mut assignments = fleet.assignments.get(&me).into_iter().flat_map(|own| own.values());
            assignments.any(|assignment| assignment.desired == Desired::Serve)
        };
        let stays = is_given_up(fleet, me)
            || fleet.members.get(&me).is_some_and(|member| !member.wants_traffic()) && is_serving();
        for app in apps {
            if let Some(key) = self.assignments.range(app_range(app)).next().map(|(key, _)| key.clone()) {
                self.assignments.remove(&key);
            }
            let is_assigned = fleet.assignments_of(me, app).any(|(_, own)| own.desired <= Desired::Serve);
            let record = fleet.apps.get(app).filter(|record| !record.deleted && !is_assigned);
            let Some(current) = record.and_then(|record| record.serving) else {
                self.switches.remove(app);
                continue;
            };
            let loaded = loaded(app);
            let chosen = match stays {
                true => kept(fleet, me, app, current, &loaded),
                false => self.switch(fleet, app, current, &loaded, now).map(|ports| (current, ports)),
            };
            if let Some((generation, ports)) =
                chosen.filter(|(id, _)| !would_expose(fleet, me, app, *id, &loaded))
            {
                let assignment =
                    Assignment { desired: Desired::Serve, percent: 100, ports, index: 0, since: fleet.time };
                self.assignments.insert((app.clone(), generation), Arc::new(assignment));
            }
        }
    }

    /// Returns the ports for the current generation, until it has taken them over from any other.
    fn switch(
        &mut self,
        fleet: &Fleet,
        app: &AppName,
        current: GenerationId,
        loaded: &Loaded,
        now: Instant,
    ) -> Option<Vec<u16>> {
        let is_older = |(id, phase): (&GenerationId, &Phase)| {
            *id < current || (*id == current && *phase == Phase::Prepared)
        };
        if loaded.ports.is_empty() {
            self.switches.remove(app);
            return None;
        }
        // A version that was rolled back, or is still a canary, must not keep the closing ports.
        let serves_newer = loaded.phases.iter().any(|(id, phase)| *id > current && *phase == Phase::Serving);
        // That version stays loaded, so its phase does not show that it must take the ports back if it completes.
        let has_changed = self.switches.get(app).is_some_and(|(id, _)| *id != current);
        if !serves_newer && !has_changed && !loaded.phases.iter().all(is_older) {
            return None;
        }
        let attempt = self.switches.entry(app.clone()).or_insert((current, now));
        if attempt.0 != current {
            *attempt = (current, now);
        }
        open_ports(&fleet.generation(app, current).ok()?.spec, loaded)
            .filter(|_| now - attempt.1 < SWITCH_TIMEOUT)
    }
}

/// Returns the generation and the ports with which a node keeps an app: the current one if possible, else what it has.
fn kept(
    fleet: &Fleet,
    me: NodeId,
    app: &AppName,
    current: GenerationId,
    loaded: &Loaded,
) -> Option<(GenerationId, Vec<u16>)> {
    let spec = &fleet.generation(app, current).ok()?.spec;
    let gets_clients = match is_given_up(fleet, me) {
        true => required_ports(fleet, me, app).is_some(),
        false => {
            let is_admitted = fleet.members.get(&me)?.matches(&spec.placement);
            fixed_ports(spec).any(|port| {
                loaded.ports.contains(&port.number) || is_admitted && has_port(fleet, me, port, Some(app))
            })
        }
    };
    if gets_clients {
        let fixed = spec.listen.iter().map(|listen| Some(listen.port).filter(|port| *port != 0));
        if let Some(ports) = fixed.collect() {
            return Some((current, ports));
        }
    }
    let own = || {
        let is_serving = |id: &GenerationId| loaded.phases.get(id) == Some(&Phase::Serving);
        let (id, assignment) = fleet.assignments_of(me, app).rfind(|(id, _)| is_serving(id))?;
        Some((id, assignment.ports.clone()))
    };
    open_ports(spec, loaded).map(|ports| (current, ports)).or_else(own)
}

/// Whether a generation that is not meant for this node lacks a guard of one that the node has.
fn would_expose(fleet: &Fleet, me: NodeId, app: &AppName, id: GenerationId, loaded: &Loaded) -> bool {
    let spec = |id: &GenerationId| fleet.generation(app, *id).ok().map(|record| &*record.spec);
    let is_excluded =
        |new: &&AppSpec| fleet.members.get(&me).is_some_and(|member| !member.matches(&new.placement));
    spec(&id).filter(is_excluded).is_some_and(|new| {
        loaded.phases.keys().filter_map(spec).any(|old| !guards(old).is_subset(&guards(new)))
    })
}

/// Describes each guard of an app. Credentials are left out, so that a revocation reaches the node.
fn guards(spec: &AppSpec) -> BTreeSet<String> {
    let mut guards = BTreeSet::from_iter(spec.layers.iter().cloned());
    guards.extend((0..spec.filter.len()).map(|index| format!("filter {index}")));
    let verifying =
        spec.listen.iter().filter(|it| it.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()));
    guards.extend(verifying.map(|listen| format!("client_ca {}", listen.port)));
    let routes = spec.route.iter().map(|route| (Some(&route.matches), &route.access));
    for (scope, access) in routes.chain([(None, &spec.access)]) {
        let Access { allow, deny, basic, jwt, forward, ext_authz, api_key, oidc, .. } = access;
        let methods = [
            basic.is_some(),
            jwt.is_some(),
            forward.is_some(),
            ext_authz.is_some(),
            api_key.is_some(),
            oidc.is_some(),
        ];
        guards.extend(methods.contains(&true).then(|| format!("{scope:?} authentication")));
        guards.extend((!allow.is_empty()).then(|| format!("{scope:?} allow {allow:?}")));
        guards.extend(deny.iter().map(|network| format!("{scope:?} deny {network}")));
    }
    guards
}

/// Picks an open port for each listener of `spec`; `None` if one needs a port that is not open.
fn open_ports(spec: &AppSpec, loaded: &Loaded) -> Option<Vec<u16>> {
    let open = loaded.ports.iter().copied();
    let mut allocated = open.filter(|port| spec.listen.iter().all(|listen| listen.port != *port));
    let port = |listen: &flotilla_spec::Listen| match listen.port {
        // Only managed balancers know such a port, and they have dropped the node.
        0 => allocated.next().filter(|_| loaded.is_paused),
        port => loaded.ports.contains(&port).then_some(port),
    };
    spec.listen.iter().map(port).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{DrainPhase, Transition};

    use super::*;
    use crate::{
        balancer::testing::{Scenario, shared},
        testing::app,
    };

    #[test]
    fn a_node_that_an_app_excludes_switches_unless_that_drops_a_guard() {
        let (guard, internal) =
            (r#","access":{"allow":["192.0.2.0/24"]}"#, r#","placement":{"require":{"a":"b"}}"#);
        for (old, new, placement, switches) in [
            (guard, "", internal, false),
            (guard, guard, internal, true),
            ("", guard, internal, true),
            (guard, "", r#","placement":{"replicas":1}"#, true),
        ] {
            let (mut scenario, mut stand_ins) = (Scenario::default(), StandIns::default());
            let first = scenario.apply("web", "80", old, &[NodeId(1)]);
            scenario.roll_out("web");
            scenario.apply("web", "80", &format!("{new}{placement}"), &[NodeId(2)]);
            scenario.roll_out("web");
            let loaded =
                Loaded { phases: [(first, Phase::Serving)].into(), ports: vec![80], is_paused: false };
            stand_ins.update(
                &scenario.log.fleet,
                NodeId(1),
                &[app("web")].into(),
                |_| loaded.clone(),
                Instant::now(),
            );
            assert_eq!(stand_ins.apps().count(), usize::from(switches), "{old} to {new}{placement}");
        }
    }

    #[test]
    fn closing_ports_get_the_stable_version_until_a_newer_one_has_completed() {
        let (mut scenario, mut stand_ins, me) = (Scenario::default(), StandIns::default(), NodeId(2));
        let nodes = [NodeId(1), me];
        let stable = scenario.apply("web", "80", "", &nodes);
        scenario.roll_out("web");
        let new = scenario.apply("web", "80", r#","description":"new""#, &nodes);
        scenario.shift("web", new, &[me]);
        for generation in [stable, new] {
            let desired = Desired::Drain;
            scenario.coordinate(Transition::Assign { node: me, app: app("web"), generation, desired });
        }
        let mut check = |fleet: &Fleet, phases: &[(GenerationId, Phase)], expected: Option<GenerationId>| {
            let loaded =
                Loaded { phases: phases.iter().copied().collect(), ports: vec![80], is_paused: false };
            stand_ins.update(fleet, me, &[app("web")].into(), |_| loaded.clone(), Instant::now());
            assert_eq!(stand_ins.assignments.keys().next().map(|key| key.1), expected, "{phases:?}");
        };
        let fleet = &scenario.log.fleet;
        check(fleet, &[(new, Phase::Serving)], Some(stable));
        check(fleet, &[(stable, Phase::Serving), (new, Phase::Serving)], Some(stable));
        check(fleet, &[(stable, Phase::Serving), (new, Phase::Draining)], None);
        scenario.roll_out("web");
        let fleet = &scenario.log.fleet;
        check(fleet, &[(stable, Phase::Draining), (new, Phase::Draining)], Some(new));
        check(fleet, &[(stable, Phase::Draining), (new, Phase::Serving)], None);
    }

    #[test]
    fn a_draining_node_serves_the_current_version_of_each_app_whose_clients_it_gets() {
        let with_second_port = format!("{},{}", shared(80, "old.example"), shared(81, "old.example"));
        for (name, listen, expected) in [
            ("new", shared(80, "new.example"), Some(vec![80])),
            ("new", shared(81, "new.example"), None),
            ("old", with_second_port, Some(vec![80, 81])),
        ] {
            let (mut scenario, me) = (Scenario::default(), NodeId(3));
            scenario.deploy("other", &shared(80, "other.example"), "");
            scenario.deploy("old", &shared(80, "old.example"), "");
            scenario.drain(me, DrainPhase::LameDuck);
            let current = scenario.apply(name, &listen, "", &[NodeId(1), NodeId(2)]);
            scenario.roll_out(name);
            let ports = Vec::from_iter((name == "old").then_some(80));
            let loaded = Loaded { phases: BTreeMap::new(), ports, is_paused: false };
            let chosen = kept(&scenario.log.fleet, me, &app(name), current, &loaded);
            assert_eq!(chosen, expected.map(|ports| (current, ports)), "{name} {listen}");
        }
    }
}
