//! Sends requests on connections that the server may close at any time.
//!
//! If a connection ends on another thread just as a request is queued, hyper fails that request only once the sender is
//! dropped. So these functions drop a sender that is closed.

use std::error::Error as _;

use http::{Request, Response};
use hyper::{
    body::{Body, Incoming},
    client::conn::{TrySendError, http1, http2},
};

/// `None` if the server has not processed the request.
type Attempt = hyper::Result<Option<Response<Incoming>>>;

pub(crate) async fn send_h1<B: Body + 'static>(
    sender: &mut Option<http1::SendRequest<B>>,
    request: Request<B>,
) -> Attempt {
    let Some(open) = sender else { return Ok(None) };
    if open.ready().await.is_err() {
        return Ok(None);
    }
    let response = open.try_send_request(request);
    sender.take_if(|sender| sender.is_closed());
    classify(response.await)
}

pub(crate) fn send_h2<B: Body + 'static>(
    sender: &mut Option<http2::SendRequest<B>>,
    request: Request<B>,
) -> impl Future<Output = Attempt> + use<B> {
    let response = sender.as_mut().map(|sender| sender.try_send_request(request));
    sender.take_if(|sender| sender.is_closed());
    async {
        let Some(response) = response else { return Ok(None) };
        classify(response.await)
    }
}

fn classify<B>(result: Result<Response<Incoming>, TrySendError<Request<B>>>) -> Attempt {
    match result {
        Err(error) if is_unprocessed(&error) => Ok(None),
        result => result.map(Some).map_err(TrySendError::into_error),
    }
}

/// Whether the server has certainly not processed the request (RFC 9113 §8.7).
fn is_unprocessed<B>(error: &TrySendError<Request<B>>) -> bool {
    let h2 = error.error().source().and_then(|source| source.downcast_ref::<h2::Error>());
    let is_refused = |error: &h2::Error| match error.reason() {
        Some(h2::Reason::NO_ERROR) => error.is_go_away() && error.is_remote(),
        reason => reason == Some(h2::Reason::REFUSED_STREAM),
    };
    error.message().is_some() || h2.is_some_and(is_refused)
}
