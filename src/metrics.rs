//! Member metrics in the Prometheus text format. Metrics with etcd's semantics use etcd's names,
//! and the rest are named `tripod_*`.
//!
//! There is no global registry. Each component owns its counters and a scrape reads them, which
//! keeps members in the same process separate. etcd metrics that have no accurate equivalent are
//! omitted. `docs/metrics.md` lists both.

mod backups;
pub(crate) mod calls;
mod certificates;
mod components;
mod families;
mod process;
mod reports;
mod sites;
mod text;

pub(crate) use self::{
    families::{HealthCounts, MetricsSource},
    text::CONTENT_TYPE,
};
