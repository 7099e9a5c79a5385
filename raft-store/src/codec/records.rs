//! Encodes the difference between two sets of certificates and domains, in parts of a bounded size.

use std::sync::Arc;

use imbl::{OrdMap, ordmap::DiffItem};
use prost::Message;

use super::{
    DecodeError, decode_message, domain, encode_message, fleet::wire::Record, read_json, write_json,
};
use crate::{Certificate, Domains};

const RECORDS_PER_PART: usize = 1_000;

/// The parts of a fleet's state that can have 100,000 entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    pub(crate) certificates: OrdMap<String, Arc<Certificate>>,
    pub(crate) domains: Domains,
}

#[derive(Clone, PartialEq, Message)]
struct Part {
    /// One without content was removed.
    #[prost(message, repeated, tag = "1")]
    certificates: Vec<Record>,
    #[prost(message, optional, tag = "2")]
    domains: Option<domain::wire::Domains>,
    #[prost(string, repeated, tag = "3")]
    removed_domains: Vec<String>,
}

impl Records {
    pub(crate) fn encode_changes<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = Vec<u8>> {
        let mut certificates =
            before.certificates.diff(&self.certificates).fuse().map(|change| match change {
                DiffItem::Add(name, new) | DiffItem::Update { new: (name, new), .. } => {
                    Record { name: name.clone(), content: write_json(&**new) }
                }
                DiffItem::Remove(name, _) => Record { name: name.clone(), content: Vec::new() },
            });
        let mut domains = self.domains.changed_since(&before.domains).fuse();
        std::iter::from_fn(move || {
            let changed = Vec::from_iter(domains.by_ref().take(RECORDS_PER_PART));
            let removed = changed.iter().filter(|(_, domain)| domain.is_none());
            let part = Part {
                certificates: certificates.by_ref().take(RECORDS_PER_PART).collect(),
                domains: domain::write(changed.iter().filter_map(|(host, domain)| Some((*host, (*domain)?)))),
                removed_domains: removed.map(|(host, _)| host.to_string()).collect(),
            };
            (part != Part::default()).then(|| encode_message(&part))
        })
    }

    pub(crate) fn apply_part(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        let Part { certificates, domains, removed_domains } = decode_message(bytes)?;
        for Record { name, content } in certificates {
            match content.is_empty() {
                true => self.certificates.remove(&name),
                false => self.certificates.insert(name, read_json(&content)?),
            };
        }
        removed_domains.iter().for_each(|host| self.domains.remove(host));
        domain::read_into(&mut self.domains, domains)
    }
}
