//! Lets a joining member that has no ID yet discover the cluster behind a set of peer URLs.
//!
//! The request is a handshake on a dedicated lane, with member and cluster ID 0. The response is a
//! single frame that reveals no more than the member list.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tripod_storage::{
    codec,
    version::{FORMAT_VERSION_MAX, FormatVersion},
};

use crate::{
    peer::{
        transport::{Lane, PeerStream, PeerTransport},
        wire::{self, FrameReader, Hello, Status, WELCOME_BYTES, Welcome, kind},
    },
    types::NodeId,
    versions::VersionRange,
};

/// Timeout for the whole request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster as one of its members sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The current members.
    pub members: BTreeMap<NodeId, ClusterMember>,
    /// IDs of removed members.
    pub removed: BTreeSet<NodeId>,
}

/// One member of a [`ClusterInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// The published name. Empty until the member first starts.
    pub name: String,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
}

/// Performs the client side of the peer handshake, and returns the peer's versions.
pub(crate) async fn handshake(
    stream: &mut Box<dyn PeerStream>,
    hello: &Hello,
) -> io::Result<VersionRange> {
    stream.write_all(&hello.encode()).await?;
    stream.flush().await?;
    let mut welcome = [0; WELCOME_BYTES];
    stream.read_exact(&mut welcome).await.map_err(explain_eof)?;
    let welcome = Welcome::decode(&welcome)?;
    if welcome.status == Status::Accepted {
        Ok(welcome.versions)
    } else {
        Err(wire::rejection_error(hello, &welcome))
    }
}

/// Adds likely causes to an EOF error: a member closes untrusted connections without responding.
fn explain_eof(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::UnexpectedEof {
        return error;
    }
    let message = "peer closed the connection during the handshake: this member's certificate does not \
     match a host in the cluster's peer URLs, or the endpoint is not a cluster member";
    io::Error::new(error.kind(), message)
}

impl ClusterInfo {
    /// Fetches the cluster information from the member at `urls`.
    ///
    /// # Errors
    /// Fails if the endpoint is unreachable or is not a cluster member.
    pub async fn fetch(transport: &dyn PeerTransport, urls: &[String]) -> io::Result<Self> {
        Self::fetch_as(transport, urls, FORMAT_VERSION_MAX).await
    }

    /// Like [`ClusterInfo::fetch`], for a member that supports format versions up to `version_max`.
    ///
    /// # Errors
    /// Also fails if the cluster version is higher.
    pub async fn fetch_as(
        transport: &dyn PeerTransport,
        urls: &[String],
        version_max: FormatVersion,
    ) -> io::Result<Self> {
        let versions = VersionRange::up_to(version_max);
        let request = async {
            let mut stream = transport.connect(urls, Lane::Info).await?;
            let hello = Hello { versions, lane: Lane::Info, cluster_id: 0, from: 0, to: 0 };
            handshake(&mut stream, &hello).await?;
            let response = FrameReader::new(stream).next().await?;
            let response = response.ok_or(io::ErrorKind::UnexpectedEof)?;
            if response.kind != kind::REPLY {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected response"));
            }
            codec::decode(&response.body)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
        };
        tokio::time::timeout(TIMEOUT, request)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }
}
