//! The framing of exec and attach sessions between the agent and a member.

use std::io;

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::mpsc,
};

/// Kubernetes stream channels. `CLOSE` signals that another channel was closed.
pub(super) const STDIN: u8 = 0;
pub(super) const STDOUT: u8 = 1;
pub(super) const STDERR: u8 = 2;
pub(super) const STATUS: u8 = 3;
pub(super) const RESIZE: u8 = 4;
pub(super) const CLOSE: u8 = 255;
/// Maximum size of a frame of output.
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// Maximum size of a received frame.
const FRAME_BYTES_MAX: u32 = 8 << 20;
/// Capacity of the outgoing frame queue.
pub(super) const FRAMES_MAX: usize = 16;

pub(super) type Frame = (u8, Vec<u8>);

pub(super) async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let channel = reader.read_u8().await?;
    let length = reader.read_u32().await?;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other("frame too large"));
    }
    let mut payload = vec![0; length as usize];
    reader.read_exact(&mut payload).await?;
    Ok((channel, payload))
}

pub(super) async fn write_frames(
    mut frames: mpsc::Receiver<Frame>,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    while let Some((channel, payload)) = frames.recv().await {
        let mut frame = vec![channel];
        frame.extend(u32::try_from(payload.len()).map_err(io::Error::other)?.to_be_bytes());
        frame.extend(payload);
        writer.write_all(&frame).await?;
        writer.flush().await?;
    }
    writer.shutdown().await
}
