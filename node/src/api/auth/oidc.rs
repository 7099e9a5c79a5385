//! The dashboard's OpenID Connect client: its secrets, its connections to the provider, and the sessions of its users.
//! The protocol itself is in [`flotilla_oidc`].

use std::{
    collections::BTreeMap,
    fmt,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use flotilla_oidc::{Environment, RelyingParty, Secrets, Settings, User};
use flotilla_raft_store::{Fleet, Object};
use flotilla_spec::decode_text;
use futures_util::FutureExt as _;
use http::{HeaderValue, Request, Response, header};
use http_body_util::Full;
use tokio_util::task::TaskTracker;
use tonic::{Code, Status};

use crate::{
    api::context::NodeContext,
    config::{ClientSecretSource, OidcConfig, Remote},
    error::status,
    host::{blocking, clock, http_client},
    security::{Caller, oidc_users},
    telemetry::metrics,
};

/// The URL path below which the dashboard's login, callback and logout endpoints are served.
pub(crate) const PATH: &str = "/oauth2";
/// The scope identifier (realm) of the dashboard's OpenID Connect sessions. A session is valid only in the realm that
/// created it, and an app's realm is its name. App names cannot contain a colon, so a session of an app is never valid
/// for the dashboard.
const REALM: &str = "flotilla:dashboard";
/// Maximum size of a response from the OpenID provider, in bytes. A hundred signing keys take about 100 KiB.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The OpenID Connect client with which users sign in to the dashboard.
pub(crate) struct OidcLogin {
    pub(crate) config: OidcConfig,
    party: Arc<RelyingParty>,
    secret: Arc<ClientSecret>,
    shared: NodeContext,
}

/// Why this node cannot sign users in to the dashboard, or read their sessions.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginUnavailable {
    #[error("single sign-on requires a secured (mTLS) cluster")]
    Insecure,
    #[error("the node is starting, and has not loaded the cluster's keys yet")]
    Starting,
    #[error("the client secret for single sign-on is unusable: {0:#}")]
    ClientSecret(anyhow::Error),
}

/// The session of a dashboard user who has signed in with OpenID Connect and has a role.
pub(crate) struct OidcSession {
    pub(crate) caller: Caller,
    user: User,
    login: Arc<OidcLogin>,
    /// The dashboard's OAuth client secret at the time when this login session's cookie was read. The session ends if
    /// the secret changes.
    client_secret: Option<String>,
}

/// Reads the dashboard's OAuth client secret. Updates of its cluster secret or file take effect.
struct ClientSecret {
    source: ClientSecretSource,
    from_file: OnceLock<Box<dyn Fn() -> String + Send + Sync>>,
    shared: NodeContext,
}

impl OidcLogin {
    /// Starts the dashboard's OpenID Connect client. Starting succeeds even if the provider is unreachable or the
    /// client secret is missing, so that neither problem keeps the node from starting.
    pub(crate) fn start(config: OidcConfig, shared: NodeContext) -> Arc<Self> {
        let source = config.client_secret.clone();
        let secret = Arc::new(ClientSecret { source, from_file: OnceLock::new(), shared: shared.clone() });
        let settings = Settings {
            realm: REALM.to_owned(),
            issuer: config.issuer.clone(),
            client_id: config.client_id.clone(),
            scopes: config.scopes.clone(),
            params: BTreeMap::new(),
            path: PATH.to_owned(),
            session_lifetime: config.session_lifetime,
            logout_redirect: Some("/".to_owned()),
            uses_userinfo: true,
            required_claims: [config.groups_claim.clone()].into(),
            keeps_access_token: false,
        };
        let (key, client_secret) = (shared.secrets.sticky_key().clone(), Arc::clone(&secret));
        let (scheme, ca) =
            (if config.issuer.starts_with("https:") { "https" } else { "http" }, config.ca.clone());
        let environment = Environment {
            secrets: Box::new(move || Secrets {
                cluster_key: key.current(),
                // The secret may be removed during a request. A random value then decrypts and verifies nothing.
                client_secret: client_secret.read().unwrap_or_else(|_| rand::random::<u128>().to_string()),
            }),
            http: Box::new(move |request| {
                let response = call_provider(request, scheme, ca.clone());
                response.map(|response| response.map_err(|error| format!("{error:#}"))).boxed()
            }),
            store: shared.proxy.oidc_sessions(),
            tasks: TaskTracker::new(),
            runtime: tokio::runtime::Handle::current(),
            on_event: Box::new(|event| metrics::record_dashboard_oidc_event(event.label())),
        };
        Arc::new(Self { config, party: RelyingParty::start(settings, environment), secret, shared })
    }

    /// Returns the OpenID Connect client (relying party) for the dashboard's single sign-on. Fails if the cluster does
    /// not use mTLS, or if this node does not have the secrets needed to encrypt and decrypt session cookies.
    pub(crate) fn relying_party(&self) -> Result<&Arc<RelyingParty>, LoginUnavailable> {
        // Anyone who reaches an insecure cluster can read the id from which its cookie key is derived.
        if !self.shared.is_secured() {
            return Err(LoginUnavailable::Insecure);
        }
        if !self.shared.secrets.is_loaded() {
            return Err(LoginUnavailable::Starting);
        }
        self.secret.read().map(|_| &self.party).map_err(LoginUnavailable::ClientSecret)
    }

    /// Maps a signed-in user to a role and a team. Fails with `PermissionDenied` if the user has no role.
    pub(crate) fn session_of(self: &Arc<Self>, user: User) -> Result<OidcSession, Status> {
        let fleet = self.shared.fleet();
        let caller =
            oidc_users::caller_of(&self.config, &user.claims, |team| has_team(fleet.as_deref(), team));
        let caller = caller.map_err(|reason| {
            let help = "`roles` in [admin.oidc] of node.toml maps groups to roles; after your groups have changed, \
                        sign in again";
            status(Code::PermissionDenied, &reason.to_string(), "E0707", help)
        })?;
        Ok(OidcSession { caller, user, login: Arc::clone(self), client_secret: self.secret.read().ok() })
    }
}

impl OidcSession {
    /// Whether a dashboard user's OpenID Connect session is still valid: it has not expired or been logged out, the
    /// OAuth client secret is unchanged, and the user's team still exists. `now` is in seconds since the Unix epoch.
    pub(crate) fn is_active(&self, fleet: Option<&Fleet>, now: u64) -> bool {
        let OidcLogin { party, secret, .. } = &*self.login;
        now < self.user.expires_at(party.settings())
            && !party.has_logged_out(&self.user)
            && secret.read().ok() == self.client_secret
            && !matches!(&self.caller, Caller::User { team: Some(team), .. } if !has_team(fleet, team))
    }

    /// Returns the time until the OpenID Connect tokens and claims of a dashboard session are due to be refreshed;
    /// `None` if they cannot be refreshed, or if their refresh has just failed.
    pub(crate) fn time_until_refresh(&self) -> Option<Duration> {
        Duration::from_secs(self.user.refresh_at()?).checked_sub(Duration::from_millis(clock::now().0))
    }
}

/// Formats a dashboard session without its tokens and secrets.
impl fmt::Debug for OidcSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OidcSession").field("caller", &self.caller).finish_non_exhaustive()
    }
}

impl From<LoginUnavailable> for Status {
    fn from(reason: LoginUnavailable) -> Self {
        let help = match reason {
            LoginUnavailable::Insecure => "`flotilla cluster secure` enables mTLS",
            LoginUnavailable::Starting => "try again in a moment",
            LoginUnavailable::ClientSecret(_) => {
                "check `client_secret` in [admin.oidc] of node.toml; tokens still work"
            }
        };
        status(Code::Unavailable, &reason.to_string(), "E0708", help)
    }
}

impl ClientSecret {
    fn read(&self) -> anyhow::Result<String> {
        match (&self.source, self.from_file.get()) {
            (ClientSecretSource::Cluster(name), _) => {
                // A team can create a secret under any free name, and could then end everybody's sessions at will.
                let (fleet, object) = (self.shared.fleet(), Object::Secret(name.clone()));
                let is_owned = fleet.is_some_and(|fleet| fleet.teams.team_of(&object).is_some());
                ensure!(!is_owned, "secret `{name}` belongs to a team");
                let content = self.shared.secrets.read(name);
                parse_secret(&content.with_context(|| format!("secret `{name}` does not exist"))?)
            }
            (ClientSecretSource::File(_), Some(secret)) => Ok(secret()),
            (ClientSecretSource::File(path), None) => {
                let parse = |content: &[u8]| parse_secret(content).map_err(|error| error.to_string());
                let watch = || self.shared.proxy.watch_credential("dashboard's client secret", path, parse);
                // Unauthenticated clients see this error, so it does not name the path.
                let secret = blocking::in_place(watch).map_err(anyhow::Error::msg)?;
                Ok(self.from_file.get_or_init(|| secret)())
            }
        }
    }
}

/// Returns the text of a client secret, without a byte order mark and surrounding whitespace.
fn parse_secret(content: &[u8]) -> anyhow::Result<String> {
    let text = decode_text(content).ok().map(|text| text.trim().to_owned());
    text.filter(|text| !text.is_empty()).context("it is empty or not text")
}

fn has_team(fleet: Option<&Fleet>, team: &str) -> bool {
    fleet.is_some_and(|fleet| fleet.teams.get(team).is_some())
}

/// Sends a request with an absolute URL to the OpenID provider. The URL must have the issuer's `scheme`, so that an
/// `https` issuer cannot name endpoints without TLS.
async fn call_provider(
    request: Request<Vec<u8>>,
    scheme: &str,
    ca: Option<PathBuf>,
) -> anyhow::Result<Response<Vec<u8>>> {
    let uri = request.uri().clone();
    ensure!(
        uri.scheme_str() == Some(scheme),
        "the provider's endpoints must have the same URL scheme as its issuer"
    );
    let authority = uri.authority().context("the URL has no host")?;
    let remote = Remote::parse(&format!("{scheme}://{authority}"), ca, None)?;
    let mut request = request.map(|body| Full::new(Bytes::from(body)));
    *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
    request.headers_mut().insert(header::HOST, authority.as_str().parse()?);
    // Firewalls in front of hosted providers reject requests without one.
    request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static("flotilla"));
    let exchange = async {
        let stream = remote.connect(b"http/1.1").await?;
        http_client::exchange(stream, request, RESPONSE_BYTES_MAX).await
    };
    Ok(exchange.await.with_context(|| format!("{}{}", remote.url(), uri.path()))?.map(Vec::from))
}
