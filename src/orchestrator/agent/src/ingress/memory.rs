//! Closes the busiest connections of the proxy while the agent takes too much memory.
//!
//! The measure is the resident memory of the whole process, so it covers whatever a client makes the
//! proxy hold. Closing a connection frees that, with its requests and their backend connections.

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::node::read_trimmed;

/// Resident memory from which connections are closed.
const RESIDENT_BYTES_MAX: usize = 512 << 20;
/// So many connections and requests stay in any case, because they cannot be the cause.
const WEIGHT_KEPT: usize = 64;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Closes a connection. Each of its open requests holds a reference, which makes up its weight.
pub(super) type Link = Arc<Notify>;

/// The connections of the proxy.
#[derive(Default)]
pub(super) struct Connections(Mutex<State>);

#[derive(Default)]
struct State {
    /// By their address in memory.
    links: HashMap<usize, Link>,
    sampled_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl State {
    /// Closes the heaviest connections with a quarter of the weight. Returns whether there were any.
    fn evict(&mut self) -> bool {
        // The map, `serve` and the connection hold three references.
        let weight = |(id, link): (&usize, &Link)| (Arc::strong_count(link).max(3) - 2, *id);
        let mut weights: Vec<_> = self.links.iter().map(weight).collect();
        weights.sort_unstable();
        let mut total: usize = weights.iter().map(|(weight, _)| weight).sum();
        let kept = WEIGHT_KEPT.max(total / 4 * 3);
        let has_too_many = total > kept;
        while total > kept
            && let Some((weight, id)) = weights.pop()
        {
            total -= weight;
            self.links.remove(&id).inspect(|link| link.notify_one());
        }
        has_too_many
    }
}

struct Registration<'a>(&'a Connections, usize);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.lock().links.remove(&self.1);
    }
}

impl Connections {
    /// Serves a connection until it ends or is evicted.
    pub(super) async fn serve<F: Future>(
        &self,
        serve: impl FnOnce(Link) -> F,
    ) -> Option<F::Output> {
        let link = Link::default();
        let registration = Registration(self, Arc::as_ptr(&link).addr());
        self.0.lock().links.insert(registration.1, Arc::clone(&link));
        let (mut serving, mut evicted) = (pin!(serve(Arc::clone(&link))), pin!(link.notified()));
        poll_fn(|context| {
            self.relieve();
            match evicted.as_mut().poll(context) {
                Poll::Ready(()) => Poll::Ready(None),
                Poll::Pending => serving.as_mut().poll(context).map(Some),
            }
        })
        .await
    }

    /// Evicts connections if memory is short.
    fn relieve(&self) {
        let Some(mut state) = self.0.try_lock() else { return };
        if state.sampled_at.is_some_and(|at| at.elapsed() < SAMPLE_INTERVAL) {
            return;
        }
        state.sampled_at = Some(Instant::now());
        let statm = read_trimmed("/proc/self/statm");
        let pages = |field| statm.split(' ').nth(field).and_then(|it| it.parse().ok()).unwrap_or(0);
        let resident_bytes = usize::saturating_sub(pages(1), pages(2)) * rustix::param::page_size();
        if resident_bytes < RESIDENT_BYTES_MAX {
            return;
        }
        if state.evict() && state.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            state.warned_at = Some(Instant::now());
            tracing::warn!(
                resident_bytes,
                "closing the busiest Ingress connections to free memory"
            );
        }
        drop(state);
        tripod_allocator::release_memory();
    }
}

/// A response body that counts as an open request.
pub(super) struct Counted<B> {
    pub(super) body: B,
    pub(super) _link: Link,
}

impl<B: Body + Unpin> Body for Counted<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn evicts_the_connections_with_the_most_requests_and_keeps_a_few() {
        let connections = Connections::default();
        let mut open = [1, 100, 1, 30].map(|requests| {
            Box::pin(connections.serve(move |link| async move {
                let _held = vec![link; 1 + requests];
                std::future::pending::<()>().await;
            }))
        });
        assert!(open.iter_mut().all(|it| it.now_or_never().is_none()));
        assert!(connections.0.lock().evict());
        assert!(!connections.0.lock().evict());
        let closed = open.each_mut().map(|it| it.now_or_never().is_some());
        assert_eq!(closed, [false, true, false, false]);
    }
}
