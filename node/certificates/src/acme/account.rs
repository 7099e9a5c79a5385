//! The fleet's ACME account. It is created when the CA is configured, updated when the contact address
//! changes, and replaced when the CA no longer accepts it.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_node_core::security::Credentials;
use flotilla_proxy::certificate;
use flotilla_raft_store::{Authority, Blob, Change, Fleet, IssuanceChange, Issuer, OrderChange};
use flotilla_spec::{Acme, ExternalAccount};
use instant_acme::{Account, AccountBuilder, Error, ExternalAccountKey, NewAccount};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tracing::{info, warn};

use super::{AcmeClient, Cause, Failure, http::HttpsTransport};

/// A restore stores the account just after the settings. An order does not wait for this.
const REGISTRATION_DELAY: Duration = Duration::from_secs(3);

/// An ACME account that is ready to send requests.
#[derive(Clone)]
pub(super) struct AccountSession {
    /// The cluster's ACME issuer settings at the time when the ACME account was loaded or created.
    issuer: Arc<Issuer>,
    pub(super) authority: Authority,
    pub(super) account: Account,
    stored: StoredAccount,
}

/// The ACME account data that is stored in [`Issuer::account`]: the account's credentials and its contact addresses.
#[derive(Clone, Serialize, Deserialize)]
struct StoredAccount {
    /// The contact URLs of the ACME account as registered with the CA, or `None` if unknown.
    #[serde(default)]
    contact: Option<Vec<String>>,
    /// What an account with the fallback CA is bound to. The state machine drops that of the first when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    external_account: Option<ExternalAccount>,
    #[serde(flatten)]
    credentials: Map<String, Value>,
}

impl StoredAccount {
    fn belongs_to(&self, settings: &Acme, authority: Authority) -> bool {
        // The directory may have been changed while the account was being created.
        let directory = self.credentials.get("directory").and_then(Value::as_str);
        directory.is_none_or(|directory| directory == settings.directory)
            && (authority == Authority::First || self.external_account == settings.external_account)
    }
}

impl AccountSession {
    pub(super) fn settings(&self) -> &Acme {
        &self.issuer.settings
    }
}

impl AcmeClient {
    /// Returns the stored ACME account, or `None` if there is none for the configured CA. Never creates one.
    pub(super) async fn existing_account(
        &self,
        authority: Authority,
    ) -> Result<Option<AccountSession>, Failure> {
        let mut cached = self.accounts[authority as usize].lock().await;
        self.load_session(&mut cached, &self.replica.fleet(), authority).await
    }

    /// Returns the stored ACME account, and registers a new one with the CA if there is none.
    pub(super) async fn existing_or_new_account(
        &self,
        authority: Authority,
    ) -> Result<AccountSession, Failure> {
        // The lock is held throughout, so that concurrent orders create only one account.
        let mut cached = self.accounts[authority as usize].lock().await;
        let fleet = self.replica.fleet();
        if let Some(session) = self.load_session(&mut cached, &fleet, authority).await? {
            return Ok(session);
        }
        let issuer = issuer_of(&fleet, authority).context("no CA is configured")?;
        let session = self.create_account(&fleet, &issuer.settings, authority).await?;
        Ok(cached.insert(session).clone())
    }

    /// Returns the cached ACME account session if the issuer settings are unchanged, and otherwise builds and caches
    /// one from the stored account.
    async fn load_session(
        &self,
        cached: &mut Option<AccountSession>,
        fleet: &Fleet,
        authority: Authority,
    ) -> Result<Option<AccountSession>, Failure> {
        let Some(issuer) = issuer_of(fleet, authority) else { return Ok(None) };
        if let Some(session) = cached.as_ref().filter(|session| session.issuer == issuer) {
            return Ok(Some(session.clone()));
        }
        let Some(stored) = load_account(&self.replica.credentials, fleet, &issuer, authority)? else {
            return Ok(None);
        };
        let credentials = serde_json::from_value(stored.credentials.clone().into());
        let credentials = credentials.context("failed to parse the ACME account")?;
        let builder = self.account_builder(fleet, &issuer.settings)?;
        let account = builder.from_credentials(credentials).await;
        let account = account.map_err(|error| Failure::from_acme_error(&issuer.settings.directory, error))?;
        Ok(Some(cached.insert(AccountSession { issuer, authority, account, stored }).clone()))
    }

    fn account_builder(&self, fleet: &Fleet, settings: &Acme) -> Result<AccountBuilder, Failure> {
        let roots =
            (!settings.ca.is_empty()).then(|| self.read_secret_or_file(fleet, &settings.ca)).transpose()?;
        let tls = certificate::client(roots).map_err(Failure::temporary)?;
        Ok(Account::builder_with_http(Box::new(HttpsTransport { tls, pacer: self.pacer.clone() })))
    }

    async fn create_account(
        &self,
        fleet: &Fleet,
        settings: &Acme,
        authority: Authority,
    ) -> Result<AccountSession, Failure> {
        let builder = self.account_builder(fleet, settings)?;
        let contact = contact_urls(settings);
        let new = NewAccount {
            contact: &contact.iter().map(String::as_str).collect::<Vec<_>>(),
            terms_of_service_agreed: settings.terms_agreed,
            only_return_existing: false,
        };
        let external = self.external_key(fleet, settings)?;
        let created = builder.create(&new, settings.directory.clone(), external.as_ref()).await;
        let (account, credentials) =
            created.map_err(|error| Failure::from_acme_error(&settings.directory, error))?;
        // A restore stores the settings first, and its account must not be replaced.
        if let Some(restored) = self.load_session(&mut None, &self.replica.fleet(), authority).await? {
            return Ok(restored);
        }
        let credentials = serde_json::to_value(credentials).and_then(serde_json::from_value);
        let stored = StoredAccount {
            contact: Some(contact),
            external_account: settings.external_account.clone().filter(|_| authority == Authority::Fallback),
            credentials: credentials.context("failed to encode the account")?,
        };
        let sealed = self.store_account(authority, &stored).await?;
        info!(account = account.id(), "ACME account created");
        Ok(AccountSession {
            issuer: Arc::new(Issuer { settings: settings.clone(), account: sealed }),
            authority,
            account,
            stored,
        })
    }

    async fn store_account(&self, authority: Authority, stored: &StoredAccount) -> anyhow::Result<Blob> {
        let account =
            self.replica.credentials.seal_content(&self.replica.fleet(), &serde_json::to_vec(stored)?)?;
        self.propose_account(authority, account.clone()).await?;
        Ok(account)
    }

    async fn propose_account(&self, authority: Authority, account: Blob) -> anyhow::Result<()> {
        match authority {
            Authority::First => self.propose(OrderChange::Account { account }).await,
            Authority::Fallback => {
                super::propose_change(
                    &self.replica,
                    Change::Issuance(IssuanceChange::FallbackAccount(account)),
                )
                .await
            }
        }
    }

    /// Registers the account, because the secret of an external account may lapse before the first order. Updates its contact
    /// addresses if the configured ones have changed (RFC 8555 §7.3.2).
    pub(crate) async fn update_account(&self, authority: Authority) -> Result<(), Failure> {
        let fleet = self.replica.fleet();
        let Some(issuer) = &issuer_of(&fleet, authority) else { return Ok(()) };
        let Some(stored) = load_account(&self.replica.credentials, &fleet, issuer, authority)? else {
            tokio::time::sleep(REGISTRATION_DELAY).await;
            return self.existing_or_new_account(authority).await.map(drop);
        };
        if stored.contact.unwrap_or_default() == contact_urls(&issuer.settings) {
            return Ok(());
        }
        let Some(session) = self.existing_account(authority).await? else { return Ok(()) };
        send_contact(&session)
            .await
            .map_err(|error| Failure::from_acme_error(session.account.id(), error))?;
        // Hold the lock so that the account is not replaced between the check and the write.
        let _guard = self.accounts[authority as usize].lock().await;
        if issuer_of(&self.replica.fleet(), authority).as_ref() == Some(&session.issuer) {
            self.store_account(
                authority,
                &StoredAccount { contact: Some(contact_urls(session.settings())), ..session.stored },
            )
            .await?;
            info!("ACME contact updated");
        }
        Ok(())
    }

    /// Discards the ACME account if a failed request was caused by the account being invalid. The next order then
    /// creates a new account.
    pub(super) async fn check_account(&self, session: &AccountSession, failure: Failure) -> Failure {
        let is_invalid = match failure.cause {
            Cause::AccountInvalid => true,
            // RFC 8555 §7.3.6: every request from a deactivated account is unauthorized, even an account update.
            Cause::Unauthorized => send_contact(session).await.is_err_and(|error| {
                let is_not_valid = matches!(error, Error::Str(_));
                is_not_valid
                    || matches!(
                        Failure::from_acme_error("", error).cause,
                        Cause::Unauthorized | Cause::AccountInvalid
                    )
            }),
            Cause::Temporary | Cause::RateLimited | Cause::Rejected | Cause::DnsCommand => false,
        };
        if !is_invalid {
            return failure;
        }
        let mut cached = self.accounts[session.authority as usize].lock().await;
        if let Some(current) = cached.take_if(|cached| cached.account.id() == session.account.id())
            && issuer_of(&self.replica.fleet(), session.authority) == Some(current.issuer)
        {
            warn!(
                account = session.account.id(),
                "the CA no longer accepts the ACME account; creating another"
            );
            // If the proposal fails, the next order detects the invalid account again.
            let _failed = self.propose_account(session.authority, Blob::default()).await;
        }
        let message = format!("{}; a new account will be created", failure.message);
        Failure { cause: Cause::AccountInvalid, message, ..failure }
    }

    fn external_key(&self, fleet: &Fleet, settings: &Acme) -> Result<Option<ExternalAccountKey>, Failure> {
        let Some(external) = &settings.external_account else { return Ok(None) };
        let key = mac_key(&self.read_secret_or_file(fleet, &external.key)?);
        let key = key.with_context(|| format!("{} is not base64url", external.key))?;
        Ok(Some(ExternalAccountKey::new(external.id.clone(), &key)))
    }
}

pub(super) fn issuer_of(fleet: &Fleet, authority: Authority) -> Option<Arc<Issuer>> {
    let first = fleet.issuer.as_ref()?;
    Some(match authority {
        Authority::First => first.clone(),
        Authority::Fallback => Arc::new(Issuer {
            settings: first.settings.of_fallback()?,
            account: fleet.issuance.fallback_account.clone(),
        }),
    })
}

/// Returns the stored ACME account, if there is one and it belongs to the issuer's settings.
fn load_account(
    credentials: &Credentials,
    fleet: &Fleet,
    issuer: &Issuer,
    authority: Authority,
) -> anyhow::Result<Option<StoredAccount>> {
    if issuer.account.is_empty() {
        return Ok(None);
    }
    let stored: StoredAccount = serde_json::from_slice(&credentials.unseal(fleet, &issuer.account)?)
        .context("failed to parse the ACME account")?;
    Ok(stored.belongs_to(&issuer.settings, authority).then_some(stored))
}

async fn send_contact(session: &AccountSession) -> Result<(), Error> {
    let contact = contact_urls(session.settings());
    session.account.update_contacts(&contact.iter().map(String::as_str).collect::<Vec<_>>()).await
}

fn contact_urls(settings: &Acme) -> Vec<String> {
    let url = |contact: &String| format!("mailto:{}", contact.trim_start_matches("mailto:"));
    settings.contact.iter().map(url).collect()
}

/// Decodes the MAC key of an external account binding (RFC 8555 §7.3.4).
pub(crate) fn mac_key(encoded: &[u8]) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(String::from_utf8_lossy(encoded).trim().trim_end_matches('=')).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_account_with_the_fallback_ends_with_its_external_account() {
        let bound_to = |id| json!({ "directory": "https://ca.test/", "external_account": { "id": id, "key": "secret:k" } });
        let stored: StoredAccount = serde_json::from_value(bound_to("old")).unwrap();
        let is_used =
            |id| stored.belongs_to(&serde_json::from_value(bound_to(id)).unwrap(), Authority::Fallback);
        assert_eq!(["old", "new"].map(is_used), [true, false]);
    }
}
