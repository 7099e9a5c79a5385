//! Checks that the DNS records of a domain lead to its app, so that a customer's mistake costs no failed first
//! order, and a failed renewal has an explanation.

use std::net::IpAddr;

use flotilla_proxy::upstream::DnsProbe;
use flotilla_raft_store::{Dns, DnsMismatch, Domain, DomainChange};
use flotilla_spec::DnsTarget;
use futures_util::future::{join, join_all};

use super::{Policy, Progress, lock};

const ALIASES_MAX: usize = 4;
const ADDRESSES_LISTED_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Matches,
    /// With the records that were found.
    Differs(String),
    /// The fault may be that of our resolver.
    Unknown(String),
    /// A name in `points_to` does not resolve.
    UnresolvedTarget(String),
}

pub(super) async fn check(
    probe: &DnsProbe,
    progress: &Progress,
    host: &str,
    targets: &[DnsTarget],
) -> Finding {
    let names = Vec::from_iter(targets.iter().filter_map(|target| match target {
        DnsTarget::Name(name) => Some(name),
        DnsTarget::Network(_) => None,
    }));
    let of_name = async |name: &&String| match probe.addresses(name).await {
        Ok(addresses) if addresses.is_empty() => Err(format!("the target {name} has no address")),
        result => result.map_err(|error| format!("failed to resolve {name}: {error}")),
    };
    let (found, resolved) = join(probe.addresses(host), join_all(names.iter().map(of_name))).await;
    let answered =
        names.iter().zip(&resolved).filter_map(|(name, it)| Some(((*name).clone(), it.clone().ok()?)));
    lock(&progress.resolved).extend(answered);
    let own_fault = resolved.iter().find_map(|result| result.as_ref().err());
    let own_fault = own_fault.cloned().map(Finding::UnresolvedTarget);
    let found = match found {
        Ok(found) => found,
        Err(error) => return own_fault.unwrap_or_else(|| Finding::Unknown(format!("a DNS error: {error}"))),
    };
    let is_ours = |ip: &IpAddr| {
        resolved.iter().flatten().flatten().any(|own| own == ip)
            || targets
                .iter()
                .any(|target| matches!(target, DnsTarget::Network(network) if network.contains(ip)))
    };
    // The CA may connect to any of them. A forgotten AAAA record is the usual mistake.
    if !found.is_empty() && found.iter().all(is_ours) {
        return Finding::Matches;
    }
    // A cloud load balancer's name has other addresses for each query.
    let mut aliases: Vec<String> = Vec::new();
    while aliases.len() < ALIASES_MAX
        && let Some(alias) = probe.alias(aliases.last().map_or(host, String::as_str)).await
    {
        if names.contains(&&alias) && !found.is_empty() {
            return Finding::Matches;
        }
        aliases.push(alias);
    }
    own_fault.unwrap_or_else(|| Finding::Differs(describe(aliases.first(), &found, is_ours)))
}

fn describe(alias: Option<&String>, found: &[IpAddr], is_ours: impl Fn(&IpAddr) -> bool) -> String {
    let wrong = found.iter().filter(|ip| !is_ours(ip)).take(ADDRESSES_LISTED_MAX);
    let wrong = wrong.map(|ip| format!("{} {ip}", if ip.is_ipv4() { "A" } else { "AAAA" }));
    let records =
        Vec::from_iter(alias.map(|alias| format!("CNAME {alias}")).into_iter().chain(wrong)).join(", ");
    match records.is_empty() {
        true => "no record".to_owned(),
        false if found.iter().any(is_ours) => format!("{records} beside the right records"),
        false => records,
    }
}

impl Finding {
    /// Returns whether a certificate may be ordered, and the change if the record says something else.
    pub(super) fn apply_to(
        self,
        host: &str,
        domain: &Domain,
        policy: &Policy,
    ) -> (bool, Option<DomainChange>) {
        let before = if let Dns::Differs { found, .. } = &domain.dns { Some(found.clone()) } else { None };
        let found = match self {
            Self::Matches => None,
            // Only an answer explains a failed renewal.
            Self::Unknown(_) | Self::UnresolvedTarget(_) if policy.certificate(domain).is_some() => {
                before.clone()
            }
            Self::Differs(found) | Self::Unknown(found) => Some(DnsMismatch::Answer(found)),
            Self::UnresolvedTarget(error) => Some(DnsMismatch::UnresolvedTarget(error)),
        };
        let is_news = found != before || domain.dns == Dns::Unchecked;
        (
            found.is_none() || !policy.requires_dns(domain),
            is_news.then(|| DomainChange::Dns { host: host.to_owned(), found }),
        )
    }
}
