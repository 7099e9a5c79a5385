//! Protobuf encoding of customer domains, for snapshots and the last known good state.

use std::{collections::BTreeMap, sync::Arc};

use super::{DecodeError, corrupt, read_app_name, read_json, write_json};
use crate::{Blob, Dns, Domain, DomainCertificate, Domains, IssuerChain, RenewalWindow, Timestamp};

pub(super) mod wire {
    use prost::Message;

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Domains {
        /// Each as JSON.
        #[prost(bytes = "vec", repeated, tag = "1")]
        pub(crate) issuers: Vec<Vec<u8>>,
        #[prost(message, repeated, tag = "2")]
        pub(crate) domains: Vec<Domain>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Domain {
        #[prost(string, tag = "1")]
        pub(crate) host: String,
        #[prost(string, tag = "2")]
        pub(crate) app: String,
        #[prost(uint64, tag = "3")]
        pub(crate) added_at: u64,
        #[prost(bool, tag = "4")]
        pub(crate) is_on_demand: bool,
        /// As JSON; absent if the records match.
        #[prost(bytes = "vec", optional, tag = "5")]
        pub(crate) dns: Option<Vec<u8>>,
        /// As JSON.
        #[prost(bytes = "vec", optional, tag = "6")]
        pub(crate) order: Option<Vec<u8>>,
        #[prost(message, optional, tag = "7")]
        pub(crate) certificate: Option<Certificate>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Certificate {
        #[prost(string, tag = "1")]
        pub(crate) leaf: String,
        /// An index of `Domains::issuers`.
        #[prost(uint32, tag = "2")]
        pub(crate) issuer: u32,
        #[prost(bytes = "vec", tag = "3")]
        pub(crate) key: Vec<u8>,
        #[prost(uint64, tag = "4")]
        pub(crate) not_before: u64,
        #[prost(uint64, tag = "5")]
        pub(crate) not_after: u64,
        #[prost(message, optional, tag = "6")]
        pub(crate) renewal: Option<Window>,
        #[prost(uint64, tag = "7")]
        pub(crate) since: u64,
        #[prost(uint32, tag = "8")]
        pub(crate) early_renewals: u32,
    }

    #[derive(Clone, Copy, PartialEq, Message)]
    pub(crate) struct Window {
        #[prost(uint64, tag = "1")]
        pub(crate) start: u64,
        #[prost(uint64, tag = "2")]
        pub(crate) end: u64,
        #[prost(uint64, tag = "3")]
        pub(crate) poll_interval_ms: u64,
    }
}

/// Returns `None` for no records, which leaves the field out.
pub(super) fn write<'a>(all: impl Iterator<Item = (&'a Arc<str>, &'a Arc<Domain>)>) -> Option<wire::Domains> {
    let (mut issuers, mut indexes) = (Vec::new(), BTreeMap::<*const IssuerChain, u32>::new());
    let mut write_certificate = |certificate: &DomainCertificate| {
        let DomainCertificate { leaf, issuer, key, not_before, not_after, renewal, since, early_renewals } =
            certificate;
        // `Domains` stores equal chains at one address.
        let issuer = *indexes.entry(Arc::as_ptr(issuer)).or_insert_with(|| {
            issuers.push(write_json(&**issuer));
            u32::try_from(issuers.len() - 1).expect("the number of domains is bounded")
        });
        wire::Certificate {
            leaf: leaf.clone(),
            issuer,
            key: key.0.clone(),
            not_before: not_before.0,
            not_after: not_after.0,
            renewal: renewal.map(|RenewalWindow { start, end, poll_interval_ms }| wire::Window {
                start: start.0,
                end: end.0,
                poll_interval_ms,
            }),
            since: since.0,
            early_renewals: *early_renewals,
        }
    };
    let domains = Vec::from_iter(all.map(|(host, domain)| {
        let Domain { app, added_at, is_on_demand, dns, order, certificate } = &**domain;
        wire::Domain {
            host: host.to_string(),
            app: app.to_string(),
            added_at: added_at.0,
            is_on_demand: *is_on_demand,
            dns: (*dns != Dns::Matches).then(|| write_json(dns)),
            order: order.as_ref().map(write_json),
            certificate: certificate.as_ref().map(&mut write_certificate),
        }
    }));
    (!domains.is_empty()).then_some(wire::Domains { issuers, domains })
}

pub(super) fn read_into(all: &mut Domains, wire: Option<wire::Domains>) -> Result<(), DecodeError> {
    let wire::Domains { issuers, domains } = wire.unwrap_or_default();
    let issuers: Vec<Arc<IssuerChain>> =
        issuers.iter().map(|json| read_json(json)).collect::<Result<_, _>>()?;
    let read_certificate = |wire: wire::Certificate| {
        let issuer =
            issuers.get(wire.issuer as usize).ok_or_else(|| corrupt("a certificate has no issuer"))?;
        Ok::<_, DecodeError>(DomainCertificate {
            leaf: wire.leaf,
            issuer: issuer.clone(),
            key: Blob(wire.key),
            not_before: Timestamp(wire.not_before),
            not_after: Timestamp(wire.not_after),
            renewal: wire.renewal.map(|wire::Window { start, end, poll_interval_ms }| RenewalWindow {
                start: Timestamp(start),
                end: Timestamp(end),
                poll_interval_ms,
            }),
            since: Timestamp(wire.since),
            early_renewals: wire.early_renewals,
        })
    };
    for wire::Domain { host, app, added_at, is_on_demand, dns, order, certificate } in domains {
        let domain = Domain {
            app: read_app_name(&app)?,
            added_at: Timestamp(added_at),
            is_on_demand,
            dns: dns.map_or(Ok(Dns::Matches), |json| read_json(&json))?,
            order: order.map(|json| read_json(&json)).transpose()?,
            certificate: certificate.map(read_certificate).transpose()?,
        };
        all.insert(&host, domain);
    }
    Ok(())
}
