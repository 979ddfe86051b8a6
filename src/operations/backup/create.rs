//! Stores a snapshot of a follower in a target, outside the schedule.

use std::{
    io::{self, Write},
    time::{Duration, SystemTime},
};

use futures::future::join_all;
use sha2::{Digest as _, Sha256};
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};
use tonic::Streaming;
use tripod_proto::etcdserverpb::{
    ResponseHeader, SnapshotRequest, SnapshotResponse, StatusRequest,
    maintenance_client::MaintenanceClient,
};

use super::{Error, Progress, throttle};
use crate::{
    backup::{Exported, Job, Name, Series, Target},
    config::Backup,
    operations::remote::{
        self,
        client::{Client, Retry},
        error::ErrorKind,
    },
};

const CHECKSUM_BYTES: usize = 32;
/// Longest wait for the next part of the snapshot. The member writes all of it before the first.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);
/// A follower that is further behind is not used.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// A backup to take.
pub struct Plan {
    /// Where to store it.
    pub settings: Backup,
    /// The first part of its name, unless `settings` or the cluster's other backups have one.
    pub cluster: String,
    /// The client URLs of the members to choose from.
    pub endpoints: Vec<String>,
}

/// A new, verified backup.
#[derive(Debug)]
pub struct Stored {
    /// The target that has it.
    pub location: String,
    pub name: Name,
}

impl Plan {
    /// Takes the backup, with the credentials of `client`. It deletes no older one.
    pub async fn run(self, client: &Client, on_progress: fn(Progress)) -> Result<Stored, Error> {
        let Self { settings, cluster, endpoints } = self;
        let (member, ResponseHeader { cluster_id, revision, .. }) =
            Box::pin(choose_member(client, &endpoints, on_progress)).await?;
        let time_s = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let stream = timeout(STREAM_TIMEOUT, Box::pin(snapshot(&member))).await?;
        let (mut stream, runtime) = (stream.map_err(Error::Snapshot)?, Handle::current());
        let store = move || {
            let target = Target::open(&settings)?;
            let mut known = target.list()?.into_iter().map(|entry| entry.name.series);
            let known = known.rfind(|series| series.cluster_id == cluster_id);
            let name = settings.name_or(&known.map_or(cluster, |series| series.name));
            let job = Job {
                series: &Series { name, cluster_id },
                time_s,
                is_scheduled: false,
                staging_dir: &std::env::temp_dir(),
                reserve_bytes: settings.reserve_bytes,
                throttle: &throttle(settings.bytes_per_second, on_progress),
            };
            if let Err(error) = target.clean(&job, false) {
                on_progress(Progress::NotCleaned(error));
            }
            let exported = Exported { revision, time_s };
            let entry = target.store(&job, |out| {
                runtime.block_on(receive(&mut stream, out)).map(|()| exported)
            })?;
            Ok(Stored { location: target.location().to_owned(), name: entry.name })
        };
        spawn_blocking(store).await?
    }
}

/// Returns a follower that is up to date, or else the leader, and the header of its status.
async fn choose_member(
    client: &Client,
    endpoints: &[String],
    on_progress: fn(Progress),
) -> Result<(Client, ResponseHeader), Error> {
    let query = async |endpoint: &String| {
        let member = client.for_endpoint(endpoint)?;
        let status = member.call(Retry::Allowed, &StatusRequest {}).await;
        status
            .map(|status| (member, status))
            .map_err(|error| Error::Unreachable(endpoint.clone(), error))
    };
    let (mut members, mut error) = (Vec::new(), None);
    for result in join_all(endpoints.iter().map(query)).await {
        match result {
            Ok(member) => members.push(member),
            Err(cause) => error = Some(cause),
        }
    }
    let applied = members.iter().map(|(_, status)| status.raft_applied_index).max().unwrap_or(0);
    let best = members.into_iter().min_by_key(|(_, status)| {
        let is_stale = status.leader == 0 || applied - status.raft_applied_index > LAG_ENTRIES_MAX;
        let is_leader = status.header.as_ref().is_some_and(|it| it.member_id == status.leader);
        (is_stale, status.is_learner, is_leader, applied - status.raft_applied_index)
    });
    let Some((member, status)) = best else {
        let none = || remote::error::Error::new(ErrorKind::NoEndpoints, "no endpoints").into();
        return Err(error.unwrap_or_else(none));
    };
    if status.leader == 0 {
        on_progress(Progress::NoLeader);
    }
    Ok((member, status.header.unwrap_or_default()))
}

async fn snapshot(member: &Client) -> Result<Streaming<SnapshotResponse>, remote::error::Error> {
    let mut client = MaintenanceClient::new(member.dial().await?);
    Ok(client.snapshot(SnapshotRequest {}).await?.into_inner())
}

/// Writes the stream without its checksum, which it verifies.
async fn receive(stream: &mut Streaming<SnapshotResponse>, out: &mut impl Write) -> io::Result<()> {
    let (mut hash, mut tail) = (Sha256::new(), Vec::new());
    while let Some(message) =
        timeout(STREAM_TIMEOUT, stream.message()).await?.map_err(io::Error::other)?
    {
        tail.extend_from_slice(&message.blob);
        let body = &tail[..tail.len().saturating_sub(CHECKSUM_BYTES)];
        hash.update(body);
        out.write_all(body)?;
        tail.drain(..body.len());
    }
    if hash.finalize().as_slice() != tail.as_slice() {
        return Err(io::Error::other("the received snapshot does not match its checksum"));
    }
    Ok(())
}
