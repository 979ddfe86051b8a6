//! Lingering close. Closing a socket with unread input resets the connection, which can discard the
//! final response before the client reads it.
//!
//! Go's HTTP server does the same.

use std::{io, pin::pin, time::Duration};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Time allowed for the client to read the response. Source: Go's `rstAvoidanceDelay`.
const LINGER_TIME: Duration = Duration::from_millis(500);

/// Shuts down the write half, then discards up to `bytes_max` bytes of input.
pub async fn linger(io: &mut (impl AsyncRead + AsyncWrite + Unpin), bytes_max: u64) {
    let linger = async {
        io.shutdown().await?;
        tokio::io::copy(&mut io.take(bytes_max), &mut tokio::io::sink()).await
    };
    // An error means that the client has already disconnected.
    let _: Option<io::Result<u64>> = tokio::time::timeout(LINGER_TIME, pin!(linger)).await.ok();
}
