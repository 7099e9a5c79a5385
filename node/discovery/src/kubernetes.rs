//! Kubernetes discovery: the target `k8s:NAMESPACE/SERVICE:PORT` resolves to the endpoints in the `EndpointSlices` of a
//! Service. They are listed once and then watched, as in "Efficient detection of changes" of the Kubernetes API concepts.
//! The Service itself is watched too, if the node may, because its slices remain when it becomes an `ExternalName`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::BytesMut;
use flotilla_proxy::upstream::one_shot::ResponseBody;
use flotilla_spec::{Family, KubernetesPort, KubernetesService};
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};
use tracing::{debug, warn};

pub(crate) use self::kubeconfig::KubernetesApi;
use self::slices::{EndpointSlice, Metadata, PortInUse};
use crate::{
    Transport,
    client::{Client, RESPONSE_BYTES_MAX, RESPONSE_TIMEOUT, has_status, percent_encode},
    follow::{RateLimit, Snapshot, Watcher},
};

mod exec;
mod kubeconfig;
mod slices;

/// The time after which the Kubernetes API server is asked to end a watch. A watch that stays open much longer is on a
/// dead connection, so this bounds the time to detect one.
const WATCH_DURATION: Duration = Duration::from_secs(30);
/// Minimum interval between two watch requests, in case the API server ends each of them immediately.
const WATCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The age from which a list is fetched again, in case a watch has missed a change.
const LIST_AGE_MAX: Duration = Duration::from_secs(300);
const PAGE_SIZE: u32 = 500;

pub(crate) struct KubernetesWatcher {
    api: Arc<KubernetesApi>,
    service: KubernetesService,
    transport: Transport,
    /// The `EndpointSlices` of the watched Kubernetes Service, by name.
    slices: BTreeMap<String, EndpointSlice>,
    /// The Kubernetes resource version from which the next watch resumes; `None` if the `EndpointSlices` must be listed
    /// first.
    version: Option<String>,
    /// Whether the watcher has fetched a new full list of Kubernetes `EndpointSlices` and has not yet returned the
    /// resulting endpoints to its caller.
    has_new_list: bool,
    /// The URL of the server that the slices were listed from, and when.
    listed: Option<(String, Instant)>,
    watch: Option<Watch>,
    /// Any data in this response means that the Service has changed.
    service_watch: Option<ResponseBody>,
    is_external_name: bool,
    /// For a target that names no port.
    port: PortInUse,
    rate_limit: RateLimit,
}

/// The response to a Kubernetes watch request: a stream of JSON events, one per line.
struct Watch {
    body: ResponseBody,
    /// Bytes of the Kubernetes watch response that have been received but not parsed yet.
    buffer: BytesMut,
    deadline: Instant,
    /// The URL of the Kubernetes API server, for error messages.
    server: String,
    has_had_event: bool,
}

#[derive(Deserialize)]
struct SliceList {
    metadata: ListMetadata,
    items: Option<Vec<EndpointSlice>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMetadata {
    resource_version: String,
    /// Identifies the next page; empty on the last one.
    #[serde(rename = "continue")]
    next: Option<String>,
}

/// An event in a Kubernetes watch of `EndpointSlices`.
#[derive(Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
enum Event {
    Added(EndpointSlice),
    Modified(EndpointSlice),
    Deleted(EndpointSlice),
    /// A Kubernetes bookmark event. It only advances the resource version, so that a watch of an unchanged Service can
    /// be resumed.
    Bookmark {
        metadata: Metadata,
    },
    Error {
        #[serde(default)]
        code: u16,
        #[serde(default)]
        message: String,
    },
}

impl Watcher for KubernetesWatcher {
    const SOURCE: &'static str = "k8s";
    type Settings = Arc<KubernetesApi>;

    fn new(api: &Arc<KubernetesApi>, query: &str, transport: Transport, _: Family) -> Result<Self, String> {
        Ok(Self {
            api: api.clone(),
            service: KubernetesService::parse(query)?,
            transport,
            slices: BTreeMap::new(),
            version: None,
            has_new_list: false,
            listed: None,
            watch: None,
            service_watch: None,
            is_external_name: false,
            port: PortInUse::default(),
            rate_limit: RateLimit::default(),
        })
    }

    async fn next(&mut self) -> anyhow::Result<Snapshot> {
        // After a failure the slices are listed again: the API server may have been restored from a backup, and a watch
        // from a version that it has not reached yet would report nothing.
        if let Err(error) = self.wait_for_change().await {
            self.version = None;
            if has_status(&error, StatusCode::UNAUTHORIZED) {
                self.api.forget_credential().await;
            }
            return Err(error);
        }
        self.has_new_list = false;
        Ok(self.snapshot())
    }

    fn set_stored_port(&mut self, port: u16) {
        self.port.number = Some(port.into());
    }

    async fn ping(api: &Arc<KubernetesApi>) -> anyhow::Result<()> {
        let client = api.client().await?;
        client.stream("/version").await.map(drop)
    }

    /// Returns the endpoints from the latest Kubernetes list request for the Service, if they have not been returned
    /// yet. Used when the watch request that follows the list has failed. Each retry sends a new list request, so a
    /// node that lacks the permission to watch still gets updates, by polling.
    fn take_partial(&mut self) -> Option<Snapshot> {
        std::mem::take(&mut self.has_new_list).then(|| self.snapshot())
    }
}

impl KubernetesWatcher {
    fn snapshot(&mut self) -> Snapshot {
        if self.is_external_name {
            let KubernetesService { namespace, name, port: _ } = &self.service;
            return Err(format!(
                "the Kubernetes Service {namespace}/{name} is an ExternalName: use that name as the target"
            ));
        }
        let mut service = self.service.clone();
        if service.port == KubernetesPort::Only
            && let Some(port) = slices::port_in_use(self.slices.values(), &self.port, self.transport)
        {
            if let Some(name) = port.name.clone().filter(|_| !port.is_only) {
                if self.port.is_only || self.port.name.is_none() {
                    warn!(
                        service = service.name,
                        port = name,
                        "the Kubernetes Service has several ports; name one in the target"
                    );
                }
                service.port = KubernetesPort::Name(name);
            }
            self.port = port;
        }
        slices::endpoints(self.slices.values(), &service, self.transport)
    }

    /// Returns once the Kubernetes `EndpointSlices` have been listed, or a watch event has changed them.
    async fn wait_for_change(&mut self) -> anyhow::Result<()> {
        loop {
            let Some(mut watch) = self.watch.take() else {
                self.connect().await?;
                if self.has_new_list {
                    return Ok(());
                }
                continue;
            };
            // Cancel-safe: both only read frames, and the watch keeps its buffer.
            let events = tokio::select! {
                events = watch.next_events() => events,
                () = has_data(&mut self.service_watch) => continue,
            };
            let applied = events.and_then(|events| events.map(|events| self.apply(events)).transpose());
            let applied =
                applied.with_context(|| format!("failed to watch EndpointSlices at {}", watch.server))?;
            watch.has_had_event |= applied.is_some();
            if !watch.has_had_event {
                // A server sends at least a bookmark, unless it has not reached the version.
                self.version = None;
            }
            if applied.is_some() && self.version.is_some() {
                self.watch = Some(watch);
            }
            if applied == Some(true) {
                return Ok(());
            }
        }
    }

    /// Lists the Kubernetes `EndpointSlices` if necessary, and starts a watch. The credentials are reloaded, because
    /// tokens are rotated.
    async fn connect(&mut self) -> anyhow::Result<()> {
        self.rate_limit.acquire(WATCH_INTERVAL_MIN).await;
        let client = self.api.client().await?;
        // A version means nothing in another cluster.
        let is_current =
            |(server, at): &(String, Instant)| *server == client.to_string() && at.elapsed() < LIST_AGE_MAX;
        let KubernetesService { namespace, name, port: _ } = &self.service;
        let path = format!(
            "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector=kubernetes.io%2Fservice-name%3D{name}"
        );
        let version = match self.version.take().filter(|_| self.listed.as_ref().is_some_and(is_current)) {
            Some(version) => version,
            None => self
                .list(&client, &path)
                .await
                .with_context(|| format!("failed to list EndpointSlices at {client}"))?,
        };
        // The permission is optional. Without it, the node tries again only with each list.
        if (self.service_watch.take().is_some() || self.has_new_list || self.is_external_name)
            && let Err(error) = self.watch_service(&client).await
        {
            debug!(error = format!("{error:#}"), "failed to watch a Kubernetes Service");
        }
        let path = format!(
            "{path}&watch=true&allowWatchBookmarks=true&timeoutSeconds={}&resourceVersion={}",
            WATCH_DURATION.as_secs(),
            percent_encode(&version)
        );
        match client.stream(&path).await {
            Ok(body) => {
                let deadline = Instant::now() + WATCH_DURATION + RESPONSE_TIMEOUT;
                self.watch = Some(Watch {
                    body,
                    buffer: BytesMut::new(),
                    deadline,
                    server: client.to_string(),
                    has_had_event: false,
                });
                self.version = Some(version);
                Ok(())
            }
            // The resource version has expired, so the next attempt lists the slices.
            Err(error) if has_status(&error, StatusCode::GONE) => Ok(()),
            Err(error) => Err(error.context(format!("failed to watch EndpointSlices at {client}"))),
        }
    }

    async fn watch_service(&mut self, client: &Client) -> anyhow::Result<()> {
        let KubernetesService { namespace, name, port: _ } = &self.service;
        let path = format!("/api/v1/namespaces/{namespace}/services?fieldSelector=metadata.name%3D{name}");
        let list: serde_json::Value = client.get(&path, Duration::ZERO).await?.into_body();
        let is_external_name = list["items"][0]["spec"]["type"] == "ExternalName";
        self.has_new_list |=
            std::mem::replace(&mut self.is_external_name, is_external_name) != is_external_name;
        let version =
            percent_encode(list["metadata"]["resourceVersion"].as_str().unwrap_or_default()).to_string();
        // It outlasts the watch of the slices, with which it is renewed.
        let seconds = 2 * WATCH_DURATION.as_secs();
        let path = format!("{path}&watch=true&timeoutSeconds={seconds}&resourceVersion={version}");
        self.service_watch = Some(client.stream(&path).await?);
        Ok(())
    }

    /// Replaces the known `EndpointSlices` with a new list from the Kubernetes API, and returns the resource version of
    /// that list.
    async fn list(&mut self, client: &Client, path: &str) -> anyhow::Result<String> {
        let (mut slices, mut page) = (BTreeMap::new(), String::new());
        loop {
            let path = format!("{path}&limit={PAGE_SIZE}{page}");
            let SliceList { metadata, items } = client.get(&path, Duration::ZERO).await?.into_body();
            slices.extend(items.into_iter().flatten().map(|slice| (slice.metadata.name.clone(), slice)));
            let Some(next) = metadata.next.filter(|next| !next.is_empty()) else {
                (self.slices, self.has_new_list) = (slices, true);
                self.listed = Some((client.to_string(), Instant::now()));
                return Ok(metadata.resource_version);
            };
            let next = format!("&continue={}", percent_encode(&next));
            ensure!(next != page, "the server repeats a page");
            page = next;
        }
    }

    /// Applies Kubernetes watch events to the known `EndpointSlices`. Returns whether any event added, modified or
    /// deleted one.
    fn apply(&mut self, events: Vec<Event>) -> anyhow::Result<bool> {
        let mut has_changed = false;
        for event in events {
            has_changed |= matches!(event, Event::Added(_) | Event::Modified(_) | Event::Deleted(_));
            match event {
                Event::Added(slice) | Event::Modified(slice) => {
                    self.version = Some(slice.metadata.resource_version.clone());
                    self.slices.insert(slice.metadata.name.clone(), slice);
                }
                Event::Deleted(slice) => {
                    self.slices.remove(&slice.metadata.name);
                    self.version = Some(slice.metadata.resource_version);
                }
                Event::Bookmark { metadata } => self.version = Some(metadata.resource_version),
                Event::Error { code, .. } if code == StatusCode::GONE.as_u16() => {
                    self.version = None;
                    break;
                }
                Event::Error { code, message } => bail!("status {code}: {}", message.escape_debug()),
            }
        }
        Ok(has_changed)
    }
}

impl Watch {
    /// Waits for at least one complete Kubernetes watch event, and returns all that have arrived; `None` if the API
    /// server has ended the watch.
    async fn next_events(&mut self) -> anyhow::Result<Option<Vec<Event>>> {
        loop {
            let frame =
                timeout_at(self.deadline, self.body.frame()).await.map_err(|_| anyhow!("timed out"))?;
            let Some(frame) = frame else { return Ok(None) };
            let Ok(data) = frame?.into_data() else { continue };
            ensure!(self.buffer.len() + data.len() <= RESPONSE_BYTES_MAX, "an event is too large");
            let complete =
                data.iter().rposition(|byte| *byte == b'\n').map(|end| self.buffer.len() + end + 1);
            self.buffer.extend_from_slice(&data);
            if let Some(length) = complete {
                let lines = self.buffer.split_to(length);
                let events =
                    serde_json::Deserializer::from_slice(&lines).into_iter().collect::<Result<_, _>>();
                return events.map(Some).context("invalid event");
            }
        }
    }
}

/// Returns once the response has data or has ended.
async fn has_data(body: &mut Option<ResponseBody>) {
    match body {
        Some(body) => drop(body.frame().await),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
