//! The admin HTTP port: health checks for load balancers and operators, Prometheus metrics, and the HTTP API (`http`).
//!
//! `/livez` never depends on quorum. `/readyz` returns 503 while a port that the node should serve is closed, and as
//! soon as the node begins to shut down.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Query, State as AxumState},
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use flotilla_raft_store::LastKnownGood;
use flotilla_spec::AppName;
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    api::{context::NodeContext, http, scrape::scrape},
    balancer::app_health::AppHealth,
};

mod listener;

pub(crate) use listener::AdminListener;

pub(crate) async fn serve(
    listener: TcpListener,
    shared: NodeContext,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let listener = AdminListener::new(listener, &shared)?;
    let api = http::router(&shared, stop.clone());
    let router = Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(shared)
        .merge(api)
        .into_make_service_with_connect_info::<http::ConnectionAddrs>();
    axum::serve(listener, router).with_graceful_shutdown(stop.cancelled_owned()).await?;
    Ok(())
}

#[derive(Default, Deserialize)]
pub(crate) struct ReadyQuery {
    /// Restricts the readiness check to one app: the node is ready only if it serves the app with this name.
    pub(crate) app: Option<String>,
    /// A query parameter of the readiness endpoint: with `draining=ok`, a draining node still counts as ready.
    ///
    /// Use it only for external load balancers that reset a server's open sessions when its health check fails. Other
    /// load balancers should omit it, so that they detect a drain as early as possible.
    pub(crate) draining: Option<String>,
    /// If this query parameter is present, the readiness response also reports the status of the leader, the disk and
    /// each app.
    pub(crate) verbose: Option<String>,
}

async fn readyz(
    AxumState(shared): AxumState<NodeContext>,
    Query(query): Query<ReadyQuery>,
) -> (StatusCode, String) {
    let (is_ready, text) = readiness(&shared, &query);
    (if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, text)
}

/// Returns whether the node, or one app on it, should receive traffic, and a human-readable reason.
pub(crate) fn readiness(shared: &NodeContext, query: &ReadyQuery) -> (bool, String) {
    let replica = shared.replica().ok();
    let Some(serving) = shared.serving.borrow().clone() else {
        return match shared.was_member() {
            true => not_ready("the node is starting"),
            false => not_ready("the node belongs to no cluster"),
        };
    };
    if !serving.has_started() {
        return not_ready("the node is starting and has not loaded all of its apps yet");
    }
    if query.app.is_none() && serving.awaits_first_lookups() {
        return not_ready("the node is starting and has not resolved all of its targets yet");
    }
    let drain_is_ok = query.draining.as_deref() == Some("ok");
    let app_health = match shared.control_plane() {
        Ok(control) => control.balancers.app_health.borrow().clone(),
        Err(_) => Arc::new(shared.app_health(&serving)),
    };
    let unserved = serving.running.borrow().unserved.clone();
    if let Some(app) = &query.app {
        let name = AppName::parse(app).ok();
        if let Some(reason) = name.as_ref().and_then(|name| unserved.get(name)) {
            return not_ready(&format!("app `{app}` is not serving on this node: {reason}"));
        }
        let health = name.and_then(|name| app_health.get(&name).copied());
        return match health {
            Some(AppHealth::Ready) => ready(),
            Some(AppHealth::Challenge) => {
                (true, format!("ready for ACME challenges: app `{app}` is waiting for a certificate\n"))
            }
            Some(AppHealth::Drain) if drain_is_ok => ready(),
            Some(AppHealth::Drain) => not_ready(&format!("app `{app}` is draining on this node")),
            Some(AppHealth::Down) => not_ready(&format!("app `{app}` has no available target")),
            None => not_ready(&format!("app `{app}` is not serving on this node")),
        };
    }
    let LastKnownGood { identity, fleet } = serving.desired.borrow().clone();
    let drain = fleet.members.get(&identity.node).and_then(|member| member.drain);
    let (is_ready, mut text) = match (unserved.get_min(), drain) {
        (Some((app, reason)), _) => not_ready(&format!("app `{app}` is not serving on this node: {reason}")),
        _ if drain_is_ok => ready(),
        _ if shared.stopping.is_cancelled() => not_ready("the node is stopping"),
        // This response makes balancers stop sending new connections; the ports of the apps stay open.
        (None, Some(drain)) => not_ready(&format!("the node is draining: {}", drain.phase)),
        (None, None) => ready(),
    };
    if query.verbose.is_some() {
        if let Some(replica) = &replica {
            text += &format!("cluster: {}\n", replica.leader_status().describe(&replica.fleet()));
        }
        let disk_error =
            replica.map_or_else(|| "the store is being opened".to_owned(), |replica| replica.disk().problem);
        if !disk_error.is_empty() {
            text += &format!("disk: {disk_error}\n");
        }
        for (app, reason) in &unserved {
            text += &format!("app {app}: not serving: {reason}\n");
        }
        for (app, health) in app_health.iter().filter(|(app, _)| !unserved.contains_key(*app)) {
            let summary = match health {
                AppHealth::Ready => "ready",
                AppHealth::Challenge => "waiting for a certificate",
                AppHealth::Drain => "draining",
                AppHealth::Down => "has no available target",
            };
            text += &format!("app {app}: {summary}\n");
        }
    }
    (is_ready, text)
}

fn ready() -> (bool, String) {
    (true, "ready\n".to_owned())
}

fn not_ready(reason: &str) -> (bool, String) {
    (false, format!("not ready: {reason}\n"))
}

async fn metrics(AxumState(shared): AxumState<NodeContext>) -> impl IntoResponse {
    let text = scrape(&shared).render();
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}
