//! The way to a receiver of OTLP: gRPC, or HTTP/1.1 with protobuf, with TLS or without.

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

/// Longest answer that is read, in bytes. A good one is empty, or says how much was refused.
const ANSWER_BYTES_MAX: usize = 64 << 10;

pub(super) enum Message {
    Traces(ExportTraceServiceRequest),
    Metrics(ExportMetricsServiceRequest),
}

/// What a receiver says that it has not taken of a message; mostly nothing.
#[derive(Debug, Default)]
pub(super) struct Refused {
    /// Number of spans or series.
    pub(super) parts: u64,
    pub(super) why: String,
}

/// Why a message was not taken.
#[derive(Debug)]
pub(super) enum Failure {
    /// The receiver may take the message if it is sent again later.
    Later(String),
    /// The receiver will never take the message.
    Never(String),
}

pub(super) struct Receiver {
    config: Arc<OtlpConfig>,
    /// Connects when it is first used, and again whenever it has to.
    channel: Channel,
}

impl Receiver {
    pub(super) fn new(config: OtlpConfig) -> Self {
        let config = Arc::new(config);
        let to = Arc::clone(&config);
        let connect = tower::service_fn(move |_: Uri| {
            let to = Arc::clone(&to);
            async move { to.receiver.connect(b"h2").await.map(TokioIo::new) }
        });
        // What the endpoint is called matters only for the field `:authority`.
        let endpoint = Endpoint::from_shared(format!("http://{}", config.receiver.authority()));
        let endpoint = endpoint.unwrap_or_else(|_| Endpoint::from_static("http://receiver"));
        Self { channel: endpoint.connect_with_connector_lazy(connect), config }
    }

    pub(super) async fn send(&self, message: &Message) -> Result<Refused, Failure> {
        match self.config.protocol {
            OtlpProtocol::Grpc => self.call(message).await,
            OtlpProtocol::Http => self.post(message).await,
        }
    }

    async fn call(&self, message: &Message) -> Result<Refused, Failure> {
        match message {
            Message::Traces(traces) => {
                let mut client = TraceServiceClient::new(self.channel.clone());
                let answer = client.export(self.request(traces.clone())).await.map_err(failure)?;
                Ok(answer.into_inner().into())
            }
            Message::Metrics(metrics) => {
                let mut client = MetricsServiceClient::new(self.channel.clone());
                let answer = client.export(self.request(metrics.clone())).await.map_err(failure)?;
                Ok(answer.into_inner().into())
            }
        }
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(self.config.headers.clone());
        request
    }

    async fn post(&self, message: &Message) -> Result<Refused, Failure> {
        let (path, body) = match message {
            Message::Traces(traces) => ("v1/traces", traces.encode_to_vec()),
            Message::Metrics(metrics) => ("v1/metrics", metrics.encode_to_vec()),
        };
        let (status, answer) =
            self.exchange(path, body).await.map_err(|err| Failure::Later(err.to_string()))?;
        let text = || format!("{status}: {}", String::from_utf8_lossy(&answer).trim());
        match status {
            status if status.is_success() => {}
            // OTLP 1.x, "Failures": these four, and no others, may be sent again.
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => return Err(Failure::Later(text())),
            _ => return Err(Failure::Never(text())),
        }
        let refused = match message {
            Message::Traces(_) => ExportTraceServiceResponse::decode(answer).map(Refused::from),
            Message::Metrics(_) => ExportMetricsServiceResponse::decode(answer).map(Refused::from),
        };
        refused.map_err(|err| Failure::Never(format!("the answer is not OTLP: {err}")))
    }

    /// Sends a request over a connection of its own: there is one every few seconds.
    async fn exchange(&self, path: &str, body: Vec<u8>) -> anyhow::Result<(StatusCode, Bytes)> {
        let mut request = Request::post(format!("/{path}")).body(body.into())?;
        let fields = request.headers_mut();
        fields.extend(self.config.headers.clone());
        fields.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        let answer = self.config.receiver.ask(request, ANSWER_BYTES_MAX).await?;
        Ok((answer.status(), answer.into_body()))
    }
}

/// Turns a gRPC status into a failure, by whether OTLP lets clients send again after its code.
fn failure(status: Status) -> Failure {
    let why = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => Failure::Later(why),
        _ => Failure::Never(why),
    }
}

impl From<ExportTraceServiceResponse> for Refused {
    fn from(answer: ExportTraceServiceResponse) -> Self {
        let part = answer.partial_success.unwrap_or_default();
        Self { parts: u64::try_from(part.rejected_spans).unwrap_or(0), why: part.error_message }
    }
}

impl From<ExportMetricsServiceResponse> for Refused {
    fn from(answer: ExportMetricsServiceResponse) -> Self {
        let part = answer.partial_success.unwrap_or_default();
        Self { parts: u64::try_from(part.rejected_data_points).unwrap_or(0), why: part.error_message }
    }
}
