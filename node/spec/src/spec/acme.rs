//! How the fleet orders certificates.

use serde::{Deserialize, Serialize};

/// Directory of Let's Encrypt. Nothing is asked there before somebody has agreed to its terms.
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// `[acme]`: the authority that certificates are ordered from (RFC 8555), once for the whole region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Acme {
    /// URL of the authority's directory.
    pub directory: String,
    /// Mail addresses for the authority.
    pub contact: Vec<String>,
    /// Whether you agree to the terms of the authority. Nothing is ordered without.
    pub terms_agreed: bool,
    /// Kind of the keys of certificates.
    pub key: KeyKind,
    /// Profile of certificates, as the authority names it; empty = its default.
    pub profile: String,
    /// Account that somebody has with the authority already; `None` = the fleet makes one.
    pub external_account: Option<ExternalAccount>,
    /// Authority that has signed the certificate of the directory's own server: `secret:NAME`, or a file on every node.
    /// Empty: those that the machine believes.
    pub ca: String,
    /// Ways to prove that a name is ours, the preferred one first.
    pub challenges: Vec<ChallengeKind>,
    /// Port of the nodes where requests arrive that the authority sends to port 80.
    pub http_port: u16,
    /// Port of the nodes where connections arrive that the authority makes to port 443.
    pub tls_port: u16,
}

/// An account with an authority that knows its customers (RFC 8555 §7.3.4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExternalAccount {
    /// Key identifier that the authority has told.
    pub id: String,
    /// The MAC key that belongs to it, in base64url: `secret:NAME`.
    pub key: String,
}

/// Kind of a private key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyKind {
    #[default]
    P256,
    P384,
}

/// A way to prove to an authority that a name is ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChallengeKind {
    /// An answer to a request on port 80 (RFC 8555 §8.3).
    #[serde(rename = "http-01")]
    Http,
    /// A certificate on port 443 (RFC 8737).
    #[serde(rename = "tls-alpn-01")]
    Tls,
    /// A record in the DNS, which a program of the node's operator sets (RFC 8555 §8.4).
    #[serde(rename = "dns-01")]
    Dns,
}

impl Default for Acme {
    fn default() -> Self {
        Self {
            directory: LETS_ENCRYPT.to_owned(),
            contact: Vec::new(),
            terms_agreed: false,
            key: KeyKind::P256,
            profile: String::new(),
            external_account: None,
            ca: String::new(),
            challenges: vec![ChallengeKind::Http, ChallengeKind::Tls, ChallengeKind::Dns],
            http_port: 80,
            tls_port: 443,
        }
    }
}

impl Acme {
    /// Returns what is wrong with the settings: the field, why, and what to write instead.
    pub fn find_error(&self) -> Option<(&'static str, &'static str, &'static str)> {
        let is_url = self.directory.starts_with("https://") && self.directory.len() > "https://".len();
        if !is_url {
            let help =
                "it begins with `https://`, as in \"https://acme-staging-v02.api.letsencrypt.org/directory\"";
            return Some(("directory", "this is not the URL of an authority's directory", help));
        }
        if !self.terms_agreed {
            let help = "read them, and write `terms_agreed = true`";
            return Some((
                "terms_agreed",
                "an authority gives certificates to those who agree to its terms",
                help,
            ));
        }
        if self.challenges.is_empty() {
            let help = "write `challenges = [\"http-01\"]`, or leave it out";
            return Some(("challenges", "there is no way to prove that a name is ours", help));
        }
        if self.contact.iter().any(|contact| !contact.contains('@')) {
            return Some((
                "contact",
                "a contact is a mail address",
                "write `contact = [\"ops@shop.example\"]`",
            ));
        }
        let is_plaintext = |account: &ExternalAccount| !account.key.starts_with("secret:");
        if self.external_account.as_ref().is_some_and(is_plaintext) {
            let help = "keep it with `flotilla secret put eab`, and write `key = \"secret:eab\"`";
            return Some(("external_account.key", "a key has no place in a spec", help));
        }
        None
    }
}
