//! Tests the client against handcrafted server frames.

use proptest::prelude::*;

use super::*;

/// Returns server frames for successful, rejected and reset calls.
fn server_bytes() -> Vec<u8> {
    let mut bytes = vec![];
    frame(&mut bytes, SETTINGS, 0, 0, &[0, 3, 0, 0, 0, 100, 0, 4, 0, 1, 0, 0]);
    frame(&mut bytes, SETTINGS, ACK, 0, &[]);
    frame(&mut bytes, PING, 0, 0, b"01234567");
    // Literal with indexing: grpc-status 0 becomes entry 62.
    let mut trailers = vec![0x40, 11];
    trailers.extend_from_slice(b"grpc-status\x010");
    frame(&mut bytes, HEADERS, END_HEADERS, 1, &[0x88]);
    frame(&mut bytes, DATA, 0, 1, b"\0\0\0\0\x03ab");
    frame(&mut bytes, DATA, PADDED, 1, b"\x02c..");
    frame(&mut bytes, HEADERS, END_HEADERS | END_STREAM, 1, &trailers);
    frame(&mut bytes, WINDOW_UPDATE, 0, 0, &[0, 0, 1, 0]);
    // Trailers only, over two frames, with a message.
    let mut rejected = vec![0x88, 0x00, 11];
    rejected.extend_from_slice(b"grpc-status\x0214\x00\x0cgrpc-message\x04busy");
    frame(&mut bytes, HEADERS, END_STREAM, 3, &rejected[..9]);
    frame(&mut bytes, CONTINUATION, END_HEADERS, 3, &rejected[9..]);
    frame(&mut bytes, RST_STREAM, 0, 5, &[0, 0, 0, 8]);
    // Frames for a closed stream are dropped.
    frame(&mut bytes, DATA, END_STREAM, 5, b"late");
    frame(&mut bytes, HEADERS, END_HEADERS, 7, &[0x88]);
    frame(&mut bytes, HEADERS, END_HEADERS | END_STREAM, 7, &[0xbe]);
    bytes
}

fn client() -> GrpcCodec {
    let mut codec = GrpcCodec::new("h:1").with_capture(4);
    for slot in 0..4 {
        codec.open(slot, Method::Put, b"request", true);
    }
    codec.output.clear();
    codec
}

fn completions(events: Vec<Event>) -> Vec<(u32, usize, Outcome)> {
    events
        .into_iter()
        .filter_map(|event| match event {
            Event::Done { slot, received, outcome } => Some((slot, received, outcome)),
            Event::Data { .. } => None,
        })
        .collect()
}

fn check(chunks: &[&[u8]]) {
    let mut codec = client();
    let mut events = vec![];
    for chunk in chunks {
        codec.feed(chunk, &mut events).unwrap();
    }
    let want = vec![
        (0, 8, Ok(())),
        (1, 0, Err(Box::new(Failure::Grpc(14, "busy".into())))),
        (2, 0, Err(Box::new(Failure::Reset(8)))),
        (3, 0, Ok(())),
    ];
    assert_eq!(completions(events), want);
    assert_eq!(codec.captured(0).unwrap().as_slice(), b"\0\0\0\0\x03abc");
    assert_eq!(codec.streams_max(), 100);
    assert!(codec.streams.is_empty() && codec.partial.is_empty());
    let mut acks = vec![];
    frame(&mut acks, SETTINGS, ACK, 0, &[]);
    frame(&mut acks, PING, ACK, 0, b"01234567");
    assert_eq!(codec.output, acks);
}

#[test]
fn parses_input_split_at_any_offset() {
    let bytes = server_bytes();
    for split in 0..=bytes.len() {
        check(&[&bytes[..split], &bytes[split..]]);
    }
    check(&bytes.chunks(1).collect::<Vec<_>>());
}

proptest! {
    #[test]
    fn parses_input_in_arbitrary_chunks(sizes in prop::collection::vec(1_usize..40, 1..60)) {
        let bytes = server_bytes();
        let mut rest = bytes.as_slice();
        let mut chunks = vec![];
        for size in sizes {
            let (chunk, after) = rest.split_at(size.min(rest.len()));
            chunks.push(chunk);
            rest = after;
        }
        chunks.push(rest);
        check(&chunks);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        let _ = client().feed(&bytes, &mut vec![]);
    }

    #[test]
    fn arbitrary_frames_never_panic(
        frames in prop::collection::vec(
            (0_u8..12, any::<u8>(), 0_u32..9, prop::collection::vec(any::<u8>(), 0..40)), 0..20)
    ) {
        let mut codec = client();
        for (kind, flags, id, payload) in frames {
            let mut bytes = vec![];
            frame(&mut bytes, kind, flags, id, &payload);
            if codec.feed(&bytes, &mut vec![]).is_err() {
                break;
            }
        }
    }
}

#[test]
fn queues_body_larger_than_window() {
    let mut codec = GrpcCodec::new("h:1");
    codec.output.clear();
    let message = vec![7; 200_000];
    codec.open(0, Method::Put, &message, true);
    codec.open(1, Method::Put, b"small", true);
    let mut sent = data_frames(&codec.output);
    assert_eq!(sent.iter().map(|(.., data)| data.len()).sum::<usize>(), 65_535);
    while sent.iter().filter(|(id, flags, _)| *id == 1 && flags & END_STREAM != 0).count() == 0 {
        codec.output.clear();
        let mut grant = vec![];
        frame(&mut grant, WINDOW_UPDATE, 0, 0, &50_000_u32.to_be_bytes());
        frame(&mut grant, WINDOW_UPDATE, 0, 1, &50_000_u32.to_be_bytes());
        codec.feed(&grant, &mut vec![]).unwrap();
        let more = data_frames(&codec.output);
        assert!(!more.is_empty(), "a window update releases data");
        sent.extend(more);
    }
    let first: Vec<u8> = sent.iter().filter(|f| f.0 == 1).flat_map(|f| f.2.clone()).collect();
    assert_eq!(first[MESSAGE_PREFIX_BYTES..], message);
    assert!(
        sent.iter()
            .any(|(id, flags, data)| *id == 3 && *flags == END_STREAM && data.ends_with(b"small"))
    );
}

fn data_frames(mut bytes: &[u8]) -> Vec<(u32, u8, Vec<u8>)> {
    let mut frames = vec![];
    while bytes.len() >= FRAME_HEADER_BYTES {
        let length = usize::try_from(u32_at(&[0, bytes[0], bytes[1], bytes[2]], 0)).unwrap();
        let (frame_bytes, after) = bytes.split_at(FRAME_HEADER_BYTES + length);
        if frame_bytes[3] == DATA {
            frames.push((
                u32_at(frame_bytes, 5),
                frame_bytes[4],
                frame_bytes[FRAME_HEADER_BYTES..].to_vec(),
            ));
        }
        bytes = after;
    }
    frames
}

#[test]
fn framing_error_fails_connection() {
    let mut large = vec![];
    frame_header(&mut large, FRAME_BYTES_MAX + 1, DATA, 0, 1);
    let mut goaway = vec![];
    frame(&mut goaway, GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 11]);
    let mut interrupted = vec![];
    frame(&mut interrupted, HEADERS, 0, 1, &[0x88]);
    frame(&mut interrupted, DATA, 0, 1, b"x");
    assert!(matches!(client().feed(&large, &mut vec![]), Err(WireError::Protocol(_))));
    assert_eq!(client().feed(&goaway, &mut vec![]), Err(WireError::GoAway(11)));
    assert!(matches!(client().feed(&interrupted, &mut vec![]), Err(WireError::Protocol(_))));
}

#[test]
fn missing_status_fails_call() {
    let mut codec = client();
    let mut bytes = vec![];
    frame(&mut bytes, HEADERS, END_HEADERS, 1, &[0x88]);
    frame(&mut bytes, DATA, END_STREAM, 1, b"\0\0\0\0\0");
    let mut events = vec![];
    codec.feed(&bytes, &mut events).unwrap();
    assert_eq!(completions(events), vec![(0, 5, Err(Box::new(Failure::MissingStatus)))]);
}
