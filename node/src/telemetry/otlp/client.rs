//! The client for an OTLP collector: gRPC, or protobuf over HTTP/1.1, with or without TLS.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::{
    metrics::v1::{
        ExportMetricsServiceRequest, ExportMetricsServiceResponse,
        metrics_service_client::MetricsServiceClient,
    },
    trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse, trace_service_client::TraceServiceClient,
    },
};
use prost::Message as _;
use tonic::{
    Code, Status,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};

use crate::config::{OtlpConfig, OtlpProtocol};

/// Maximum size of an OTLP collector's response, in bytes. A successful response is empty, or says how much data was
/// rejected.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

pub(super) enum OtlpRequest {
    Traces(ExportTraceServiceRequest),
    Metrics(ExportMetricsServiceRequest),
}

/// The number of items in an OTLP export request that the collector rejected (usually none), and its error message.
#[derive(Debug, Default)]
pub(super) struct PartialSuccess {
    /// Number of rejected spans or data points.
    pub(super) rejected: u64,
    pub(super) error_message: String,
}

/// Why an OTLP export request failed.
#[derive(Debug)]
pub(super) enum ExportError {
    /// The OTLP export request failed, but may succeed if it is retried.
    Retryable(String),
    /// The OTLP export request failed and must not be retried.
    Permanent(String),
}

pub(super) struct CollectorClient {
    config: Arc<OtlpConfig>,
    /// The gRPC channel to the OTLP collector, which connects on first use and reconnects as needed.
    channel: Channel,
}

impl CollectorClient {
    pub(super) fn new(config: OtlpConfig) -> Self {
        let config = Arc::new(config);
        let target = Arc::clone(&config);
        let connect = tower::service_fn(move |_: Uri| {
            let target = Arc::clone(&target);
            async move { target.receiver.connect(b"h2").await.map(TokioIo::new) }
        });
        // The endpoint's URI is used only for the `:authority` pseudo-header.
        let endpoint = Endpoint::from_shared(format!("http://{}", config.receiver.authority()));
        let endpoint = endpoint.unwrap_or_else(|_| Endpoint::from_static("http://receiver"));
        Self { channel: endpoint.connect_with_connector_lazy(connect), config }
    }

    pub(super) async fn send(&self, message: &OtlpRequest) -> Result<PartialSuccess, ExportError> {
        match self.config.protocol {
            OtlpProtocol::Grpc => self.send_grpc(message).await,
            OtlpProtocol::Http => self.send_http(message).await,
        }
    }

    async fn send_grpc(&self, message: &OtlpRequest) -> Result<PartialSuccess, ExportError> {
        match message {
            OtlpRequest::Traces(traces) => {
                let mut client = TraceServiceClient::new(self.channel.clone());
                let response =
                    client.export(self.grpc_request(traces.clone())).await.map_err(classify_status)?;
                Ok(response.into_inner().into())
            }
            OtlpRequest::Metrics(metrics) => {
                let mut client = MetricsServiceClient::new(self.channel.clone());
                let response =
                    client.export(self.grpc_request(metrics.clone())).await.map_err(classify_status)?;
                Ok(response.into_inner().into())
            }
        }
    }

    fn grpc_request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(self.config.headers.clone());
        request
    }

    async fn send_http(&self, message: &OtlpRequest) -> Result<PartialSuccess, ExportError> {
        let (path, body) = match message {
            OtlpRequest::Traces(traces) => ("v1/traces", traces.encode_to_vec()),
            OtlpRequest::Metrics(metrics) => ("v1/metrics", metrics.encode_to_vec()),
        };
        let (status, response) =
            self.exchange(path, body).await.map_err(|err| ExportError::Retryable(err.to_string()))?;
        let text = || format!("{status}: {}", String::from_utf8_lossy(&response).trim());
        match status {
            status if status.is_success() => {}
            // OTLP 1.x, "Failures": only these four status codes are retryable.
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => return Err(ExportError::Retryable(text())),
            _ => return Err(ExportError::Permanent(text())),
        }
        let partial = match message {
            OtlpRequest::Traces(_) => ExportTraceServiceResponse::decode(response).map(PartialSuccess::from),
            OtlpRequest::Metrics(_) => {
                ExportMetricsServiceResponse::decode(response).map(PartialSuccess::from)
            }
        };
        partial.map_err(|err| ExportError::Permanent(format!("invalid OTLP response: {err}")))
    }

    /// Sends an HTTP request to the OTLP collector over a new connection, which is cheap enough at one request every
    /// few seconds.
    async fn exchange(&self, path: &str, body: Vec<u8>) -> anyhow::Result<(StatusCode, Bytes)> {
        let mut request = Request::post(format!("/{path}")).body(body.into())?;
        let headers = request.headers_mut();
        headers.extend(self.config.headers.clone());
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        let response = self.config.receiver.send(request, RESPONSE_BYTES_MAX).await?;
        Ok((response.status(), response.into_body()))
    }
}

/// Classifies a gRPC status as retryable or permanent, according to the OTLP specification.
fn classify_status(status: Status) -> ExportError {
    let message = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => ExportError::Retryable(message),
        _ => ExportError::Permanent(message),
    }
}

impl From<ExportTraceServiceResponse> for PartialSuccess {
    fn from(response: ExportTraceServiceResponse) -> Self {
        let partial = response.partial_success.unwrap_or_default();
        Self {
            rejected: u64::try_from(partial.rejected_spans).unwrap_or(0),
            error_message: partial.error_message,
        }
    }
}

impl From<ExportMetricsServiceResponse> for PartialSuccess {
    fn from(response: ExportMetricsServiceResponse) -> Self {
        let partial = response.partial_success.unwrap_or_default();
        Self {
            rejected: u64::try_from(partial.rejected_data_points).unwrap_or(0),
            error_message: partial.error_message,
        }
    }
}
