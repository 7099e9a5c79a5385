//! The API as HTTP and JSON, for programs and for the dashboard.
//!
//! Every request becomes the call of the gRPC API that `routes` names, is made inside this node, and is judged there as if it
//! had come to the gRPC port. So there is one implementation, and one table of who may do what.

use std::{
    net::SocketAddr,
    sync::{Arc, LazyLock},
};

use axum::{
    Json, Router,
    body::Body,
    extract::{ConnectInfo, Request, State as AxumState, connect_info::Connected},
    response::{IntoResponse as _, Response},
    routing::{any, get},
    serve::IncomingStream,
};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::{HeaderMap, Uri, header, request::Parts};
use prost_reflect::{DynamicMessage, prost::Message as _};
use serde_json::{Value, json};
use tokio::sync::{OnceCell, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tower::Layer as _;

mod csrf;
mod dashboard;
mod grpc_bridge;
mod json;
mod openapi;
mod problem;
mod regions;
mod routes;
mod sse;

use self::{
    csrf::RequestSource,
    grpc_bridge::Services,
    problem::Problem,
    routes::{ResponseMode, RouteMatch, find},
    sse::Subscription,
};
use crate::{
    admin::AdminListener,
    node::NodeContext,
    security::{AuthenticatedCaller, AuthzLayer, HttpAuthRequest, Origin},
    server::{self, APPLY_BYTES_MAX, error::percent_decode},
};

/// Streams that are open at the same time. Each has a connection to the leader, and every change goes to all of them.
const STREAMS_MAX: usize = 256;
/// Streams that one connection may have.
const WATCH_PATHS_MAX: usize = 16;
/// Size of a request that does not apply apps, in bytes. A secret of the fleet is the largest.
const BODY_BYTES_MAX: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct HttpApi {
    authz: AuthzLayer,
    services: Services,
    streams: Arc<Semaphore>,
    /// Ends the streams with the node.
    stop: CancellationToken,
}

/// Both ends of a connection.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionAddrs {
    local: SocketAddr,
    remote: SocketAddr,
    origin: Arc<OnceCell<Origin>>,
}

impl Connected<IncomingStream<'_, AdminListener>> for ConnectionAddrs {
    fn connect_info(stream: IncomingStream<'_, AdminListener>) -> Self {
        Self { local: stream.io().local, remote: *stream.remote_addr(), origin: Arc::default() }
    }
}

pub(crate) fn router(shared: &NodeContext, stop: CancellationToken) -> Router {
    let authz = AuthzLayer { shared: shared.clone() };
    let services = authz.layer(server::api_routes(shared));
    let api = HttpApi { authz, services, streams: Arc::new(Semaphore::new(STREAMS_MAX)), stop };
    Router::new()
        .route("/v1/openapi.json", get(async || Json(&*OPENAPI_DOCUMENT)))
        .route("/v1/me", get(me))
        .route("/v1/regions", get(regions))
        .route("/v1/watch", get(watch))
        .route("/v1/{*rest}", any(handle_request))
        .with_state(api)
        .merge(dashboard::router())
}

static OPENAPI_DOCUMENT: LazyLock<Value> = LazyLock::new(openapi::document);

/// Tells callers who they are and what they may do. The dashboard decides from it what to offer.
async fn me(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    headers: HeaderMap,
) -> Result<Json<Value>, Problem> {
    let AuthenticatedCaller(principal, _) = api.authenticate(addrs, &headers).await?;
    let role = principal.caller.role().map_or_else(|| "none".to_owned(), |role| role.to_string());
    Ok(Json(json!({ "who": principal.to_string(), "role": role })))
}

/// Other regions, for everybody who may see this one.
async fn regions(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    headers: HeaderMap,
) -> Result<Json<Value>, Problem> {
    let caller = api.authenticate(addrs, &headers).await?;
    api.authz.authorize_http(&caller, find("GET", "/v1/apps")?.method)?;
    // The answer holds connections to others, as a stream does.
    let _permit = api.streams.try_acquire().map_err(|_| Problem::too_many_streams())?;
    Ok(Json(regions::query_all(&api.authz.shared.config.regions).await))
}

/// Several streams as one: `/v1/watch?of=/v1/cluster&of=/v1/events`. What follows a `#` is the client's, to tell two of the same
/// path apart.
async fn watch(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let caller = api.authenticate(addrs, &headers).await?;
    let mut subscriptions = Vec::new();
    for (name, of) in query_pairs(uri.query().unwrap_or_default()) {
        let target = of.split('#').next().unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let matched = find("GET", path)?;
        if name != "of"
            || matched.route.response_mode == ResponseMode::File
            || subscriptions.len() == WATCH_PATHS_MAX
        {
            let reason = format!(
                "`of` names up to {WATCH_PATHS_MAX} paths that can be streams, and {name}={of} is too much"
            );
            return Err(json::DecodeError(reason).into());
        }
        api.authz.authorize_http(&caller, matched.method)?;
        let mut message = DynamicMessage::new(json::method_descriptor(matched.method).input());
        set_parameters(&mut message, &matched, query)?;
        subscriptions.push((of, Subscription { matched, message }));
    }
    api.multiplexed_stream(subscriptions, &caller, &headers)
}

async fn handle_request(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let matched = find(parts.method.as_str(), parts.uri.path())?;
    let caller = api.authenticate(addrs, &parts.headers).await?;
    api.authz.authorize_http(&caller, matched.method)?;
    if matched.route.http_method.has_body() && !csrf::is_json(&parts.headers) {
        return Err(Problem::not_json());
    }
    let message = build_message(&matched, &parts, body).await?;
    let wants_stream = accepts_stream(&parts.headers);
    match matched.route.response_mode {
        ResponseMode::Incremental { follow, .. } if wants_stream || is_set(&message, follow) => {
            api.event_stream(Subscription { matched, message }, caller, &parts.headers)
        }
        ResponseMode::Single | ResponseMode::Latest if wants_stream => {
            api.event_stream(Subscription { matched, message }, caller, &parts.headers)
        }
        ResponseMode::Single | ResponseMode::Latest | ResponseMode::Incremental { .. } => {
            api.json_response(&matched, caller, &message).await
        }
        ResponseMode::File => api.file_response(&matched, caller, &message).await,
    }
}

fn accepts_stream(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    accepted.is_some_and(|accepted| accepted.contains("text/event-stream"))
}

fn is_set(message: &DynamicMessage, field: &str) -> bool {
    message.get_field_by_name(field).is_some_and(|value| value.as_bool() == Some(true))
}

/// The message of the call, from the body, the path and the query.
async fn build_message(matched: &RouteMatch, parts: &Parts, body: Body) -> Result<DynamicMessage, Problem> {
    let descriptor = json::method_descriptor(matched.method).input();
    let mut message = match matched.route.http_method.has_body() {
        true => {
            let bytes_max = match matched.route.path {
                "/v1/apps" | "/v1/plan" => APPLY_BYTES_MAX,
                _ => BODY_BYTES_MAX,
            };
            let body = axum::body::to_bytes(body, bytes_max).await;
            let body = body.map_err(|_| Problem::too_large(bytes_max))?;
            let document = serde_json::from_slice(&body)
                .map_err(|err| json::DecodeError(format!("the body is no JSON: {err}")))?;
            json::read(&descriptor, &document)?
        }
        false => DynamicMessage::new(descriptor),
    };
    set_parameters(&mut message, matched, parts.uri.query().unwrap_or_default())?;
    Ok(message)
}

/// Sets what the query and the path say.
fn set_parameters(
    message: &mut DynamicMessage,
    matched: &RouteMatch,
    query: &str,
) -> Result<(), json::DecodeError> {
    for (name, value) in query_pairs(query) {
        json::set(message, &name, &value)?;
    }
    matched.fields.iter().try_for_each(|(name, value)| json::set(message, name, &percent_decode(value)))
}

fn query_pairs(query: &str) -> impl Iterator<Item = (String, String)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (percent_decode(name), percent_decode(&value.replace('+', " ")))
    })
}

impl HttpApi {
    async fn authenticate(
        &self,
        addrs: ConnectionAddrs,
        headers: &HeaderMap,
    ) -> Result<AuthenticatedCaller, Problem> {
        let (token, is_direct) = match csrf::classify(headers) {
            RequestSource::CrossOrigin => return Err(Problem::cross_origin()),
            RequestSource::Token(token) => (Some(token), false),
            RequestSource::Direct => (None, true),
            RequestSource::Indirect => (None, false),
        };
        let ConnectionAddrs { local, remote, origin } = addrs;
        let visit = HttpAuthRequest { local, remote, origin: &origin, token, is_direct };
        Ok(self.authz.authenticate_http(&visit).await?)
    }

    async fn call(
        &self,
        matched: &RouteMatch,
        caller: AuthenticatedCaller,
        message: &DynamicMessage,
    ) -> Result<Streaming<Bytes>, Status> {
        grpc_bridge::call(&self.services, matched.method, caller, message.encode_to_vec().into()).await
    }

    /// All there is now, as one document.
    async fn json_response(
        &self,
        matched: &RouteMatch,
        caller: AuthenticatedCaller,
        message: &DynamicMessage,
    ) -> Result<Response, Problem> {
        let mut messages = self.call(matched, caller, message).await?;
        // Messages one after the other are one message, in which lists go on and values are the last ones
        // (protobuf's encoding, "last one wins").
        let mut merged = BytesMut::new();
        while let Some(message) = messages.message().await? {
            merged.extend_from_slice(&message);
            if merged.len() > APPLY_BYTES_MAX {
                return Err(Status::resource_exhausted(
                    "the answer is too large: ask for less, or for a stream",
                )
                .into());
            }
            if matched.route.response_mode == ResponseMode::Latest {
                break;
            }
        }
        Ok(Json(decode_response(matched, merged.freeze())?).into_response())
    }

    /// The parts as they come.
    async fn file_response(
        &self,
        matched: &RouteMatch,
        caller: AuthenticatedCaller,
        message: &DynamicMessage,
    ) -> Result<Response, Problem> {
        let parts = self.call(matched, caller, message).await?;
        let data = parts.map_ok(|part| {
            let part = flotilla_api::v1::BackupPart::decode(part);
            Bytes::from(part.map(|part| part.data).unwrap_or_default())
        });
        let name = "attachment; filename=\"fleet.backup\"";
        let headers =
            [(header::CONTENT_TYPE, "application/octet-stream"), (header::CONTENT_DISPOSITION, name)];
        Ok((headers, Body::from_stream(data.take_until(self.stop.clone().cancelled_owned()))).into_response())
    }
}

fn decode_response(matched: &RouteMatch, message: Bytes) -> Result<Value, Status> {
    let descriptor = json::method_descriptor(matched.method).output();
    let message = DynamicMessage::decode(descriptor, message);
    message.map(|message| json::write(&message)).map_err(|err| Status::internal(err.to_string()))
}
