//! Version 0.5 rejects unknown fields in certificates, orders and domains, and marks three values inside other strings.
//!
//! Log entries, snapshots and the last known good state have these marks until the cluster is finalized. The state in
//! memory never has them.

use std::sync::Arc;

use imbl::OrdMap;

use crate::{
    Authority, Certificate, CertificateChange, Change, Dns, DnsMismatch, Domain, DomainChange, Fleet,
    OpenOrder, Order, OrderChange, Origin,
};

/// Begins the last line of a chain, which names its CA.
const DIRECTORY_LINE: &str = "# ACME directory: ";
/// Ends the URL of an order at the fallback CA.
const FALLBACK_MARK: &str = "#fallback";
/// Begins the text of [`DnsMismatch::UnresolvedTarget`].
const UNRESOLVED_MARK: &str = "unknown: ";

#[derive(Clone, Copy)]
pub(super) enum To {
    Marks,
    Fields,
}

pub(super) trait Convert: Clone {
    /// Returns `None` if the value has that form already.
    fn convert(&self, to: To) -> Option<Self>;
}

impl Fleet {
    /// Gives the state the form in which it is stored.
    pub(crate) fn write_marks(&mut self) {
        if !self.is_finalized() {
            self.convert_marks(To::Marks);
        }
    }

    /// Reads them at any level, because the stored files need not be of the same moment.
    pub(crate) fn read_marks(&mut self) {
        self.convert_marks(To::Fields);
    }

    fn convert_marks(&mut self, to: To) {
        convert_values(&mut self.certificates, to);
        convert_values(&mut self.orders, to);
        let domains = self.domains.iter().filter_map(|(host, old)| Some((host.clone(), old.convert(to)?)));
        for (host, domain) in Vec::from_iter(domains) {
            self.domains.insert(&host, domain);
        }
    }
}

fn convert_values<T: Convert>(all: &mut OrdMap<String, Arc<T>>, to: To) {
    let converted = all.iter().filter_map(|(name, old)| Some((name.clone(), Arc::new(old.convert(to)?))));
    all.extend(Vec::from_iter(converted));
}

impl Convert for Certificate {
    fn convert(&self, to: To) -> Option<Self> {
        let (chain, directory) = match to {
            To::Marks => {
                (format!("{}\n{DIRECTORY_LINE}{}\n", self.chain.trim_end(), self.directory.as_ref()?), None)
            }
            // The chain of an import may have any text.
            To::Fields if self.origin != Origin::Ordered => return None,
            To::Fields => {
                let (pem, directory) = self.chain.rsplit_once(DIRECTORY_LINE)?;
                (pem.to_owned(), Some(directory.trim_end().to_owned()))
            }
        };
        Some(Self { chain, directory, ..self.clone() })
    }
}

impl Convert for OpenOrder {
    fn convert(&self, to: To) -> Option<Self> {
        let (authority, url) = match (to, self.authority) {
            (To::Marks, Authority::Fallback) => (Authority::First, format!("{}{FALLBACK_MARK}", self.url)),
            (To::Marks, Authority::First) => return None,
            (To::Fields, _) => (Authority::Fallback, self.url.strip_suffix(FALLBACK_MARK)?.to_owned()),
        };
        Some(Self { authority, url, ..self.clone() })
    }
}

impl Convert for DnsMismatch {
    fn convert(&self, to: To) -> Option<Self> {
        match (to, self) {
            (To::Marks, Self::UnresolvedTarget(error)) => {
                Some(Self::Answer(format!("{UNRESOLVED_MARK}{error}")))
            }
            (To::Fields, Self::Answer(text)) => {
                Some(Self::UnresolvedTarget(text.strip_prefix(UNRESOLVED_MARK)?.to_owned()))
            }
            (To::Marks, Self::Answer(_)) | (To::Fields, Self::UnresolvedTarget(_)) => None,
        }
    }
}

impl Convert for Order {
    fn convert(&self, to: To) -> Option<Self> {
        Some(Self { open: Some(self.open.as_ref()?.convert(to)?), ..self.clone() })
    }
}

impl Convert for Dns {
    fn convert(&self, to: To) -> Option<Self> {
        let Self::Differs { found, since } = self else { return None };
        Some(Self::Differs { found: found.convert(to)?, since: *since })
    }
}

impl Convert for Domain {
    fn convert(&self, to: To) -> Option<Self> {
        let (dns, order) = (self.dns.convert(to), self.order.as_ref().and_then(|order| order.convert(to)));
        (dns.is_some() || order.is_some()).then(|| Self {
            dns: dns.unwrap_or_else(|| self.dns.clone()),
            order: order.map(Box::new).or_else(|| self.order.clone()),
            ..self.clone()
        })
    }
}

impl<T: Convert> Convert for Vec<(String, T)> {
    fn convert(&self, to: To) -> Option<Self> {
        let convert =
            |(name, old): &(String, T)| (name.clone(), old.convert(to).unwrap_or_else(|| old.clone()));
        self.iter().any(|(_, old)| old.convert(to).is_some()).then(|| self.iter().map(convert).collect())
    }
}

impl Convert for Change {
    fn convert(&self, to: To) -> Option<Self> {
        let converted = match self.inner() {
            Self::Certificate(change) => Self::Certificate(change.convert(to)?),
            Self::Domain(change) => Self::Domain(change.convert(to)?),
            _ => return None,
        };
        let mut whole = self.clone();
        let mut inner = &mut whole;
        while let Self::By { change, .. } | Self::InTeam { change, .. } = inner {
            inner = change;
        }
        *inner = converted;
        Some(whole)
    }
}

impl Convert for CertificateChange {
    fn convert(&self, to: To) -> Option<Self> {
        Some(match self {
            Self::LegacyPut(put) => {
                let mut put = put.clone();
                put.certificate = put.certificate.convert(to)?;
                Self::LegacyPut(put)
            }
            Self::PutAll { certificates } => Self::PutAll { certificates: certificates.convert(to)? },
            Self::Order(OrderChange::Begin { host, order }) => {
                Self::Order(OrderChange::Begin { host: host.clone(), order: order.convert(to)? })
            }
            _ => return None,
        })
    }
}

impl Convert for DomainChange {
    fn convert(&self, to: To) -> Option<Self> {
        Some(match self {
            Self::Restore { domains } => Self::Restore { domains: domains.convert(to)? },
            Self::Dns { host, found } => {
                Self::Dns { host: host.clone(), found: Some(found.as_ref()?.convert(to)?) }
            }
            Self::BeginOrder { host, order } => {
                Self::BeginOrder { host: host.clone(), order: order.convert(to)? }
            }
            _ => return None,
        })
    }
}
