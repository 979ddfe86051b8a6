//! etcdctl's commands and flags.
//!
//! Positional arguments are collected into lists and validated by each command, which reproduces
//! etcdctl's error messages and its tolerance of extra arguments. Booleans are declared as plain
//! switches; [`parse`] adds support for Go-style values such as `--flag=false`.

mod backup;
mod normalize;
mod users;

use std::ffi::OsString;

use clap::{Args, Parser, Subcommand, ValueEnum};

pub(super) use self::{
    backup::{MirrorArgs, RestoreArgs, SnapshotCommand},
    normalize::{command, parse, parse_line},
    users::{AuthCommand, RoleCommand, UserCommand},
};
use crate::remote::flags::GlobalFlags;

/// Command-line client for any etcd-compatible server
#[derive(Debug, Parser)]
#[command(
    args_override_self = true,
    disable_version_flag = true,
    after_help = "Global flags can also be set in the environment, e.g. ETCDCTL_ENDPOINTS for --endpoints."
)]
pub(super) struct Ctl {
    #[command(flatten)]
    pub(super) global: GlobalFlags,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
}

impl Format {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Simple => "simple",
            Self::Json => "json",
            Self::Fields => "fields",
            Self::Table => "table",
            Self::Protobuf => "protobuf",
        }
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Put a key
    Put(PutArgs),
    /// Get a key or range
    Get(GetArgs),
    /// Delete a key or range
    Del(DelArgs),
    /// Run a transaction read from standard input
    Txn(TxnArgs),
    /// Watch a key or range
    Watch(WatchArgs),
    /// Manage leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Manage cluster members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Manage authentication
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Manage users
    #[command(subcommand)]
    User(UserCommand),
    /// Manage roles
    #[command(subcommand)]
    Role(RoleCommand),
    /// Inspect individual endpoints
    Endpoint(EndpointArgs),
    /// Compact the history before a revision
    #[command(alias = "compact")]
    Compaction(CompactionArgs),
    /// Manage alarms
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Manage the quotas of prefixes and users (Tripod only)
    #[command(subcommand)]
    Quota(super::quota::QuotaCommand),
    /// Defragment the servers' storage
    Defrag(DefragArgs),
    /// Save, inspect and restore snapshots
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Continuously mirror a key prefix to another cluster
    MakeMirror(MirrorArgs),
    /// Transfer leadership to another member
    MoveLeader(Positional),
    /// Hold a lock until interrupted, or while a command runs
    Lock(LockArgs),
    /// Campaign in an election and lead until interrupted, or observe its leaders
    Elect(ElectArgs),
    /// Print the version
    Version,
    /// Print a completion script for a shell
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// Positional arguments.
#[derive(Clone, Debug, Args)]
pub(super) struct Positional {
    /// Arguments, as for the same etcdctl command
    #[arg(value_name = "ARG")]
    pub(super) args: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct PutArgs {
    /// Key and value; if omitted, the value is read from standard input
    #[arg(value_name = "KEY [VALUE]")]
    pub(super) args: Vec<OsString>,
    /// ID of the lease to attach, in hexadecimal
    #[arg(long, default_value = "0", value_name = "ID")]
    pub(super) lease: String,
    /// Print the previous key-value pair
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Keep the key's current value
    #[arg(long)]
    pub(super) ignore_value: bool,
    /// Keep the key's current lease
    #[arg(long)]
    pub(super) ignore_lease: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct GetArgs {
    /// Key, or the range [KEY, END)
    #[arg(value_name = "KEY [END]")]
    pub(super) args: Vec<OsString>,
    /// Read consistency: 'l' (linearizable) or 's' (serializable)
    #[arg(long, default_value = "l")]
    pub(super) consistency: String,
    /// Receive the keys in chunks, which needs etcd 3.7 or Tripod
    #[arg(long)]
    pub(super) stream: bool,
    /// Sort order: ASCEND or DESCEND
    #[arg(long, default_value = "")]
    pub(super) order: String,
    /// Sort field: CREATE, KEY, MODIFY, VALUE or VERSION
    #[arg(long, default_value = "")]
    pub(super) sort_by: String,
    /// Maximum number of keys to return; 0 means no limit
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(super) limit: i64,
    /// Treat KEY as a prefix
    #[arg(long)]
    pub(super) prefix: bool,
    /// Include all keys greater than or equal to KEY
    #[arg(long)]
    pub(super) from_key: bool,
    /// Read as of this revision
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(super) rev: i64,
    /// Minimum create revision
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(super) min_create_rev: i64,
    /// Maximum create revision
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(super) max_create_rev: i64,
    /// Minimum modification revision
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(super) min_mod_rev: i64,
    /// Maximum modification revision
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(super) max_mod_rev: i64,
    /// Return keys without values
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Return only the number of matching keys
    #[arg(long)]
    pub(super) count_only: bool,
    /// Print values only
    #[arg(long)]
    pub(super) print_value_only: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct DelArgs {
    /// Key, or the range [KEY, END)
    #[arg(value_name = "KEY [END]")]
    pub(super) args: Vec<OsString>,
    /// Treat KEY as a prefix
    #[arg(long)]
    pub(super) prefix: bool,
    /// Include all keys greater than or equal to KEY
    #[arg(long)]
    pub(super) from_key: bool,
    /// Print the deleted key-value pairs
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Delete a range of keys (implied when END is given)
    #[arg(long)]
    pub(super) range: bool,
    /// Delete about this many keys per request, so that other writes can run in between (not atomic)
    #[arg(long, value_name = "KEYS")]
    pub(super) batch_size: Option<std::num::NonZeroU32>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct TxnArgs {
    #[arg(hide = true)]
    pub(super) args: Vec<String>,
    /// Prompt for each section of the transaction
    #[arg(short, long)]
    pub(super) interactive: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct WatchArgs {
    /// Key, or the range [KEY, END)
    #[arg(value_name = "KEY [END]")]
    pub(super) args: Vec<OsString>,
    /// Command to run for each event
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) exec: Vec<OsString>,
    /// Read watch commands from standard input
    #[arg(short, long)]
    pub(super) interactive: bool,
    /// Treat KEY as a prefix
    #[arg(long)]
    pub(super) prefix: bool,
    /// Revision to start from
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(super) rev: i64,
    /// Print the previous key-value pair with each event
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Print progress notifications
    #[arg(long)]
    pub(super) progress_notify: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct LockArgs {
    /// Name of the lock
    pub(super) name: Option<OsString>,
    /// Command to run while holding the lock
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(super) command: Vec<OsString>,
    /// Session TTL; the lock is released after this time if the process dies
    #[arg(long, default_value_t = 10, allow_negative_numbers = true, value_name = "SECONDS")]
    pub(super) ttl: i64,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ElectArgs {
    /// Election name, and the value to publish when elected
    #[arg(value_name = "NAME [VALUE]")]
    pub(super) args: Vec<OsString>,
    /// Observe leader changes instead of campaigning
    #[arg(short, long)]
    pub(super) listen: bool,
    /// Session TTL; leadership is released after this time if the process dies
    #[arg(long, default_value_t = 60, allow_negative_numbers = true, value_name = "SECONDS")]
    pub(super) ttl: i64,
}

#[derive(Debug, Subcommand)]
pub(super) enum LeaseCommand {
    /// Create a lease with the given TTL in seconds
    Grant(Positional),
    /// Revoke a lease and delete its keys
    Revoke(Positional),
    /// Show the remaining TTL of a lease
    Timetolive {
        #[command(flatten)]
        id: Positional,
        /// Also list the attached keys
        #[arg(long)]
        keys: bool,
    },
    /// List all leases
    List(Positional),
    /// Renew a lease until interrupted
    KeepAlive {
        #[command(flatten)]
        id: Positional,
        /// Renew once and exit
        #[arg(long)]
        once: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum MemberCommand {
    /// Add a member
    Add {
        #[command(flatten)]
        name: Positional,
        /// Comma-separated peer URLs of the member
        #[arg(long, default_value = "")]
        peer_urls: String,
        /// Add the member as a non-voting learner
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member
    Remove(Positional),
    /// Remove every member that has none of the given peer URLs (Tripod only)
    Retain {
        /// Comma-separated peer URLs of the members to keep
        #[arg(long, default_value = "")]
        peer_urls: String,
        /// First fail if restarting them one at a time, from the last to the first, would take the quorum
        #[arg(long)]
        before_restarts: bool,
    },
    /// Change a member's peer URLs
    Update {
        #[command(flatten)]
        id: Positional,
        /// Comma-separated peer URLs of the member
        #[arg(long, default_value = "")]
        peer_urls: String,
    },
    /// List all members
    List {
        #[command(flatten)]
        extra: Positional,
        /// Read consistency: 'l' (linearizable) or 's' (serializable)
        #[arg(long, default_value = "l")]
        consistency: String,
    },
    /// Promote a learner to a voting member
    Promote(Positional),
}

#[derive(Clone, Debug, Args)]
pub(super) struct PermissionArgs {
    /// Role, permission type (when granting), key and optional range end
    #[arg(value_name = "ARG")]
    pub(super) args: Vec<String>,
    /// Treat the key as a prefix
    #[arg(long)]
    pub(super) prefix: bool,
    /// Include all keys greater than or equal to the key
    #[arg(long)]
    pub(super) from_key: bool,
}

#[derive(Debug, Args)]
pub(super) struct EndpointArgs {
    /// Query all cluster members instead of --endpoints
    #[arg(long, global = true)]
    pub(super) cluster: bool,
    #[command(subcommand)]
    pub(super) command: EndpointCommand,
}

#[derive(Debug, Subcommand)]
pub(super) enum EndpointCommand {
    /// Show the status of each endpoint
    Status(Positional),
    /// Check the health of each endpoint
    Health(Positional),
    /// Show the key-value store hash of each endpoint
    Hashkv {
        #[command(flatten)]
        args: Positional,
        /// Hash up to this revision; 0 means the latest
        #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
        rev: i64,
    },
}

#[derive(Debug, Args)]
pub(super) struct CompactionArgs {
    /// First revision to keep
    #[command(flatten)]
    pub(super) revision: Positional,
    /// Wait until the compacted revisions are physically removed
    #[arg(long)]
    pub(super) physical: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum AlarmCommand {
    /// List active alarms
    List(Positional),
    /// Clear all alarms
    Disarm(Positional),
}

#[derive(Debug, Args)]
pub(super) struct DefragArgs {
    #[command(flatten)]
    pub(super) extra: Positional,
    /// Defragment all cluster members instead of --endpoints
    #[arg(long)]
    pub(super) cluster: bool,
    /// Offline data directory; has no effect, because running members reclaim space automatically
    #[arg(long, default_value = "")]
    pub(super) data_dir: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Ctl {
        let args: Vec<_> = args.iter().map(OsString::from).collect();
        super::parse("ctl", &args, []).unwrap()
    }

    #[test]
    fn accepts_global_flags_in_any_position() {
        for args in [
            &["-w", "json", "--endpoints=a:1,b:2", "get", "k", "--prefix"][..],
            &["get", "k", "--prefix=true", "-wjson", "--endpoints", "a:1,b:2"],
            &["get", "--prefix=false", "--prefix", "k", "--write-out=json", "--endpoints=a:1,b:2"],
        ] {
            let ctl = parse(args);
            assert_eq!(ctl.global.endpoints, ["a:1", "b:2"], "{args:?}");
            assert_eq!(ctl.global.write_out, "json", "{args:?}");
            let Command::Get(get) = ctl.command else { panic!("{args:?}") };
            assert!(get.prefix, "{args:?}");
        }
    }

    #[test]
    fn double_dash_ends_flag_parsing() {
        for args in [&["put", "k", "--", "-v"][..], &["put", "--", "k", "-v"]] {
            let Command::Put(put) = parse(args).command else { panic!("{args:?}") };
            assert_eq!(put.args, ["k", "-v"], "{args:?}");
        }
        let Command::Put(put) = parse(&["put", "k", "--", "--prefix=false"]).command else {
            panic!("expected a put command")
        };
        assert_eq!(put.args, ["k", "--prefix=false"]);
    }

    #[test]
    fn parses_watch_exec_command() {
        let Command::Watch(watch) =
            parse(&["watch", "a", "--rev", "3", "b", "--", "sh", "-c", "x"]).command
        else {
            panic!("expected a watch command")
        };
        assert_eq!(watch.args, ["a", "b"]);
        assert_eq!(watch.exec, ["sh", "-c", "x"]);
        assert_eq!(watch.rev, 3);
    }

    #[test]
    fn nested_commands() {
        assert!(matches!(
            parse(&["lease", "keep-alive", "--once", "7f"]).command,
            Command::Lease(LeaseCommand::KeepAlive { once: true, .. })
        ));
        assert!(matches!(
            parse(&["endpoint", "status", "--cluster"]).command,
            Command::Endpoint(EndpointArgs { cluster: true, .. })
        ));
        assert_eq!(parse(&["version", "--dial-timeout=1m"]).global.dial_timeout.as_secs(), 60);
    }
}
