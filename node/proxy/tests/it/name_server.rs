//! A DNS server whose records a test can change. Unit tests include this file as well.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UdpSocket},
    task::JoinSet,
};

const AAAA: u8 = 28;
const CNAME: u8 = 5;
const SRV: u8 = 33;

/// A DNS server for tests, which responds to A, AAAA and SRV queries from a mutable table.
pub(crate) struct NameServer {
    pub(crate) address: SocketAddr,
    table: Arc<Mutex<HashMap<String, Reply>>>,
    questions: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

#[derive(Clone)]
enum Reply {
    Addresses(Vec<IpAddr>),
    /// The test DNS server responds with these SRV records, each given as priority, weight and port, and a host name.
    Service(Vec<([u16; 3], String)>),
    /// The test DNS server responds with a CNAME record that has this target and TTL in seconds, and with the target's
    /// addresses at a longer TTL.
    Alias(String, u8, Vec<IpAddr>),
    /// The test DNS server returns these addresses only over TCP; its UDP response is truncated.
    Long(Vec<IpAddr>),
    /// Like Consul, it returns only three of these addresses to a query without EDNS.
    Limited(Vec<IpAddr>),
    /// It responds to a query with EDNS with FORMERR.
    WithoutEdns(Vec<IpAddr>),
    /// The test DNS server has these addresses for the name, but does not respond to AAAA queries.
    SilentV6(Vec<IpAddr>),
    /// The test DNS server has these addresses for the name, but responds to AAAA queries with SERVFAIL.
    FailingV6(Vec<IpAddr>),
    /// The test DNS server does not respond to any query for the name.
    Silence,
    /// The test DNS server sends an empty response, like a server that is not authoritative for the name and offers no
    /// recursion (a lame delegation).
    Lame,
    /// The test DNS server responds with this RCODE (RFC 1035 §4.1.1).
    Code(u8),
}

impl NameServer {
    pub(crate) async fn start() -> Self {
        // UDP and TCP need the same port, which may already be in use for TCP.
        let (socket, listener) = loop {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            if let Ok(listener) = TcpListener::bind(socket.local_addr().unwrap()).await {
                break (socket, listener);
            }
        };
        let address = socket.local_addr().unwrap();
        let (table, questions) =
            (Arc::<Mutex<HashMap<String, Reply>>>::default(), Arc::<AtomicUsize>::default());
        let mut task = JoinSet::new();
        let (answers, count) = (table.clone(), questions.clone());
        task.spawn(async move {
            let mut packet = [0; 512];
            loop {
                let (length, client) = socket.recv_from(&mut packet).await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                let reply = Self::reply(&packet[..length], &answers.lock().unwrap(), false);
                if let Some(reply) = reply {
                    socket.send_to(&reply, client).await.unwrap();
                }
            }
        });
        let answers = table.clone();
        task.spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut packet = vec![0; stream.read_u16().await.unwrap().into()];
                stream.read_exact(&mut packet).await.unwrap();
                let reply = Self::reply(&packet, &answers.lock().unwrap(), true).unwrap_or_default();
                stream.write_u16(reply.len().try_into().unwrap()).await.unwrap();
                stream.write_all(&reply).await.unwrap();
            }
        });
        Self { address, table, questions, _task: task }
    }

    pub(crate) fn set(&self, name: &str, addresses: &str) {
        self.put(name, Reply::Addresses(ips(addresses)));
    }

    fn put(&self, name: &str, reply: Reply) {
        self.table.lock().unwrap().insert(name.to_owned(), reply);
    }

    /// Makes the test DNS server return a CNAME from `name` to `to`, with a TTL of `seconds`. `to` resolves to
    /// `addresses`.
    pub(crate) fn set_alias(&self, name: &str, to: &str, seconds: u8, addresses: &str) {
        self.put(name, Reply::Alias(to.to_owned(), seconds, ips(addresses)));
    }

    /// Makes the test DNS server return these addresses for `name` only over TCP; its UDP response is truncated.
    pub(crate) fn set_long(&self, name: &str, addresses: &str) {
        self.put(name, Reply::Long(ips(addresses)));
    }

    /// Sets the addresses of `name` on the test DNS server, and makes the server ignore AAAA queries for it.
    pub(crate) fn set_silent_v6(&self, name: &str, addresses: &str) {
        self.put(name, Reply::SilentV6(ips(addresses)));
    }

    /// Sets the addresses of `name` on the test DNS server, and makes the server respond to AAAA queries for it with
    /// SERVFAIL.
    pub(crate) fn set_failing_v6(&self, name: &str, addresses: &str) {
        self.put(name, Reply::FailingV6(ips(addresses)));
    }

    pub(crate) fn set_lame(&self, name: &str) {
        self.put(name, Reply::Lame);
    }

    pub(crate) fn silence(&self, name: &str) {
        self.put(name, Reply::Silence);
    }

    pub(crate) fn answer_code(&self, name: &str, code: u8) {
        self.put(name, Reply::Code(code));
    }

    pub(crate) fn set_limited(&self, name: &str, addresses: &str) {
        self.put(name, Reply::Limited(ips(addresses)));
    }

    pub(crate) fn set_without_edns(&self, name: &str, addresses: &str) {
        self.put(name, Reply::WithoutEdns(ips(addresses)));
    }

    /// Sets the SRV records of `name` on the test DNS server, each written as `priority weight port host`.
    pub(crate) fn set_service(&self, name: &str, records: &[&str]) {
        let record = |record: &&str| {
            let [priority, weight, port, host] = record.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{record}")
            };
            ([priority, weight, port].map(|number| number.parse().unwrap()), host.to_owned())
        };
        let records = records.iter().map(record).collect();
        self.put(name, Reply::Service(records));
    }

    pub(crate) fn fail(&self, name: &str) {
        self.answer_code(name, 2);
    }

    pub(crate) fn questions(&self) -> usize {
        self.questions.load(Ordering::Relaxed)
    }

    /// Builds the response to a query (RFC 1035 §4): the header, the question section unchanged, and one record with a
    /// TTL of 1 per address of the queried type.
    fn reply(packet: &[u8], table: &HashMap<String, Reply>, is_stream: bool) -> Option<Vec<u8>> {
        let (mut at, mut labels) = (12, Vec::new());
        while packet[at] != 0 {
            let end = at + 1 + usize::from(packet[at]);
            labels.push(String::from_utf8_lossy(&packet[at + 1..end]).to_lowercase());
            at = end;
        }
        let (kind, question_end, has_edns) = (packet[at + 2], at + 5, packet[11] > 0);
        let (mut flags, mut code, mut records) = ([0x81, 0x80], 0, Vec::new());
        match table.get(&labels.join(".")) {
            Some(Reply::Silence) => return None,
            Some(Reply::SilentV6(_)) if kind == AAAA => return None,
            Some(Reply::FailingV6(_)) if kind == AAAA => code = 2,
            Some(Reply::Long(_)) if !is_stream => flags[0] |= 2,
            Some(Reply::Lame) => flags = [0x81, 0],
            Some(Reply::WithoutEdns(_)) if has_edns => code = 1,
            Some(Reply::Limited(all)) if !has_edns => {
                records.extend(of_kind(all, kind).take(3).map(|data| record(&[0xC0, 12], kind, 1, &data)));
            }
            Some(
                Reply::Limited(all)
                | Reply::WithoutEdns(all)
                | Reply::Addresses(all)
                | Reply::SilentV6(all)
                | Reply::FailingV6(all)
                | Reply::Long(all),
            ) => {
                records.extend(of_kind(all, kind).map(|data| record(&[0xC0, 12], kind, 1, &data)));
            }
            Some(Reply::Alias(to, seconds, all)) => {
                let to = wire(to);
                records.push(record(&[0xC0, 12], CNAME, *seconds, &to));
                records.extend(of_kind(all, kind).map(|data| record(&to, kind, 200, &data)));
            }
            Some(Reply::Service(all)) => records.extend(all.iter().map(|(numbers, host)| {
                let numbers = numbers.iter().copied().flat_map(u16::to_be_bytes);
                record(&[0xC0, 12], SRV, 1, &numbers.chain(wire(host)).collect::<Vec<u8>>())
            })),
            Some(Reply::Code(of_name)) => code = *of_name,
            None => code = 3,
        }
        let count = u8::try_from(records.len()).unwrap();
        let header = [packet[0], packet[1], flags[0], flags[1] | code, 0, 1, 0, count, 0, 0, 0, 0];
        Some([&header, &packet[12..question_end], &records.concat()].concat())
    }
}

fn ips(text: &str) -> Vec<IpAddr> {
    text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
}

fn of_kind(all: &[IpAddr], kind: u8) -> impl Iterator<Item = Vec<u8>> {
    let of_kind = all.iter().filter(move |ip| ip.is_ipv6() == (kind == AAAA));
    of_kind.map(|ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    })
}

fn record(name: &[u8], kind: u8, ttl: u8, data: &[u8]) -> Vec<u8> {
    [name, &[0, kind, 0, 1, 0, 0, 0, ttl, 0, u8::try_from(data.len()).unwrap()], data].concat()
}

fn wire(name: &str) -> Vec<u8> {
    let labels = name.split('.').filter(|label| !label.is_empty());
    let labels = labels.flat_map(|label| [&[u8::try_from(label.len()).unwrap()], label.as_bytes()].concat());
    labels.chain([0]).collect()
}
