//! Explains how an app handles a TCP or UDP session.

use std::sync::Arc;

use flotilla_rules::{
    model::{AppSettings, Protocol},
    route::DEFAULT_POOL,
};
use http::Uri;

use super::{ExplainError, Explanation, Outcome, PoolRequest, Request};
use crate::policy::access::AccessRules;

/// Returns `None` unless the URL's scheme is `tcp` or `udp`.
pub(super) fn simulate(config: &AppSettings, request: &Request) -> Option<Result<Explanation, ExplainError>> {
    let url = request.url.parse::<Uri>().ok()?;
    let (protocol, name) = match &*url.scheme_str()?.to_ascii_lowercase() {
        "tcp" => (Protocol::Tcp, "TCP"),
        "udp" => (Protocol::Udp, "UDP"),
        _ => return None,
    };
    // Each port can have its own pool, so another one does not stand in for the one that was named.
    let is_named = |number| url.port_u16().is_none_or(|named| named == number);
    let mut ports = config.ports.iter().filter(|port| port.protocol == protocol);
    let Some(port) = ports.find(|port| is_named(port.listen.port)) else {
        let number = url.port_u16().map(|number| format!(" {number}")).unwrap_or_default();
        return Some(Err(ExplainError::Request(format!("the app has no {name} port{number}"))));
    };
    let rules = AccessRules::compile(config, &mut None, &Arc::default());
    let outcome = match request.client.zip(rules).is_none_or(|(client, rules)| rules.allows(client)) {
        true => {
            let pool = port.listen.pool.as_deref().unwrap_or(DEFAULT_POOL).to_owned();
            Outcome::Forwarded(vec![PoolRequest { pool, weight: None, head: String::new() }])
        }
        false => Outcome::Response {
            status: 0,
            head: String::new(),
            body: "the client's address is denied".to_owned(),
        },
    };
    let (path, skipped) = Default::default();
    Some(Ok(Explanation { port: port.listen.port, path, skipped, route: None, outcome }))
}
