//! Certificates that all nodes serve with: taking them from people, ordering them, and saying what they are used for.

use std::sync::Arc;

use flotilla_api::v1;
use flotilla_proxy::certificate::{self, Facts};
use flotilla_raft_store::{Certificate, CertificateChange, Change, Fleet, OrderChange, Origin, Timestamp};
use flotilla_spec::{Acme, AppSpec};
use tonic::{Code, Status};

use crate::{clock, server::error::status, trust};

mod authority;
pub(crate) mod challenge;
mod orders;
mod own;
mod plan;
mod pursue;
mod usage;
mod wanted;

pub(crate) use orders::run;
use usage::Usage;
pub(crate) use wanted::{identity, missing, since, why_missing};

/// A chain with its key has a few KiB.
const BYTES_MAX: usize = 256 << 10;
/// The name of its file has one letter and an ending more, and a file system takes 255 bytes.
const NAME_BYTES_MAX: usize = 250;

/// The change by which somebody's certificate comes to all nodes.
pub(crate) fn import(
    fleet: &Fleet,
    request: v1::ImportCertificateRequest,
) -> Result<(String, Change), Status> {
    let v1::ImportCertificateRequest { name, chain, key, .. } = request;
    check_name(&name)?;
    if chain.len().max(key.len()) > BYTES_MAX {
        return Err(invalid(&format!("a certificate with its chain has at most {BYTES_MAX} bytes")));
    }
    let key = if key.is_empty() { chain.clone() } else { key };
    let checked = certificate::check(chain, key).map_err(|why| invalid(&why))?;
    let now = i64::try_from(clock::now().0 / 1000).unwrap_or(i64::MAX);
    if checked.facts.not_after <= now {
        return Err(invalid("the certificate has expired, and clients would refuse it on every node"));
    }
    trust::check_certificate(&checked.chain, checked.key.as_bytes()).map_err(|why| invalid(&why))?;
    let key = trust::seal(fleet, checked.key.as_bytes(), "certificates")?;
    let certificate =
        Certificate { chain: checked.chain, key, origin: Origin::Imported, since: Timestamp::default() };
    let change = CertificateChange::Put { name: name.clone(), certificate };
    Ok((name, Change::Certificate(change)))
}

fn check_name(name: &str) -> Result<(), Status> {
    let host = name.strip_prefix("*.").unwrap_or(name);
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if host.is_empty() || name.len() > NAME_BYTES_MAX || host.starts_with('.') || !host.bytes().all(is_fit) {
        return Err(invalid(
            "the name of a certificate has letters, digits, `-`, `_` and `.`, begins with none of the last, and may have \
             `*.` in front",
        ));
    }
    Ok(())
}

/// The change that removes a certificate, unless apps use it.
pub(crate) fn remove(fleet: &Fleet, name: &str, force: bool) -> Result<Change, Status> {
    let known = fleet.certificates.get(name).ok_or_else(|| unknown(name))?;
    let apps = Usage::of(fleet).apps(name, &Facts::of(&known.chain).unwrap_or_default());
    if !apps.is_empty() && !force {
        return Err(status(
            Code::FailedPrecondition,
            &format!("certificate {name} is used by {}", apps.join(", ")),
            "E0613",
            "import another one under the same name, or remove it all the same with --force",
        ));
    }
    Ok(Change::Certificate(CertificateChange::Remove { name: name.to_owned() }))
}

/// PEM of the fleet's own authority.
pub(crate) fn root(fleet: &Fleet) -> Result<String, Status> {
    let root = fleet.root.as_ref().map(|root| root.certificate.clone());
    root.ok_or_else(|| {
        status(
            Code::NotFound,
            "the fleet has no authority of its own yet",
            "E0613",
            "the first app with `tls = { internal = true }` makes it",
        )
    })
}

/// The change that orders a new certificate in place of one that is good.
pub(crate) fn renew(fleet: &Fleet, name: &str) -> Result<Change, Status> {
    let is_wanted = wanted::of_fleet(fleet).contains_key(name);
    match fleet.certificates.get(name).map(|known| known.origin) {
        Some(Origin::Imported) => Err(status(
            Code::FailedPrecondition,
            &format!("certificate {name} was imported, so the fleet cannot renew it"),
            "E0613",
            "bring the next one with `flotilla cert import`, or remove it if the fleet is to order one",
        )),
        _ if is_wanted => {
            let ask = OrderChange::Ask { host: name.to_owned() };
            Ok(Change::Certificate(CertificateChange::Order(ask)))
        }
        Some(Origin::Ordered | Origin::Internal) | None => Err(unknown(name)),
    }
}

/// The change that names the authority. `settings`: what `[acme]` says, as JSON.
pub(crate) fn name_issuer(fleet: &Fleet, settings: &[u8]) -> Result<Change, Status> {
    let settings: Acme = serde_json::from_slice(settings).map_err(|error| invalid(&error.to_string()))?;
    if let Some((field, why, _)) = settings.mistake() {
        return Err(invalid(&format!("acme.{field}: {why}")));
    }
    // Nothing is sealed yet, but an account will be.
    trust::seal(fleet, &[], "certificates")?;
    Ok(Change::Certificate(CertificateChange::Order(OrderChange::Issuer { settings })))
}

/// Checks `content` for the secret `name`, in each role in which the ACME settings use it. The error names the role.
pub(crate) fn check_secret(settings: &Acme, name: &str, content: &[u8]) -> Result<(), String> {
    let is_named = |file: &str| file.strip_prefix(trust::PREFIX) == Some(name);
    if is_named(&settings.ca) {
        certificate::client(Some(content.to_vec()))
            .map_err(|why| format!("as the CA of the directory: {why}"))?;
    }
    if settings.external_account.as_ref().is_some_and(|account| is_named(&account.key)) {
        pursue::mac_key(content).ok_or("as the key of the external account: it is not base64url")?;
    }
    Ok(())
}

/// Refuses an app that needs a certificate which nobody can order.
pub(crate) fn check_app(fleet: &Fleet, spec: &AppSpec) -> Result<(), Status> {
    let Some((host, _)) = missing(fleet, spec) else { return Ok(()) };
    trust::seal(fleet, &[], "certificates")?;
    let is_ordered = wanted::needs(spec).any(|(_, origin)| origin == Origin::Ordered);
    match &fleet.issuer {
        None if is_ordered => Err(status(
            Code::FailedPrecondition,
            &format!("nobody has said where a certificate for {host} is to be ordered"),
            "E0613",
            "write `[acme]` with `terms_agreed = true` into the file, above the apps",
        )),
        Some(_) | None => Ok(()),
    }
}

/// What is to be told of the certificates, and of those that are on their way. `name`: of one alone, with its chain; empty:
/// of all.
pub(crate) fn list(fleet: &Fleet, name: &str) -> Result<Vec<v1::Certificate>, Status> {
    let usage = Usage::of(fleet);
    if name.is_empty() {
        let there = fleet.certificates.iter().map(|(name, known)| to_pb(fleet, name, Some(known), &usage));
        let ordered = fleet.orders.keys().filter(|host| !fleet.certificates.contains_key(*host));
        let mut all: Vec<_> = there.chain(ordered.map(|host| to_pb(fleet, host, None, &usage))).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        return Ok(all);
    }
    match fleet.certificates.get(name) {
        Some(known) => {
            let told = to_pb(fleet, name, Some(known), &usage);
            Ok(vec![v1::Certificate { chain: known.chain.clone(), ..told }])
        }
        None if fleet.orders.contains_key(name) => Ok(vec![to_pb(fleet, name, None, &usage)]),
        None => Err(unknown(name)),
    }
}

fn to_pb(
    fleet: &Fleet,
    name: &str,
    certificate: Option<&Arc<Certificate>>,
    usage: &Usage<'_>,
) -> v1::Certificate {
    let facts = certificate.and_then(|known| Facts::of(&known.chain));
    let facts = facts.unwrap_or_else(|| Facts { hosts: vec![name.to_owned()], ..Facts::default() });
    let apps = usage.apps(name, &facts);
    let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    v1::Certificate {
        name: name.to_owned(),
        issuer: facts.issuer,
        serial: facts.serial,
        not_before_ms: ms(facts.not_before),
        not_after_ms: ms(facts.not_after),
        hosts: facts.hosts,
        origin: match certificate.map(|known| known.origin) {
            Some(Origin::Imported) => "imported",
            Some(Origin::Internal) => "internal",
            Some(Origin::Ordered) | None => "ordered",
        }
        .to_owned(),
        apps,
        chain: String::new(),
        problem: fleet.orders.get(name).map(|order| order.problem.clone()).unwrap_or_default(),
    }
}

fn unknown(name: &str) -> Status {
    let help = "`flotilla cert list` shows those of the fleet; files on nodes are not among them";
    status(Code::NotFound, &format!("there is no certificate {name}"), "E0613", help)
}

fn invalid(why: &str) -> Status {
    status(Code::InvalidArgument, why, "E0613", "see `flotilla cert import --help`")
}
