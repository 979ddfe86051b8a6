//! Typed and raw gRPC calls with deadlines. There are no retries, so tests know exactly what was
//! sent.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::Stream;
use tonic::{
    Request, Status, Streaming,
    transport::{Channel, Endpoint},
};
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{
        auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient,
    },
    mvccpb,
    unary::BytesCodec,
};

/// Default call timeout. A member without a leader can block for a long time.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// Key and range end that select all keys.
pub const ALL_KEYS: (&[u8], &[u8]) = (b"\0", b"\0");

/// A gRPC client for one member. Connects lazily and is cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
}

impl Client {
    /// Creates a client for the member at `url` with [`CALL_TIMEOUT`].
    pub fn new(url: &str) -> Self {
        Self::with_timeout(url, CALL_TIMEOUT)
    }

    /// Creates a client with a custom call timeout.
    pub fn with_timeout(url: &str, timeout: Duration) -> Self {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("valid URL");
        let endpoint = endpoint.connect_timeout(Duration::from_secs(1)).timeout(timeout);
        Self { channel: endpoint.connect_lazy() }
    }

    /// Creates a client on a custom channel, such as one with TLS.
    pub fn from_channel(channel: Channel) -> Self {
        Self { channel }
    }

    /// The KV service.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// The Auth service.
    pub fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    /// The Lease service.
    pub fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// The Watch service.
    pub fn watch_service(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// The Cluster service.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    /// The Maintenance service.
    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Puts `value` and returns the response.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<pb::PutResponse, Status> {
        let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        Ok(self.kv().put(request).await?.into_inner())
    }

    /// A linearizable read of one key.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<pb::RangeResponse, Status> {
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        Ok(self.kv().range(request).await?.into_inner())
    }

    /// Deletes one key.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<pb::DeleteRangeResponse, Status> {
        let request = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
        Ok(self.kv().delete_range(request).await?.into_inner())
    }

    /// Reads all keys from this member's local state (a serializable read).
    pub async fn range_all(&self, revision: i64) -> Result<pb::RangeResponse, Status> {
        let request = pb::RangeRequest {
            key: Bytes::from_static(ALL_KEYS.0),
            range_end: Bytes::from_static(ALL_KEYS.1),
            revision,
            serializable: true,
            ..Default::default()
        };
        Ok(self.kv().range(request).await?.into_inner())
    }

    /// Returns the current revision, using a linearizable read.
    pub async fn revision(&self) -> Result<i64> {
        let response = self.get("revision probe").await?;
        Ok(response.header.context("missing response header")?.revision)
    }

    /// Returns the member's status.
    pub async fn status(&self) -> Result<pb::StatusResponse> {
        Ok(self.maintenance().status(pb::StatusRequest::default()).await?.into_inner())
    }

    /// Hash of this member's data as of `revision`.
    pub async fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse> {
        let request = pb::HashKvRequest { revision };
        Ok(self.maintenance().hash_kv(request).await?.into_inner())
    }

    /// Opens a watch on all keys, starting at `start_revision`.
    pub async fn watch_all(&self, start_revision: i64) -> Result<Streaming<pb::WatchResponse>> {
        let create = pb::WatchCreateRequest {
            key: Bytes::from_static(ALL_KEYS.0),
            range_end: Bytes::from_static(ALL_KEYS.1),
            start_revision,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let requests = open_ended(vec![request]);
        Ok(self.watch_service().watch(requests).await?.into_inner())
    }

    /// Returns all events in `start_revision..=end_revision`. The store must have reached
    /// `end_revision`.
    pub async fn events(
        &self,
        start_revision: i64,
        end_revision: i64,
    ) -> Result<Vec<mvccpb::Event>> {
        let mut events = Vec::new();
        if start_revision > end_revision {
            return Ok(events);
        }
        let mut stream = self.watch_all(start_revision).await?;
        loop {
            let message = tokio::time::timeout(CALL_TIMEOUT * 2, stream.message())
                .await
                .with_context(|| format!("timed out waiting for revision {end_revision}"))??
                .context("the watch ended")?;
            if message.canceled {
                bail!("watch was canceled: {message:?}");
            }
            for event in message.events {
                let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                if revision > end_revision {
                    return Ok(events);
                }
                events.push(event);
            }
            let last = events.last().and_then(|event| event.kv.as_ref());
            // All events of one revision come in one message.
            if last.is_some_and(|kv| kv.mod_revision == end_revision) {
                return Ok(events);
            }
        }
    }

    /// A unary call with encoded messages.
    pub async fn unary(&self, path: &str, request: Bytes) -> Result<Bytes, Status> {
        let mut grpc = self.raw().await?;
        let path = path.parse().map_err(|_| Status::internal("path"))?;
        Ok(grpc.unary(Request::new(request), path, BytesCodec).await?.into_inner())
    }

    /// A bidirectional call with encoded messages.
    pub async fn stream(
        &self,
        path: &str,
        requests: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Streaming<Bytes>, Status> {
        let mut grpc = self.raw().await?;
        let path = path.parse().map_err(|_| Status::internal("path"))?;
        Ok(grpc.streaming(Request::new(requests), path, BytesCodec).await?.into_inner())
    }

    async fn raw(&self) -> Result<tonic::client::Grpc<Channel>, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }
}

/// Returns a stream that yields `items` and then stays open.
pub fn open_ended<T: Send + 'static>(items: Vec<T>) -> impl Stream<Item = T> + Send {
    use futures::StreamExt as _;
    futures::stream::iter(items).chain(futures::stream::pending())
}
