//! Adds the second member of a benchmark's cluster.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tonic::transport::Channel;
use tripod_proto::etcdserverpb::{
    MemberAddRequest, MemberPromoteRequest, cluster_client::ClusterClient,
};

use super::compare::server::Cluster;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a connection to `member`, whose requests fail after `timeout`. It needs a runtime.
pub(super) fn channel(cluster: &Cluster, member: usize, timeout: Duration) -> Result<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", cluster.endpoints()[member]))?;
    Ok(endpoint.timeout(timeout).connect_lazy())
}

/// Adds the second member as a learner, and returns its ID.
pub(super) async fn add_learner(cluster: &Cluster, leader: Channel) -> Result<u64> {
    let request = MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(1)], is_learner: true };
    let added = ClusterClient::new(leader).member_add(request).await?.into_inner();
    Ok(added.member.context("no member was added")?.id)
}

/// Promotes a learner as soon as the leader allows it.
pub(super) async fn promote(leader: Channel, id: u64, timeout: Duration) -> Result<()> {
    let (mut client, started) = (ClusterClient::new(leader), Instant::now());
    while let Err(error) = client.member_promote(MemberPromoteRequest { id }).await {
        ensure!(started.elapsed() < timeout, "failed to promote the new member: {error}");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}
