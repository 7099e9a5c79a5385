//! Fetches dashboard data from the clusters of other regions on the browser's behalf, so that the browser needs neither
//! access tokens for those clusters nor network access to them.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, anyhow, bail};
use flotilla_api::Token;
use futures_util::future::join_all;
use http::{Request, header};
use http_body_util::Full;
use serde_json::{Map, Value, json};

use crate::{
    config::{OtherRegion, Remote},
    host::token_file,
};

/// The HTTP API resources under `/v1/` that are fetched from each remote cluster (region) for display in the dashboard.
pub(super) const RESOURCES: [&str; 5] = ["cluster", "apps", "rollouts", "traffic", "health"];
/// How long a remote cluster (region) may take to respond before the dashboard shows it as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum size of a response from another region's HTTP API, in bytes. A list of 10,000 apps takes a few MiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Queries the clusters of the other regions for the dashboard. Returns a JSON object for each, with the API resources
/// listed in [`RESOURCES`], or with a `problem` field that says why they could not be fetched.
pub(super) async fn query_all(regions: &[OtherRegion]) -> Value {
    json!({ "regions": join_all(regions.iter().map(query_region)).await })
}

async fn query_region(region: &OtherRegion) -> Value {
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, fetch_resources(region)).await;
    let mut result = match result.unwrap_or_else(|_| Err(anyhow!("no response within {RESPONSE_TIMEOUT:?}")))
    {
        Ok(resources) => Value::Object(resources),
        Err(error) => json!({ "problem": format!("{error:#}") }),
    };
    result["name"] = region.name.as_str().into();
    result["url"] = region.dashboard.url().into();
    result
}

async fn fetch_resources(region: &OtherRegion) -> anyhow::Result<Map<String, Value>> {
    let token = match &region.token_file {
        Some(file) => {
            Some(read_token(file).await.with_context(|| format!("failed to read {}", file.display()))?)
        }
        None => None,
    };
    let responses =
        join_all(RESOURCES.map(|resource| fetch(&region.dashboard, resource, token.as_ref()))).await;
    RESOURCES.into_iter().zip(responses).map(|(name, response)| Ok((name.to_owned(), response?))).collect()
}

async fn read_token(file: &Path) -> anyhow::Result<Token> {
    token_file::parse(&tokio::fs::read(file).await?)
}

async fn fetch(dashboard: &Remote, resource: &str, token: Option<&Token>) -> anyhow::Result<Value> {
    let mut request = Request::get(format!("/v1/{resource}"));
    if let Some(token) = token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let response = dashboard.send(request.body(Full::default())?, RESPONSE_BYTES_MAX).await?;
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    match (response.status(), body["message"].as_str()) {
        (status, _) if status.is_success() && body.is_object() => Ok(body),
        (_, Some(message)) => bail!("{message}"),
        (status, None) => bail!("the server is not a Flotilla dashboard ({status})"),
    }
}
