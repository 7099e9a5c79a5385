//! Fetches ACME Renewal Information (ARI, RFC 9773): the CA's suggested renewal window for a certificate.

use std::time::Duration;

use flotilla_raft_store::{Authority, DomainCertificate, RenewalWindow, Timestamp};
use instant_acme::CertificateIdentifier;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tracing::debug;

use super::{AcmeClient, Cause, Failure, account::issuer_of, directory_of};
use crate::{later, timestamp};

/// Delay before polling for ACME renewal information again if the CA has none (RFC 9773 §4.3.3). If the CA was
/// unreachable, the shorter `POLL_AFTER_TEMPORARY_ERROR` applies.
const POLL_AFTER_ERROR: Duration = Duration::from_secs(6 * 3600);
const POLL_AFTER_TEMPORARY_ERROR: Duration = Duration::from_secs(15 * 60);
/// Minimum and maximum delay between polls for ACME renewal information. The CA's `Retry-After` is clamped to this
/// range.
const POLL_INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(24 * 3600));

pub(crate) struct RenewalInfo {
    /// The certificate renewal window suggested by the ACME CA, or `None` if it did not provide one.
    pub(crate) window: Option<(Timestamp, Timestamp)>,
    pub(crate) next_poll_after: Duration,
}

impl AcmeClient {
    pub(crate) async fn renewal_info(&self, name: &str) -> RenewalInfo {
        let fleet = self.replica.fleet();
        let certificate = fleet.certificates.get(name);
        let chain = certificate.map_or("", |it| &it.chain);
        let (window, delay) =
            match self.request_window(chain, certificate.and_then(|it| directory_of(&fleet, it))).await {
                Ok((window, delay)) => (Some(window), delay),
                Err(Failure { cause, message, retry_after, .. }) => {
                    debug!(certificate = name, error = message, "no renewal information");
                    let delay =
                        if cause == Cause::Temporary { POLL_AFTER_TEMPORARY_ERROR } else { POLL_AFTER_ERROR };
                    (None, retry_after.unwrap_or(delay))
                }
            };
        RenewalInfo { window, next_poll_after: delay.clamp(POLL_INTERVAL_BOUNDS.0, POLL_INTERVAL_BOUNDS.1) }
    }

    /// Returns `None` if the CA that issued the certificate provides no window.
    pub(crate) async fn domain_window(&self, certificate: &DomainCertificate) -> Option<RenewalWindow> {
        let ((start, end), delay) =
            self.request_window(&certificate.leaf, certificate.issuer.directory.as_deref()).await.ok()?;
        let poll_interval_ms =
            later(Timestamp(0), delay.clamp(POLL_INTERVAL_BOUNDS.0, POLL_INTERVAL_BOUNDS.1)).0;
        // A `Retry-After` with jitter must not change the record with every poll.
        Some(match certificate.renewal {
            Some(known)
                if (known.start, known.end) == (start, end)
                    && known.poll_interval_ms.abs_diff(poll_interval_ms) <= known.poll_interval_ms / 2 =>
            {
                known
            }
            Some(_) | None => RenewalWindow { start, end, poll_interval_ms },
        })
    }

    async fn request_window(
        &self,
        chain: &str,
        directory: Option<&str>,
    ) -> Result<((Timestamp, Timestamp), Duration), Failure> {
        let id = identifier(chain).ok_or_else(|| {
            Failure::new(Cause::Rejected, "the certificate has no authority key identifier")
        })?;
        let is_issuer = |authority: &Authority| {
            issuer_of(&self.replica.fleet(), *authority)
                .is_some_and(|it| directory == Some(&it.settings.directory))
        };
        let authority = Authority::ALL.into_iter().find(is_issuer);
        let authority =
            authority.ok_or_else(|| Failure::new(Cause::Temporary, "its CA is not configured"))?;
        // Only an order creates an account. During a restore, the certificates can arrive before their account.
        let session = self.existing_account(authority).await?;
        let session =
            session.ok_or_else(|| Failure::new(Cause::Temporary, "there is no ACME account yet"))?;
        let response = session.account.renewal_info(&id).await;
        let (info, delay) =
            response.map_err(|error| Failure::from_acme_error(&session.settings().directory, error))?;
        let window = info.suggested_window;
        Ok(((timestamp(window.start.unix_timestamp()), timestamp(window.end.unix_timestamp())), delay))
    }
}

/// Returns the ARI identifier (RFC 9773 §4.1) of the first certificate of a PEM chain.
pub(super) fn identifier(chain: &str) -> Option<CertificateIdentifier<'static>> {
    let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    Some(CertificateIdentifier::try_from(&der).ok()?.into_owned())
}
