//! Limits on the peer port: silent peers, oversized frames and forwarding loops.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    cluster::Options,
    target::{Target, mib, resident_bytes, with_stable_leader},
    wait,
};

/// Number of silent connections. A member accepts at most 256 peer connections.
const SILENT_PEERS: usize = 600;
/// The server's handshake timeout, plus slack.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of peers that declare a huge frame but never finish it.
const HUGE_FRAME_PEERS: usize = 100;
/// Declared frame size. Below the limit, which is the largest batch plus slightly more than 8 MiB.
const DECLARED_BYTES: u32 = 8 << 20;
/// Memory budget for all of these peers. Preallocating the declared sizes would take 800 MiB.
const GROWTH_BYTES_MAX: u64 = 128 << 20;
/// How long an idle cluster must append nothing. Several times the longest periodic task.
const IDLE_PERIOD: Duration = Duration::from_secs(4);
/// Timeout for the cluster to become idle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Peer connection lane IDs.
const CONTROL_LANE: u8 = 1;
const FORWARD_LANE: u8 = 2;
/// Frame types of a forwarded batch and of a reply.
const FORWARD: u8 = 5;
const REPLY: u8 = 128;
/// `ForwardReply::NotLeader`.
const NOT_LEADER: u8 = 1;

/// CRC-32C, bit by bit.
fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(u32::MAX, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            if crc & 1 == 1 { (crc >> 1) ^ 0x82F6_3B78 } else { crc >> 1 }
        })
    })
}

/// Opens a peer connection and completes the handshake.
fn handshake(port: u16, lane: u8, cluster: u64, member: u64) -> Result<TcpStream> {
    let mut hello = b"TRIPODp\n".to_vec();
    // Accepts every format version.
    hello.extend([1, 0, lane, u8::MAX]);
    for number in [cluster, 4_711, member] {
        hello.extend(number.to_le_bytes());
    }
    hello.extend(crc32c(&hello).to_le_bytes());
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    stream.write_all(&hello)?;
    let mut reply = [0; 24];
    stream.read_exact(&mut reply).context("no handshake reply")?;
    ensure!(reply.starts_with(b"TRIPODp\n"), "{reply:?}");
    Ok(stream)
}

fn encode_frame(length: u32, kind: u8, id: u64, body: &[u8]) -> Vec<u8> {
    let mut checksummed = vec![kind];
    checksummed.extend(id.to_le_bytes());
    checksummed.extend(body);
    let mut frame = length.to_le_bytes().to_vec();
    frame.extend(crc32c(&checksummed).to_le_bytes());
    frame.extend(checksummed);
    frame
}

fn cluster_and_member_id(target: &Target, index: usize) -> Result<(u64, u64)> {
    let client = target.client_for(index, HANDSHAKE_TIMEOUT);
    let header = target.run(async { client.status().await?.header.context("header") })?;
    Ok((header.cluster_id, header.member_id))
}

/// Silent peers are disconnected after the handshake timeout, or immediately if above the
/// connection limit. The cluster is unaffected.
#[test]
fn disconnects_silent_peers() -> Result<()> {
    with_stable_leader(run_silent_peers)
}

fn run_silent_peers() -> Result<bool> {
    let target = Target::start(Options::candidate(3)?)?;
    let probe = target.start_probe();
    let files = target.open_files()?;
    let term = target.run(async { Ok(target.client().status().await?.raft_term) })?;
    let port = target.cluster.members[0].peer_port();
    let silent: Vec<_> = (0..SILENT_PEERS)
        .map(|_| TcpStream::connect(("127.0.0.1", port)))
        .collect::<Result<_, _>>()?;
    let start = Instant::now();
    // Wait for each close. The file count alone is also low before the server accepts.
    for mut peer in &silent {
        peer.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        if let Err(error) = peer.read_to_end(&mut Vec::new()) {
            ensure!(error.kind() == ErrorKind::ConnectionReset, "peer is still connected: {error}");
        }
    }
    wait::eventually_blocking("silent peers are gone", HANDSHAKE_TIMEOUT, || {
        let open = target.open_files()?;
        ensure!(open < files + 20, "{open} files open, {files} before");
        Ok(())
    })?;
    eprintln!("{SILENT_PEERS} silent peers gone after {:.1?}", start.elapsed());
    drop(silent);
    let after = target.run(async { Ok(target.client().status().await?.raft_term) })?;
    if after != term {
        return Ok(false);
    }
    target.check_probe(probe, "silent peers")?;
    target.finish()?;
    Ok(true)
}

/// A declared frame length allocates no memory (etcd 3.6.14: unbounded reads on the peer port), and
/// a length above the limit closes the connection immediately.
#[test]
fn huge_peer_frames_use_bounded_memory() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let port = target.cluster.members[0].peer_port();
    let (cluster, member) = cluster_and_member_id(&target, 0)?;
    for length in [u32::MAX, u32::MAX / 2] {
        let mut stream = handshake(port, CONTROL_LANE, cluster, member)?;
        stream.write_all(&encode_frame(length, FORWARD, 1, b""))?;
        let closed = match stream.read(&mut [0; 16]) {
            Ok(read) => read == 0,
            Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
        };
        ensure!(closed, "server accepted a frame length of {length} bytes");
    }
    let before = target.resident()?;
    let mut open = Vec::new();
    for _ in 0..HUGE_FRAME_PEERS {
        let mut stream = handshake(port, CONTROL_LANE, cluster, member)?;
        stream.write_all(&encode_frame(DECLARED_BYTES, FORWARD, 1, &[0; 1_000]))?;
        open.push(stream);
    }
    let client = target.client();
    target.run(async {
        client.put("after", "the announcements").await?;
        Ok(())
    })?;
    let growth = resident_bytes(target.cluster.members[0].pid()?)?.saturating_sub(before);
    eprintln!("{HUGE_FRAME_PEERS} declared frames of 8 MiB took {} MiB", mib(growth));
    ensure!(growth < GROWTH_BYTES_MAX, "{} MiB", mib(growth));
    drop(open);
    target.check_probe(probe, "giant frames")?;
    target.finish()
}

/// A follower replies `NotLeader` to a forwarded batch and never forwards it again, so two members
/// that each consider the other the leader cannot form a loop (CVE-2020-15114).
#[test]
fn batches_are_forwarded_at_most_once() -> Result<()> {
    let target = Target::start(Options::candidate(3)?)?;
    let leader = target.run(target.cluster.leader())?;
    let before = target.revision()?;
    for index in (0..3).filter(|index| *index != leader) {
        let (cluster, member) = cluster_and_member_id(&target, index)?;
        let port = target.cluster.members[index].peer_port();
        let mut stream = handshake(port, FORWARD_LANE, cluster, member)?;
        stream.write_all(&encode_frame(3, FORWARD, 9, b"any"))?;
        let mut head = [0; 17];
        stream.read_exact(&mut head).context("no reply")?;
        ensure!(head[8] == REPLY && head[9] == 9, "{head:?}");
        let mut body = vec![0; u32::from_le_bytes(head[..4].try_into()?) as usize];
        stream.read_exact(&mut body)?;
        ensure!(body.first() == Some(&NOT_LEADER), "member {index} replied {body:?}");
    }
    ensure!(target.revision()? == before, "something was written");
    target.finish()
}

/// An idle cluster appends no entries, even with a lease and a key (Consul CVE-2020-25201:
/// replication wrote endlessly).
#[test]
fn idle_cluster_appends_no_entries() -> Result<()> {
    let target = Target::start(Options::candidate(3)?)?;
    let client = target.client();
    let (before, after) = target.run(async {
        let grant = pb::LeaseGrantRequest { ttl: 3_600, id: 7 };
        client.lease().lease_grant(grant).await?;
        client.put("k", "v").await?;
        // Members publish their attributes shortly after startup.
        let mut last = client.status().await?.raft_index;
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut idle_since = Instant::now();
        while idle_since.elapsed() < IDLE_PERIOD {
            tokio::time::sleep(IDLE_PERIOD / 10).await;
            let index = client.status().await?.raft_index;
            if index != last {
                (last, idle_since) = (index, Instant::now());
            }
            ensure!(Instant::now() < deadline, "entries are still being appended, up to {index}");
        }
        client.put("k", "w").await?;
        Ok((last, client.status().await?.raft_index))
    })?;
    ensure!(after > before, "index did not advance: {before}, {after}");
    ensure!(after < before + 10, "one put appended {} entries", after - before);
    target.finish()
}
