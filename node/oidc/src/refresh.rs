//! Refreshes the OAuth tokens of an OpenID Connect session. Only one refresh runs, even if many requests on several
//! nodes need it at the same time.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::time::{Instant, timeout_at};
use tracing::{debug, warn};

use crate::{
    Claim, Digest, Event, RefreshOutcome, RelyingParty,
    provider::ProviderError,
    session::{Session, Validity},
};

/// How long after the start of an OAuth token refresh the session's requests wait for its result. After that, requests
/// proceed with the session's old tokens.
const WAIT: Duration = Duration::from_secs(3);
/// How long a request waits for a token refresh while the OpenID provider is known to be failing. The wait is shorter
/// than usual but not zero, because the provider may have recovered, and may reject the user.
const WAIT_WHILE_FAILING: Duration = Duration::from_secs(1);
/// Maximum number of successive OIDC token refreshes that one request follows. A request with an outdated session
/// cookie reaches the current session by applying the result of each later refresh in turn. An older cookie is
/// rejected. Results are kept for an hour, so that takes tokens that live for about 30 s or less.
const CATCH_UP_MAX: usize = 128;
/// The type of a revocation for the cookies of a session whose claims have since changed. Its cutoff is the refresh count
/// of the last such cookie, instead of a time.
const OUTDATED_CLAIMS: &str = "outdated claims";

impl RelyingParty {
    /// Refreshes the tokens of an OpenID Connect session if that is due. Returns the session to use for the request,
    /// with its new cookie value if it was refreshed; `None` if the session has ended.
    pub(crate) async fn keep_fresh(
        self: &Arc<Self>,
        mut session: Session,
        now: u64,
    ) -> Option<(Session, Option<String>)> {
        let mut cookie = None;
        for _ in 0..CATCH_UP_MAX {
            match session.validity(&self.settings, now) {
                Validity::Valid => return Some((session, cookie)),
                Validity::Expired => return None,
                Validity::RefreshDue => match self.wait_for_refresh(&session, now).await {
                    RefreshOutcome::Refreshed(sealed) => {
                        (session, cookie) = (self.open_session(&sealed)?, Some(sealed));
                    }
                    RefreshOutcome::Rejected => return None,
                    RefreshOutcome::Unavailable if self.has_outdated_claims(&session) => return None,
                    RefreshOutcome::Unavailable => return Some((session, cookie)),
                },
            }
        }
        None
    }

    fn has_outdated_claims(&self, session: &Session) -> bool {
        let key = Digest::of(&self.settings, &[OUTDATED_CLAIMS, &session.id]);
        self.store.is_revoked([key], session.refresh_count)
    }

    /// Starts refreshing the tokens of an OpenID Connect session, unless a refresh is already running, and waits for
    /// the outcome. Waits only briefly if the OpenID provider is known to be failing.
    async fn wait_for_refresh(self: &Arc<Self>, session: &Session, now: u64) -> RefreshOutcome {
        let key = Digest::of(&self.settings, &["refresh", &session.id, &session.refresh_count.to_string()]);
        loop {
            let finished = pin!(self.store.refresh_finished.notified());
            let started = match self.store.claim_locally(key) {
                Claim::Finished(outcome) => return outcome,
                Claim::Busy(since) => since,
                Claim::Granted => {
                    self.tasks
                        .spawn_on(Arc::clone(self).run_refresh(key, session.clone(), now), &self.runtime);
                    Instant::now()
                }
            };
            let wait = if self.provider.transport.is_failing() { WAIT_WHILE_FAILING } else { WAIT };
            if started.elapsed() >= wait {
                return RefreshOutcome::Unavailable;
            }
            // The start moves once the other nodes have granted their leases.
            let _elapsed = timeout_at(started + wait, finished).await;
        }
    }

    /// Refreshes the tokens of an OpenID Connect session, unless another node is already doing so.
    ///
    /// If the provider rejects the refresh, the session is revoked as in a logout. Sessions stay valid while the
    /// provider is unreachable, so the session's cookie could otherwise be used again during a later outage. For the
    /// same reason, a change of the claims is recorded, for longer than the result of the refresh is kept.
    async fn run_refresh(self: Arc<Self>, key: Digest, session: Session, now: u64) {
        let refresh = Box::pin(self.refresh(session.clone(), now));
        let has_changed = |sealed: &str| {
            self.open_session(sealed).is_some_and(|new| !new.has_claims_of(&session, &self.settings))
        };
        let _logged = match self.store.refresh_once(key, refresh).await {
            Some(RefreshOutcome::Rejected) => self.revoke_sessions(session.ids().collect()).await,
            Some(RefreshOutcome::Refreshed(sealed)) if has_changed(&sealed) => {
                self.revoke([OUTDATED_CLAIMS, &session.id], session.refresh_count).await
            }
            Some(RefreshOutcome::Refreshed(_) | RefreshOutcome::Unavailable) | None => return,
        };
    }

    async fn refresh(&self, session: Session, now: u64) -> RefreshOutcome {
        let (app, secret) = (&self.settings.realm, (self.secrets)().client_secret);
        let token = session.refresh_token.clone().unwrap_or_default();
        let tokens = self.provider.refresh(&token, &session.subject, &secret, now).await;
        let sealed = tokens.and_then(|tokens| {
            // The session would keep its earlier claims from UserInfo.
            if tokens.userinfo.is_none() && self.has_outdated_claims(&session) {
                return Err(ProviderError::Unavailable("UserInfo failed".to_owned()));
            }
            self.seal_session(&session.refreshed(tokens, &self.settings, now))
                .map_err(ProviderError::InvalidToken)
        });
        let (event, outcome) = match sealed {
            Ok(sealed) => (Event::Refresh, RefreshOutcome::Refreshed(sealed)),
            Err(ProviderError::InvalidGrant(error)) => {
                debug!(app, error, "the OIDC provider rejected a refresh token");
                (Event::RefreshRejected, RefreshOutcome::Rejected)
            }
            Err(error @ ProviderError::InvalidToken(_)) => {
                warn!(app, %error, "failed to refresh an OIDC session; it ends");
                (Event::RefreshRejected, RefreshOutcome::Rejected)
            }
            Err(ProviderError::Unavailable(error)) => {
                if self.provider.may_log_failure() {
                    warn!(app, error, "failed to refresh an OIDC session; it continues with its old tokens");
                }
                (Event::RefreshFailed, RefreshOutcome::Unavailable)
            }
        };
        (self.on_event)(event);
        outcome
    }
}
