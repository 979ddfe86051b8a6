//! Limits how many tests of one process run clusters at the same time.
//!
//! libtest starts one test per core, but all of them share one disk and one open file limit.

use parking_lot::{Condvar, Mutex};

const TESTS_MAX: usize = 4;

static RUNNING: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static PERMIT: Permit = Permit::acquire();
}

struct Permit;

impl Permit {
    fn acquire() -> Self {
        let mut running = RUNNING.lock();
        RELEASED.wait_while(&mut running, |running| *running >= TESTS_MAX);
        *running += 1;
        Self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *RUNNING.lock() -= 1;
        RELEASED.notify_one();
    }
}

/// Blocks until the calling test may start clusters. The permit lasts until its thread exits.
pub fn acquire_permit() {
    PERMIT.with(|_| ());
}
