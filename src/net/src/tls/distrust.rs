//! Ends established connections whose certificate is no longer trusted.
//!
//! A certificate loses trust when its CA leaves the trust file or a CRL lists it. Expiry does not end
//! a connection, so that a cluster with expired certificates keeps running until they are replaced.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures::task::AtomicWaker;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::JoinSet,
};

use super::reload::Reloadable;

/// How long a certificate must stay untrusted. Peers move to new connections meanwhile, and a trust
/// file that was read in the middle of a copy is read again.
const GRACE: Duration = Duration::from_secs(2);

/// Resolves once `config` has changed from `known` to a value that rejects the certificate.
/// `still_trusts` receives the last value that accepted it, and the new one.
pub(super) async fn until_distrusted<T>(
    config: &Reloadable<T>,
    mut known: Arc<T>,
    still_trusts: impl Fn(&T, &T) -> bool,
) {
    loop {
        let mut changed = config.changed(&known).await;
        if !still_trusts(&known, &changed) {
            tokio::time::sleep(GRACE).await;
            changed = config.current(Instant::now());
            if !still_trusts(&known, &changed) {
                return;
            }
        }
        known = changed;
    }
}

/// A stream that fails once its peer is no longer trusted.
#[derive(Debug)]
pub struct TrustedStream<IO> {
    io: IO,
    state: Arc<State>,
    /// A separate task keeps the check off the stream's hot path.
    _watcher: JoinSet<()>,
}

#[derive(Debug, Default)]
struct State {
    is_distrusted: AtomicBool,
    reader: AtomicWaker,
}

impl<IO> TrustedStream<IO> {
    /// Wraps `io`, which fails after `distrusted` resolves. Needs a tokio runtime.
    pub fn new(io: IO, distrusted: impl Future<Output = ()> + Send + 'static) -> Self {
        let (state, mut watcher) = (Arc::<State>::default(), JoinSet::new());
        let task_state = Arc::clone(&state);
        watcher.spawn(async move {
            distrusted.await;
            task_state.is_distrusted.store(true, Ordering::SeqCst);
            task_state.reader.wake();
        });
        Self { io, state, _watcher: watcher }
    }

    fn check(&self) -> io::Result<()> {
        if self.state.is_distrusted.load(Ordering::SeqCst) {
            let reason = "the peer's certificate is no longer trusted";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        Ok(())
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for TrustedStream<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.state.reader.register(context.waker());
        self.check()?;
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for TrustedStream<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
