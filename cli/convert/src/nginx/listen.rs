//! Writes an app's `listen`, `hosts` and `tls`.

use std::net::SocketAddr;

use flotilla_spec::Listen;

use super::{
    notes::Notes,
    server::{Listener, Server, client_ip_header},
};
use crate::table::{Table, Value};

/// Returns the table of a listener. `protocol` is `http`, `tcp` or `udp`; `tls` applies if the port has TLS.
pub(super) fn table(
    listener: &Listener<'_>,
    server: &Server<'_>,
    protocol: &str,
    tls: &Table,
    notes: &Notes,
) -> Table {
    let mut table = Table::new().with("port", listener.port).with("protocol", protocol);
    if let Some(address) = listener.address {
        table.set("address", address.to_string());
    }
    if listener.has_tls {
        table.set("tls", tls.clone());
        if listener.has_quic {
            table.set("tls.http3", true);
            notes.difference(
                listener.origin,
                "HTTP/3 is announced in `Alt-Svc`, so an `add_header` of that name sends a second one",
            );
        }
    }
    let mut header =
        client_ip_header(&server.scope).filter(|_| protocol == "http" || listener.has_proxy_protocol);
    let mut trusted = listener.trusted_proxies.clone();
    if listener.has_proxy_protocol {
        table.set("proxy_protocol", "require");
        if trusted.is_empty() {
            notes.fails_closed(listener.origin, "PROXY headers are accepted only from `trusted_proxies`, which has just this machine. List your load balancers");
            (trusted, header) = (vec!["127.0.0.1".to_owned()], Some(Listen::PROXY_HEADER.to_owned()));
        } else if server.is_behind_proxy() {
            notes.difference(listener.origin, "the client's address comes from the PROXY header, and from `real_ip_header` only if that address is in `trusted_proxies`");
        }
    }
    if !trusted.is_empty() {
        if let Some(from) = server.scope.get("set_real_ip_from").filter(|_| server.is_behind_proxy()) {
            let message = "`trusted_proxies` also trusts `X-Forwarded-Proto`, `-Host` and, without `client_ip_header`, `Forwarded`: the proxy in front must set or remove them. Of a list in `client_ip_header`, the last address counts. That header is removed from the requests of other clients";
            notes.difference(from, message);
        }
        if listener.has_proxy_protocol && header.is_none() && protocol == "http" {
            table.set("forwarding_proxies", trusted.clone());
        }
        table.set("trusted_proxies", trusted);
        table.set_if_some("client_ip_header", header);
    }
    if listener.origin.has("ipv6only=off") {
        notes.difference(listener.origin, "IPv4 clients have their plain address, without `::ffff:`");
    }
    table
}

/// Sets the listeners of an app, in their short form where the `hosts` and `tls` that they share allow it.
pub(super) fn set_listeners(app: &mut Table, mut listeners: Vec<Table>) {
    let common = |key: &str, listeners: Vec<&Table>| {
        let first = listeners.first()?.get(key)?;
        listeners.iter().all(|listener| listener.get(key) == Some(first)).then(|| first.clone())
    };
    let hosts = common("hosts", listeners.iter().collect());
    let tls = common("tls", listeners.iter().filter(|listener| listener.get("tls").is_some()).collect());
    for listener in &mut listeners {
        if hosts.is_some() {
            listener.remove("hosts");
        }
        if tls.is_some() && listener.get("tls").is_some() {
            listener.set("tls", Table::new());
        }
    }
    app.set(
        "listen",
        listeners
            .into_iter()
            .map(|listener| short_form(&listener).unwrap_or(listener.into()))
            .collect::<Vec<_>>(),
    );
    app.entries.extend(hosts.map(|hosts| ("hosts".to_owned(), hosts)));
    app.entries.extend(tls.filter(|tls| *tls != Table::new().into()).map(|tls| ("tls".to_owned(), tls)));
}

fn short_form(listener: &Table) -> Option<Value> {
    let mut rest = listener.clone();
    let (Value::Integer(port), Value::Text(protocol)) = (rest.remove("port")?, rest.remove("protocol")?)
    else {
        return None;
    };
    let scheme = match (protocol.as_str(), rest.remove("tls")) {
        (protocol, None) => protocol,
        (_, Some(tls)) if tls != Table::new().into() => return None,
        ("http", Some(_)) => "https",
        (_, Some(_)) => "tls",
    };
    let short = match rest.remove("address") {
        Some(Value::Text(address)) => {
            format!("{scheme}:{}", SocketAddr::new(address.parse().ok()?, port.try_into().ok()?)).into()
        }
        _ if scheme == "tcp" => port.into(),
        _ => format!("{scheme}:{port}").into(),
    };
    rest.is_empty().then_some(short)
}
