//! Performs one host name lookup: first in the hosts file, then at the DNS servers, for each candidate name from the
//! DNS search list.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use flotilla_net::dns::{
    client::{self, LookupError, Records},
    resolv_conf::SystemConfig,
};
use flotilla_spec::Family;
use futures_util::future::join_all;
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use super::{Query, QueryKind, ResolvedAddress, SrvData};
use crate::upstream::{life_cycle::ABSENT_HOLD, scale_to};

/// Maximum number of hosts that are used from one SRV answer.
const SRV_HOSTS_MAX: usize = 1_000;
/// How much longer than its SRV record a host with cached addresses may take to resolve, while it delays other hosts.
const SRV_HOST_WAIT: Duration = Duration::from_millis(1_500);
/// The TTL given to addresses from `/etc/hosts`, in seconds. It is effectively infinite, because they stay valid until
/// the file changes.
const HOSTS_FILE_TTL: u32 = u32::MAX;

/// A successful DNS answer, which has at least one address.
#[derive(Debug)]
pub(super) struct DnsAnswer {
    pub(super) addresses: Vec<ResolvedAddress>,
    pub(super) ttl: Duration,
    /// Whether one of the queries for it has failed.
    pub(super) is_partial: bool,
    /// Why a host of an SRV record has failed to resolve.
    pub(super) problem: Option<String>,
}

/// A cache of the last DNS answer for each host name and address family (A or AAAA), with the time until which it
/// may be used.
#[derive(Clone, Debug, Default)]
pub(super) struct FamilyCache {
    answers: HashMap<(String, RecordType), (Vec<IpAddr>, Instant)>,
    /// The name from the search list that resolved last.
    pub(super) candidate: Option<String>,
}

/// The result of the DNS address lookup (A and AAAA) for one host name.
struct HostAnswer {
    addresses: Vec<IpAddr>,
    ttl: u32,
    missing: Vec<RecordType>,
}

impl FamilyCache {
    fn contains(&self, name: &str) -> bool {
        [RecordType::A, RecordType::AAAA]
            .into_iter()
            .any(|kind| self.answers.contains_key(&(name.to_owned(), kind)))
    }

    fn record_absent(&mut self, name: &str) {
        for kind in [RecordType::A, RecordType::AAAA] {
            if let Some((_, until)) = self.answers.get_mut(&(name.to_owned(), kind)) {
                *until = (Instant::now() + ABSENT_HOLD).min(*until);
            }
        }
    }

    /// Returns the addresses of a DNS answer, and caches them. Those of a query that failed come from the cache, for
    /// the duration `stale` after they would have been refreshed.
    fn complete(&mut self, name: &str, host: &HostAnswer, query: &Query) -> Vec<ResolvedAddress> {
        let now = Instant::now();
        let mut all: Vec<ResolvedAddress> = host.addresses.iter().copied().map(Into::into).collect();
        for kind in [RecordType::A, RecordType::AAAA] {
            let key = (name.to_owned(), kind);
            if host.missing.contains(&kind) {
                let cached = self.answers.get(&key).filter(|(_, until)| now < *until);
                let cached = cached.into_iter().flat_map(|(addresses, _)| addresses);
                all.extend(cached.map(|&ip| ResolvedAddress { is_stale: true, ..ip.into() }));
            } else {
                let of_kind = |ip: &&IpAddr| ip.is_ipv6() == (kind == RecordType::AAAA);
                let addresses = host.addresses.iter().filter(of_kind).copied().collect();
                let ttl = Duration::from_secs(host.ttl.into()).min(query.max_ttl).max(query.min_ttl);
                self.answers.insert(key, (addresses, now + ttl + query.stale));
            }
        }
        self.answers.retain(|_, (_, until)| now < *until);
        all
    }
}

/// Returns the DNS servers in the order in which to query them.
fn server_order(system: &SystemConfig) -> Vec<SocketAddr> {
    let mut order = system.servers.addresses.clone();
    if system.servers.rotate {
        let offset = scale_to(RandomState::new().hash_one(()), order.len());
        order.rotate_left(offset);
    }
    order
}

pub(super) async fn look_up(
    system: &SystemConfig,
    sockets: &Semaphore,
    query: &Query,
    family_cache: &mut FamilyCache,
) -> Result<DnsAnswer, LookupError> {
    let Query { host: name, kind, family, .. } = query;
    match kind {
        QueryKind::Host => {
            let host = look_up_host(system, sockets, name, *family, &mut family_cache.candidate).await?;
            Ok(DnsAnswer {
                addresses: family_cache.complete(name, &host, query),
                ttl: Duration::from_secs(host.ttl.into()),
                is_partial: !host.missing.is_empty(),
                problem: None,
            })
        }
        QueryKind::Srv => look_up_srv(system, sockets, query, family_cache).await,
        QueryKind::Source => Err(LookupError::Failed("not a DNS name".to_owned())),
    }
}

/// Resolves the SRV records of a service and then each of their target hosts. The answer has the lowest TTL of all
/// these records. A host that cannot be resolved keeps its last addresses, and does not affect the others.
async fn look_up_srv(
    system: &SystemConfig,
    sockets: &Semaphore,
    query: &Query,
    family_cache: &mut FamilyCache,
) -> Result<DnsAnswer, LookupError> {
    let started = Instant::now();
    let Records { all, mut ttl, .. } =
        search(system, sockets, &query.host, &[RecordType::SRV], &mut family_cache.candidate).await?;
    let mut hosts: Vec<(SrvData, String)> = Vec::new();
    for record in all {
        let RData::SRV(srv) = record else { continue };
        // A target of `.` means that the service is decidedly not available (RFC 2782).
        if !srv.target.is_root() && hosts.len() < SRV_HOSTS_MAX {
            let service = SrvData { priority: srv.priority, weight: srv.weight, port: srv.port };
            hosts.push((service, srv.target.to_ascii()));
        }
    }
    // DNS servers rotate their answers, so sort the records into a stable order.
    hosts.sort();
    let wait = started.elapsed() + SRV_HOST_WAIT;
    let lookups = hosts.iter().map(|(_, name)| {
        let limit = if hosts.len() > 1 && family_cache.contains(name) { wait } else { Duration::MAX };
        async move {
            let answer = timeout(limit, look_up_host(system, sockets, name, query.family, &mut None)).await;
            answer.unwrap_or_else(|_| Err(LookupError::NoResponse("no response".to_owned())))
        }
    });
    let answers = join_all(lookups).await;
    let (mut addresses, mut failure, mut problem, mut is_partial) = (Vec::new(), None, None, false);
    for (((service, name), answer), number) in hosts.iter().zip(answers).zip(0..) {
        let failed =
            HostAnswer { addresses: Vec::new(), ttl, missing: vec![RecordType::A, RecordType::AAAA] };
        let host = answer.as_ref().unwrap_or(&failed);
        if answer.as_ref().is_err_and(LookupError::is_answer) {
            family_cache.record_absent(name);
        }
        let found = family_cache.complete(name, host, query);
        ttl = ttl.min(host.ttl);
        match &answer {
            Ok(host) => is_partial |= !host.missing.is_empty(),
            Err(error) => {
                let reason = format!("{name}: {error}");
                // A record whose host does not exist is the zone's own business.
                if !found.is_empty() || !error.is_answer() {
                    (problem, is_partial) = (Some(reason.clone()), true);
                }
                failure = failure.max(Some(match error {
                    LookupError::NoResponse(_) => LookupError::NoResponse(reason),
                    LookupError::Failed(_) => LookupError::Failed(reason),
                    LookupError::NxDomain | LookupError::NoRecords | LookupError::NoHosts(_) => {
                        LookupError::NoHosts(reason)
                    }
                }));
            }
        }
        addresses.extend(found.into_iter().map(|one| ResolvedAddress {
            host: number,
            service: Some(*service),
            ..one
        }));
    }
    if addresses.iter().all(|address| address.is_stale) {
        return Err(
            failure.unwrap_or_else(|| LookupError::NoHosts("the service has no SRV targets".to_owned()))
        );
    }
    Ok(DnsAnswer { addresses, ttl: Duration::from_secs(ttl.into()), is_partial, problem })
}

async fn look_up_host(
    system: &SystemConfig,
    sockets: &Semaphore,
    name: &str,
    family: Family,
    resolved: &mut Option<String>,
) -> Result<HostAnswer, LookupError> {
    let static_answer = |addresses| Ok(HostAnswer { addresses, ttl: HOSTS_FILE_TTL, missing: Vec::new() });
    let listed = system.hosts.find(name, family);
    if !listed.is_empty() {
        return static_answer(listed);
    }
    if is_localhost(name) {
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let of_family = |ip: &IpAddr| family == Family::Any || ip.is_ipv6() == (family == Family::V6);
        return static_answer(loopback.into_iter().filter(of_family).collect());
    }
    let record_types: &[RecordType] = match family {
        Family::V4 => &[RecordType::A],
        Family::V6 => &[RecordType::AAAA],
        Family::Any if system.servers.no_aaaa => &[RecordType::A],
        Family::Any => &[RecordType::A, RecordType::AAAA],
    };
    let Records { all, ttl, missing } = search(system, sockets, name, record_types, resolved).await?;
    Ok(HostAnswer { addresses: all.iter().filter_map(RData::ip_addr).collect(), ttl, missing })
}

/// Whether the name is `localhost` or a subdomain of it, which always resolves to loopback (RFC 6761 §6.3).
fn is_localhost(name: &str) -> bool {
    let last = name.trim_end_matches('.').rsplit('.').next();
    last.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
}

/// Looks up each candidate name from the DNS search list until one resolves. A failed candidate does not stop the
/// search, unless no server responds at all, or it is the one that `resolved` last: the next may be another service.
pub(super) async fn search(
    system: &SystemConfig,
    sockets: &Semaphore,
    name: &str,
    record_types: &[RecordType],
    resolved: &mut Option<String>,
) -> Result<Records, LookupError> {
    let mut order = server_order(system);
    let mut failure = LookupError::NxDomain;
    // If the name that resolved last is gone, the failure of another candidate must not keep its addresses in use.
    let mut gone = None;
    for candidate in system.servers.candidates(name) {
        let found = match candidate.parse::<Name>() {
            Ok(mut name) => {
                name.set_fqdn(true);
                client::query_servers(&system.servers, sockets, &mut order, &name, record_types).await
            }
            Err(error) => Err(LookupError::Failed(format!("invalid DNS name `{candidate}`: {error}"))),
        };
        match found {
            Ok(records) => {
                *resolved = Some(candidate);
                return Ok(records);
            }
            Err(error) if resolved.as_ref() == Some(&candidate) => match error.is_answer() {
                true => gone = Some(error),
                false => return Err(error),
            },
            Err(no_response @ LookupError::NoResponse(_)) => return Err(gone.unwrap_or(no_response)),
            Err(reason) => failure = failure.max(reason),
        }
    }
    Err(gone.unwrap_or(failure))
}

#[cfg(test)]
mod tests;
