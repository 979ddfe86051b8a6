//! The `snapshot save`, `status` and `restore` commands.

use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use sha2::{Digest as _, Sha256};
use tokio::time::timeout;
use tripod::{
    config::{Config, duration},
    encryption::records::WRITE_KEY,
    server::restore::{RestoreOptions, file_status, restore},
};
use tripod_bench::Progress;
use tripod_common::fs::rename_synced;
use tripod_proto::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};
use tripod_storage::{bbolt::Reader, disk::create_private_file, etcd::read_pairs, prefix_end};

use super::{
    args::{RestoreArgs, SnapshotCommand},
    exit::{Exit, FAILED, INTERRUPTED},
    go::byte_size,
    print::{Output, Style},
};
use crate::{
    dev::{Certificates, DEFAULT_DATA_DIR},
    output::note,
    remote::{
        client::Client,
        error::Error,
        flags::{COMMAND_TIMEOUT, GlobalFlags},
    },
};

/// Size of the checksum at the end of the stream.
const CHECKSUM_BYTES: usize = 32;

/// Saves a snapshot. Exactly one endpoint must be configured.
pub(super) async fn save(
    client: &Client,
    global: &GlobalFlags,
    args: &[String],
) -> Result<(), Exit> {
    let [path] = args else {
        return Err(Exit::bad_args("snapshot save expects one argument"));
    };
    let [endpoint] = global.endpoints.as_slice() else {
        let text = "snapshot must be requested to one selected node, not multiple";
        let text = format!("{text} {:?}", global.endpoints);
        return Err(Exit::new(INTERRUPTED, text));
    };
    let path = Path::new(path);
    let temp_path = PathBuf::from(format!("{}.part", path.display()));
    let started = Instant::now();
    note!("fetching snapshot from {endpoint}");
    // Large snapshots take a long time, so apply only a non-default timeout.
    let limit = global.command_timeout;
    let limit = if duration::parse(COMMAND_TIMEOUT) == Ok(limit) { Duration::MAX } else { limit };
    let fetch = async {
        let fetched = fetch(client, &temp_path).await;
        match fetched.as_ref().err().and_then(|refusal| as_owner(global, endpoint, refusal)) {
            Some(global) => {
                note!("using the development cluster's certificate {}", global.cert);
                fetch(&global.client()?, &temp_path).await
            }
            None => fetched,
        }
    };
    let fetched = timeout(limit, Box::pin(fetch)).await;
    let fetched = fetched.unwrap_or_else(|_| Err(Error::timeout().into()));
    let (bytes, version) = match fetched {
        Ok(fetched) => fetched,
        Err(exit) => {
            // Report the fetch error even if cleanup fails.
            let _ = fs::remove_file(&temp_path);
            return Err(Exit { code: INTERRUPTED, ..exit });
        }
    };
    rename_synced(&temp_path, path).map_err(|error| {
        Exit::new(FAILED, format!("could not rename {} ({error})", temp_path.display()))
    })?;
    let elapsed = duration::format(started.elapsed());
    note!("fetched snapshot: {} in {elapsed}", byte_size(bytes));
    super::write(format!("Snapshot saved at {}\n", path.display()).as_bytes())?;
    if version.is_empty() {
        return Ok(());
    }
    super::write(format!("Server version {version}\n").as_bytes())
}

/// Returns the flags of the owner of the development cluster in the current directory, if `refusal`
/// asks for them and the user has chosen no certificates.
fn as_owner(global: &GlobalFlags, endpoint: &str, refusal: &Exit) -> Option<GlobalFlags> {
    let has_files = [&global.cacert, &global.cert, &global.key].iter().any(|it| !it.is_empty());
    if has_files || refusal.message != tripod::service::Error::OwnerOnly.to_string() {
        return None;
    }
    let files = Certificates::new(Path::new(DEFAULT_DATA_DIR)).owner_files()?;
    let [cacert, cert, key] = files.map(|file| file.display().to_string());
    // With these files, an endpoint without a scheme uses TLS.
    let endpoints = vec![endpoint.trim_start_matches("http://").to_owned()];
    Some(GlobalFlags { endpoints, cacert, cert, key, ..global.clone() })
}

/// Downloads, verifies and syncs a snapshot. Returns its size and the server version.
async fn fetch(client: &Client, temp_path: &Path) -> Result<(u64, String), Exit> {
    let io_error = |action: &'static str| {
        move |error: std::io::Error| {
            Exit::new(FAILED, format!("cannot {action} {}: {error}", temp_path.display()))
        }
    };
    let connection = client.dial().await?;
    let mut stream = MaintenanceClient::new(connection).snapshot(SnapshotRequest {}).await?;
    // A snapshot contains every secret in the store.
    let mut file = create_private_file(temp_path).map_err(io_error("create"))?;
    let stream = stream.get_mut();
    let (mut hash, mut tail) = (Sha256::new(), Vec::new());
    let (mut received, mut version) = (0_u64, String::new());
    let mut progress = Progress::new(0);
    while let Some(message) = stream.message().await? {
        received += message.blob.len() as u64;
        version = message.version;
        file.write_all(&message.blob).map_err(io_error("write"))?;
        // Hold back the trailing checksum, which may span messages.
        tail.extend_from_slice(&message.blob);
        let body_len = tail.len().saturating_sub(CHECKSUM_BYTES);
        hash.update(&tail[..body_len]);
        tail.drain(..body_len);
        let total = received + message.remaining_bytes;
        progress
            .set(received, total, || format!("{} of {}", byte_size(received), byte_size(total)));
    }
    progress.finish();
    if received % 512 != CHECKSUM_BYTES as u64 {
        let text = format!("sha256 checksum not found [bytes: {received}]; save it again");
        return Err(Exit::new(INTERRUPTED, text));
    }
    if hash.finalize().as_slice() != tail.as_slice() {
        let text = "snapshot checksum mismatch; save it again";
        return Err(Exit::new(INTERRUPTED, text));
    }
    file.sync_all().map_err(io_error("sync"))?;
    Ok((received, version))
}

/// Runs a subcommand that needs no server. Returns `None` for any other.
pub(super) fn run_offline(style: Style, command: &SnapshotCommand) -> Option<Result<(), Exit>> {
    match command {
        SnapshotCommand::Save(_) => None,
        SnapshotCommand::Status(args) => Some(status(style, &args.args)),
        SnapshotCommand::Restore(args) => Some(restore_file(args)),
    }
}

fn status(style: Style, args: &[String]) -> Result<(), Exit> {
    let [path] = args else {
        return Err(Exit::bad_args("snapshot status requires exactly one argument"));
    };
    let status = file_status(Path::new(path)).map_err(to_exit)?;
    super::write(&style.print(&Output::SnapshotStatus(&status))?)
}

fn restore_file(args: &RestoreArgs) -> Result<(), Exit> {
    let [file] = args.file.args.as_slice() else {
        return Err(Exit::bad_args("snapshot restore requires exactly one argument"));
    };
    let bump = match (args.bump_revision, args.mark_compacted) {
        (Some(0), true) => return Err(Exit::bad_args("--mark-compacted required --bump-revision")),
        (Some(1..), false) => {
            return Err(Exit::bad_args("--bump-revision required --mark-compacted"));
        }
        (bump, _) => bump,
    };
    let invalid_flag =
        |flag: &str, error: &dyn std::fmt::Display| Exit::bad_args(format!("--{flag}: {error}"));
    let mut config = Config {
        name: args.name.clone(),
        data_dir: PathBuf::from(&args.data_dir),
        wal_dir: PathBuf::from(&args.wal_dir),
        initial_cluster_token: args.initial_cluster_token.clone(),
        initial_cluster: (args.initial_cluster.parse())
            .map_err(|error| invalid_flag("initial-cluster", &error))?,
        initial_advertise_peer_urls: (args.initial_advertise_peer_urls.parse())
            .map_err(|error| invalid_flag("initial-advertise-peer-urls", &error))?,
        ..Config::default()
    };
    config.complete();
    let restored = restore(
        &config,
        &RestoreOptions { file: file.into(), skip_hash_check: args.skip_hash_check, bump },
    );
    let restored = restored.map_err(to_exit)?;
    note!(
        "restored {file}: {} changes, {} leases; {}. Start the member with 'tripod serve --data-dir={}'",
        restored.changes,
        restored.leases,
        bump.map_or(
            "the revision will jump, so that clients read everything again".to_owned(),
            |_| format!("the revision is {}", restored.revision)
        ),
        tripod_common::text::shell_quote(&config.data_dir)
    );
    let write_key = fs::File::open(file).ok().and_then(|it| {
        read_pairs(
            &Reader::open(it).ok()?,
            WRITE_KEY.as_bytes(),
            &prefix_end(WRITE_KEY.as_bytes()),
            1 << 10,
        )
        .ok()?
        .0
        .pop()
    });
    if let Some(pair) = write_key {
        note!(
            "its Secrets are encrypted with key {}: pass that file in --encryption-key-file. A single \
             member has generated it as encryption.keys in its old data directory",
            String::from_utf8_lossy(&pair.value)
        );
    }
    if restored.auth_enabled {
        note!("authentication is enabled; restored {} users", restored.users);
    }
    if restored.orphans > 0 {
        note!(
            "warning: {} keys referenced leases that are missing from the snapshot",
            restored.orphans
        );
    }
    Ok(())
}

/// Converts an error, including its causes, to an exit.
fn to_exit(error: impl Into<anyhow::Error>) -> Exit {
    let error = error.into();
    Exit::new(FAILED, format!("{error:#}"))
}
