//! Measures what the calling thread allocates, and reports work that keeps growing.
//!
//! Memory that another thread frees is not subtracted, so a measurement suits a piece of work, and
//! not the lifetime of a thread.

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
};

/// How much more watched work allocates before its hook is called again.
const HOOK_INTERVAL_BYTES: isize = 1 << 20;

/// Wraps a global allocator, so that [`measure`] works.
#[derive(Debug)]
pub struct Metered<A>(pub A);

thread_local! {
    /// Bytes allocated less bytes freed, and the highest such value. Without a destructor, it can
    /// be used at any point of a thread's life.
    static METER: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
    /// The level above which an allocation calls the hook.
    static ALARM: Cell<isize> = const { Cell::new(isize::MAX) };
    static HOOK: Cell<fn(usize)> = const { Cell::new(drop) };
}

#[inline]
fn record(bytes: isize) {
    let (level, peak) = METER.get();
    let level = level.wrapping_add(bytes);
    METER.set((level, peak.max(level)));
    if bytes > 0 && level > ALARM.get() {
        call_hook(bytes.unsigned_abs());
    }
}

#[cold]
fn call_hook(bytes: usize) {
    // The hook may allocate, and an allocator must not unwind.
    ALARM.set(isize::MAX);
    std::mem::forget(std::panic::catch_unwind(|| HOOK.get()(bytes)));
    ALARM.set(METER.get().0.saturating_add(HOOK_INTERVAL_BYTES));
}

/// Runs `work`. Once it holds `bytes` more than at its start, and after each further MiB, calls
/// `hook` with the size of the allocation that is about to be made. The hook can block, but it cannot
/// fail the allocation. It is never called unless the global allocator is [`Metered`].
pub fn watch<T>(bytes: usize, hook: fn(usize), work: impl FnOnce() -> T) -> T {
    struct Restore(isize, fn(usize));
    impl Drop for Restore {
        fn drop(&mut self) {
            ALARM.set(self.0);
            HOOK.set(self.1);
        }
    }
    let alarm = METER.get().0.saturating_add_unsigned(bytes);
    let _restore = Restore(ALARM.replace(alarm), HOOK.replace(hook));
    work()
}

/// Runs `work` without the hook of [`watch`], for example because it holds a lock that others need.
pub fn unwatched<T>(work: impl FnOnce() -> T) -> T {
    watch(usize::MAX, drop, work)
}

#[expect(unsafe_code, reason = "a global allocator")]
// SAFETY: each method passes its arguments and the result on unchanged, and `record` does not unwind.
// Its hook runs before the inner allocator is entered, so it may allocate.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Metered<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(layout.size().cast_signed());
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(layout.size().cast_signed());
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        record(-layout.size().cast_signed());
        unsafe { self.0.dealloc(pointer, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record(size.cast_signed() - layout.size().cast_signed());
        unsafe { self.0.realloc(pointer, layout, size) }
    }
}

/// What a piece of work allocated, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocated {
    /// At its end. Negative if it freed more than it allocated.
    pub net: isize,
    /// At most.
    pub peak: usize,
}

/// Runs `work`, and returns what it allocated. That is zero unless the global allocator is
/// [`Metered`]. Calls may be nested.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, Allocated) {
    let (start, outer_peak) = METER.get();
    METER.set((start, start));
    let result = work();
    let (end, peak) = METER.get();
    METER.set((end, peak.max(outer_peak)));
    let peak = peak.wrapping_sub(start).max(0).cast_unsigned();
    (result, Allocated { net: end.wrapping_sub(start), peak })
}

/// Returns whether the global allocator is [`Metered`].
#[must_use]
pub fn is_metered() -> bool {
    measure(|| std::hint::black_box(Box::new(0_u8))).1.peak > 0
}
