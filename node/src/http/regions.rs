//! Asks other regions what their dashboards show. The node does that, so that a browser needs neither their tokens nor a way
//! to them.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, anyhow, bail};
use flotilla_api::Token;
use futures_util::future::{join_all, try_join_all};
use http::{Request, header};
use http_body_util::Full;
use serde_json::{Map, Value, json};

use crate::config::{OtherRegion, Remote};

/// The paths below `/v1/` that a region is judged by.
pub(super) const PARTS: [&str; 4] = ["cluster", "apps", "rollouts", "traffic"];
/// How long a region may take; after that it is shown as silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// Largest answer, in bytes. The list of 10,000 apps has a few MiB.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Returns each region with its [`PARTS`], or with the `problem` that keeps it from telling them.
pub(super) async fn survey(regions: &[OtherRegion]) -> Value {
    json!({ "regions": join_all(regions.iter().map(describe)).await })
}

async fn describe(region: &OtherRegion) -> Value {
    let told = tokio::time::timeout(ANSWER_TIMEOUT, ask_all(region)).await;
    let mut told = match told.unwrap_or_else(|_| Err(anyhow!("no answer within {ANSWER_TIMEOUT:?}"))) {
        Ok(parts) => Value::Object(parts),
        Err(why) => json!({ "problem": format!("{why:#}") }),
    };
    told["name"] = region.name.as_str().into();
    told["url"] = region.dashboard.url().into();
    told
}

async fn ask_all(region: &OtherRegion) -> anyhow::Result<Map<String, Value>> {
    let token = match &region.token_file {
        Some(file) => Some(read_token(file).await.with_context(|| format!("read {}", file.display()))?),
        None => None,
    };
    let answers = try_join_all(PARTS.map(|part| ask(&region.dashboard, part, token.as_ref()))).await?;
    Ok(PARTS.map(str::to_owned).into_iter().zip(answers).collect())
}

async fn read_token(file: &Path) -> anyhow::Result<Token> {
    tokio::fs::read_to_string(file).await?.parse().map_err(|why| anyhow!("{why}"))
}

async fn ask(dashboard: &Remote, part: &str, token: Option<&Token>) -> anyhow::Result<Value> {
    let mut request = Request::get(format!("/v1/{part}"));
    if let Some(token) = token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let answer = dashboard.ask(request.body(Full::default())?, ANSWER_BYTES_MAX).await?;
    let said: Value = serde_json::from_slice(answer.body()).unwrap_or_default();
    match (answer.status(), said["message"].as_str()) {
        (status, _) if status.is_success() && said.is_object() => Ok(said),
        (_, Some(refusal)) => bail!("{refusal}"),
        (status, None) => bail!("what answers there is no dashboard of a fleet ({status})"),
    }
}
