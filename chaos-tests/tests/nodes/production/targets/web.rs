//! The request handlers of the test deployment's upstream HTTP servers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt as _, Full};

use super::{
    SLOW_VERSION, grpc,
    server::{Request, Response},
};

/// The session cookie that the test identity provider accepts, in both forward auth and `ext_authz` requests.
pub(in crate::production) const STAFF_COOKIE: &str = "session=ann";
/// The response delay of the slow target: longer than the p99 latency limit (`abort_on.p99`) that aborts a rollout of
/// the app `shop`.
const SLOW_RESPONSE: Duration = Duration::from_secs(3);

/// Returns the response body that the test backend of an app sends for `path`. It is long enough for the proxy to
/// compress it.
pub(in crate::production) fn page(app: &str, path: &str) -> String {
    format!("{app} {path}\n").repeat(200)
}

/// Handles a request to a test backend. The response body is a generated [`page`]; the response headers report the
/// backend's version and echo the request headers that the proxy added.
pub(super) async fn app(app: &'static str, version: u16, request: Request) -> Response {
    let path = request.uri().path();
    if version == SLOW_VERSION && path != "/healthz" {
        tokio::time::sleep(SLOW_RESPONSE).await;
    }
    let status = match path {
        "/broken" => 500,
        "/customers" => 404,
        _ => 200,
    };
    let mut response = text(status, page(app, path));
    response.headers_mut().insert("x-version", version.into());
    for name in ["x-forwarded-for", "x-real-ip", "x-user", "x-api-key"] {
        if let Some(value) = request.headers().get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    response
}

/// A request handler for test servers that counts the requests whose path starts with `prefix`, and responds with an
/// empty 200.
pub(super) fn count(prefix: &str, count: Arc<AtomicU64>, request: Request) -> std::future::Ready<Response> {
    count.fetch_add(request.uri().path().starts_with(prefix).into(), Ordering::Relaxed);
    std::future::ready(text(200, String::new()))
}

pub(super) fn identity_provider(jwks: String, request: Request) -> std::future::Ready<Response> {
    let is_staff = request.headers().get("cookie").is_some_and(|cookie| cookie == STAFF_COOKIE);
    let host = request.uri().host().or_else(|| request.headers().get("host")?.to_str().ok());
    let is_for_service = host == Some("id.internal")
        && ["client-cert", "x-device"].iter().all(|name| request.headers().contains_key(*name));
    std::future::ready(match request.uri().path() {
        "/keys" => text(200, jwks),
        "/envoy.service.auth.v3.Authorization/Check" => grpc::authorize(&request),
        "/verify" if is_staff && is_for_service => {
            let mut response = text(200, String::new());
            response.headers_mut().insert("x-user", "ann".parse().unwrap());
            response
        }
        _ => text(401, String::new()),
    })
}

fn text(status: u16, body: String) -> Response {
    let response = http::Response::builder().status(status).header(CONTENT_TYPE, "text/plain");
    response.body(Full::from(body).boxed_unsync()).unwrap()
}
