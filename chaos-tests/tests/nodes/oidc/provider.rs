//! Runs a real OpenID provider, npm's `oidc-provider`, through the script `testdata/oidc-provider.mjs`.
//!
//! The provider requires PKCE, rotates refresh tokens, and revokes the grant of one that is used twice. Its login form has
//! the input `#user` and the button `#login`, and its logout form the button `#logout`.
//!
//! | scope | claims |
//! |---|---|
//! | `email` | `email`, which is `NAME@example.com` |
//! | `groups` | `groups` |
//! | `profile` | `nickname`, which is the account's name; only at the UserInfo endpoint |
//!
//! | account | groups |
//! |---|---|
//! | `ann` | `staff`, `admins` |
//! | `bob` | `staff` |
//! | `eve` | none |
//! | `max` | `staff`, and more than 8 KB of random ones |

use std::{
    hash::{BuildHasher as _, RandomState},
    net::SocketAddr,
    process::Stdio,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_chaos_tests::{peers, process::SOON};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::Mutex,
    task::JoinSet,
    time::timeout,
};

/// The client secret of every client that is registered at the test's OpenID provider.
pub(crate) const CLIENT_SECRET: &str = "secret-of-the-test-client";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/oidc-provider.mjs");

/// A running OpenID provider, which is killed when this is dropped.
pub(crate) struct Provider {
    /// The provider's issuer URL, without a trailing slash.
    pub(crate) issuer: String,
    pipes: Mutex<(ChildStdin, Lines<BufReader<ChildStdout>>)>,
    _process: Child,
    _forwarding: JoinSet<()>,
}

/// The registration of a confidential client at the test's OpenID provider.
#[derive(Clone, Default)]
pub(crate) struct Client {
    pub(crate) id: String,
    pub(crate) redirect_uris: Vec<String>,
    pub(crate) post_logout_redirect_uris: Vec<String>,
    /// The URL to which the test's OpenID provider posts back-channel logout tokens. Its host must be one of the test's
    /// IP addresses.
    pub(crate) backchannel_logout_uri: Option<String>,
    /// Whether the test's OpenID provider issues no refresh tokens to this OAuth client.
    pub(crate) lacks_refresh_tokens: bool,
}

/// How the test's OpenID provider responds to requests. It keeps its sessions and tokens in every mode.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Mode {
    Up,
    /// The test's OpenID provider refuses connections.
    Down,
    /// The test's OpenID provider responds to every request with 503.
    Failing,
    /// The test's OpenID provider accepts requests, but neither processes them nor responds.
    Hanging,
    /// The test's OpenID provider delays the responses of its token endpoint, so that concurrent token refreshes
    /// overlap.
    SlowTokens,
    /// The test's OpenID provider processes requests to its token endpoint but never responds, so the tokens that it
    /// issues are lost.
    LosingTokens,
    /// The test OpenID provider responds to UserInfo requests with 403.
    DenyingUserInfo,
}

/// The numbers of requests that the test's OpenID provider has handled since its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Counters {
    /// The number of authorization codes that were exchanged for tokens.
    pub(crate) logins: u64,
    /// The number of refresh tokens that were exchanged for new tokens.
    pub(crate) refreshes: u64,
    /// The number of token requests that were rejected, for example for a reused refresh token.
    pub(crate) rejected: u64,
    /// The number of back-channel logout requests from the test's OpenID provider that a client (relying party) has
    /// accepted.
    pub(crate) backchannel_logouts: u64,
    /// The number of requests that the test's OpenID provider deliberately left without a response, in
    /// [`Mode::Hanging`] or [`Mode::LosingTokens`].
    pub(crate) stalled: u64,
}

impl Client {
    /// Returns the settings with which an OAuth client with one redirect URI is registered at the test's OpenID
    /// provider.
    pub(crate) fn new(id: &str, redirect_uri: &str) -> Self {
        Self { id: id.to_owned(), redirect_uris: vec![redirect_uri.to_owned()], ..Self::default() }
    }

    fn metadata(&self) -> Value {
        let refresh = (!self.lacks_refresh_tokens).then_some("refresh_token");
        let mut metadata = json!({
            "client_id": self.id,
            "client_secret": CLIENT_SECRET,
            "grant_types": refresh.into_iter().chain(["authorization_code"]).collect::<Vec<_>>(),
            "redirect_uris": self.redirect_uris,
            "post_logout_redirect_uris": self.post_logout_redirect_uris,
        });
        if let Some(uri) = &self.backchannel_logout_uri {
            metadata["backchannel_logout_uri"] = json!(uri);
            metadata["backchannel_logout_session_required"] = json!(true);
        }
        metadata
    }
}

impl Provider {
    /// Starts a test OpenID provider with the issuer URL `http://ADDRESS`. The address must be reserved for this test,
    /// such as an unused address of its test cluster. Returns `None` if the test is skipped because Node.js or the
    /// provider's package is not installed.
    pub(crate) async fn start(address: SocketAddr, clients: &[Client]) -> Option<Self> {
        Self::spawn(address, format!("http://{address}"), None, clients).await
    }

    /// Starts a provider like [`Provider::start`], but with HTTPS. `pem` holds its certificate and its key.
    pub(crate) async fn start_with_tls(
        address: SocketAddr,
        issuer: &str,
        pem: &str,
        clients: &[Client],
    ) -> Option<Self> {
        Self::spawn(address, issuer.to_owned(), Some(pem), clients).await
    }

    pub(crate) async fn set_mode(&self, mode: Mode) {
        self.call(json!(["setMode", format!("{mode:?}")])).await;
    }

    /// Sets the lifetime of the access tokens that the test's OpenID provider issues from now on. The default is one
    /// hour.
    pub(crate) async fn set_token_lifetime(&self, seconds: u32) {
        self.call(json!(["setTokenLifetime", seconds])).await;
    }

    /// Creates a user account at the test's OpenID provider, or replaces the groups of an existing one.
    pub(crate) async fn set_account(&self, name: &str, groups: &[&str]) {
        self.call(json!(["setAccount", name, groups])).await;
    }

    /// Creates an account at the test OpenID provider that belongs to the group `staff` and to random groups whose
    /// names total at least `bytes` bytes.
    pub(crate) async fn set_large_account(&self, name: &str, bytes: usize) {
        let random = RandomState::new();
        let group = |index| {
            let parts = [0, 1, 2].map(|part| random.hash_one((index, part)).to_be_bytes());
            URL_SAFE_NO_PAD.encode(parts.concat())
        };
        let groups: Vec<String> = (0..bytes.div_ceil(32)).map(group).collect();
        self.set_account(name, &groups.iter().map(String::as_str).chain(["staff"]).collect::<Vec<_>>()).await;
    }

    /// Deletes a user account at the test's OpenID provider, which then rejects the account's refresh tokens.
    pub(crate) async fn delete_account(&self, name: &str) {
        self.call(json!(["deleteAccount", name])).await;
    }

    /// Returns a signed OpenID Connect back-channel logout token that ends all sessions of `account` at the client
    /// `client_id`. The test provider only creates the token, and does not send it to the client.
    pub(crate) async fn logout_token(&self, client_id: &str, account: &str) -> String {
        self.call(json!(["logoutToken", client_id, account])).await.as_str().unwrap().to_owned()
    }

    pub(crate) async fn counters(&self) -> Counters {
        let counters = self.call(json!(["counters"])).await;
        let [logins, refreshes, rejected, backchannel_logouts, stalled] =
            ["logins", "refreshes", "rejected", "backchannelLogouts", "stalled"]
                .map(|name| counters[name].as_u64().unwrap());
        Counters { logins, refreshes, rejected, backchannel_logouts, stalled }
    }

    async fn spawn(
        address: SocketAddr,
        issuer: String,
        pem: Option<&str>,
        clients: &[Client],
    ) -> Option<Self> {
        let (node, package) = peers::node_with("oidc-provider")?;
        let mut command = Command::new(node);
        command.arg(SCRIPT).arg(package).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        // Node.js makes an inherited pipe non-blocking for all who share it, and their output would then be cut off.
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut errors = BufReader::new(process.stderr.take().unwrap()).lines();
        let mut forwarding = JoinSet::new();
        forwarding.spawn(async move {
            while let Ok(Some(line)) = errors.next_line().await {
                eprintln!("{line}");
            }
        });
        let pipes = (process.stdin.take().unwrap(), BufReader::new(process.stdout.take().unwrap()).lines());
        let settings = json!({
            "issuer": issuer,
            "host": address.ip().to_string(),
            "port": address.port(),
            "pem": pem,
            "clients": clients.iter().map(Client::metadata).collect::<Vec<_>>(),
        });
        let provider = Self { issuer, pipes: pipes.into(), _process: process, _forwarding: forwarding };
        provider.call(json!(["start", settings])).await;
        for (name, groups) in [("ann", &["staff", "admins"][..]), ("bob", &["staff"]), ("eve", &[])] {
            provider.set_account(name, groups).await;
        }
        provider.set_large_account("max", 9_000).await;
        Some(provider)
    }

    /// Sends a JSON command to the script that runs the test OpenID provider, and returns the script's reply.
    async fn call(&self, command: Value) -> Value {
        let (stdin, stdout) = &mut *self.pipes.lock().await;
        stdin.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        let reply = timeout(2 * SOON, stdout.next_line()).await.expect("the provider replies in time");
        serde_json::from_str(&reply.unwrap().expect("the provider has not exited")).unwrap()
    }
}
