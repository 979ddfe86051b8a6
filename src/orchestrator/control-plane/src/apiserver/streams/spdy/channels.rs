//! Exec and attach over SPDY, the fallback for clients that cannot use websockets. Each channel is
//! a stream identified by its `streamtype` header.

use std::{collections::BTreeMap, time::Duration};

use futures::future::pending;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{Event, Reader, write};
use crate::apiserver::{
    Duplex,
    streams::{
        Chunk, QUEUED_CHUNKS_MAX,
        frames::{RESIZE, STATUS, STDERR, STDIN, STDOUT},
    },
};

/// How long a client may take to open all of its streams.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the client to close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

fn channel_of(headers: &BTreeMap<String, String>) -> Option<u32> {
    Some(match headers.get("streamtype")?.as_str() {
        "stdin" => STDIN,
        "stdout" => STDOUT,
        "stderr" => STDERR,
        "error" => STATUS,
        "resize" => RESIZE,
        _ => return None,
    })
}

/// Relays `expected` channels until `outbound` is closed or the client disconnects.
pub(in crate::apiserver::streams) async fn relay(
    io: Box<dyn Duplex>,
    expected: usize,
    inbound: mpsc::Sender<Chunk>,
    mut outbound: mpsc::Receiver<Chunk>,
) {
    let (read_half, write_half) = tokio::io::split(io);
    let (replies, reply_rx) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let (chunks, chunk_rx) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let Ok(mut reader) = Reader::new(read_half, replies) else { return };
    let (all_open, opened) = oneshot::channel();
    let reading = async {
        let (mut channels, mut all_open) = (BTreeMap::new(), Some(all_open));
        while let Ok((stream, event)) = reader.next().await {
            let chunk = match event {
                // Each stream costs memory, so those beyond the expected number are ignored.
                Event::Opened(_) if channels.len() >= expected => continue,
                Event::Opened(headers) => {
                    channels.extend(channel_of(&headers).map(|channel| (stream, channel)));
                    if channels.len() == expected
                        && let Some(all_open) = all_open.take()
                    {
                        let streams = channels.iter().map(|(stream, channel)| (*channel, *stream));
                        let _ = all_open.send(streams.collect::<BTreeMap<_, _>>());
                    }
                    continue;
                }
                Event::Data(bytes) => Some(bytes),
                Event::Ended | Event::Reset => None,
            };
            if let Some(channel) =
                channels.get(&stream).filter(|channel| [STDIN, RESIZE].contains(channel))
            {
                // The receiver may be dropped while output is still pending.
                let _ = inbound.send((*channel, chunk)).await;
            }
        }
    };
    let sending = async {
        let Ok(Ok(streams)) = timeout(STREAM_CREATION_TIMEOUT, opened).await else { return };
        while let Some((channel, content)) = outbound.recv().await {
            if let Some(stream) = streams.get(&channel) {
                let _ = chunks.send((*stream, content)).await;
            }
        }
        for stream in streams.into_values() {
            let _ = chunks.send((stream, None)).await;
        }
        drop(chunks);
        pending().await
    };
    let mut reading = std::pin::pin!(reading);
    tokio::select! {
        () = &mut reading => return,
        () = sending => return,
        _ = write(write_half, reply_rx, chunk_rx) => {}
    }
    // Drain the input: closing with unread data could reset the connection and lose the final
    // output.
    let _ = timeout(CLOSE_TIMEOUT, reading).await;
}
