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
//! | Configure storage, ports, TLS and clustering | [`Builder`], [`Config`] |
//! | Read and write keys | [`Client`] |
//! | Run transactions | [`Txn`] |
//! | Watch for changes | [`Watcher`], [`ListWatcher`] |
//! | Expire keys | [`Client::lease_grant`] |
//! | Use locks and leader election | [`Client::lock`], [`Client::campaign`] |
//! | Manage members, users and snapshots | [`admin`] |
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
//! | `cli` (default) | all of the above, and the `tripod` binary |

pub mod config;
#[cfg(feature = "centers")]
pub mod deployment;
mod durability;
mod embed;

// Internal modules, shared with the binary, tests and benchmarks. They are not a stable API.
#[doc(hidden)]
pub mod audit;
#[doc(hidden)]
pub mod auth;
#[doc(hidden)]
pub mod backup;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod bench;
#[doc(hidden)]
pub mod centers;
#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod encryption;
#[doc(hidden)]
pub mod etcd;
#[doc(hidden)]
pub mod fs;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod net;
mod role;
#[doc(hidden)]
pub mod server;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod table;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod undo;
#[doc(hidden)]
pub mod version;

pub use bytes::Bytes;
#[doc(inline)]
pub use client::{
    CasOutcome, Client, ClientResult, ElectionObserver, Error, Header, LeaderKey, LeaseTimeToLive,
    ListWatcher, Listing, WatchEvent, prefix_end,
    watch::{WatchError, WatchRequest, WatchUpdate, Watcher},
};
#[doc(inline)]
pub use config::Config;
pub use durability::{Durability, WhenSiteLost};
pub use embed::{Builder, Tripod};
#[cfg(feature = "grpc-client")]
#[doc(inline)]
pub use etcd::proto;
#[doc(inline)]
pub use server::{StartError, State};
/// An atomic if/then/else over keys, run with [`Client::txn`].
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::{Compare, CompareResult, CompareTarget, Put, Txn};
///
/// // Create the key only if it does not exist.
/// let create = Txn::default()
///     .when(Compare::new("owner", CompareResult::Equal, CompareTarget::Version(0)))
///     .and_then(Put::new("owner", "alice"));
/// assert!(client.txn(create.clone()).await?.1.succeeded);
/// assert!(!client.txn(create).await?.1.succeeded);
/// # tripod.shutdown().await?;
/// # Ok(())
/// # }
/// ```
pub use tripod_storage::command::Txn;
pub use tripod_storage::{
    KeyValue, LeaseId, Rejected, Revision,
    command::{
        Compare, CompareResult, CompareTarget, DeleteRange, DeleteRangeResponse, Event, EventKind,
        Put, PutResponse, Range, RangeResponse, TxnOp, TxnOpResponse, TxnResponse,
    },
    mvcc::validate::ValidationError,
    watch::Filters as WatchFilters,
};

/// Types used by the membership, authentication and maintenance methods of [`Client`].
pub mod admin {
    pub use tripod_raft::{Error as RaftError, LeaderState, Leadership, ReplicationLag, SiteLoss};
    pub use tripod_storage::{
        Error as StorageError,
        auth::{Caller, PasswordHash, Permission},
        command::{AlarmAction, AlarmKind},
    };

    #[doc(inline)]
    pub use crate::{
        auth::TokenError,
        client::{
            AuthStatus, DowngradeError, Identity, KvHash, Limits, MemberInfo, MembershipError,
            Snapshot, Status,
        },
        role::{ClientRole, RoleDenied},
    };
}

/// Access to Kubernetes objects, and custom controllers. See [`Builder::orchestrator`] and
/// `examples/controller.rs`.
#[cfg(feature = "kubernetes")]
pub mod orchestrator {
    pub use tripod_control_plane::{
        cache, k8s_openapi, object, objects, registry, resources,
        runtime::controller,
        store::WriteDurability,
        strategy::{DeleteOptions, Subresource},
    };
}

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
