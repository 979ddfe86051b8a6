//! Lets the writes of one Raft entry, or concurrent lease renewals, share one call to the leader.
//!
//! Invariants for writes:
//! - a caller gets only the result of a call for its own index that was still pending when it
//!   asked;
//! - if the caller that makes the call is canceled, one of the others repeats it.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::OnceCell, time::Instant};
use tripod_raft::CallError;

type Response = Result<Bytes, CallError>;

/// The latest call and its index. One is enough, because an entry's writes complete together.
#[derive(Debug, Default)]
pub(crate) struct SharedCalls(Mutex<(u64, Weak<OnceCell<Response>>)>);

impl SharedCalls {
    /// Returns the response to the pending call for `index`, or else makes one with `call`.
    pub(crate) async fn get_or_call<F>(&self, index: u64, call: impl FnOnce() -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        self.join(index).get_or_init(call).await.clone()
    }

    fn join(&self, index: u64) -> Arc<OnceCell<Response>> {
        let mut latest = self.0.lock();
        let pending = latest.1.upgrade().filter(|call| latest.0 == index && !call.initialized());
        pending.unwrap_or_else(|| {
            let call = Arc::default();
            *latest = (index, Arc::downgrade(&call));
            call
        })
    }
}

/// The latest completed call and when it began. Only one is in flight, so that renewals cannot fill
/// the connection to the leader while the remote site is slow.
#[derive(Debug, Default)]
pub(crate) struct FreshCalls(tokio::sync::Mutex<Option<(Instant, Response)>>);

impl FreshCalls {
    /// Returns the response to a call that begins after this one, and makes it with `call` if needed.
    pub(crate) async fn get_or_call<F>(&self, call: impl FnOnce() -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        let asked = Instant::now();
        let mut latest = self.0.lock().await;
        match &*latest {
            Some((began, response)) if *began > asked => response.clone(),
            _ => latest.insert((Instant::now(), call().await)).1.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    fn respond(text: &'static str) -> impl Future<Output = Response> {
        ready(Ok(text.into()))
    }

    #[test]
    fn shares_only_a_pending_call_for_the_same_index() {
        for (index, expected) in [(7, Err(CallError::Timeout)), (8, Ok("own".into()))] {
            let calls = SharedCalls::default();
            let (sender, receiver) = oneshot::channel();
            let mut first = Box::pin(calls.get_or_call(7, || receiver.map(Result::unwrap)));
            assert_eq!(first.as_mut().now_or_never(), None);
            let mut second = Box::pin(calls.get_or_call(index, || respond("own")));
            let early = second.as_mut().now_or_never();

            sender.send(Err(CallError::Timeout)).unwrap();
            assert_eq!(first.now_or_never(), Some(Err(CallError::Timeout)));
            let retry = calls.get_or_call(7, || respond("retry")).now_or_never();
            assert_eq!(retry, Some(Ok("retry".into())));
            assert_eq!(early.or_else(|| second.now_or_never()), Some(expected));
        }
    }

    #[tokio::test]
    async fn renewals_share_the_next_call_but_not_the_pending_one() {
        let calls = FreshCalls::default();
        let ask = |text| {
            calls.get_or_call(move || async move {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
                respond(text).await
            })
        };
        let responses = tokio::join!(biased; ask("first"), ask("second"), ask("third"));
        assert_eq!(responses, (Ok("first".into()), Ok("second".into()), Ok("second".into())));
    }

    #[test]
    fn another_caller_takes_over_a_canceled_call() {
        let calls = SharedCalls::default();
        let mut first = Box::pin(calls.get_or_call(7, pending));
        let mut second = Box::pin(calls.get_or_call(7, || respond("second")));
        assert_eq!((first.as_mut().now_or_never(), second.as_mut().now_or_never()), (None, None));
        drop(first);
        assert_eq!(second.now_or_never(), Some(Ok("second".into())));
    }
}
