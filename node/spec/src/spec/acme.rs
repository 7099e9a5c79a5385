//! ACME settings, with which the fleet obtains certificates.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::table::{Table, secs};

/// Directory URL of Let's Encrypt. No request is sent there until the user has agreed to its terms of service.
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Its published limit of new orders for an account, in three hours.
const LETS_ENCRYPT_ORDERS_MAX: u32 = 300;

/// `[acme]`: the ACME CA that certificates are ordered from (RFC 8555). Applies to the whole region.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Acme {
    /// URL of the ACME directory.
    #[setting(default = LETS_ENCRYPT.into(), always_written)]
    pub directory: String,
    /// Email addresses for the account.
    #[setting(always_written, example = r#"["ops@shop.example"]"#)]
    pub contact: Vec<String>,
    /// You agree to the terms of the CA.
    #[setting(always_written, required, example = "true")]
    pub terms_agreed: bool,
    /// `"p384"`: key type of the certificates.
    #[setting(always_written)]
    pub key: KeyKind,
    /// Certificate profile; default: that of the CA.
    #[setting(always_written, example = r#""shortlived""#)]
    pub profile: String,
    /// External account binding (EAB), for CAs that require it.
    #[setting(always_written, example = r#"{ id = "kid-1", key = "secret:eab" }"#)]
    pub external_account: Option<ExternalAccount>,
    /// CA of the ACME server's own certificate, a secret or a file on each node; default: the system's.
    #[setting(always_written, example = r#""secret:acme-ca""#)]
    pub ca: String,
    /// Allowed challenge types, the preferred one first.
    #[setting(default = vec![ChallengeKind::Http, ChallengeKind::Tls, ChallengeKind::Dns], always_written)]
    pub challenges: Vec<ChallengeKind>,
    /// Port of the nodes to which a load balancer forwards port 80.
    #[setting(default = 80, always_written)]
    pub http_port: u16,
    /// Port of the nodes to which a load balancer forwards port 443.
    #[setting(default = 443, always_written)]
    pub tls_port: u16,
    /// New orders in each order_period; 0 = no limit; default: 300 for Let's Encrypt, otherwise no limit.
    #[setting(example = "300")]
    pub max_orders: Option<u32>,
    /// The time in which max_orders is replenished.
    #[setting(default = secs(3 * 3600))]
    pub order_period: Duration,
    /// DNS servers for the checks of customer domains, as IP or IP:PORT; default: those of the leader's system.
    #[setting(example = r#"["9.9.9.9"]"#)]
    pub dns_servers: Vec<String>,
    /// A second CA, for when the first is down, has no budget left, or has failed twice for a name.
    #[setting(table)]
    pub fallback: Option<FallbackCa>,
}

/// All other settings are those of the first CA.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct FallbackCa {
    /// URL of its ACME directory.
    #[setting(no_default, example = r#""https://acme.zerossl.com/v2/DV90""#)]
    pub directory: String,
    /// Certificate profile; default: that of the CA.
    #[setting(example = r#""classic""#)]
    pub profile: String,
    /// External account binding (EAB), for CAs that require it.
    #[setting(example = r#"{ id = "kid-2", key = "secret:fallback-eab" }"#)]
    pub external_account: Option<ExternalAccount>,
    /// CA of the ACME server's own certificate; default: the system's.
    #[setting(example = r#""secret:fallback-ca""#)]
    pub ca: String,
    /// New orders in each order_period, as for the first CA.
    #[setting(example = "100")]
    pub max_orders: Option<u32>,
}

/// Credentials for external account binding (RFC 8555 §7.3.4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExternalAccount {
    /// Key identifier that the CA issued for ACME external account binding.
    pub id: String,
    /// The base64url MAC key for ACME external account binding, as a reference: `secret:NAME`.
    pub key: String,
}

/// The key type of a certificate: P-256 or P-384.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyKind {
    #[default]
    P256,
    P384,
}

/// An ACME challenge type, by which the CA validates control of a host name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChallengeKind {
    /// The ACME `http-01` challenge: the key authorization is served over HTTP on port 80 (RFC 8555 §8.3).
    #[serde(rename = "http-01")]
    Http,
    /// The ACME `tls-alpn-01` challenge: a validation certificate is presented on port 443 (RFC 8737).
    #[serde(rename = "tls-alpn-01")]
    Tls,
    /// The ACME `dns-01` challenge: a DNS TXT record is published by a hook program that the node's operator provides
    /// (RFC 8555 §8.4).
    #[serde(rename = "dns-01")]
    Dns,
}

impl Acme {
    /// Returns the settings for orders from the fallback CA.
    pub fn of_fallback(&self) -> Option<Self> {
        let FallbackCa { directory, profile, external_account, ca, max_orders } = self.fallback.clone()?;
        Some(Self { directory, profile, external_account, ca, max_orders, fallback: None, ..self.clone() })
    }

    /// Returns `None` if there is no limit.
    pub fn order_limit(&self) -> Option<u32> {
        let published = (self.directory == LETS_ENCRYPT).then_some(LETS_ENCRYPT_ORDERS_MAX);
        self.max_orders.or(published).filter(|limit| *limit > 0)
    }

    pub fn dns_server_addresses(&self) -> Vec<SocketAddr> {
        let parse =
            |text: &String| text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| (ip, 53).into())).ok();
        self.dns_servers.iter().filter_map(parse).collect()
    }

    /// Returns the first error in the ACME settings, as (field, message, hint).
    pub fn find_error(&self) -> Option<(&'static str, &'static str, &'static str)> {
        let is_url = self.directory.starts_with("https://") && self.directory.len() > "https://".len();
        if !is_url {
            let help = "it must begin with `https://`, as in \"https://acme-staging-v02.api.letsencrypt.org/directory\"";
            return Some(("directory", "invalid ACME directory URL", help));
        }
        if !self.terms_agreed {
            let help = "read them, and write `terms_agreed = true`";
            return Some(("terms_agreed", "you must agree to the CA's terms of service", help));
        }
        if self.challenges.is_empty() {
            let help = "write `challenges = [\"http-01\"]`, or leave it out";
            return Some(("challenges", "at least one challenge type is required", help));
        }
        if self.contact.iter().any(|contact| !contact.contains('@')) {
            return Some((
                "contact",
                "a contact must be an email address",
                "write `contact = [\"ops@shop.example\"]`",
            ));
        }
        let is_plaintext = |account: &ExternalAccount| !account.key.starts_with("secret:");
        if self.external_account.as_ref().is_some_and(is_plaintext) {
            let help = "store it with `flotilla secret put eab`, and write `key = \"secret:eab\"`";
            return Some((
                "external_account.key",
                "the key must be a secret reference, not an inline value",
                help,
            ));
        }
        if self.order_period.is_zero() || self.order_period > secs(30 * 24 * 3600) {
            return Some((
                "order_period",
                "it must be above 0s and at most 30d",
                "write `order_period = \"3h\"`",
            ));
        }
        if self.dns_server_addresses().len() != self.dns_servers.len() {
            let help = "write `dns_servers = [\"9.9.9.9\"]`";
            return Some(("dns_servers", "a DNS server must be an IP address, with an optional port", help));
        }
        let fallback = self.of_fallback()?;
        if fallback.directory == self.directory {
            return Some(("fallback", "the fallback has the directory of the first CA", "name another CA"));
        }
        fallback.find_error().map(|(_, message, help)| ("fallback", message, help))
    }
}
