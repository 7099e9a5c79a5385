//! The commands and the state that were added after version 0.4.
//!
//! [`Change`] and [`Fleet`] are released and exhaustive, so they cannot grow. A new command is carried by a
//! [`Change::Tell`] without a source, which no version accepts from a client, and has its own tag in the log. New state
//! is a private field of [`super::PortReservations`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ApplyResult, Blob, Budgets, DomainChange, Domains, Fleet, Issuance, LogPosition};
use crate::{Change, Reply};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Extension {
    Domain(DomainChange),
    Budgets(Budgets),
    /// Stores the account with the fallback CA, as [`super::OrderChange::Account`] does for the first.
    FallbackAccount(Blob),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExtendedState {
    pub(crate) domains: Domains,
    pub(crate) issuance: Arc<Issuance>,
}

impl From<Extension> for Change {
    fn from(extension: Extension) -> Self {
        let message = serde_json::to_string(&extension).expect("all map keys serialize as strings");
        Self::Tell { source: String::new(), message }
    }
}

impl From<DomainChange> for Change {
    fn from(change: DomainChange) -> Self {
        Extension::Domain(change).into()
    }
}

impl Change {
    #[doc(hidden)]
    pub fn extension(&self) -> Option<Extension> {
        let Self::Tell { source, message } = self else { return None };
        source.is_empty().then(|| serde_json::from_str(message).ok()).flatten()
    }
}

impl Fleet {
    #[doc(hidden)]
    pub fn domains(&self) -> &Domains {
        &self.port_reservations.extended.domains
    }

    #[doc(hidden)]
    pub fn issuance(&self) -> &Issuance {
        &self.port_reservations.extended.issuance
    }

    #[doc(hidden)]
    pub fn domains_mut(&mut self) -> &mut Domains {
        &mut self.port_reservations.extended.domains
    }

    pub(super) fn apply_extension(&mut self, at: LogPosition, extension: Extension) -> ApplyResult {
        let issuance = &mut self.port_reservations.extended.issuance;
        match extension {
            Extension::Domain(change) => self.change_domains(at, change)?,
            Extension::Budgets(budgets) => Arc::make_mut(issuance).budgets = budgets,
            Extension::FallbackAccount(account) => Arc::make_mut(issuance).fallback_account = account,
        }
        Ok(Reply::Done)
    }
}
