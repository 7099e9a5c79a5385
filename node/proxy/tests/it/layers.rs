//! Tests user-defined middleware by applying real tower layers to real requests and responses.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll},
};

use ::http::{HeaderValue, Request, Response, StatusCode};
use bytes::Bytes;
use flotilla_proxy::{
    App, Extensions, Layers, Proxy, ProxyConfig,
    layers::{LayerBody, Next},
    model::Protocol,
};
use tower::{
    Layer, Service,
    util::{MapRequestLayer, MapResponseLayer},
};

use crate::{
    route::{BOTH_VERSIONS, TestRequest, echo_head, send_request},
    support::*,
};

/// A test middleware layer that forwards requests with the right password, and rejects and counts the others.
#[derive(Clone)]
struct PasswordLayer {
    rejected: Arc<AtomicUsize>,
}

struct PasswordService<S> {
    inner: S,
    rejected: Arc<AtomicUsize>,
}

impl<S> Layer<S> for PasswordLayer {
    type Service = PasswordService<S>;

    fn layer(&self, inner: S) -> PasswordService<S> {
        PasswordService { inner, rejected: Arc::clone(&self.rejected) }
    }
}

impl Service<Request<()>> for PasswordService<Next> {
    type Response = Response<LayerBody>;
    type Error = tower::BoxError;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<()>) -> Self::Future {
        let password = request.headers().get("x-word").map(|password| password.as_bytes().to_vec());
        match password.as_deref() {
            Some(b"please") => self.inner.call(request),
            Some(b"twice") => {
                let (first, second) = (self.inner.call(request.clone()), self.inner.call(request));
                Box::pin(async {
                    second.await?;
                    first.await
                })
            }
            Some(b"bug") => Box::pin(async { Err("a bug".into()) }),
            Some(_) | None => {
                self.rejected.fetch_add(1, SeqCst);
                let response = Response::builder()
                    .status(StatusCode::FORBIDDEN)
                    .header("x-why", "the word")
                    .header("content-length", "999")
                    .body(LayerBody::Own(Bytes::from_static(b"say the word\n")));
                Box::pin(std::future::ready(response.map_err(Into::into)))
            }
        }
    }
}

async fn start_with_layers(origin: &Origin, layers: Layers, names: &[&str]) -> (Proxy, SocketAddr) {
    let config = ProxyConfig { workers: 2, ..ProxyConfig::default() };
    let proxy = Proxy::start_with(config, Extensions { layers, ..Extensions::default() }).unwrap();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let app = App { layers: names.iter().map(|name| (*name).to_owned()).collect(), ..app };
    serve(&proxy, &app).await;
    (proxy, listen)
}

#[tokio::test]
async fn layers_modify_requests_and_responses() {
    let origin = echo_head().await;
    let mut layers = Layers::default();
    layers.register(
        "outer",
        MapRequestLayer::new(|mut request: Request<()>| {
            let client = *request.extensions().get::<IpAddr>().unwrap();
            request.headers_mut().insert("x-order", HeaderValue::from_static("outer"));
            request.headers_mut().insert("x-client", client.to_string().parse().unwrap());
            request.headers_mut().insert("content-length", HeaderValue::from_static("999"));
            request.headers_mut().insert("host", HeaderValue::from_static("forged"));
            *request.uri_mut() = "/changed?q=1".parse().unwrap();
            request
        }),
    );
    layers.register(
        "inner",
        MapRequestLayer::new(|mut request: Request<()>| {
            request.headers_mut().append("x-order", HeaderValue::from_static("inner"));
            request
        }),
    );
    layers.register(
        "back",
        MapResponseLayer::new(|mut response: Response<LayerBody>| {
            assert_eq!(response.body(), &LayerBody::Passing);
            assert!(
                !response.headers().contains_key("content-length"),
                "framing headers are hidden from layers"
            );
            *response.status_mut() = StatusCode::IM_A_TEAPOT;
            response.headers_mut().remove("server");
            response.headers_mut().insert("x-back", HeaderValue::from_static("1"));
            response.headers_mut().insert("transfer-encoding", HeaderValue::from_static("gzip"));
            response
        }),
    );
    let (_proxy, listen) = start_with_layers(&origin, layers, &["outer", "back", "inner"]).await;
    for version in BOTH_VERSIONS {
        let answer =
            send_request(version, listen, TestRequest::get("/").with_headers(&[("x-mine", "1")])).await;
        let forwarded = answer.text().to_ascii_lowercase();
        assert!(forwarded.starts_with("get /changed?q=1 http/1.1\r\nhost: web.test\r\n"), "{forwarded}");
        assert!(forwarded.contains("\r\nx-order: outer\r\nx-order: inner\r\n"), "{forwarded}");
        assert!(
            forwarded.contains("\r\nx-client: 127.0.0.1\r\n") && forwarded.contains("\r\nx-mine: 1\r\n"),
            "{forwarded}"
        );
        assert!(!forwarded.contains("999") && !forwarded.contains("forged"), "{forwarded}");
        assert_eq!(
            (answer.status, answer.header_values("x-back"), answer.header_values("x-up")),
            (418, vec!["1"], vec!["1"])
        );
        assert!(
            answer.header_values("server").is_empty() && answer.header_values("transfer-encoding").is_empty()
        );
    }
}

#[tokio::test]
async fn a_layer_may_respond_directly_and_a_failing_layer_causes_a_500() {
    let origin = echo_head().await;
    let refused = Arc::new(AtomicUsize::new(0));
    let mut layers = Layers::default();
    layers.register("door", PasswordLayer { rejected: Arc::clone(&refused) });
    let (_proxy, listen) = start_with_layers(&origin, layers, &["door"]).await;
    for version in BOTH_VERSIONS {
        let response = send_request(version, listen, TestRequest::get("/")).await;
        assert_eq!((response.status, response.text()), (403, "say the word\n"));
        assert_eq!(
            (response.header_values("x-why"), response.header_values("content-length")),
            (vec!["the word"], vec!["13"])
        );
        for (password, status) in [("please", 200), ("bug", 500), ("twice", 500), ("please", 200)] {
            let response =
                send_request(version, listen, TestRequest::get("/").with_headers(&[("x-word", password)]))
                    .await;
            assert_eq!(response.status, status, "{version:?} {password}");
        }
    }
    assert_eq!(refused.load(SeqCst), 2);
    let mut client = connect(listen).await;
    for _ in 0..3 {
        assert_eq!(get(&mut client, "/").await, (403, "say the word\n".into()), "the connection stays open");
    }
}

#[tokio::test]
async fn an_unregistered_layer_is_rejected_before_serving() {
    let proxy = proxy();
    let (app, _) = app(Protocol::Http, &[free_addr()]);
    let error = proxy.prepare(App { layers: vec!["geo".into()], ..app }).await.unwrap_err().to_string();
    assert!(error.contains("there is no layer `geo`"), "{error}");
}
