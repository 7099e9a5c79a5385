//! Ends OpenID Connect sessions: at the user's request (RP-Initiated Logout 1.0), or at the provider's (Back-Channel
//! Logout 1.0).
//!
//! Deleting the session cookie from a browser does not invalidate copies of that cookie. Each logout is therefore also
//! recorded, until the sessions that it ends would have expired.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tracing::{debug, warn};

use crate::{
    Digest, Endpoint, Event, RelyingParty, Request, Response, Revocation, message::form_value,
    provider::logout_token::LoggedOut, session::Session,
};

/// Maximum length of an ID token that is sent as `id_token_hint`, in bytes. Servers commonly limit URLs to 8 KiB.
const HINT_BYTES_MAX: usize = 7_000;
/// How long the record of an OpenID Connect logout is kept beyond the expiry of the sessions that it ended, to allow
/// for clock skew between nodes.
const CLOCK_MARGIN: Duration = Duration::from_secs(300);

impl RelyingParty {
    pub(crate) fn is_logged_out(&self, session: &Session) -> bool {
        self.store.is_revoked(self.revocation_keys(session), session.issued_at)
    }

    /// Returns the lookup keys for checking whether an OpenID Connect session has been logged out: digests of its id,
    /// its `sid` or the lack of one, and its `sub`.
    pub(crate) fn revocation_keys(&self, session: &Session) -> impl Iterator<Item = Digest> {
        let at_provider: [&str; 2] = match &session.provider_session {
            Some(id) => ["sid", id],
            None => ["sub without sid", &session.subject],
        };
        let ids = [["session", &session.id], at_provider, ["sub", &session.subject]];
        ids.into_iter().map(|kind_and_id| Digest::of(&self.settings, &kind_and_id))
    }

    /// Handles a logout request: ends the user's OpenID Connect session on all nodes, and redirects the browser to the
    /// provider's logout page.
    pub(crate) async fn log_out(&self, request: &Request<'_>, others: &[&Self]) -> Response {
        let is_embedded =
            request.header("sec-fetch-dest").is_some_and(|kind| !matches!(kind, "document" | "empty"));
        if request.header("sec-fetch-site") == Some("cross-site") || request.is_prefetch() || is_embedded {
            let link = ("Sign out", &*self.path_of(Endpoint::Logout, request));
            return Response::page(200, "Sign out", "Do you want to sign out of this site?", &[link]);
        }
        let session = self.session_of(request);
        let endings: Vec<_> =
            others.iter().chain([&self]).map(|client| client.end_session(request)).collect();
        let deletions = join_all(endings).await.concat();
        let after = self
            .settings
            .logout_redirect
            .as_ref()
            .map(|path| format!("{}{}{path}", request.origin, request.base));
        let response = match self.end_session_url(session.as_ref(), after.as_deref()).await.or(after) {
            Some(url) => Response::redirect(url),
            None => {
                let text =
                    "You are signed out of this site, but may still be signed in at the identity provider.";
                Response::page(
                    200,
                    "Signed out",
                    text,
                    &[("Sign in", &self.path_of(Endpoint::Login, request))],
                )
            }
        };
        response.with_cookies(deletions)
    }

    /// Revokes the request's session. Returns the `Set-Cookie` values that delete it, even if that has failed.
    pub(crate) async fn end_session(&self, request: &Request<'_>) -> Vec<String> {
        if let Some(session) = self.session_of(request).filter(|session| !self.is_logged_out(session)) {
            self.count_logout(&self.revoke_sessions(session.ids().collect()).await);
        }
        self.cookies(request).delete_all()
    }

    /// Handles an OpenID Connect back-channel logout: verifies the `logout_token` in the request's form body, and ends
    /// the sessions that it identifies.
    pub(crate) async fn log_out_by_token(&self, request: &Request<'_>, body: &[u8]) -> Response {
        let (token, secret) =
            (form_value(body, "logout_token").unwrap_or_default(), (self.secrets)().client_secret);
        let result = match self.provider.verify_logout_token(&token, &secret, request.now).await {
            Ok((LoggedOut::ProviderSession { id, subject }, issued_at)) => {
                let ids =
                    [Some(["sid", &id]), subject.as_deref().map(|subject| ["sub without sid", subject])];
                join_all(ids.into_iter().flatten().map(|id| self.revoke(id, issued_at)))
                    .await
                    .into_iter()
                    .collect()
            }
            Ok((LoggedOut::Subject(id), issued_at)) => self.revoke(["sub", &id], issued_at).await,
            Err(error) => {
                debug!(app = self.settings.realm, error, "rejected an OIDC logout token");
                Err(error)
            }
        };
        self.count_logout(&result);
        match result {
            Ok(()) => Response::empty(200),
            // Back-Channel Logout 1.0 §2.8 requires 400 for every failure.
            Err(description) => {
                let body =
                    json!({ "error": "invalid_request", "error_description": description }).to_string();
                Response { body, ..Response::empty(400) }
                    .with_header("Content-Type", "application/json".to_owned())
            }
        }
    }

    pub(crate) async fn revoke_sessions(&self, ids: Vec<&String>) -> Result<(), String> {
        join_all(ids.into_iter().map(|id| self.revoke(["session", id], u64::MAX))).await.into_iter().collect()
    }

    /// Records the logout of all OpenID Connect sessions that match an identifier and began at or before
    /// `issued_until`. `kind_and_id` is the identifier's type, such as `session` or `sub`, and its value.
    pub(crate) async fn revoke(&self, kind_and_id: [&str; 2], issued_until: u64) -> Result<(), String> {
        let longest = self.store.record_lifetime(&self.settings.realm, self.settings.session_lifetime);
        let (key, lifetime) = (Digest::of(&self.settings, &kind_and_id), longest + CLOCK_MARGIN);
        let result = self.store.revoke(Revocation { key, issued_until, lifetime }).await;
        result.map_err(|error| {
            warn!(app = self.settings.realm, %error, "failed to record an OIDC logout");
            error.to_string()
        })
    }

    fn count_logout(&self, result: &Result<(), String>) {
        (self.on_event)(if result.is_ok() { Event::Logout } else { Event::LogoutFailed });
    }

    /// Returns the OpenID provider's logout URL, which redirects the browser to `after`; `None` if the provider has no
    /// logout endpoint.
    async fn end_session_url(&self, session: Option<&Session>, after: Option<&str>) -> Option<String> {
        let metadata = self.provider.metadata().await.ok()?;
        let mut url = metadata.end_session_endpoint.clone()?;
        let hint = session.map(Session::id_token).filter(|token| token.len() <= HINT_BYTES_MAX);
        url.query_pairs_mut()
            .append_pair("client_id", &self.settings.client_id)
            .extend_pairs(hint.map(|token| ("id_token_hint", token)))
            .extend_pairs(after.map(|url| ("post_logout_redirect_uri", url)))
            // Cognito's name for it, which other providers ignore.
            .extend_pairs(after.map(|url| ("logout_uri", url)));
        Some(url.into())
    }
}
