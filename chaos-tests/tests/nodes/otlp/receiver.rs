//! A receiver of OTLP that keeps what it gets.

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use http::{Request as HttpRequest, Response as HttpResponse};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    body::{Bytes, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::{
    collector::{
        metrics::v1::{
            ExportMetricsServiceRequest, ExportMetricsServiceResponse,
            metrics_service_server::{MetricsService, MetricsServiceServer},
        },
        trace::v1::{
            ExportTraceServiceRequest, ExportTraceServiceResponse,
            trace_service_server::{TraceService, TraceServiceServer},
        },
    },
    metrics::v1::{metric::Data, number_data_point::Value},
    trace::v1::Span,
};
use prost::Message as _;
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::{net::TcpListener, task::JoinSet};
use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status, transport::server::TcpIncoming};

/// How messages come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Grpc,
    /// HTTP/1.1 in TLS.
    Https,
}

#[derive(Default)]
struct Got {
    spans: Vec<Span>,
    /// The latest report.
    metrics: Vec<ExportMetricsServiceRequest>,
    authorization: Option<String>,
}

#[derive(Clone, Default)]
struct Book(Arc<Mutex<Got>>);

pub(crate) struct Receiver {
    address: SocketAddr,
    book: Book,
    /// With the certificate of whoever signed that of the receiver.
    directory: tempfile::TempDir,
    _tasks: JoinSet<()>,
}

impl Book {
    fn traces(&self, request: ExportTraceServiceRequest) {
        let scopes = request.resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        self.0.lock().unwrap().spans.extend(scopes.flat_map(|scope| scope.spans));
    }

    fn metrics(&self, request: ExportMetricsServiceRequest) {
        self.0.lock().unwrap().metrics.push(request);
    }
}

#[tonic::async_trait]
impl TraceService for Book {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let token = request.metadata().get("authorization").map(|token| token.to_str().unwrap().to_owned());
        self.0.lock().unwrap().authorization = token;
        self.traces(request.into_inner());
        Ok(Response::new(Default::default()))
    }
}

#[tonic::async_trait]
impl MetricsService for Book {
    async fn export(
        &self,
        request: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        self.metrics(request.into_inner());
        Ok(Response::new(Default::default()))
    }
}

impl Receiver {
    pub(crate) async fn start(way: Way) -> Self {
        Self::at(way, ([127, 0, 0, 1], 0).into()).await
    }

    pub(crate) async fn at(way: Way, address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (book, directory) = (Book::default(), tempfile::tempdir().unwrap());
        let mut tasks = JoinSet::new();
        match way {
            Way::Grpc => {
                let server = tonic::transport::Server::builder()
                    .add_service(TraceServiceServer::new(book.clone()))
                    .add_service(MetricsServiceServer::new(book.clone()))
                    .serve_with_incoming(TcpIncoming::from(listener));
                tasks.spawn(async move { server.await.unwrap() });
            }
            Way::Https => {
                let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
                fs::write(directory.path().join("ca.pem"), made.cert.pem()).unwrap();
                let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
                let provider = Arc::new(rustls::crypto::ring::default_provider());
                let config = ServerConfig::builder_with_provider(provider)
                    .with_safe_default_protocol_versions()
                    .unwrap()
                    .with_no_client_auth()
                    .with_single_cert(vec![made.cert.der().clone()], key)
                    .unwrap();
                tasks.spawn(serve(listener, TlsAcceptor::from(Arc::new(config)), book.clone()));
            }
        }
        Self { address, book, directory, _tasks: tasks }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn authority(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }

    pub(crate) fn spans(&self) -> Vec<Span> {
        self.book.0.lock().unwrap().spans.clone()
    }

    pub(crate) fn authorization(&self) -> Option<String> {
        self.book.0.lock().unwrap().authorization.clone()
    }

    /// The sum of all series of a counter in the last report that had it.
    pub(crate) fn metric(&self, name: &str) -> Option<i64> {
        let got = self.book.0.lock().unwrap();
        let metrics = got.metrics.iter().rev().flat_map(|request| &request.resource_metrics);
        let mut named = metrics
            .flat_map(|resource| &resource.scope_metrics)
            .flat_map(|scope| &scope.metrics)
            .filter(|metric| metric.name == name);
        let Some(Data::Sum(sum)) = &named.next()?.data else { panic!("{name} is no counter") };
        let value = |value: &Option<Value>| match value {
            Some(Value::AsInt(number)) => *number,
            other => panic!("{name}: {other:?}"),
        };
        Some(sum.data_points.iter().map(|point| value(&point.value)).sum())
    }
}

async fn serve(listener: TcpListener, tls: TlsAcceptor, book: Book) {
    let mut sessions = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let (tls, book) = (tls.clone(), book.clone());
        sessions.spawn(async move {
            let stream = tls.accept(stream).await.unwrap();
            let answer = service_fn(|request| receive(request, book.clone()));
            drop(http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await);
        });
    }
}

async fn receive(
    request: HttpRequest<Incoming>,
    book: Book,
) -> Result<HttpResponse<Full<Bytes>>, hyper::Error> {
    assert_eq!(request.headers()["content-type"], "application/x-protobuf");
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await?.to_bytes();
    match path.as_str() {
        "/otlp/v1/traces" => book.traces(ExportTraceServiceRequest::decode(body).unwrap()),
        "/otlp/v1/metrics" => book.metrics(ExportMetricsServiceRequest::decode(body).unwrap()),
        other => panic!("{other}"),
    }
    // An empty answer is one that refuses nothing.
    Ok(HttpResponse::new(Full::default()))
}
