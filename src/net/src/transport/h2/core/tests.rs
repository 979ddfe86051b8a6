//! Tests for the protocol core: RFC 9113 conformance, arbitrary input and arbitrary fragmentation.

use bytes::Bytes;
use proptest::prelude::*;

use super::{
    super::{
        super::service::{Code, Status},
        frame::{FRAME_HEADER_BYTES, FrameHeader, flag, kind},
        fuzz::fuzz_connection,
    },
    *,
};

/// Encodes a frame without validation.
fn raw_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    FrameHeader { length: payload.len(), kind, flags, stream }.put(&mut out);
    out.extend_from_slice(payload);
    out
}

fn core_with(limits: Limits) -> Core {
    let mut core = Core::new(Rc::new(limits), Instant::now());
    let hello = [PREFACE.as_slice(), &raw_frame(kind::SETTINGS, 0, 0, &[])].concat();
    assert_eq!(feed(&mut core, &hello), [] as [String; 0]);
    core.consume_output(core.output().len());
    core
}

fn core() -> Core {
    core_with(Limits::default())
}

/// Feeds bytes and returns the events as text. Each request is tagged with its stream ID.
fn feed(core: &mut Core, bytes: &[u8]) -> Vec<String> {
    let mut input = bytes;
    let mut events = Vec::new();
    loop {
        match core.next(&mut input, Instant::now()) {
            Step::Event(Event::Request { stream, head, end }) => {
                core.attach(stream, stream, true);
                events.push(format!("request {stream} {} {end}", head.path.value_text()));
            }
            Step::Event(Event::Data { stream, bytes, end, .. }) => {
                events.push(format!("data {stream} {} {end}", bytes.len()));
            }
            Step::Event(Event::Reset { tag }) => events.push(format!("reset {tag}")),
            Step::Incomplete | Step::Closed => return events,
        }
    }
}

/// Drains the output and returns one line of text per frame.
fn output(core: &mut Core) -> Vec<String> {
    core.pump(Instant::now());
    let mut frames = Vec::new();
    let mut rest = core.output();
    while let Some(head) = FrameHeader::parse(rest) {
        let (frame, tail) = rest.split_at(FRAME_HEADER_BYTES + head.length);
        rest = tail;
        let payload = &frame[FRAME_HEADER_BYTES..];
        let word = |offset: usize| frame::read_u32(payload.get(offset..).unwrap_or_default());
        let end = if head.kind < 2 && head.has(flag::END_STREAM) { " end" } else { "" };
        frames.push(match head.kind {
            kind::DATA => format!("data {} {}{end}", head.stream, head.length),
            kind::HEADERS => format!("headers {}{end}", head.stream),
            kind::RST_STREAM => format!("reset {} {}", head.stream, word(0).unwrap()),
            kind::SETTINGS => format!("settings {}", head.flags),
            kind::PING => format!("ping {}", head.flags),
            kind::GOAWAY => format!("goaway {} {}", word(0).unwrap(), word(4).unwrap()),
            kind::WINDOW_UPDATE => format!("window {} {}", head.stream, word(0).unwrap()),
            other => format!("frame {other}"),
        });
    }
    assert!(rest.is_empty());
    core.consume_output(core.output().len());
    frames
}

/// A request to `/`, from the static table.
const BLOCK: [u8; 3] = [0x83, 0x86, 0x84];
const HEADERS_DONE: u8 = flag::END_HEADERS;
const HEADERS_END: u8 = flag::END_HEADERS | flag::END_STREAM;

fn request(stream: u32, flags: u8) -> Vec<u8> {
    raw_frame(kind::HEADERS, flags, stream, &BLOCK)
}

fn settings(id: u16, value: u32) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put_settings(&mut out, &[(id, value)]);
    out
}

fn window(stream: u32, increment: u32) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put_window_update(&mut out, stream, increment);
    out
}

/// Each case runs after a valid handshake, with stream 1 open and stream 3 half-closed by the
/// client.
#[test]
fn connection_errors_follow_rfc() {
    const PROTOCOL: u32 = 1;
    const FLOW_CONTROL: u32 = 3;
    const FRAME_SIZE: u32 = 6;
    const COMPRESSION: u32 = 9;
    let cases: Vec<(&str, Vec<u8>, u32)> = vec![
        ("data on stream zero", raw_frame(kind::DATA, 0, 0, b"x"), PROTOCOL),
        ("data on an idle stream", raw_frame(kind::DATA, 0, 5, b"x"), PROTOCOL),
        ("data with too much padding", raw_frame(kind::DATA, flag::PADDED, 1, &[9, 0]), PROTOCOL),
        ("headers on stream zero", request(0, HEADERS_END), PROTOCOL),
        ("headers on an even stream", request(2, HEADERS_END), PROTOCOL),
        ("headers too short for priority", raw_frame(1, 0x24, 5, &[0]), FRAME_SIZE),
        ("bad header block", raw_frame(kind::HEADERS, HEADERS_END, 5, &[0x80]), COMPRESSION),
        (
            "block interrupted",
            [request(5, 0), raw_frame(kind::PING, 0, 0, &[0; 8])].concat(),
            PROTOCOL,
        ),
        (
            "block continued on another stream",
            [request(5, 0), raw_frame(kind::CONTINUATION, 4, 7, &BLOCK)].concat(),
            PROTOCOL,
        ),
        ("unexpected continuation", raw_frame(kind::CONTINUATION, 4, 1, &BLOCK), PROTOCOL),
        ("priority on stream zero", raw_frame(kind::PRIORITY, 0, 0, &[0; 5]), PROTOCOL),
        ("reset of stream zero", raw_frame(kind::RST_STREAM, 0, 0, &[0; 4]), PROTOCOL),
        ("reset of an idle stream", raw_frame(kind::RST_STREAM, 0, 5, &[0; 4]), PROTOCOL),
        ("reset too short", raw_frame(kind::RST_STREAM, 0, 1, &[0; 3]), FRAME_SIZE),
        ("settings on a nonzero stream", raw_frame(kind::SETTINGS, 0, 1, &[]), PROTOCOL),
        ("settings with invalid length", raw_frame(kind::SETTINGS, 0, 0, &[0; 7]), FRAME_SIZE),
        ("settings ack with payload", raw_frame(kind::SETTINGS, 1, 0, &[0; 6]), FRAME_SIZE),
        ("window above the limit by settings", settings(4, 1 << 31), FLOW_CONTROL),
        ("push promise", raw_frame(kind::PUSH_PROMISE, 4, 1, &[0; 4]), PROTOCOL),
        ("ping on a nonzero stream", raw_frame(kind::PING, 0, 1, &[0; 8]), PROTOCOL),
        ("ping too short", raw_frame(kind::PING, 0, 0, &[0; 7]), FRAME_SIZE),
        ("goaway on a nonzero stream", raw_frame(kind::GOAWAY, 0, 1, &[0; 8]), PROTOCOL),
        ("zero window increment", window(0, 0), PROTOCOL),
        ("window update on an idle stream", window(5, 1), PROTOCOL),
        ("window update with invalid length", raw_frame(8, 0, 0, &[0; 5]), FRAME_SIZE),
        ("window above the limit", window(0, (1 << 31) - 1), FLOW_CONTROL),
        (
            "all windows above the limit",
            [window(1, (1 << 31) - 65_536), settings(4, 65_536)].concat(),
            FLOW_CONTROL,
        ),
        ("frame above the limit", raw_frame(kind::DATA, 0, 1, &[0; 16_385]), FRAME_SIZE),
    ];
    for (name, bytes, code) in cases {
        let mut core = core();
        feed(&mut core, &[request(1, HEADERS_DONE), request(3, HEADERS_END)].concat());
        feed(&mut core, &bytes);
        let last = output(&mut core).pop();
        let want = format!("goaway {} {code}", core.last_stream);
        assert_eq!(last, Some(want), "{name}");
        assert!(core.is_closed());
    }
}

#[test]
fn invalid_preface_closes_connection() {
    let cases: [(&str, Vec<u8>); 3] = [
        ("no preface", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        ("no settings", [PREFACE.as_slice(), &raw_frame(kind::PING, 0, 0, &[0; 8])].concat()),
        ("settings ack first", [PREFACE.as_slice(), &raw_frame(4, 1, 0, &[])].concat()),
    ];
    for (name, bytes) in cases {
        let mut core = Core::new(Rc::new(Limits::default()), Instant::now());
        feed(&mut core, &bytes);
        assert_eq!(output(&mut core).pop().as_deref(), Some("goaway 0 1"), "{name}");
    }
}

#[test]
fn stream_errors_keep_connection_open() {
    let length_5 = [&BLOCK[..], &[0x0f, 0x0d, 1, b'5']].concat();
    let data =
        |stream, flags, length: usize| raw_frame(kind::DATA, flags, stream, &vec![0; length]);
    let many = |stream| std::iter::repeat_n(data(stream, 0, 16_384), 65).flatten().collect();
    let cases: Vec<(&str, Vec<u8>, u32, u32)> = vec![
        ("data after END_STREAM", data(3, 0, 1), 3, 5),
        ("headers after END_STREAM", request(3, HEADERS_END), 3, 5),
        ("trailers without END_STREAM", request(1, HEADERS_DONE), 1, 1),
        ("zero window increment", window(1, 0), 1, 1),
        ("window above the limit", window(1, (1 << 31) - 1), 1, 3),
        ("data beyond the window", many(1), 1, 3),
        ("priority with invalid length", raw_frame(kind::PRIORITY, 0, 1, &[0; 4]), 1, 6),
        ("malformed head", raw_frame(1, HEADERS_END, 5, &[0x83, 0x86]), 5, 1),
        ("length without a body", raw_frame(1, HEADERS_END, 5, &length_5), 5, 1),
        (
            "body shorter than its length",
            [raw_frame(1, HEADERS_DONE, 5, &length_5), data(5, 1, 4)].concat(),
            5,
            1,
        ),
        (
            "body longer than its length",
            [raw_frame(1, HEADERS_DONE, 5, &length_5), data(5, 0, 6)].concat(),
            5,
            1,
        ),
    ];
    for (name, bytes, stream, code) in cases {
        let mut core = core();
        feed(&mut core, &[request(1, HEADERS_DONE), request(3, HEADERS_END)].concat());
        feed(&mut core, &bytes);
        let frames = output(&mut core);
        assert!(frames.contains(&format!("reset {stream} {code}")), "{name}: {frames:?}");
        assert!(!core.is_closed(), "{name}");
    }
}

#[test]
fn ignores_frames_in_flight_after_reset() {
    let mut core = core();
    feed(&mut core, &request(1, HEADERS_DONE));
    core.finish(1, End::Trailers(Err(Status::new(Code::Internal, "no"))));
    assert_eq!(output(&mut core), ["headers 1 end", "reset 1 0"]);
    let late = [raw_frame(kind::DATA, 0, 1, b"late"), window(1, 5), request(1, HEADERS_END)];
    assert_eq!(feed(&mut core, &late.concat()), [] as [String; 0]);
    assert_eq!(output(&mut core), [] as [String; 0]);
}

#[test]
fn releases_capacity_for_padding() {
    let mut core = core();
    feed(&mut core, &request(1, HEADERS_DONE));
    let mut payload = vec![255; 256];
    payload[0] = 255;
    for _ in 0..2100 {
        let events = feed(&mut core, &raw_frame(kind::DATA, flag::PADDED | 1, 1, &payload));
        if events == ["data 1 0 true"] {
            break;
        }
    }
    assert!(!core.is_closed());
    let state = &core.streams[&1];
    assert_eq!(state.pending_credit, 0, "the client half-closed the stream");
    let mut core = core_with(Limits::default());
    feed(&mut core, &request(1, HEADERS_DONE));
    for _ in 0..4000 {
        feed(&mut core, &raw_frame(kind::DATA, flag::PADDED, 1, &payload));
    }
    let credit = output(&mut core).iter().filter(|frame| frame.starts_with("window 1")).count();
    assert_eq!(credit, 1);
}

#[test]
fn table_change_invalidates_head_cache() {
    let mut core = core();
    // The first block inserts `a: b` into the table and the second references it. The third inserts
    // `c: d`, after which the second block decodes to a different field.
    let insert = |name: u8, value: u8| [&BLOCK[..], &[0x40, 1, name, 1, value]].concat();
    let indexed = [&BLOCK[..], &[0xbe]].concat();
    let value_of = |core: &mut Core, stream: u32, block: &[u8]| {
        let bytes = raw_frame(kind::HEADERS, HEADERS_END, stream, block);
        match core.next(&mut bytes.as_slice(), Instant::now()) {
            Step::Event(Event::Request { head, .. }) => {
                String::from_utf8(head.fields[0].value().to_vec()).unwrap()
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(value_of(&mut core, 1, &insert(b'a', b'b')), "b");
    assert_eq!(value_of(&mut core, 3, &indexed), "b");
    assert_eq!(value_of(&mut core, 5, &indexed), "b");
    assert_eq!(value_of(&mut core, 7, &insert(b'c', b'd')), "d");
    assert_eq!(value_of(&mut core, 9, &indexed), "d");
}

#[test]
fn streams_share_connection_window_round_robin() {
    let mut core = core();
    feed(&mut core, &[request(1, HEADERS_END), request(3, HEADERS_END)].concat());
    for stream in [1, 3] {
        core.send_unary(stream, Bytes::from(vec![0; 60_000]));
    }
    let frames = output(&mut core);
    let want =
        ["headers 1", "headers 3", "data 1 16384", "data 3 16384", "data 1 16384", "data 3 16383"];
    assert_eq!(frames, want);
    assert_eq!(core.backlog().small, 2 * 60_005 - 65_535);
    feed(&mut core, &window(0, 1 << 20));
    let frames = output(&mut core);
    let ends = frames.iter().filter(|frame| frame.ends_with("end")).count();
    assert_eq!(ends, 2, "{frames:?}");
    assert_eq!(core.backlog().small, 0);
    assert!(core.streams.is_empty());
}

#[test]
fn counts_large_responses_separately() {
    let mut core = core_with(Limits { large_response_bytes: 1 << 20, ..Limits::default() });
    feed(&mut core, &[1, 3, 5].map(|stream| request(stream, HEADERS_END)).concat());
    for (stream, bytes) in [(1, 2 << 20), (3, 100_000), (5, 1 << 20)] {
        core.attach(stream, stream, true);
        core.send_unary(stream, Bytes::from(vec![0; bytes]));
    }
    let small = 100_005;
    assert_eq!(core.backlog(), Backlog { small, large: (3 << 20) + 10 });
    feed(&mut core, &raw_frame(kind::RST_STREAM, 0, 1, &[0; 4]));
    assert_eq!(core.backlog(), Backlog { small, large: (1 << 20) + 5 });
    feed(&mut core, &[settings(4, 4 << 20), window(0, 4 << 20)].concat());
    while !core.streams.is_empty() {
        output(&mut core);
    }
    assert_eq!(core.backlog(), Backlog::default());
}

/// Some clients of JSON watches treat each frame as one message.
#[test]
fn plain_body_chunks_use_separate_frames() {
    let mut core = core();
    feed(&mut core, &request(1, HEADERS_END));
    core.send_http_head(1, 200, std::iter::empty());
    for bytes in [10, 20, 20_000] {
        core.send_body(1, Bytes::from(vec![0; bytes]));
    }
    core.finish(1, End::Body);
    let want = ["headers 1", "data 1 10", "data 1 20", "data 1 16384", "data 1 3616 end"];
    assert_eq!(output(&mut core), want);
}

#[test]
fn output_buffer_stays_bounded() {
    let mut core = core();
    let setup = [settings(4, 100 << 20), window(0, 100 << 20), request(1, HEADERS_END)].concat();
    feed(&mut core, &setup);
    core.send_unary(1, Bytes::from(vec![0; 10 << 20]));
    let mut sent = 0;
    while !core.streams.is_empty() {
        core.pump(Instant::now());
        assert!(core.output().len() <= OUTPUT_BYTES_SOFT + (64 << 10));
        let bytes = core.output().len().min(10_000);
        core.consume_output(bytes);
        sent += bytes;
    }
    assert!(sent + core.output().len() > 10 << 20);
    assert!(core.out.capacity() <= 8 * OUTPUT_BYTES_SOFT);
}

#[test]
fn rejects_oversized_headers_and_splits_large_trailers() {
    let mut core = core_with(Limits { header_list_bytes_max: 200, ..Limits::default() });
    let long = [&BLOCK[..], &[0, 1, b'a', 100], &[b'x'; 100]].concat();
    feed(&mut core, &raw_frame(kind::HEADERS, HEADERS_END, 1, &long));
    assert_eq!(output(&mut core), ["headers 1 end"]);
    feed(&mut core, &request(3, HEADERS_END));
    let text = "x".repeat(40_000);
    core.finish(3, End::Trailers(Err(Status::new(Code::Internal, text))));
    assert_eq!(output(&mut core), ["headers 3 end", "frame 9", "frame 9"]);
}

#[test]
fn reset_streams_release_queued_data() {
    let mut core = core_with(Limits { resets_burst: 100_000, ..Limits::default() });
    feed(&mut core, &settings(4, 1 << 20));
    for n in 0..10_000 {
        let stream = 2 * n + 1;
        feed(&mut core, &request(stream, HEADERS_END));
        core.send_unary(stream, Bytes::from(vec![0; 20_000]));
        core.pump(Instant::now());
        core.consume_output(core.output().len());
        feed(&mut core, &raw_frame(kind::RST_STREAM, 0, stream, &[0; 4]));
    }
    assert_eq!(core.backlog().small, 0);
    assert!(core.send_queue.len() <= 100, "{} stale entries", core.send_queue.len());
}

/// Generates complete frames of any type, to exercise more than the framing checks.
fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let payload = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..40),
        Just(BLOCK.to_vec()),
        Just(vec![0, 0, 0, 0]),
        Just(vec![0, 0, 0, 0, 3, 1, 2, 3]),
        Just(vec![0, 4, 0, 0, 0, 9]),
    ];
    (0..11_u8, any::<u8>(), 0..12_u32, payload)
        .prop_map(|(kind, flags, stream, payload)| raw_frame(kind, flags, stream, &payload))
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
        let _ = fuzz_connection(&bytes);
    }

    #[test]
    fn arbitrary_frames_never_panic(
        frames in proptest::collection::vec(any_frame(), 0..60),
        start in any::<bool>(),
    ) {
        let mut bytes = if start { raw_frame(kind::SETTINGS, 0, 0, &[]) } else { Vec::new() };
        bytes.extend(frames.concat());
        let _ = fuzz_connection(&bytes);
    }

    #[test]
    fn input_fragmentation_has_no_effect(
        frames in proptest::collection::vec(any_frame(), 0..40),
        splits in proptest::collection::vec(1..30_usize, 1..20),
    ) {
        let bytes = [
            PREFACE.as_slice(),
            &raw_frame(kind::SETTINGS, 0, 0, &[]),
            &request(1, HEADERS_DONE),
            &frames.concat(),
        ].concat();
        let fresh = || Core::new(Rc::new(Limits::default()), Instant::now());
        let (mut unsplit, mut split) = (fresh(), fresh());
        let want = feed(&mut unsplit, &bytes);
        let (mut got, mut pending, mut rest) = (Vec::new(), Vec::new(), bytes.as_slice());
        let mut splits = splits.iter().cycle();
        while !rest.is_empty() {
            let (chunk, tail) = rest.split_at((*splits.next().unwrap()).min(rest.len()));
            rest = tail;
            pending.extend_from_slice(chunk);
            got.extend(feed_part(&mut split, &mut pending));
        }
        prop_assert_eq!(got, want);
        prop_assert_eq!(split.output(), unsplit.output());
    }
}

/// Feeds the complete frames in `pending` and leaves the remainder there.
fn feed_part(core: &mut Core, pending: &mut Vec<u8>) -> Vec<String> {
    let mut input = pending.as_slice();
    let mut events = Vec::new();
    while let Step::Event(event) = core.next(&mut input, Instant::now()) {
        events.push(match event {
            Event::Request { stream, head, end } => {
                core.attach(stream, stream, true);
                format!("request {stream} {} {end}", head.path.value_text())
            }
            Event::Data { stream, bytes, end, .. } => {
                format!("data {stream} {} {end}", bytes.len())
            }
            Event::Reset { tag } => format!("reset {tag}"),
        });
    }
    let remaining = input.len();
    pending.drain(..pending.len() - remaining);
    events
}

/// RFC 9113 section 8.1 allows a server to respond before it has received the entire request.
#[test]
fn early_response_resets_only_long_uploads() {
    let request_with_length = |stream, length: &str| {
        let mut block = BLOCK.to_vec();
        // `content-length` from the static table, without indexing.
        block.extend([0x0f, 0x0d, u8::try_from(length.len()).unwrap()]);
        block.extend(length.as_bytes());
        raw_frame(kind::HEADERS, HEADERS_DONE, stream, &block)
    };
    let mut core = core();
    output(&mut core);
    for (stream, length, want) in [
        (1, "14", vec!["headers 1", "data 1 0 end"]),
        (3, "99999999999", vec!["headers 3", "data 3 0 end", "reset 3 0"]),
    ] {
        feed(&mut core, &request_with_length(stream, length));
        core.send_http_head(stream, 405, std::iter::empty());
        core.finish(stream, End::Body);
        assert_eq!(output(&mut core), want, "{length} bytes");
        // In-flight data is ignored and produces neither events nor output.
        let rest = raw_frame(kind::DATA, flag::END_STREAM, stream, &[0; 14]);
        assert_eq!(feed(&mut core, &rest), [""; 0]);
        assert_eq!(output(&mut core), [""; 0], "{length} bytes");
    }
}

/// The `h2` crate closes a connection that has more than 100 unread small frames.
#[test]
fn coalesces_small_messages_into_unwritten_frame() {
    let mut core = core();
    feed(&mut core, &[request(1, HEADERS_END), request(3, HEADERS_END)].concat());
    core.attach(1, 1, false);
    core.attach(3, 3, false);
    let send = |core: &mut Core, stream, text: &'static str| core.send_message(stream, text.into());
    send(&mut core, 1, "first");
    send(&mut core, 1, "second");
    send(&mut core, 3, "other");
    send(&mut core, 1, "third");
    let (first, second, other, third) = (5 + 5, 5 + 6, 5 + 5, 5 + 5);
    let coalesced = format!("data 1 {}", first + second);
    let want = ["headers 1", &coalesced, "headers 3", &format!("data 3 {other}")];
    assert_eq!(output(&mut core), [&want[..], &[&format!("data 1 {third}")]].concat());
    // A partially written frame is not extended.
    send(&mut core, 1, "first");
    core.consume_output(3);
    send(&mut core, 1, "second");
    assert_eq!(core.output().len(), 2 * FRAME_HEADER_BYTES + first + second - 3);
    core.consume_output(core.output().len());
    send(&mut core, 1, "first");
    assert_eq!(output(&mut core), [format!("data 1 {first}")]);
    // A frame is not extended beyond the maximum frame size.
    let large = Bytes::from(vec![b'x'; 9_000]);
    core.send_message(1, large.clone());
    core.send_message(1, large);
    assert_eq!(output(&mut core), ["data 1 9005", "data 1 9005"]);
}

#[test]
fn resets_after_response_are_not_rate_limited() {
    let limits = || Limits { resets_burst: 3, resets_per_s: 0, ..Limits::default() };
    let reset = |stream| raw_frame(kind::RST_STREAM, 0, stream, &8_u32.to_be_bytes());
    for (has_response, expects_goaway) in [(true, false), (false, true)] {
        let mut core = core_with(limits());
        for number in 0..6 {
            let stream = 2 * number + 1;
            feed(&mut core, &request(stream, HEADERS_END));
            core.attach(stream, stream, false);
            if has_response {
                core.send_message(stream, "made".into());
            }
            feed(&mut core, &reset(stream));
        }
        let got_goaway = output(&mut core).iter().any(|frame| frame.starts_with("goaway"));
        assert_eq!(got_goaway, expects_goaway, "has response: {has_response}");
    }
}
