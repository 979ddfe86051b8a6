//! Calls with one answer. They travel as bytes, so that their way is compiled once and not for each message.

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

/// A request, with the method that takes it. `build.rs` has all of them from the wire definitions.
pub trait Unary: Message {
    /// gRPC path of the method.
    const PATH: &str;
    /// What the method answers.
    type Response: Message + Default;
}

include!(concat!(env!("OUT_DIR"), "/unary.rs"));

/// Sends a request once, and waits as long as its answer takes.
///
/// # Errors
/// Those of [`exchange`] and [`decode`].
pub async fn send<R: Unary>(
    connection: InterceptedService<Channel, impl Interceptor>,
    request: &R,
) -> Result<R::Response, Status> {
    decode(exchange(connection, R::PATH, request.encode_to_vec().into()).await?.into_inner())
}

/// As [`send`], with encoded messages. An answer may be of any length, as for etcdctl.
///
/// # Errors
/// The status of the server, or of a connection that failed.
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

/// The message in an answer of [`exchange`].
///
/// # Errors
/// `Internal` where it is no such message.
pub fn decode<T: Message + Default>(response: Bytes) -> Result<T, Status> {
    T::decode(response).map_err(|error| Status::internal(error.to_string()))
}

/// Leaves messages as they are.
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
