//! Parses `server` lines, with the options of the `default-server` lines before them.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{config::Section, context::Context, keywords::TARGET_TLS, lexer::Line, units};
use crate::table::Table;

const FLAGS: [&str; 12] = [
    "agent-check",
    "backup",
    "check",
    "check-send-proxy",
    "check-ssl",
    "disabled",
    "non-stick",
    "send-proxy",
    "send-proxy-v2",
    "send-proxy-v2-ssl",
    "send-proxy-v2-ssl-cn",
    "ssl",
];
const OPTIONS: [&str; 22] = [
    "addr",
    "alpn",
    "ca-file",
    "check-sni",
    "cookie",
    "crt",
    "error-limit",
    "fall",
    "id",
    "inter",
    "maxconn",
    "observe",
    "on-marked-down",
    "on-marked-up",
    "port",
    "proto",
    "rise",
    "slowstart",
    "sni",
    "verify",
    "verifyhost",
    "weight",
];
const TUNING_FLAGS: [&str; 9] = [
    "allow-0rtt",
    "no-ssl-reuse",
    "no-sslv3",
    "no-tls-tickets",
    "no-tlsv10",
    "no-tlsv11",
    "ssl-reuse",
    "tfo",
    "tls-tickets",
];
const TUNING_OPTIONS: [&str; 16] = [
    "agent-addr",
    "agent-inter",
    "agent-port",
    "agent-send",
    "guid",
    "init-addr",
    "max-reuse",
    "pool-low-conn",
    "pool-max-conn",
    "pool-purge-delay",
    "resolve-net",
    "resolve-opts",
    "resolve-prefer",
    "resolvers",
    "tcp-ut",
    "ws",
];
const LEFT_OUT_OPTIONS: [&str; 6] =
    ["check-alpn", "maxqueue", "minconn", "proxy-v2-options", "source", "usesrc"];

#[derive(Clone, Debug)]
pub(super) struct Server<'a> {
    pub(super) line: &'a Line,
    pub(super) name: &'a str,
    /// In the form of a target.
    pub(super) address: String,
    /// A flag has the empty value.
    options: BTreeMap<&'a str, &'a str>,
}

/// `port` is the client's destination, if it is known, which a server without a port of its own gets.
pub(super) fn servers<'a>(cx: &mut Context<'a>, backend: &'a Section, port: Option<u16>) -> Vec<Server<'a>> {
    let defaults = cx.take_all(backend, "default-server");
    let mut lines = [cx.take_all(backend, "server"), cx.take_all(backend, "server-template")].concat();
    lines.sort_by_key(|line| &line.position);
    let mut servers = Vec::new();
    for line in lines {
        let address_index = if line.is("server") { 2 } else { 3 };
        let earlier =
            defaults.iter().filter(|default| default.position < line.position).map(|default| (*default, 1));
        let mut server =
            Server { line, name: line.word(1), address: String::new(), options: BTreeMap::new() };
        let parsed = earlier
            .chain([(line, address_index + 1)])
            .try_for_each(|(line, skip)| server.read_options(cx, line, skip));
        match parsed.and_then(|()| address(line.word(address_index), port)) {
            Err(reason) => cx.fails_closed(line, &format!("the server is left out: {reason}")),
            Ok(address) => servers.push(Server { address, ..server }),
        }
    }
    if backend.all("balance").last().is_some_and(|line| line.word(1) == "first") {
        sort_by_id(&mut servers);
    }
    servers
}

/// Orders the servers as `balance first` tries them. One without `id` gets the next free number, and backups keep their order.
fn sort_by_id(servers: &mut Vec<Server<'_>>) {
    let id = |server: &Server<'_>| server.get("id")?.parse::<u32>().ok();
    let (taken, mut next) = (Vec::from_iter(servers.iter().filter_map(id)), 0);
    let mut numbered = Vec::from_iter(servers.drain(..).map(|server| {
        next += 1;
        while id(&server).is_none() && taken.contains(&next) {
            next += 1;
        }
        (if server.has("backup") { u32::MAX } else { id(&server).unwrap_or(next) }, server)
    }));
    numbered.sort_by_key(|(id, _)| *id);
    servers.extend(numbered.into_iter().map(|(_, server)| server));
}

impl<'a> Server<'a> {
    pub(super) fn has(&self, option: &str) -> bool {
        self.options.contains_key(option)
    }

    pub(super) fn get(&self, option: &str) -> Option<&'a str> {
        self.options.get(option).copied()
    }

    pub(super) fn number(&self, cx: &mut Context<'_>, option: &str) -> Option<u64> {
        cx.parsed(self.line, self.get(option)?, |text| text.parse::<u32>().ok().map(u64::from))
    }

    pub(super) fn duration(&self, cx: &mut Context<'_>, option: &str) -> Option<std::time::Duration> {
        cx.parsed(self.line, self.get(option)?, units::duration)
    }

    /// Whether the server gets traffic while it is up.
    pub(super) fn is_active(&self) -> bool {
        !self.has("backup") && self.get("weight") != Some("0")
    }

    /// Weight 0 keeps a server out of the balancing, but not out of `use-server`.
    pub(super) fn ignore_zero_weight(&mut self) {
        self.options.retain(|option, value| *option != "weight" || value.parse() != Ok(0_u32));
    }

    pub(super) fn proxy_protocol(&self) -> Option<&'static str> {
        let is_v2 = self.options.keys().any(|option| option.starts_with("send-proxy-v2"));
        if is_v2 { Some("v2") } else { self.has("send-proxy").then_some("v1") }
    }

    /// Returns the fields of `upstream.tls`, for the traffic or for a check.
    pub(super) fn tls(&self, cx: &mut Context<'_>) -> Table {
        let mut tls = Table::new();
        let fixed_sni = self.get("sni").and_then(|sni| sni.strip_circumfix("str(", ')'));
        let name = self.get("verifyhost").or(fixed_sni);
        tls.set_if_some("server_name", name);
        let verify = self.get("verify").or_else(|| cx.global("ssl-server-verify").map(|line| line.word(1)));
        if verify == Some("none") {
            tls.set("insecure_accept_any_certificate", true);
        } else if let Some(ca) = self.get("ca-file").filter(|ca| *ca != "@system-ca") {
            let ca = cx.resolve("ca-base", ca);
            tls.set("ca", cx.secret(&ca));
        }
        // No address is sent in SNI.
        let has_host_name = self.address.parse::<SocketAddr>().is_err();
        if name != fixed_sni {
            cx.difference(self.line, "the name in `verifyhost` is also sent in SNI, whatever `sni` says");
        } else if name.is_none() && (verify != Some("none") || self.has("sni") || has_host_name) {
            cx.difference(self.line, "the server's own host is sent in SNI, and a verified certificate must cover it; otherwise set `upstream.tls.server_name`");
        }
        if let Some(certificate) = self.get("crt") {
            let certificate = cx.resolve("crt-base", certificate);
            if let Some(key) = cx.separate_key(&certificate) {
                cx.difference(
                    self.line,
                    &format!("the secret must have the key too: append {key} to {certificate}"),
                );
            }
            tls.set("certificate", cx.secret(&certificate));
        }
        tls
    }

    fn read_options(&mut self, cx: &mut Context<'_>, line: &'a Line, skip: usize) -> Result<(), String> {
        let mut words = line.words.iter().skip(skip).map(String::as_str);
        while let Some(option) = words.next() {
            let mut value = || words.next().ok_or(format!("`{option}` needs a value"));
            let cancelled = match option {
                "enabled" => Some("disabled"),
                "stick" => Some("non-stick"),
                _ => option.strip_prefix("no-"),
            };
            match cancelled {
                Some(flag) if FLAGS.contains(&flag) => drop(self.options.remove(flag)),
                _ if FLAGS.contains(&option) => drop(self.options.insert(option, "")),
                _ if OPTIONS.contains(&option) => drop(self.options.insert(option, value()?)),
                _ if ["fastinter", "downinter", "on-error"].contains(&option) => {
                    value()?;
                    cx.difference(line, "checks keep the pace of `inter`, so a failure or a recovery is noticed later. Lower `check.interval`");
                }
                _ if ["force-tlsv12", "force-tlsv13"].contains(&option) => cx.difference(line, TARGET_TLS),
                _ if ["ciphers", "ciphersuites", "ssl-max-ver", "ssl-min-ver"].contains(&option) => {
                    value()?;
                    cx.difference(line, TARGET_TLS);
                }
                _ if TUNING_FLAGS.contains(&option) => {}
                _ if TUNING_OPTIONS.contains(&option) => drop(value()?),
                _ if LEFT_OUT_OPTIONS.contains(&option) => {
                    value()?;
                    cx.unsupported(line, &format!("`{option}` is left out"));
                }
                _ if option == "track" => {
                    return Err(
                        "`track` is not supported; give this backend the check of the tracked one".to_owned()
                    );
                }
                _ => return Err(format!("`{option}` is not supported")),
            }
        }
        Ok(())
    }
}

fn address(text: &str, destination_port: Option<u16>) -> Result<String, String> {
    let (host, port) = match text.split_once('@').unwrap_or(("", text)) {
        ("" | "unix", path) if path.starts_with('/') => return Ok(format!("unix:{path}")),
        ("" | "ipv4" | "ipv6" | "tcp" | "tcp4" | "tcp6", rest) => units::host_and_port(rest),
        (family, _) => return Err(format!("`{family}@` addresses are not supported")),
    };
    let port = match port {
        _ if host.starts_with('_') => return Ok(format!("srv:{host}")),
        "" => destination_port,
        offset if offset.starts_with(['+', '-']) => {
            offset.parse().ok().and_then(|offset| destination_port?.checked_add_signed(offset))
        }
        port => port.parse().ok(),
    };
    match port.filter(|port| *port != 0 && !["", "*", "0.0.0.0", "::"].contains(&host)) {
        Some(port) => Ok(units::join_host_and_port(host, port)),
        None => Err("a target needs a host and a port".to_owned()),
    }
}
