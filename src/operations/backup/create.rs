//! `tripod backup create`: stores a snapshot of a follower in a target, outside the schedule.

use std::{
    io::{self, Write},
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, bail};
use futures::future::join_all;
use sha2::{Digest as _, Sha256};
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};
use tonic::Streaming;
use tripod::{
    backup::{Exported, Job, Series, Target},
    config::{Backup, Config},
};
use tripod_proto::etcdserverpb::{ResponseHeader, SnapshotResponse};

use super::source::{TargetArgs, progress};
use crate::{
    center, output,
    output::note,
    remote::{RemoteClient, environment},
};

const CHECKSUM_BYTES: usize = 32;
/// Longest wait for the next part of the snapshot. The member writes all of it before the first.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);
/// A follower that is further behind is not used.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Directory created by 'center apply' or 'render' [default: tripod-centers, unless --endpoints is
    /// given or ETCDCTL_ENDPOINTS names another cluster]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Client URLs of the members, separated by commas
    #[arg(long, value_name = "URLS")]
    endpoints: Option<String>,
    /// First part of the file name [default: that of the cluster's other backups]
    #[arg(long)]
    name: Option<String>,
    /// Free space to leave on the disk [default: the manifest's, or 1 GiB]
    #[arg(long, value_name = "BYTES")]
    reserve_bytes: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) async fn run(args: CreateArgs) -> anyhow::Result<()> {
    let given = args.dir.as_deref();
    let dir = if args.endpoints.is_some() { given } else { center::deployment_dir(given) };
    // The manifest's target is only for the manifest's cluster.
    if dir.is_none() && !args.target.is_set() {
        bail!("pass --target, or --dir with the manifest of this cluster");
    }
    let Ok([settings]) = <[Backup; 1]>::try_from(args.target.settings(dir)?) else {
        bail!("the manifest's target is a directory of each member; pass --target");
    };
    let settings = Backup {
        name: args.name.unwrap_or_else(|| settings.name.clone()),
        reserve_bytes: args.reserve_bytes.unwrap_or(settings.reserve_bytes),
        ..settings
    };
    settings.validate().map_err(anyhow::Error::msg)?;
    let (mut env, mut cluster) = (Vec::new(), Config::default().initial_cluster_token);
    if let Some(dir) = dir {
        let (manifest, client_env) = center::read_deployment(dir)?;
        (env, cluster) = (client_env, manifest.cluster.value);
    }
    env.extend(args.endpoints.map(|endpoints| ("ETCDCTL_ENDPOINTS".to_owned(), endpoints)));
    let env = environment(env);
    let (member, ResponseHeader { cluster_id, revision, .. }) =
        Box::pin(choose_member(&env)).await?;
    let time_s = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    let stream = timeout(STREAM_TIMEOUT, Box::pin(member.snapshot())).await?;
    let (mut stream, runtime) = (stream.context("cannot start a snapshot")?, Handle::current());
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
            throttle: &progress(settings.bytes_per_second),
        };
        if let Err(error) = target.clean(&job, false) {
            note!("warning: {:#}", anyhow::Error::from(error));
        }
        let exported = Exported { revision, time_s };
        let entry = target
            .store(&job, |out| runtime.block_on(receive(&mut stream, out)).map(|()| exported))?;
        output::print_line(&format!("stored and verified {}/{}", target.location(), entry.name));
        Ok(())
    };
    spawn_blocking(store).await?
}

/// Returns a follower that is up to date, or else the leader, and the header of its status.
async fn choose_member(env: &[(String, String)]) -> anyhow::Result<(RemoteClient, ResponseHeader)> {
    let client = RemoteClient::new(env)?;
    let listed = env.iter().find(|(name, _)| name == "ETCDCTL_ENDPOINTS");
    let endpoints = listed.map_or("127.0.0.1:2379", |(_, endpoints)| endpoints).split(',');
    let query = async |endpoint| {
        let member = client.for_endpoint(endpoint)?;
        let status = member.status().await.with_context(|| format!("cannot reach {endpoint}"))?;
        anyhow::Ok((member, status))
    };
    let (mut members, mut error) = (Vec::new(), None);
    for result in join_all(endpoints.map(query)).await {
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
        return Err(error.unwrap_or_else(|| anyhow::anyhow!("no endpoints")));
    };
    if status.leader == 0 {
        note!("warning: the member has no leader, so the backup may lack recent writes");
    }
    Ok((member, status.header.unwrap_or_default()))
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
