//! Tests the plain HTTP APIs, `/v2` and `/kv`, against one member.

mod kv;
mod truncated;
mod users;
mod v2;

use std::time::{Duration, Instant};

fn default_deadline() -> Instant {
    Instant::now() + Duration::from_secs(20)
}
