//! Ending a connection late enough for its client to read the last word: closing on what it has sent
//! and nobody read would reset the connection, and take that word with it.
//!
//! Source: Go's HTTP server does so.

use std::{io, pin::pin, time::Duration};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// How long a client has to read. Source: Go's `rstAvoidanceDelay`.
const LINGER_TIME: Duration = Duration::from_millis(500);

/// Tells the client that the connection ends, and drops up to `bytes_max` of what it still sends.
pub async fn linger(io: &mut (impl AsyncRead + AsyncWrite + Unpin), bytes_max: u64) {
    let linger = async {
        io.shutdown().await?;
        tokio::io::copy(&mut io.take(bytes_max), &mut tokio::io::sink()).await
    };
    // A client that is gone needs no moment.
    let _: Option<io::Result<u64>> = tokio::time::timeout(LINGER_TIME, pin!(linger)).await.ok();
}
