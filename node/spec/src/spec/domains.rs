//! Customer domains: host names that are added to an app at run time, beside its spec.

use std::{net::IpAddr, time::Duration};

use ipnet::IpNet;

use crate::{
    AppSpec,
    normalize::to_ascii_host,
    table::{OFF, Table, secs},
    validate::is_host,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct CustomerDomains {
    /// Names, addresses or networks that a domain's DNS records must lead to; default with acme: the app's first host.
    #[setting(example = r#"["edge.shop.example", "203.0.113.7"]"#)]
    pub points_to: Vec<String>,
    /// A visit to an unknown name adds it if GET URL?domain=NAME returns a 2xx.
    #[setting(example = r#""http://10.0.0.11:3000/allowed""#)]
    pub ask: Option<String>,
    /// How long a handshake waits for a domain's first certificate.
    #[setting(default = secs(10), range = OFF..=secs(60))]
    pub wait: Duration,
}

/// An entry of [`CustomerDomains::points_to`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsTarget {
    Name(String),
    Network(IpNet),
}

impl DnsTarget {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok();
        network.map(Self::Network).or_else(|| parse_domain(text).ok().map(Self::Name))
    }
}

impl AppSpec {
    /// Where the DNS records of the app's domains must lead; empty if they are not checked.
    pub fn dns_targets(&self) -> Vec<DnsTarget> {
        let Some(domains) = &self.domains else { return Vec::new() };
        if !domains.points_to.is_empty() {
            return domains.points_to.iter().filter_map(|text| DnsTarget::parse(text)).collect();
        }
        let with_acme = self.listen.iter().filter(|listen| listen.tls.as_ref().is_some_and(|tls| tls.acme));
        with_acme.flat_map(|listen| &listen.hosts).filter_map(|host| DnsTarget::parse(host)).take(1).collect()
    }
}

/// Returns a customer's domain as clients send it: in ASCII and lower case, without a trailing dot.
pub fn parse_domain(text: &str) -> Result<String, String> {
    let ascii = to_ascii_host(text).to_ascii_lowercase();
    let name = ascii.strip_suffix('.').unwrap_or(&ascii);
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    let reason = match name.rsplit_once('.') {
        _ if name.contains('*') => "a wildcard belongs in the app's `hosts`",
        _ if name.contains(['/', ':']) => "write only the name, without a scheme, a port or a path",
        _ if !is_host(name) || name.contains('_') || name.ends_with('.') => {
            "expected a name such as shop.example"
        }
        None => "it has no top-level domain",
        Some((_, last)) if is_number(last) => "it is an IP address",
        Some(_) if name.ends_with(".app.internal") => "it is the identity of an app",
        Some(_) => return Ok(name.to_owned()),
    };
    Err(format!("invalid domain {:?}: {reason}", String::from_iter(text.chars().take(300))))
}

#[test]
fn a_domain_has_one_spelling() {
    for (text, expected) in [
        ("Shop.Example.", Ok("shop.example")),
        ("Müller.example", Ok("xn--mller-kva.example")),
        ("*.shop.example", Err("wildcard")),
        ("https://shop.example/", Err("only the name")),
        ("shop.example..", Err("expected")),
        ("a_b.example", Err("expected")),
        ("a b.example", Err("expected")),
        ("", Err("expected")),
        ("localhost", Err("top-level")),
        ("192.0.2.7", Err("IP address")),
        ("web.app.internal", Err("identity")),
    ] {
        match (parse_domain(text), expected) {
            (Ok(name), Ok(expected)) => assert_eq!(name, expected),
            (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
            (result, _) => panic!("{text}: {result:?}"),
        }
    }
}
