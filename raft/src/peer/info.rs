//! Lets a joining member that has no ID yet discover the cluster behind a set of peer URLs.
//!
//! The request is a handshake on a dedicated lane, with member and cluster ID 0. The response is a
//! single frame that reveals no more than the member list. A [`JoinRequest`] may follow it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use tripod_storage::{
    codec,
    version::{FORMAT_VERSION_MAX, FormatVersion},
};

use crate::{
    transport::{Lane, PeerStream, PeerTransport},
    types::NodeId,
    versions::VersionRange,
    wire::{self, FrameReader, HELLO_BYTES, Hello, Status, WELCOME_BYTES, Welcome, kind},
};

/// Timeout for the whole request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a request to join, which waits for a read and a membership change.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// A cluster as one of its members sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The current members, without those whose addition is not known to be committed.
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

/// Performs the client side of the peer handshake.
pub(crate) async fn handshake(stream: &mut Box<dyn PeerStream>, hello: &Hello) -> io::Result<()> {
    stream.write_all(&hello.encode()).await?;
    stream.flush().await?;
    let mut welcome = [0; WELCOME_BYTES];
    stream.read_exact(&mut welcome).await.map_err(explain_eof)?;
    let welcome = Welcome::decode(&welcome)?;
    if welcome.status == Status::Accepted {
        Ok(())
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
        let request = async {
            let stream = connect(transport, urls, version_max).await?;
            read_reply(&mut FrameReader::new(stream)).await
        };
        timeout(TIMEOUT, request).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    /// Answers a [`ClusterInfo::fetch`] on `stream`, for a member that does not run Raft yet.
    ///
    /// # Errors
    /// Fails if the peer wants anything else, or the connection fails.
    pub async fn serve(
        &self,
        mut stream: Box<dyn PeerStream>,
        version_max: FormatVersion,
    ) -> io::Result<()> {
        let respond = async {
            let mut hello = [0; HELLO_BYTES];
            stream.read_exact(&mut hello).await?;
            if Hello::decode(&hello)?.lane != Lane::Info {
                return Err(io::Error::from(io::ErrorKind::Unsupported));
            }
            let versions = VersionRange::up_to(version_max);
            stream
                .write_all(&Welcome { versions, status: Status::Accepted, id: 0 }.encode())
                .await?;
            stream.write_all(&wire::encode_frame(kind::REPLY, 0, &[&codec::encode(self)])?).await?;
            stream.flush().await
        };
        timeout(TIMEOUT, respond).await?
    }
}

/// A request to become a voter. It replaces the member at the same URLs, if there is one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// An ID that has never been used, not even in a request that failed.
    pub id: NodeId,
    /// The peer URLs of the requester.
    pub peer_urls: Vec<String>,
}

impl JoinRequest {
    /// Sends the request to the member at `urls`. Returns the cluster ID once the change is
    /// committed. `token` takes the place of the frame's ID.
    ///
    /// # Errors
    /// Fails unless that member is the leader, has the same [token](crate::Config::join_token) and
    /// can make the change.
    pub async fn send(
        &self,
        transport: &dyn PeerTransport,
        urls: &[String],
        version_max: FormatVersion,
        token: u64,
    ) -> io::Result<u64> {
        let request = async {
            let (reader, mut writer) =
                tokio::io::split(connect(transport, urls, version_max).await?);
            let mut reader = FrameReader::new(reader);
            let info: ClusterInfo = read_reply(&mut reader).await?;
            writer
                .write_all(&wire::encode_frame(kind::JOIN, token, &[&codec::encode(self)])?)
                .await?;
            writer.flush().await?;
            let result: Result<(), String> = read_reply(&mut reader).await?;
            result.map(|()| info.cluster_id).map_err(io::Error::other)
        };
        timeout(JOIN_TIMEOUT, request).await?
    }
}

async fn connect(
    transport: &dyn PeerTransport,
    urls: &[String],
    version_max: FormatVersion,
) -> io::Result<Box<dyn PeerStream>> {
    let mut stream = transport.connect(urls, Lane::Info).await?;
    let versions = VersionRange::up_to(version_max);
    let hello = Hello { versions, lane: Lane::Info, cluster_id: 0, from: 0, to: 0 };
    handshake(&mut stream, &hello).await?;
    Ok(stream)
}

async fn read_reply<T: DeserializeOwned>(
    reader: &mut FrameReader<impl AsyncRead + Unpin>,
) -> io::Result<T> {
    let response = reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    if response.kind != kind::REPLY {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected response"));
    }
    codec::decode(&response.body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
