//! `tripod backup create`: takes a backup outside the schedule.

use std::path::PathBuf;

use anyhow::bail;
use tripod::{
    config::{Backup, Config},
    operations::backup::{Plan, Stored},
};

use super::source::{TargetArgs, report};
use crate::{
    center, output,
    remote::{RemoteClient, environment},
};

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Directory created by 'center apply' or 'render' [default: tripod-centers, unless --endpoints is
    /// given or ETCDCTL_ENDPOINTS names another cluster]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Client URLs of the members, separated by commas
    #[arg(long, value_name = "URLS")]
    endpoints: Option<String>,
    /// First part of the file name [default: that of the cluster's other backups]
    #[arg(long)]
    name: Option<String>,
    /// Free space to leave on the disk [default: the manifest's, or 1 GiB]
    #[arg(long, value_name = "BYTES")]
    reserve_bytes: Option<u64>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) async fn run(args: CreateArgs) -> anyhow::Result<()> {
    let given = args.dir.as_deref();
    let dir = if args.endpoints.is_some() { given } else { center::deployment_dir(given) };
    // The manifest's target is only for the manifest's cluster.
    if dir.is_none() && !args.target.is_set() {
        bail!("pass --target, or --dir with the manifest of this cluster");
    }
    let Ok([settings]) = <[Backup; 1]>::try_from(args.target.settings(dir)?) else {
        bail!("the manifest's target is a directory of each member; pass --target");
    };
    let settings = Backup {
        name: args.name.unwrap_or_else(|| settings.name.clone()),
        reserve_bytes: args.reserve_bytes.unwrap_or(settings.reserve_bytes),
        ..settings
    };
    settings.validate().map_err(anyhow::Error::msg)?;
    let (mut env, mut cluster) = (Vec::new(), Config::default().initial_cluster_token);
    if let Some(dir) = dir {
        let (manifest, client_env) = center::read_deployment(dir)?;
        (env, cluster) = (client_env, manifest.cluster.value);
    }
    env.extend(args.endpoints.map(|endpoints| ("ETCDCTL_ENDPOINTS".to_owned(), endpoints)));
    let env = environment(env);
    let client = RemoteClient::new(&env)?.client;
    let listed = env.iter().find(|(name, _)| name == "ETCDCTL_ENDPOINTS");
    let endpoints = listed.map_or("127.0.0.1:2379", |(_, endpoints)| endpoints).split(',');
    let plan = Plan { settings, cluster, endpoints: endpoints.map(str::to_owned).collect() };
    let Stored { location, name } = Box::pin(plan.run(&client, report)).await?;
    output::print_line(&format!("stored and verified {location}/{name}"));
    Ok(())
}
