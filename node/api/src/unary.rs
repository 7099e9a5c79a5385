//! Passes the messages of unary calls through tonic as bytes.
//!
//! tonic is generic over the message types, so its codec, bodies and futures would be compiled again for each of more
//! than 80 methods, in every crate that calls or serves them. `build.rs` makes the generated code use this module, which
//! leaves only the protobuf conversion generic. The wire format and the generated API are unchanged.

use prost::{
    Message,
    bytes::{Buf as _, BufMut as _, Bytes},
};
use tonic::{
    Request, Response, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::BoxFuture,
    server::UnaryService,
};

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
        M: Message + Default,
        S: UnaryService<M, Response: Message, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let call =
                decode(bytes).map(|message| service.call(Request::from_parts(metadata, extensions, message)));
            Box::pin(async move { Ok(call?.await?.map(encode)) })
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

pub(crate) fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(crate) fn decode_response<M: Message + Default>(
    response: Response<Bytes>,
) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

/// gRPC prescribes `INTERNAL` for a message that cannot be parsed.
fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}
