//! Calls from a standard gRPC client.

use std::time::Duration;

use bytes::Bytes;
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::Code;
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient,
    },
};

use super::*;

fn put(key: &'static str, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

#[test]
fn serves_concurrent_unary_calls_of_any_size() {
    with_server(Limits::default(), async |server| {
        let client = KvClient::new(server.channel().await);
        for size in [0, 1, 20_000, 300_000, 1_500_000] {
            let value = Bytes::from(vec![b'x'; size]);
            let response = client.clone().put(put("echo", value.clone())).await.unwrap();
            assert_eq!(response.into_inner().prev_kv.unwrap().value, value, "{size} bytes");
        }
        let calls = (0..300_u32).map(|n| {
            let mut client = client.clone();
            async move {
                let key = if n % 2 == 0 { "nap" } else { "echo" };
                let value = Bytes::copy_from_slice(&n.to_be_bytes());
                let response = client.put(put(key, value.clone())).await.unwrap().into_inner();
                assert_eq!(response.prev_kv.unwrap().value, value);
            }
        });
        futures::future::join_all(calls).await;
    });
}

#[test]
fn large_responses_respect_flow_control() {
    with_server(Limits::default(), async |server| {
        let client = KvClient::new(server.channel().await).max_decoding_message_size(64 << 20);
        let calls = [10 << 20, 1, 3 << 20].map(|limit| {
            let mut client = client.clone();
            async move {
                let range = pb::RangeRequest { limit, ..Default::default() };
                let response = client.range(range).await.unwrap().into_inner();
                assert_eq!(response.kvs[0].value.len(), usize::try_from(limit).unwrap());
            }
        });
        futures::future::join_all(calls).await;
    });
}

#[test]
fn errors_carry_code_and_message() {
    with_server(Limits::default(), async |server| {
        let mut client = KvClient::new(server.channel().await);
        let status = client.put(put("fail", "")).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "etcdserver: no leader: 100%");

        let status = client.put(put("big", vec![0; 2_200_000])).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        let text = "grpc: received message larger than max (2200010 vs. 2097152)";
        assert_eq!(status.message(), text);

        let status = client.compact(pb::CompactionRequest::default()).await.unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented);
        assert_eq!(status.message(), "unknown method Compact for service etcdserverpb.KV");

        // The connection is still usable.
        client.put(put("echo", "")).await.unwrap();
    });
}

#[test]
fn canceled_call_is_dropped() {
    with_server(Limits::default(), async |server| {
        let mut client = KvClient::new(server.channel().await);
        let services = &server.services;
        let call = tokio::task::spawn_local(async move { client.put(put("sleep", "")).await });
        eventually("call starts", || services.running.get() == 1).await;
        call.abort();
        eventually("call is dropped", || services.running.get() == 0).await;
    });
}

#[test]
fn bidirectional_stream_runs_until_client_closes() {
    with_server(Limits::default(), async |server| {
        let mut client = LeaseClient::new(server.channel().await);
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        sender.send(pb::LeaseKeepAliveRequest { id: 1000 }).await.unwrap();
        let responses = client.lease_keep_alive(ReceiverStream::new(requests)).await.unwrap();
        let mut responses = responses.into_inner();
        for id in 1001..1050 {
            assert_eq!(responses.next().await.unwrap().unwrap().id, id - 1);
            sender.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
        }
        drop(sender);
        assert_eq!(responses.next().await.unwrap().unwrap().id, 1049);
        assert!(responses.next().await.is_none());
        eventually("service ends", || server.services.running.get() == 0).await;
    });
}

#[test]
fn stream_error_is_delivered_with_or_without_prior_messages() {
    with_server(Limits::default(), async |server| {
        for ids in [vec![13], vec![1, 2, 13]] {
            let mut client = LeaseClient::new(server.channel().await);
            let requests: Vec<_> = ids.iter().map(|&id| pb::LeaseKeepAliveRequest { id }).collect();
            let status = match client.lease_keep_alive(tokio_stream::iter(requests)).await {
                Err(status) => status,
                Ok(responses) => {
                    let mut responses = responses.into_inner();
                    loop {
                        match responses.next().await.unwrap() {
                            Ok(_) => {}
                            Err(status) => break status,
                        }
                    }
                }
            };
            assert_eq!(status.code(), Code::NotFound);
            assert_eq!(status.message(), "etcdserver: requested lease not found");
        }
    });
}

#[test]
fn unknown_streaming_method_is_unimplemented() {
    with_server(Limits::default(), async |server| {
        let mut client = WatchClient::new(server.channel().await);
        let status = client.watch(tokio_stream::pending()).await.unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented);
    });
}

#[test]
fn slow_stream_reader_uses_bounded_memory() {
    with_server(Limits::default(), async |server| {
        let mut client = MaintenanceClient::new(server.channel().await);
        let responses = client.snapshot(pb::SnapshotRequest {}).await.unwrap();
        let mut responses = responses.into_inner();
        let sent = &server.services.sent;
        // The client grants only its initial window, so the service must block.
        let mut before = usize::MAX;
        while before != sent.get() {
            before = sent.get();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(before < 100, "{before} chunks of {} are held", services::CHUNK_BYTES);
        let mut bytes = 0;
        while let Some(response) = responses.next().await {
            bytes += response.unwrap().blob.len();
        }
        assert_eq!(bytes, 160 * services::CHUNK_BYTES);
        assert_eq!(sent.get(), 160);
    });
}

#[test]
fn unread_request_stream_blocks_client() {
    with_server(Limits::default(), async |server| {
        let mut client = LeaseClient::new(server.channel().await);
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        let call = tokio::task::spawn_local(async move {
            client.lease_keep_alive(ReceiverStream::new(requests)).await.map(drop)
        });
        sender.send(pb::LeaseKeepAliveRequest { id: 99 }).await.unwrap();
        let flood = async {
            for n in 0_u64.. {
                sender.send(pb::LeaseKeepAliveRequest { id: i64::MAX }).await.unwrap();
                if n % 10_000 == 0 {
                    tokio::task::yield_now().await;
                }
            }
        };
        assert!(tokio::time::timeout(Duration::from_secs(2), flood).await.is_err());
        assert_eq!(server.services.read.get(), 1);
        // Other clients are unaffected.
        let mut other = KvClient::new(server.channel().await);
        other.put(put("echo", "")).await.unwrap();
        call.abort();
        eventually("call is dropped", || server.services.running.get() == 0).await;
    });
}

#[test]
fn drain_finishes_running_calls() {
    with_server(Limits::default(), async |server| {
        let mut client = KvClient::new(server.channel().await);
        client.put(put("echo", "")).await.unwrap();
        let mut running = client.clone();
        let nap = tokio::task::spawn_local(async move { running.put(put("nap", "")).await });
        eventually("call starts", || server.services.running.get() == 1).await;
        server.drain.start();
        nap.await.unwrap().unwrap();
    });
}
