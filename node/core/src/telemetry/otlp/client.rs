//! The client for an OTLP collector: gRPC, or protobuf over HTTP/1.1, with or without TLS.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header};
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
use prost::Message;
use tonic::{
    Code, Status,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};

use super::settings::Destination;
use crate::{
    config::OtlpProtocol,
    host::{clock, http_client::retry_after},
};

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
    /// Number of spans or metric data points that the OTLP collector rejected.
    pub(super) rejected: u64,
    pub(super) error_message: String,
}

/// Why an OTLP export request failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ExportError {
    /// The OTLP export request failed, but may succeed if it is retried.
    Retryable(String),
    /// The OTLP collector is overloaded, and accepts no export request before `delay` has passed.
    Throttled { message: String, delay: Duration },
    /// The OTLP export request failed and must not be retried.
    Permanent(String),
}

pub(super) struct CollectorClient {
    config: Arc<Destination>,
    /// The gRPC channel to the OTLP collector, which connects on first use and reconnects as needed.
    channel: Channel,
}

impl CollectorClient {
    pub(super) fn new(config: Destination) -> Self {
        Self::for_destination(Arc::new(config))
    }

    /// Gives up the connection, whose peer may have vanished without closing it.
    pub(super) fn disconnect(&mut self) {
        *self = Self::for_destination(Arc::clone(&self.config));
    }

    fn for_destination(config: Arc<Destination>) -> Self {
        let target = Arc::clone(&config);
        let connect = tower::service_fn(move |_: Uri| {
            let target = Arc::clone(&target);
            async move { target.receiver.connect(b"h2").await.map(TokioIo::new) }
        });
        // The connector chooses the transport. The origin gives `:scheme` and `:authority`.
        let mut endpoint = Endpoint::from_static("http://receiver");
        if let Ok(origin) = config.receiver.url().parse() {
            endpoint = endpoint.origin(origin);
        }
        Self { channel: endpoint.connect_with_connector_lazy(connect), config }
    }

    pub(super) async fn send(&self, message: &OtlpRequest) -> Result<PartialSuccess, ExportError> {
        match self.config.protocol {
            OtlpProtocol::Grpc => self.send_grpc(message).await,
            OtlpProtocol::Http => self.send_http(message).await,
        }
    }

    async fn send_grpc(&self, message: &OtlpRequest) -> Result<PartialSuccess, ExportError> {
        let channel = self.channel.clone();
        match message {
            OtlpRequest::Traces(traces) => {
                let response = TraceServiceClient::new(channel).export(self.grpc_request(traces)).await;
                Ok(response.map_err(classify_status)?.into_inner().into())
            }
            OtlpRequest::Metrics(metrics) => {
                let response = MetricsServiceClient::new(channel).export(self.grpc_request(metrics)).await;
                Ok(response.map_err(classify_status)?.into_inner().into())
            }
        }
    }

    fn grpc_request<M: Clone>(&self, message: &M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message.clone());
        *request.metadata_mut() = MetadataMap::from_headers(self.config.headers.clone());
        request
    }

    async fn send_http(&self, message: &OtlpRequest) -> Result<PartialSuccess, ExportError> {
        let body = match message {
            OtlpRequest::Traces(traces) => traces.encode_to_vec(),
            OtlpRequest::Metrics(metrics) => metrics.encode_to_vec(),
        };
        let response = self.exchange(body).await.map_err(|err| ExportError::Retryable(err.to_string()))?;
        let delay = retry_after(response.headers(), UNIX_EPOCH + Duration::from_millis(clock::now().0));
        let status = response.status();
        let text = || format!("{status}: {}", String::from_utf8_lossy(response.body()).trim());
        match status {
            status if status.is_success() => {}
            // OTLP 1.x, "Failures": only these four status codes are retryable.
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => return Err(ExportError::retryable(text(), delay)),
            _ => return Err(ExportError::Permanent(text())),
        }
        decode_success(message, response)
    }

    /// Sends an HTTP request to the OTLP collector over a new connection, which is cheap enough at one request every
    /// few seconds.
    async fn exchange(&self, body: Vec<u8>) -> anyhow::Result<Response<Bytes>> {
        let mut request = Request::post(&self.config.path).body(body.into())?;
        let headers = request.headers_mut();
        headers.insert(
            header::USER_AGENT,
            HeaderValue::from_static(concat!("flotilla/", env!("CARGO_PKG_VERSION"))),
        );
        headers.extend(self.config.headers.clone());
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        self.config.receiver.send(request, RESPONSE_BYTES_MAX).await
    }
}

impl ExportError {
    /// Builds the error for an OTLP export request that failed but may be retried. `delay` is how long the collector
    /// requires the client to wait first, if it specified that.
    fn retryable(message: String, delay: Option<Duration>) -> Self {
        match delay {
            Some(delay) => Self::Throttled { message, delay },
            None => Self::Retryable(message),
        }
    }
}

/// Decodes a 2xx response to an OTLP/HTTP export request. Some receivers respond with JSON or text instead of protobuf;
/// such a response counts as a full success.
fn decode_success(request: &OtlpRequest, response: Response<Bytes>) -> Result<PartialSuccess, ExportError> {
    let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if !content_type.is_some_and(|value| value.to_ascii_lowercase().contains("protobuf")) {
        return Ok(PartialSuccess::default());
    }
    let body = response.into_body();
    let partial = match request {
        OtlpRequest::Traces(_) => ExportTraceServiceResponse::decode(body).map(PartialSuccess::from),
        OtlpRequest::Metrics(_) => ExportMetricsServiceResponse::decode(body).map(PartialSuccess::from),
    };
    partial.map_err(|err| ExportError::Permanent(format!("invalid OTLP response: {err}")))
}

/// Classifies a gRPC status as retryable or permanent, according to the OTLP specification.
fn classify_status(status: Status) -> ExportError {
    let message = format!("{:?}: {}", status.code(), status.message());
    let delay = retry_delay(status.details());
    match status.code() {
        // Without a delay, this code means a limit that a retry would exceed again, such as the message size.
        Code::ResourceExhausted if delay.is_none() => ExportError::Permanent(message),
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => ExportError::retryable(message, delay),
        _ => ExportError::Permanent(message),
    }
}

/// The `details` field of `google.rpc.Status`.
#[derive(Message)]
struct StatusDetails {
    #[prost(message, repeated, tag = "3")]
    details: Vec<AnyMessage>,
}

/// The protobuf message `google.protobuf.Any`: a serialized message with the URL of its type.
#[derive(Clone, PartialEq, Message)]
struct AnyMessage {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes, tag = "2")]
    value: Vec<u8>,
}

/// The protobuf message `google.rpc.RetryInfo`, in which a gRPC server states how long to wait before a retry.
#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<ProtoDuration>,
}

/// The protobuf message `google.protobuf.Duration`: a time span in seconds and nanoseconds.
#[derive(Clone, PartialEq, Message)]
struct ProtoDuration {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// Returns the delay of the `RetryInfo` in the details of a gRPC status (OTLP, "OTLP/gRPC Throttling").
fn retry_delay(details: &[u8]) -> Option<Duration> {
    let details = StatusDetails::decode(details).ok()?.details;
    let info = details.iter().find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let ProtoDuration { seconds, nanos } = RetryInfo::decode(info.value.as_slice()).ok()?.retry_delay?;
    Duration::from_secs(seconds.try_into().ok()?).checked_add(Duration::from_nanos(nanos.try_into().ok()?))
}

impl From<ExportTraceServiceResponse> for PartialSuccess {
    fn from(response: ExportTraceServiceResponse) -> Self {
        let partial = response.partial_success.unwrap_or_default();
        let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0);
        Self { rejected, error_message: partial.error_message }
    }
}

impl From<ExportMetricsServiceResponse> for PartialSuccess {
    fn from(response: ExportMetricsServiceResponse) -> Self {
        let partial = response.partial_success.unwrap_or_default();
        let rejected = u64::try_from(partial.rejected_data_points).unwrap_or(0);
        Self { rejected, error_message: partial.error_message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grpc_status_with_retry_info_throttles_the_client() {
        // A `google.rpc.Status` with a `RetryInfo` of 30 seconds.
        let details =
            b"\x08\x08\x1a\x30\x0a\x28type.googleapis.com/google.rpc.RetryInfo\x12\x04\x0a\x02\x08\x1e";
        let classify =
            |code, details| classify_status(Status::with_details(code, "no", Bytes::from_static(details)));
        for code in [Code::ResourceExhausted, Code::Unavailable] {
            let message = format!("{code:?}: no");
            assert_eq!(
                classify(code, details),
                ExportError::Throttled { message, delay: Duration::from_secs(30) }
            );
        }
        assert!(matches!(classify(Code::Unavailable, b"\xff"), ExportError::Retryable(_)));
        assert!(matches!(classify(Code::ResourceExhausted, b""), ExportError::Permanent(_)));
        assert!(matches!(classify(Code::InvalidArgument, details), ExportError::Permanent(_)));
    }

    #[test]
    fn only_a_protobuf_response_is_decoded() {
        let rejected = |content_type, body: &'static [u8]| {
            let response = Response::builder().header(header::CONTENT_TYPE, content_type).body(body.into());
            let request = OtlpRequest::Traces(ExportTraceServiceRequest::default());
            decode_success(&request, response.unwrap()).ok().map(|partial| partial.rejected)
        };
        assert_eq!(rejected("application/json", br#"{"partialSuccess":{}}"#), Some(0));
        assert_eq!(rejected("application/x-protobuf", b"\x0a\x02\x08\x03"), Some(3));
        assert_eq!(rejected("application/x-protobuf", b"\xff"), None);
    }
}
