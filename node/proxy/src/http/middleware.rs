//! Runs a request and its response through the app's tower layers.
//!
//! The layers run in the request's task: first until the request leaves the innermost layer, then again when the
//! response arrives.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use flotilla_http::head::{Head, escape_target, header_lines::write_line};
use flotilla_net::runtime::clock::{Clock, Expiry};
use flotilla_rules::{
    direct_response::{LocalResponse, is_bodiless},
    error::ProxyError,
    headers::{BadRequest, ClientInfo},
    rewrite::{is_editable, is_path},
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use tower::{BoxError, Service};

use super::deadline::Deadline;
use crate::generation::layers::{LayerBody, LayerBridge, Next};

type LayerFuture = Pin<Box<dyn Future<Output = Result<Response<LayerBody>, BoxError>>>>;

/// One request's call through the tower middleware stack, suspended until the response arrives.
pub(crate) struct MiddlewareCall {
    future: LayerFuture,
    bridge: LayerBridge,
}

impl MiddlewareCall {
    /// Passes a request that is ready to be sent upstream through the tower layers, and applies their changes.
    pub(crate) async fn on_request(
        stack: &Next,
        request: &mut Head,
        client_info: &ClientInfo,
        deadline: &Deadline,
        clock: &Clock,
    ) -> Result<MiddlewareCall, ProxyError> {
        let bridge = LayerBridge::default();
        let mut layer_request = to_http_request(request).ok_or(ProxyError::BadRequest(BadRequest::Target))?;
        layer_request.extensions_mut().insert(client_info.ip);
        layer_request.extensions_mut().insert(bridge.clone());
        let mut stack = stack.clone();
        with_deadline(deadline, clock, |cx| stack.poll_ready(cx)).await?.map_err(layer_error)?;
        let mut future = stack.call(layer_request);
        let forwarded = with_deadline(deadline, clock, |cx| match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Err(output)),
            Poll::Pending => bridge.take_request().map_or(Poll::Pending, |request| Poll::Ready(Ok(request))),
        });
        match forwarded.await? {
            Ok(changed) => {
                let target = changed.uri().path_and_query().map_or("", |target| target.as_str());
                if target != escape_target(request.path_and_query())
                    && request.path_and_query().starts_with('/')
                {
                    if !is_path(target) {
                        return Err(layer_error("a layer set an invalid path".into()));
                    }
                    request.set_path(target);
                }
                let original = request.clone();
                replace_editable_headers(request, changed.headers());
                request.protect_changes(&original);
                Ok(MiddlewareCall { future, bridge })
            }
            Err(output) => Err(local_response(output.map_err(layer_error)?)),
        }
    }

    /// Passes the upstream response through the app's tower middleware layers, and applies their changes.
    pub(crate) async fn on_response(
        mut self,
        response: &mut Head,
        deadline: &Deadline,
        clock: &Clock,
    ) -> Result<(), ProxyError> {
        let mut layer_response = Response::new(LayerBody::Passing);
        *layer_response.status_mut() = http::StatusCode::from_u16(response.status())
            .map_err(|_| ProxyError::Upstream("the target sent an invalid status code\n"))?;
        copy_editable_headers(response, layer_response.headers_mut());
        self.bridge.set_response(layer_response);
        let output =
            with_deadline(deadline, clock, |cx| self.future.as_mut().poll(cx)).await?.map_err(layer_error)?;
        if matches!(output.body(), LayerBody::Own(_)) {
            return Err(local_response(output));
        }
        let status = output.status().as_u16();
        if status != response.status() {
            // The endpoint's status has already determined whether there is a body.
            if [status, response.status()].into_iter().any(|status| status < 200 || is_bodiless(status)) {
                return Err(layer_error(
                    "a layer changed the status to one with different body framing".into(),
                ));
            }
            response.set_status(status);
        }
        replace_editable_headers(response, output.headers());
        Ok(())
    }
}

/// Polls a tower middleware layer until it is ready, under the same deadline as an upstream response.
async fn with_deadline<T>(
    deadline: &Deadline,
    clock: &Clock,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Result<T, ProxyError> {
    poll_fn(|cx| match poll(cx) {
        Poll::Ready(done) => Poll::Ready(Ok(done)),
        Poll::Pending => deadline.poll_expired(clock, cx).map(|expired| match expired {
            Expiry::Deadline => Err(ProxyError::ResponseTimeout),
            Expiry::Aborted => Err(ProxyError::Aborted),
        }),
    })
    .await
}

fn layer_error(error: BoxError) -> ProxyError {
    tracing::debug!(%error, "a layer failed");
    ProxyError::LayerFailed
}

/// Converts a response from a tower middleware layer into a response that the proxy sends to the client itself.
fn local_response(output: Response<LayerBody>) -> ProxyError {
    let (parts, content) = output.into_parts();
    let status = parts.status.as_u16();
    let body = match content {
        LayerBody::Own(body) if !is_bodiless(status) => body,
        LayerBody::Own(_) | LayerBody::Passing => bytes::Bytes::new(),
    };
    if status < 200 {
        return layer_error("a layer responded with a 1xx status".into());
    }
    let mut header_lines = Vec::new();
    for (name, value) in
        parts.headers.iter().filter(|(name, _)| is_editable(name) && *name != http::header::DATE)
    {
        write_line(name.as_str().as_bytes(), value.as_bytes().trim_ascii(), &mut header_lines);
    }
    ProxyError::LocalResponse(Arc::new(LocalResponse { status, header_lines, body }))
}

/// Builds the `http` crate request that is passed to the tower middleware layers. Returns `None` if the request target
/// is not a valid `Uri`.
fn to_http_request(head: &Head) -> Option<Request<()>> {
    let mut request =
        Request::builder().method(head.method()).uri(&*escape_target(head.path_and_query())).body(()).ok()?;
    copy_editable_headers(head, request.headers_mut());
    Some(request)
}

/// Copies from `head` into `headers` those HTTP headers that tower middleware layers are allowed to read and change.
fn copy_editable_headers(head: &Head, headers: &mut HeaderMap) {
    for header in head.iter() {
        let name = HeaderName::from_bytes(header.name).ok().filter(is_editable);
        if let (Some(name), Ok(value)) = (name, HeaderValue::from_bytes(header.value)) {
            headers.append(name, value);
        }
    }
}

/// Replaces an HTTP message's editable headers (those that tower middleware layers may change) with the editable ones
/// in `headers`.
fn replace_editable_headers(head: &mut Head, headers: &HeaderMap) {
    head.retain(|header| HeaderName::from_bytes(header.name).is_ok_and(|name| !is_editable(&name)));
    for (name, value) in headers.iter().filter(|(name, _)| is_editable(name)) {
        head.add(name.as_str(), &[value.as_bytes().trim_ascii()]);
    }
}
