//! Arguments of `snapshot` and `make-mirror`.

use clap::{Args, Subcommand};

use super::Positional;

#[derive(Debug, Subcommand)]
pub(in crate::ctl) enum SnapshotCommand {
    /// Save a snapshot of one server into FILE
    Save(FileName),
    /// Hash, revision and size of a snapshot file
    Status(FileName),
    /// Make a new member's data directory from a snapshot file
    Restore(RestoreArgs),
}

/// One file. How many there are is told as etcdctl tells it.
#[derive(Clone, Debug, Args)]
pub(in crate::ctl) struct FileName {
    #[arg(value_name = "FILE")]
    pub(in crate::ctl) args: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(in crate::ctl) struct MirrorArgs {
    #[command(flatten)]
    pub(in crate::ctl) destination: Positional,
    /// What to mirror; default everything
    #[arg(long, default_value = "")]
    pub(in crate::ctl) prefix: String,
    /// Prefix at the destination; default the same
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_prefix: String,
    /// Without the prefix at the destination
    #[arg(long)]
    pub(in crate::ctl) no_dest_prefix: bool,
    /// Copy nothing and follow changes from this revision on
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(in crate::ctl) rev: i64,
    /// Operations in one transaction at the destination
    #[arg(long, default_value_t = 128)]
    pub(in crate::ctl) max_txn_ops: u64,
    /// User at the destination as NAME:PASSWORD, or NAME with --dest-password
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_user: String,
    /// Password of --dest-user
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_password: String,
    /// Authorities of the destination's certificates
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_cacert: String,
    /// Client certificate for the destination
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_cert: String,
    /// Private key of --dest-cert
    #[arg(long, default_value = "")]
    pub(in crate::ctl) dest_key: String,
    /// Speak cleartext to the destination
    #[arg(long, default_value = "true")]
    pub(in crate::ctl) dest_insecure_transport: bool,
}

#[derive(Clone, Debug, Args)]
pub(in crate::ctl) struct RestoreArgs {
    #[command(flatten)]
    pub(in crate::ctl) file: FileName,
    /// Directory to make; default NAME.etcd
    #[arg(long, default_value = "")]
    pub(in crate::ctl) data_dir: String,
    /// Directory that the member will have its log in; default inside the data directory
    #[arg(long, default_value = "")]
    pub(in crate::ctl) wal_dir: String,
    /// The new member's name
    #[arg(long, default_value = "default")]
    pub(in crate::ctl) name: String,
    /// Members of the new cluster, as NAME=URL separated by commas
    #[arg(long, default_value = "default=http://localhost:2380")]
    pub(in crate::ctl) initial_cluster: String,
    /// Has no effect: nothing is mapped
    #[arg(long, default_value_t = 0, hide = true)]
    pub(in crate::ctl) initial_memory_map_size: u64,
    /// Token of the new cluster
    #[arg(long, default_value = "etcd-cluster")]
    pub(in crate::ctl) initial_cluster_token: String,
    /// The new member's peer URLs
    #[arg(long, default_value = "http://localhost:2380")]
    pub(in crate::ctl) initial_advertise_peer_urls: String,
    /// Restore a file without checksum, such as a copied member/snap/db
    #[arg(long)]
    pub(in crate::ctl) skip_hash_check: bool,
    /// Raise the revision by this much, so that it never falls behind what clients have seen
    #[arg(long, default_value_t = 0)]
    pub(in crate::ctl) bump_revision: u64,
    /// Count everything up to the raised revision as compacted; goes with --bump-revision
    #[arg(long)]
    pub(in crate::ctl) mark_compacted: bool,
}
