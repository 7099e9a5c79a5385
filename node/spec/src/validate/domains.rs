//! Validates `[app.domains]`.

use super::{Findings, address::is_authority};
use crate::{
    AppSpec, CustomerDomains, DnsTarget, Protocol,
    diagnostic::{CONTRADICTION, MISSING, TOO_LARGE, WRONG_VALUE},
    table::Table as _,
};

/// Each name among them is resolved with every check of a domain.
const MAX_DNS_TARGETS: usize = 64;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let Some(domains @ CustomerDomains { points_to, ask, .. }) = &spec.domains else { return };
    domains.check_ranges("domains", findings);
    // An app without hosts gets every name, whether or not it was added.
    let gets_all = spec
        .listen
        .iter()
        .any(|it| it.hosts.is_empty() && (it.protocol == Protocol::Http || it.tls.is_some()));
    if gets_all || spec.listen.iter().all(|listen| listen.hosts.is_empty()) {
        findings
            .add("domains", MISSING, "`domains` requires `hosts`")
            .help("add the name that customers point their domains at: `hosts = [\"edge.shop.example\"]`");
        return;
    }
    let all_tls = || spec.listen.iter().flat_map(|listen| &listen.tls);
    let (has_acme, has_internal) = (all_tls().any(|tls| tls.acme), all_tls().any(|tls| tls.internal));
    if has_acme && has_internal {
        findings
            .add(
                "domains",
                CONTRADICTION,
                "a domain has one certificate, but the app has `acme` and `internal`",
            )
            .help("use one of them on all ports");
    }
    for (index, text) in points_to.iter().enumerate().filter(|(_, text)| DnsTarget::parse(text).is_none()) {
        let message = format!("`{text}` is not a host name, an IP address or a network");
        findings.add(&format!("domains.points_to[{index}]"), WRONG_VALUE, message);
    }
    if points_to.len() > MAX_DNS_TARGETS {
        let message = format!("too many entries: {}; the limit is {MAX_DNS_TARGETS}", points_to.len());
        findings.add("domains.points_to", TOO_LARGE, message);
    }
    if has_acme && points_to.is_empty() && spec.dns_targets().is_empty() {
        findings
            .add("domains", MISSING, "no host of the app can be the target of a customer's DNS record")
            .help("name one: `points_to = [\"edge.shop.example\"]`");
    }
    let Some(url) = ask else { return };
    let rest = ["http://", "https://"].iter().find_map(|scheme| url.strip_prefix(scheme));
    let authority = rest.and_then(|rest| rest.split(['/', '?']).next());
    if !authority.is_some_and(is_authority)
        || !url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#')
    {
        findings
            .add("domains.ask", WRONG_VALUE, "`ask` is not an http or https URL without a user or a fragment")
            .help("write `ask = \"http://10.0.0.11:3000/allowed\"`");
    }
    if !has_acme && !has_internal {
        findings
            .add("domains.ask", CONTRADICTION, "`ask` requires certificates that the fleet obtains")
            .help("write `tls = { acme = true }`");
    }
}
