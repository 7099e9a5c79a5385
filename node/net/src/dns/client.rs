//! DNS client: a query is sent over UDP, retried over TCP if the response is truncated, and sent to the next server if
//! one fails, as in resolv.conf(5).
//!
//! `classify_response` and `merge_responses`, which are pure, interpret the responses. The hickory crate implements
//! the wire format. Its resolver is not used, because it finds other addresses than glibc for some names.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use hickory_proto::{
    op::{Edns, Message, Query, ResponseCode},
    rr::{Name, RData, RecordType},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    sync::Semaphore,
    time::{Instant, sleep_until},
};

use super::resolv_conf::ResolvConf;

/// How long a DNS lookup waits for its AAAA answer once the A answer has arrived. RFC 8305 §3
/// suggests 50 ms for interactive use. The limit keeps a server that never responds for one address family from
/// delaying the lookup for long. If the server was merely slow, the missing answer is obtained by a new query soon
/// afterwards.
const RESOLUTION_DELAY: Duration = Duration::from_millis(250);
/// How long to wait for the other address family after NXDOMAIN, which some servers wrongly return for one family only
/// (RFC 4074 §4.2).
const NXDOMAIN_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of CNAMEs to follow when a server returns a CNAME without the records of its target.
const CNAME_CHAIN_MAX: usize = 8;
/// EDNS UDP payload size that avoids fragmentation, in bytes (RFC 9715 §3.2).
const EDNS_PAYLOAD_BYTES: u16 = 1232;

/// The result of one query to one DNS server.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum DnsResponse {
    /// DNS records of the requested type, with the lowest TTL among them and their CNAME chain, in seconds.
    Records(Vec<RData>, u32),
    /// A CNAME whose target's records are not in the response, with its TTL in seconds.
    Cname(Name, u32),
    /// The name exists, but has no records of the requested type (NODATA).
    NoRecords,
    NxDomain,
    /// The DNS server failed or refused to resolve the name.
    Failed(String),
    /// The query to the DNS server failed with an I/O error.
    Unreachable(String),
}

/// The merged DNS answers for one name, across all queried record types.
#[derive(Clone, Debug, PartialEq)]
pub struct Records {
    pub all: Vec<RData>,
    pub ttl: u32,
    /// DNS record types whose query failed or timed out.
    pub missing: Vec<RecordType>,
}

/// The reason why a name could not be resolved. Later variants are more likely to be transient.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum LookupError {
    #[error("no such name")]
    NxDomain,
    #[error("the name has no addresses")]
    NoRecords,
    /// The service has no SRV targets, or none of them exists.
    #[error("{0}")]
    NoHosts(String),
    #[error("{0}")]
    Failed(String),
    /// No DNS server responded.
    #[error("{0}")]
    NoResponse(String),
}

impl LookupError {
    /// Whether DNS works, and says that there are no addresses.
    pub fn is_answer(&self) -> bool {
        match self {
            Self::NxDomain | Self::NoRecords | Self::NoHosts(_) => true,
            Self::Failed(_) | Self::NoResponse(_) => false,
        }
    }
}

/// Queries the DNS servers listed in `order` until one gives a definitive answer. An unresponsive server is moved to
/// the end of the list, so that a lookup across several search domains waits for it only once.
pub async fn query_servers(
    servers: &ResolvConf,
    sockets: &Semaphore,
    order: &mut Vec<SocketAddr>,
    name: &Name,
    record_types: &[RecordType],
) -> Result<Records, LookupError> {
    let mut server_error = None;
    let mut no_response = LookupError::NoResponse("no DNS server".to_owned());
    let mut round = order.clone();
    for _ in 0..servers.attempts {
        for server in std::mem::take(&mut round) {
            let with_server = |reason: String| format!("DNS server {}: {reason}", server.ip());
            match merge_responses(
                record_types.len(),
                query_server(servers, sockets, server, name, record_types).await,
            ) {
                // Do not retry this server: it would return the same error.
                Err(LookupError::Failed(reason)) => {
                    server_error = Some(LookupError::Failed(with_server(reason)))
                }
                Err(LookupError::NoResponse(reason)) => {
                    no_response = LookupError::NoResponse(with_server(reason));
                    round.push(server);
                    order.retain(|other| *other != server);
                    order.push(server);
                }
                result @ (Ok(_)
                | Err(LookupError::NxDomain | LookupError::NoRecords | LookupError::NoHosts(_))) => {
                    return result;
                }
            }
        }
    }
    Err(server_error.unwrap_or(no_response))
}

/// Queries one DNS server for all requested record types concurrently, each from its own source port. Returns the
/// responses that arrive in time.
async fn query_server(
    servers: &ResolvConf,
    sockets: &Semaphore,
    server: SocketAddr,
    name: &Name,
    record_types: &[RecordType],
) -> Vec<(RecordType, Option<DnsResponse>)> {
    let needed = u32::try_from(record_types.len()).unwrap_or(u32::MAX);
    let _permit = sockets.acquire_many(needed).await.expect("the semaphore is never closed");
    let mut responses: Vec<(RecordType, Option<DnsResponse>)> =
        record_types.iter().map(|record_type| (*record_type, None)).collect();
    let send_query =
        async |at: usize| (at, query_following_cnames(servers, server, name.clone(), record_types[at]).await);
    let mut pending: FuturesUnordered<_> = (0..record_types.len()).map(send_query).collect();
    let mut until = Instant::now() + servers.timeout;
    loop {
        // Both arms are cancel-safe: a set that keeps its pending futures, and a timer.
        let response = tokio::select! {
            response = pending.next() => response,
            () = sleep_until(until) => None,
        };
        let Some((at, response)) = response else { return responses };
        let grace = match response {
            // Servers that ignore a query ignore AAAA (RFC 4074 §4.1), so a late A answer is awaited.
            DnsResponse::Records(..) if record_types[at] == RecordType::A => RESOLUTION_DELAY,
            DnsResponse::NxDomain => NXDOMAIN_DELAY,
            DnsResponse::Records(..)
            | DnsResponse::Cname(..)
            | DnsResponse::NoRecords
            | DnsResponse::Failed(_)
            | DnsResponse::Unreachable(_) => servers.timeout,
        };
        until = until.min(Instant::now() + grace);
        responses[at].1 = Some(response);
    }
}

/// Merges one DNS server's responses for all queried record types. Succeeds if any response has records, even if the
/// queries for other types failed. IPv4 and IPv6 addresses are therefore never combined from different servers, whose
/// data may disagree.
fn merge_responses(
    query_count: usize,
    responses: Vec<(RecordType, Option<DnsResponse>)>,
) -> Result<Records, LookupError> {
    let (mut all, mut ttl, mut missing) = (Vec::new(), u32::MAX, Vec::new());
    let (mut is_nxdomain, mut empty_count, mut failure, mut no_response) =
        (false, 0, None, "no response".to_owned());
    for (record_type, response) in responses {
        match response {
            Some(DnsResponse::Records(records, records_ttl)) => {
                all.extend(records);
                ttl = ttl.min(records_ttl);
            }
            Some(DnsResponse::NoRecords | DnsResponse::Cname(..)) => empty_count += 1,
            Some(DnsResponse::NxDomain) => is_nxdomain = true,
            Some(DnsResponse::Failed(reason)) => {
                missing.push(record_type);
                failure = Some(reason);
            }
            Some(DnsResponse::Unreachable(reason)) => {
                missing.push(record_type);
                no_response = reason;
            }
            None => missing.push(record_type),
        }
    }
    match failure {
        _ if !all.is_empty() => Ok(Records { all, ttl, missing }),
        _ if is_nxdomain => Err(LookupError::NxDomain),
        _ if empty_count == query_count => Err(LookupError::NoRecords),
        Some(reason) => Err(LookupError::Failed(reason)),
        None => Err(LookupError::NoResponse(no_response)),
    }
}

/// Sends one DNS query, and follows CNAMEs whose target records the server omits.
async fn query_following_cnames(
    servers: &ResolvConf,
    server: SocketAddr,
    mut name: Name,
    record_type: RecordType,
) -> DnsResponse {
    let mut min_ttl = u32::MAX;
    for _ in 0..CNAME_CHAIN_MAX {
        let response = match exchange(servers, server, &name, record_type).await {
            Ok(message) => classify_response(&message, record_type),
            Err(error) => DnsResponse::Unreachable(error.to_string()),
        };
        match response {
            DnsResponse::Cname(canonical_name, ttl) => (name, min_ttl) = (canonical_name, min_ttl.min(ttl)),
            DnsResponse::Records(records, ttl) => return DnsResponse::Records(records, min_ttl.min(ttl)),
            DnsResponse::NoRecords
            | DnsResponse::NxDomain
            | DnsResponse::Failed(_)
            | DnsResponse::Unreachable(_) => return response,
        }
    }
    DnsResponse::Failed("CNAME chain is too long".to_owned())
}

/// Classifies a DNS response and extracts the records of the requested type.
fn classify_response(message: &Message, record_type: RecordType) -> DnsResponse {
    match message.response_code {
        ResponseCode::NoError => {}
        ResponseCode::NXDomain => return DnsResponse::NxDomain,
        code => return DnsResponse::Failed(format!("error response: {code}")),
    }
    let (mut records, mut ttl, mut alias) = (Vec::new(), u32::MAX, None);
    for record in &message.answers {
        if let RData::CNAME(canonical_name) = &record.data
            && record_type != RecordType::CNAME
        {
            alias = Some(canonical_name.0.clone());
        } else if record.record_type() != record_type {
            continue;
        } else if !records.contains(&record.data) {
            records.push(record.data.clone());
        }
        // The TTL of every record in the CNAME chain applies (RFC 1034 §3.6).
        ttl = ttl.min(record.ttl);
    }
    // An SOA record in the authority section marks a final negative answer (RFC 2308 §2.2).
    let is_final = message.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
    match alias {
        _ if !records.is_empty() => DnsResponse::Records(records, ttl),
        Some(_) if is_final => DnsResponse::NoRecords,
        Some(name) => DnsResponse::Cname(name, ttl),
        // The server is not authoritative for the name and does not offer recursion.
        None if !is_final && !message.authoritative && !message.recursion_available => {
            DnsResponse::Failed("recursion not available".to_owned())
        }
        None => DnsResponse::NoRecords,
    }
}

/// Sends one DNS query to a server and returns the response.
async fn exchange(
    servers: &ResolvConf,
    server: SocketAddr,
    name: &Name,
    record_type: RecordType,
) -> io::Result<Message> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name.clone(), record_type));
    // Without EDNS, Consul returns three random instances and does not mark the response as truncated.
    let mut edns = Edns::new();
    edns.set_max_payload(EDNS_PAYLOAD_BYTES);
    message.set_edns(edns);
    let response = exchange_message(servers, server, &message).await?;
    // A server without EDNS support should respond with FORMERR (RFC 6891 §7), but not all do.
    if matches!(response.response_code, ResponseCode::FormErr | ResponseCode::NotImp) {
        message.edns = None;
        return exchange_message(servers, server, &message).await;
    }
    Ok(response)
}

async fn exchange_message(
    servers: &ResolvConf,
    server: SocketAddr,
    message: &Message,
) -> io::Result<Message> {
    if !servers.use_tcp {
        let response = exchange_udp(server, message).await?;
        if !response.truncation {
            return Ok(response);
        }
    }
    exchange_tcp(server, message).await
}

async fn exchange_udp(server: SocketAddr, query: &Message) -> io::Result<Message> {
    let local_addr: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local_addr).await?;
    // From here on, packets from other senders are dropped, and a closed port is reported as an error.
    socket.connect(server).await?;
    socket.send(&query.to_vec().map_err(io::Error::other)?).await?;
    let mut packet = vec![0; 4 * usize::from(EDNS_PAYLOAD_BYTES)];
    loop {
        let length = socket.recv(&mut packet).await?;
        // A truncated response (TC) may end within a record, so its three counts of records are cleared.
        if packet[2] & 0x02 != 0 {
            packet[6..12].fill(0);
        }
        // A packet that does not match the query may be spoofed.
        if let Ok(response) = Message::from_vec(&packet[..length])
            && is_response_to(query, &response)
        {
            return Ok(response);
        }
    }
}

async fn exchange_tcp(server: SocketAddr, query: &Message) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    let query_bytes = query.to_vec().map_err(io::Error::other)?;
    let length = u16::try_from(query_bytes.len()).map_err(io::Error::other)?;
    // The length prefix and the query are sent in one write (RFC 7766 §8).
    stream.write_all(&[&length.to_be_bytes(), &query_bytes[..]].concat()).await?;
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    let response = Message::from_vec(&bytes).map_err(io::Error::other)?;
    if is_response_to(query, &response) {
        Ok(response)
    } else {
        Err(io::Error::other("response does not match the query"))
    }
}

fn is_response_to(query: &Message, response: &Message) -> bool {
    // Some servers omit the question section in error responses.
    let is_bare_error = response.queries.is_empty() && response.response_code != ResponseCode::NoError;
    response.id == query.id && (is_bare_error || response.queries == query.queries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_response_that_is_cut_within_a_record_is_seen_as_truncated() {
        let (server, mut query) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), Message::query());
        query.add_query(Query::query(Name::root(), RecordType::A));
        let respond = async {
            let mut packet = [0; 512];
            let (length, client) = server.recv_from(&mut packet).await.unwrap();
            (packet[2], packet[7]) = (0x82, 1);
            server.send_to(&packet[..length + 3], client).await.unwrap();
        };
        let exchange =
            tokio::time::timeout(Duration::from_secs(30), exchange_udp(server.local_addr().unwrap(), &query));
        assert!(tokio::join!(exchange, respond).0.unwrap().unwrap().truncation);
    }
}
