//! Decides which other versions of an app lend a hashed asset to a request. Performs no I/O.
//!
//! A version lends a file only if it would have served this very request: its own routes and address lists decide. Its other
//! guards cannot be run here, so the route that has admitted the request must have the same.

use std::{cell::Cell, collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_bundle::Slot;
use flotilla_net::ip_rules::IpAccessList;
use flotilla_rules::{
    headers::{ClientInfo, without_port},
    model::{App, NodeSettings},
    path,
    route::{PathConsumers, RouteRequest, Router},
};
use flotilla_spec::{Access, AppSpec, Filter, Listen, Route, claims, covers};

use crate::file_server::Sites;

/// The versions of each app that serve or have ended recently, the newest first.
pub type Lenders = BTreeMap<String, Vec<Lender>>;

#[derive(Clone)]
pub struct Lender {
    pub version: Arc<LendingVersion>,
    /// `None` while a node may serve it.
    pub ended_ago: Option<Duration>,
}

/// The routes of a generation that this node may never have run.
pub struct LendingVersion {
    generation: u64,
    spec: Arc<AppSpec>,
    router: Router,
    sites: Sites,
    /// Of the app, and of each route.
    addresses: (Option<IpAccessList>, Vec<Option<IpAccessList>>),
}

/// A request whose route lacks the file.
pub(crate) struct Borrower<'a> {
    pub(crate) generation: u64,
    pub(crate) route: usize,
    /// With the path before the rewrite.
    pub(crate) request: RouteRequest<'a>,
    pub(crate) client: &'a ClientInfo,
}

impl LendingVersion {
    /// Fails if the routes do not compile, as without a secret that they name.
    pub fn new(spec: Arc<AppSpec>, generation: u64, node: &NodeSettings) -> Option<Self> {
        let router = Router::for_app(&App::from_spec(&spec, generation, node)).ok()?;
        let rules = |access: &Access| IpAccessList::new(&access.allow, &access.deny);
        let addresses = (rules(&spec.access), spec.route.iter().map(|route| rules(&route.access)).collect());
        Some(Self { generation, spec, sites: Sites::of(&router), router, addresses })
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the routes with files that the request would try in this version.
    fn routes(&self, request: RouteRequest<'_>, is_internal: bool) -> Vec<usize> {
        if is_internal {
            return Vec::from_iter(self.router.internal_route(request.path));
        }
        let (must_reject, mut found) = (Cell::new(false), Vec::new());
        let mut request = RouteRequest { must_reject: Some(&must_reject), ..request };
        while let Some(route) = self.router.route(&request)
            && let Some((index, site)) = route.index.zip(self.router.file_rule(route.index))
            && !site.spec.internal
            && (path::is_plain(request.path)
                || self.router.check_ambiguity(&request, request.path, route, PathConsumers::Routes).is_ok())
            && !must_reject.get()
        {
            found.push(index);
            if !site.spec.fall_through {
                break;
            }
            request.missed_before = index + 1;
        }
        found
    }

    fn admits(
        &self,
        index: usize,
        own: (&AppSpec, &Route),
        Borrower { request, client, .. }: &Borrower<'_>,
    ) -> bool {
        let (route, (of_app, of_routes)) = (&self.spec.route[index], &self.addresses);
        let host = without_port(std::str::from_utf8(request.host).unwrap_or_default());
        let url = format!("{}{}", host.trim_end_matches('.').to_ascii_lowercase(), request.path);
        // The request has come through one of the borrower's listeners with its port, or with a port that the fleet has chosen.
        let mut used = own
            .0
            .listen
            .iter()
            .filter(|listen| listen.port == 0 || listen.port.to_string().as_bytes() == client.local_port())
            .peekable();
        let is_offered = |used: &Listen| {
            let is_same = |it: &&Listen| {
                (it.address, it.port) == (used.address, used.port)
                    && client_auth(it).is_none_or(|it| Some(it) == client_auth(used))
            };
            let lists = |spec, listen| claims(spec, listen).iter().any(|claim| covers(claim, &url));
            let is_domain = self.spec.domains.is_some() && own.0.domains.is_some() && !lists(own.0, used);
            self.spec.listen.iter().filter(is_same).any(|it| is_domain || lists(&self.spec, it))
        };
        let has_listener =
            if used.peek().is_some() { used.all(is_offered) } else { own.0.listen.iter().all(is_offered) };
        has_listener
            && route.rewrite == own.1.rewrite
            && of_routes[index]
                .iter()
                .chain(of_app.iter().filter(|_| route.access.inherit))
                .all(|it| it.allows(client.ip))
            && logins(&self.spec, route).all(|login| logins(own.0, own.1).any(|it| it == login))
            && filters(&self.spec, route).all(|filter| filters(own.0, own.1).any(|it| it == filter))
    }
}

pub(crate) fn bundles(lenders: &[Lender], borrower: &Borrower<'_>) -> Vec<Arc<Slot>> {
    let is_own = |it: &&Lender| it.version.generation == borrower.generation;
    let Some(spec) = lenders.iter().find(is_own).map(|it| &*it.version.spec) else { return Vec::new() };
    let Some((own, files)) = spec.route.get(borrower.route).and_then(|it| Some((it, it.files.as_ref()?)))
    else {
        return Vec::new();
    };
    let recent =
        lenders.iter().filter(|it| !is_own(it) && it.ended_ago.is_none_or(|ago| ago < files.keep_hashed));
    let mut bundles = Vec::new();
    for Lender { version, .. } in recent {
        let routes = version.routes(borrower.request, files.internal).into_iter();
        bundles.extend(
            routes
                .filter(|index| version.admits(*index, (spec, own), borrower))
                .filter_map(|index| version.sites.get(index)?.bundle()),
        );
    }
    bundles
}

fn client_auth(listen: &Listen) -> Option<impl PartialEq + '_> {
    listen
        .tls
        .as_ref()
        .filter(|tls| tls.client_ca.is_some())
        .map(|tls| (&tls.client_ca, &tls.client_crl, tls.client_auth))
}

/// Returns the access rules of a route and of its app, without those for addresses.
fn logins<'a>(spec: &'a AppSpec, route: &'a Route) -> impl Iterator<Item = Access> + use<'a> {
    let levels = [&route.access].into_iter().chain(route.access.inherit.then_some(&spec.access));
    let login = |access: &Access| Access {
        allow: Vec::new(),
        deny: Vec::new(),
        signer: None,
        inherit: true,
        ..access.clone()
    };
    levels.map(login).filter(|it| *it != Access::default())
}

fn filters<'a>(spec: &'a AppSpec, route: &'a Route) -> impl Iterator<Item = &'a Filter> {
    spec.filter
        .iter()
        .filter(|filter| route.filter.as_ref().map_or(filter.enabled, |own| own.contains(&filter.name)))
}

#[cfg(test)]
mod tests {
    use flotilla_http::head::Head;
    use flotilla_net::metrics::LocalCounter;
    use flotilla_spec::BundleId;
    use http::Method;

    use super::*;

    fn lender(text: &str, generation: u64, ended_ago: Option<Duration>) -> Lender {
        let files = format!("files.upload = '{}'", BundleId { digest: [0; 32], size: generation });
        let listen = if text.contains("listen") { "" } else { "listen = ['http:80']" };
        let text =
            format!("[[app]]\nname = 'a'\ntargets = ['a:1']\n{listen}\n{}", text.replace("FILES", &files));
        let spec = flotilla_spec::parse(&text, flotilla_spec::Format::Toml).unwrap().remove(0);
        Lender {
            version: LendingVersion::new(spec.into(), generation, &NodeSettings::default()).unwrap().into(),
            ended_ago,
        }
    }

    /// Whether the last route of the second version may borrow for `a.test/%40/1`, `a.test/y/1` and `b.test/y/1`.
    fn borrows(lenders: &[Lender; 2]) -> [bool; 3] {
        let client = ClientInfo::new(([10, 0, 0, 1], 1).into(), 80, false);
        [("a.test", "/%40/1"), ("A.test:80", "/y/1"), ("b.test", "/y/1")].map(|(host, path)| {
            let (mut head, failures) = (Head::default(), LocalCounter::new(metrics::Counter::noop()));
            head.parse_request(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes(), 999)
                .unwrap();
            let request = RouteRequest::new(&head, &Method::GET, &client, &failures).with_sent_path(path);
            let route = lenders[1].version.spec.route.len() - 1;
            !bundles(lenders, &Borrower { generation: 2, route, request, client: &client }).is_empty()
        })
    }

    #[test]
    fn a_version_lends_only_what_it_would_have_served_to_this_request() {
        let (all, with) = ("route = [{ FILES }]", |more: &str| format!("{more}\nroute = [{{ FILES }}]"));
        let after = |first: &str| format!("route = [{{ {first} }}, {{ FILES }}]");
        let (customers, staff) = ("access.basic.file = '/customers'", "access.basic.file = '/staff'");
        let behind = |first: &str| format!("route = [{first} {{ {customers}, FILES }}]");
        for (old, new, expected) in [
            (all, all, [true; 3]),
            (&after("match.path_prefix = '/@', access.allow = ['::1'], FILES"), all, [false, true, true]),
            (&after("match.path_prefix = '/@', access.allow = ['10.0.0.1'], FILES"), all, [true; 3]),
            (&after("match.path_regex = '^/@', respond.status = 403"), all, [false, true, true]),
            (&after("match.host = ['b.test']"), all, [true, true, false]),
            ("route = [{ match.host = ['a.test'], FILES }]", all, [true, true, false]),
            (
                &behind(&format!("{{ match.path_prefix = '/y', {staff}, FILES }},")),
                &behind(""),
                [true, false, false],
            ),
            (&with(customers), &behind(""), [true; 3]),
            (&with(staff), &with(customers), [false; 3]),
            (&with(staff), all, [false; 3]),
            (all, &with(staff), [true; 3]),
            (&with("access.deny = ['::1']"), all, [true; 3]),
            (&with("access.allow = ['::1']"), &with("access.allow = ['::1', '10.0.0.1']"), [false; 3]),
            ("route = [{ rewrite.add_prefix = '/public', FILES }]", all, [false; 3]),
            (&with("listen = ['http:81']"), all, [false; 3]),
            (all, &with("listen = ['http:80', 'http:81']"), [true; 3]),
            (&with("hosts = ['a.test']"), &with("hosts = ['a.test', 'b.test']"), [true, true, false]),
        ] {
            assert_eq!(borrows(&[lender(old, 1, None), lender(new, 2, None)]), expected, "{old}\nto {new}");
        }
    }

    #[test]
    fn lending_ends_on_time() {
        let all = "route = [{ FILES }]";
        for (millis, expected) in [(3_599_999, true), (3_600_000, false)] {
            let ended_ago = Some(Duration::from_millis(millis));
            assert_eq!(borrows(&[lender(all, 1, ended_ago), lender(all, 2, None)]), [expected; 3]);
        }
    }
}
