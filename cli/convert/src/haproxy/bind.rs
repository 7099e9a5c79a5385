//! Converts `bind` lines to listeners.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use flotilla_spec::Listen;

use super::{
    condition::{Condition, Test},
    config::Section,
    context::Context,
    lexer::Line,
    pattern::Subject,
    trust::{self, Front},
    units,
};
use crate::table::{Table, Value};

/// An app's limit.
const PORTS_MAX: u16 = 1_000;
/// The options of a `crt-list` entry that decide which clients are admitted.
const CLIENT_OPTIONS: [&str; 5] = ["ca-file", "ca-verify-file", "client-sigalgs", "crl-file", "verify"];
const TUNING_FLAGS: [&str; 14] = [
    "allow-0rtt",
    "defer-accept",
    "no-ca-names",
    "no-sslv3",
    "no-tls-tickets",
    "no-tlsv10",
    "no-tlsv11",
    "prefer-client-ciphers",
    "quic-force-retry",
    "no-strict-sni",
    "tfo",
    "tls-tickets",
    "transparent",
    "v4v6",
];
const TUNING_OPTIONS: [&str; 15] = [
    "backlog",
    "guid-prefix",
    "id",
    "mss",
    "name",
    "nbconn",
    "nice",
    "npn",
    "process",
    "proto",
    "quic-cc-algo",
    "shards",
    "tcp-ut",
    "thread",
    "tls-ticket-keys",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listener<'a> {
    pub(super) line: &'a Line,
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) tls: Option<Table>,
    /// The senders whose PROXY header is accepted; empty without `accept-proxy`.
    pub(super) trusted_proxies: Vec<String>,
    /// The HTTP proxy whose headers the rules read; never together with `accept-proxy`.
    pub(super) front: Option<Front>,
}

/// Leaves out a `bind` that cannot be converted, so that its port stays closed.
pub(super) fn listeners<'a>(cx: &mut Context<'a>, frontend: &'a Section) -> Vec<Listener<'a>> {
    let (mut listeners, mut quic) = (Vec::<Listener<'a>>::new(), Vec::new());
    for line in cx.take_all(frontend, "bind") {
        match parse(cx, line) {
            Ok(parsed) if line.word(1).starts_with("quic") => quic.extend(parsed),
            Ok(parsed) => listeners.extend(parsed),
            Err(reason) => cx.fails_closed(line, &format!("the port stays closed: {reason}")),
        }
    }
    for Listener { line, port, .. } in quic {
        let same_port = listeners.iter_mut().filter(|listener| listener.port == port);
        match same_port.filter_map(|listener| listener.tls.as_mut()).map(|tls| tls.set("http3", true)).count()
        {
            0 => cx.unsupported(line, "HTTP/3 is served only on the port of an HTTPS listener"),
            _ => cx.difference(
                line,
                "HTTP/3 uses the TLS settings of the TCP port, and is announced in `Alt-Svc`, so a rule that adds that header sends a second one",
            ),
        }
    }
    // `::` takes IPv4 too, so it replaces the usual second `bind` for `0.0.0.0`.
    let dual_stack: Vec<_> =
        listeners.iter().filter(|it| it.address == Ipv6Addr::UNSPECIFIED).cloned().collect();
    listeners.retain(|listener| {
        let widened =
            |other: &Listener<'a>| Listener { line: other.line, address: other.address, ..listener.clone() };
        listener.address != Ipv4Addr::UNSPECIFIED || !dual_stack.iter().any(|other| widened(other) == *other)
    });
    listeners
}

impl Listener<'_> {
    pub(super) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    pub(super) fn reads_proxy_header(&self) -> bool {
        !self.trusted_proxies.is_empty()
    }

    pub(super) fn has_proxy_in_front(&self) -> bool {
        self.reads_proxy_header() || self.front.is_some()
    }

    /// The port that HAProxy takes as the client's destination; `None` if a PROXY header names it.
    pub(super) fn destination_port(&self) -> Option<u16> {
        (!self.reads_proxy_header()).then_some(self.port)
    }

    /// Decides the tests of a rule that have the same result for all clients of the listener.
    pub(super) fn specialize(&self, rule: &Line, condition: &Condition) -> Condition {
        // `trust::restrict_senders` converts the rules that run before the PROXY header is read.
        if self.reads_proxy_header() && rule.is("tcp-request connection") {
            return Condition::NEVER;
        }
        condition.replace(&|test| match (test, self.tls.is_some()) {
            (Test::Tls, is_tls) => Some(Condition::Constant(is_tls)),
            (Test::Port(_), _) if self.reads_proxy_header() => Some(Condition::unknown(
                "`dst_port` is the port in the PROXY header, which routes cannot test; let the balancer send each port to a frontend of its own",
            )),
            (Test::Port(ranges), _) => {
                Some(Condition::Constant(ranges.iter().any(|it| it.contains(&self.port.into()))))
            }
            // With TLS, a request without the header would count as HTTPS too.
            (test, is_tls) if *test == trust::forwarded_https() && (is_tls || self.front.is_none()) => {
                Some(Condition::unknown(trust::FORWARDING_HEADERS))
            }
            (Test::Text(Subject::TerminatedSni, _), false) => Some(Condition::NEVER),
            _ => None,
        })
    }

    /// Returns the entry of `listen`. `protocol` is `http` or `tcp`, and `shared_tls` is the app's `tls`.
    pub(super) fn value(&self, protocol: &str, shared_tls: Option<&Table>) -> Value {
        let address = (self.address != Ipv6Addr::UNSPECIFIED).then(|| self.address.to_string());
        if !self.has_proxy_in_front() && (self.tls.is_none() || self.tls.as_ref() == shared_tls) {
            let scheme = match (protocol, self.tls.is_some()) {
                ("http", true) => "https",
                (_, true) => "tls",
                (protocol, false) => protocol,
            };
            return match address {
                None if scheme == "tcp" => self.port.into(),
                None => format!("{scheme}:{}", self.port).into(),
                Some(address) => {
                    format!("{scheme}:{}", units::join_host_and_port(&address, self.port)).into()
                }
            };
        }
        let mut table = Table::new().with("port", self.port).with("protocol", protocol);
        table.set_if_some("address", address);
        table.set_if_some("tls", self.tls.clone());
        if !self.trusted_proxies.is_empty() {
            table.set("proxy_protocol", "require");
            table.set("trusted_proxies", self.trusted_proxies.clone());
            table.set("client_ip_header", Listen::PROXY_HEADER);
        }
        if let Some(Front { networks, client_ip_header }) = &self.front {
            table.set("trusted_proxies", networks.clone());
            table.set_if_some("client_ip_header", client_ip_header.clone());
        }
        table.into()
    }
}

fn parse<'a>(cx: &mut Context<'a>, line: &'a Line) -> Result<Vec<Listener<'a>>, String> {
    let (tls, trusted_proxies) = options(cx, line)?;
    let mut listeners = Vec::new();
    for text in line.word(1).split(',') {
        let (family, rest) = text.split_once('@').unwrap_or(("", text));
        let (host, ports) = units::host_and_port(rest);
        let address: IpAddr = match (family, host) {
            ("ipv6" | "tcp6" | "quic6", "" | "*") => Ipv6Addr::UNSPECIFIED.into(),
            ("" | "ipv4" | "tcp" | "tcp4" | "quic4", "" | "*") => Ipv4Addr::UNSPECIFIED.into(),
            (_, "localhost") => Ipv4Addr::LOCALHOST.into(),
            _ => host.parse().map_err(|_| "listeners need an IP address and a port")?,
        };
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        let range = first.parse::<u16>().ok().zip(last.parse::<u16>().ok());
        let range = range.filter(|(first, last)| {
            *first > 0 && last.checked_sub(*first).is_some_and(|more| more < PORTS_MAX)
        });
        let (first, last) = range.ok_or("expected a port, or a range of up to 1,000")?;
        let listener = |port| Listener {
            line,
            address,
            port,
            tls: tls.clone(),
            front: None,
            trusted_proxies: trusted_proxies.iter().map(|network| (*network).to_owned()).collect(),
        };
        listeners.extend((first..=last).map(listener));
        if address == Ipv6Addr::UNSPECIFIED {
            cx.difference(line, "IPv4 clients have their plain address, without `::ffff:`");
        } else if !address.is_unspecified() && !address.is_loopback() {
            cx.difference(
                line,
                "each node that runs the app must have this address; a listener without one is open on all addresses",
            );
        }
    }
    Ok(listeners)
}

fn options<'a>(cx: &mut Context<'a>, line: &'a Line) -> Result<(Option<Table>, Vec<&'static str>), String> {
    let is_tls = line.words.iter().any(|word| word == "ssl");
    let defaults = cx.globals("ssl-default-bind-options").into_iter().filter(|_| is_tls);
    let mut words =
        defaults.flat_map(|line| &line.words[1..]).chain(line.words.iter().skip(2)).map(String::as_str);
    let (mut tls, mut trusted_proxies) = (Table::new(), Vec::new());
    let (mut verify, mut ca, mut verify_ca, mut crl, mut has_directory) = ("none", None, None, None, false);
    while let Some(option) = words.next() {
        let mut value = || words.next().ok_or(format!("`{option}` needs a value"));
        match option {
            "ssl" => {}
            "no-tlsv13" | "force-tlsv12" | "no-alpn" => cx.difference(line, super::keywords::DEFAULT_CIPHERS),
            "strict-sni" => cx.difference(
                line,
                "a client that names an unknown host may get a certificate; set `hosts` to refuse it",
            ),
            "v6only" => cx.difference(line, "a listener on `::` accepts IPv4 as well"),
            "accept-proxy" => {
                trusted_proxies = vec!["0.0.0.0/0", "::/0"];
                cx.difference(line, "only the PROXY header is trusted, so `X-Forwarded-*` headers are replaced. As with HAProxy, anyone who reaches the port may send it: list just your load balancers in `trusted_proxies`");
            }
            "crt" | "default-crt" => has_directory |= !add_certificate(cx, value()?, &mut tls),
            "crt-list" => {
                let path = cx.resolve("crt-base", value()?);
                let list = cx.read(&path)?;
                for entry in
                    list.lines().map(str::trim).filter(|entry| !entry.is_empty() && !entry.starts_with('#'))
                {
                    let (file, rest) = entry.split_once([' ', '\t', '[']).unwrap_or((entry, ""));
                    if rest.split([' ', '\t', '[', ']']).any(|word| CLIENT_OPTIONS.contains(&word)) {
                        return Err(format!(
                            "{path} verifies clients by host; give each such host an app with `tls.client_ca`"
                        ));
                    }
                    has_directory |= !add_certificate(cx, file, &mut tls);
                }
                cx.difference(
                    line,
                    "certificates are chosen by the names in them, and the options of the list are left out",
                );
            }
            "verify" => verify = value()?,
            "ca-file" => ca = Some(value()?),
            "ca-verify-file" => verify_ca = Some(value()?),
            "crl-file" => crl = Some(value()?),
            "alpn" => {
                let names = value()?.split(',').filter(|name| *name != "http/1.0" && *name != "h3");
                tls.set("alpn", Vec::from_iter(names));
                cx.difference(line, "a client that offers only other protocols in ALPN is rejected");
            }
            "force-tlsv13" | "no-tlsv12" => tls.set("min_version", "1.3"),
            "ssl-min-ver" => match value()? {
                "TLSv1.3" => tls.set("min_version", "1.3"),
                "TLSv1.2" => drop(tls.remove("min_version")),
                _ => cx.difference(line, "TLS versions below 1.2 are not supported"),
            },
            "ciphers" | "ciphersuites" | "curves" | "ecdhe" | "sigalgs" | "ssl-max-ver" => {
                value()?;
                cx.difference(line, super::keywords::DEFAULT_CIPHERS);
            }
            "maxconn" | "crt-ignore-err" | "ca-ignore-err" => {
                value()?;
                cx.unsupported(line, &format!("`{option}` is left out"));
            }
            _ if TUNING_FLAGS.contains(&option) => {}
            _ if TUNING_OPTIONS.contains(&option) => drop(value()?),
            _ => return Err(format!("`{option}` is not supported")),
        }
    }
    if has_directory {
        tls.remove("certificate");
        cx.difference(line, "the port serves all imported certificates: run `flotilla cert import` for each file of the directory");
    }
    if verify != "none" {
        if ca.zip(verify_ca).is_some_and(|(one, other)| one != other) {
            return Err(
                "`client_ca` is one file; join `ca-file` and `ca-verify-file` in one `ca-file`".to_owned()
            );
        }
        let ca = cx.resolve("ca-base", ca.or(verify_ca).ok_or("`verify` needs a `ca-file`")?);
        tls.set("client_ca", cx.secret(&ca));
        cx.difference(line, "HTTP targets get the client's certificate in `Client-Cert`");
        if let Some(crl) = crl {
            let crl = cx.resolve("ca-base", crl);
            tls.set("client_crl", cx.secret(&crl));
        }
        if verify == "optional" {
            tls.set("client_auth", "optional");
        }
    }
    if let Some(Value::List(names)) = tls.get("certificate").cloned()
        && let [only] = &names[..]
    {
        tls.set("certificate", only.clone());
    }
    if matches!(tls.get("alpn"), Some(Value::List(names)) if names.is_empty()) {
        tls.remove("alpn");
    }
    Ok((is_tls.then_some(tls), trusted_proxies))
}

/// Returns `false` for a directory or a `crt-store`, whose certificates are not known.
fn add_certificate(cx: &mut Context<'_>, path: &str, tls: &mut Table) -> bool {
    let is_file = !path.starts_with('@')
        && [".pem", ".crt", ".cer", ".bundle", ".key"].iter().any(|end| path.ends_with(end));
    if is_file {
        let path = cx.resolve("crt-base", path);
        tls.push("certificate", cx.certificate(&path));
    }
    is_file
}
