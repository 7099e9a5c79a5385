//! The admin HTTP port: health checks for load balancers and operators, Prometheus metrics, and the HTTP API (`http`).
//!
//! Neither `/livez` nor `/readyz` depends on a quorum.

use axum::{
    Router,
    extract::{ConnectInfo, Path, Query, RawQuery, State as AxumState},
    http::{StatusCode, header},
    response::{AppendHeaders, IntoResponse, Response},
    routing::get,
};
use flotilla_spec::AppName;
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    agent::last_known_good::ServingState,
    api::{context::NodeContext, http, scrape::scrape},
    balancer::{
        local::{Subject, parse_port},
        pollers::Check,
        readiness::Health,
    },
};

mod listener;

pub(crate) use listener::{AdminListener, certified_key};

pub(crate) async fn serve(
    listener: TcpListener,
    shared: NodeContext,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let listener = AdminListener::new(listener, &shared)?;
    let api = http::router(&shared, stop.clone());
    let router = Router::new()
        .route("/livez", get(livez).options(livez))
        // HAProxy checks with OPTIONS by default.
        .route("/readyz", get(readyz).options(readyz))
        // The checks of some cloud load balancers cannot have a query.
        .route("/readyz/{port}", get(readyz).options(readyz))
        .route("/metrics", get(metrics))
        .with_state(shared)
        .merge(api)
        .into_make_service_with_connect_info::<http::ConnectionAddrs>();
    axum::serve(listener, router).with_graceful_shutdown(stop.cancelled_owned()).await?;
    Ok(())
}

async fn livez() -> &'static str {
    "ok\n"
}

#[derive(Deserialize)]
struct ReadyQuery {
    /// Restricts the check to one app.
    app: Option<String>,
    /// Restricts the check to one port: `443` or `udp:53`.
    port: Option<String>,
    /// With `ok`, a draining node counts as ready until its ports are about to close. This is only for load balancers that reset a server's open
    /// sessions when its health check fails. With `degraded`, a node that leaves passes with `x-envoy-degraded`.
    draining: Option<String>,
    /// If present, the response also has the status of the leader, the disk and each app.
    verbose: Option<String>,
}

async fn readyz(
    AxumState(shared): AxumState<NodeContext>,
    ConnectInfo(addresses): ConnectInfo<http::ConnectionAddrs>,
    path: Option<Path<String>>,
    Query(query): Query<ReadyQuery>,
    RawQuery(raw_query): RawQuery,
) -> Response {
    let not_ready = |reason: &str| (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n"));
    let port = path.map(|Path(port)| port).or(query.port);
    let port = match port.as_deref().map(|text| parse_port(text).ok_or(text)).transpose() {
        Ok(port) => port,
        Err(text) => {
            return (StatusCode::BAD_REQUEST, format!("{text:?} is not a port: write `443` or `udp:53`\n"))
                .into_response();
        }
    };
    let Some(serving) = shared.serving.borrow().clone() else {
        return not_ready(if shared.was_member() {
            "the node is starting"
        } else {
            "the node belongs to no cluster"
        })
        .into_response();
    };
    let subject = match query.app.as_deref().map(|name| AppName::parse(name).map_err(|_| name)).transpose() {
        Ok(app) => Subject::new(app, port),
        Err(name) => return not_ready(&format!("app `{name}` is not serving on this node")).into_response(),
    };
    let verdict = serving.readiness.evaluate(&subject);
    let drain_is_ok = query.draining.as_deref() == Some("ok");
    let is_degraded = query.draining.as_deref() == Some("degraded") && verdict.health >= Some(Health::Drain);
    let (status, mut text) = match verdict.health {
        _ if is_degraded => (StatusCode::OK, format!("degraded: {}\n", verdict.reason)),
        Some(Health::Ready) if verdict.reason.is_empty() => (StatusCode::OK, "ready\n".to_owned()),
        Some(Health::Ready) => (
            StatusCode::OK,
            format!("ready, because other nodes cannot take its clients: {}\n", verdict.reason),
        ),
        Some(Health::Drain) if drain_is_ok => (StatusCode::OK, "ready\n".to_owned()),
        Some(Health::Challenge) => {
            (StatusCode::OK, format!("ready for ACME challenges: {}\n", verdict.reason))
        }
        Some(Health::Outdated | Health::Down | Health::Starting | Health::Drain | Health::Closing) | None => {
            not_ready(&verdict.reason)
        }
    };
    if query.verbose.is_some() {
        text += &details(&shared, &serving);
    }
    let check = Check::http(&raw_query.unwrap_or_default());
    serving.readiness.record_check(addresses.remote.ip(), subject, check);
    (status, AppendHeaders(is_degraded.then_some(("x-envoy-degraded", "true"))), text).into_response()
}

fn details(shared: &NodeContext, serving: &ServingState) -> String {
    let (replica, running) = (shared.replica().ok(), serving.running.borrow().clone());
    let mut lines = Vec::new();
    if let Some(replica) = &replica {
        lines.push(format!("cluster: {}\n", replica.leader_status().describe(&replica.fleet())));
    }
    let disk_error =
        replica.map_or_else(|| "the store is being opened".to_owned(), |replica| replica.disk().problem);
    if !disk_error.is_empty() {
        lines.push(format!("disk: {disk_error}\n"));
    }
    lines.extend(running.unserved.iter().map(|(app, reason)| format!("app {app}: not serving: {reason}\n")));
    let apps: std::collections::BTreeSet<_> = running.generations.keys().map(|(app, _)| app).collect();
    for app in apps {
        let summary = match serving.readiness.health_of(app) {
            None => continue,
            Some(Health::Drain | Health::Closing) => "draining",
            Some(Health::Starting) => "starting",
            Some(Health::Challenge) => "waiting for a certificate",
            Some(Health::Down) => "has no available target",
            Some(Health::Outdated) => "serves an outdated version",
            Some(Health::Ready) => "ready",
        };
        lines.push(format!("app {app}: {summary}\n"));
    }
    lines.concat()
}

async fn metrics(AxumState(shared): AxumState<NodeContext>) -> impl IntoResponse {
    let text = scrape(&shared).render();
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}
