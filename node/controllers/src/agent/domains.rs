//! Lets the proxy look up customer domains in the replicated state. A key is decrypted and parsed on first use.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use flotilla_proxy::{Proxy, certificate::store::Entry, domains::DomainRecords};
use flotilla_raft_store::{Domain, Domains, Fleet, Teams};
use flotilla_spec::AppName;
use tracing::error;

use crate::{
    certificates::domains::{is_settled, origin_of_certificate},
    security::{DataKey, DecryptedSecrets, app_certificates::kind_of, teams::allows_certificate_file},
};

/// Up to twice as many parsed certificates are kept. Then the half that was not used for longer is dropped.
const PARSED_MAX: usize = 10_000;

/// Each has the record that it was parsed from, and is `None` if that failed.
type Parsed = [HashMap<Box<str>, (Arc<Domain>, Option<Arc<Entry>>)>; 2];

#[derive(Clone, Default)]
pub(super) struct Records {
    domains: Domains,
    teams: Teams,
    key: Option<Arc<DataKey>>,
    parsed: Arc<Mutex<Parsed>>,
}

/// The records of a replaced process. It still routes requests, but needs no new certificate.
pub(super) struct Rerouted {
    pub(super) apps: HashMap<String, AppName>,
    pub(super) at_reload: Records,
}

impl Records {
    pub(super) fn new(fleet: &Fleet, secrets: &DecryptedSecrets) -> Self {
        let (domains, teams) = (fleet.domains.clone(), fleet.teams.clone());
        Self { domains, teams, key: secrets.data_key(), parsed: Arc::default() }
    }

    pub(super) fn publish(
        &mut self,
        fleet: &Fleet,
        secrets: &DecryptedSecrets,
        proxy: &Proxy,
        is_first: bool,
    ) {
        let key = secrets.data_key();
        let has_same_key = key.as_ref().map(Arc::as_ptr) == self.key.as_ref().map(Arc::as_ptr);
        if is_first
            || !has_same_key
            || !fleet.domains.is_shared_with(&self.domains)
            || fleet.teams != self.teams
        {
            (self.domains, self.teams, self.key) = (fleet.domains.clone(), fleet.teams.clone(), key);
            proxy.domains().set_records(self.clone());
        }
    }

    fn parse(&self, host: &str, domain: &Domain, key: &DataKey) -> Option<Arc<Entry>> {
        let certificate = domain.certificate.as_ref()?;
        let key = key.open(&certificate.key);
        let key =
            key.inspect_err(|error| error!(host, %error, "failed to decrypt the key of a domain")).ok()?;
        Entry::new(host, kind_of(origin_of_certificate(certificate)), &certificate.chain(), &key)
            .map(Arc::new)
    }
}

impl DomainRecords for Records {
    fn app(&self, host: &str) -> Option<AppName> {
        Some(self.domains.get(host)?.app.clone())
    }

    fn certificate(&self, host: &str) -> Option<Arc<Entry>> {
        let (domain, key) =
            self.domains.get(host).filter(|it| it.certificate.is_some()).zip(self.key.as_ref())?;
        let lock = || self.parsed.lock().unwrap_or_else(PoisonError::into_inner);
        let older = {
            let [recent, older] = &mut *lock();
            if let Some((_, entry)) = recent.get(host).filter(|(known, _)| Arc::ptr_eq(known, domain)) {
                return entry.clone();
            }
            older.remove(host).filter(|(known, _)| Arc::ptr_eq(known, domain))
        };
        let entry = older.map_or_else(|| self.parse(host, domain, key), |(_, entry)| entry);
        let [recent, older] = &mut *lock();
        if recent.len() >= PARSED_MAX {
            *older = std::mem::take(recent);
        }
        recent.insert(host.into(), (domain.clone(), entry.clone()));
        entry
    }

    fn is_settled(&self, host: &str) -> bool {
        self.domains.get(host).is_some_and(|domain| is_settled(domain))
    }

    fn allows_file(&self, app: &AppName, name: &str) -> bool {
        allows_certificate_file(&self.teams, app, name)
    }
}

impl DomainRecords for Rerouted {
    fn app(&self, host: &str) -> Option<AppName> {
        self.apps.get(host).cloned()
    }

    fn certificate(&self, host: &str) -> Option<Arc<Entry>> {
        self.at_reload.certificate(host)
    }

    fn is_settled(&self, host: &str) -> bool {
        self.at_reload.is_settled(host)
    }

    fn allows_file(&self, app: &AppName, name: &str) -> bool {
        self.at_reload.allows_file(app, name)
    }
}
