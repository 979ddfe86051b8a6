//! Framing for exec and attach between a member and an agent: channel, 4-byte length, payload.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::Chunk;

/// Channel IDs of the Kubernetes remote command protocol.
pub(super) const STDIN: u32 = 0;
pub(super) const STDOUT: u32 = 1;
pub(super) const STDERR: u32 = 2;
pub(super) const STATUS: u32 = 3;
pub(super) const RESIZE: u32 = 4;
/// Closes the channel named in the payload.
pub(super) const CLOSE: u8 = 255;
/// Maximum frame size. Agents enforce the same limit.
const FRAME_BYTES_MAX: usize = 8 << 20;

pub(super) async fn read(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Chunk> {
    let channel = reader.read_u8().await?;
    let length = usize::try_from(reader.read_u32().await?).map_err(io::Error::other)?;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other("frame exceeds the size limit"));
    }
    let mut content = vec![0; length];
    reader.read_exact(&mut content).await?;
    Ok((channel.into(), Some(Bytes::from(content))))
}

pub(super) async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    (channel, content): &Chunk,
) -> io::Result<()> {
    let channel = u8::try_from(*channel).map_err(io::Error::other)?;
    let (channel, content) = match content {
        Some(content) => (channel, &**content),
        None => (CLOSE, &[channel][..]),
    };
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    writer.write_u8(channel).await?;
    writer.write_u32(length).await?;
    writer.write_all(content).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_round_trip() {
        let mut written = Vec::new();
        write(&mut written, &(STDIN, Some(Bytes::from_static(b"ab")))).await.unwrap();
        write(&mut written, &(STDIN, None)).await.unwrap();
        assert_eq!(written, [0, 0, 0, 0, 2, b'a', b'b', 255, 0, 0, 0, 1, 0]);
        let mut reader = &written[..];
        assert_eq!(read(&mut reader).await.unwrap(), (STDIN, Some(Bytes::from_static(b"ab"))));
        assert!(read(&mut &[1, 255, 255, 255, 255][..]).await.is_err(), "oversized length");
    }
}
