//! Finds the app for a host and a path on a shared port.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use flotilla_net::certificate::select::HandshakeRank;
use flotilla_rules::{
    domains::{Demand, Domains},
    headers::without_port,
    path,
    route::{HOST_BYTES_MAX, normalize_host},
    virtual_hosts::{HostClaim, PathError},
};

use super::{
    PortBinding,
    host_table::{HostTable, Key},
    ownership::Ownership,
};
use crate::tls::{Tls, client_auth::Policy};

type Found<'a> = Result<Option<&'a Arc<PortBinding>>, PathError>;

/// Takes hosts as clients send them: in any case, and with or without a port.
#[derive(Clone)]
pub(crate) struct HostRouter {
    apps: HostTable<Arc<PortBinding>>,
    pub(crate) catch_all: Option<Arc<PortBinding>>,
    address: SocketAddr,
    pub(crate) ownership: Arc<ArcSwap<Ownership>>,
}

impl HostRouter {
    pub(crate) fn new(address: SocketAddr, ownership: Arc<ArcSwap<Ownership>>) -> Self {
        Self { apps: HostTable::default(), catch_all: None, address, ownership }
    }

    pub(crate) fn set(&mut self, claim: &HostClaim, app: Option<Arc<PortBinding>>) {
        match Key::of(claim) {
            Some(key) => self.apps.set(key, app),
            None => self.catch_all = app,
        }
    }

    /// Finds the app whose TLS settings are used for a handshake with the server name `host`.
    pub(crate) fn find_for_handshake(&self, host: &str) -> Found<'_> {
        let mut lower = [0; HOST_BYTES_MAX];
        let Some(host) = normalize_host(without_port(host), &mut lower) else {
            return Ok(self.catch_all.as_ref());
        };
        self.choose_for_prefixes(host)
            .map_or_else(|| self.find(&self.ownership.load(), host, None), |(app, _)| Ok(Some(app)))
    }

    /// Decides whether a visit asks for a domain or its certificate, and how long it waits at most.
    pub(crate) fn demand(&self, name: &str, client: IpAddr) -> Option<(Domains, Demand, Duration)> {
        self.apps.with_domains().next()?;
        let (mut lower, domains) = ([0; HOST_BYTES_MAX], self.ownership.load().domains.clone());
        let host = normalize_host(name, &mut lower).filter(|host| !domains.is_settled(host))?;
        // The catch-all app keeps the names for which it has a certificate.
        let is_only_default = |app: &&Arc<PortBinding>| {
            self.catch_all.as_ref().is_some_and(|other| other.id == app.id)
                && !with_tls(app, |tls| tls.covers(host))
        };
        let owner = domains.app_of(host);
        let candidates =
            match (self.find_for_handshake(host).ok()?.filter(|app| !is_only_default(app)), &owner) {
                (None, None) => Vec::from_iter(self.apps.with_domains()),
                (Some(app), Some(owner))
                    if *app.app == *owner.as_str() && !with_tls(app, |tls| tls.covers(host)) =>
                {
                    vec![app]
                }
                (Some(_) | None, _) => return None,
            };
        let on_demand = |app: &Arc<PortBinding>| {
            let active = app.active.load();
            let mut ports = active.as_ref()?.generation.config.ports.iter();
            let visit = ports.find_map(|port| port.domains.as_ref()?.first_visit)?;
            (visit.adds_domain || owner.is_some()).then(|| (Arc::clone(&app.app), visit.wait))
        };
        let (apps, waits): (Vec<_>, Vec<_>) = candidates.into_iter().filter_map(on_demand).unzip();
        let wait = waits.into_iter().max()?;
        Some((domains, Demand { host: host.to_owned(), apps, client }, wait))
    }

    /// Returns the client policies of all apps of a host, unless one app has the whole host.
    pub(crate) fn shared_policies(&self, host: &str) -> Option<Vec<Arc<Policy>>> {
        let host = self.split_host(host)?;
        self.choose_for_prefixes(&host).filter(|(_, is_whole)| !is_whole)?;
        let rest = self.find(&self.ownership.load(), &host, None).ok().flatten();
        let apps = self.apps.path_prefixes(&host)?.values().chain(rest);
        Some(apps.filter_map(|app| with_tls(app, |tls| Some(Arc::clone(&tls.current().policy)))).collect())
    }

    fn choose_for_prefixes(&self, host: &str) -> Option<(&Arc<PortBinding>, bool)> {
        let prefixes = self.apps.path_prefixes(host).filter(|_| self.apps.get(Key::Exact(host)).is_none())?;
        let ownership = self.ownership.load();
        let rest = self.find(&ownership, host, None).ok().flatten();
        let catch_all = rest.filter(|app| self.catch_all.as_ref().is_some_and(|other| other.id == app.id));
        HandshakeRank::choose(
            prefixes.values(),
            rest.xor(catch_all),
            catch_all,
            |app| with_tls(app, |tls| tls.handshake_rank(host)),
            |app, other| ownership.is_foreign_to(&app.app, &other.app),
        )
    }

    /// `path` is as the client sent it.
    pub(crate) fn find_for_request(&self, host: &str, path: &str) -> Found<'_> {
        let (mut lower, ownership) = ([0; HOST_BYTES_MAX], self.ownership.load());
        let Some(host) = normalize_host(without_port(host), &mut lower) else {
            return Ok(self.catch_all.as_ref());
        };
        if self.apps.path_prefixes(host).is_none() && !ownership.has_path_prefixes(host) {
            return self.find(&ownership, host, None);
        }
        let app = self.find(&ownership, host, Some(&path::normalize(path)))?;
        // Two apps may have the same targets, so a path must not reach one app's prefix through the other's access rules.
        let is_same_app = |other: String| {
            let other = self.find(&ownership, host, Some(&other));
            other.is_ok_and(|other| other.map(Arc::as_ptr) == app.map(Arc::as_ptr))
        };
        let is_unambiguous =
            path::is_plain(path) || path::interpretations(path).is_some_and(|mut all| all.all(is_same_app));
        if is_unambiguous { Ok(app) } else { Err(PathError::Ambiguous) }
    }

    /// Returns the host in its normal form, if its app may depend on the path.
    pub(crate) fn split_host(&self, host: &str) -> Option<String> {
        let mut lower = [0; HOST_BYTES_MAX];
        let host = normalize_host(without_port(host), &mut lower)?;
        let is_split =
            self.apps.path_prefixes(host).is_some() || self.ownership.load().has_path_prefixes(host);
        is_split.then(|| host.to_owned())
    }

    /// The narrowest claim owns the traffic, and the narrowest app that its owners admit gets it.
    fn find(&self, ownership: &Ownership, host: &str, path: Option<&str>) -> Found<'_> {
        let mut owners = None;
        let mut try_claim = |key: Key<'_>| {
            let app = self.apps.get(key);
            if app.is_some_and(|app| owners.is_none_or(|owners| ownership.admits(owners, &app.app))) {
                return Some(Ok(app));
            }
            let holders = ownership.holders(key)?;
            if ownership.is_reserved(holders, self.address, owners) {
                return Some(Err(PathError::Reserved));
            }
            owners = owners.or(Some(holders));
            None
        };
        // A domain is as narrow as an exact host of a spec, and comes before a grant of that host or of a path in it.
        let is_grant_in_domain = |key: Key<'_>| {
            matches!(key, Key::Path { .. })
                && ownership.is_only_granted(key)
                && self.apps.get(key).is_none()
                && ownership.domains.app_of(host).is_some()
        };
        for key in Key::matching(host, path).filter(|key| !is_grant_in_domain(*key)) {
            let is_unlisted = matches!(key, Key::Exact(_)) && self.apps.get(key).is_none();
            let domain = is_unlisted.then(|| ownership.domains.app_of(host)).flatten();
            if let Some(found) =
                domain.and_then(|app| try_claim(Key::Domains(app.as_str()))).or_else(|| try_claim(key))
            {
                return found;
            }
        }
        Ok(self
            .catch_all
            .as_ref()
            .filter(|app| owners.is_none_or(|owners| ownership.admits(owners, &app.app))))
    }
}

fn with_tls<T: Default>(app: &PortBinding, read: impl FnOnce(&Tls) -> T) -> T {
    app.active.load().as_ref().and_then(|active| active.tls()).map(read).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::{
        collections::{BTreeMap, BTreeSet},
        net::{IpAddr, Ipv4Addr},
    };

    use super::{
        super::ownership::{Claim, Claimant, Claims},
        *,
    };

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 80);

    /// Sets the claims `OWNER=HOST`. An owner with `@` is a group, and the app `GROUP.NAME` is in one. A host with `!` is
    /// reserved on the port.
    fn own(table: &mut HostRouter, text: &str) {
        let (mut claims, mut all) = (Claims::default(), BTreeMap::<_, BTreeSet<_>>::new());
        let mut groups = BTreeMap::new();
        for (owner, host) in text.split_whitespace().map(|pair| pair.split_once('=').unwrap()) {
            let claimant = owner
                .strip_prefix('@')
                .map_or(Claimant::App(owner.into()), |name| Claimant::Group(name.into()));
            let claim =
                host.strip_prefix('!').map_or(Claim::new(host), |host| Claim::new(host).reserved_on(ADDRESS));
            all.entry(claimant).or_default().insert(claim);
            groups.extend(owner.split_once('.').map(|(group, _)| (owner.into(), group.into())));
        }
        claims.replace(all);
        claims.set_groups(groups);
        table.ownership = claims.published;
    }

    /// Builds a test table that maps host names to apps, from whitespace-separated `app=name` pairs.
    fn host_table(claims: &str) -> HostRouter {
        let mut table = HostRouter::new(ADDRESS, Arc::default());
        for claim in claims.split_whitespace() {
            let (app, name) = claim.split_once('=').unwrap();
            let claim = if name == "*" { HostClaim::Any } else { HostClaim::parse(name) };
            table.set(&claim, Some(Arc::new(PortBinding::new(&app.into()))));
        }
        table
    }

    #[track_caller]
    fn check(table: &HostRouter, host: &str, app: &str) {
        assert_eq!(
            table.find_for_request(host, "/").unwrap().map_or("", |binding| &*binding.app),
            app,
            "{host}"
        );
    }

    #[test]
    fn a_reserved_host_goes_to_no_app_with_a_less_specific_claim() {
        let mut table = host_table("a=*.example.com b=b.example.com c=c.shop.example.com");
        own(&mut table, "x=!absent.example.com b=!b.example.com y=!*.shop.example.com z=other.example.com");
        for host in ["ABSENT.example.com.:80", "x.shop.example.com"] {
            assert_eq!(table.find_for_request(host, "/").err(), Some(PathError::Reserved), "{host}");
            assert_eq!(table.find_for_handshake(host).err(), Some(PathError::Reserved), "{host}");
        }
        for (host, app) in [("other.example.com", "a"), ("b.example.com", "b"), ("c.shop.example.com", "c")] {
            check(&table, host, app);
        }
    }

    #[test]
    fn what_a_group_owns_goes_to_no_app_of_another() {
        let mut table = host_table("web.all=*.example.com web.shop=shop.example");
        let claims = "@web=*.example.com web.all=!*.example.com web.shop=!shop.example @pay=pay.example.com \
            @pay=*.eu.example.com @web=www.eu.example.com @pay=shop.example/pay @pay=both.example.com \
            @web=both.example.com @web=taken.example.com pay.api=taken.example.com admin=admin.example.com \
            admin=pay.example.com admin=both.example.com admin=b.eu.example.com";
        own(&mut table, claims);
        for (host, app) in [
            ("www.example.com", "web.all"),
            ("PAY.example.com.:80", ""),
            ("a.eu.example.com", ""),
            ("www.eu.example.com", "web.all"),
            ("both.example.com", "web.all"),
            ("taken.example.com", ""),
            ("admin.example.com", ""),
            ("b.eu.example.com", ""),
            ("shop.example", "web.shop"),
        ] {
            check(&table, host, app);
            assert_eq!(table.find_for_handshake(host).unwrap().map_or("", |app| &*app.app), app, "{host}");
        }
        assert!(table.find_for_request("shop.example", "/pay/1").unwrap().is_none());
        assert_eq!(table.find_for_request("shop.example", "/a/../pay").err(), Some(PathError::Ambiguous));

        table.set(&HostClaim::Any, Some(Arc::new(PortBinding::new(&"redirect".into()))));
        check(&table, "pay.example.com", "redirect");
        check(&table, "admin.example.com", "redirect");
        table.set(&HostClaim::Any, Some(Arc::new(PortBinding::new(&"web.all".into()))));
        check(&table, "pay.example.com", "");
        check(&table, "admin.example.com", "");
    }

    #[test]
    fn the_most_specific_claim_wins() {
        let table = host_table(
            "a=example.com b=*.example.com c=*.shop.example.com d=www.shop.example.com e=api.* f=[::1] \
             g=[2001:DB8:0::A] h=192.0.2.1",
        );
        for (host, app) in [
            ("example.com", "a"),
            ("EXAMPLE.com.:443", "a"),
            ("www.example.com", "b"),
            ("a.b.example.com", "b"),
            ("shop.example.com", "b"),
            ("x.shop.example.com", "c"),
            ("www.shop.example.com", "d"),
            ("api.example.com", "b"),
            ("api.example.org", "e"),
            ("[::1]:8080", "f"),
            ("[0:0:0:0:0:0:0:1]", "f"),
            ("[2001:db8::a]:443", "g"),
            ("[2001:0DB8::000A]", "g"),
            ("[::ffff:192.0.2.1]:443", "h"),
            ("[::2]", ""),
            ("[:::1]", ""),
            ("example.org", ""),
            (".example.com", ""),
            ("", ""),
        ] {
            check(&table, host, app);
        }
        check(&table, &"x.".repeat(200), "");
    }

    #[test]
    fn a_change_does_not_affect_earlier_clones() {
        let before = host_table("a=a.example.com b=b.example.com");
        let mut after = before.clone();
        after.set(&HostClaim::parse("a.example.com"), None);
        after.set(&HostClaim::parse("c.example.com"), Some(Arc::new(PortBinding::new(&"c".into()))));
        check(&before, "a.example.com", "a");
        check(&before, "c.example.com", "");
        check(&after, "a.example.com", "");
        check(&after, "b.example.com", "b");
        check(&after, "c.example.com", "c");
    }

    #[test]
    fn the_longest_path_prefix_wins_unless_a_server_could_read_the_path_as_that_of_another_app() {
        let mut table = host_table("");
        for claim in ["a.example/", "A.example./api/", "a.example/api/v2", "b.example/x", "b.example/Y"] {
            table.set(&HostClaim::parse(claim), Some(Arc::new(PortBinding::new(&claim.into()))));
        }
        own(&mut table, "x=!a.example/api y=!a.example/staff z=!c.example/x");
        for (host, path, expected) in [
            ("a.example", "/staff/a", Err(PathError::Reserved)),
            ("a.example", "/staff%2Fa", Err(PathError::Ambiguous)),
            ("c.example", "/x", Err(PathError::Reserved)),
            ("c.example", "/", Ok(None)),
            ("a.example", "/", Ok(Some("a.example/"))),
            ("a.example", "/apix", Ok(Some("a.example/"))),
            ("A.example:443", "/api", Ok(Some("A.example./api/"))),
            ("a.example", "/%61pi/a%2Fb", Ok(Some("A.example./api/"))),
            ("a.example", "/api/v2/", Ok(Some("a.example/api/v2"))),
            ("a.example", "/api/../admin", Err(PathError::Ambiguous)),
            ("a.example", "/api%2Fadmin", Err(PathError::Ambiguous)),
            ("a.example", "/api;x/admin", Err(PathError::Ambiguous)),
            ("b.example", "/Y", Ok(Some("b.example/Y"))),
            ("b.example", "/y", Ok(None)),
        ] {
            assert_eq!(
                table.find_for_request(host, path).map(|app| app.map(|app| &*app.app)),
                expected,
                "{host}{path}"
            );
        }
        assert_eq!(&*table.find_for_handshake("a.example").unwrap().unwrap().app, "a.example/");
        table.set(&HostClaim::parse("b.example/Y"), None);
        assert_eq!(&*table.find_for_handshake("b.example").unwrap().unwrap().app, "b.example/x");
        table.set(&HostClaim::parse("b.example/x"), None);
        assert!(table.find_for_handshake("b.example").unwrap().is_none());
    }
}
