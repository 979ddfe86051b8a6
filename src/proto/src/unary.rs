//! Unary gRPC calls. Messages are passed as bytes so that the call path is not monomorphized per
//! message type.

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::{
    Request, Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

/// The request type of a unary method. The build script generates the implementations.
pub trait Unary: Message {
    /// gRPC path of the method.
    const PATH: &str;
    /// The method's response type.
    type Response: Message + Default;
}

include!(concat!(env!("OUT_DIR"), "/unary.rs"));

/// Sends a request, without retries or a timeout.
///
/// # Errors
/// Same as [`exchange`] and [`decode`].
pub async fn send<R: Unary>(
    connection: InterceptedService<Channel, impl Interceptor>,
    request: &R,
) -> Result<R::Response, Status> {
    decode(exchange(connection, R::PATH, request.encode_to_vec().into()).await?.into_inner())
}

/// Like [`send`], but with encoded messages. As in etcdctl, the response size is unlimited.
///
/// # Errors
/// Returns the server's status or a connection error.
pub async fn exchange(
    connection: InterceptedService<Channel, impl Interceptor>,
    path: &'static str,
    request: Bytes,
) -> Result<Response<Bytes>, Status> {
    let mut grpc = Grpc::new(connection).max_decoding_message_size(usize::MAX);
    grpc.ready()
        .await
        .map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
    grpc.unary(Request::new(request), PathAndQuery::from_static(path), BytesCodec).await
}

/// Decodes a response returned by [`exchange`].
///
/// # Errors
/// Returns `Internal` if the bytes are not a valid `T`.
pub fn decode<T: Message + Default>(response: Bytes) -> Result<T, Status> {
    T::decode(response).map_err(|error| Status::internal(error.to_string()))
}

/// A codec that passes bytes through unchanged.
#[derive(Clone, Copy, Debug)]
pub struct BytesCodec;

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

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
