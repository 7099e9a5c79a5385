//! A minimal client for the Docker Engine API.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use flotilla_proxy::upstream::one_shot::ResponseBody;
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::endpoints::ContainerDetails;
use crate::discovery::client::{Client, has_status, percent_encode};

pub(super) struct Engine {
    client: Client,
    /// Whether the Docker Engine runs in rootless mode; unset until its API has reported that.
    is_rootless: OnceCell<bool>,
}

/// The part of the Docker API's system information that container discovery uses.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SystemInfo {
    #[serde(default)]
    security_options: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerSummary {
    id: String,
}

impl Engine {
    pub(super) fn new(client: Client) -> Self {
        Self { client, is_rootless: OnceCell::new() }
    }

    /// Whether the Docker engine runs in rootless mode. False if the `/info` request fails: Docker socket proxies often
    /// deny it.
    pub(super) async fn is_rootless(&self) -> bool {
        let query = || async {
            let info: SystemInfo = self.get("/info").await?;
            let options = info.security_options.unwrap_or_default();
            anyhow::Ok(options.iter().any(|option| option == "name=rootless"))
        };
        self.is_rootless.get_or_try_init(query).await.is_ok_and(|is_rootless| *is_rootless)
    }

    /// Returns the ids of the running containers that match the filter.
    pub(super) async fn list(&self, filter: &Value) -> anyhow::Result<Vec<String>> {
        let path = format!("/containers/json?filters={}", percent_encode(&filter.to_string()));
        let listed: Option<Vec<ContainerSummary>> = self.get(&path).await?;
        Ok(listed.into_iter().flatten().map(|container| container.id).collect())
    }

    /// Returns the Docker Engine's details of a container, or `None` if it no longer exists.
    pub(super) async fn inspect(&self, id: &str) -> anyhow::Result<Option<ContainerDetails>> {
        match self.get(&format!("/containers/{id}/json")).await {
            Err(error) if has_status(&error, StatusCode::NOT_FOUND) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Opens the Docker Engine event stream for the containers that match the filter.
    pub(super) async fn events(&self, filter: &Value) -> anyhow::Result<EventStream> {
        let mut filter = filter.clone();
        filter["type"] = json!(["container"]);
        let path = format!("/events?filters={}", percent_encode(&filter.to_string()));
        self.client.stream(&path).await.map(EventStream)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let response = self.client.get(path, Duration::ZERO).await;
        Ok(response
            .with_context(|| format!("failed to query the container engine at {}", self.client))?
            .into_body())
    }
}

/// The Docker engine's stream of container events.
pub(super) struct EventStream(ResponseBody);

impl EventStream {
    /// Waits for the next Docker event that affects service discovery. Returns false if the stream has ended.
    pub(super) async fn wait_for_event(&mut self) -> bool {
        loop {
            let Some(Ok(frame)) = self.0.frame().await else { return false };
            // Ignore `exec_*` events: health checks generate them constantly, and they do not change a container's state.
            let is_relevant = |text: &Bytes| {
                String::from_utf8_lossy(text)
                    .lines()
                    .any(|line| !line.is_empty() && !line.contains("\"exec_"))
            };
            if frame.data_ref().is_some_and(is_relevant) {
                return true;
            }
        }
    }
}
