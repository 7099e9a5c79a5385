//! Calls this node's gRPC services in-process, through the same authorization layer as calls on the gRPC port.

use bytes::{Buf as _, Bytes};
use flotilla_api::RpcMethod;
use http::uri::PathAndQuery;
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    service::Routes,
};

use crate::api::{
    auth::{AuthenticatedCaller, AuthzService},
    grpc::APPLY_BYTES_MAX,
};

pub(super) type Services = AuthzService<Routes>;

/// A gRPC codec that passes encoded protobuf messages through unchanged.
#[derive(Clone, Copy)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put(buffer, message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Calls a gRPC method and returns the response messages. There is exactly one unless the method is server-streaming.
pub(super) async fn call(
    services: &Services,
    method: RpcMethod,
    caller: AuthenticatedCaller,
    message: Bytes,
) -> Result<Streaming<Bytes>, Status> {
    let mut services = Grpc::new(services.clone())
        .max_encoding_message_size(APPLY_BYTES_MAX)
        .max_decoding_message_size(APPLY_BYTES_MAX);
    let Ok(()) = services.ready().await;
    let mut request = Request::new(message);
    request.extensions_mut().insert(caller);
    let response =
        services.server_streaming(request, PathAndQuery::from_static(method.path()), RawCodec).await?;
    Ok(response.into_inner())
}
