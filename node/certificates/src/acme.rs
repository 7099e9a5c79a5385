//! The ACME client (RFC 8555). It runs on the leader and commits each step to the Raft log before the next one, so that
//! a new leader can resume an order.

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use flotilla_node_core::{config::Config, raft::replica::Replica, security};
use flotilla_raft_store::{Certificate, CertificateChange, Change, Fleet, Order, OrderChange};
use tokio::{sync::Mutex, time::Instant};

use crate::{RoutesTo, desired::ordered_name, domains::Progress};

mod account;
mod dns;
mod failure;
mod http;
mod order;
mod renewal_info;

pub(crate) use account::mac_key;
pub(crate) use failure::{Cause, Failure};
pub(crate) use renewal_info::RenewalInfo;

/// Maximum size of a CA bundle or key file referenced by `[acme]`, in bytes.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The ACME client, shared by all certificate orders while this node is the Raft leader.
pub(crate) struct AcmeClient {
    pub(crate) replica: Arc<Replica>,
    config: Arc<Config>,
    routes_to: RoutesTo,
    /// The API holds this lock from the authorization of an import until it is committed.
    pub(crate) claim_changes: Arc<Mutex<()>>,
    /// By `Authority`.
    accounts: [Mutex<Option<account::AccountSession>>; 2],
    pacer: http::Pacer,
    /// By its URL, when an open order first failed under this leader.
    failing_since: Mutex<HashMap<String, Instant>>,
    pub(crate) progress: Arc<Progress>,
}

/// What an order is for, which decides where its state and its certificate are stored.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    /// A host in a spec.
    Host(&'a str),
    Domain(&'a str),
}

impl<'a> Subject<'a> {
    fn host(self) -> &'a str {
        let (Self::Host(host) | Self::Domain(host)) = self;
        host
    }

    pub(crate) fn order(self, fleet: &Fleet) -> Option<Order> {
        match self {
            Self::Host(host) => fleet.orders.get(host).map(|order| Order::clone(order)),
            Self::Domain(host) => fleet.domains.get(host)?.order.as_deref().cloned(),
        }
    }

    /// The present certificate from ACME, in PEM.
    fn certificate(self, fleet: &Fleet) -> Option<&str> {
        match self {
            Self::Host(host) => Some(&fleet.certificates.get(&ordered_name(fleet, host)?)?.chain),
            Self::Domain(host) => {
                let certificate = fleet.domains.get(host)?.certificate.as_ref()?;
                certificate.issuer.directory.is_some().then_some(&certificate.leaf)
            }
        }
    }

    /// The directory of the CA that has issued the present certificate.
    pub(crate) fn directory(self, fleet: &Fleet) -> Option<&str> {
        match self {
            Self::Host(host) => directory_of(fleet, fleet.certificates.get(&ordered_name(fleet, host)?)?),
            Self::Domain(host) => fleet.domains.get(host)?.certificate.as_ref()?.issuer.directory.as_deref(),
        }
    }
}

/// A certificate that names no CA counts as one from the first.
fn directory_of<'a>(fleet: &'a Fleet, certificate: &'a Certificate) -> Option<&'a str> {
    certificate.directory.as_deref().or_else(|| Some(&fleet.issuer.as_ref()?.settings.directory))
}

impl AcmeClient {
    pub(crate) fn new(
        replica: Arc<Replica>,
        config: Arc<Config>,
        routes_to: RoutesTo,
        claim_changes: Arc<Mutex<()>>,
        progress: Arc<Progress>,
    ) -> Self {
        let (accounts, pacer, failing_since) = Default::default();
        Self { replica, config, routes_to, claim_changes, accounts, pacer, failing_since, progress }
    }

    /// Reads the cluster secret that `name` refers to if it has the form `secret:NAME`, and otherwise a local file: the
    /// path `name` if it contains a `/`, or else `NAME.pem` in the node's certificate directory.
    fn read_secret_or_file(&self, fleet: &Fleet, name: &str) -> Result<Vec<u8>, Failure> {
        if let Some(secret) = name.strip_prefix(security::PREFIX) {
            let sealed = fleet.trust.as_ref().and_then(|trust| trust.secrets.get(secret));
            let sealed =
                sealed.ok_or_else(|| Failure::temporary(format!("there is no secret `{secret}`")))?;
            return Ok(self.replica.credentials.unseal(fleet, sealed)?);
        }
        let path = match name.contains('/') {
            true => PathBuf::from(name),
            false => self.config.certificates.join(format!("{name}.pem")),
        };
        flotilla_proxy::config_files::disk::read(&path, FILE_BYTES_MAX)
            .map_err(|error| Failure::temporary(format!("failed to read {}: {error}", path.display())))
    }

    async fn propose(&self, change: OrderChange) -> anyhow::Result<()> {
        propose(&self.replica, CertificateChange::Order(change)).await
    }
}

pub(crate) async fn propose(replica: &Replica, change: CertificateChange) -> anyhow::Result<()> {
    propose_change(replica, Change::Certificate(change)).await
}

pub(crate) async fn propose_change(replica: &Replica, change: Change) -> anyhow::Result<()> {
    match replica.propose(None, change).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(rejection)) => anyhow::bail!("{rejection}"),
        Err(error) => anyhow::bail!("{error}"),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Blob, Issuer, Origin, Timestamp};

    use super::*;

    #[test]
    fn a_certificate_is_from_the_first_ca_unless_it_names_another() {
        let settings = flotilla_spec::Acme::default();
        let (first, second) = (settings.directory.clone(), "https://two.test/dir");
        let issuer = Some(Arc::new(Issuer { settings, account: Blob::default() }));
        let mut fleet = Fleet { issuer, ..Fleet::default() };
        for (directory, expected) in [(Some(second.to_owned()), second), (None, first.as_str())] {
            let (chain, key) = (String::new(), Blob::default());
            let stored = Certificate { chain, key, origin: Origin::Ordered, directory, since: Timestamp(0) };
            fleet.certificates.insert("a.test".to_owned(), Arc::new(stored));
            assert_eq!(Subject::Host("a.test").directory(&fleet), Some(expected));
        }
    }
}
