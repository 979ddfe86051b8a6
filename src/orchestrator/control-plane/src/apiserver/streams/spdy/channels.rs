//! The channels of a command over SPDY, as clients ask for them that know no websockets or failed with one: a stream for
//! each, named by a header.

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
        PIECES_MAX, Piece,
        frames::{RESIZE, STATUS, STDERR, STDIN, STDOUT},
    },
};

/// Time for a client to open all of its streams.
const OPENING: Duration = Duration::from_secs(30);
/// Time for a client to close its end.
const GOODBYE: Duration = Duration::from_secs(3);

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

/// Carries `expected` channels until there is no more to tell the client, or it has gone.
pub(in crate::apiserver::streams) async fn carry(
    io: Box<dyn Duplex>,
    expected: usize,
    sent: mpsc::Sender<Piece>,
    mut answers: mpsc::Receiver<Piece>,
) {
    let (from, to) = tokio::io::split(io);
    let (replies, to_reply) = mpsc::channel(PIECES_MAX);
    let (pieces, to_write) = mpsc::channel(PIECES_MAX);
    let Ok(mut reader) = Reader::new(from, replies) else { return };
    let (all_open, opened) = oneshot::channel();
    let reading = async {
        let (mut channels, mut all_open) = (BTreeMap::new(), Some(all_open));
        while let Ok((stream, event)) = reader.next().await {
            let piece = match event {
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
                // Nobody may want it any more, while there is still something to tell.
                let _ = sent.send((*channel, piece)).await;
            }
        }
    };
    let answering = async {
        let Ok(Ok(streams)) = timeout(OPENING, opened).await else { return };
        while let Some((channel, content)) = answers.recv().await {
            if let Some(stream) = streams.get(&channel) {
                let _ = pieces.send((*stream, content)).await;
            }
        }
        for stream in streams.into_values() {
            let _ = pieces.send((stream, None)).await;
        }
        drop(pieces);
        pending().await
    };
    let mut reading = std::pin::pin!(reading);
    tokio::select! {
        () = &mut reading => return,
        () = answering => return,
        _ = write(to, to_reply, to_write) => {}
    }
    // Closed while the client still sends, the connection could take our last words with it.
    let _ = timeout(GOODBYE, reading).await;
}
