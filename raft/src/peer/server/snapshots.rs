//! Serves snapshots to peers, and receives them from the leader or from a member in the same
//! center or site.

use std::{io, sync::Arc, time::Duration};

use openraft::{async_runtime::WatchReceiver, raft::AppendEntriesRequest};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    time::{Instant, timeout},
};
use tripod_storage::{codec, snapshot::Header};

use super::{
    FRAME_TIMEOUT, PeerServer, Reader, Writer, decode, next_frame, reply_frame, send, unexpected,
};
use crate::{
    apply::{
        snapshot::{self, Incoming, Outgoing, Received, Reply, SnapshotBegin, SnapshotDir},
        state_machine::SnapshotData,
    },
    log::{applied::AppliedState, landmarks::Landmarks},
    peer::link::DISTANT_ROUND_TRIP,
    transport::Lane,
    types::{NodeId, Peer, SnapshotMeta, Vote, log_id},
    wire::{self, Frame, FrameReader, kind},
};

/// How long to wait for a nearby member that is catching up with the leader's snapshot, and how often
/// to ask it.
const NEARBY_WAIT_MAX: Duration = Duration::from_secs(10);
const NEARBY_INTERVAL: Duration = Duration::from_millis(500);

/// Pause after a snapshot could not be written.
const WRITE_BACKOFF: Duration = Duration::from_secs(10);

/// Starts or continues receiving a snapshot.
pub(crate) async fn start_receiving(snapshots: &SnapshotDir) -> io::Result<Incoming> {
    let dir = snapshots.clone();
    snapshots.run_blocking(move || dir.receive()).await?.map_err(io::Error::other)
}

/// Buffers a part of a snapshot chunk, or verifies and writes the chunk off the consensus thread.
async fn write_chunk(
    snapshots: &SnapshotDir,
    mut incoming: Incoming,
    frame: Frame,
) -> io::Result<Incoming> {
    if frame.kind == kind::SNAPSHOT_PART {
        return incoming.write_part(&frame.body).map(|()| incoming).map_err(io::Error::other);
    }
    let written =
        snapshots.run_blocking(move || incoming.write_chunk(&frame.body).map(|()| incoming));
    let error = match written.await? {
        Ok(incoming) => return Ok(incoming),
        Err(error) => error,
    };
    if let tripod_storage::Error::Io { source, .. } = &error {
        tracing::error!(error = %source, "failed to write a snapshot; check the disk and its free space");
        // The sender would start over at once, and fill the link.
        tokio::time::sleep(WRITE_BACKOFF).await;
    }
    Err(io::Error::other(error))
}

/// Downloads a snapshot from a [`Lane::FetchSnapshot`] connection, unless `accept` rejects its
/// header, which comes first.
pub(crate) async fn download_snapshot<T>(
    snapshots: &SnapshotDir,
    mut incoming: Incoming,
    frames: &mut FrameReader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
    accept: impl Fn(&Header) -> io::Result<T>,
) -> io::Result<(Received, Landmarks, T)> {
    let progress = codec::encode(&incoming.progress());
    let frame = wire::encode_frame(kind::SNAPSHOT_PROGRESS, 0, &[&progress])?;
    timeout(FRAME_TIMEOUT, async { writer.write_all(&frame).await.and(writer.flush().await) })
        .await??;
    let mut is_first = true;
    let landmarks = loop {
        let frame = frames.next_within(FRAME_TIMEOUT).await?;
        let frame = frame.ok_or(io::ErrorKind::UnexpectedEof)?;
        if std::mem::take(&mut is_first) {
            // Before it replaces what has been received from another member.
            accept(&Header::from_chunk(&frame.body).map_err(io::Error::other)?)?;
        }
        match frame.kind {
            kind::SNAPSHOT_CHUNK | kind::SNAPSHOT_PART => {
                incoming = write_chunk(snapshots, incoming, frame).await?;
            }
            kind::SNAPSHOT_END => break decode(&frame.body)?,
            other => return Err(unexpected(other)),
        }
    };
    let completed = snapshots.run_blocking(move || incoming.complete()).await?;
    let (received, header) = completed.map_err(io::Error::other)?;
    Ok((received, landmarks, accept(&header)?))
}

impl PeerServer {
    /// Sends a snapshot of the applied state. Only cluster members may fetch it.
    pub(super) async fn serve_fetch(
        &self,
        to: NodeId,
        mut reader: Reader,
        mut writer: Writer,
    ) -> io::Result<()> {
        let is_member = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().get_node(&to).is_some()
        };
        if !is_member {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "not a cluster member"));
        }
        let Ok(_permit) = self.fetches.try_acquire() else {
            return Err(io::Error::other("too many concurrent snapshot fetches"));
        };
        tracing::info!(to, "serving snapshot to peer");
        let dir = self.snapshots.clone();
        let mut outgoing = Box::new(Outgoing::new(dir, self.state.clone()));
        let transfer = outgoing.start_transfer();
        let frame = reader.next_within(FRAME_TIMEOUT).await?;
        let frame = frame.ok_or(io::ErrorKind::UnexpectedEof)?;
        if frame.kind != kind::SNAPSHOT_PROGRESS {
            return Err(unexpected(frame.kind));
        }
        let progress: Option<_> = decode(&frame.body)?;
        let is_distant = self.shared.counters.peers.get(to).last_round_trip() >= DISTANT_ROUND_TRIP;
        outgoing.resume(to, progress.as_ref(), &self.log.landmarks(), is_distant);
        for id in 0.. {
            let (remaining, chunk) = outgoing.next().await.map_err(io::Error::other)?;
            outgoing = remaining;
            let Some(chunk) = chunk else { break };
            for (kind, body) in wire::chunk_frames(&chunk, wire::FRAME_BYTES_MAX) {
                send(&mut writer, &wire::encode_frame(kind, id, &[body])?).await?;
            }
        }
        let landmarks = codec::encode(&self.log.landmarks());
        send(&mut writer, &wire::encode_frame(kind::SNAPSHOT_END, 0, &[&landmarks])?).await?;
        outgoing.finish();
        transfer.complete(Instant::now());
        Ok(())
    }

    /// Receives snapshots from the leader, one at a time.
    pub(super) async fn serve_snapshots(
        self: &Arc<Self>,
        from: NodeId,
        mut reader: Reader,
        mut writer: Writer,
    ) -> io::Result<()> {
        while let Some(frame) = next_frame(&mut reader).await? {
            if frame.kind != kind::SNAPSHOT_BEGIN {
                return Err(unexpected(frame.kind));
            }
            let begin: SnapshotBegin = decode(&frame.body)?;
            wire::check_bounds(Some(&begin.vote), [begin.meta.last_log_id])?;
            self.check_not_wiped(from, begin.meta.last_log_id).await?;
            if !self.check_history(begin.vote, [begin.meta.last_log_id, None], &[]).await {
                return Ok(());
            }
            let Ok(_permit) = self.incoming.try_acquire() else {
                let busy = Reply::Rejected("another snapshot is being received".into());
                send(&mut writer, &reply_frame(frame.id, &busy)?).await?;
                continue;
            };
            self.receive_snapshot(begin, frame.id, &mut reader, &mut writer).await?;
        }
        Ok(())
    }

    /// Fetches the snapshot from a member that is nearer than the leader: in this center, or else in
    /// this site. Returns `None` if none of them is as recent as the leader's snapshot, or about to be.
    async fn fetch_nearby(
        &self,
        begin: &SnapshotBegin,
    ) -> Option<(Received, Landmarks, SnapshotMeta)> {
        let members = begin.meta.last_membership.membership();
        let own = members.get_node(&self.node_id)?;
        let nearness = |peer: &Peer| {
            [(&peer.center, &own.center), (&peer.site, &own.site)]
                .map(|(a, b)| a == b && !a.is_empty())
        };
        let leader = nearness(members.get_node(&begin.vote.leader_id.voted_for)?);
        let nearby =
            members.nodes().filter(|(id, it)| **id != self.node_id && nearness(it) > leader);
        let mut nearby: Vec<_> = nearby.collect();
        nearby.sort_by_key(|(_, peer)| std::cmp::Reverse(nearness(peer)));
        let most_recent = Mutex::new(None);
        let accept = |header: &Header| {
            let applied = AppliedState::from_last_applied(header.last_applied.as_ref());
            let meta = applied.map_err(io::Error::other)?.meta();
            if meta.last_log_id < begin.meta.last_log_id {
                let mut most_recent = most_recent.lock();
                *most_recent = meta.last_log_id.max(*most_recent);
                return Err(io::Error::other("peer is behind the leader's snapshot"));
            }
            // Entries from a later term cannot be installed under this leader's vote.
            if meta.last_log_id.is_some_and(|last| last.leader_id.term > begin.vote.leader_id.term)
            {
                return Err(io::Error::other("peer already follows a newer leader"));
            }
            Ok(meta)
        };
        let (dialer, deadline) = (self.network.dialer(), Instant::now() + NEARBY_WAIT_MAX);
        loop {
            let previous = *most_recent.lock();
            for &(&id, peer) in &nearby {
                let download = async {
                    let incoming = start_receiving(&self.snapshots).await?;
                    // A new member knows no addresses yet.
                    let urls = dialer
                        .addresses
                        .get(id)
                        .map_or_else(|| peer.peer_urls.clone(), |it| it.urls.to_vec());
                    let (mut frames, mut writer) =
                        dialer.connect(id, &urls, Lane::FetchSnapshot).await?;
                    let fetched = download_snapshot(
                        &self.snapshots,
                        incoming,
                        &mut frames,
                        &mut writer,
                        accept,
                    )
                    .await?;
                    // The peer may be the one that has diverged, so only the leader's snapshot decides.
                    self.log.check_contained_in(&fetched.1).map(|()| fetched)
                };
                match download.await {
                    Ok(fetched) => {
                        tracing::info!(member = id, "fetched snapshot from a nearby member");
                        return Some(fetched);
                    }
                    Err(error) => {
                        tracing::info!(member = id, %error, "failed to fetch snapshot from a nearby member")
                    }
                }
            }
            if *most_recent.lock() == previous || Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(NEARBY_INTERVAL).await;
        }
    }

    /// Receives and installs one snapshot. A disk error or invalid data fails the transfer and
    /// closes the connection.
    async fn receive_snapshot(
        &self,
        begin: SnapshotBegin,
        first_id: u64,
        reader: &mut Reader,
        writer: &mut Writer,
    ) -> io::Result<()> {
        let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await;
        let Ok(local_vote) = vote else { return Ok(()) };
        if begin.vote < local_vote {
            return send(writer, &reply_frame(first_id, &Reply::HigherVote(local_vote))?).await;
        }
        if let Some((received, landmarks, meta)) = self.fetch_nearby(&begin).await {
            let Some(vote) = self.install(begin.vote, meta, received, landmarks).await else {
                return Ok(());
            };
            return send(writer, &reply_frame(first_id, &Reply::Done(vote))?).await;
        }
        tracing::info!(log_id = ?begin.meta.last_log_id, "receiving snapshot");
        let mut incoming = start_receiving(&self.snapshots).await?;
        send(writer, &reply_frame(first_id, &Reply::Resume(incoming.progress()))?).await?;
        loop {
            let frame = reader.next_within(FRAME_TIMEOUT).await?;
            let Some(frame) = frame else { return Ok(()) };
            match frame.kind {
                kind::SNAPSHOT_CHUNK | kind::SNAPSHOT_PART => {
                    let reply = reply_frame(frame.id, &Reply::Continue)?;
                    incoming = write_chunk(&self.snapshots, incoming, frame).await?;
                    send(writer, &reply).await?;
                }
                kind::SNAPSHOT_END => {
                    let completed =
                        self.snapshots.run_blocking(move || incoming.complete()).await?;
                    let (received, header) = completed.map_err(io::Error::other)?;
                    if !snapshot::matches_meta(&header, &begin.meta) {
                        return Err(io::Error::other(
                            "snapshot does not match the announced log position",
                        ));
                    }
                    let installed =
                        self.install(begin.vote, begin.meta, received, decode(&frame.body)?);
                    let Some(vote) = installed.await else {
                        return Ok(());
                    };
                    return send(writer, &reply_frame(frame.id, &Reply::Done(vote))?).await;
                }
                other => return Err(unexpected(other)),
            }
        }
    }

    /// Installs a snapshot under the leader's `vote`. Returns this member's vote, or `None` if Raft
    /// has stopped.
    async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        received: Received,
        landmarks: Landmarks,
    ) -> Option<Vote> {
        if !self.check_snapshot(vote, &landmarks).await {
            return None;
        }
        // A shorter log may end with uncommitted entries of a later term than the snapshot's (Raft,
        // figure 8). openraft and the log expect a purge to raise the last log ID, so those entries
        // go first, as they would with a conflicting append.
        let term_at = |index| self.log.term_at(index).ok().flatten();
        if let Some((last, snapshot)) = self.log.last_log_id().zip(meta.last_log_id)
            && last.index < snapshot.index
            && let term = snapshot.leader_id.term
            && let Some(first) =
                (0..=last.index).rev().take_while(|it| term_at(*it) > Some(term)).last()
        {
            let prev_log_id = Some(log_id(term, first));
            let conflict = AppendEntriesRequest {
                vote,
                prev_log_id,
                entries: Vec::new(),
                leader_commit: None,
            };
            let _conflict = self.raft.append_entries(conflict).await.ok()?;
        }
        let snapshot =
            openraft::Snapshot { meta, snapshot: SnapshotData::Received(received, landmarks) };
        Some(self.raft.install_full_snapshot(vote, snapshot).await.ok()?.vote)
    }
}

#[cfg(test)]
mod tests {
    use tripod_storage::{apply::StateMachine, engine::MemoryEngine};

    use super::*;

    #[tokio::test]
    async fn download_ends_at_a_rejected_header() {
        let data = tempfile::tempdir().unwrap();
        let dir = SnapshotDir::open(&crate::Config::new(1, 1, data.path())).unwrap();
        let engine = Arc::new(MemoryEngine::new());
        let mut state = StateMachine::open(engine, Default::default()).unwrap();
        let header = state.export().next_chunk(&state).unwrap().unwrap();
        let bytes = wire::encode_frame(kind::SNAPSHOT_CHUNK, 0, &[&header]).unwrap();
        let reject = |_: &Header| Err::<(), _>(io::Error::other("behind"));
        let (mut frames, mut sent) = (FrameReader::new(&bytes[..]), Vec::new());
        let result =
            download_snapshot(&dir, dir.receive().unwrap(), &mut frames, &mut sent, reject).await;
        assert_eq!(result.unwrap_err().to_string(), "behind", "it must not wait for the rest");
    }
}
