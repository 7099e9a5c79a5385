//! Converts the access phase: `allow`, `deny`, `auth_basic` and `auth_request`.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{
    request::{Purpose, Query, Request},
    route::{Action, Route},
    router::{Converted, Router},
    scope::Scope,
    syntax::Directive,
    template::Template,
};
use crate::table::{Table, Value};

pub(super) fn network(text: &str) -> Option<IpNet> {
    text.parse::<IpNet>().map(|network| network.trunc()).ok().or(text.parse::<IpAddr>().ok().map(IpNet::from))
}

pub(super) fn denies_all<'a>(scope: &Scope<'a>) -> Converted<'a, bool> {
    Ok(address_lists(scope)?.is_none() && !(satisfies_any(scope) && has_login(scope)))
}

/// Returns the `allow` and `deny` of an `access` table, or `None` if no client is allowed.
///
/// nginx applies the first rule that matches, whereas here `deny` wins in any order.
pub(super) fn address_lists<'a>(scope: &Scope<'a>) -> Converted<'a, Option<Table>> {
    let (mut allow, mut deny) = (Vec::new(), Vec::new());
    for rule in scope.all(&["allow", "deny"]).into_iter().filter(|rule| rule.arg(0) != "unix:") {
        let parsed =
            || network(rule.arg(0)).ok_or_else(|| rule.unconvertible("it is not an address or a network"));
        match (rule.name.as_str(), rule.arg(0)) {
            ("allow", "all") => break,
            ("deny", "all") => return Ok((!allow.is_empty()).then(|| lists(&allow, &deny))),
            ("allow", _) => allow.push(parsed()?),
            _ => deny.extend(without(parsed()?, &allow)),
        }
    }
    Ok(Some(lists(&[], &deny)))
}

fn lists(allow: &[IpNet], deny: &[IpNet]) -> Table {
    let write = |network: &IpNet| {
        if network.prefix_len() == network.max_prefix_len() {
            network.addr().to_string()
        } else {
            network.to_string()
        }
    };
    let lists = [("allow", allow), ("deny", deny)].into_iter().filter(|(_, list)| !list.is_empty());
    lists.fold(Table::new(), |table, (key, list)| table.with(key, Vec::from_iter(list.iter().map(write))))
}

/// Returns the parts of a network that are in none of the others.
fn without(network: IpNet, others: &[IpNet]) -> Vec<IpNet> {
    if others.iter().any(|other| other.contains(&network)) {
        return Vec::new();
    }
    match network.subnets(network.prefix_len() + 1) {
        Ok(halves) if others.iter().any(|other| network.contains(other)) => {
            halves.flat_map(|half| without(half, others)).collect()
        }
        _ => vec![network],
    }
}

fn satisfies_any(scope: &Scope<'_>) -> bool {
    scope.get("satisfy").is_some_and(|satisfy| satisfy.arg(0) == "any")
}

fn has_login(scope: &Scope<'_>) -> bool {
    scope.enabled("auth_basic").is_some() || scope.enabled("auth_request").is_some()
}

/// Returns the headers that `auth_request_set` and `proxy_set_header` pass from the service to the target unchanged.
pub(super) fn copied_headers(scope: &Scope<'_>) -> Vec<String> {
    let variables =
        scope.enabled("auth_request").map(|_| scope.all(&["auth_request_set"])).unwrap_or_default();
    let headers = scope
        .all(&["proxy_set_header"])
        .into_iter()
        .map(|header| (header.arg(0).to_ascii_lowercase(), header.arg(1)));
    let copied = headers.filter(|(name, value)| {
        let source = format!("$upstream_http_{}", name.replace('-', "_"));
        variables.iter().any(|set| set.arg(0) == *value && set.arg(1).eq_ignore_ascii_case(&source))
    });
    copied.map(|(name, _)| name).collect()
}

impl<'a> Router<'a> {
    /// Adds the checks of all locations that the requests have passed.
    pub(super) fn add_guards(&self, route: &mut Route<'a>, request: &Request<'a>) -> Converted<'a, ()> {
        if request.purpose == Purpose::Authorization {
            return Ok(());
        }
        let mut access = Table::new();
        let mut lists: Option<Table> = None;
        for scope in &request.guards {
            let (own_lists, logins) = self.checks(scope, request)?;
            let conflict = || {
                scope.block().unconvertible("the request passes two locations with different access rules, but a route has one `access`. Combine them")
            };
            if !own_lists.is_empty() && *lists.get_or_insert(own_lists.clone()) != own_lists {
                return Err(conflict());
            }
            for (key, value) in own_lists.entries.into_iter().chain(logins.entries) {
                if access.get(&key).is_some_and(|known| *known != value) {
                    return Err(conflict());
                }
                access.insert(&key, value);
            }
        }
        if !access.is_empty() {
            route.table.set("access", access);
        }
        self.add_rate_limits(route, request)
    }

    /// Returns the address lists and the other checks of one location.
    fn checks(&self, scope: &Scope<'a>, request: &Request<'a>) -> Converted<'a, (Table, Table)> {
        let mut logins = Table::new();
        if let Some(basic) = scope.enabled("auth_basic") {
            logins
                .entries
                .extend(self.basic(basic, scope, request)?.map(|table| ("basic".to_owned(), table.into())));
        }
        if let Some(auth) = scope.enabled("auth_request") {
            logins.set("forward", self.forward(auth, scope, request)?);
        }
        let lists = address_lists(scope)?;
        if lists.as_ref().is_some_and(|lists| !lists.is_empty()) {
            self.server.check_client_address(scope)?;
        }
        let Some(satisfy) = scope.get("satisfy").filter(|_| satisfies_any(scope) && !logins.is_empty())
        else {
            return Ok((lists.unwrap_or_default(), logins));
        };
        // One check suffices, so a `deny` does not count, and an `allow` exempts its clients from the login.
        let rules = scope.all(&["allow", "deny"]);
        if rules.first().is_some_and(|rule| rule.name == "allow" && rule.arg(0) == "all") {
            return Ok((Table::new(), Table::new()));
        }
        if logins.entries.len() > 1 || rules.iter().any(|rule| rule.name == "allow") {
            self.notes.fails_closed(satisfy, "all clients must pass all logins. Give the trusted ones a route of their own, with `match.expr`");
        }
        Ok((Table::new(), logins))
    }

    fn basic(
        &self,
        basic: &'a Directive,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Option<Table>> {
        let realm = self.expand(basic.arg(0), scope, request);
        let file = scope.get("auth_basic_user_file").map(|file| self.expand(file.arg(0), scope, request));
        match (realm.constant(), file.as_ref().and_then(Template::constant)) {
            (Some("off"), _) => Ok(None),
            (Some(realm), Some(file)) => {
                self.notes.difference(basic, "the password file must have bcrypt hashes, from `htpasswd -B`. `WWW-Authenticate` also names a charset");
                Ok(Some(Table::new().with("file", self.setup.secret(file)).with("realm", realm)))
            }
            _ => Err(basic.unconvertible("`access.basic` needs a constant realm and password file")),
        }
    }

    fn forward(&self, auth: &'a Directive, scope: &Scope<'a>, request: &Request<'a>) -> Converted<'a, Table> {
        let (path, query) = Query::split(&Template::text(auth.arg(0)));
        let subrequest = Request {
            path,
            query,
            guards: Vec::new(),
            is_internal: true,
            purpose: Purpose::Authorization,
            ..request.clone()
        };
        let routes = self.find_location(subrequest);
        let unconvertible = || {
            auth.unconvertible("its location does not forward to one constant URL without a query. Write `access.forward` by hand")
        };
        let [Route { action: Action::Proxy(pool), table, captures: None, .. }] = routes.as_slice() else {
            return Err(unconvertible());
        };
        let is_fixed =
            table.get("rewrite.regex") == Some(&"^.*$".into()) && table.get("rewrite.query.add").is_none();
        let path = table
            .get("rewrite.replace")
            .filter(|path| is_fixed && matches!(path, Value::Text(path) if !path.contains('$')))
            .ok_or_else(unconvertible)?;
        let Some(Value::List(targets)) = pool.table.get("targets") else { return Err(unconvertible()) };
        if pool.table.get("balance").is_some() {
            self.notes.difference(auth, "`access.forward` takes only the addresses of an upstream, without its weights and its balancing method");
        }
        let addresses = targets.iter().filter_map(|target| {
            let Value::Table(target) = target else { return Some(target) };
            if target.get("backup").is_some() {
                self.notes.fails_closed(auth, "`access.forward` has no backups, so they are left out, and requests get 503 while the other servers are down. List a backup only if it may decide any request");
                return None;
            }
            target.get("address")
        });
        let mut forward = Table::new()
            .with("targets", Vec::from_iter(addresses.cloned()))
            .with("path", path.clone())
            .with("timeout", "1m");
        let copy = copied_headers(scope);
        if !copy.is_empty() {
            forward.set("copy", copy);
        }
        for (key, value) in [
            ("host", pool.table.get("upstream.host")),
            ("tls", pool.table.get("upstream.tls")),
            ("request_headers", table.get("request_headers")),
        ] {
            forward.entries.extend(value.map(|value| (key.to_owned(), value.clone())));
        }
        self.notes.difference(auth, "the service's cookies, and its whole response unless that is 2xx, go to the client. nginx passes on only the status 401 or 403. The service also gets `X-Forwarded-Method` and `-Uri`, but no `Range`");
        Ok(forward)
    }
}
