//! The JWKS that JWTs are verified against. It is a file, or is fetched and refreshed in the background.
//!
//! Worker threads read the latest key set without a lock. A token that no key verifies triggers a refresh, but at most
//! once every few seconds, so that made-up key IDs cannot cause one fetch each.

use std::{path::Path, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use flotilla_net::config_files::{
    self,
    trust::Entries,
    watch::{DisplayPath, strip_bom},
};
use flotilla_oidc::{
    jwt::KeySet,
    key_refresh::{FetchOutcome, KeyRefresh},
};
use flotilla_rules::model::KeyServer;
use flotilla_spec::Jwt;
use http::{Request, Uri, header};
use serde_json::Value;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    AuthContext, FetchStatus,
    http_client::{self, RedactedUri, RootCerts},
    state::{Key, Retained, Watched},
};
use crate::{app_group::Membership, upstream::TargetStatus};

/// Total timeout of one JWKS fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) enum Jwks {
    File(Arc<Watched<KeySet>>),
    Url(Arc<Fetcher>),
}

/// Owns the task that refreshes a JWKS.
pub(crate) struct Fetcher {
    remote: Arc<Remote>,
    _task: AbortOnDropHandle<()>,
}

struct Remote {
    status: FetchStatus,
    uri: Uri,
    roots: Option<Arc<RootCerts>>,
    membership: Arc<Membership>,
    latest: ArcSwapOption<Document>,
    refresh_requested: Notify,
    /// Signals the end of every fetch, including a failed one.
    fetched: watch::Sender<()>,
}

struct Document {
    text: String,
    keys: Arc<KeySet>,
    received_at: Instant,
}

impl Jwks {
    /// A file must be valid now. A URL is fetched later, because its server may still be starting.
    pub(super) fn compile(
        config: &Jwt,
        ca: Option<&Path>,
        context: &AuthContext<'_>,
    ) -> Result<Jwks, String> {
        let Jwt { jwks, refresh, refresh_floor, .. } = config;
        if !jwks.contains("://") {
            let file = context.state.watch_trusted("JWKS", Path::new(jwks), KeySet::default(), read_key_set);
            return file.map(Jwks::File);
        }
        let uri: Uri = jwks.parse().map_err(|error| format!("jwks is not a valid URL: {error}"))?;
        let roots = match uri.scheme_str() {
            Some("http") => None,
            Some("https") => Some(http_client::root_certs(ca, context.state)?),
            _ => return Err(format!("jwks `{}`: scheme must be http or https", RedactedUri(&uri))),
        };
        if uri.host().is_none() {
            return Err(format!("jwks `{}`: URL has no host", RedactedUri(&uri)));
        }
        let start = || {
            let remote = Arc::new(Remote {
                status: FetchStatus::new(context),
                uri,
                roots,
                membership: Arc::clone(context.membership),
                latest: ArcSwapOption::empty(),
                refresh_requested: Notify::new(),
                fetched: watch::Sender::default(),
            });
            let run = Arc::clone(&remote).run(KeyRefresh { interval: *refresh, floor: *refresh_floor });
            Fetcher { remote, _task: AbortOnDropHandle::new(context.tasks.spawn_on(run, context.runtime)) }
        };
        let intervals = format!("{} {}", refresh.as_millis(), refresh_floor.as_millis());
        let key = Key::fetched("jwks", jwks, ca, intervals);
        Ok(Jwks::Url(context.state.share(context.app, key, start)))
    }

    /// Returns the latest JWKS; `None` before the first fetch has succeeded.
    pub(crate) fn key_set(&self) -> Option<Arc<KeySet>> {
        match self {
            Jwks::File(file) => Some(file.value.load_full()),
            Jwks::Url(fetcher) => fetcher.remote.latest.load().as_ref().map(|it| Arc::clone(&it.keys)),
        }
    }

    /// Whether the keys are from at most `floor` before `at`. Older ones do not prove that a token's key is unknown.
    pub(crate) fn is_current(&self, at: Instant, floor: Duration) -> bool {
        let Jwks::Url(fetcher) = self else { return true };
        fetcher.remote.latest.load().as_ref().is_some_and(|it| at - it.received_at <= floor)
    }

    /// Returns the status of the server while there are no keys from it.
    pub(crate) fn missing(&self) -> Option<TargetStatus> {
        let (Jwks::Url(fetcher), None) = (self, self.key_set()) else { return None };
        let Remote { status, uri, .. } = &*fetcher.remote;
        status.to_target(KeyServer::Jwks, &RedactedUri(uri).to_string())
    }

    /// Returns the receiver for [`Jwks::refetch`]. Call this before reading the key set, so that a refresh in between
    /// is not missed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        match self {
            Jwks::File(file) => file.checked.subscribe(),
            Jwks::Url(fetcher) => fetcher.remote.fetched.subscribe(),
        }
    }

    /// Requests a refresh, and waits until one has ended since `watch` was created.
    pub(crate) async fn refetch(&self, mut watch: watch::Receiver<()>) {
        if let Jwks::Url(fetcher) = self {
            fetcher.remote.refresh_requested.notify_one();
        }
        // The sender lives as long as `self`, so this cannot fail.
        let _closed = watch.changed().await;
    }
}

impl Retained for Fetcher {
    fn export(&self) -> Option<Value> {
        self.remote.latest.load().as_ref().map(|document| document.text.as_str().into())
    }

    fn import(&self, saved: &Value) {
        let saved = saved.as_str().and_then(|text| Document::parse(text.as_bytes()).ok());
        self.remote.latest.rcu(|latest| latest.clone().or_else(|| saved.clone()));
    }
}

impl Remote {
    async fn run(self: Arc<Self>, schedule: KeyRefresh) {
        schedule.run(|| self.fetch_and_report(), || self.wait_for_request()).await;
    }

    async fn fetch_and_report(&self) -> FetchOutcome {
        let result =
            self.fetch().await.inspect_err(|_| flotilla_net::metrics::jwks_fetch_failed(&self.status.app));
        self.status.set(result.clone().err(), |app| format!("failed to fetch the JWKS of app {app}"));
        self.fetched.send_replace(());
        match result {
            Ok(max_age) => FetchOutcome::Fetched { max_age },
            Err(_) => FetchOutcome::Failed { has_keys: self.latest.load().is_some() },
        }
    }

    async fn wait_for_request(&self) {
        let Some(roots) = &self.roots else { return self.refresh_requested.notified().await };
        // Cancel-safe: a `Notify` stores an early notification.
        tokio::select! {
            () = self.refresh_requested.notified() => {}
            () = roots.reloaded.notified() => {}
        }
    }

    /// Replaces the keys with the server's, even if it has none left. Returns for how long the response is fresh.
    async fn fetch(&self) -> Result<Option<Duration>, String> {
        let request = Request::get(&self.uri)
            .header(header::ACCEPT, "application/json, application/jwk-set+json")
            .body(Vec::new());
        let request = request.map_err(|error| error.to_string())?;
        let response =
            timeout(FETCH_TIMEOUT, http_client::send(request, self.roots.as_deref(), &self.membership));
        let response = response.await.map_err(|_| format!("no response within {FETCH_TIMEOUT:?}"))??;
        if response.status() != 200 {
            return Err(format!("{}: status {}", RedactedUri(&self.uri), response.status().as_u16()));
        }
        let document = Document::parse(&strip_bom(response.body().to_vec()))?;
        let before = self.latest.swap(Some(Arc::clone(&document)));
        let skipped = &document.keys.skipped;
        if !skipped.is_empty() && before.is_none_or(|before| before.keys.skipped != *skipped) {
            let (app, skipped) = (&*self.status.app, skipped.join("; "));
            tracing::warn!(app, skipped, "skipped unusable keys in the JWKS");
        }
        if document.keys.is_empty() {
            return Err("it has no usable key, so all tokens are rejected".to_owned());
        }
        Ok(remaining_lifetime(response.headers()))
    }
}

impl Document {
    fn parse(json: &[u8]) -> Result<Arc<Document>, String> {
        let keys = Arc::new(KeySet::parse(json)?);
        Ok(Arc::new(Document {
            text: String::from_utf8_lossy(json).into_owned(),
            keys,
            received_at: Instant::now(),
        }))
    }
}

/// Checks that a file contains a JWKS, and returns its unusable keys.
pub(crate) fn validate_key_set(path: &Path) -> Result<Vec<String>, String> {
    read_key_set(path).map(|keys| keys.unusable)
}

fn read_key_set(path: &Path) -> Result<Entries<KeySet>, String> {
    let in_file = |reason: &String| format!("{}: {reason}", DisplayPath(path));
    let keys = KeySet::parse(config_files::watch::read(path)?.reveal()).map_err(|error| in_file(&error))?;
    match keys.skipped.first() {
        Some(first) if keys.is_empty() => Err(in_file(first)),
        Some(_) | None => Ok(Entries { unusable: keys.faults().map(in_file).collect(), usable: keys }),
    }
}

/// Returns `max-age` less `Age` (RFC 9111 §4.2).
fn remaining_lifetime(headers: &http::HeaderMap) -> Option<Duration> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let max_age = text("cache-control")?.split(',').find_map(|part| part.trim().strip_prefix("max-age="))?;
    let age = text("age").and_then(|age| age.parse().ok()).unwrap_or(0);
    Some(Duration::from_secs(max_age.trim_matches('"').parse::<u64>().ok()?.saturating_sub(age)))
}
