//! Opens outgoing connections by host name for the control plane, for example to fetch a JWKS. The name is resolved in
//! the same way as an upstream target's, and the first address that accepts the connection is used.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_net::happy_eyeballs::race;
use flotilla_spec::Resolve;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use super::{FamilyCache, Query, QueryKind, Resolver};
use crate::{app_group::Membership, limit::lock};

/// How long a caller waits for a lookup before it uses the previous answer (RFC 8767 §5).
const ANSWER_WAIT: Duration = Duration::from_millis(500);

/// The last answer for each host, and until when it may be used. A silent first name server delays every lookup by 5 s,
/// which is longer than most callers wait.
static LAST_ANSWERS: Mutex<BTreeMap<String, (HostAnswer, Instant)>> = Mutex::new(BTreeMap::new());

/// The addresses of a host, and what completes its next answer if that is partial.
type HostAnswer = (Vec<IpAddr>, FamilyCache);

/// Connects to a host, given as a name or an IP address. Names are resolved like those of targets, with `/etc/hosts`
/// and `/etc/resolv.conf`, and an unresponsive address family delays the other only briefly. Must be called inside a
/// tokio runtime. The caller must apply a timeout.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    connect_from(None, host, port).await
}

/// Opens a TCP connection to a host like [`connect`], but binds to the local address `source` if it is compatible with
/// the destination. The choice matters on a machine with several addresses, because the remote host may identify this
/// machine by the source address.
pub async fn connect_from(source: Option<IpAddr>, host: &str, port: u16) -> io::Result<TcpStream> {
    connect_any(source, or_last_answer(host, resolve_host(host).await)?, port).await
}

/// Opens a TCP connection to a host like [`connect`], but only to addresses in the networks that the app may reach,
/// which are configured per group of apps.
pub(crate) async fn connect_within(membership: &Membership, host: &str, port: u16) -> io::Result<TcpStream> {
    connect_allowed(host, port, |ip| membership.may_connect_to(ip)).await
}

pub async fn connect_allowed(
    host: &str,
    port: u16,
    allows: impl Fn(IpAddr) -> bool,
) -> io::Result<TcpStream> {
    let (allowed, denied): (Vec<_>, Vec<_>) =
        or_last_answer(host, resolve_host(host).await)?.into_iter().partition(|ip| allows(*ip));
    if let ([], [ip, ..]) = (&allowed[..], &denied[..]) {
        let message = format!("{ip} is outside the target networks that are granted to the app");
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    connect_any(None, allowed, port).await
}

async fn connect_any(source: Option<IpAddr>, addresses: Vec<IpAddr>, port: u16) -> io::Result<TcpStream> {
    race(source, interleave_families(addresses).into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
        .await
}

/// Returns the addresses of a host, given as a name or an IP address, as [`connect`] resolves it. The caller must apply
/// a timeout. The error is [`io::ErrorKind::NotFound`] if DNS says that the name has no addresses.
pub async fn resolve_host(host: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![ip]);
    }
    with_last_answer(host, look_up(host.to_owned(), Resolver::system)).await
}

fn last_answer(host: &str) -> Option<HostAnswer> {
    Some(lock(&LAST_ANSWERS).get(host).filter(|(_, until)| Instant::now() < *until)?.0.clone())
}

fn or_last_answer(host: &str, result: io::Result<Vec<IpAddr>>) -> io::Result<Vec<IpAddr>> {
    result.or_else(|error| Ok(last_answer(host).ok_or(error)?.0))
}

async fn with_last_answer(
    host: &str,
    lookup: impl Future<Output = io::Result<HostAnswer>> + Send + 'static,
) -> io::Result<Vec<IpAddr>> {
    let name = host.to_owned();
    #[expect(
        clippy::disallowed_methods,
        reason = "the lookup has a timeout, and must outlive an impatient caller"
    )]
    let mut task = tokio::spawn(async move {
        let result = lookup.await;
        let (mut all, now) = (lock(&LAST_ANSWERS), Instant::now());
        let is_absent = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        all.retain(|other, (_, until)| now < *until && !(is_absent && *other == name));
        let answer = result?;
        all.insert(name, (answer.clone(), now + Resolve::default().stale));
        io::Result::Ok(answer.0)
    });
    loop {
        if let Ok(result) = timeout(ANSWER_WAIT, &mut task).await {
            return result?;
        }
        if let Some((addresses, _)) = last_answer(host) {
            return Ok(addresses);
        }
    }
}

async fn look_up(
    host: String,
    resolver: impl FnOnce() -> Arc<Resolver> + Send + 'static,
) -> io::Result<HostAnswer> {
    // This reads files, and the caller may be a worker.
    let resolver = tokio::task::spawn_blocking(resolver).await?;
    let query = Query::new(&host, QueryKind::Host, &Resolve::default());
    let config = resolver.shared.system.borrow().clone();
    let (_, mut cache) = last_answer(&host).unwrap_or_default();
    let answer = resolver.shared.look_up(&config, &query, &mut cache).await.map_err(|error| {
        let kind = if error.is_answer() { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
        io::Error::new(kind, format!("{host}: {error}"))
    })?;
    Ok((answer.addresses.iter().map(|resolved| resolved.ip).collect(), cache))
}

/// Interleaves the addresses of the two families, starting with IPv6 (RFC 8305 §4).
fn interleave_families(addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    let of_family = |is_v6: bool| addresses.iter().copied().filter(move |ip| ip.is_ipv6() == is_v6);
    let mut interleaved: Vec<(usize, bool, IpAddr)> = Vec::with_capacity(addresses.len());
    for is_v4 in [false, true] {
        interleaved.extend(of_family(!is_v4).enumerate().map(|(position, ip)| (position, is_v4, ip)));
    }
    interleaved.sort_by_key(|(position, is_v4, _)| (*position, *is_v4));
    interleaved.into_iter().map(|(_, _, ip)| ip).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use tokio::{net::TcpListener, time::sleep};

    use super::*;

    #[test]
    fn address_families_are_interleaved() {
        let ips = |text: &str| -> Vec<IpAddr> { text.split(' ').map(|ip| ip.parse().unwrap()).collect() };
        assert_eq!(
            interleave_families(ips("1.1.1.1 2.2.2.2 3.3.3.3 ::1 ::2")),
            ips("::1 1.1.1.1 ::2 2.2.2.2 3.3.3.3")
        );
        assert!(interleave_families(Vec::new()).is_empty());
    }

    #[tokio::test]
    async fn connect_accepts_a_host_name_or_an_ip_address() {
        for (host, ip) in [
            ("localhost", IpAddr::from(Ipv4Addr::LOCALHOST)),
            ("127.0.0.1", Ipv4Addr::LOCALHOST.into()),
            ("::1", Ipv6Addr::LOCALHOST.into()),
        ] {
            let listener = TcpListener::bind((ip, 0)).await.unwrap();
            let port = listener.local_addr().unwrap().port();
            assert_eq!(connect(host, port).await.unwrap().peer_addr().unwrap().ip(), ip, "{host}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_that_outlasts_its_caller_serves_the_next_one() {
        let resolve = async |seconds, last: u8| {
            let lookup = async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok((vec![IpAddr::from([10, 0, 0, last])], FamilyCache::default()))
            };
            let result = timeout(Duration::from_secs(3), with_last_answer("slow.test", lookup)).await;
            result.map(|found| found.unwrap()[0].to_string()).unwrap_or_default()
        };
        assert_eq!(
            [resolve(5, 1).await, resolve(5, 1).await, resolve(0, 2).await],
            ["", "10.0.0.1", "10.0.0.2"]
        );
    }

    #[tokio::test]
    async fn a_family_whose_query_fails_keeps_its_addresses() {
        let server = super::super::tests::NameServer::start().await;
        let (name, address) = ("partial.test", server.address);
        let lookup = || look_up(name.to_owned(), move || Resolver::with_server(address));
        server.set(name, "10.0.0.1 fd00::1");
        let complete = with_last_answer(name, lookup()).await.unwrap();
        server.set_failing_v6(name, "10.0.0.1");
        assert_eq!(lookup().await.unwrap().0, complete);
    }

    #[tokio::test]
    async fn the_last_answer_outlasts_a_failure_of_dns_but_not_its_name() {
        for (result, is_usable) in
            [(Ok(()), true), (Err(io::ErrorKind::Other), true), (Err(io::ErrorKind::NotFound), false)]
        {
            let lookup = std::future::ready(result.map(|()| HostAnswer::default()).map_err(io::Error::from));
            let found = or_last_answer("failing.test", with_last_answer("failing.test", lookup).await);
            assert_eq!(found.is_ok(), is_usable, "{result:?}");
        }
    }
}
