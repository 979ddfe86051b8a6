//! The allocator of Tripod's programs, and giving back what it holds beyond what is in use.
//!
//! Every thread has a heap of its own, which keeps freed memory for the next request and looks after
//! it only while the thread allocates. After a burst of writes that is some 20 MB that nobody uses and
//! nobody returns, so threads that come to rest ask for it ([`IdleTracker`]).

/// To be named by a program as its `#[global_allocator]`.
pub use mimalloc::MiMalloc as Allocator;

/// Returns to the system what the calling thread's heap holds and does not use. Takes up to
/// milliseconds; does nothing in a program with another allocator.
#[expect(unsafe_code, reason = "the allocator is written in C")]
pub fn release_memory() {
    // SAFETY: takes a flag and no pointer, and may be called by any thread at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Milliseconds that the allocator waits before it returns a page nobody uses.
const PURGE_DELAY_MS: std::ffi::c_long = 1_000;
/// `mi_option_purge_delay`, which the bindings do not name. Source: `mimalloc.h` of version 2.
const PURGE_DELAY_OPTION: libmimalloc_sys::mi_option_t = 15;

/// Has the allocator keep a freed page for a second instead of its 10 ms: a busy member needs it again
/// by then, and taking a page back costs it a fault and the other processors an interruption. To be
/// called first of all by a program that names [`Allocator`]; does nothing in others.
#[expect(unsafe_code, reason = "the allocator is written in C")]
pub fn set_purge_delay() {
    // SAFETY: stores a number at the place of an option that exists. The table has no lock, but a thread
    // that reads a whole word beside it sees the old number or the new one, and works with either.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY_OPTION, PURGE_DELAY_MS) }
}

/// Times that a thread at rest gives back: what it and others drop after the work is done (the engine
/// syncs and the log is cut up to 5 s later) is freed by then.
const IDLE_RELEASES: u8 = 8;

/// Tells when a thread that has worked is at rest.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdleTracker {
    releases_left: u8,
}

impl IdleTracker {
    /// Notes whether the thread worked since the last call. True for the first calls after work: each
    /// is a time to [`release_memory`].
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
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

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
        // SAFETY: takes one of the options by number.
        let delay = || unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY_OPTION) };
        assert_eq!(delay(), 10, "another version of the allocator numbers its options otherwise");
        set_purge_delay();
        assert_eq!(delay(), PURGE_DELAY_MS);
    }

    /// Bytes of memory that are in this process's pages.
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
