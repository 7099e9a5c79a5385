//! Middleware supplied by the embedding program: tower layers, registered by name like load balancing strategies.
//!
//! A layer receives request and response heads; bodies bypass it. It may change the headers and the path of a request,
//! and the headers and the status of its response. It may also respond in place of the endpoint, or fail the request.
//! Headers that it may not change (framing, `Host`, hop-by-hop headers) are hidden from it, and are ignored if it sets
//! them.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http::{Request, Response};
use tower::{BoxError, Layer, Service, ServiceExt, util::UnsyncBoxService};

/// The body of an HTTP response that passes through a middleware layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LayerBody {
    /// The upstream response body, which the middleware layer passes through unchanged.
    Passing,
    /// A response body that a middleware layer supplies in place of the endpoint's.
    Own(Bytes),
}

type ResponseResult = Result<Response<LayerBody>, BoxError>;
type ResponseFuture = Pin<Box<dyn Future<Output = ResponseResult>>>;

/// Layers by name. An app lists the layers that its requests pass through, the outermost first.
///
/// ```
/// use flotilla_proxy::{Layers, layers::LayerBody};
/// use http::{HeaderValue, Request, Response};
/// use tower::util::{MapRequestLayer, MapResponseLayer};
///
/// let mut layers = Layers::default();
/// layers.register("tag", MapRequestLayer::new(|mut request: Request<()>| {
///     request.headers_mut().insert("x-tag", HeaderValue::from_static("1"));
///     request
/// }));
/// layers.register("quiet", MapResponseLayer::new(|mut response: Response<LayerBody>| {
///     response.headers_mut().remove("server");
///     response
/// }));
/// ```
#[derive(Clone, Default)]
pub struct Layers(BTreeMap<String, Factory>);

type Factory = Arc<dyn Fn(Next) -> Next + Send + Sync>;

impl Layers {
    /// Registers a tower middleware layer under a name. The layer is instantiated once per worker thread and config
    /// generation, and each resulting service stays on its thread.
    pub fn register<L>(&mut self, name: impl Into<String>, layer: L)
    where
        L: Layer<Next> + Send + Sync + 'static,
        L::Service: Service<Request<()>, Response = Response<LayerBody>> + 'static,
        <L::Service as Service<Request<()>>>::Error: Into<BoxError>,
        <L::Service as Service<Request<()>>>::Future: 'static,
    {
        self.0.insert(name.into(), Arc::new(move |next| Next::new(layer.layer(next))));
    }

    /// Returns the names of all registered middleware layers.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Builds a stack of the named middleware layers, with the first outermost. Returns `None` if one of the names is
    /// not registered.
    pub(crate) fn stack(&self, names: &[String]) -> Option<Next> {
        let next = Next::new(tower::service_fn(forward));
        names.iter().rev().try_fold(next, |next, name| Some(self.0.get(name)?(next)))
    }
}

/// The tower service that a middleware layer wraps: the inner layers, and finally the upstream endpoint. Each request
/// can be forwarded only once.
#[derive(Clone)]
pub struct Next(Rc<RefCell<BoxedService>>);

type BoxedService = UnsyncBoxService<Request<()>, Response<LayerBody>, BoxError>;

impl Next {
    fn new<S>(service: S) -> Next
    where
        S: Service<Request<()>, Response = Response<LayerBody>> + 'static,
        S::Error: Into<BoxError>,
        S::Future: 'static,
    {
        Next(Rc::new(RefCell::new(UnsyncBoxService::new(ServiceExt::map_err(service, Into::into)))))
    }
}

impl Service<Request<()>> for Next {
    type Response = Response<LayerBody>;
    type Error = BoxError;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.borrow_mut().poll_ready(cx)
    }

    fn call(&mut self, request: Request<()>) -> ResponseFuture {
        Box::pin(self.0.borrow_mut().call(request))
    }
}

/// Passes a request from the innermost middleware layer to the proxy, and the response back to that layer.
#[derive(Clone, Default)]
pub(crate) struct LayerBridge(Arc<Mutex<BridgeState>>);

#[derive(Default)]
struct BridgeState {
    request: Option<Request<()>>,
    response: Option<Response<LayerBody>>,
    waker: Option<Waker>,
    is_used: bool,
}

impl LayerBridge {
    fn state(&self) -> MutexGuard<'_, BridgeState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the stored HTTP request, once it has passed through all tower middleware layers.
    pub(crate) fn take_request(&self) -> Option<Request<()>> {
        self.state().request.take()
    }

    pub(crate) fn set_response(&self, response: Response<LayerBody>) {
        let mut state = self.state();
        state.response = Some(response);
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }
}

/// The innermost service of the middleware stack: passes the request to the proxy for forwarding, and waits for the
/// response.
async fn forward(request: Request<()>) -> ResponseResult {
    let bridge = request.extensions().get::<LayerBridge>().cloned();
    let bridge = bridge.ok_or("a layer removed the request extensions")?;
    {
        let mut state = bridge.state();
        if std::mem::replace(&mut state.is_used, true) {
            return Err("a layer forwarded the request twice".into());
        }
        state.request = Some(request);
    }
    let response = poll_fn(|cx| {
        let mut state = bridge.state();
        match state.response.take() {
            Some(response) => Poll::Ready(response),
            None => {
                state.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    });
    Ok(response.await)
}
