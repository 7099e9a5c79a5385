//! Plans how to restore secrets, certificates, the ACME account and the internal CA from a backup. If the cluster
//! already has an item of the same name, that item is kept, except for the keys that a new cluster has made itself.
//!
//! These items are restored before the apps. Otherwise the leader would see an app without its certificate, and order a
//! new one.

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{
    Blob, Certificate, CertificateChange, Change, GrantKind, Object, OrderChange, Origin, Root, TrustChange,
};

use super::{RestorePlanner, is_same_cluster, live_apps};

const ENCRYPTED: &str = "it is encrypted for the cluster that created the backup";
const DIFFERS: &str = "the cluster has a different one under this name, which is kept";

impl RestorePlanner<'_> {
    pub(super) fn restore_keys(&mut self) {
        self.restore_recovery_key();
        self.restore_secrets();
        self.restore_internal_ca();
        self.restore_certificates();
        self.restore_acme();
        self.restore_fallback_account();
    }

    /// Whether the cluster has been created to replace that of the backup.
    fn is_new_cluster(&self) -> bool {
        live_apps(&self.fleet).next().is_none() && !is_same_cluster(&self.fleet, self.backup)
    }

    /// A new cluster adopts the backup's recovery key in place of the one from `cluster init`: that is the key which has
    /// just proved to survive a disaster.
    fn restore_recovery_key(&mut self) {
        let [current, saved] =
            [&self.fleet, self.backup].map(|fleet| fleet.trust.as_ref()?.recovery_recipient.clone());
        let adopts =
            self.keyring.has_backup_key() && (current.is_none() || self.is_new_cluster()) && current != saved;
        if let Some(recipient) = saved.filter(|_| adopts) {
            self.restore_item(
                "recovery key".to_owned(),
                Change::Trust(TrustChange::SetRecoveryKey { recipient }),
            );
        }
    }

    fn restore_secrets(&mut self) {
        for (name, sealed) in self.backup.trust.iter().flat_map(|trust| &trust.secrets) {
            let what = format!("secret {name}");
            if let Some(current) = self.fleet.trust.as_ref().and_then(|trust| trust.secrets.get(name)) {
                if self.keyring.differ(current, sealed) {
                    self.warn(&what, DIFFERS.to_owned());
                }
                continue;
            }
            match self.reseal(sealed) {
                Some(sealed) => {
                    let change = Change::Trust(TrustChange::PutSecret { name: name.clone(), sealed });
                    self.restore_owned(&Object::Secret(name.clone()), GrantKind::Secret, name, change);
                }
                None => {
                    self.add_missing(&what, format!("{ENCRYPTED}; add it with `flotilla secret put {name}`"))
                }
            }
        }
    }

    fn restore_internal_ca(&mut self) {
        const WHAT: &str = "internal CA";
        let Some(root) = &self.backup.root else { return };
        let change = match &self.fleet.root {
            None => CertificateChange::Found,
            Some(current) if current.certificate == root.certificate => return,
            Some(_) if self.is_new_cluster() => CertificateChange::ReplaceRoot,
            Some(_) => {
                let reason = "the cluster already has a different one, which clients must trust: see `flotilla cert ca`";
                return self.warn(WHAT, reason.to_owned());
            }
        };
        match self.reseal(&root.key) {
            Some(key) => {
                let root = Root { certificate: root.certificate.clone(), key };
                self.restore_item(WHAT.to_owned(), Change::Certificate(change(root)));
            }
            None if self.backup.certificates.values().any(|saved| saved.origin == Origin::Internal) => {
                let reason =
                    format!("{ENCRYPTED}; clients must trust a new one, which `flotilla cert ca` prints");
                self.add_missing(WHAT, reason);
            }
            None => {}
        }
    }

    fn restore_certificates(&mut self) {
        for (name, saved) in &self.backup.certificates {
            let (what, is_imported) = (format!("certificate {name}"), saved.origin == Origin::Imported);
            if let Some(current) = self.fleet.certificates.get(name) {
                if is_imported && current.chain != saved.chain {
                    self.warn(&what, DIFFERS.to_owned());
                }
                continue;
            }
            if self.needs_reissue(saved) {
                continue;
            }
            match self.reseal(&saved.key) {
                Some(key) => {
                    let certificate = Certificate { key, ..Certificate::clone(saved) };
                    let change = CertificateChange::put(name.clone(), certificate);
                    let object = Object::Certificate(name.clone());
                    self.restore_owned(&object, GrantKind::Certificate, name, Change::Certificate(change));
                }
                None if is_imported => {
                    self.add_missing(
                        &what,
                        format!("{ENCRYPTED}; add it with `flotilla cert import {name}`"),
                    );
                }
                // The leader orders or signs a new one.
                None => {}
            }
        }
    }

    /// Whether a managed certificate must be issued again: it has expired, or was signed by a different internal CA.
    fn needs_reissue(&self, certificate: &Certificate) -> bool {
        let has_expired = || {
            let now = i64::try_from(self.now.wall.0 / 1000).unwrap_or(i64::MAX);
            CertificateInfo::of(&certificate.chain).is_some_and(|facts| facts.not_after <= now)
        };
        let [current, saved] =
            [&self.fleet, self.backup].map(|fleet| fleet.root.as_ref().map(|root| &root.certificate));
        match certificate.origin {
            Origin::Imported => false,
            Origin::Ordered => has_expired(),
            Origin::Internal => current != saved || has_expired(),
        }
    }

    fn restore_acme(&mut self) {
        let Some(saved) = &self.backup.issuer else { return };
        let order = |change| Change::Certificate(CertificateChange::Order(change));
        if self.fleet.issuer.is_none() {
            self.restore_item(
                "[acme]".to_owned(),
                order(OrderChange::Issuer { settings: saved.settings.clone() }),
            );
        }
        let needs_account = self.fleet.issuer.as_ref().is_some_and(|current| {
            current.account.is_empty()
                && current.settings.directory == saved.settings.directory
                && current.settings.external_account == saved.settings.external_account
        });
        if needs_account
            && !saved.account.is_empty()
            && let Some(account) = self.reseal(&saved.account)
        {
            self.restore_item("ACME account".to_owned(), order(OrderChange::Account { account }));
        }
    }

    pub(super) fn reseal(&mut self, sealed: &Blob) -> Option<Blob> {
        let resealed = self.keyring.reseal(sealed);
        self.plan.has_undecrypted |= resealed.is_none();
        resealed
    }

    pub(super) fn restore_item(&mut self, what: String, change: Change) {
        match self.attempt(change) {
            Ok(_) => self.plan.keys.push(what),
            Err(reason) => self.add_missing(&what, reason),
        }
    }
}
