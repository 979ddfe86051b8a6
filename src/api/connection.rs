//! Connects the application's handles to a member that can be stopped and started again.
//!
//! Invariant: whatever refers to the member is either in a [`Revocable`] slot or a task of the
//! client thread. [`Connector::detach`] empties the slots and joins the thread, so afterwards
//! nothing that the application holds keeps the member alive, whether or not it is ever polled
//! again.
//!
//! Calls run on the caller's task, so a local read needs no thread handoff.

use std::{
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    io,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{FutureExt as _, task::AtomicWaker};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch};
use tripod_common::durability::Durability;

use super::{Client, Unavailable};
use crate::service::{self, ClientThread};

/// The internal client of one run of a member.
pub(crate) type MemberClient = Arc<service::Service>;

type Current = Result<Attachment, Unavailable>;

/// The owner's side of the connection. Dropping it detaches with [`Unavailable::Stopped`], without
/// waiting for the client thread.
#[derive(Debug)]
pub(crate) struct Connector {
    current: watch::Sender<Current>,
    thread: Mutex<Option<ClientThread>>,
}

impl Connector {
    /// Creates a connector whose clients fail with `initial` until a member is attached.
    pub(crate) fn new(initial: Unavailable) -> Self {
        Self { current: watch::Sender::new(Err(initial)), thread: Mutex::new(None) }
    }

    /// Returns a client that follows every attach and detach.
    pub(crate) fn client(&self) -> Client {
        Client::new(Connection { current: self.current.subscribe(), durability: None })
    }

    /// Starts the client thread of a member and routes all calls to it.
    pub(crate) fn attach(&self, member_client: &service::Service) -> io::Result<()> {
        let (member, thread) = member_client.with_default_durability().spawn_thread()?;
        let live = Live {
            member: Arc::new(member),
            runtime: thread.runtime().clone(),
            slots: BTreeMap::new(),
            next_id: 0,
        };
        self.replace(Ok(Attachment { live: Arc::new(Mutex::new(Ok(live))), durability: None }));
        *self.thread.lock() = Some(thread);
        Ok(())
    }

    /// Fails all calls with `reason` and releases the member. If none is attached, only the reason
    /// changes.
    ///
    /// Call it before stopping the member, or calls in between fail with [`Unavailable::Stopped`].
    /// Call it also when the member fails, because streams that resubscribe wait for it.
    pub(crate) async fn detach(&self, reason: Unavailable) {
        self.replace(Err(reason));
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            thread.stop().await;
        }
    }

    fn replace(&self, next: Current) {
        let reason = next.as_ref().err().copied().unwrap_or(Unavailable::Starting);
        if let Ok(previous) = self.current.send_replace(next) {
            previous.revoke(reason);
        }
    }
}

impl Drop for Connector {
    fn drop(&mut self) {
        self.replace(Err(Unavailable::Stopped));
    }
}

/// The application's side of the connection.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    current: watch::Receiver<Current>,
    /// Overrides the member's default durability.
    durability: Option<Durability>,
}

impl Connection {
    pub(super) fn with_durability(&self, durability: Durability) -> Self {
        Self { current: self.current.clone(), durability: Some(durability) }
    }

    /// Returns the current run of the member.
    pub(crate) fn attachment(&self) -> Result<Attachment, Unavailable> {
        self.adopt(&self.current.borrow())
    }

    /// Waits for a run of the member other than `previous`. Fails once there will be none.
    pub(crate) async fn next_attachment(
        &self,
        previous: Option<&Attachment>,
    ) -> Result<Attachment, Unavailable> {
        let is_decided = |current: &Current| match current {
            Ok(next) => previous.is_none_or(|previous| !Arc::ptr_eq(&previous.live, &next.live)),
            Err(reason) => reason.is_final(),
        };
        let mut current = self.current.clone();
        let decided = current.wait_for(is_decided).await.map_err(|_| Unavailable::Stopped)?;
        self.adopt(&decided)
    }

    fn adopt(&self, current: &Current) -> Result<Attachment, Unavailable> {
        current.clone().map(|attachment| Attachment { durability: self.durability, ..attachment })
    }
}

/// One run of a member, from attach to detach. Holding it does not keep the member alive.
#[derive(Clone)]
pub(crate) struct Attachment {
    live: Arc<Mutex<Result<Live, Unavailable>>>,
    durability: Option<Durability>,
}

struct Live {
    member: MemberClient,
    /// The runtime of the client thread.
    runtime: Handle,
    /// One for each call or stream that the application holds.
    slots: BTreeMap<u64, Arc<dyn Revoke>>,
    next_id: u64,
}

/// The reason that [`Attachment::run`] has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Detached {
    pub(crate) reason: Unavailable,
    /// Whether the call had started, so that a write may have been applied.
    pub(crate) was_started: bool,
}

impl fmt::Debug for Attachment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detached = self.live.lock().as_ref().err().copied();
        f.debug_struct("Attachment").field("detached", &detached).finish_non_exhaustive()
    }
}

impl Attachment {
    /// Keeps the value that `make` returns until it is dropped or the member is detached.
    pub(crate) fn hold<T: Send + 'static>(
        &self,
        make: impl FnOnce(MemberClient) -> T,
    ) -> Result<Revocable<T>, Unavailable> {
        let slot = Arc::new(Slot { value: Mutex::new(None), waker: AtomicWaker::new() });
        // Declared before the guard, so that it is dropped after it if `make` panics.
        let revocable;
        // Locked before it is registered, so that a concurrent detach waits for the value.
        let mut value = slot.value.lock();
        let (id, member) = {
            let mut live = self.live.lock();
            let live = live.as_mut().map_err(|reason| *reason)?;
            live.next_id += 1;
            live.slots.insert(live.next_id, Arc::<Slot<T>>::clone(&slot));
            (live.next_id, Arc::clone(&live.member))
        };
        revocable = Revocable { slot: Arc::clone(&slot), id, attachment: self.clone() };
        let adjusted = self.durability.map(|level| Arc::new(member.with_durability(level)));
        *value = Some(make(adjusted.unwrap_or(member)));
        drop(value);
        Ok(revocable)
    }

    /// Makes a synchronous call, whose result must not refer to the member.
    pub(crate) fn with<T>(&self, call: impl FnOnce(MemberClient) -> T) -> Result<T, Unavailable> {
        let mut result = None;
        self.hold(|member| result = Some(call(member)))?;
        Ok(result.expect("`hold` calls the closure if it succeeds"))
    }

    /// Runs a future on the caller's task. A detach drops it.
    pub(crate) async fn run<F>(
        &self,
        call: impl FnOnce(MemberClient) -> F,
    ) -> Result<F::Output, Detached>
    where
        F: Future + Send + 'static,
    {
        let future = self.hold(|member| call(member).boxed());
        let future = future.map_err(|reason| Detached { reason, was_started: false })?;
        let output = poll_fn(|context| future.poll(context, |it, context| it.poll_unpin(context)));
        output.await.map_err(|reason| Detached { reason, was_started: true })
    }

    /// Runs a task on the client thread until the member stops or is detached.
    pub(crate) fn spawn<F>(&self, task: impl FnOnce(MemberClient) -> F) -> Result<(), Unavailable>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let runtime = self.live.lock().as_ref().map_err(|reason| *reason)?.runtime.clone();
        self.with(|member| drop(runtime.spawn(task(member).boxed())))
    }

    /// Returns why this run has ended, given that it has.
    pub(crate) fn reason(&self) -> Unavailable {
        self.live.lock().as_ref().err().copied().unwrap_or(Unavailable::Stopped)
    }

    fn revoke(&self, reason: Unavailable) {
        // The lock is released first, because a value may use the attachment as it is dropped.
        let live = std::mem::replace(&mut *self.live.lock(), Err(reason));
        for slot in live.iter().flat_map(|live| live.slots.values()) {
            slot.revoke();
        }
    }
}

struct Slot<T> {
    value: Mutex<Option<T>>,
    waker: AtomicWaker,
}

trait Revoke: Send + Sync {
    fn revoke(&self);
}

impl<T: Send> Revoke for Slot<T> {
    fn revoke(&self) {
        *self.value.lock() = None;
        self.waker.wake();
    }
}

/// A value that refers to the member, and is dropped when the member is detached.
pub(crate) struct Revocable<T> {
    slot: Arc<Slot<T>>,
    id: u64,
    attachment: Attachment,
}

impl<T> Revocable<T> {
    /// Calls `access` on the value, unless it has been revoked.
    pub(crate) fn with<R>(&self, access: impl FnOnce(&mut T) -> R) -> Result<R, Unavailable> {
        self.slot.value.lock().as_mut().map(access).ok_or_else(|| self.attachment.reason())
    }

    /// Polls the value, and also wakes the task when the value is revoked.
    pub(crate) fn poll<R>(
        &self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut T, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<Result<R, Unavailable>> {
        self.slot.waker.register(context.waker());
        self.with(|value| poll(value, context))?.map(Ok)
    }
}

impl<T> Drop for Revocable<T> {
    fn drop(&mut self) {
        // Dropped while it is registered and locked, so that a concurrent detach waits for it.
        *self.slot.value.lock() = None;
        if let Ok(live) = &mut *self.attachment.live.lock() {
            live.slots.remove(&self.id);
        }
    }
}
