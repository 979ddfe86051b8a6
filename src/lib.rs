//! An embedded, etcd-compatible key-value store on Raft.
//!
//! [`Tripod`] runs a cluster member inside your application, and its [`Client`] offers the etcd v3
//! API as async calls.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use tripod::Tripod;
//!
//! let tripod = Tripod::builder().in_memory().start().await?;
//! let client = tripod.client();
//! client.set("greeting", "hello").await?;
//! assert_eq!(client.get("greeting").await?.unwrap().value, "hello");
//! tripod.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | Task | Start at |
//! |---|---|
//! | Configure storage, ports, TLS and clustering | [`Builder`], [`Tls`], [`Config`] |
//! | Wait for a cluster, or join one | [`Tripod::wait_ready`], [`State`], [`Builder::join`] |
//! | Run in three data centers, promote and fail back | the `deployment` module |
//! | Read and write keys | [`Client`], [`Range`], [`Put`], [`Delete`] |
//! | Write atomically, or compare and swap | [`Txn`], [`Compare`], [`Client::put_if`] |
//! | Watch for changes | [`Client::watch`], [`Watch`] |
//! | Keep a copy of a prefix up to date | [`ListWatcher`] |
//! | Expire keys | [`Client::lease_grant`], [`Session`] |
//! | Take a lock | [`Session::lock`], [`LockGuard`] |
//! | Elect a leader | [`Session::campaign`], [`LeaderGuard`], [`Client::observe`] |
//! | Decide whether to retry | [`Error`], [`Retry`] |
//! | Survive the loss of a site | [`Durability`], [`Client::with_durability`] |
//! | Manage members, users, alarms and snapshots | [`admin`] |
//!
//! [`Client`] talks only to the member in its own process. To reach a cluster from elsewhere, serve
//! [`Builder::client_urls`] and use the [`etcd-client`](https://docs.rs/etcd-client) crate.
//!
//! # Cargo features
//!
//! With `default-features = false` you get only the store. The library never sets a global
//! allocator.
//!
//! | Feature | Adds |
//! |---|---|
//! | `kubernetes` | the Kubernetes API server, scheduler and controllers (`orchestrator`) |
//! | `centers` | manifests, rendered configuration files, promotion and failback (`deployment`) |
//! | `dns-discovery` | cluster bootstrap from DNS SRV records |
//! | `grpc-client` | tonic clients for remote etcd-compatible servers (`proto`) |
//! | `s3` | scheduled backups to S3-compatible storage |
//! | `cli` | the `tripod` binary, and all of the above except `kubernetes` |
//! | `agent` | `kubernetes`, and the binary's Kubernetes commands, such as the node agent |
//!
//! The default is all of them.

mod api;
mod audit;
mod auth;
pub mod config;
#[cfg(feature = "centers")]
pub mod deployment;
mod embed;
mod etcd;
mod metrics;

// Internal modules, shared with the binary. They are not a stable API.
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod centers;
#[doc(hidden)]
pub mod encryption;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod operations;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod service;
#[doc(hidden)]
pub mod version;

#[cfg(feature = "testing")]
#[doc(hidden)]
pub use etcd::json;

pub use api::{
    CasOutcome, Client, Compare, CompareOp, Delete, DeleteResponse, ElectionObserver, Error,
    ErrorKind, Event, EventKind, Header, KeyValue, LeaderGuard, Lease, LeaseId, LeaseStatus,
    ListUpdate, ListWatcher, LockGuard, Lost, MemberId, Put, PutResponse, Range, RangeResponse,
    Retry, Revision, Session, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, TxnResponse,
    Unavailable, Watch, WatchResponse, Watcher,
};
pub use bytes::Bytes;
#[doc(inline)]
pub use config::{Config, Tls};
pub use embed::{Builder, MemberError, MemberErrorKind, Tripod};
#[doc(inline)]
pub use server::State;
pub use tripod_common::durability::{Durability, WhenSiteLost};
#[cfg(feature = "grpc-client")]
#[doc(inline)]
pub use tripod_proto as proto;

/// Types used by the membership, authentication and maintenance methods of [`Client`].
pub mod admin {
    pub use crate::api::{
        auth::{Access, Login, Permission},
        cluster::{LeaderState, Leadership, Member, MemberRole},
        maintenance::{Alarm, AlarmKind, SiteLoss, Snapshot, Status},
        quota::{Quota, QuotaStatus},
    };
    pub use tripod_common::role::ClientRole;
}

/// Access to Kubernetes objects, and custom controllers. See [`Builder::orchestrator`] and
/// `examples/controller.rs`.
#[cfg(feature = "kubernetes")]
pub mod orchestrator {
    pub use tripod_control_plane::{
        Metered, cache, k8s_openapi, object, objects,
        objects::{kinds::Resource, status::Status},
        resources,
        runtime::controller,
        strategy::DeleteOptions,
    };

    pub use crate::embed::registry::{Changes, Registry};
}

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
