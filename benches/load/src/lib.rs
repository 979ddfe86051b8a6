//! Load generator and benchmarks for etcd-compatible endpoints.
//!
//! The load generator shares the machine's cores with the server under test, so it must be cheap.
//! Its custom HTTP/2 and HTTP/1.1 clients (`wire`) use a few microseconds of CPU time per request;
//! general-purpose client libraries use about 70 and would become the bottleneck. The generator's
//! own cost is measured and printed with each result.
//!
//! - [`load`] runs one closed-loop workload, with one request in flight per client;
//! - [`verify`] reads back the data written by a run;
//! - [`compare`] alternates between upstream etcd and a candidate;
//! - [`large`] measures maintenance and recovery with a large store;
//! - [`watch`] measures event delivery to many watchers;
//! - [`orchestrator`] measures pod scheduling throughput.
//!
//! Password authentication is intentionally not supported.

pub mod compare;
pub mod large;
pub mod load;
mod members;
pub mod orchestrator;
pub mod output;
pub mod plan;
mod process;
mod progress;
mod render;
mod rpc;
mod stats;
pub mod verify;
pub mod watch;
mod wire;

pub use load::{Observer, run};
pub use plan::{Op, Plan, Protocol, StopCondition};
pub use progress::Progress;
pub use stats::{FailureCount, Latency, Summary};
