//! Passes the messages of unary calls through tonic as bytes.
//!
//! tonic is generic over the message types, so its codec, bodies and futures would be compiled again for each of more
//! than 80 methods, in every crate that calls or serves them. `build.rs` makes the generated code use this module, which
//! leaves only the protobuf conversion generic. The wire format and the generated API are unchanged.

use std::any::Any;

use prost::{
    Message,
    bytes::{Buf as _, BufMut as _, Bytes},
};
use tonic::{
    Request, Response, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::BoxFuture,
    metadata::MetadataMap,
    server::UnaryService,
};

use crate::migration;

#[derive(Clone, Copy)]
pub(crate) struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

type Reply = BoxFuture<Response<Bytes>, Status>;

/// A server's handler of one method, with its message types erased.
pub(crate) struct Handler(Box<dyn FnMut(Request<Bytes>) -> Reply + Send>);

impl Handler {
    pub(crate) fn new<M, S>(mut service: S) -> Self
    where
        M: Message + Default + Any,
        S: UnaryService<M, Response: Message + Any, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (mut metadata, extensions, bytes) = request.into_parts();
            let call = decode(bytes, &mut metadata)
                .map(|message| service.call(Request::from_parts(metadata, extensions, message)));
            Box::pin(async move { Ok(encode_response(call?.await?)) })
        }))
    }
}

impl UnaryService<Bytes> for Handler {
    type Response = Bytes;
    type Future = Reply;

    fn call(&mut self, request: Request<Bytes>) -> Reply {
        (self.0)(request)
    }
}

pub(crate) fn encode_request(request: Request<impl Message + Any>) -> Request<Bytes> {
    let (mut metadata, extensions, message) = request.into_parts();
    let bytes = encode(message, &mut metadata);
    Request::from_parts(metadata, extensions, bytes)
}

fn encode_response(response: Response<impl Message + Any>) -> Response<Bytes> {
    let (mut metadata, message, extensions) = response.into_parts();
    let bytes = encode(message, &mut metadata);
    Response::from_parts(metadata, bytes, extensions)
}

pub(crate) fn decode_response<M: Message + Default + Any>(
    response: Response<Bytes>,
) -> Result<Response<M>, Status> {
    let (mut metadata, bytes, extensions) = response.into_parts();
    let message = decode(bytes, &mut metadata)?;
    Ok(Response::from_parts(metadata, message, extensions))
}

fn encode(mut message: impl Message + Any, metadata: &mut MetadataMap) -> Bytes {
    migration::write(&mut message, metadata);
    message.encode_to_vec().into()
}

/// gRPC prescribes `INTERNAL` for a message that cannot be parsed.
fn decode<M: Message + Default + Any>(bytes: Bytes, metadata: &mut MetadataMap) -> Result<M, Status> {
    let mut message = M::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    migration::read(&mut message, metadata);
    Ok(message)
}
