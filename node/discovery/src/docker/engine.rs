//! A minimal client for the Docker Engine API.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::Context as _;
use flotilla_proxy::upstream::one_shot::ResponseBody;
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::{
    Containers,
    endpoints::{ContainerDetails, Query},
};
use crate::client::{Client, has_status, percent_encode};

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

    /// Subscribes to the events of all containers and networks. A filter by label would drop those of networks.
    pub(super) async fn events(&self) -> anyhow::Result<EventStream> {
        let filter = json!({ "type": ["container", "network"] });
        let path = format!("/events?filters={}", percent_encode(&filter.to_string()));
        self.client.stream(&path).await.map(|body| EventStream { body, stopping: BTreeSet::new() })
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let response = self.client.get(path, Duration::ZERO).await;
        Ok(response
            .with_context(|| format!("failed to query the container engine at {}", self.client))?
            .into_body())
    }
}

/// The Docker engine's stream of events.
pub(super) struct EventStream {
    body: ResponseBody,
    /// The containers that have been sent their stop signal, which an inspection does not show.
    pub(super) stopping: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    action: String,
    actor: Actor,
}

#[derive(Deserialize)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    /// The labels of a container, or for a network the id of the `container`.
    #[serde(rename = "Attributes")]
    attributes: BTreeMap<String, String>,
}

impl EventStream {
    /// Waits for an event of a container that has the labels or is known. Returns false if the stream has ended.
    pub(super) async fn wait_for_event(&mut self, query: &Query, known: &Containers) -> bool {
        loop {
            let Some(Ok(frame)) = self.body.frame().await else { return false };
            let lines = frame.data_ref().into_iter().flat_map(|text| text.split(|&byte| byte == b'\n'));
            let lines = lines.filter(|line| !line.trim_ascii().is_empty());
            if lines.filter(|line| record(line, query, known, &mut self.stopping)).count() > 0 {
                return true;
            }
        }
    }
}

/// Applies an event to `stopping`, and returns whether it is relevant.
fn record(line: &[u8], query: &Query, known: &Containers, stopping: &mut BTreeSet<String>) -> bool {
    // A part of an event only costs a listing.
    let Ok(Event { action, actor }) = serde_json::from_slice(line) else { return true };
    let signal = actor.attributes.get("signal").and_then(|signal| signal.parse::<i32>().ok());
    match (action.as_str(), known.get(&actor.id)) {
        ("kill", Some(Ok(Some(it)))) if signal == Some(it.stop_signal) => {
            stopping.insert(actor.id.clone());
        }
        ("start", _) => _ = stopping.remove(&actor.id),
        _ => {}
    }
    let container = actor.attributes.get("container").unwrap_or(&actor.id);
    // Health checks generate `exec_*` events constantly, and they do not change a container's state.
    !action.starts_with("exec_")
        && (known.contains_key(container)
            || known.contains_key(&actor.id)
            || query.selects(&actor.attributes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_events_of_labeled_containers_and_of_their_networks_are_relevant() {
        let (query, known) =
            (Query::parse("app=web,public").unwrap(), Containers::from([("a".to_owned(), Ok(None))]));
        for (action, id, attributes, expected) in [
            ("start", "b", json!({ "app": "web", "public": "" }), true),
            ("start", "b", json!({ "app": "web" }), false),
            ("start", "b", json!({ "app": "db", "public": "" }), false),
            ("exec_die", "a", json!({ "app": "web", "public": "" }), false),
            ("disconnect", "bridge", json!({ "container": "a" }), true),
            ("disconnect", "bridge", json!({ "container": "b" }), false),
            ("connect", "a", json!({}), true),
        ] {
            let event =
                json!({ "Action": action, "Actor": { "ID": id, "Attributes": attributes } }).to_string();
            assert_eq!(record(event.as_bytes(), &query, &known, &mut BTreeSet::new()), expected, "{event}");
        }
        assert!(record(b"{\"Action\":", &query, &known, &mut BTreeSet::new()));
    }
}
