//! Streams that continue on the member's next run, and the interface that all streams share.

use std::future::poll_fn;

use futures::{StreamExt as _, stream::BoxStream};
use parking_lot::Mutex;

use super::{
    Error,
    connection::{Attachment, Connection, MemberClient, Revocable},
    error::Operation,
};
use crate::service;

/// A stream of one run of the member.
type MemberStream<T> = BoxStream<'static, Result<T, service::Error>>;

/// A boxed stream that is `Sync`, and can be polled after its end.
pub(super) struct Boxed<T>(Mutex<BoxStream<'static, T>>);

impl<T> Boxed<T> {
    pub(super) fn new(stream: impl futures::Stream<Item = T> + Send + 'static) -> Self {
        Self(Mutex::new(stream.fuse().boxed()))
    }

    pub(super) fn poll_item(
        &mut self,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<T>> {
        self.0.get_mut().poll_next_unpin(context)
    }
}

/// Implements `Stream`, `Debug` and `next` for a tuple struct whose field has `poll_item`.
macro_rules! public_stream {
    ($name:ident, $item:ty) => {
        impl $name {
            /// Waits for the next item, or returns `None` after the end. Cancel safe.
            ///
            /// This is `StreamExt::next`, without the need to import it.
            pub async fn next(&mut self) -> Option<$item> {
                std::future::poll_fn(|context| self.0.poll_item(context)).await
            }
        }

        impl futures::Stream for $name {
            type Item = $item;

            fn poll_next(
                mut self: std::pin::Pin<&mut Self>,
                context: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Option<$item>> {
                self.0.poll_item(context)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    };
}
pub(super) use public_stream;

struct Subscription<T, F> {
    connection: Connection,
    operation: Operation,
    open: F,
    previous: Option<Attachment>,
    stream: Option<Revocable<MemberStream<T>>>,
}

impl<T: 'static, F: Fn(MemberClient) -> MemberStream<T>> Subscription<T, F> {
    async fn next(&mut self) -> Result<Option<T>, Error> {
        if self.stream.is_none() {
            let next = self.connection.next_attachment(self.previous.as_ref()).await;
            let next = next.map_err(|reason| self.operation.unavailable(reason, false))?;
            self.stream = next.hold(&self.open).ok();
            self.previous = Some(next);
        }
        let Some(stream) = &self.stream else { return Ok(None) };
        let item =
            poll_fn(|context| stream.poll(context, |it, context| it.poll_next_unpin(context)));
        match item.await {
            Ok(Some(Ok(item))) => Ok(Some(item)),
            Ok(None | Some(Err(service::Error::Stopped))) | Err(_) => {
                self.stream = None;
                Ok(None)
            }
            Ok(Some(Err(error))) => Err(self.operation.failed(&error)),
        }
    }
}

/// Chains the streams that `open` returns for each run of the member, with `None` after each. The
/// stream ends after an error, which it also yields once the member has stopped for good.
pub(super) fn resubscribe<T, F>(
    connection: &Connection,
    operation: Operation,
    open: F,
) -> BoxStream<'static, Result<Option<T>, Error>>
where
    T: Send + 'static,
    F: Fn(MemberClient) -> MemberStream<T> + Send + 'static,
{
    let connection = connection.clone();
    let subscription = Subscription { connection, operation, open, previous: None, stream: None };
    futures::stream::unfold(Some(subscription), |subscription| async move {
        let mut subscription = subscription?;
        let item = subscription.next().await;
        let subscription = item.is_ok().then_some(subscription);
        Some((item, subscription))
    })
    .boxed()
}

/// Like [`resubscribe`], but does not mark the end of a run.
pub(super) fn resubscribe_silently<T, F>(
    connection: &Connection,
    operation: Operation,
    open: F,
) -> Boxed<Result<T, Error>>
where
    T: Send + 'static,
    F: Fn(MemberClient) -> MemberStream<T> + Send + 'static,
{
    let items = resubscribe(connection, operation, open);
    Boxed::new(items.filter_map(|item| std::future::ready(item.transpose())))
}
