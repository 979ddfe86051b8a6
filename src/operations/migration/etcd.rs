//! The calls to etcd.

use std::{fs::File, io::Write as _, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{join_all, try_join_all},
    stream,
};
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::timeout,
};
use tonic::{Code, Status, Streaming};
use tripod_proto::{
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmType, AuthRoleListRequest, AuthStatusRequest,
        AuthUserListRequest, HashKvRequest, HashKvResponse, LeaseLeasesRequest, LeaseRevokeRequest,
        LeaseTimeToLiveRequest, MemberListRequest, RangeRequest, ResponseHeader, SnapshotRequest,
        WatchCreateRequest, WatchRequest, WatchResponse, alarm_request::AlarmAction,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
    unary::{self, Unary},
};
use tripod_storage::{LeaseId, Rejected, Revision, migration::STEP_BYTES_MAX};

use super::{
    error::{Context, Error, Result, WithContext as _, transient},
    sides::{Feed, Member, Source},
};
use crate::{
    centers::protocol::RequestError,
    operations::remote::{
        Settings,
        client::{Client, Connection},
        dial::http_client,
        error::{self as remote, ErrorKind},
    },
};

/// How long each endpoint gets to name its cluster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call may take, and a stream may stall.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Memory for the events that wait while a snapshot loads.
const BUFFER_BYTES: u32 = 256 << 20;
/// etcd sends a watcher that has fallen behind this many revisions every 100 ms, which is less than
/// it can write. Several watchers then read consecutive batches.
const BATCH_REVISIONS: u16 = 1_000;
const WATCHERS_MAX: usize = 4;
/// A larger batch is taken in pieces, by one watcher. etcd limits only its number of revisions.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// Memory of a decoded event, in addition to its key and value.
const EVENT_OVERHEAD_BYTES: usize = 320;
/// Concurrent requests for the TTLs of leases.
const LOOKUPS_MAX: usize = 64;
/// Size of the SHA-256 that ends a snapshot.
const CHECKSUM_BYTES: usize = 32;
/// As a key, the lowest one. As the end of a range, no end.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// A client of etcd.
pub(super) struct Etcd(pub(super) Client);

/// A connection to one member of etcd.
pub(super) struct EtcdMember(Connection);

/// What a [`Feed`] reads from.
struct Watch {
    source: EtcdMember,
    /// `None` while several watchers catch up.
    stream: Option<Batches>,
    /// The last revision that it has returned, or 0.
    last: Revision,
    /// How many more revisions etcd had, if the last batch was full and small. Otherwise 0.
    lag: Revision,
}

/// Joins the fragments of a watch's responses, and divides those between revisions instead.
struct Batches {
    responses: Streaming<WatchResponse>,
    /// The events so far, and their size.
    events: Vec<Event>,
    bytes: usize,
}

fn revision(event: &Event) -> Revision {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Batches {
    async fn next(&mut self) -> Result<WatchResponse> {
        loop {
            let response = self.responses.message().await.map_err(remote::Error::from);
            let response = response.context(Context::Watch)?;
            let mut response = response.ok_or_else(|| transient("etcd has closed the watch"))?;
            self.bytes += prost::Message::encoded_len(&response);
            self.events.append(&mut response.events);
            let last = self.events.last().map_or(0, revision);
            let whole = self.events.partition_point(|it| !response.fragment || revision(it) < last);
            if !response.fragment || whole > 0 && self.bytes > BATCH_BYTES_MAX {
                response.events = self.events.drain(..whole).collect();
                self.bytes = self.events.iter().map(prost::Message::encoded_len).sum();
                return Ok(response);
            }
            if self.bytes > STEP_BYTES_MAX {
                return Err(Error::RevisionTooLarge(last));
            }
        }
    }

    /// Like [`Batches::next`], for a response that is due.
    async fn due(mut self) -> Result<WatchResponse> {
        timeout(STALL_TIMEOUT, self.next())
            .await
            .map_err(|_| transient("etcd's watch has stalled"))?
    }
}

impl Watch {
    /// Each new watcher repeats a revision, because older releases of etcd drop the deletes at the
    /// compact revision.
    async fn receive(&mut self) -> Result<Vec<WatchResponse>> {
        let source = &self.source;
        if self.lag > BATCH_REVISIONS.into() {
            self.stream = None;
            let starts =
                (self.last..self.last + self.lag).step_by(usize::from(BATCH_REVISIONS) - 1);
            let batch = |from| async move { source.start_watch(ZERO, from).await?.due().await };
            return try_join_all(starts.take(WATCHERS_MAX).map(batch)).await;
        }
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => none.insert(source.start_watch(ZERO, self.last).await?),
        };
        Ok(vec![stream.next().await?])
    }

    async fn next(&mut self) -> Result<Vec<Event>> {
        let mut events = Vec::new();
        for response in self.receive().await? {
            if response.canceled || response.compact_revision != 0 {
                return Err(transient("etcd has canceled the watch, or compacted what it needs"));
            }
            let [first, last] =
                [response.events.first(), response.events.last()].map(|it| it.map_or(0, revision));
            events.extend(response.events.into_iter().filter(|it| revision(it) > self.last));
            self.last = self.last.max(last);
            if response.fragment || last - first + 1 < BATCH_REVISIONS.into() {
                // The next batch would not continue this one.
                self.lag = 0;
                break;
            }
            self.lag = response.header.map_or(0, |it| it.revision - self.last);
        }
        Ok(events)
    }
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T> {
    let result = timeout(limit, call).await.map_err(|_| remote::Error::timeout());
    result.and_then(|result| Ok(result?)).context(Context::CallSource)
}

async fn next<T>(stream: &mut Streaming<T>) -> Result<T> {
    let message = within(STALL_TIMEOUT, stream.message()).await?;
    message.ok_or_else(|| transient("etcd has closed a stream"))
}

async fn serves_v2(endpoint: &str, settings: &Settings) -> Result<bool> {
    let mut client = http_client(endpoint, settings)?;
    match client.get::<serde::de::IgnoredAny>("/v2/keys/", CALL_TIMEOUT).await {
        Ok(_) => Ok(true),
        Err(RequestError::Rejected { status: status @ (401 | 404), .. }) => Ok(status == 401),
        Err(error) => Err(Error::Http { endpoint: endpoint.to_owned(), error }),
    }
}

impl Source for Etcd {
    type Member = EtcdMember;

    async fn connect(&self) -> Result<EtcdMember> {
        Ok(EtcdMember(self.0.dial().await.context(Context::Connect)?))
    }

    fn fail_over(&self, reason: String) {
        self.0.fail_over(reason);
    }

    fn has_user(&self) -> bool {
        !self.0.settings().user.is_empty()
    }

    async fn cluster_ids(&self) -> Vec<u64> {
        let id = async |endpoint: &String| {
            let etcd = Self(self.0.for_endpoint(endpoint).ok()?);
            let header = async { etcd.connect().await?.header().await };
            Some(timeout(PROBE_TIMEOUT, header).await.ok()?.ok()?.cluster_id)
        };
        join_all(self.0.settings().endpoints.iter().map(id)).await.into_iter().flatten().collect()
    }

    async fn serves_v2(&self) -> Result<bool> {
        let settings = self.0.settings();
        // Each member has its own --enable-v2.
        let answers = join_all(settings.endpoints.iter().map(|it| serves_v2(it, settings))).await;
        if answers.iter().any(|it| matches!(it, Ok(true))) {
            return Ok(true);
        }
        answers.into_iter().reduce(Result::or).expect("a client has an endpoint")
    }

    async fn with_all_members(&self) -> Result<Self> {
        let members = self.connect().await?.call(MemberListRequest::default()).await?.members;
        let mut settings = self.0.settings().clone();
        settings.endpoints.extend(members.into_iter().flat_map(|member| member.client_ur_ls));
        Ok(Self(Client::new(&settings)?))
    }

    async fn is_refused_by_all(&self) -> bool {
        self.0.is_refused_by_all().await
    }
}

impl EtcdMember {
    async fn call<R: Unary>(&self, request: R) -> Result<R::Response> {
        within(CALL_TIMEOUT, unary::send(self.0.clone(), &request)).await
    }

    async fn read_at(&self, revision: Revision) -> Result<ResponseHeader> {
        let request = RangeRequest { key: ZERO, revision, count_only: true, ..Default::default() };
        Ok(self.call(request).await?.header.unwrap_or_default())
    }

    /// Returns a watch's responses after the one that confirms it.
    async fn start_watch(&self, range_end: Bytes, from: Revision) -> Result<Batches> {
        let create = WatchCreateRequest {
            key: ZERO,
            range_end,
            start_revision: from,
            fragment: true,
            ..Default::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(self.0.clone()).max_decoding_message_size(STEP_BYTES_MAX);
        // With an open request stream, dropping the responses would not cancel the watch.
        let call = client.watch(stream::iter([create]));
        let mut responses = within(CALL_TIMEOUT, call).await?.into_inner();
        let created = next(&mut responses).await?;
        if created.canceled {
            // Older releases report an expired token as a lack of permission here.
            self.header().await?;
            let (_, reason) = created
                .cancel_reason
                .rsplit_once("desc = ")
                .unwrap_or(("", &created.cancel_reason));
            return Err(transient(reason)).context(Context::StartWatch);
        }
        Ok(Batches { responses, events: Vec::new(), bytes: 0 })
    }
}

impl Member for EtcdMember {
    async fn header(&self) -> Result<ResponseHeader> {
        self.read_at(0).await
    }

    async fn check_root(&self) -> Result<()> {
        self.call(AuthRoleListRequest {}).await.map(drop)
    }

    async fn compacted_past(&self, revision: Revision) -> Result<Option<Revision>> {
        let revision = revision.max(1);
        match self.read_at(revision).await {
            Err(error) if error.request().is_some_and(|it| it.kind == ErrorKind::Compacted) => {}
            result => return result.map(|_| None),
        }
        // Only a watch reports it cheaply.
        let response = self.start_watch(Bytes::new(), revision).await?.due().await?;
        Ok(Some(response.compact_revision).filter(|it| *it > revision))
    }

    async fn watch(&self, from: Revision) -> Result<Feed> {
        let (source, stream) = (Self(self.0.clone()), self.start_watch(ZERO, from).await?);
        let mut watch = Watch { source, stream: Some(stream), last: 0, lag: 0 };
        let ((sender, responses), mut reader) = (mpsc::unbounded_channel(), JoinSet::new());
        let room = Arc::new(Semaphore::new(BUFFER_BYTES as usize));
        reader.spawn(async move {
            loop {
                let events = watch.next().await;
                let size = |event| prost::Message::encoded_len(event) + EVENT_OVERHEAD_BYTES;
                let bytes = EVENT_OVERHEAD_BYTES + events.iter().flatten().map(size).sum::<usize>();
                let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(BUFFER_BYTES);
                let Ok(permit) = Arc::clone(&room).acquire_many_owned(bytes).await else { return };
                let has_failed = events.is_err();
                if sender.send((events, permit)).is_err() || has_failed {
                    return;
                }
            }
        });
        Ok(Feed { responses, _reader: reader })
    }

    async fn snapshot(&self, dir: &Path, progress: impl Fn(u64, u64)) -> Result<File> {
        let failure = || Context::SaveSnapshot(dir.to_owned());
        let mut file = tempfile::tempfile_in(dir).context(failure())?;
        let mut client = MaintenanceClient::new(self.0.clone());
        let mut stream =
            within(STALL_TIMEOUT, client.snapshot(SnapshotRequest {})).await?.into_inner();
        let (mut hash, mut bytes) = (Sha256::new(), 0);
        loop {
            let message = next(&mut stream).await?;
            if message.remaining_bytes == 0 && message.blob.len() == CHECKSUM_BYTES {
                let is_intact = hash.finalize()[..] == message.blob[..];
                return is_intact
                    .then_some(file)
                    .ok_or_else(|| transient("the snapshot's checksum is wrong"));
            }
            hash.update(&message.blob);
            file.write_all(&message.blob).context(failure())?;
            bytes += message.blob.len() as u64;
            progress(bytes, bytes + message.remaining_bytes);
        }
    }

    async fn auth_status(&self) -> Result<Option<(bool, u64)>> {
        let status = async {
            match unary::send(self.0.clone(), &AuthStatusRequest {}).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                result => result.map(|it| Some((it.enabled, it.auth_revision.max(1)))),
            }
        };
        within(CALL_TIMEOUT, status).await
    }

    async fn has_users_or_roles(&self) -> Result<bool> {
        Ok(!self.call(AuthUserListRequest {}).await?.users.is_empty()
            || !self.call(AuthRoleListRequest {}).await?.roles.is_empty())
    }

    async fn leases(&self) -> Result<Vec<(LeaseId, i64)>> {
        let ids = self.call(LeaseLeasesRequest {}).await?.leases.into_iter().map(|lease| lease.id);
        let ttl = async |id| {
            self.call(LeaseTimeToLiveRequest { id, keys: false })
                .await
                .map(|it| (id, it.granted_ttl))
        };
        let mut leases: Vec<_> =
            stream::iter(ids.map(ttl)).buffer_unordered(LOOKUPS_MAX).try_collect().await?;
        // The leader no longer knows those.
        leases.retain(|(_, ttl_s)| *ttl_s > 0);
        Ok(leases)
    }

    async fn hash(&self) -> Result<HashKvResponse> {
        let hash = unary::send(self.0.clone(), &HashKvRequest { revision: 0 }).await;
        hash.map_err(remote::Error::from).context(Context::HashSource)
    }

    async fn alarms(&self) -> Result<Vec<AlarmMember>> {
        Ok(self.call(AlarmRequest::default()).await?.alarms)
    }

    async fn is_stopped(&self) -> Result<bool> {
        // No lease has this ID.
        let Err(error) = self.call(LeaseRevokeRequest { id: 0 }).await else { return Ok(false) };
        let is =
            |it: Rejected| error.request().is_some_and(|error| error.message == it.to_string());
        match (is(Rejected::Corrupt), is(Rejected::LeaseNotFound)) {
            (false, false) => Err(error),
            (is_stopped, _) => Ok(is_stopped),
        }
    }

    async fn set_stopped(&self, id: u64, is_stopped: bool) -> Result<()> {
        let action = if is_stopped { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let alarm = AlarmType::Corrupt.into();
        self.call(AlarmRequest { action: action.into(), member_id: id, alarm }).await.map(drop)
    }
}
