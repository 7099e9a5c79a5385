//! Determines the hosts for which apps request certificates from the cluster, and the names under which the cluster
//! stores those certificates. A team's certificate grants refer to these hosts and names. Performs no I/O.

use flotilla_proxy::certificate::{select::Kind, store::Store};
use flotilla_raft_store::{Fleet, Grant, GrantKind, Object, Origin, Teams};
use flotilla_spec::{AppName, AppSpec, Listen, UpstreamTls};

/// Certificates are stored under their host name. This suffix is appended to the name of a certificate from the
/// internal CA if an ACME or imported certificate already has that name. Names of imported certificates must not use
/// the suffix.
pub const INTERNAL_SUFFIX: &str = "~internal";

/// Likewise for a certificate from ACME, if an import that is still in use has the name of its host.
pub const ACME_SUFFIX: &str = "~acme";

/// Returns the host name that a certificate is for, given the name under which the cluster stores it.
pub fn host_of_name(name: &str) -> &str {
    name.strip_suffix(INTERNAL_SUFFIX).or(name.strip_suffix(ACME_SUFFIX)).unwrap_or(name)
}

/// Returns the issuer of a listener's certificates, or `None` if the cluster does not issue them.
pub fn origin_of(listen: &Listen) -> Option<Origin> {
    let tls = listen.tls.as_ref()?;
    match (tls.acme, tls.internal) {
        (true, _) => Some(Origin::Ordered),
        (false, true) => Some(Origin::Internal),
        (false, false) => None,
    }
}

/// See [`Listen::certificate_hosts`].
pub fn hosts_of(listen: &Listen) -> impl Iterator<Item = String> {
    listen.certificate_hosts()
}

/// Whether a team other than `team` owns the certificate `name`, and so can replace it, and `team` has no grant for it.
pub fn is_foreign(teams: &Teams, team: Option<&str>, name: &str) -> bool {
    let grant = || Grant::Named(GrantKind::Certificate, name.to_owned());
    teams.team_of(&Object::Certificate(name.to_owned())).is_some_and(|owner| Some(owner) != team)
        && !team.and_then(|team| teams.get(team)).is_some_and(|team| team.grants.contains(&grant()))
}

/// Makes the selection in `store` follow [`is_foreign`].
pub fn set_owners(store: &Store, teams: Teams) {
    store.set_foreign(move |app, name| {
        !teams.is_empty()
            && AppName::parse(app).is_ok_and(|app| is_foreign(&teams, teams.team_of_app(&app), name))
    });
}

/// Returns the name that identifies an app in the client certificate that it presents to its upstream targets.
pub fn client_identity(app: &AppName) -> String {
    app.client_identity()
}

/// Returns the groups of host names for which the cluster obtains an app's certificates. Each listener that uses such
/// certificates has one group. Another group is for the client certificate that the app presents to its upstream
/// targets and auth services, if it uses one from the internal CA.
pub fn host_groups(spec: &AppSpec) -> impl Iterator<Item = (Vec<String>, Origin)> + '_ {
    let listeners = spec
        .listen
        .iter()
        .filter_map(|listen| origin_of(listen).map(|origin| (hosts_of(listen).collect(), origin)));
    let services = spec.access_tables().flat_map(|(_, access)| {
        let forward = access.forward.iter().map(|service| &service.tls);
        forward.chain(access.ext_authz.iter().map(|service| &service.tls))
    });
    let has_identity = targets_need_identity(spec) || services.flatten().any(presents_identity);
    listeners.chain(has_identity.then(|| (vec![client_identity(&spec.name)], Origin::Internal)))
}

pub fn targets_need_identity(spec: &AppSpec) -> bool {
    spec.pools()
        .any(|pool| pool.upstream.tls.iter().chain(pool.check.tls.resolve(None)).any(presents_identity))
}

fn presents_identity(tls: &UpstreamTls) -> bool {
    tls.enabled && tls.internal
}

pub fn required_hosts(spec: &AppSpec) -> impl Iterator<Item = (String, Origin)> + '_ {
    host_groups(spec).flat_map(|(hosts, origin)| hosts.into_iter().map(move |host| (host, origin)))
}

/// Returns the names of the secrets that `[acme]` uses.
pub fn acme_secrets(fleet: &Fleet) -> impl Iterator<Item = &str> {
    let files = fleet.issuer.iter().map(|issuer| &issuer.settings).flat_map(|first| {
        let fallback = first.fallback.iter().map(|it| (&it.external_account, &it.ca));
        let all = fallback.chain([(&first.external_account, &first.ca)]);
        all.flat_map(|(account, ca)| account.iter().map(|account| &account.key).chain([ca]))
    });
    files.filter_map(|name| name.strip_prefix(super::PREFIX))
}

pub fn kind_of(origin: Origin) -> Kind {
    match origin {
        Origin::Imported => Kind::Imported,
        Origin::Ordered => Kind::Acme,
        Origin::Internal => Kind::Internal,
    }
}

/// Returns the apps that need the cluster to issue the certificate with this name, because it is for one of their
/// hosts.
pub(crate) fn requested_by<'a>(fleet: &'a Fleet, name: &'a str) -> impl Iterator<Item = &'a AppName> {
    let specs = fleet.apps.values().filter(|app| !app.deleted).flat_map(|app| fleet.specs_in_use(app));
    specs
        .filter(|spec| required_hosts(spec).any(|(host, _)| host == host_of_name(name)))
        .map(|spec| &spec.name)
}
