//! Certificates that every node serves with, by name.
//!
//! Only closed clusters have any. What clients are shown stands here in clear text; private keys are sealed before they
//! come here (`node/src/security/seal.rs`). Like what `trust` has, these types are written to the log as JSON.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ApplyResult, Blob, Fleet, LogPosition, Object, OrderChange, Timestamp};
use crate::{Rejection, Reply};

/// Most certificates that [`CertificateChange::Put`] lets a fleet have. Version 0.2 knows no other limit.
pub const CERTIFICATES_MAX: usize = 10_000;
/// Most certificates of a fleet: all of them are in the memory of every node.
const BULK_CERTIFICATES_MAX: usize = 100_000;

/// A certificate with its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    /// PEM of the certificate, and behind each certificate that of its issuer.
    pub chain: String,
    /// PEM of the private key, sealed with the data key of the cluster.
    pub key: Blob,
    pub origin: Origin,
    /// When the fleet got it, on the fleet's clock. Whoever puts it leaves this out.
    #[serde(default)]
    pub since: Timestamp,
}

/// Where a certificate comes from, which says who renews it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// Somebody brought it, and brings the next one.
    Imported,
    /// The fleet has ordered it from an authority, and renews it.
    Ordered,
    /// The fleet has signed it itself, and renews it.
    Internal,
}

/// The fleet's own authority, for hosts that no other one knows. It is not the one that nodes and users are known by.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Root {
    /// PEM of its certificate, which clients have to believe.
    pub certificate: String,
    /// PEM of its private key, sealed.
    pub key: Blob,
}

/// A change of the certificates of a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum CertificateChange {
    /// Adds a certificate, or replaces the one of the same name.
    Put {
        name: String,
        certificate: Certificate,
    },
    /// Adds or replaces several certificates, each under its name.
    PutAll {
        certificates: Vec<(String, Certificate)>,
    },
    Remove {
        name: String,
    },
    /// Changes what the fleet orders.
    Order(OrderChange),
    /// Gives the fleet an authority of its own. It has one for good: clients believe it.
    Found(Root),
}

impl Fleet {
    /// The certificate that the fleet has for a host: one under its very name, or under that of a wildcard above it.
    pub fn certificate_for(&self, host: &str) -> Option<&Arc<Certificate>> {
        let wildcard = || host.split_once('.').map(|(_, wildcard)| format!("*.{wildcard}"));
        self.certificates.get(host).or_else(|| self.certificates.get(&wildcard()?))
    }

    /// The change that stores one certificate, in a form that older members know as long as that has room for it.
    pub fn put_certificate(&self, name: String, certificate: Certificate) -> CertificateChange {
        match self.certificates.len() < CERTIFICATES_MAX || self.certificates.contains_key(&name) {
            true => CertificateChange::Put { name, certificate },
            false => CertificateChange::PutAll { certificates: vec![(name, certificate)] },
        }
    }

    pub(super) fn change_certificates(&mut self, at: LogPosition, change: &CertificateChange) -> ApplyResult {
        if self.trust.is_none() {
            return Err(certificate_rejection("the cluster is open: it keeps no keys"));
        }
        match change {
            CertificateChange::Put { name, certificate } => {
                self.put_certificates(at, &[(name, certificate)], CERTIFICATES_MAX)?;
            }
            CertificateChange::PutAll { certificates } => {
                let certificates: Vec<_> =
                    certificates.iter().map(|(name, certificate)| (name, certificate)).collect();
                self.put_certificates(at, &certificates, BULK_CERTIFICATES_MAX)?;
            }
            CertificateChange::Remove { name } => {
                if self.certificates.remove(name).is_none() {
                    return Err(certificate_rejection(&format!("there is no certificate {name}")));
                }
                self.teams.remove_owner(&Object::Certificate(name.clone()));
                self.record_event(at, None, None, format!("certificate {name} is gone"));
            }
            CertificateChange::Order(change) => return self.change_orders(at, change),
            CertificateChange::Found(_) if self.root.is_some() => {
                return Err(certificate_rejection("the fleet has an authority of its own already"));
            }
            CertificateChange::Found(root) => {
                self.root = Some(Arc::new(root.clone()));
                self.record_event(at, None, None, "the fleet has an authority of its own".to_owned());
            }
        }
        Ok(Reply::Done)
    }

    fn put_certificates(
        &mut self,
        at: LogPosition,
        certificates: &[(&String, &Certificate)],
        max: usize,
    ) -> Result<(), Rejection> {
        let added = certificates.iter().filter(|(name, _)| !self.certificates.contains_key(*name)).count();
        if added > 0 && self.certificates.len() + added > max {
            return Err(certificate_rejection("there are too many certificates"));
        }
        for &(name, certificate) in certificates {
            self.certificates
                .insert(name.clone(), Arc::new(Certificate { since: at.time, ..certificate.clone() }));
            self.orders.remove(name);
        }
        let event = match certificates {
            [] => return Ok(()),
            [(name, _)] if added == 0 => format!("certificate {name} is replaced"),
            [(name, _)] => format!("certificate {name} is there"),
            [(name, _), rest @ ..] => format!("certificate {name} and {} more are stored", rest.len()),
        };
        self.record_event(at, None, None, event);
        Ok(())
    }
}

fn certificate_rejection(reason: &str) -> Rejection {
    Rejection::Untrusted { why: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, Change, Command, Timestamp, Trust, codec};

    fn write(fleet: &mut Fleet, change: CertificateChange) -> ApplyResult {
        let change = Change::By { who: "ann".to_owned(), change: Box::new(Change::Certificate(change)) };
        let batch = Batch(vec![Command { request: None, time: Timestamp(1), change }]);
        let decoded = codec::decode_batch(&codec::encode_batch(&batch)).unwrap();
        fleet.apply(fleet.index + 1, &decoded.0[0])
    }

    #[test]
    fn certificates_are_stored_by_name_and_require_a_cluster_with_mtls() {
        let put = |chain: &str| CertificateChange::Put {
            name: "shop".to_owned(),
            certificate: Certificate {
                chain: chain.to_owned(),
                key: Blob(vec![7]),
                origin: Origin::Imported,
                since: Timestamp(1),
            },
        };
        let remove = || CertificateChange::Remove { name: "shop".to_owned() };
        let mut fleet = Fleet::default();
        fleet.cluster.id = crate::ClusterId("c1".to_owned());
        write(&mut fleet, put("a")).unwrap_err();
        fleet.trust = Some(Arc::new(Trust::default()));
        write(&mut fleet, remove()).unwrap_err();
        write(&mut fleet, put("a")).unwrap();
        write(&mut fleet, put("b")).unwrap();
        assert_eq!(fleet.certificates["shop"].chain, "b");
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap(), fleet, "a snapshot has them");
        write(&mut fleet, remove()).unwrap();
        assert!(fleet.certificates.is_empty());
        let create_ca =
            |name: &str| CertificateChange::Found(Root { certificate: name.to_owned(), key: Blob(vec![1]) });
        write(&mut fleet, create_ca("one")).unwrap();
        write(&mut fleet, create_ca("two")).unwrap_err();
        let decoded = codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap();
        assert_eq!(decoded.root.unwrap().certificate, "one");
        let audited: Vec<_> = fleet.audit.iter().map(|entry| entry.what.as_str()).collect();
        assert_eq!(
            audited[2..5],
            ["put certificate shop", "put certificate shop", "remove certificate shop"]
        );
    }
}
