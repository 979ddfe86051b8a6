//! Arguments of `snapshot` and `make-mirror`.

use clap::{Args, Subcommand};

use super::Positional;

#[derive(Debug, Subcommand)]
pub(in crate::ctl) enum SnapshotCommand {
    /// Save a snapshot of one server into FILE
    Save(FileName),
    /// Show the hash, revision and size of a snapshot file
    Status(FileName),
    /// Create a member data directory from a snapshot file
    Restore(RestoreArgs),
}

/// A file argument. The command checks the argument count, to match etcdctl's error messages.
#[derive(Clone, Debug, Args)]
pub(in crate::ctl) struct FileName {
    #[arg(value_name = "FILE")]
    pub(in crate::ctl) args: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(in crate::ctl) struct MirrorArgs {
    #[command(flatten)]
    pub(in crate::ctl) destination: Positional,
    /// Key prefix to mirror; empty mirrors all keys
    #[arg(long, default_value = "")]
    pub(in crate::ctl) prefix: String,
    /// Key prefix at the destination; empty uses --prefix
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_prefix: String,
    /// Strip the prefix from keys at the destination
    #[arg(long)]
    pub(in crate::ctl) no_dest_prefix: bool,
    /// Skip the initial copy and mirror changes starting at this revision
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(in crate::ctl) rev: i64,
    /// Maximum number of operations per destination transaction
    #[arg(long, default_value_t = 128)]
    pub(in crate::ctl) max_txn_ops: u64,
    /// Destination credentials as NAME:PASSWORD, or NAME with --dest-password
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_user: String,
    /// Password for --dest-user
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_password: String,
    /// CA bundle for verifying the destination's certificate
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_cacert: String,
    /// Client certificate for the destination
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_cert: String,
    /// Private key for --dest-cert
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_key: String,
    /// Use plaintext for the destination connection
    #[arg(long, default_value = "true")]
    pub(in crate::ctl) dest_insecure_transport: bool,
}

#[derive(Clone, Debug, Args)]
pub(in crate::ctl) struct RestoreArgs {
    #[command(flatten)]
    pub(in crate::ctl) file: FileName,
    /// Data directory to create; empty uses NAME.etcd
    #[arg(long, default_value = "")]
    pub(in crate::ctl) data_dir: String,
    /// WAL directory; empty places the WAL in the data directory
    #[arg(long, default_value = "")]
    pub(in crate::ctl) wal_dir: String,
    /// The new member's name
    #[arg(long, default_value = "default")]
    pub(in crate::ctl) name: String,
    /// Members of the new cluster, as comma-separated NAME=URL pairs
    #[arg(long, default_value = "default=http://localhost:2380")]
    pub(in crate::ctl) initial_cluster: String,
    /// Ignored; Tripod does not memory-map its data
    #[arg(long, default_value_t = 0, hide = true)]
    pub(in crate::ctl) initial_memory_map_size: u64,
    /// Token of the new cluster
    #[arg(long, default_value = "etcd-cluster")]
    pub(in crate::ctl) initial_cluster_token: String,
    /// The new member's peer URLs
    #[arg(long, default_value = "http://localhost:2380")]
    pub(in crate::ctl) initial_advertise_peer_urls: String,
    /// Allow a file without a checksum, such as a copy of member/snap/db
    #[arg(long)]
    pub(in crate::ctl) skip_hash_check: bool,
    /// Increase the revision by this amount; 0 keeps the revisions and the history, which is safe only
    /// if nothing was written after the snapshot [default: past any that clients have seen]
    #[arg(long)]
    pub(in crate::ctl) bump_revision: Option<u64>,
    /// Mark history up to the bumped revision as compacted; required with --bump-revision
    #[arg(long)]
    pub(in crate::ctl) mark_compacted: bool,
}
