//! `tripod bench large`.

use std::{path::PathBuf, time::Duration};

use tripod_bench::{compare, large};

/// Arguments of `bench large`.
#[derive(Debug, clap::Args)]
pub(super) struct LargeArgs {
    /// Number of keys, at least 1000
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..=1_000_000_000))]
    keys: u64,
    /// Size of a value in bytes, at most 4096
    #[arg(long, default_value_t = 1024, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(..=4096))]
    value_size: u16,
    /// The Tripod binary to measure [default: this one]
    #[arg(long, value_name = "PATH")]
    tripod: Option<PathBuf>,
    /// Also measure this etcd binary
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Also defragment, which rewrites the store
    #[arg(long)]
    defragment: bool,
    /// Parent of the data directories; needs room for four copies of the data
    #[arg(long, value_name = "DIR", default_value_os_t = compare::default_dir())]
    dir: PathBuf,
    /// Maximum time to wait for a request, a start or a new member
    #[arg(long, default_value_t = 3600, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    deadline: u32,
}

pub(super) fn run(args: &LargeArgs) -> anyhow::Result<()> {
    let table = large::run(&large::Plan {
        keys: args.keys,
        value_bytes: args.value_size.into(),
        tripod: args.tripod.clone().map_or_else(std::env::current_exe, Ok)?,
        etcd: args.etcd.as_deref().map(|path| compare::find_etcd(Some(path))).transpose()?,
        defragments: args.defragment,
        dir: args.dir.clone(),
        timeout: Duration::from_secs(args.deadline.into()),
    })?;
    crate::output::print_line(&table);
    Ok(())
}
