//! The HTTP/JSON API, for scripts and for the dashboard.
//!
//! Each request is translated into the gRPC call that `routes` maps it to. The call runs in-process and is authorized
//! as if it had arrived on the gRPC port, so both APIs share one implementation and one permission table.

use std::{
    net::SocketAddr,
    sync::{Arc, LazyLock},
};

use axum::{
    Json, Router,
    body::Body,
    extract::{ConnectInfo, DefaultBodyLimit, Request, State as AxumState, connect_info::Connected},
    middleware,
    response::{IntoResponse as _, Response},
    routing::{any, get, post},
    serve::IncomingStream,
};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::{HeaderMap, header, request::Parts};
use prost_reflect::{DynamicMessage, prost::Message as _};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tower::Layer as _;

use self::{
    grpc_bridge::Services,
    problem::Problem,
    routes::{RouteMatch, find},
    sse::Subscription,
};
use crate::{
    api::{
        admin::AdminListener,
        auth::{AuthenticatedCaller, AuthzLayer, HttpAuthRequest, oidc::OidcLogin},
        context::NodeContext,
        grpc::{self, APPLY_BYTES_MAX},
    },
    error::percent_decode,
    security::{
        Caller,
        rpcs::{HttpMethod, ResponseMode},
        teams::{TeamPermits, Visibility},
    },
};

mod csrf;
mod dashboard;
mod grpc_bridge;
mod json;
mod openapi;
mod problem;
mod regions;
mod routes;
mod sse;
mod sso;

/// Maximum number of concurrent event streams. Each has a connection to the leader, and every change is sent to all of
/// them.
const STREAMS_MAX: usize = 256;
/// How many of those the members of one team may have.
const TEAM_STREAMS_MAX: usize = STREAMS_MAX / 4;
/// Maximum number of paths in one `/v1/watch` request.
const WATCH_PATHS_MAX: usize = 16;
/// Maximum body size of an HTTP API request, in bytes, except for requests that apply or plan apps. The largest body
/// under this limit is the upload of a secret.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The same for the code of a link, which needs no authentication.
const SIGN_IN_BYTES_MAX: usize = 256;

#[derive(Clone)]
pub(crate) struct HttpApi {
    authz: AuthzLayer,
    services: Services,
    streams: Arc<Semaphore>,
    team_streams: Arc<TeamPermits<TEAM_STREAMS_MAX>>,
    /// The OpenID Connect client for single sign-on; `None` unless `[admin.oidc]` is configured.
    login: Option<Arc<OidcLogin>>,
    /// A cancellation token that ends the HTTP API's server-sent event streams when the node stops.
    stop: CancellationToken,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionAddrs {
    pub(super) remote: SocketAddr,
}

impl Connected<IncomingStream<'_, AdminListener>> for ConnectionAddrs {
    fn connect_info(stream: IncomingStream<'_, AdminListener>) -> Self {
        Self { remote: *stream.remote_addr() }
    }
}

pub(crate) fn router(shared: &NodeContext, stop: CancellationToken) -> Router {
    let authz = AuthzLayer { shared: shared.clone() };
    let services = authz.layer(grpc::api_routes(shared));
    let login = shared.config.admin_oidc.clone().map(|config| OidcLogin::start(config, shared.clone()));
    let streams = Arc::new(Semaphore::new(STREAMS_MAX));
    let api = HttpApi { authz, services, streams, team_streams: Arc::default(), login, stop };
    Router::new()
        .route("/v1/me", get(me))
        .route("/v1/regions", get(regions))
        .route("/v1/watch", get(watch))
        .route("/v1/{*rest}", any(handle_request))
        .route_layer(middleware::from_fn_with_state(api.clone(), sso::attach_session))
        .route("/v1/openapi.json", get(async || Json(&*OPENAPI_DOCUMENT)))
        .route("/dashboard/sign-in", post(sign_in).layer(DefaultBodyLimit::max(SIGN_IN_BYTES_MAX)))
        .merge(sso::router())
        .with_state(api)
        .merge(dashboard::router())
}

static OPENAPI_DOCUMENT: LazyLock<Value> = LazyLock::new(openapi::document);

async fn sign_in(AxumState(api): AxumState<HttpApi>, code: String) -> Result<Json<Value>, Problem> {
    Ok(Json(json!({ "token": api.authz.redeem(&code)? })))
}

/// Returns the caller's identity and role. The dashboard uses the role to decide which actions to offer.
async fn me(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    parts: Parts,
) -> Result<Json<Value>, Problem> {
    let AuthenticatedCaller(principal, access) = api.authenticate(addrs, &parts)?;
    let role = principal.caller.role().map_or_else(|| "none".to_owned(), |role| role.to_string());
    let mut me = json!({ "who": principal.to_string(), "role": role });
    if let Caller::User { team: Some(team), .. } = &principal.caller {
        me["team"] = json!(team);
    }
    if access.session().is_some() {
        me["ssoUser"] = json!(principal.caller.to_string());
    }
    Ok(Json(me))
}

/// Returns the status of the other regions. Requires the same permission as listing apps in this region.
async fn regions(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    parts: Parts,
) -> Result<Json<Value>, Problem> {
    let caller = api.authenticate(addrs, &parts)?;
    api.authz.authorize_http(&caller, find("GET", "/v1/apps")?.method)?;
    // This request holds outbound connections, so it counts against the stream limit.
    let _permit = api.admit_stream(&caller)?;
    Ok(Json(regions::query_all(&api.authz.shared.config.regions).await))
}

/// Multiplexes several event streams into one: `/v1/watch?of=/v1/cluster&of=/v1/events`. Text after a `#` is ignored,
/// so a client can use it to distinguish two subscriptions to the same path.
async fn watch(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    parts: Parts,
) -> Result<Response, Problem> {
    let caller = api.authenticate(addrs, &parts)?;
    let mut subscriptions = Vec::new();
    for (name, of) in query_pairs(parts.uri.query().unwrap_or_default()) {
        let target = of.split('#').next().unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let matched = find("GET", path)?;
        if name != "of"
            || matched.route.response_mode == ResponseMode::File
            || subscriptions.len() == WATCH_PATHS_MAX
        {
            let reason = format!(
                "invalid parameter {name}={of}: expected at most {WATCH_PATHS_MAX} `of` parameters with streamable paths"
            );
            return Err(json::DecodeError(reason).into());
        }
        api.authz.authorize_http(&caller, matched.method)?;
        let mut message = DynamicMessage::new(json::method_descriptor(matched.method).input());
        set_parameters(&mut message, &matched, query)?;
        subscriptions.push((of, Subscription { matched, message }));
    }
    api.multiplexed_stream(subscriptions, &caller, &parts.headers)
}

async fn handle_request(
    AxumState(api): AxumState<HttpApi>,
    ConnectInfo(addrs): ConnectInfo<ConnectionAddrs>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let matched = find(parts.method.as_str(), parts.uri.path())?;
    let caller = api.authenticate(addrs, &parts)?;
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

/// Returns an empty token for any other `Authorization`.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let authorization = headers.get(header::AUTHORIZATION)?.to_str().unwrap_or_default();
    let token = authorization.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    Some(token.map_or("", |(_, token)| token.trim()))
}

fn accepts_stream(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    accepted.is_some_and(|accepted| accepted.contains("text/event-stream"))
}

fn is_set(message: &DynamicMessage, field: &str) -> bool {
    message.get_field_by_name(field).is_some_and(|value| value.as_bool() == Some(true))
}

/// Builds the gRPC request message for an HTTP/JSON API request from its body, path and query string.
async fn build_message(matched: &RouteMatch, parts: &Parts, body: Body) -> Result<DynamicMessage, Problem> {
    let descriptor = json::method_descriptor(matched.method).input();
    let bytes_max = match matched.route.path {
        "/v1/apps" | "/v1/plan" => APPLY_BYTES_MAX,
        _ => BODY_BYTES_MAX,
    };
    let http_method = matched.route.http_method;
    // A DELETE needs no body, but ignoring one could remove more than was asked for.
    let body = match http_method {
        HttpMethod::Get => Bytes::new(),
        _ => axum::body::to_bytes(body, bytes_max).await.map_err(|_| Problem::too_large(bytes_max))?,
    };
    let mut message = match http_method.has_body() || !body.is_empty() {
        true => {
            let document = serde_json::from_slice(&body)
                .map_err(|err| json::DecodeError(format!("the body is not valid JSON: {err}")))?;
            json::read(&descriptor, &document)?
        }
        false => DynamicMessage::new(descriptor),
    };
    set_parameters(&mut message, matched, parts.uri.query().unwrap_or_default())?;
    Ok(message)
}

/// Sets the fields of a gRPC request message from an HTTP request's query string and path parameters.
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
    fn admit_stream(&self, caller: &AuthenticatedCaller) -> Result<Vec<OwnedSemaphorePermit>, Problem> {
        let of_team = Visibility::of(Some(&caller.0)).team().map(|team| self.team_streams.of(Some(team)));
        let limits = of_team.into_iter().chain([Arc::clone(&self.streams)]);
        limits.map(|limit| limit.try_acquire_owned().map_err(|_| Problem::too_many_streams())).collect()
    }

    fn authenticate(&self, addrs: ConnectionAddrs, parts: &Parts) -> Result<AuthenticatedCaller, Problem> {
        let external_origin = self.login.as_ref().map(|login| login.config.origin.as_str());
        let token = bearer_token(&parts.headers);
        // Other sites do not know the token.
        if token.is_none() && csrf::is_cross_origin(&parts.headers, external_origin) {
            return Err(Problem::cross_origin());
        }
        let request = HttpAuthRequest { remote: addrs.remote, token, session: parts.extensions.get() };
        Ok(self.authz.authenticate_http(&request)?)
    }

    async fn call(
        &self,
        matched: &RouteMatch,
        caller: AuthenticatedCaller,
        message: &DynamicMessage,
    ) -> Result<Streaming<Bytes>, Status> {
        grpc_bridge::call(&self.services, matched.method, caller, message.encode_to_vec().into()).await
    }

    /// Calls a gRPC method and returns its current result as one JSON document.
    async fn json_response(
        &self,
        matched: &RouteMatch,
        caller: AuthenticatedCaller,
        message: &DynamicMessage,
    ) -> Result<Response, Problem> {
        let mut messages = self.call(matched, caller, message).await?;
        // Concatenated protobuf messages decode as one merged message: repeated fields are appended, and for scalar
        // fields the last value wins.
        let mut merged = BytesMut::new();
        while let Some(message) = messages.message().await? {
            merged.extend_from_slice(&message);
            if merged.len() > APPLY_BYTES_MAX {
                return Err(Status::resource_exhausted(
                    "the response is too large: request less data, or use an event stream",
                )
                .into());
            }
            if matched.route.response_mode == ResponseMode::Latest {
                break;
            }
        }
        Ok(Json(decode_response(matched, merged.freeze())?).into_response())
    }

    /// Calls a gRPC method and streams the chunks of its response as a file download.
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
        // A download that a stop or a reload ends must not look complete.
        let stop = self.stop.clone();
        let cut = futures_util::stream::once(async move { stop.is_cancelled() }).filter_map(|is_cut| {
            std::future::ready(is_cut.then(|| Err(Status::unavailable("the node is stopping"))))
        });
        let data = data.take_until(self.stop.clone().cancelled_owned()).chain(cut);
        Ok((headers, Body::from_stream(data)).into_response())
    }
}

fn decode_response(matched: &RouteMatch, message: Bytes) -> Result<Value, Status> {
    let descriptor = json::method_descriptor(matched.method).output();
    let message = DynamicMessage::decode(descriptor, message);
    message.map(|message| json::write(&message)).map_err(|err| Status::internal(err.to_string()))
}
