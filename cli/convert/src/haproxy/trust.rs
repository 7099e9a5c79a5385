//! Converts the rules about a proxy in front of HAProxy to the settings of a listener.

use super::{
    access::{self, IpRules},
    bind::Listener,
    config::Section,
    context::Context,
};
use crate::table::Table;

/// `tcp-request connection` runs before the PROXY header is read, so it tests the sender and not the client.
/// Returns `false` if `trusted_proxies` cannot say which senders it admits, and the listener must be left out.
pub(super) fn restrict_senders<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    listener: &mut Listener<'a>,
) -> bool {
    if !listener.reads_proxy_header() {
        return true;
    }
    for line in
        frontend.all("tcp-request connection").into_iter().filter(|it| it.word(2).starts_with("track-sc"))
    {
        cx.difference(line, "a limit counts the client in the PROXY header, and not the sender");
    }
    let (mut socket, mut senders) = (listener.clone(), IpRules::default());
    socket.trusted_proxies.clear();
    let rejections = access::tcp_rejections(cx, frontend, Some(&mut Table::new()));
    for (line, condition) in rejections.iter().filter(|(line, _)| line.is("tcp-request connection")) {
        let rules = IpRules::rejecting(&socket.specialize(line, condition));
        senders.restrict(&rules.unwrap_or_else(IpRules::deny_all));
        if !senders.deny.is_empty() || senders.allow.as_ref().is_some_and(Vec::is_empty) {
            cx.fails_closed(line, "the port with `accept-proxy` stays closed: the rule tests the sender of the PROXY header, and `trusted_proxies` can only list the allowed ones");
            return false;
        }
    }
    if let Some(allowed) = senders.allow {
        listener.trusted_proxies = access::list(&allowed);
    }
    true
}
