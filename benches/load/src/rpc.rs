//! Ad hoc RPCs over the minimal gRPC client, for verification, leader lookup and watch setup.

use std::{future::poll_fn, io, pin::Pin, sync::Arc, task::Poll, time::Duration};

use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tripod_net::tls::Connector;
use tripod_proto::etcdserverpb::{RangeResponse, StatusResponse};

use super::{
    render::encode_field,
    wire::{Event, Failure, GrpcCodec, MESSAGE_PREFIX_BYTES, Method, Stream, WireError},
};

/// Maximum number of calls in flight per session.
const CONCURRENT_CALLS_MAX: usize = 64;
/// How long to wait for a batch of responses.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 64 * 1024;

/// An RPC error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RpcError {
    /// The connection failed.
    #[error("connection to {endpoint} failed")]
    Io {
        /// The target endpoint.
        endpoint: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The server rejected the call or violated the protocol.
    #[error("{endpoint}: {reason}")]
    Rejected {
        /// The target endpoint.
        endpoint: String,
        /// The error message.
        reason: String,
    },
}

/// A TLS connector, or `None` for plaintext.
pub(crate) type Tls<'a> = Option<&'a Arc<Connector>>;

/// A connection for ad hoc calls.
pub(crate) struct Session {
    endpoint: String,
    stream: Stream,
    pub(crate) codec: GrpcCodec,
    written: usize,
    input: Vec<u8>,
}

impl Session {
    /// Connects with the default number of slots.
    pub(crate) async fn connect(endpoint: &str, tls: Tls<'_>) -> Result<Self, RpcError> {
        Self::with_slots(endpoint, tls, CONCURRENT_CALLS_MAX).await
    }

    /// Connects with capacity for `slots` streams.
    pub(crate) async fn with_slots(
        endpoint: &str,
        tls: Tls<'_>,
        slots: usize,
    ) -> Result<Self, RpcError> {
        let io = |source| RpcError::Io { endpoint: endpoint.to_owned(), source };
        let stream = Stream::connect(endpoint, tls).await.map_err(io)?;
        let codec = GrpcCodec::new(endpoint).with_capture(slots);
        let endpoint = endpoint.to_owned();
        Ok(Self { endpoint, stream, codec, written: 0, input: vec![0; READ_BYTES] })
    }

    fn rejection(&self, reason: impl ToString) -> RpcError {
        RpcError::Rejected { endpoint: self.endpoint.clone(), reason: reason.to_string() }
    }

    /// Writes pending output, waits for input and appends the resulting events to `events`.
    pub(crate) async fn exchange(&mut self, events: &mut Vec<Event>) -> Result<(), RpcError> {
        enum ExchangeError {
            Io(io::Error),
            Wire(WireError),
        }
        let result: Result<(), ExchangeError> = poll_fn(|context| {
            let output = &mut self.codec.output;
            while self.written < output.len() {
                match Pin::new(&mut self.stream).poll_write(context, &output[self.written..]) {
                    Poll::Ready(Ok(count)) => self.written += count,
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(ExchangeError::Io(error))),
                    Poll::Pending => break,
                }
            }
            if self.written == output.len() {
                output.clear();
                self.written = 0;
                if let Poll::Ready(Err(error)) = Pin::new(&mut self.stream).poll_flush(context) {
                    return Poll::Ready(Err(ExchangeError::Io(error)));
                }
            }
            let mut buffer = ReadBuf::new(&mut self.input);
            match Pin::new(&mut self.stream).poll_read(context, &mut buffer) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(Err(error)) => Poll::Ready(Err(ExchangeError::Io(error))),
                Poll::Ready(Ok(())) if buffer.filled().is_empty() => {
                    Poll::Ready(Err(ExchangeError::Io(io::ErrorKind::UnexpectedEof.into())))
                }
                Poll::Ready(Ok(())) => Poll::Ready(
                    self.codec.feed(buffer.filled(), events).map_err(ExchangeError::Wire),
                ),
            }
        })
        .await;
        result.map_err(|error| match error {
            ExchangeError::Io(source) => RpcError::Io { endpoint: self.endpoint.clone(), source },
            ExchangeError::Wire(error) => self.rejection(error),
        })
    }

    /// Sends the calls in concurrent batches and returns the responses in request order.
    pub(crate) async fn call_all(
        &mut self,
        method: Method,
        bodies: &[Vec<u8>],
    ) -> Result<Vec<Vec<u8>>, RpcError> {
        let mut responses = Vec::with_capacity(bodies.len());
        for chunk in bodies.chunks(CONCURRENT_CALLS_MAX) {
            for (slot, body) in (0..).zip(chunk) {
                self.codec.open(slot, method, body, true);
            }
            match tokio::time::timeout(CALL_TIMEOUT, self.collect(chunk.len())).await {
                Ok(result) => responses.extend(result?),
                Err(_) => return Err(self.rejection("no response within 30 s")),
            }
        }
        Ok(responses)
    }

    async fn collect(&mut self, count: usize) -> Result<Vec<Vec<u8>>, RpcError> {
        let mut responses = vec![vec![]; count];
        let mut pending = count;
        let mut events = vec![];
        while pending > 0 {
            self.exchange(&mut events).await?;
            for event in events.drain(..) {
                let Event::Done { slot, outcome, .. } = event else { continue };
                outcome.map_err(|failure: Box<Failure>| self.rejection(failure))?;
                let body = self.codec.captured(slot).map(std::mem::take).unwrap_or_default();
                let message = body.get(MESSAGE_PREFIX_BYTES..).unwrap_or_default();
                if let Some(response) =
                    usize::try_from(slot).ok().and_then(|s| responses.get_mut(s))
                {
                    *response = message.to_vec();
                }
                pending -= 1;
            }
        }
        Ok(responses)
    }
}

/// Returns the value of each key, if it exists, using linearizable reads.
pub(crate) async fn read(
    session: &mut Session,
    keys: &[impl AsRef<[u8]>],
) -> Result<Vec<Option<Vec<u8>>>, RpcError> {
    let bodies: Vec<Vec<u8>> = keys
        .iter()
        .map(|key| {
            let mut body = vec![];
            encode_field(&mut body, 1, key.as_ref());
            body
        })
        .collect();
    let responses = session.call_all(Method::Range, &bodies).await?;
    responses
        .iter()
        .map(|bytes| {
            let response = RangeResponse::decode(bytes.as_slice())
                .map_err(|error| session.rejection(error))?;
            Ok(response.kvs.into_iter().next().map(|kv| kv.value.to_vec()))
        })
        .collect()
}

/// Returns the endpoint that reports itself as the leader, if any.
pub(crate) async fn find_leader(
    endpoints: &[String],
    tls: Tls<'_>,
) -> Result<Option<String>, RpcError> {
    for endpoint in endpoints {
        let mut session = Session::connect(endpoint, tls).await?;
        let responses = session.call_all(Method::Status, &[vec![]]).await?;
        let response = responses.first().map(Vec::as_slice).unwrap_or_default();
        let status = StatusResponse::decode(response).map_err(|error| session.rejection(error))?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(Some(endpoint.clone()));
        }
    }
    Ok(None)
}

/// Runs `calls` to completion on the calling thread.
pub(crate) fn block_on<T>(calls: impl Future<Output = Result<T, RpcError>>) -> Result<T, RpcError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| RpcError::Io { endpoint: "runtime".into(), source })?
        .block_on(calls)
}
