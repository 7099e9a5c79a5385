//! The certificates that all nodes serve: importing, ordering and signing them, and reporting what they are used for.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

use std::{collections::BTreeSet, net::Ipv6Addr, sync::Arc, time::Duration};

use flotilla_api::v1;
use flotilla_node_core::{
    error::status,
    host::clock,
    security::{self, Credentials, teams::Visibility},
};
use flotilla_proxy::certificate::{self, select::Kind, store::Entry};
use flotilla_raft_store::{
    Certificate, CertificateChange, Change, Fleet, Object, OrderChange, Origin, Timestamp,
};
use flotilla_spec::{Acme, AppName, AppSpec};
use tonic::{Code, Status};

mod acme;
mod budget;
pub mod challenge;
mod desired;
pub mod domains;
mod expiry;
mod handshake;
mod import;
mod internal;
mod manager;
mod migration;
mod plan;
mod usage;

pub use desired::{blocking_host, first_missing, last_progress_at, missing_reason};
pub use expiry::{Expiry, expiry};
pub use import::check_replacement;
pub use manager::run;
use usage::Catalog;

/// Maximum number of hosts listed in a warning about missing certificates.
const HOSTS_LISTED_MAX: usize = 5;
/// Maximum size of an imported certificate chain or private key, in bytes. A typical chain with its key is a few KiB.
const PEM_BYTES_MAX: usize = 256 << 10;
/// Maximum length of a certificate name, in bytes. The certificate's file name consists of this name, one more
/// character and an extension, and must fit the file system limit of 255 bytes.
const NAME_BYTES_MAX: usize = 250;

/// A callback that returns whether the named external load balancer is observed to route traffic to an app on a port.
pub type RoutesTo = Arc<dyn Fn(&str, &AppName, u16) -> bool + Send + Sync>;

/// A validated certificate import, ready to be proposed to Raft.
pub struct Import {
    pub name: String,
    /// `None` if the fleet has this certificate already.
    pub change: Option<Change>,
    pub warnings: Vec<String>,
}

/// An ACME order that has failed and is being retried.
pub struct FailingOrder<'a> {
    pub host: &'a str,
    pub problem: &'a str,
    pub is_renewal: bool,
}

fn timestamp(seconds: i64) -> Timestamp {
    Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

fn later(time: Timestamp, duration: Duration) -> Timestamp {
    Timestamp(time.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
}

/// Validates a request to import a TLS certificate, and builds the Raft command that stores the certificate.
///
/// `authorize` is called with the certificate's name and hosts. It runs before any check whose error message could
/// reveal other apps to an unauthorized caller.
pub fn import<T>(
    credentials: &Credentials,
    fleet: &Fleet,
    request: v1::ImportCertificateRequest,
    authorize: impl FnOnce(&str, &[String]) -> Result<T, Status>,
) -> Result<(Import, T), Status> {
    let v1::ImportCertificateRequest { name, chain, key, .. } = request;
    let (owner, name) = security::teams::split_owner(&name);
    let name = canonical_name(name);
    check_name(&name)?;
    if chain.len().max(key.len()) > PEM_BYTES_MAX {
        return Err(invalid_argument(&format!(
            "the certificate chain or key is larger than {PEM_BYTES_MAX} bytes"
        )));
    }
    let key = if key.is_empty() { chain.clone() } else { key };
    let checked = certificate::check(chain, key).map_err(|reason| invalid_argument(&reason))?;
    security::check_certificate(&checked.chain, checked.key.as_bytes())
        .map_err(|reason| invalid_argument(&reason))?;
    let entry = Entry::new(&name, Kind::Imported, &checked.chain, &[]);
    let entry = entry.ok_or_else(|| invalid_argument("failed to parse the certificate"))?;
    let authorized =
        authorize(&owner.map_or_else(|| name.clone(), |team| format!("{team}/{name}")), &entry.facts.hosts)?;
    let mut warnings =
        import::check(fleet, entry, clock::unix_seconds()).map_err(|reason| invalid_argument(&reason))?;
    let team = fleet.teams.team_of(&Object::Certificate(name.clone())).filter(|_| owner.is_none());
    warnings.extend(
        team.map(|team| format!("certificate {name} belongs to team {team}, whose members can replace it")),
    );
    let stored = fleet.certificates.get(&name);
    let has_issuer = |chain: &str| chain.matches("BEGIN CERTIFICATE").count() > 1;
    if stored.is_some_and(|stored| has_issuer(&stored.chain)) && !has_issuer(&checked.chain) {
        warnings.push(
            "unlike the previous one, it has no intermediate certificate: is it the full chain?".to_owned(),
        );
    }
    if stored.is_some_and(|stored| stored.origin == Origin::Imported && stored.chain == checked.chain) {
        return Ok((Import { name, change: None, warnings }, authorized));
    }
    let key = credentials.seal(fleet, checked.key.as_bytes(), "certificates")?;
    let certificate = Certificate {
        chain: checked.chain,
        key,
        origin: Origin::Imported,
        directory: None,
        since: Timestamp::default(),
    };
    let change = Some(Change::Certificate(CertificateChange::put(name.clone(), certificate)));
    Ok((Import { name, change, warnings }, authorized))
}

/// Returns the name under which a certificate is stored. IPv6 addresses are canonicalized and lose their brackets;
/// other names are unchanged.
fn canonical_name(name: &str) -> String {
    let bare = name.strip_circumfix('[', ']').unwrap_or(name);
    bare.parse::<Ipv6Addr>().map_or_else(|_| name.to_owned(), |address| address.to_canonical().to_string())
}

fn check_name(name: &str) -> Result<(), Status> {
    if name.parse::<Ipv6Addr>().is_ok() {
        return Ok(());
    }
    let host = name.strip_prefix("*.").unwrap_or(name);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if host.is_empty()
        || name.len() > NAME_BYTES_MAX
        || host.starts_with('.')
        || !host.bytes().all(is_allowed)
    {
        return Err(invalid_argument(
            "invalid certificate name: use letters, digits, `-`, `_` and `.` (no leading `.`) with an optional `*.` \
             prefix, or an IPv6 address",
        ));
    }
    Ok(())
}

/// Builds the cluster state change that removes a TLS certificate. Fails if an app uses the certificate, unless `force`
/// is set.
pub fn remove(fleet: &Fleet, name: &str, force: bool) -> Result<Change, Status> {
    let name = &canonical_name(name);
    fleet.certificates.get(name).ok_or_else(|| not_found(name))?;
    let catalog = Catalog::new(fleet, clock::unix_seconds());
    let apps: Vec<&str> =
        catalog.apps_by_certificate(&catalog.hosts()).remove(name).into_iter().flatten().collect();
    if !apps.is_empty() && !force {
        return Err(status(
            Code::FailedPrecondition,
            &format!("certificate {name} is used by {}", apps.join(", ")),
            "E0613",
            "import a replacement under the same name, or have an operator of the fleet remove it with --force",
        ));
    }
    Ok(Change::Certificate(CertificateChange::Remove { name: name.to_owned() }))
}

/// Returns the root certificate of the cluster's internal CA, as PEM.
pub fn root_certificate(fleet: &Fleet) -> Result<String, Status> {
    let root = fleet.root.as_ref().map(|root| root.certificate.clone());
    root.ok_or_else(|| {
        status(
            Code::NotFound,
            "the fleet has no internal CA yet",
            "E0613",
            "it is created for the first app with `tls = { internal = true }`",
        )
    })
}

/// Builds the Raft command that forces the renewal of the named certificate, even if renewal is not due.
pub fn renew(fleet: &Fleet, name: &str) -> Result<Change, Status> {
    let name = &canonical_name(name);
    let host = name.strip_suffix(flotilla_node_core::security::app_certificates::ACME_SUFFIX).unwrap_or(name);
    let is_desired = desired::for_fleet(fleet).keys().any(|(desired, _)| desired == host);
    match fleet.certificates.get(name).map(|existing| existing.origin) {
        Some(Origin::Imported) => Err(status(
            Code::FailedPrecondition,
            &format!("certificate {name} was imported, so the fleet cannot renew it"),
            "E0613",
            "import a replacement with `flotilla cert import`, or have an operator of the fleet run \
             `flotilla cert remove --force` so that the fleet orders one",
        )),
        _ if is_desired => {
            let renewal = OrderChange::Ask { host: host.to_owned() };
            Ok(Change::Certificate(CertificateChange::Order(renewal)))
        }
        Some(Origin::Ordered | Origin::Internal) | None => Err(not_found(name)),
    }
}

/// Builds the change that sets the ACME issuer. `settings` is the `[acme]` section as JSON.
pub fn set_issuer(credentials: &Credentials, fleet: &Fleet, settings: &[u8]) -> Result<Change, Status> {
    let settings: Acme =
        serde_json::from_slice(settings).map_err(|error| invalid_argument(&error.to_string()))?;
    if let Some((field, reason, _)) = settings.find_error() {
        return Err(invalid_argument(&format!("acme.{field}: {reason}")));
    }
    // Fail early if secrets cannot be sealed: the ACME account will have to be.
    credentials.seal(fleet, &[], "certificates")?;
    let is_other_ca =
        fleet.issuer.as_ref().is_some_and(|before| before.settings.directory != settings.directory);
    let change = match is_other_ca {
        true => OrderChange::SwitchIssuer { settings },
        false => OrderChange::Issuer { settings },
    };
    Ok(Change::Certificate(CertificateChange::Order(change)))
}

/// Checks that `content`, the new value of the secret `name`, is valid if the ACME settings use that secret as the CA
/// bundle or as the external account key. The error says for which of these uses the value is invalid.
pub fn check_secret(settings: &Acme, name: &str, content: &[u8]) -> Result<(), String> {
    let is_named = |file: &str| file.strip_prefix(security::PREFIX) == Some(name);
    if is_named(&settings.ca) {
        certificate::client(Some(content.to_vec()))
            .map_err(|reason| format!("as the CA bundle for the ACME server: {reason}"))?;
    }
    if settings.external_account.as_ref().is_some_and(|account| is_named(&account.key)) {
        acme::mac_key(content).ok_or("as the key of the external account: it is not base64url")?;
    }
    settings.of_fallback().map_or(Ok(()), |fallback| check_secret(&fallback, name, content))
}

/// Rejects an app that needs a certificate which the cluster cannot obtain.
pub fn check_app(credentials: &Credentials, fleet: &Fleet, spec: &AppSpec) -> Result<(), Status> {
    if first_missing(fleet, spec).is_none() {
        return Ok(());
    }
    credentials.seal(fleet, &[], "certificates")?;
    let to_order = desired::without_certificate(fleet, spec).find(|(_, origin)| *origin == Origin::Ordered);
    match (&fleet.issuer, to_order) {
        (None, Some((host, _))) => Err(status(
            Code::FailedPrecondition,
            &format!("no ACME server is configured to issue a certificate for {host}"),
            "E0613",
            "add an `[acme]` section with `terms_agreed = true` to the spec file, above the apps",
        )),
        (Some(_), _) | (None, None) => Ok(()),
    }
}

/// Returns a warning that lists the app's hosts without a certificate, or `None` if all hosts have one.
pub fn missing_certificates_warning(fleet: &Fleet, spec: &AppSpec) -> Option<String> {
    let hosts: Vec<_> = desired::without_certificate(fleet, spec).collect();
    let (first, origin) = hosts.first()?;
    let listed: Vec<&str> = hosts.iter().take(HOSTS_LISTED_MAX).map(|(host, _)| host.as_str()).collect();
    let more = if hosts.len() > HOSTS_LISTED_MAX {
        format!(" and {} more", hosts.len() - HOSTS_LISTED_MAX)
    } else {
        String::new()
    };
    Some(format!(
        "no certificate yet for {}{more}: {}",
        listed.join(", "),
        missing_reason(fleet, first, *origin)
    ))
}

pub fn failing_orders(fleet: &Fleet) -> impl Iterator<Item = FailingOrder<'_>> {
    fleet.orders.iter().filter_map(|(host, order)| {
        Some(FailingOrder {
            host,
            problem: order.problem.as_deref()?,
            is_renewal: desired::ordered_name(fleet, host).is_some(),
        })
    })
}

/// Lists the stored certificates, the pending orders, and the certificate selected for each host.
pub fn list(
    fleet: &Fleet,
    visibility: &Visibility,
    request: &v1::ListCertificatesRequest,
) -> Result<v1::ListCertificatesReply, Status> {
    let mut reply = list_all(fleet, request)?;
    visibility.filter_certificates(fleet, &mut reply);
    if !request.name.is_empty() && reply.certificates.is_empty() {
        Err(not_found(&request.name))
    } else {
        Ok(reply)
    }
}

fn list_all(
    fleet: &Fleet,
    request: &v1::ListCertificatesRequest,
) -> Result<v1::ListCertificatesReply, Status> {
    let v1::ListCertificatesRequest { name, app } = request;
    let name = &canonical_name(name);
    let catalog = Catalog::new(fleet, clock::unix_seconds());
    let hosts = catalog.hosts();
    let users = catalog.apps_by_certificate(&hosts);
    let describe = |name: &String| v1::Certificate {
        apps: users.get(name).into_iter().flatten().map(|app| (*app).to_owned()).collect(),
        ..to_pb(fleet, name, catalog.store.get(name).as_deref())
    };
    if !name.is_empty() {
        let chain = fleet.certificates.get(name).map(|existing| existing.chain.clone());
        let chain = chain
            .or_else(|| fleet.orders.contains_key(name).then(String::new))
            .ok_or_else(|| not_found(name))?;
        let certificates = vec![v1::Certificate { chain, ..describe(name) }];
        return Ok(v1::ListCertificatesReply { certificates, hosts: Vec::new() });
    }
    let names: BTreeSet<&String> = fleet.certificates.keys().chain(fleet.orders.keys()).collect();
    let hosts = catalog.served(&hosts).into_iter().filter(|host| app.is_empty() || host.app == *app);
    let certificates = names.into_iter().filter(|_| app.is_empty()).map(describe).collect();
    Ok(v1::ListCertificatesReply { certificates, hosts: hosts.collect() })
}

/// Converts a certificate to its API message. `entry` is `None` if the certificate has not been issued yet.
fn to_pb(fleet: &Fleet, name: &str, entry: Option<&Entry>) -> v1::Certificate {
    let info = entry.map(|entry| entry.facts.clone());
    let info = info.unwrap_or_else(|| certificate::CertificateInfo {
        hosts: vec![name.to_owned()],
        ..Default::default()
    });
    v1::Certificate {
        name: name.to_owned(),
        issuer: info.issuer,
        serial: info.serial,
        not_before_ms: timestamp(info.not_before).0,
        not_after_ms: timestamp(info.not_after).0,
        hosts: info.hosts,
        origin: match fleet.certificates.get(name).map(|existing| existing.origin) {
            Some(Origin::Imported) => "imported",
            Some(Origin::Internal) => "internal",
            Some(Origin::Ordered) | None => "ordered",
        }
        .to_owned(),
        apps: Vec::new(),
        chain: String::new(),
        problem: fleet.orders.get(name).and_then(|order| order.problem.clone()).unwrap_or_default(),
    }
}

fn not_found(name: &str) -> Status {
    let help = "see `flotilla cert list`; it does not include certificate files on nodes";
    status(Code::NotFound, &format!("there is no certificate {name}"), "E0613", help)
}

fn invalid_argument(reason: &str) -> Status {
    status(Code::InvalidArgument, reason, "E0613", "see `flotilla cert import --help`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_may_be_named_after_an_ipv6_address_in_any_notation() {
        for (name, stored, is_valid) in [
            ("[2001:DB8:0::1]", "2001:db8::1", true),
            ("::1", "::1", true),
            ("Shop", "Shop", true),
            ("[shop]", "[shop]", false),
            ("*.::1", "*.::1", false),
            ("shop:443", "shop:443", false),
        ] {
            assert_eq!((canonical_name(name).as_str(), check_name(stored).is_ok()), (stored, is_valid));
        }
    }
}
