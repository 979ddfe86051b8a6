//! The global allocator of Tripod's binaries, and helpers that measure and release memory.
//!
//! Each thread has its own heap, which caches freed memory and trims that cache only while the
//! thread allocates. A burst of writes leaves about 20 MB cached, so threads release it explicitly
//! when they become idle ([`IdleTracker`]).

mod meter;

pub use meter::{Allocated, Metered, is_metered, measure, unwatched, watch};

/// The allocator for a binary to declare as its `#[global_allocator]`, within [`Metered`].
#[cfg(feature = "mimalloc")]
pub use mimalloc::MiMalloc as Allocator;

/// Releases the unused memory of the calling thread's heap to the OS. Can take a few milliseconds.
/// Has no effect if the process uses another allocator.
pub fn release_memory() {
    #[cfg(feature = "mimalloc")]
    #[expect(unsafe_code, reason = "the allocator is written in C")]
    // SAFETY: takes a flag and no pointer, and may be called by any thread at any time.
    unsafe {
        libmimalloc_sys::mi_collect(true);
    }
}

/// Milliseconds the allocator waits before it releases an unused page.
#[cfg(feature = "mimalloc")]
const PURGE_DELAY_MS: std::ffi::c_long = 1_000;
/// `mi_option_purge_delay`, which the bindings do not export. Source: `mimalloc.h`, version 2.
#[cfg(feature = "mimalloc")]
const PURGE_DELAY_OPTION: libmimalloc_sys::mi_option_t = 15;

/// Keeps freed pages for one second instead of the default 10 ms. A busy member reuses them within
/// that time, and remapping a page costs a page fault and interrupts the other CPUs. Call this at
/// startup. Has no effect unless the process uses [`Allocator`].
#[expect(unsafe_code, reason = "the allocator is written in C")]
#[cfg(feature = "mimalloc")]
pub fn set_purge_delay() {
    // SAFETY: sets a valid option to an integer. The option table is not locked, but a concurrent
    // word-sized read sees either the old or the new value, and both are valid.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY_OPTION, PURGE_DELAY_MS) }
}

/// Number of times an idle thread releases memory. Repeating covers memory that is freed late: the
/// engine sync and the log purge follow a write by up to 5 s.
const IDLE_RELEASES: u8 = 8;

/// Detects when a busy thread has become idle.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdleTracker {
    releases_left: u8,
}

impl IdleTracker {
    /// Records whether the thread was busy since the last call. Returns true for the first few idle
    /// calls, each of which should be followed by [`release_memory`].
    #[must_use]
    pub fn should_release(&mut self, was_busy: bool) -> bool {
        if was_busy {
            self.releases_left = IDLE_RELEASES;
            return false;
        }
        let should_release = self.releases_left > 0;
        self.releases_left = self.releases_left.saturating_sub(1);
        should_release
    }
}

#[cfg(test)]
#[cfg(feature = "mimalloc")]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Metered<Allocator> = Metered(Allocator);

    #[test]
    fn measures_what_is_kept_and_the_peak_of_nested_work() {
        let ((kept, inner), outer) = measure(|| {
            drop(std::hint::black_box(vec![0_u8; 5000]));
            measure(|| {
                let mut kept = Vec::<u8>::with_capacity(1000);
                kept.shrink_to(100);
                kept
            })
        });
        assert_eq!((inner.net, inner.peak, outer.net, outer.peak), (100, 1000, 100, 5000));
        assert_eq!(measure(|| drop(kept)).1, Allocated { net: -100, peak: 0 });
    }

    #[test]
    fn releases_a_few_times_after_becoming_idle() {
        let mut tracker = IdleTracker::default();
        let mut poll = |was_busy: &[bool]| -> Vec<bool> {
            was_busy.iter().map(|was_busy| tracker.should_release(*was_busy)).collect()
        };
        assert_eq!(poll(&[false, true, true]), [false; 3]);
        assert_eq!(
            poll(&[false; 10]).iter().filter(|due| **due).count(),
            usize::from(IDLE_RELEASES)
        );
        assert_eq!(poll(&[false]), [false]);
        assert_eq!(poll(&[true, false, true, false]), [false, true, false, true]);
    }

    #[test]
    #[expect(unsafe_code, reason = "the allocator is written in C")]
    fn sets_the_purge_delay_option() {
        // SAFETY: reads a valid option.
        let delay = || unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY_OPTION) };
        assert_eq!(delay(), 10, "this allocator version numbers its options differently");
        set_purge_delay();
        assert_eq!(delay(), PURGE_DELAY_MS);
    }

    /// Returns the resident set size of this process.
    fn resident_bytes() -> usize {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
        statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
    }

    #[test]
    fn releases_freed_memory_only() {
        const BLOCKS: usize = 40_000;
        const BLOCK_BYTES: usize = 1_000;
        let mut blocks: Vec<Vec<u8>> = (0..BLOCKS).map(|_| vec![7; BLOCK_BYTES]).collect();
        let peak = resident_bytes();
        blocks.truncate(10);
        release_memory();
        let remaining = resident_bytes();
        assert!(remaining + BLOCKS * BLOCK_BYTES / 2 < peak, "{peak} and then {remaining} bytes");
        assert!(blocks.iter().flatten().all(|byte| *byte == 7));
    }
}
