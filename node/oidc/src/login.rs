//! The authorization code flow (OpenID Connect Core §3.1). All data about a login in progress is encrypted into the
//! OAuth `state` parameter, so one node can finish a login that another has started.

use tracing::{debug, info, warn};
use url::{Url, form_urlencoded};

use crate::{
    Digest, Endpoint, Event, NoSession, RelyingParty, Request, Response,
    cookie::{LOGIN_SECONDS, LoginCookie},
    provider::{Authorization, LEEWAY_SECONDS, ProviderError},
    seal::random_token,
    session::{Session, Validity, seconds},
};

/// Time window for detecting OpenID Connect login loops, in seconds. A request without a session cookie this soon after
/// a completed login shows that the browser did not store the cookie. Redirecting it to the provider again would cause
/// an endless loop.
const LOOP_SECONDS: u64 = 10;
const PROVIDER_FAILED: &str =
    "The identity provider is unavailable, or its response is invalid. The proxy's log has the details.";
const SESSION_TOO_LARGE: &str = "Your account's data is too large for the session cookies, for example because you are in \
                                 many groups. Contact the administrator of this site.";

/// The state of an OpenID Connect login in progress, which is encrypted into the `state` parameter of the authorization
/// request.
#[derive(prost::Message)]
#[prost(skip_debug)]
struct LoginState {
    #[prost(string, tag = "1")]
    nonce: String,
    #[prost(string, tag = "2")]
    pkce_verifier: String,
    /// A random value that binds the OpenID Connect login to the browser that started it. The browser's login cookie
    /// must hold the same value when the login completes.
    #[prost(string, tag = "3")]
    binding: String,
    /// The local path and query to which the browser returns after the login.
    #[prost(string, tag = "4")]
    return_path: String,
    /// When the OpenID Connect login started, in Unix seconds.
    #[prost(uint64, tag = "5")]
    started_at: u64,
    /// Whether this OpenID Connect login is the automatic retry of one that failed. If it fails too, it is not retried
    /// again.
    #[prost(bool, tag = "6")]
    is_retry: bool,
    /// The id of the existing OpenID Connect session that this login replaces; empty if the browser had no session when
    /// the login started.
    #[prost(string, tag = "7")]
    replaces: String,
}

impl RelyingParty {
    /// Responds to a browser's page request that has no OIDC session by redirecting it to the OpenID provider's login,
    /// unless that would cause a redirect loop.
    pub async fn challenge(&self, request: &Request<'_>, reason: NoSession) -> Response {
        let cookies = self.cookies(request);
        let just_completed =
            cookies.login().filter(|login| request.now.abs_diff(login.completed_at) <= LOOP_SECONDS);
        match (reason, just_completed) {
            (NoSession::Missing, Some(login)) => {
                let text =
                    "The browser did not send the session cookie back. It may limit the size of cookies.";
                self.failure_page(request, 400, text, &request.return_path())
                    .with_cookies([cookies.set_login(&LoginCookie { completed_at: 0, ..login })])
            }
            (NoSession::Missing, None) | (NoSession::Ended, _) => {
                self.start_login(request, request.return_path()).await
            }
        }
    }

    /// Returns the 401 page for a request without a session that cannot be redirected. It links to the login.
    pub fn login_required_page(&self, request: &Request<'_>) -> Response {
        let login = self.login_url(request, &request.return_path());
        Response::page(401, "Sign-in required", "You are not signed in to this site.", &[("Sign in", &login)])
    }

    /// Returns the 403 page for a signed-in user who lacks a required claim. It links to a new login, which fetches the
    /// user's current claims, and to the logout.
    pub fn access_denied_page(&self, request: &Request<'_>) -> Response {
        let text = "Your account has no access to this page. If you have just been given access, sign in again. To use \
                    another account, sign out.";
        let login = self.login_url(request, &request.return_path());
        let logout = self.path_of(Endpoint::Logout, request);
        Response::page(403, "Access denied", text, &[("Sign in again", &login), ("Sign out", &logout)])
    }

    pub(crate) async fn start_login(&self, request: &Request<'_>, return_path: String) -> Response {
        let replaces = self.session_of(request).map(|session| session.id).unwrap_or_default();
        self.redirect_to_provider(request, LoginState { return_path, replaces, ..LoginState::default() })
            .await
    }

    /// Whether a request to the callback carries the state of a login that this client has started.
    pub fn has_started(&self, request: &Request<'_>) -> bool {
        self.state_of(request).is_some()
    }

    fn state_of(&self, request: &Request<'_>) -> Option<LoginState> {
        self.sealer(&state_purpose(request)).open(&request.parameter("state")?)
    }

    /// Handles the OpenID Connect login callback, and creates the user's session.
    pub(crate) async fn finish_login(&self, request: &Request<'_>, others: &[&Self]) -> Response {
        let Some(state) = self.state_of(request) else {
            let text = "The sign-in link is invalid or outdated.";
            return self.failure_page(request, 400, text, &request.local_path(""));
        };
        let back = Response::redirect(format!("{}{}", request.origin, state.return_path));
        let current = self.live_session(request);
        // A reload. The provider would revoke the tokens if it saw a code again (RFC 6749 §4.1.2).
        if current.as_ref().is_some_and(|it| it.id == self.session_id(request, &state)) {
            return back;
        }
        let has_other_login = current.as_ref().is_some_and(|it| it.id != state.replaces);
        match self.check_authorization_response(request).await {
            Ok(()) => {}
            // A provider may end the forms in other tabs with an error.
            Err(_) if has_other_login => return back,
            Err((status, text)) => return self.failure_page(request, status, &text, &state.return_path),
        }
        let cookies = self.cookies(request);
        let is_bound = cookies.login().is_some_and(|login| login.binding == state.binding);
        if !is_bound || request.now > state.started_at + LOGIN_SECONDS {
            let text = "The browser did not send the sign-in cookie back. Allow cookies for this site.";
            return self.restart_login(request, state, text).await;
        }
        match self.create_session(request, &state).await {
            Ok(mut session) => {
                // The tab that has just signed in as the same user may be loading its page with that cookie.
                let kept = current.as_ref().filter(|it| has_other_login && it.subject == session.subject);
                session.previous_id = kept.map(|it| it.id.clone());
                let mut session_cookies = match self.seal_session(&session) {
                    Ok(sealed) => self.session_cookies(request, &session, &sealed),
                    Err(error) => {
                        warn!(app = self.settings.realm, error, "OIDC login failed");
                        return self.failure_page(request, 502, SESSION_TOO_LARGE, &state.return_path);
                    }
                };
                (self.on_event)(Event::Login);
                let replaced = current.iter().flat_map(Session::ids);
                let replaced =
                    Vec::from_iter(replaced.filter(|id| Some(*id) != session.previous_id.as_ref()));
                let _logged = self.revoke_sessions(replaced).await;
                for other in others {
                    // A provider may give a user another `sub` for each client id (OpenID Connect Core §8).
                    if other.settings.issuer == self.settings.issuer
                        && other.settings.client_id == self.settings.client_id
                        && other.session_of(request).is_some_and(|it| it.subject != session.subject)
                    {
                        session_cookies.extend(other.end_session(request).await);
                    }
                }
                let login = LoginCookie { binding: state.binding, completed_at: request.now };
                back.with_cookies(session_cookies).with_cookies([cookies.set_login(&login)])
            }
            // The code is also spent if a node has crashed after it redeemed it.
            Err(ProviderError::InvalidGrant(error)) => {
                debug!(app = self.settings.realm, error, "the OIDC provider rejected an authorization code");
                let text = "The identity provider rejected the authorization code.";
                self.restart_login(request, state, text).await
            }
            // Gitea keeps one nonce for each user, so concurrent logins get that of the last.
            Err(ProviderError::InvalidToken(_)) if !state.is_retry => {
                self.restart_login(request, state, PROVIDER_FAILED).await
            }
            Err(error @ (ProviderError::InvalidToken(_) | ProviderError::Unavailable(_))) => {
                warn!(app = self.settings.realm, %error, "OIDC login failed");
                self.failure_page(request, 502, PROVIDER_FAILED, &state.return_path)
            }
        }
    }

    /// Returns the id of the session that a callback creates. After the back button, one state returns with another code.
    fn session_id(&self, request: &Request<'_>, state: &LoginState) -> String {
        let code = request.parameter("code").unwrap_or_default();
        format!("{:x}", Digest::of(&self.settings, &["login", &state.nonce, &code]).0)
    }

    /// Returns the session in the request's cookies, unless it has expired or was logged out.
    fn live_session(&self, request: &Request<'_>) -> Option<Session> {
        let session = self.session_of(request).filter(|session| !self.is_logged_out(session))?;
        (session.validity(&self.settings, request.now) != Validity::Expired).then_some(session)
    }

    /// Checks that the OpenID provider's redirect after a login carries an authorization code. The error holds the HTTP
    /// status and the message to show to the user.
    async fn check_authorization_response(&self, request: &Request<'_>) -> Result<(), (u16, String)> {
        // RFC 9207 §2.4.
        let issuer = request.parameter("iss");
        if let Some(issuer) = &issuer
            && !self.provider.is_named_by(issuer).await
        {
            return Err((400, "The response comes from another identity provider.".to_owned()));
        }
        if let Some(mut error) = request.parameter("error") {
            // Any site can link to this page, so it shows no free text.
            error.retain(|letter| letter.is_ascii_lowercase() || letter == '_');
            error.truncate(40);
            let description = request.parameter("error_description").unwrap_or_default();
            info!(app = self.settings.realm, error, ?description, "the OIDC provider refused a login");
            return Err((403, format!("The identity provider refused the sign-in: {error}.")));
        }
        if issuer.is_none() && self.provider.sends_issuer().await {
            return Err((400, "The response does not name its identity provider.".to_owned()));
        }
        request.parameter("code").map(drop).ok_or((400, "The response has no authorization code.".to_owned()))
    }

    /// Exchanges the OAuth authorization code for tokens at the OpenID provider, and returns the new session.
    async fn create_session(
        &self,
        request: &Request<'_>,
        state: &LoginState,
    ) -> Result<Session, ProviderError> {
        let (code, secret) = (request.parameter("code").unwrap_or_default(), (self.secrets)().client_secret);
        let authorization = self.authorization(request, state)?;
        let tokens = self.provider.exchange_code(authorization, &code, &secret, request.now).await?;
        let lacks_userinfo = tokens.userinfo.is_none();
        let session = Session::new(self.session_id(request, state), tokens, &self.settings, request.now);
        if lacks_userinfo && let Some(name) = session.missing_claim(&self.settings) {
            return Err(ProviderError::Unavailable(format!(
                "the UserInfo response is unusable, and the ID token lacks the required claim `{name}`"
            )));
        }
        // The user can remove the parameter from the URL (OpenID Connect Core §3.1.3.7).
        if let Some(max_age) = self.settings.params.get("max_age").and_then(|age| age.parse::<u64>().ok())
            && seconds(&session.claims(), "auth_time")
                < Some(state.started_at.saturating_sub(max_age).saturating_sub(LEEWAY_SECONDS))
        {
            return Err(ProviderError::InvalidToken(
                "`auth_time` is missing or exceeds `max_age`".to_owned(),
            ));
        }
        // The next request would start another login, without end.
        if session.validity(&self.settings, request.now) == Validity::Expired {
            return Err(ProviderError::InvalidToken(
                "it has expired, and cannot be passed on; check the clocks".to_owned(),
            ));
        }
        // Tokens state whole seconds, so a logout also covers the logins in the rest of its second.
        if self.is_logged_out(&session) {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            return Err(ProviderError::InvalidGrant("the user has just been logged out".to_owned()));
        }
        Ok(session)
    }

    /// Retries a failed OpenID Connect login by redirecting to the provider again, which needs no user input while the
    /// user is still signed in there. If the login was already a retry, responds with an error page that shows `text`.
    async fn restart_login(&self, request: &Request<'_>, state: LoginState, text: &str) -> Response {
        match state.is_retry {
            true => self.failure_page(request, 400, text, &state.return_path),
            false => self.redirect_to_provider(request, LoginState { is_retry: true, ..state }).await,
        }
    }

    async fn redirect_to_provider(&self, request: &Request<'_>, state: LoginState) -> Response {
        let cookies = self.cookies(request);
        let binding = cookies.login().map_or_else(random_token, |login| login.binding);
        let cookie = cookies.set_login(&LoginCookie { binding: binding.clone(), completed_at: 0 });
        let (nonce, pkce_verifier) = (random_token(), random_token());
        let state = LoginState { nonce, pkce_verifier, binding, started_at: request.now, ..state };
        let sealed = self.sealer(&state_purpose(request)).seal(&state);
        let url =
            async { self.provider.authorization_url(self.authorization(request, &state)?, &sealed).await };
        match url.await {
            Ok(url) => Response::redirect(url).with_cookies([cookie]),
            Err(error) => {
                debug!(app = self.settings.realm, %error, "failed to start an OIDC login");
                self.failure_page(request, 503, PROVIDER_FAILED, &state.return_path)
            }
        }
    }

    fn authorization<'a>(
        &self,
        request: &Request<'_>,
        state: &'a LoginState,
    ) -> Result<Authorization<'a>, ProviderError> {
        let redirect_uri = format!("{}{}", request.origin, self.path_of(Endpoint::Callback, request));
        // The provider compares the URI as a string, so it is not normalised.
        Url::parse(&redirect_uri)
            .map_err(|error| ProviderError::Unavailable(format!("invalid redirect URI: {error}")))?;
        Ok(Authorization { redirect_uri, nonce: &state.nonce, pkce_verifier: &state.pkce_verifier })
    }

    fn failure_page(&self, request: &Request<'_>, status: u16, text: &str, return_path: &str) -> Response {
        (self.on_event)(Event::LoginFailed);
        Response::page(
            status,
            "Sign-in failed",
            text,
            &[("Try again", &self.login_url(request, return_path))],
        )
    }

    /// Returns the local URL that starts a login, after which the browser returns to `return_path`.
    fn login_url(&self, request: &Request<'_>, return_path: &str) -> String {
        let query = form_urlencoded::Serializer::new(String::new()).append_pair("rd", return_path).finish();
        format!("{}?{query}", self.path_of(Endpoint::Login, request))
    }
}

/// Returns the context string used to encrypt the `state` parameter of an OpenID Connect login. It contains the site's
/// origin and path prefix, so that a `state` is valid only on the site where its login started.
fn state_purpose(request: &Request<'_>) -> String {
    format!("state {}{}", request.origin, request.base)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{
        message::tests::request,
        relying_party::tests::{renewal, start_requiring, start_with},
    };

    #[tokio::test]
    async fn max_age_is_verified() {
        for (time, is_accepted) in [(Some(840), true), (Some(839), false), (None, false)] {
            let mut settings = crate::seal::tests::settings();
            settings.params.insert("max_age".to_owned(), "100".to_owned());
            let party = start_with(settings, vec![renewal(json!({ "auth_time": time, "nonce": "" }))]);
            let state = super::LoginState { started_at: 1_000, ..Default::default() };
            assert_eq!(party.create_session(&request(&[]), &state).await.is_ok(), is_accepted, "{time:?}");
        }
    }

    #[tokio::test]
    async fn a_login_in_the_second_of_a_logout_is_repeated() {
        let party =
            start_requiring("sub", [5, 6].map(|iat| renewal(json!({ "iat": iat, "nonce": "" }))).into());
        party.revoke(["sub", "ann"], 5).await.unwrap();
        let first = party.create_session(&request(&[]), &Default::default()).await;
        assert!(matches!(first, Err(super::ProviderError::InvalidGrant(_))));
        assert!(party.create_session(&request(&[]), &Default::default()).await.is_ok());
    }

    #[tokio::test]
    async fn a_login_fails_instead_of_looping_if_the_id_token_to_pass_on_has_expired() {
        for (expires, is_accepted) in [(1_001, true), (1_000, false)] {
            let party = start_requiring("exp", vec![renewal(json!({ "exp": expires, "nonce": "" }))]);
            assert_eq!(party.create_session(&request(&[]), &Default::default()).await.is_ok(), is_accepted);
        }
    }
}
