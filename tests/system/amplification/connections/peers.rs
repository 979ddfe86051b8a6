//! Attacks in the peer protocol, whose layouts are in `raft/src/wire.rs`.

use std::time::Duration;

use tripod_proto::etcdserverpb::ResponseHeader;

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
/// The longest body of a frame, and the longest that is read however many others are unfinished.
const LENGTHS: [u32; 2] = [24 << 20, 256 << 10];
/// The start of an answer to a handshake.
pub(super) const MAGIC: &[u8; 8] = b"TRIPODp\n";

/// Returns the handshake of an unknown member that supports every version, to the member of `header`.
fn hello(lane: u8, header: &ResponseHeader) -> Vec<u8> {
    let ids = [header.cluster_id, 1, header.member_id].map(u64::to_le_bytes).concat();
    let body = [&MAGIC[..], &[1, 0, lane, u8::MAX], &ids].concat();
    [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
}

/// Returns a ReadIndex request with a body of `length` bytes, which the member ignores.
fn read(length: u32) -> Vec<u8> {
    let rest = [vec![READ_INDEX, 1], vec![0; 7 + length as usize]].concat();
    [&length.to_le_bytes()[..], &crc32c::crc32c(&rest).to_le_bytes(), &rest].concat()
}

/// Returns attacks that change nothing. A peer that is admitted could also replace the log.
pub(super) fn generate(header: &ResponseHeader) -> Vec<Attack> {
    let mut inputs = Vec::new();
    for length in LENGTHS {
        let input =
            [hello(2, header), read(length).repeat((LENGTHS[0] / length) as usize)].concat();
        inputs.push((format!("frames of {length} bytes on the forward lane"), input));
    }
    // A shorter input is sent on more connections than the port accepts.
    for length in [LENGTHS[0], 1_500_001] {
        for (name, lane) in LANES {
            let mut input = [hello(lane, header), read(length)].concat();
            input.pop();
            inputs
                .push((format!("an unfinished frame of {length} bytes on the {name} lane"), input));
        }
    }
    let reads = [hello(2, header), read(0).repeat(10_000)].concat();
    inputs.push(("pipelined reads on the forward lane".to_owned(), reads));
    // The certificate of `eve` is trusted, but is not valid for the host of a member.
    let ports =
        [Port::Peer, Port::SecurePeer("member"), Port::SecurePeer("eve"), Port::SecurePeer("")];
    let mut attacks = Vec::new();
    for port in ports {
        let is_admitted = ports[..2].contains(&port);
        for (how, input) in inputs.iter().skip(if is_admitted { 0 } else { inputs.len() - 3 }) {
            let mut attack = Attack::new(port, how, input.clone());
            // All connections together have over a gigabyte to send.
            attack.write_timeout += Duration::from_secs(input.len() as u64 >> 22);
            attacks.push(if is_admitted { attack.expecting(MAGIC) } else { attack });
        }
    }
    attacks.push(Attack::new(ports[1], "silence", Vec::new()));
    attacks
}
