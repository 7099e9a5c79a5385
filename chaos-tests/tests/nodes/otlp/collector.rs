//! An OTLP collector that stores everything it receives.

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use flotilla_test_tls::{Cert, server_config};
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
use rustls::server::WebPkiClientVerifier;
use tokio::{net::TcpListener, task::JoinSet};
use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status, transport::server::TcpIncoming};

/// The OTLP transport that the collector accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Grpc,
    /// OTLP over HTTP/1.1 with TLS.
    Https,
}

#[derive(Default)]
struct Telemetry {
    spans: Vec<Span>,
    /// All OTLP metrics export requests that the test collector has received, oldest first.
    metrics: Vec<ExportMetricsServiceRequest>,
    authorization: Option<String>,
}

#[derive(Clone, Default)]
struct TelemetryStore(Arc<Mutex<Telemetry>>);

pub(crate) struct Collector {
    address: SocketAddr,
    store: TelemetryStore,
    /// The directory with `ca.pem`, the CA certificate that verifies the test OTLP collector's TLS certificate.
    directory: tempfile::TempDir,
    _tasks: JoinSet<()>,
}

impl TelemetryStore {
    fn add_traces(&self, request: ExportTraceServiceRequest) {
        let scopes = request.resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        self.0.lock().unwrap().spans.extend(scopes.flat_map(|scope| scope.spans));
    }

    fn add_metrics(&self, request: ExportMetricsServiceRequest) {
        self.0.lock().unwrap().metrics.push(request);
    }
}

#[tonic::async_trait]
impl TraceService for TelemetryStore {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let token = request.metadata().get("authorization").map(|token| token.to_str().unwrap().to_owned());
        self.0.lock().unwrap().authorization = token;
        self.add_traces(request.into_inner());
        Ok(Response::new(Default::default()))
    }
}

#[tonic::async_trait]
impl MetricsService for TelemetryStore {
    async fn export(
        &self,
        request: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        self.add_metrics(request.into_inner());
        Ok(Response::new(Default::default()))
    }
}

impl Collector {
    pub(crate) async fn start(transport: Transport) -> Self {
        Self::start_at(transport, ([127, 0, 0, 1], 0).into()).await
    }

    pub(crate) async fn start_at(transport: Transport, address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (store, directory) = (TelemetryStore::default(), tempfile::tempdir().unwrap());
        let mut tasks = JoinSet::new();
        match transport {
            Transport::Grpc => {
                let server = tonic::transport::Server::builder()
                    .add_service(TraceServiceServer::new(store.clone()))
                    .add_service(MetricsServiceServer::new(store.clone()))
                    .serve_with_incoming(TcpIncoming::from(listener));
                tasks.spawn(async move { server.await.unwrap() });
            }
            Transport::Https => {
                let cert = Cert::self_signed(&["localhost"]);
                fs::write(directory.path().join("ca.pem"), cert.pem()).unwrap();
                let config = server_config(&cert, WebPkiClientVerifier::no_client_auth());
                tasks.spawn(serve(listener, TlsAcceptor::from(Arc::new(config)), store.clone()));
            }
        }
        Self { address, store, directory, _tasks: tasks }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn ca_file(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }

    pub(crate) fn spans(&self) -> Vec<Span> {
        self.store.0.lock().unwrap().spans.clone()
    }

    pub(crate) fn authorization(&self) -> Option<String> {
        self.store.0.lock().unwrap().authorization.clone()
    }

    /// Returns the sum of all series of a counter metric, from the latest OTLP export that contains the metric.
    pub(crate) fn metric(&self, name: &str) -> Option<i64> {
        let telemetry = self.store.0.lock().unwrap();
        let metrics = telemetry.metrics.iter().rev().flat_map(|request| &request.resource_metrics);
        let mut named = metrics
            .flat_map(|resource| &resource.scope_metrics)
            .flat_map(|scope| &scope.metrics)
            .filter(|metric| metric.name == name);
        let Some(Data::Sum(sum)) = &named.next()?.data else { panic!("{name} is not a counter") };
        let value = |value: &Option<Value>| match value {
            Some(Value::AsInt(number)) => *number,
            other => panic!("{name}: {other:?}"),
        };
        Some(sum.data_points.iter().map(|point| value(&point.value)).sum())
    }
}

async fn serve(listener: TcpListener, tls: TlsAcceptor, store: TelemetryStore) {
    let mut sessions = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let (tls, store) = (tls.clone(), store.clone());
        sessions.spawn(async move {
            let stream = tls.accept(stream).await.unwrap();
            let service = service_fn(|request| receive(request, store.clone()));
            drop(http1::Builder::new().serve_connection(TokioIo::new(stream), service).await);
        });
    }
}

async fn receive(
    request: HttpRequest<Incoming>,
    store: TelemetryStore,
) -> Result<HttpResponse<Full<Bytes>>, hyper::Error> {
    assert_eq!(request.headers()["content-type"], "application/x-protobuf");
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await?.to_bytes();
    match path.as_str() {
        "/otlp/v1/traces" => store.add_traces(ExportTraceServiceRequest::decode(body).unwrap()),
        "/otlp/v1/metrics" => store.add_metrics(ExportMetricsServiceRequest::decode(body).unwrap()),
        other => panic!("{other}"),
    }
    // An empty response means that everything was accepted.
    Ok(HttpResponse::new(Full::default()))
}
