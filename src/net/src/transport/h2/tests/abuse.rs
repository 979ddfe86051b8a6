//! Abusive clients, and their effect on well-behaved ones.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use tripod_proto::etcdserverpb as pb;

use super::{
    super::{
        StreamBudget,
        frame::{self, FrameHeader, kind},
    },
    plain::head,
    raw::{KEEP_ALIVE, PUT, RANGE, RawClient, call_head, message, put},
    *,
};

const ENHANCE_YOUR_CALM: u32 = frame::ErrorCode::EnhanceYourCalm as u32;

/// Sends `frames` repeatedly until the server closes the connection. Returns the GOAWAY code and
/// reason.
async fn flood(server: &Server, mut frames: impl FnMut(u32) -> Vec<u8>) -> Option<(u32, String)> {
    let mut client = RawClient::connect(server.address, &[]).await;
    for n in 0..200 {
        let batch: Vec<u8> = (n * 200..(n + 1) * 200).flat_map(&mut frames).collect();
        if !client.try_send(&batch).await {
            break;
        }
        tokio::task::yield_now().await;
    }
    client.goaway().await
}

#[test]
fn floods_get_goaway_without_affecting_others() {
    with_server(Limits::default(), async |server| {
        let mut bystander = RawClient::connect(server.address, &[]).await;
        let reset = |n: u32| {
            let stream = 2 * n + 1;
            let mut out = put(stream, "sleep");
            frame::put_reset(&mut out, stream, frame::ErrorCode::NoError);
            out
        };
        assert_eq!(
            flood(&server, reset).await,
            Some((ENHANCE_YOUR_CALM, "too_many_resets".to_owned()))
        );
        assert_eq!(server.services.running.get(), 0);

        let settings = |_| {
            let mut out = Vec::new();
            frame::put_settings(&mut out, &[(frame::setting::INITIAL_WINDOW_SIZE, 1)]);
            out
        };
        assert_eq!(
            flood(&server, settings).await,
            Some((ENHANCE_YOUR_CALM, "too_many_frames".to_owned()))
        );

        let ping = |_| {
            let mut out = Vec::new();
            frame::put_ping(&mut out, [1; 8], false);
            out
        };
        assert_eq!(
            flood(&server, ping).await,
            Some((ENHANCE_YOUR_CALM, "too_many_pings".to_owned()))
        );

        let empty_data = |n| {
            let mut out = if n == 0 { call_head(1, PUT, &[], false) } else { Vec::new() };
            FrameHeader { length: 0, kind: kind::DATA, flags: 0, stream: 1 }.put(&mut out);
            out
        };
        assert_eq!(
            flood(&server, empty_data).await,
            Some((ENHANCE_YOUR_CALM, "too_many_frames".to_owned()))
        );

        let continuation = |n| {
            let kind = if n == 0 { kind::HEADERS } else { kind::CONTINUATION };
            let mut out = Vec::new();
            FrameHeader { length: 1, kind, flags: 0, stream: 1 }.put(&mut out);
            out.push(0x82);
            out
        };
        let goaway = flood(&server, continuation).await;
        assert_eq!(goaway, Some((ENHANCE_YOUR_CALM, "header block too large".to_owned())));

        bystander.send(&put(1, "echo")).await;
        assert_eq!(bystander.grpc_status().await.unwrap().0, "0");
    });
}

#[test]
fn rejects_streams_above_limit() {
    let limits = Limits { streams_max: 10, ..Limits::default() };
    with_server(limits, async |server| {
        let mut client = RawClient::connect(server.address, &[]).await;
        for n in 0..11 {
            client.send(&put(2 * n + 1, "sleep")).await;
        }
        let frame = client.frame_of(kind::RST_STREAM).await.unwrap();
        assert_eq!(frame.head.stream, 21);
        let refused_stream = frame::ErrorCode::RefusedStream as u32;
        assert_eq!(frame::read_u32(&frame.payload), Some(refused_stream));
        assert_eq!(server.services.running.get(), 10);
    });
}

#[test]
fn unread_requests_are_bounded_across_streams() {
    let limits = Limits { request_bytes_max: 1 << 20, ..Limits::default() };
    with_server(limits, async |server| {
        let mut client = RawClient::connect(server.address, &[]).await;
        for n in 0..30 {
            let stream = 2 * n + 1;
            let mut out = call_head(stream, PUT, &[], false);
            let length = 16_384;
            for part in 0..4 {
                FrameHeader { length, kind: kind::DATA, flags: 0, stream }.put(&mut out);
                let start = out.len();
                out.resize(start + length, 0);
                if part == 0 {
                    // Declare a 1 MiB message that is never completed.
                    out[start..start + 5].copy_from_slice(&[0, 0, 0x10, 0, 0]);
                }
            }
            client.send(&out).await;
        }
        assert_eq!(client.grpc_status().await.unwrap().0, "8");
    });
}

/// Appends `bytes` as maximum-size DATA frames.
fn data(out: &mut Vec<u8>, stream: u32, bytes: &[u8]) {
    for part in bytes.chunks(16_384) {
        FrameHeader { length: part.len(), kind: kind::DATA, flags: 0, stream }.put(out);
        out.extend_from_slice(part);
    }
}

#[test]
fn unread_messages_count_at_decompressed_size() {
    let limits = Limits { request_bytes_max: 8 << 20, ..Limits::default() };
    with_server(limits, async |server| {
        let mut compressed = GzEncoder::new(vec![1, 0, 0, 0, 0], Compression::best());
        compressed.write_all(&vec![0; 1 << 20]).unwrap();
        let mut compressed = compressed.finish().unwrap();
        let length = u32::try_from(compressed.len() - 5).unwrap();
        compressed[1..5].copy_from_slice(&length.to_be_bytes());
        let mut client = RawClient::connect(server.address, &[]).await;
        // The service stops reading after this message.
        let last = pb::LeaseKeepAliveRequest { id: 99 };
        for stream in [1, 3] {
            let mut out = call_head(stream, KEEP_ALIVE, &[("grpc-encoding", "gzip")], false);
            out.extend(message(stream, &last, false));
            (0..6).for_each(|_| data(&mut out, stream, &compressed));
            client.send(&out).await;
        }
        assert_eq!(client.grpc_status().await.unwrap().0, "8");
    });
}

#[test]
fn unfinished_http_requests_are_bounded_across_streams() {
    let limits = Limits { request_bytes_max: 1 << 20, ..Limits::default() };
    with_server(limits, async |server| {
        let mut client = RawClient::connect(server.address, &[]).await;
        for n in 0..30 {
            let stream = 2 * n + 1;
            let mut out = head(stream, "PUT", "/kv/a", false);
            data(&mut out, stream, &[0; 60_000]);
            client.send(&out).await;
        }
        let frame = client.frame_of(kind::RST_STREAM).await.unwrap();
        assert_eq!(frame::read_u32(&frame.payload), Some(ENHANCE_YOUR_CALM));
    });
}

#[test]
fn unread_responses_apply_backpressure() {
    // The server queues up to 8 MiB, or 32 MiB of large responses, plus the socket buffers. Further
    // calls are never started.
    for (response_bytes, responses_max) in [(1 << 20, 32), (4 << 20, 16)] {
        request_without_reading(response_bytes, responses_max);
    }
}

fn request_without_reading(response_bytes: i64, responses_max: usize) {
    let limits = Limits {
        write_stall_timeout: Duration::from_millis(500),
        total_response_bytes_max: 32 << 20,
        ..Limits::default()
    };
    with_server(limits, async |server| {
        let mut client = RawClient::connect(server.address, &[]).await;
        let mut window = Vec::new();
        frame::put_window_update(&mut window, 0, (1 << 31) - 1 - 65_535);
        frame::put_settings(&mut window, &[(frame::setting::INITIAL_WINDOW_SIZE, (1 << 31) - 1)]);
        client.send(&window).await;
        let range = tripod_proto::etcdserverpb::RangeRequest {
            limit: response_bytes,
            ..Default::default()
        };
        let mut stream = 1;
        let send_requests = async {
            loop {
                let mut out = call_head(stream, "/etcdserverpb.KV/Range", &[], false);
                out.extend_from_slice(&raw::message(stream, &range, true));
                stream += 2;
                if !client.try_send(&out).await {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        // The server closes the connection after the write stall timeout.
        tokio::time::timeout(Duration::from_secs(20), send_requests).await.unwrap();
        let started = server.services.started.get();
        assert!(
            started < responses_max,
            "{started} responses of {response_bytes} bytes were built for a client that \
             does not read"
        );
    });
}

#[test]
fn thread_memory_limit_rejects_large_requests_and_serves_small_ones() {
    let limits = Limits { thread_request_bytes_max: 1 << 20, ..Limits::default() };
    with_server(limits, async |server| {
        let mut holders = Vec::new();
        let mut rejected = false;
        for _ in 0..20 {
            let mut client = RawClient::connect(server.address, &[]).await;
            let mut out = call_head(1, PUT, &[], false);
            let length = 16_384;
            for part in 0..8 {
                FrameHeader { length, kind: kind::DATA, flags: 0, stream: 1 }.put(&mut out);
                let start = out.len();
                out.resize(start + length, 0);
                if part == 0 {
                    out[start..start + 5].copy_from_slice(&[0, 0, 0x10, 0, 0]);
                }
            }
            client.send(&out).await;
            let response = tokio::time::timeout(Duration::from_millis(50), client.grpc_status());
            rejected |= response.await.is_ok_and(|status| status.unwrap().0 == "8");
            holders.push(client);
        }
        assert!(rejected);
        let mut bystander = RawClient::connect(server.address, &[]).await;
        bystander.send(&put(1, "echo")).await;
        assert_eq!(bystander.grpc_status().await.unwrap().0, "0");
    });
}

#[test]
fn requests_of_waiting_calls_count_against_a_budget() {
    let limits = Limits { request_budget: StreamBudget::new(1 << 20), ..Limits::default() };
    with_server(limits, async |server| {
        let large_put = |stream, key: &'static str| {
            let value = vec![0; 16_000].into();
            let request = pb::PutRequest { key: key.into(), value, ..Default::default() };
            [call_head(stream, PUT, &[], false), message(stream, &request, true)].concat()
        };
        let mut client = RawClient::connect(server.address, &[]).await;
        let calls: Vec<u8> = (0..80).flat_map(|index| large_put(2 * index + 1, "sleep")).collect();
        client.send(&calls).await;
        assert_eq!(client.grpc_status().await.unwrap().0, "8");
        let mut bystander = RawClient::connect(server.address, &[]).await;
        bystander.send(&large_put(1, "echo")).await;
        assert_eq!(bystander.grpc_status().await.unwrap().0, "0");
    });
}

/// Returns so many connections that they take turns.
async fn crowd(server: &Server) -> Vec<RawClient> {
    let mut clients = Vec::new();
    for _ in 0..70 {
        let mut client = RawClient::connect(server.address, &[]).await;
        client.frame().await.unwrap();
        clients.push(client);
    }
    clients
}

#[test]
fn turn_ends_between_costly_calls() {
    with_server(Limits::default(), async |server| {
        let mut clients = crowd(&server).await;
        let calls: Vec<u8> = (0..200).flat_map(|n| put(2 * n + 1, "block")).collect();
        clients[0].send(&calls).await;
        clients[0].grpc_status().await.unwrap();
        let mut newcomer = RawClient::connect(server.address, &[]).await;
        newcomer.send(&put(1, "echo")).await;
        assert_eq!(newcomer.grpc_status().await.unwrap().0, "0");
        assert!(server.services.started.get() < 200);
        for _ in 1..200 {
            assert_eq!(clients[0].grpc_status().await.unwrap().0, "0");
        }
    });
}

#[test]
fn turn_ends_between_costly_frames() {
    const CALLS: u32 = 20;
    with_server(Limits::default(), async |server| {
        let request = pb::PutRequest {
            key: "fail".into(),
            value: vec![0; 1 << 20].into(),
            ..Default::default()
        };
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&prost::Message::encode_to_vec(&request)).unwrap();
        let compressed = encoder.finish().unwrap();
        let length = u32::try_from(compressed.len()).unwrap().to_be_bytes();
        let (body, mut input) = ([&[1][..], &length, &compressed].concat(), Vec::new());
        for stream in (0..CALLS).map(|n| 2 * n + 1) {
            input.extend(call_head(stream, PUT, &[("grpc-encoding", "gzip")], false));
            let flags = frame::flag::END_STREAM;
            FrameHeader { length: body.len(), kind: kind::DATA, flags, stream }.put(&mut input);
            input.extend(&body);
        }
        frame::put_ping(&mut input, [0; 8], false);
        let mut clients = crowd(&server).await;
        let client = &mut clients[0];
        client.send(&input).await;
        // In a single turn, the ping would be answered before any call runs.
        let mut kinds = Vec::new();
        while kinds.len() <= CALLS as usize {
            let found = client.frame().await.unwrap().head.kind;
            kinds.extend([kind::HEADERS, kind::PING].into_iter().find(|it| *it == found));
        }
        assert_eq!((kinds[0], server.services.started.get()), (kind::HEADERS, CALLS as usize));
        client.send(&put(2 * CALLS + 1, "echo")).await;
        client.frame_of(kind::DATA).await.expect("reading resumes after a backlog");
    });
}

#[test]
fn calls_of_a_short_turn_resume_while_the_socket_is_full() {
    with_server(Limits::default(), async |server| {
        let (_others, started) = (crowd(&server).await, &server.services.started);
        let settings = [(frame::setting::INITIAL_WINDOW_SIZE, 1 << 30)];
        let mut client = RawClient::connect(server.address, &settings).await;
        let range = pb::RangeRequest { limit: 12 << 20, ..Default::default() };
        let mut input = [call_head(1, RANGE, &[], false), message(1, &range, true)].concat();
        frame::put_window_update(&mut input, 0, 1 << 30);
        input.extend((1..200).flat_map(|n| put(2 * n + 1, "block")));
        client.send(&input).await;
        eventually("all calls run", || started.get() == 200).await;
    });
}
