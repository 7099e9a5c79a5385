//! TLS certificates that all nodes serve, by name.
//!
//! Only clusters with mTLS store certificates. Chains are stored in clear text; private keys are sealed (encrypted)
//! before they reach the store (`node/core/src/security/seal.rs`). Like the types in `security`, these are written to the log
//! as JSON.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    ApplyResult, Blob, Fleet, LogPosition, Object, OrderChange, Timestamp,
    migration::wire::certificates::LegacyPut,
};
use crate::{Rejection, Reply};

/// Maximum number of certificates in a cluster. Every node holds all of them in memory.
const CERTIFICATES_MAX: usize = 100_000;

/// A TLS certificate chain and its encrypted private key, as stored in the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    /// The certificate chain in PEM, leaf first, each certificate followed by its issuer.
    pub chain: String,
    /// The private key in PEM, encrypted with the cluster's data key.
    pub key: Blob,
    pub origin: Origin,
    /// The ACME directory of its CA, if it was ordered while there was a fallback CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// When the certificate was stored, on the cluster's monotonic clock. Set by the state machine, not by the
    /// proposer.
    #[serde(default)]
    pub since: Timestamp,
}

/// Where a certificate comes from, which determines who renews it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// The certificate was uploaded by a user, who is responsible for renewing it.
    Imported,
    /// The certificate was issued by an ACME server and is renewed automatically.
    Ordered,
    /// The certificate was issued by the cluster's internal CA and is renewed automatically.
    Internal,
}

/// The cluster's internal CA, for hosts that no public CA can validate. It is separate from the cluster CA, which
/// authenticates nodes and users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Root {
    /// The CA certificate in PEM, which clients must trust.
    pub certificate: String,
    /// The CA's private key in PEM, encrypted with the cluster's data key.
    pub key: Blob,
}

/// A change to the cluster's certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[expect(
    clippy::large_enum_variant,
    reason = "the settings of a CA are large, and few changes exist at a time"
)]
pub enum CertificateChange {
    /// Only replayed, never proposed.
    #[serde(rename = "put")]
    LegacyPut(LegacyPut),
    /// Adds or replaces several certificates, each under its name.
    PutAll {
        certificates: Vec<(String, Certificate)>,
    },
    Remove {
        name: String,
    },
    /// A Raft command that updates the cluster's ACME state: the issuer, the account or a certificate order.
    Order(OrderChange),
    /// Creates the cluster's internal CA, which issues certificates for apps' host names. It is refused if there is one,
    /// because clients trust that.
    Found(Root),
    /// Replaces the internal CA of a cluster without apps with that of a backup, and removes what the old one signed.
    ReplaceRoot(Root),
}

impl CertificateChange {
    /// Adds a certificate, or replaces the one of the same name.
    pub fn put(name: String, certificate: Certificate) -> Self {
        Self::PutAll { certificates: vec![(name, certificate)] }
    }
}

impl Fleet {
    /// The certificate stored under the host's exact name, or else under the wildcard name that covers the host.
    pub fn certificate_for(&self, host: &str) -> Option<&Arc<Certificate>> {
        let wildcard = || host.split_once('.').map(|(_, wildcard)| format!("*.{wildcard}"));
        self.certificates.get(host).or_else(|| self.certificates.get(&wildcard()?))
    }

    pub(super) fn change_certificates(&mut self, at: LogPosition, change: &CertificateChange) -> ApplyResult {
        if self.trust.is_none() {
            return Err(certificate_rejection("the cluster is insecure (no mTLS), so it stores no keys"));
        }
        match change {
            CertificateChange::LegacyPut(LegacyPut { name, certificate }) => {
                self.put_certificates(at, &[(name, certificate)], LegacyPut::CERTIFICATES_MAX)?;
            }
            CertificateChange::PutAll { certificates } => {
                let certificates: Vec<_> =
                    certificates.iter().map(|(name, certificate)| (name, certificate)).collect();
                self.put_certificates(at, &certificates, CERTIFICATES_MAX)?;
            }
            CertificateChange::Remove { name } => {
                if self.certificates.remove(name).is_none() {
                    return Err(certificate_rejection(&format!("there is no certificate {name}")));
                }
                self.teams.remove_owner(&Object::Certificate(name.clone()));
                self.record_event(at, None, None, format!("certificate {name} removed"));
            }
            CertificateChange::Order(change) => return self.change_orders(at, change),
            CertificateChange::Found(_) if self.root.is_some() => {
                return Err(certificate_rejection("the fleet already has an internal CA"));
            }
            CertificateChange::Found(root) => {
                self.root = Some(Arc::new(root.clone()));
                self.record_event(at, None, None, "internal CA created".to_owned());
            }
            CertificateChange::ReplaceRoot(_) if self.apps.values().any(|app| !app.deleted) => {
                return Err(certificate_rejection(
                    "the fleet has apps, whose clients may trust its internal CA",
                ));
            }
            CertificateChange::ReplaceRoot(root) => {
                let signed = self.certificates.iter().filter(|(_, it)| it.origin == Origin::Internal);
                for name in Vec::from_iter(signed.map(|(name, _)| name.clone())) {
                    self.certificates.remove(&name);
                    self.teams.remove_owner(&Object::Certificate(name));
                }
                self.root = Some(Arc::new(root.clone()));
                self.record_event(at, None, None, "internal CA replaced".to_owned());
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
            [(name, _)] if added == 0 => format!("certificate {name} replaced"),
            [(name, _)] => format!("certificate {name} added"),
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
        let put = |chain: &str| {
            CertificateChange::put(
                "shop".to_owned(),
                Certificate {
                    chain: chain.to_owned(),
                    key: Blob(vec![7]),
                    origin: Origin::Imported,
                    directory: None,
                    since: Timestamp(1),
                },
            )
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
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap(), fleet, "snapshot round trip");
        write(&mut fleet, remove()).unwrap();
        assert!(fleet.certificates.is_empty());
        let create_ca =
            |name: &str| CertificateChange::Found(Root { certificate: name.to_owned(), key: Blob(vec![1]) });
        write(&mut fleet, create_ca("one")).unwrap();
        write(&mut fleet, create_ca("two")).unwrap_err();
        let decoded = codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap();
        assert_eq!(decoded.root.unwrap().certificate, "one");
        let audited: Vec<_> = fleet.audit_after(0).into_iter().map(|entry| entry.what.as_str()).collect();
        assert_eq!(
            audited[2..5],
            ["put certificate shop", "put certificate shop", "remove certificate shop"]
        );
    }
}
