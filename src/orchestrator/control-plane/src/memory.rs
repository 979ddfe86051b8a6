//! The control plane's share of a member's memory limit, and how close the process is to it.
//!
//! The measure is the resident memory of the whole process, so it includes what nobody thought of
//! counting. The control plane gives way before the limit is reached, and leaves the rest to the
//! store. See `docs/kubernetes/tenants.md`.
//!
//! That takes a decision between two steps of work. One step can allocate any amount, and cannot be
//! made to fail, so [`Memory::brake`] stops its thread inside the allocator instead.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tripod_kube_api::status::Status;

use crate::settings::Environment;

/// The most memory that a request body or an object may take in a decoded form.
pub(crate) const DECODED_BYTES_MAX: usize = 32 << 20;
/// How long a measurement is used.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// How often a thread returns its free memory under pressure, which takes some milliseconds.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// A step that has taken less than this fraction of the limit is not the cause of a shortage.
const STEP_DIVISOR: u64 = 32;
/// How long work that was dropped for lack of memory waits, and how long `status` reports that.
const RESTART_DELAY: Duration = Duration::from_secs(10);
const REPORT_PERIOD: Duration = Duration::from_secs(60);

// The limit of the step that this thread runs.
thread_local!(static BRAKED: RefCell<Option<Arc<Memory>>> = const { RefCell::new(None) });

/// How close the process is to its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// Below half of it.
    #[default]
    None,
    /// What can be rebuilt is dropped, and heavy flows and namespaces are refused.
    High,
    /// Above two thirds. Only administrators, heartbeats and health checks are served, and the
    /// connections of the heaviest flows are closed.
    Critical,
}

#[derive(Debug, Default)]
struct Sample {
    at: Option<Instant>,
    resident_bytes: u64,
    warned_at: Option<Instant>,
    dropped_at: Option<Instant>,
}

/// A memory limit, and the last measurement. By default, there is no limit.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    limit: Option<(u64, Arc<dyn Environment>)>,
    sample: Mutex<Sample>,
    stalled_threads: AtomicUsize,
}

/// Runs a step of decoding a body, and fails with status 413 if it has kept too much memory.
pub(crate) fn within_decoded_limit<T>(step: impl FnOnce() -> T) -> Result<T, Status> {
    let (result, allocated) = tripod_allocator::measure(step);
    let bytes = allocated.net.max(0).unsigned_abs();
    if bytes > DECODED_BYTES_MAX {
        return Err(Status::entity_too_large(&format!(
            "the body takes {bytes} bytes of memory when it is decoded, but the limit is \
             {DECODED_BYTES_MAX}; shorten its lists"
        )));
    }
    Ok(result)
}

fn is_due(last: Option<Instant>, now: Instant, interval: Duration) -> bool {
    last.is_none_or(|last| now >= last + interval)
}

impl Memory {
    pub(crate) fn new(limit_bytes: u64, environment: Arc<dyn Environment>) -> Self {
        Self { limit: Some((limit_bytes, environment)), ..Self::default() }
    }

    pub(crate) fn limit_bytes(&self) -> u64 {
        self.limit.as_ref().map_or(u64::MAX, |(bytes, _)| *bytes)
    }

    /// Returns the limit divided by `divisor`.
    pub(crate) fn share(&self, divisor: u64) -> usize {
        usize::try_from(self.limit_bytes() / divisor).unwrap_or(usize::MAX)
    }

    /// Returns the memory from which a flow or a namespace is heavy.
    pub(crate) fn heavy_bytes(&self) -> usize {
        self.share(128)
    }

    /// Measures the pressure. Unless there is none, the calling thread also returns its free memory.
    pub(crate) fn pressure(&self) -> Pressure {
        thread_local!(static RELEASED_AT: Cell<Option<Instant>> = const { Cell::new(None) });
        let level = self.level();
        if level > Pressure::None && is_due(RELEASED_AT.get(), Instant::now(), RELEASE_INTERVAL) {
            RELEASED_AT.set(Some(Instant::now()));
            tripod_allocator::release_memory();
        }
        level
    }

    /// Only measures the pressure, as a thread of the store must.
    pub(crate) fn level(&self) -> Pressure {
        tripod_allocator::unwatched(|| self.measure())
    }

    fn measure(&self) -> Pressure {
        let Some((limit_bytes, environment)) = &self.limit else { return Pressure::None };
        let now = Instant::now();
        let mut sample = self.sample.lock();
        if is_due(sample.at, now, SAMPLE_INTERVAL) {
            (sample.at, sample.resident_bytes) = (Some(now), environment.resident_bytes());
        }
        let resident_bytes = sample.resident_bytes;
        if resident_bytes < limit_bytes / 2 {
            return Pressure::None;
        }
        if is_due(sample.warned_at, now, WARNING_INTERVAL) {
            sample.warned_at = Some(now);
            tracing::warn!(
                resident_bytes,
                limit_bytes,
                "over half of the memory limit is in use, so the Kubernetes API refuses work; \
                 delete objects, or raise --memory-limit-bytes"
            );
        }
        if resident_bytes < limit_bytes / 3 * 2 { Pressure::High } else { Pressure::Critical }
    }

    /// Returns whether `bytes` reach the last eighth of the limit, which is the store's.
    fn is_full(&self, bytes: u64) -> bool {
        bytes >= self.limit_bytes() / 8 * 7
    }

    /// Runs a step. If that is large, its thread sleeps instead of taking the store's memory.
    pub(crate) fn brake<T>(self: &Arc<Self>, step: impl FnOnce() -> T) -> T {
        let outer = BRAKED.replace(Some(Arc::clone(self)));
        let hook = |bytes| BRAKED.with_borrow(|it| it.iter().for_each(|it| it.wait_for(bytes)));
        let result = tripod_allocator::watch(self.share(STEP_DIVISOR), hook, step);
        BRAKED.set(outer);
        result
    }

    /// Runs a task with the brake on each step.
    pub(crate) async fn braked<F: Future>(self: Arc<Self>, work: F) -> F::Output {
        let mut work = Box::pin(work);
        poll_fn(|context| self.brake(|| work.as_mut().poll(context))).await
    }

    fn wait_for(&self, bytes: usize) {
        let Some((limit_bytes, environment)) = &self.limit else { return };
        let fits = || !self.is_full(environment.resident_bytes() + bytes as u64);
        if fits() {
            return;
        }
        self.stalled_threads.fetch_add(1, Relaxed);
        let checks_per_warning = WARNING_INTERVAL.as_millis() / RELEASE_INTERVAL.as_millis();
        for check in (0..checks_per_warning).cycle() {
            tripod_allocator::release_memory();
            if fits() {
                break;
            }
            if check == checks_per_warning / 10 {
                let thread = std::thread::current();
                tracing::error!(thread = thread.name(), limit_bytes, "{STALLED}");
            }
            std::thread::sleep(RELEASE_INTERVAL);
        }
        self.stalled_threads.fetch_sub(1, Relaxed);
    }

    /// Returns whether a thread sleeps in [`Self::brake`], perhaps with locks of the control plane.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_threads.load(Relaxed) > 0
    }

    /// Runs work that can start over, with the brake on each step. If memory is full, drops it, which
    /// frees what it has gathered, and returns `None` after a delay.
    pub(crate) async fn run_until_full<F: Future>(self: &Arc<Self>, work: F) -> Option<F::Output> {
        let output = {
            let mut work = pin!(work);
            poll_fn(|context| {
                let is_critical = self.level() == Pressure::Critical;
                if is_critical && self.is_full(self.sample.lock().resident_bytes) {
                    return Poll::Ready(None);
                }
                self.brake(|| work.as_mut().poll(context)).map(Some)
            })
            .await
        };
        if output.is_none() {
            self.sample.lock().dropped_at = Some(Instant::now());
            tripod_allocator::release_memory();
            tracing::error!("{DROPPED}; delete objects, or raise --memory-limit-bytes");
            tokio::time::sleep(RESTART_DELAY).await;
        }
        output
    }

    /// Says what has stopped for lack of memory, if anything.
    pub(crate) fn stoppage(&self) -> Option<&'static str> {
        let has_dropped = !is_due(self.sample.lock().dropped_at, Instant::now(), REPORT_PERIOD);
        self.is_stalled().then_some(STALLED).or(has_dropped.then_some(DROPPED))
    }
}

const STALLED: &str = "a Kubernetes request or controller is halted, because it would exceed the memory \
    limit; if this lasts, restart the member, with --safe-mode if it happens again";
const DROPPED: &str = "the Kubernetes controllers are restarting, because memory was full";

#[cfg(test)]
pub(crate) mod tests {
    use std::{alloc::System, hint::black_box, sync::atomic::AtomicU64, thread};

    use futures::FutureExt as _;

    use super::*;
    use crate::Metered;

    #[global_allocator]
    static ALLOCATOR: Metered<System> = Metered(System);

    #[derive(Debug, Default)]
    struct Process(AtomicU64);

    impl Environment for Process {
        fn unix_time(&self) -> Duration {
            Duration::ZERO
        }

        fn random(&self) -> u64 {
            0
        }

        fn resident_bytes(&self) -> u64 {
            self.0.load(Relaxed)
        }
    }

    /// Returns a limit of 1,000 MiB, and a function that sets the MiB in use.
    pub(crate) fn limited() -> (Arc<Memory>, impl Fn(u64)) {
        let process = Arc::new(Process::default());
        let memory = Arc::new(Memory::new(1000 << 20, process.clone()));
        (Arc::clone(&memory), move |mib| {
            process.0.store(mib << 20, Relaxed);
            memory.sample.lock().at = None;
        })
    }

    #[test]
    fn only_a_large_step_waits_until_there_is_room() {
        let (memory, set_mib) = limited();
        let allocate = |mib: usize| drop(black_box(Vec::<u8>::with_capacity(mib << 20)));
        set_mib(830);
        memory.brake(|| allocate(40));
        set_mib(900);
        memory.brake(|| allocate(30));
        memory.brake(|| tripod_allocator::unwatched(|| allocate(40)));
        allocate(40);
        set_mib(840);
        thread::scope(|scope| {
            let step = scope.spawn(|| memory.brake(|| allocate(40)));
            while !memory.is_stalled() {
                assert!(!step.is_finished());
                thread::yield_now();
            }
            assert_eq!(memory.stoppage(), Some(STALLED));
            set_mib(100);
        });
        assert_eq!(memory.stoppage(), None);
    }

    #[tokio::test]
    async fn work_is_dropped_when_memory_is_full() {
        let (memory, set_mib) = limited();
        let state = Arc::new(std::future::pending::<()>());
        let held = Arc::clone(&state);
        let mut run = Box::pin(memory.run_until_full(async move { (*held).clone().await }));
        for (mib, references) in [(870, 2), (880, 1)] {
            set_mib(mib);
            assert_eq!(run.as_mut().now_or_never(), None);
            assert_eq!(Arc::strong_count(&state), references);
        }
        assert_eq!(memory.stoppage(), Some(DROPPED));
    }
}
