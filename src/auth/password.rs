//! Runs bcrypt off the serving threads, so that a flood of logins cannot starve other requests.
//!
//! Hashing uses at most half of the CPUs. Up to [`QUEUE_MAX`] logins are queued and the rest are
//! rejected. A canceled call frees its queue slot.
//!
//! As in etcd 3.5, only the first 72 bytes of a password are significant.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::sync::Semaphore;
use tripod_storage::auth::PasswordHash;

/// Maximum running or queued logins: about six seconds of work on one CPU at the default cost.
const QUEUE_MAX: usize = 64;

/// The hashing queue is full. Retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("etcdserver: too many requests")]
pub(crate) struct Busy;

/// A bcrypt hasher with bounded concurrency and a bounded queue.
#[derive(Debug)]
pub(crate) struct Hasher {
    cost: u32,
    permits: Arc<Semaphore>,
    queued: Arc<AtomicUsize>,
}

/// Frees a queue slot when dropped.
struct QueueSlot(Arc<AtomicUsize>);

impl Drop for QueueSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Hasher {
    pub(super) fn new(cost: u32) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let permits = Arc::new(Semaphore::new((cpus / 2).max(1)));
        Self { cost, permits, queued: Arc::default() }
    }

    /// Hashes a password.
    ///
    /// # Errors
    /// Returns [`Busy`] if the queue is full.
    pub(crate) async fn hash(&self, password: String) -> Result<PasswordHash, Busy> {
        let cost = self.cost;
        let hashed = self.run(move || bcrypt::hash(password, cost)).await?;
        // This cannot fail in practice: the cost was validated, and the OS supplies the salt.
        hashed.map(PasswordHash::new).map_err(|_| Busy)
    }

    /// Returns whether `password` matches `hash`.
    ///
    /// # Errors
    /// Returns [`Busy`] if the queue is full.
    pub(crate) async fn verify(
        &self,
        password: Arc<str>,
        hash: PasswordHash,
    ) -> Result<bool, Busy> {
        self.run(move || {
            let hash = hash.as_str().unwrap_or_default();
            bcrypt::verify(password.as_bytes(), hash).unwrap_or(false)
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Busy> {
        let queue_slot = self.reserve_slot()?;
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| Busy)?;
        // A blocking task outlives a canceled caller, so it owns the permit and the queue slot.
        let task = tokio::task::spawn_blocking(move || {
            let _held = (permit, queue_slot);
            work()
        });
        task.await.map_err(|_| Busy)
    }

    fn reserve_slot(&self) -> Result<QueueSlot, Busy> {
        let queue_slot = QueueSlot(Arc::clone(&self.queued));
        if self.queued.fetch_add(1, Ordering::AcqRel) < QUEUE_MAX {
            return Ok(queue_slot);
        }
        drop(queue_slot);
        Err(Busy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn verifies_only_the_matching_password() {
        let hasher = Hasher::new(4);
        for password in ["p", "", "a\0b", &"x".repeat(100)] {
            let hash = hasher.hash(password.to_owned()).await.unwrap();
            let verify = |password: &str| hasher.verify(password.into(), hash.clone());
            assert!(verify(password).await.unwrap());
            assert!(!verify("another").await.unwrap());
            assert!(!verify(&format!("a{password}")).await.unwrap());
        }
        for malformed in ["", "$2b$10$", "no hash"] {
            let malformed = PasswordHash::new(malformed.to_owned());
            assert!(!hasher.verify("p".into(), malformed).await.unwrap());
        }
    }

    #[tokio::test]
    async fn queue_is_bounded_and_cancellation_frees_a_slot() {
        fn noop() {}
        let hasher = Hasher::new(4);
        let all_permits = Arc::clone(&hasher.permits)
            .acquire_many_owned(u32::try_from(hasher.permits.available_permits()).unwrap())
            .await
            .unwrap();
        let mut waiting: Vec<_> = (0..QUEUE_MAX).map(|_| Box::pin(hasher.run(noop))).collect();
        for login in &mut waiting {
            assert!(futures::poll!(login.as_mut()).is_pending());
        }
        assert_eq!(hasher.run(noop).await, Err(Busy));
        drop(waiting.pop());
        let mut next = Box::pin(hasher.run(noop));
        assert!(futures::poll!(next.as_mut()).is_pending(), "a slot was freed");
        drop(all_permits);
        waiting.push(next);
        for result in futures::future::join_all(waiting).await {
            assert_eq!(result, Ok(()));
        }
        assert_eq!(hasher.queued.load(Ordering::Acquire), 0);
    }
}
