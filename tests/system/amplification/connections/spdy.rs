//! Attacks on SPDY sessions with a pod.

use super::{Attack, POD, Port, SWITCHING, TENANT};

/// Returns SPDY frames that open a stream for each list of headers.
fn streams<'a>(streams: impl IntoIterator<Item = Vec<(&'a str, String)>>) -> Vec<u8> {
    let length = |bytes: usize| u16::try_from(bytes).expect("the headers are short");
    let word = |number| u32::from(length(number)).to_be_bytes();
    let mut frames = Vec::new();
    for (index, headers) in streams.into_iter().enumerate() {
        let mut block = word(headers.len()).to_vec();
        for text in headers.iter().flat_map(|(name, value)| [*name, value]) {
            block.extend([&word(text.len()), text.as_bytes()].concat());
        }
        // One zlib stream with a preset dictionary spans the session. Its blocks are not compressed.
        let zlib: &[u8] = if index == 0 { &[0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2] } else { &[] };
        let sizes = [length(block.len()), !length(block.len())].map(u16::to_le_bytes).concat();
        let payload = [&word(2 * index + 1), &[0; 6][..], zlib, &[0], &sizes, &block].concat();
        frames.extend([&[0x80, 3, 0, 1], &word(payload.len()), &payload[..]].concat());
    }
    frames
}

pub(super) fn generate() -> [Attack; 3] {
    let outputs = || streams(["error", "stdout"].map(|it| vec![("streamtype", it.into())]));
    let forwards = streams((0..2000).map(|i| {
        let kind = if i % 2 == 0 { "error" } else { "data" };
        vec![("streamtype", kind.into()), ("requestid", (i / 2).to_string()), ("port", "80".into())]
    }));
    [
        ("attach?stdout=true", "v4.channel.k8s.io", outputs()),
        ("exec?stdout=true&command=yes", "v4.channel.k8s.io", outputs()),
        ("portforward", "portforward.k8s.io", forwards),
    ]
    .map(|(path, protocol, frames)| {
        let head = format!(
            "POST {POD}/{path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{}: {}\r\nconnection: upgrade\r\n\
             upgrade: SPDY/3.1\r\nx-stream-protocol-version: {protocol}\r\n\r\n",
            TENANT.0, TENANT.1
        );
        let what = format!("POST {POD}/{path} on SPDY");
        Attack::new(Port::Tenant, &what, [head.into(), frames].concat()).expecting(SWITCHING)
    })
}
