//! The JWKS that JWTs are verified against. It is fetched and periodically refreshed in the background.
//!
//! Worker threads read the latest key set without a lock. A token with an unknown `kid` triggers a refresh, but at most
//! once every few seconds, so that made-up key IDs cannot cause one fetch each.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use http::{Request, Uri, header};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    http_client::{self, RedactedUri, RootCerts},
    jwt::KeySet,
};
use crate::{
    app_group::Membership,
    config::JwtConfig,
    filesystem::{
        self,
        watch::{ChangeDetector, DisplayPath, FileStamp, strip_bom},
    },
};

/// Total timeout of one JWKS fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after the first failed JWKS fetch. It doubles with each failure, up to the refresh interval.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum time between two JWKS fetches, regardless of the server's `Cache-Control`.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The latest JWKS of an app, and the state needed to refresh it.
pub(crate) struct JwksCache {
    source: JwksSource,
    key_set: ArcSwapOption<KeySet>,
    refresh_requested: Notify,
    /// Number of finished JWKS fetches, including failed ones.
    fetch_count: watch::Sender<u64>,
}

/// Where a JWKS is loaded from.
pub(crate) enum JwksSource {
    File { path: PathBuf, stamps: ChangeDetector },
    Url { uri: Uri, tls: Option<Arc<RootCerts>> },
}

impl JwksSource {
    pub(super) fn compile(config: &JwtConfig) -> Result<JwksSource, String> {
        let JwtConfig { jwks, ca, .. } = config;
        if !jwks.contains("://") {
            let path = PathBuf::from(jwks);
            let stamps = ChangeDetector::new(vec![FileStamp::from_path(path.clone())]);
            return Ok(JwksSource::File { path, stamps });
        }
        let uri: Uri = jwks.parse().map_err(|error| format!("jwks is not a valid URL: {error}"))?;
        let jwks = RedactedUri(&uri);
        let tls = match (uri.scheme_str(), ca) {
            (Some("http"), _) => None,
            (Some("https"), ca) => {
                Some(Arc::new(RootCerts::load(ca.clone().unwrap_or_default(), "JWKS server")?))
            }
            _ => return Err(format!("jwks `{jwks}`: scheme must be http or https")),
        };
        if uri.host().is_none() {
            return Err(format!("jwks `{jwks}`: URL has no host"));
        }
        Ok(JwksSource::Url { uri, tls })
    }

    fn root_certs(&self) -> Option<&RootCerts> {
        match self {
            JwksSource::File { .. } => None,
            JwksSource::Url { uri: _, tls } => tls.as_deref(),
        }
    }

    /// Reads the JWKS from its file. Returns `None` if the source is a URL.
    fn read_file(&self) -> Option<Result<KeySet, String>> {
        match self {
            JwksSource::File { path, stamps: _ } => Some(read_key_set(path)),
            JwksSource::Url { .. } => None,
        }
    }

    /// Fetches the JWKS. Also returns the `max-age` of the response, if it has one.
    async fn fetch(&self, membership: &Membership) -> Result<(KeySet, Option<Duration>), String> {
        let (bytes, age) = match self {
            JwksSource::File { path, stamps: _ } => {
                // Health checks run on this thread, so it must not block on disk I/O.
                let path = path.clone();
                let set = tokio::task::spawn_blocking(move || read_key_set(&path)).await;
                return Ok((set.map_err(|error| error.to_string())??, None));
            }
            JwksSource::Url { uri, tls } => {
                let fetched = tokio::time::timeout(FETCH_TIMEOUT, get(uri, tls.as_deref(), membership));
                fetched.await.map_err(|_| format!("no response within {FETCH_TIMEOUT:?}"))??
            }
        };
        Ok((KeySet::parse(&strip_bom(bytes.into()))?, age))
    }
}

/// Checks that a file contains a usable JWKS.
pub(crate) fn validate_key_set(path: &Path) -> Result<(), String> {
    read_key_set(path).map(drop)
}

fn read_key_set(path: &Path) -> Result<KeySet, String> {
    KeySet::parse(filesystem::watch::read(path)?.reveal())
        .map_err(|error| format!("{}: {error}", DisplayPath(path)))
}

impl JwksCache {
    /// Creates the JWKS cache of an app. A JWKS file is read immediately and must be valid, because no request could be
    /// authenticated without it. A JWKS URL is fetched later, because its server may still be starting.
    pub(super) fn new(source: JwksSource, app: &str) -> Result<JwksCache, String> {
        let initial = source.read_file().transpose()?;
        let (key_set, refresh_requested, fetch_count) =
            (ArcSwapOption::empty(), Notify::new(), watch::Sender::new(0));
        let keys = JwksCache { source, key_set, refresh_requested, fetch_count };
        if let Some(key_set) = initial {
            keys.store(key_set, app);
        }
        Ok(keys)
    }

    fn store(&self, set: KeySet, app: &str) {
        let already_logged = self.key_set.load().as_ref().is_some_and(|before| before.skipped == set.skipped);
        if !set.skipped.is_empty() && !already_logged {
            tracing::warn!(app, skipped = set.skipped.join("; "), "skipped unusable keys in the JWKS");
        }
        self.key_set.store(Some(Arc::new(set)));
    }

    /// Whether a JWKS file or CA file is configured, which [`JwksCache::refresh`] must check for changes.
    pub(super) fn has_file(&self) -> bool {
        matches!(self.source, JwksSource::File { .. }) || self.source.root_certs().is_some()
    }

    /// Checks the JWKS file, or the CA file used to verify the JWKS server, for changes. A change triggers a new JWKS
    /// fetch.
    pub(super) fn refresh(&self, app: &str) {
        let has_changed = match &self.source {
            JwksSource::File { path, stamps } => {
                stamps.detect_change(vec![FileStamp::from_path(path.clone())])
            }
            JwksSource::Url { tls, .. } => tls.as_ref().is_some_and(|roots| roots.reload_if_changed(app)),
        };
        if has_changed {
            self.refresh_requested.notify_one();
        }
    }

    /// Reloads the JWKS file or CA file, whether or not it has changed.
    pub(super) fn reload(&self, app: &str) -> Result<(), String> {
        if let Some(set) = self.source.read_file() {
            self.store(set?, app);
        }
        self.source.root_certs().map_or(Ok(()), RootCerts::reload)
    }

    /// Returns the latest JWKS; `None` before the first fetch has succeeded.
    pub(crate) fn key_set(&self) -> Option<Arc<KeySet>> {
        self.key_set.load_full()
    }

    /// Returns a receiver that is notified of finished JWKS fetches, to pass to [`JwksCache::refetch`]. Call this
    /// before reading the key set, so that a fetch in between is not missed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.fetch_count.subscribe()
    }

    /// Requests a JWKS refresh, and waits until the receiver `watch` reports a finished fetch. A fetch that finished at
    /// any time after `watch` was created counts.
    pub(crate) async fn refetch(&self, mut watch: watch::Receiver<u64>) {
        self.refresh_requested.notify_one();
        // The sender lives as long as `self`, so this cannot fail.
        let _closed = watch.changed().await;
    }

    /// Refreshes the JWKS in a loop, for as long as this future is polled.
    pub(super) async fn run(
        &self,
        app: Arc<str>,
        membership: &Membership,
        refresh: Duration,
        min_interval: Duration,
    ) {
        let (mut backoff, concern) = (INITIAL_BACKOFF, crate::Concern::default());
        // A JWKS file was already read by the constructor.
        if self.key_set.load().is_some() {
            self.wait_for_next_fetch(Instant::now(), refresh, min_interval).await;
        }
        loop {
            let started = Instant::now();
            let wait = match self.source.fetch(membership).await {
                Ok((set, age)) => {
                    self.store(set, &app);
                    concern.clear();
                    backoff = INITIAL_BACKOFF;
                    // Refresh before the key set becomes stale.
                    age.map_or(refresh, |age| age.min(AGE_MAX).mul_f64(0.8)).clamp(min_interval, AGE_MAX)
                }
                Err(error) => {
                    concern.raise(&format!("failed to fetch the JWKS of app {app}: {error}"));
                    crate::metrics::jwks_fetch_failed(&app);
                    let wait = backoff;
                    backoff = (backoff * 2).min(refresh.max(INITIAL_BACKOFF));
                    wait
                }
            };
            self.fetch_count.send_modify(|fetch_count| *fetch_count += 1);
            self.wait_for_next_fetch(started, wait, min_interval).await;
        }
    }

    async fn wait_for_next_fetch(&self, started: Instant, wait: Duration, min_interval: Duration) {
        // Both arms are cancel-safe: an early refresh request stays stored in the `Notify`.
        tokio::select! {
            () = tokio::time::sleep_until(started + wait) => {}
            () = self.wait_for_refresh_request(started, min_interval) => {}
        }
    }

    /// Waits until a JWKS refresh is requested, but at least until `min_interval` after `started`.
    async fn wait_for_refresh_request(&self, started: Instant, min_interval: Duration) {
        let min_interval =
            if self.key_set.load().is_some() { min_interval } else { min_interval.min(INITIAL_BACKOFF) };
        tokio::time::sleep_until(started + min_interval).await;
        self.refresh_requested.notified().await;
    }
}

async fn get(
    uri: &Uri,
    roots: Option<&RootCerts>,
    membership: &Membership,
) -> Result<(Bytes, Option<Duration>), String> {
    let request = Request::get(uri).header(header::ACCEPT, "application/json").body(Vec::new());
    let response = http_client::send(request.map_err(|error| error.to_string())?, roots, membership).await?;
    if response.status() != 200 {
        return Err(format!("{}: status {}", RedactedUri(uri), response.status().as_u16()));
    }
    let age = response.headers().get(header::CACHE_CONTROL).and_then(|value| max_age(value.to_str().ok()?));
    Ok((response.into_body(), age))
}

/// Parses `max-age` from a `Cache-Control` value (RFC 9111 §5.2.2.1).
fn max_age(cache_control: &str) -> Option<Duration> {
    let seconds = cache_control.split(',').find_map(|part| part.trim().strip_prefix("max-age="))?;
    seconds.trim_matches('"').parse().ok().map(Duration::from_secs)
}
