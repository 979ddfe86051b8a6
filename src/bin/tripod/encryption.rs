//! `tripod encryption`: manages the key file, and shows the progress of a key rotation.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use tripod::encryption::{
    Key, KeyFile, KeyId,
    records::{self, Records},
};

use super::{
    EXIT_FAILURE, center,
    remote::{RemoteClient, environment},
    runtime,
};
use crate::{output, output::note};

/// Interval between polls of `status --wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const KEEP_A_COPY: &str = "Keep a copy of this file apart from your backups. Without it, neither \
                           the cluster's data nor its backups can be decrypted.";

/// Subcommands of `encryption`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum EncryptionCommand {
    /// Create a key file for --encryption-key-file
    GenerateKey {
        /// The file to create
        file: PathBuf,
    },
    /// Show each member's keys and the values per key; fails unless all use the newest key
    Status {
        /// Wait up to this many seconds for a rotation to finish
        #[arg(long, value_name = "SECONDS", default_value_t = 0)]
        wait: u32,
        /// Also fail unless the newest key of this file is the write key
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

/// Subcommands of `rotate encryption-key`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RotateCommand {
    /// First step: add a key to a key file; the cluster switches to it once every member has the file
    Trust {
        /// The key file
        file: PathBuf,
    },
    /// Last step: move a key that the cluster no longer uses from FILE to FILE.retired
    Retire {
        /// The key file
        file: PathBuf,
        /// The key's ID, as shown by 'tripod encryption status'
        id: KeyId,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

/// How to reach the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterArgs {
    /// Directory created by 'center apply', 'render' or 'up' [default: tripod-centers, unless
    /// ETCDCTL_ENDPOINTS names another cluster]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// Runs a subcommand.
pub(crate) fn run(command: EncryptionCommand) -> ExitCode {
    report(match command {
        EncryptionCommand::GenerateKey { file } => generate_key(&file),
        EncryptionCommand::Status { wait, key_file, cluster } => runtime()
            .and_then(|runtime| runtime.block_on(status(&cluster, wait, key_file.as_deref()))),
    })
}

/// Runs a step of a rotation.
pub(crate) fn rotate(command: RotateCommand) -> ExitCode {
    report(match command {
        RotateCommand::Trust { file } => add_key(&file),
        RotateCommand::Retire { file, id, cluster } => {
            runtime().and_then(|runtime| runtime.block_on(retire_key(&cluster, &file, id)))
        }
    })
}

fn report(result: anyhow::Result<()>) -> ExitCode {
    result.map_or_else(
        |error| {
            note!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        },
        |()| ExitCode::SUCCESS,
    )
}

fn generate_key(path: &Path) -> anyhow::Result<()> {
    let name = path.display();
    ensure!(
        path.symlink_metadata().is_err(),
        "{name} already exists; to add a key, use 'tripod rotate encryption-key trust'"
    );
    let key = Key::generate()?;
    KeyFile::new(key.clone()).write(path)?;
    output::print_line(&format!("Wrote key {} to {name}.\n{KEEP_A_COPY}", key.id()));
    Ok(())
}

fn add_key(path: &Path) -> anyhow::Result<()> {
    let (mut file, key) = (KeyFile::read(path)?, Key::generate()?);
    file.add(key.clone());
    file.write(path)?;
    output::print_line(&format!(
        "Added key {} to {}.\n{KEEP_A_COPY}\nThen install it on every member. The cluster switches \
         to the new key once all of them have it.",
        key.id(),
        path.display()
    ));
    Ok(())
}

async fn retire_key(args: &ClusterArgs, path: &Path, id: KeyId) -> anyhow::Result<()> {
    let (mut file, name) = (KeyFile::read(path)?, path.display());
    let key = file.get(id).with_context(|| format!("{name} has no key {id}"))?.clone();
    let cluster = Cluster::fetch(&args.connect()?).await?;
    ensure!(
        cluster.records.write_key.is_some_and(|write_key| file.get(write_key).is_some()),
        "cannot retire key {id}: {name} does not hold the write key of this cluster"
    );
    cluster.check_retire(id).map_err(|reason| anyhow!("cannot retire key {id}: {reason}"))?;
    // Saved first, so that a crash cannot lose the key.
    let mut retired_path = path.to_owned();
    retired_path.as_mut_os_string().push(".retired");
    let mut retired = match retired_path.try_exists()? {
        true => KeyFile::read(&retired_path)?,
        false => KeyFile::new(key.clone()),
    };
    if retired.get(id).is_none() {
        retired.add(key);
    }
    retired.write(&retired_path)?;
    file.retire(id);
    file.write(path)?;
    output::print_line(&format!(
        "Moved key {id} to {}. Install {name} on every member.\nOlder backups still need the \
         retired key: keep it until the last of them is deleted.",
        retired_path.display()
    ));
    Ok(())
}

async fn status(args: &ClusterArgs, wait_s: u32, key_file: Option<&Path>) -> anyhow::Result<()> {
    let file = key_file.map(KeyFile::read).transpose()?;
    let wanted = file.and_then(|file| file.keys().last().map(Key::id));
    let deadline = Instant::now() + Duration::from_secs(wait_s.into());
    let (client, mut shown) = (args.connect()?, String::new());
    loop {
        let is_last = Instant::now() >= deadline;
        let problem = match Cluster::fetch(&client).await {
            Ok(cluster) => {
                let problem = cluster.problem(wanted);
                if problem.is_none() || is_last {
                    output::print_line(&cluster.describe());
                }
                let Some(problem) = problem else { return Ok(()) };
                problem
            }
            Err(error) => format!("{error:#}"),
        };
        if is_last {
            bail!(problem);
        }
        if problem != shown {
            note!("waiting: {problem}");
            shown = problem;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl ClusterArgs {
    fn connect(&self) -> anyhow::Result<RemoteClient> {
        let deployment =
            center::deployment_dir(self.dir.as_deref()).map(center::read_deployment).transpose()?;
        RemoteClient::new(&environment(deployment.into_iter().flat_map(|(_, env)| env)))
    }
}

/// The encryption records and the members of a cluster.
struct Cluster {
    records: Records,
    /// Names by member ID.
    members: BTreeMap<u64, String>,
}

impl Cluster {
    async fn fetch(client: &RemoteClient) -> anyhow::Result<Self> {
        let pairs =
            client.list(records::PREFIX).await.context("cannot read the encryption state")?;
        let records = Records::parse(pairs.iter().map(|(key, value)| (&key[..], &value[..])));
        let members = client.members().await.context("cannot list the members")?;
        let name = |id: u64, name: String| if name.is_empty() { format!("{id:x}") } else { name };
        let members = members.into_iter().map(|member| (member.id, name(member.id, member.name)));
        Ok(Self { records, members: members.collect() })
    }

    fn check_retire(&self, id: KeyId) -> Result<(), String> {
        self.records.check_retire(id, &self.members.keys().copied().collect::<Vec<_>>())
    }

    /// Returns why not every value is encrypted with the newest key of every member, and `wanted`.
    fn problem(&self, wanted: Option<KeyId>) -> Option<String> {
        let Records { write_key, members: reports, .. } = &self.records;
        if write_key.is_none() && reports.is_empty() {
            return Some("encryption is off: no member has an --encryption-key-file".to_owned());
        }
        let newest = reports.values().filter_map(|report| report.keys.last().copied());
        let next = wanted.into_iter().chain(newest).find(|id| Some(*id) != *write_key);
        for (id, name) in &self.members {
            let Some(report) = reports.get(id) else {
                return Some(format!("member {name} is not running with an --encryption-key-file"));
            };
            if let Some(error) = &report.error {
                return Some(format!("member {name}: {error}"));
            }
            if let Some(next) = next.filter(|next| report.keys.last() != Some(next)) {
                return Some(format!(
                    "member {name} does not have {next} as its newest key; install the key file \
                     there, and check that the member is running"
                ));
            }
        }
        let (Some(write_key), None) = (write_key, next) else {
            return Some("the leader has not switched keys yet".into());
        };
        let Some(usage) = self.records.current_usage() else {
            return Some("the leader has not counted the values yet".to_owned());
        };
        let is_known = |name: &String| {
            let mut ids = reports.values().flat_map(|report| &report.keys);
            name == "plaintext" || ids.any(|id| id.to_string() == *name)
        };
        let others = usage.values.iter().filter(|(name, _)| **name != write_key.to_string());
        let (mut outdated, mut unreadable) = (0, 0);
        for (name, count) in others {
            *(if is_known(name) { &mut outdated } else { &mut unreadable }) += count;
        }
        if outdated > 0 {
            return Some(format!("{outdated} values remain to be encrypted with key {write_key}"));
        }
        (unreadable > 0).then(|| {
            format!(
                "{unreadable} values are corrupt or need a missing key; members log their names"
            )
        })
    }

    fn describe(&self) -> String {
        let Records { write_key, usage, members: reports } = &self.records;
        let member_row = |(id, name): (&u64, &String)| {
            let report = reports.get(id).cloned().unwrap_or_default();
            let keys: Vec<String> = report.keys.iter().map(KeyId::to_string).collect();
            vec![name.clone(), keys.join(","), report.error.unwrap_or_default()]
        };
        let member_rows: Vec<_> = self.members.iter().map(member_row).collect();
        let counts = usage.clone().unwrap_or_default().values;
        let held: BTreeSet<KeyId> =
            reports.values().flat_map(|report| report.keys.clone()).collect();
        let names: BTreeSet<String> =
            held.iter().map(KeyId::to_string).chain(counts.keys().cloned()).collect();
        let key_row = |name: String| {
            let state = match name.parse::<KeyId>() {
                Ok(id) if Some(id) == *write_key => "write key",
                Ok(id) if !held.contains(&id) => "missing",
                Ok(id) if reports.values().any(|report| report.keys.last() == Some(&id)) => {
                    "pending"
                }
                Ok(id) if self.check_retire(id).is_ok() => "safe to retire; older backups need it",
                Ok(_) => "in use",
                Err(_) => "",
            };
            let count = counts.get(&name).copied().unwrap_or(0);
            vec![name, count.to_string(), state.to_owned()]
        };
        let key_rows: Vec<_> = names.into_iter().map(key_row).collect();
        format!(
            "{}\n\n{}",
            output::table(&["MEMBER", "KEYS", "ERROR"], &member_rows).trim_end(),
            output::table(&["KEY", "VALUES", "STATE"], &key_rows).trim_end()
        )
    }
}
