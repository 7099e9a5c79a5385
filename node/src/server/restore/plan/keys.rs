//! Plans how secrets, certificates and `[acme]` come back. What the fleet has under the same name stays.
//!
//! Keys are sealed, and only the cluster that has sealed them can open them. Another one names what people must bring again.

use flotilla_raft_store::{
    Blob, Certificate, CertificateChange, Change, Fleet, OrderChange, Origin, TrustChange,
};

use super::Trial;

const SEALED: &str = "only the cluster that made the backup can open it";

impl Trial {
    /// `opens` says whether this cluster can open what is sealed.
    pub(super) fn restore_keys(&mut self, backup: &Fleet, opens: impl Fn(&Blob) -> bool) {
        for (name, sealed) in backup.trust.iter().flat_map(|trust| &trust.secrets) {
            if self.fleet.trust.as_ref().is_some_and(|trust| trust.secrets.contains_key(name)) {
                continue;
            }
            let what = format!("secret {name}");
            match opens(sealed) {
                true => self.put(
                    what,
                    Change::Trust(TrustChange::PutSecret { name: name.clone(), sealed: sealed.clone() }),
                ),
                false => self.miss(&what, format!("{SEALED}; `flotilla secret put {name}` brings it again")),
            }
        }
        for (name, certificate) in &backup.certificates {
            // The fleet orders or signs all others again by itself.
            if certificate.origin != Origin::Imported || self.fleet.certificates.contains_key(name) {
                continue;
            }
            let (what, certificate) = (format!("certificate {name}"), Certificate::clone(certificate));
            match opens(&certificate.key) {
                true => self.put(
                    what,
                    Change::Certificate(CertificateChange::Put { name: name.clone(), certificate }),
                ),
                false => self.miss(&what, format!("{SEALED}; `flotilla cert import {name}` brings it again")),
            }
        }
        if let (Some(issuer), None) = (&backup.issuer, &self.fleet.issuer) {
            let named = OrderChange::Issuer { settings: issuer.settings.clone() };
            self.put("[acme]".to_owned(), Change::Certificate(CertificateChange::Order(named)));
        }
        if self.fleet.root.is_none()
            && backup.certificates.values().any(|known| known.origin == Origin::Internal)
        {
            let why = format!("{SEALED}; clients have to believe a new one, which `flotilla cert ca` prints");
            self.miss("the internal authority", why);
        }
    }

    fn put(&mut self, what: String, change: Change) {
        match self.attempt(change) {
            Ok(_) => self.plan.keys.push(what),
            Err(why) => self.miss(&what, why),
        }
    }
}
