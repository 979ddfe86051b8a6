//! Attacks in the peer protocol, whose layouts are in `raft/src/peer/wire.rs`.

use tripod::etcd::proto::etcdserverpb::ResponseHeader;

use super::{Attack, Port};

const LANES: [(&str, u8); 6] = [
    ("append", 0),
    ("control", 1),
    ("forward", 2),
    ("snapshot", 3),
    ("info", 4),
    ("fetch-snapshot", 5),
];
const READ_INDEX: u8 = 6;
/// The start of an answer to a handshake.
pub(super) const MAGIC: &[u8; 8] = b"TRIPODp\n";

/// Returns the handshake of an unknown member that supports every version, to the member of `header`.
fn hello(lane: u8, header: &ResponseHeader) -> Vec<u8> {
    let ids = [header.cluster_id, 1, header.member_id].map(u64::to_le_bytes).concat();
    let body = [&MAGIC[..], &[1, 0, lane, u8::MAX], &ids].concat();
    [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
}

/// Returns the header of a frame with a body of `length` bytes. Its checksum is that of an empty one.
fn frame_header(kind: u8, length: u32) -> Vec<u8> {
    let rest = [kind, 1, 0, 0, 0, 0, 0, 0, 0];
    [&length.to_le_bytes()[..], &crc32c::crc32c(&rest).to_le_bytes(), &rest].concat()
}

/// Returns attacks that change nothing. A peer that is admitted could also replace the log.
pub(super) fn generate(header: &ResponseHeader) -> Vec<Attack> {
    let unfinished = [frame_header(READ_INDEX, 1_500_001), vec![0; 1_500_000]].concat();
    let mut inputs: Vec<_> = LANES
        .iter()
        .map(|(name, lane)| {
            let input = [hello(*lane, header), unfinished.clone()].concat();
            (format!("an unfinished frame on the {name} lane"), input)
        })
        .collect();
    let reads = [hello(2, header), frame_header(READ_INDEX, 0).repeat(10_000)].concat();
    inputs.push(("pipelined reads on the forward lane".to_owned(), reads));
    // The certificate of `eve` is trusted, but is not valid for the host of a member.
    let ports =
        [Port::Peer, Port::SecurePeer("member"), Port::SecurePeer("eve"), Port::SecurePeer("")];
    let mut attacks = Vec::new();
    for port in ports {
        let is_admitted = ports[..2].contains(&port);
        for (how, input) in inputs.iter().skip(if is_admitted { 0 } else { LANES.len() - 2 }) {
            let attack = Attack::new(port, how, input.clone());
            attacks.push(if is_admitted { attack.expecting(MAGIC) } else { attack });
        }
    }
    attacks.push(Attack::new(ports[1], "silence", Vec::new()));
    attacks
}
