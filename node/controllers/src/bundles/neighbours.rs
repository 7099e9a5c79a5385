//! Decides from which other versions a route may borrow a hashed asset. Performs no I/O.
//!
//! A version lends a file only where it has served that itself, and behind no kind of guard that the borrower lacks. That
//! depends only on the replicated state, so a node that has never run a version serves its assets too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_bundle::{Loan, RouteKey};
use flotilla_raft_store::{Fleet, GenerationId, GenerationState, RolloutState, Timestamp};
use flotilla_spec::{ANY_HOST, Access, AppName, AppSpec, BundleId, Listen, Match, Route, claims};

pub(super) fn of(fleet: &Fleet, now: Timestamp) -> BTreeMap<RouteKey, Vec<(BundleId, Loan)>> {
    let mut neighbours = BTreeMap::new();
    for name in fleet.apps.keys() {
        let with_bundles = fleet.generations_of(name).filter(|(_, it)| it.spec.bundles().next().is_some());
        let versions = Vec::from_iter(with_bundles.map(|(id, it)| (id, it, ended_ago(fleet, name, id, now))));
        for (id, own, _) in versions.iter().filter(|(_, it, _)| it.state != GenerationState::Retired) {
            for (index, route) in own.spec.route.iter().enumerate() {
                let Some(files) = route.files.as_ref().filter(|files| files.bundle().is_some()) else {
                    continue;
                };
                let recent = versions
                    .iter()
                    .rev()
                    .filter(|(.., ended)| ended.is_none_or(|ago| ago < files.keep_hashed));
                let all = recent.flat_map(|(_, other, _)| loans((&own.spec, index), &other.spec));
                let others = all.filter(|(bundle, _)| Some(*bundle) != files.bundle());
                neighbours.insert((name.to_string(), id.0, index), others.collect());
            }
        }
    }
    neighbours
}

/// Returns what each route of `lender` has served of the requests that reach the route at `index` of `borrower`.
fn loans((borrower, index): (&AppSpec, usize), lender: &AppSpec) -> Vec<(BundleId, Loan)> {
    let (own, earlier) = (&borrower.route[index], &borrower.route[..index]);
    let Some(hosts) = shared_hosts(borrower, lender) else { return Vec::new() };
    let is_internal = |route: &Route| route.files.as_ref().is_some_and(|files| files.internal);
    let may_miss = |route: &Route| route.files.as_ref().is_some_and(|files| files.fall_through);
    let (mut found, mut except) = (Vec::new(), Vec::new());
    for route in &lender.route {
        if earlier.iter().any(|it| it.matches == route.matches && (!may_miss(it) || may_miss(route))) {
            continue;
        }
        let Match { path, path_prefix, other_path_prefixes, .. } = route.matches.clone();
        let prefixes = Vec::from_iter(path_prefix.iter().chain(&other_path_prefixes).cloned());
        let is_same = route.matches == own.matches;
        let is_plain = route.matches == Match { path_prefix, other_path_prefixes, ..Match::default() };
        if let Some(bundle) = route.files.as_ref().and_then(|files| files.bundle())
            && (is_same || is_plain)
            && (&route.rewrite, is_internal(route)) == (&own.rewrite, is_internal(own))
            && guards(lender, route).is_subset(&guards(borrower, own))
        {
            found.push((
                bundle,
                Loan { hosts: hosts.clone(), below: prefixes.clone(), except: except.clone() },
            ));
            if may_miss(route) {
                continue;
            }
        }
        // Its other conditions may hold.
        let covered = Vec::from_iter(prefixes.into_iter().chain(path));
        if covered.is_empty() || is_same {
            break;
        }
        except.extend(covered);
    }
    found
}

/// Returns the hosts of `lender` on all of the borrower's listeners; `None` if that has a listener which is new or less guarded.
fn shared_hosts(borrower: &AppSpec, lender: &AppSpec) -> Option<Vec<String>> {
    let client_auth =
        |it: &Listen| it.tls.as_ref().filter(|tls| tls.client_ca.is_some()).map(|tls| tls.client_auth);
    let mut hosts = BTreeSet::from([ANY_HOST.to_owned()]);
    for own in &borrower.listen {
        let other = lender.listen.iter().find(|other| {
            (other.address, other.port, other.protocol) == (own.address, own.port, own.protocol)
                && client_auth(other).is_none_or(|mode| Some(mode) == client_auth(own))
        })?;
        let served = claims(lender, other);
        if served != claims(borrower, own) && !served.contains(ANY_HOST) {
            hosts = if hosts.contains(ANY_HOST) { served } else { &hosts & &served };
        }
    }
    Some(hosts.into_iter().collect())
}

/// Names the kinds of guards of a route. An edited list of addresses or users remains the same kind.
fn guards<'a>(spec: &'a AppSpec, route: &'a Route) -> BTreeSet<(&'static str, &'a str)> {
    let of = |access: &Access| {
        let Access { allow, deny, basic, jwt, forward, ext_authz, api_key, oidc, signer: _, inherit: _ } =
            access;
        [
            ("allow", !allow.is_empty()),
            ("deny", !deny.is_empty()),
            ("basic", basic.is_some()),
            ("jwt", jwt.is_some()),
            ("forward", forward.is_some()),
            ("ext_authz", ext_authz.is_some()),
            ("api_key", api_key.is_some()),
            ("oidc", oidc.is_some()),
        ]
    };
    let levels = [("route", Some(&route.access)), ("app", route.access.inherit.then_some(&spec.access))];
    let access = levels.into_iter().flat_map(|(level, access)| {
        access.into_iter().flat_map(of).filter(|(_, is_set)| *is_set).map(move |(kind, _)| (level, kind))
    });
    let is_run = |filter: &&flotilla_spec::Filter| {
        route.filter.as_ref().map_or(filter.enabled, |own| own.contains(&filter.name))
    };
    access.chain(spec.filter.iter().filter(is_run).map(|filter| ("filter", filter.name.as_str()))).collect()
}

/// Returns `None` while a node may serve the generation, or is about to.
fn ended_ago(fleet: &Fleet, app: &AppName, id: GenerationId, now: Timestamp) -> Option<Duration> {
    let rollout = fleet.rollouts.get(&(app.clone(), id))?;
    let later = fleet.generations_of(app).filter(|(other, _)| *other > id);
    let mut later = later.filter_map(|(other, _)| fleet.rollouts.get(&(app.clone(), other)));
    match rollout.state {
        RolloutState::Progressing | RolloutState::Paused | RolloutState::RollingBack => None,
        RolloutState::Completed => {
            Some(now.since(later.find(|it| it.state == RolloutState::Completed)?.progressed))
        }
        RolloutState::Superseded => Some(now.since(later.find(|it| it.state.is_finished())?.progressed)),
        // The state has no time for the end of a rollback, which is at most a deadline after the last progress.
        RolloutState::RolledBack | RolloutState::Failed => {
            let deadline = fleet.generation(app, id).ok()?.spec.rollout.progress_deadline;
            Some(now.since(rollout.progressed).saturating_sub(deadline))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::testing::{NODES, Scenario};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Applies a version whose routes have these prefixes, and bundles of these sizes.
    fn apply(scenario: &mut Scenario, routes: &[(&str, u64)], more: &str) {
        let route = |&(prefix, size): &(&str, u64)| {
            let id = BundleId { digest: [0; 32], size };
            format!(r#"{{"match":{{"path_prefix":"{prefix}"}},"files":{{"upload":"{id}"}}}}"#)
        };
        let routes = Vec::from_iter(routes.iter().map(route)).join(",");
        scenario.apply("web", r#""http:80""#, &format!(r#","route":[{routes}]{more}"#), &NODES);
    }

    /// Returns what the route with the bundle of this size may borrow.
    fn sizes(scenario: &Scenario, size: u64) -> Vec<u64> {
        let fleet = &scenario.log.fleet;
        let is_route = |(app, id, index): &RouteKey| {
            let spec = &fleet.generations[&(AppName::parse(app).unwrap(), GenerationId(*id))].spec;
            spec.route[*index].files.as_ref().unwrap().bundle().unwrap().size == size
        };
        let all = of(fleet, scenario.log.now).into_iter().filter(|(route, _)| is_route(route));
        all.flat_map(|(_, loans)| loans).map(|(id, _)| id.size).collect()
    }

    #[test]
    fn a_version_is_a_neighbour_from_its_apply_until_an_hour_after_its_end() {
        let mut scenario = Scenario::default();
        apply(&mut scenario, &[("/a", 1)], "");
        scenario.roll_out("web");
        apply(&mut scenario, &[("/a", 2)], "");
        scenario.log.advance_time(9 * HOUR);
        assert_eq!((sizes(&scenario, 1), sizes(&scenario, 2)), (vec![2], vec![1]));
        apply(&mut scenario, &[("/a", 3)], "");
        scenario.roll_out("web");
        scenario.log.advance_time(HOUR / 2);
        assert_eq!(sizes(&scenario, 3), [2, 1]);
        scenario.log.advance_time(HOUR / 2);
        apply(&mut scenario, &[("/a", 4)], "");
        assert_eq!(sizes(&scenario, 4), [3]);
    }

    #[test]
    fn a_version_lends_only_what_it_has_served_to_such_a_client() {
        let spec = |text: &str| {
            let files = format!("files.upload = '{}'", BundleId { digest: [0; 32], size: 1 });
            let listen = if text.contains("listen") { "" } else { "listen = ['http:80']" };
            let text = format!(
                "[[app]]\nname = 'a'\ntargets = ['a:1']\n{listen}\n{}",
                text.replace("FILES", &files)
            );
            flotilla_spec::parse(&text, flotilla_spec::Format::Toml).unwrap().remove(0)
        };
        let (all, allow) =
            ("route = [{ FILES }]", |net| format!("access.allow = ['{net}']\nroute = [{{ FILES }}]"));
        let after = |first: &str| format!("route = [{{ {first} }}, {{ FILES }}]");
        let private = after("match.path_prefix = '/x', access.allow = ['::1'], FILES");
        let regex = after("match.path_regex = '^/x', respond.status = 403");
        let hosts = |hosts: &str| format!("hosts = [{hosts}]\n{all}");
        // The lender, the borrower with its last route, and whether that gets a.test/x/1, a.test/y/1 and b.test/y/1.
        for (lender, borrower, expected) in [
            (all, all, [true; 3]),
            (&private, all, [false, true, true]),
            (&after("match.path = '/x/1', respond.status = 403"), all, [false, true, true]),
            (&after("match.path_prefix = '/x', FILES"), all, [true; 3]),
            (all, "route = [{ match.path_prefix = '/y', FILES }]", [true; 3]),
            (&regex, all, [false; 3]),
            (&regex, &regex, [true; 3]),
            (&allow("::1"), &allow("::2"), [true; 3]),
            (&allow("::1"), all, [false; 3]),
            (all, &allow("::1"), [true; 3]),
            ("route = [{ rewrite.add_prefix = '/public', FILES }]", all, [false; 3]),
            (&format!("listen = ['http:81']\n{all}"), all, [false; 3]),
            (&hosts("'a.test'"), &hosts("'a.test', 'b.test'"), [true, true, false]),
        ] {
            let own = spec(borrower);
            let loans = loans((&own, own.route.len() - 1), &spec(lender));
            let is_lent = |(host, path): (&str, &str)| {
                loans.iter().any(|(_, loan)| loan.covers(host, path, |prefix| path.starts_with(prefix)))
            };
            let seen = [("a.test", "/x/1"), ("a.test", "/y/1"), ("b.test", "/y/1")].map(is_lent);
            assert_eq!(seen, expected, "{lender}\nto {borrower}");
        }
    }
}
