//! Computes the certificates that apps need the fleet to order or sign, and whether an app has enough of them to start.
//! Performs no I/O.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_node_core::security::{
    app_certificates::{
        ACME_SUFFIX, INTERNAL_SUFFIX, host_groups, host_of_name, hosts_of, is_foreign, kind_of, origin_of,
        required_hosts,
    },
    teams::has_certificate_for,
};
use flotilla_proxy::certificate::{
    CertificateInfo,
    select::{Candidate, Fit, Request, Validity, rank},
    store::wildcard_of,
};
use flotilla_raft_store::{App, Certificate, Desired, Fleet, GenerationId, NodeId, Origin, Timestamp};
use flotilla_spec::{ANY_HOST, AppName, AppSpec, Listen, Resource};
use imbl::ordmap::DiffItem;

use crate::migration;

/// The TLS certificates that apps need: lower-case host names, each with the kind of certificate requested for it.
pub(crate) type DesiredCertificates = BTreeMap<(String, Origin), Demand>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    /// The apps that select the certificate by its host.
    apps: BTreeSet<AppName>,
    /// Whether an app refers to the certificate by name, so that no other can take its place.
    pub(crate) is_named: bool,
}

impl Demand {
    /// Whether all of the apps may serve the import `name` instead.
    pub(crate) fn accepts(&self, fleet: &Fleet, name: &str) -> bool {
        self.apps.iter().all(|app| may_serve(fleet, app, name))
    }
}

fn may_serve(fleet: &Fleet, app: &AppName, name: &str) -> bool {
    fleet.teams.is_empty() || !is_foreign(&fleet.teams, fleet.teams.team_of_app(app), name)
}

/// Returns the certificates that all apps need, covering both the spec that each app is serving and its latest spec.
pub(crate) fn for_fleet(fleet: &Fleet) -> DesiredCertificates {
    for_apps(fleet, fleet.apps.values())
}

/// Whether any app may need other certificates than `desired`, those of the cluster state `before`. Only changed apps and
/// certificates are visited.
pub(crate) fn may_differ(fleet: &Fleet, before: &Fleet, desired: &DesiredCertificates) -> bool {
    let (old, new): (Vec<_>, Vec<_>) = before
        .apps
        .diff(&fleet.apps)
        .map(|change| match change {
            DiffItem::Add(_, new) => (None, Some(new)),
            DiffItem::Remove(_, old) => (Some(old), None),
            DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
        })
        .unzip();
    for_apps(before, old.into_iter().flatten()) != for_apps(fleet, new.into_iter().flatten())
        || before.teams != fleet.teams
        || before.certificates.diff(&fleet.certificates).any(|change| match change {
            DiffItem::Add(name, new) | DiffItem::Update { new: (name, new), .. } => {
                !desired.contains_key(&(host_of_name(name).to_owned(), new.origin))
            }
            DiffItem::Remove(..) => true,
        })
}

fn for_apps<'a>(fleet: &'a Fleet, apps: impl IntoIterator<Item = &'a Arc<App>>) -> DesiredCertificates {
    let mut desired = DesiredCertificates::new();
    let imports = LazyCell::new(|| {
        let imports = fleet.certificates.iter().filter(|(_, it)| it.origin == Origin::Imported);
        Vec::from_iter(imports.filter_map(|(name, it)| Some((name, CertificateInfo::of(&it.chain)?))))
    });
    for spec in apps.into_iter().filter(|app| !app.deleted).flat_map(|app| fleet.specs_in_use(app)) {
        let selected = hosts_with_any_certificate(fleet, spec).into_iter().filter_map(|host| {
            let managed =
                stored_certificates(fleet, &host).filter(|(_, it, _)| it.origin != Origin::Imported);
            let (name, best, _) =
                managed.min_by_key(|(_, it, is_wildcard)| (kind_of(it.origin), *is_wildcard))?;
            // An import is preferred, but only while it is valid.
            let is_replaced = imports.iter().any(|(import, info)| {
                info.covers(&host)
                    && may_serve(fleet, &spec.name, import)
                    && CertificateInfo::of(&best.chain)
                        .is_some_and(|own| (info.not_before..=info.not_after).contains(&own.not_after))
            });
            (!is_replaced).then(|| (host_of_name(name).to_owned(), best.origin))
        });
        for key in required_hosts(spec).chain(selected) {
            desired.entry(key).or_default().apps.insert(spec.name.clone());
        }
        for reference in flotilla_spec::resources(spec) {
            if let Resource::Certificate(name, _) = reference.resource
                && let Some(named) = fleet.certificates.get(name).filter(|it| it.origin != Origin::Imported)
            {
                desired.entry((host_of_name(name).to_owned(), named.origin)).or_default().is_named = true;
            }
        }
    }
    desired
}

/// Returns the hosts that an app names, also in routes, and serves with `tls = {}`. The other hosts of a catch-all app
/// are left out, or no certificate of the fleet would ever be given up.
fn hosts_with_any_certificate(fleet: &Fleet, spec: &AppSpec) -> Vec<String> {
    let mut all = Vec::new();
    for listen in spec.listen.iter().filter(|listen| accepts_any_certificate(listen)) {
        let routed =
            spec.route.iter().flat_map(|route| &route.matches.host).filter(|_| listen.hosts.is_empty());
        let hosts = listen.hosts.iter().chain(routed).cloned().collect();
        for host in hosts_of(&Listen { hosts, ..Listen::default() }) {
            match host.strip_prefix('*').filter(|domain| !domain.is_empty()) {
                // A wildcard without a certificate depends on those of the hosts below it.
                Some(domain) if stored_certificates(fleet, &host).next().is_none() => {
                    let stored = fleet.certificates.keys().map(|name| host_of_name(name));
                    all.extend(stored.filter(|name| name.ends_with(domain)).map(str::to_owned));
                }
                Some(_) | None => all.push(host),
            }
        }
    }
    all
}

/// Whether a listener has `tls = {}`.
pub(crate) fn accepts_any_certificate(listen: &Listen) -> bool {
    origin_of(listen).is_none() && listen.tls.as_ref().is_some_and(|tls| tls.certificate.is_empty())
}

/// Returns the name under which the certificate from ACME for a host is stored, if there is one.
pub(crate) fn ordered_name(fleet: &Fleet, host: &str) -> Option<String> {
    let is_ordered = |name: &String| {
        fleet.certificates.get(name).is_some_and(|existing| existing.origin == Origin::Ordered)
    };
    [format!("{host}{ACME_SUFFIX}"), host.to_owned()].into_iter().find(is_ordered)
}

/// Returns the name under which to store a new certificate from ACME. It replaces an import only if no other app needs that.
pub(crate) fn name_for_order(fleet: &Fleet, host: &str) -> String {
    let is_needed = |import: &Arc<Certificate>| {
        let demand = for_fleet(fleet).remove(&(host.to_owned(), Origin::Ordered));
        if demand.is_some_and(|demand| !demand.accepts(fleet, host)) {
            return true;
        }
        let info = CertificateInfo::of(&import.chain).unwrap_or_default();
        let specs = fleet.apps.values().flat_map(|app| fleet.specs_in_use(app));
        specs.flat_map(|spec| flotilla_spec::resources(spec)).any(|reference| match reference.resource {
            Resource::Certificate(name, _) => name == host,
            Resource::CertificateOfHosts(hosts) => {
                hosts.iter().any(|other| other != host && info.covers(other))
            }
            other => other == Resource::AnyCertificate && info.hosts.iter().any(|other| other != host),
        })
    };
    let import = fleet.certificates.get(host).filter(|existing| existing.origin == Origin::Imported);
    ordered_name(fleet, host).unwrap_or_else(|| {
        if import.is_some_and(is_needed) { format!("{host}{ACME_SUFFIX}") } else { host.to_owned() }
    })
}

pub(crate) fn request_of(origin: Origin) -> Request {
    match origin {
        Origin::Imported => Request::Any,
        Origin::Ordered => Request::Acme,
        Origin::Internal => Request::Internal,
    }
}

/// Returns the stored certificates for a host, whether from ACME, the internal CA or an import, each with its name and
/// whether it matches as a wildcard.
fn stored_certificates<'a>(
    fleet: &'a Fleet,
    host: &str,
) -> impl Iterator<Item = (&'a str, &'a Arc<Certificate>, bool)> + use<'a> {
    let patterns = [(Some(host.to_owned()), false), (wildcard_of(host), true)];
    let names = patterns.into_iter().filter_map(|(name, is_wildcard)| Some((name?, is_wildcard)));
    let names = names.flat_map(|(name, is_wildcard)| {
        [name.clone() + INTERNAL_SUFFIX, name.clone() + ACME_SUFFIX, name].map(|name| (name, is_wildcard))
    });
    let host = host.to_owned();
    names.filter_map(move |(name, is_wildcard)| {
        let (name, certificate) = fleet.certificates.get_key_value(&name)?;
        // An import may have any name.
        let is_for_others = certificate.origin == Origin::Imported
            && CertificateInfo::of(&certificate.chain).is_some_and(|info| !info.covers(&host));
        (!is_for_others).then_some((name.as_str(), certificate, is_wildcard))
    })
}

/// Returns the stored certificates that could serve a host, ignoring validity dates, each with its name and how well it
/// matches the requested origin (ACME, internal CA or import).
pub(crate) fn candidates<'a>(
    fleet: &'a Fleet,
    host: &str,
    origin: Origin,
) -> impl Iterator<Item = (&'a str, &'a Arc<Certificate>, Fit)> + use<'a> {
    stored_certificates(fleet, host).filter_map(move |(name, certificate, is_wildcard)| {
        let (kind, validity) = (kind_of(certificate.origin), Validity::Valid);
        let candidate = Candidate { kind, validity, is_wildcard, is_named_for_host: true, is_removed: false };
        Some((name, certificate, rank(request_of(origin), candidate)?.fit))
    })
}

/// Returns a stored certificate for the host that is suitable for the requested certificate source (ACME, internal CA
/// or import).
pub(crate) fn certificate<'a>(
    fleet: &'a Fleet,
    app: &AppName,
    host: &str,
    origin: Origin,
) -> Option<&'a Arc<Certificate>> {
    candidates(fleet, host, origin)
        .find(|(name, it, fit)| {
            *fit == Fit::Requested && (it.origin != Origin::Imported || may_serve(fleet, app, name))
        })
        .map(|(_, certificate, _)| certificate)
}

/// The host names of an app that have no TLS certificate yet.
pub(crate) fn without_certificate<'a>(
    fleet: &'a Fleet,
    spec: &'a AppSpec,
) -> impl Iterator<Item = (String, Origin)> + 'a {
    required_hosts(spec).filter(|(host, origin)| certificate(fleet, &spec.name, host, *origin).is_none())
}

/// Returns the first host whose missing TLS certificate blocks the rollout of a new app version.
///
/// A host without a certificate blocks the rollout until one is issued. The exception is a host whose issuance has
/// failed while another host of the same listener has a certificate, so that one failing host does not block the
/// others, unless it would lose the certificate that it has now, in this app or another.
pub fn first_missing(fleet: &Fleet, spec: &AppSpec) -> Option<(String, Origin)> {
    let own = LazyCell::new(|| served_origins(fleet, fleet.apps.get(&spec.name), |_| true));
    let on_ports = LazyCell::new(|| {
        served_origins(fleet, fleet.apps.values(), |port| {
            port != 0 && spec.listen.iter().any(|it| it.port == port)
        })
    });
    let is_served_without_acme = |host: &str| {
        let names = [Some(host.to_owned()), wildcard_of(host)];
        let find = |served: &BTreeMap<String, bool>| {
            names.iter().flatten().find_map(|name| served.get(name).copied())
        };
        // Another app's catch-all may have only a placeholder certificate.
        let is_ordered = find(&own).or_else(|| find(&on_ports)).or_else(|| {
            own.get(ANY_HOST)
                .or(on_ports.get(ANY_HOST).filter(|_| has_certificate_for(fleet, &[host.to_owned()])))
                .copied()
        });
        is_ordered == Some(false)
    };
    host_groups(spec).find_map(|(hosts, origin)| {
        let has_certificate = |host: &&String| certificate(fleet, &spec.name, host, origin).is_some();
        let has_any = hosts.iter().any(|host| has_certificate(&host));
        let can_skip =
            |host: &str| has_any && failed_at(fleet, host, origin).is_some() && !is_served_without_acme(host);
        let first = hosts.iter().find(|host| !has_certificate(host) && !can_skip(host))?;
        Some((first.clone(), origin))
    })
}

/// Returns the hosts for which the serving versions of `apps` terminate TLS, each with whether it uses ACME.
fn served_origins<'a>(
    fleet: &Fleet,
    apps: impl IntoIterator<Item = &'a Arc<App>>,
    has_port: impl Fn(u16) -> bool,
) -> BTreeMap<String, bool> {
    let mut served = BTreeMap::<String, bool>::new();
    for spec in apps.into_iter().filter(|app| !app.deleted).filter_map(|app| fleet.serving_spec(app)) {
        for listen in spec.listen.iter().filter(|listen| listen.tls.is_some() && has_port(listen.port)) {
            let hosts = spec.served_hosts(listen);
            for host in hosts.is_empty().then(|| ANY_HOST.to_owned()).into_iter().chain(hosts) {
                *served.entry(host).or_default() |= origin_of(listen) == Some(Origin::Ordered);
            }
        }
    }
    served
}

/// Returns the host name whose missing TLS certificate keeps `node` from loading a version (generation) of an app's
/// configuration, if there is such a host.
pub fn blocking_host(fleet: &Fleet, node: NodeId, key: &(AppName, GenerationId)) -> Option<(String, Origin)> {
    let (spec, (app, generation)) = (&fleet.generations.get(key)?.spec, key);
    let has_served = fleet.apps.get(app).is_some_and(|app| app.serving == Some(*generation))
        || fleet
            .assignment(node, app, *generation)
            .is_some_and(|assignment| assignment.desired == Desired::Serve);
    if has_served && can_resume(fleet, spec) { None } else { first_missing(fleet, spec) }
}

/// Whether an app version that has served traffic before has enough certificates to be restarted: at least one for each
/// TLS listener, from any issuer.
///
/// Hosts that lack a certificate from the configured issuer wait for one, which must not stop the app's other hosts and
/// ports.
fn can_resume(fleet: &Fleet, spec: &AppSpec) -> bool {
    host_groups(spec)
        .filter(|(hosts, _)| !migration::may_have_served_without(spec, hosts))
        .all(|(hosts, _)| hosts.iter().any(|host| stored_certificates(fleet, host).next().is_some()))
}

/// Returns when certificate issuance for the app last made progress: the latest time at which one of its certificates
/// was stored, or at which the issuance of one failed for the first time.
pub fn last_progress_at(fleet: &Fleet, spec: &AppSpec) -> Timestamp {
    let times = required_hosts(spec).filter_map(|(host, origin)| {
        certificate(fleet, &spec.name, &host, origin)
            .map(|existing| existing.since)
            .or_else(|| failed_at(fleet, &host, origin))
    });
    times.max().unwrap_or_default()
}

fn failed_at(fleet: &Fleet, host: &str, origin: Origin) -> Option<Timestamp> {
    fleet.orders.get(host).filter(|_| origin == Origin::Ordered)?.first_failed_at
}

/// Explains why a host has no certificate yet.
pub fn missing_reason(fleet: &Fleet, host: &str, origin: Origin) -> String {
    if origin == Origin::Internal {
        return "the internal CA is about to sign it".to_owned();
    }
    match (fleet.orders.get(host).map(|order| &order.problem), &fleet.issuer) {
        (Some(Some(problem)), _) => problem.clone(),
        (Some(None), Some(issuer)) => format!("it has been ordered from {}", issuer.settings.directory),
        (None, Some(_)) => "it has not been ordered yet".to_owned(),
        (_, None) => "no CA is configured: add an `[acme]` section to a spec".to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use flotilla_node_core::testing::app;
    use flotilla_raft_store::{App, Blob, Generation, GenerationState, Order};
    use flotilla_spec::{Format, parse};

    use super::*;

    #[test]
    fn a_certificate_that_replaces_the_import_of_a_team_serves_the_next_owner_of_its_host() {
        use flotilla_node_core::security::teams::fixture::{TestFleet, put_certificate};
        let (mut fixture, host) = (TestFleet::with_teams(), "a.shop.test");
        for (team, origin) in [(Some("shop"), Origin::Imported), (None, Origin::Ordered)] {
            fixture.write(team, put_certificate(host, host, origin)).unwrap();
            let found = certificate(&fixture.0.fleet, &app("web"), host, Origin::Ordered);
            assert_eq!(found.is_some(), team.is_none());
        }
    }

    /// Test helper that adds an app to the cluster state, from its TOML spec in `text`.
    pub(crate) fn add_app(fleet: &mut Fleet, text: &str) {
        let spec = Arc::new(parse(text, Format::Toml).unwrap().remove(0));
        let app = App {
            port_trust: Default::default(),
            sync: None,
            targets: Default::default(),
            chosen: Default::default(),
            version: 1,
            wanted: GenerationId(1),
            serving: None,
            history: Default::default(),
            deleted: false,
            scale: None,
            spec: spec.clone(),
        };
        fleet.apps.insert(spec.name.clone(), Arc::new(app));
    }

    /// Builds a test cluster state with one app that orders ACME certificates for these hosts.
    pub(crate) fn fleet(hosts: &[&str]) -> Fleet {
        let mut fleet = Fleet::default();
        let text = format!(
            "[[app]]\nname = \"web\"\nlisten = [\"https:443\"]\nhosts = {hosts:?}\ntls = {{ acme = true }}\ntargets = [\"a:1\"]"
        );
        add_app(&mut fleet, &text);
        fleet
    }

    pub(crate) fn add_certificate(fleet: &mut Fleet, name: &str, origin: Origin) {
        let certificate = Certificate {
            chain: String::new(),
            key: Blob::default(),
            origin,
            directory: None,
            since: Timestamp(5),
        };
        fleet.certificates.insert(name.to_owned(), Arc::new(certificate));
    }

    #[test]
    fn an_app_waits_for_the_requested_kind_of_certificate_but_not_for_a_failed_host() {
        let mut fleet = fleet(&["A.shop.example", "b.shop.example", "dead.example"]);
        let spec = fleet.apps.values().next().unwrap().spec.clone();
        let waits_for = |fleet: &Fleet| first_missing(fleet, &spec).map(|(host, _)| host);
        let failed = Order { first_failed_at: Some(Timestamp(9)), ..Order::default() };
        for host in ["a.shop.example", "dead.example"] {
            fleet.orders.insert(host.to_owned(), Arc::new(failed.clone()));
        }
        assert!(!can_resume(&fleet, &spec));
        add_certificate(&mut fleet, "*.shop.example", Origin::Internal);
        assert_eq!(waits_for(&fleet).unwrap(), "a.shop.example");
        assert!(can_resume(&fleet, &spec), "any kind of certificate is enough to resume");
        assert_eq!(candidates(&fleet, "a.shop.example", Origin::Ordered).count(), 0);
        add_certificate(&mut fleet, "a.shop.example", Origin::Ordered);
        assert_eq!(waits_for(&fleet).unwrap(), "b.shop.example");
        add_certificate(&mut fleet, "*.shop.example", Origin::Imported);
        assert_eq!((waits_for(&fleet), last_progress_at(&fleet, &spec)), (None, Timestamp(9)));
        assert_eq!(without_certificate(&fleet, &spec).count(), 1);
    }

    #[test]
    fn a_new_version_waits_for_the_identity_for_its_auth_service_but_a_serving_one_does_not() {
        for table in ["access.forward", "access.ext_authz", "[[app.route]]\naccess.forward"] {
            let (mut fleet, web) =
                (Fleet::default(), "[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:1']");
            add_app(&mut fleet, &format!("{web}\n{table} = {{ targets = ['b:1'], tls.internal = true }}"));
            let spec = &fleet.apps[&app("web")].spec;
            assert_eq!(first_missing(&fleet, spec).unwrap().0, "web.app.internal");
            assert!(can_resume(&fleet, spec));
        }
    }

    #[test]
    fn an_import_that_only_has_the_name_of_a_host_does_not_serve_it() {
        let mut fleet = fleet(&["shop.example"]);
        for (host, is_usable) in [("shop.example", true), ("api.shop.example", false)] {
            let chain = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap().cert.pem();
            let import = Certificate {
                chain,
                key: Blob::default(),
                origin: Origin::Imported,
                directory: None,
                since: Timestamp(5),
            };
            fleet.certificates.insert("shop.example".to_owned(), Arc::new(import));
            assert_eq!(
                certificate(&fleet, &app("web"), "shop.example", Origin::Ordered).is_some(),
                is_usable
            );
        }
    }

    #[test]
    fn an_order_does_not_replace_an_import_that_an_app_names() {
        let mut fleet = fleet(&["shop.example"]);
        add_certificate(&mut fleet, "shop.example", Origin::Imported);
        assert_eq!(name_for_order(&fleet, "shop.example"), "shop.example");
        let api =
            "[[app]]\nname = 'api'\nlisten = ['https:443']\nhosts = ['api.shop.example']\ntargets = ['a:1']";
        add_app(&mut fleet, &format!("{api}\ntls.certificate = 'shop.example'"));
        assert_eq!(name_for_order(&fleet, "shop.example"), "shop.example~acme");
        add_certificate(&mut fleet, "shop.example~acme", Origin::Ordered);
        fleet.certificates.remove("shop.example");
        assert_eq!(name_for_order(&fleet, "shop.example"), "shop.example~acme");
        assert!(certificate(&fleet, &app("web"), "shop.example", Origin::Ordered).is_some());
    }

    #[test]
    fn the_certificate_of_an_ipv6_host_is_named_after_the_address() {
        let mut fleet = fleet(&["[2001:DB8:0::1]"]);
        assert!(for_fleet(&fleet).into_keys().eq([("2001:db8::1".to_owned(), Origin::Ordered)]));
        add_certificate(&mut fleet, "2001:db8::1", Origin::Ordered);
        assert_eq!(first_missing(&fleet, &fleet.apps.values().next().unwrap().spec), None);
    }

    #[test]
    fn a_failed_order_blocks_a_rollout_that_would_take_the_certificate_from_a_host() {
        let cases = [
            ("hosts = ['b.test']\ntls.certificate = 'bought'", true),
            ("hosts = ['*.test']\ntls.internal = true", true),
            ("", true),
            ("hosts = ['a.test']\ntls.certificate = 'bought'", false),
            ("hosts = ['a.test', 'b.test']\ntls.acme = true", false),
        ];
        let owners = [("web", 443), ("old", 443), ("old", 8443)];
        for ((serving, has_host), (name, port)) in
            cases.into_iter().flat_map(|case| owners.map(|it| (case, it)))
        {
            let is_blocked = has_host && port == 443 && (name == "web" || !serving.is_empty());
            let mut fleet = fleet(&["a.test", "b.test"]);
            add_certificate(&mut fleet, "a.test", Origin::Ordered);
            let failed = Order { first_failed_at: Some(Timestamp(9)), ..Order::default() };
            fleet.orders.insert("b.test".to_owned(), Arc::new(failed));
            let text =
                format!("[[app]]\nname = '{name}'\nlisten = ['https:{port}']\ntargets = ['a:1']\n{serving}");
            if name != "web" {
                add_app(&mut fleet, &text);
            }
            let spec = Arc::new(parse(&text, Format::Toml).unwrap().remove(0));
            let generation = Generation { spec, digest: [0; 32], state: GenerationState::Serving };
            fleet.generations.insert((app(name), GenerationId(0)), Arc::new(generation));
            Arc::make_mut(fleet.apps.get_mut(&app(name)).unwrap()).serving = Some(GenerationId(0));
            assert_eq!(first_missing(&fleet, &fleet.apps[&app("web")].spec).is_some(), is_blocked, "{text}");
        }
    }
}
