//! JSON error responses, with the same code, message and hint as over gRPC.

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;
use tonic::{Code, Status};

use super::{json::DecodeError, routes::RouteError};
use crate::error::help_of;

/// The body of an HTTP API error response (status 400 or higher).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Problem {
    #[serde(skip)]
    pub(super) status: u16,
    /// The error code, which can be looked up with `flotilla explain`; empty if there is none.
    code: String,
    message: String,
    help: String,
    /// The methods for the `Allow` header of a 405 response.
    #[serde(skip)]
    allow: Vec<&'static str>,
}

impl Problem {
    fn new(status: u16, code: &str, message: impl Into<String>, help: &str) -> Self {
        Self { status, code: code.into(), message: message.into(), help: help.into(), allow: Vec::new() }
    }

    pub(super) fn cross_origin() -> Self {
        Self::new(
            403,
            "E0703",
            "cross-origin request refused",
            "API clients should not send `Origin`; the dashboard is served at `/` on this address",
        )
    }

    /// Returns the API error for a cross-origin request: one that carries the dashboard's session cookie, but does not
    /// come from a page at the dashboard's `origin`.
    pub(super) fn not_from_dashboard(origin: &str) -> Self {
        Self { help: format!("open the dashboard at {origin}, or use a token"), ..Self::cross_origin() }
    }

    pub(super) fn not_json() -> Self {
        Self::new(
            415,
            "E0702",
            "the request's content type is not JSON",
            "send `Content-Type: application/json`, with `{}` as the body if there are no fields",
        )
    }

    pub(super) fn too_large(bytes_max: usize) -> Self {
        let message = format!("the request body is incomplete or larger than {} MiB", bytes_max >> 20);
        Self::new(413, "E0702", message, "apply fewer apps at a time")
    }

    pub(super) fn too_many_streams() -> Self {
        Self::new(503, "E0706", "too many streams are open on this node", "try another node")
    }
}

impl From<DecodeError> for Problem {
    fn from(error: DecodeError) -> Self {
        Self::new(400, "E0702", error.0, "see `/v1/openapi.json` on this node for the request format")
    }
}

impl From<RouteError> for Problem {
    fn from(error: RouteError) -> Self {
        const HELP: &str = "see `/v1/openapi.json` on this node for all paths and methods";
        match error {
            RouteError::UnknownPath => Self::new(404, "E0701", "unknown API path", HELP),
            RouteError::Renamed(path) => {
                Self::new(404, "E0701", "unknown API path", &format!("did you mean `{path}`?"))
            }
            RouteError::MethodNotAllowed(allow) => {
                let message = format!("method not allowed: this path accepts {}", allow.join(", "));
                Self { allow, ..Self::new(405, "E0701", message, HELP) }
            }
        }
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let code = status.metadata().get("flotilla-code").and_then(|code| code.to_str().ok());
        Self::new(http_status(status.code()), code.unwrap_or_default(), status.message(), &help_of(&status))
    }
}

/// Maps a gRPC status code to an HTTP status code. Performs no I/O.
fn http_status(code: Code) -> u16 {
    match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable | Code::Cancelled => 503,
        Code::DeadlineExceeded => 504,
        Code::Internal | Code::Unknown | Code::DataLoss => 500,
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let allow = HeaderValue::from_str(&self.allow.join(", ")).ok().filter(|allow| !allow.is_empty());
        let mut response = (status, Json(self)).into_response();
        if let Some(allow) = allow {
            response.headers_mut().insert(header::ALLOW, allow);
        }
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
