//! `tripod ctl`: etcdctl's commands over gRPC, for any etcd-compatible server.
//!
//! Arguments, output and exit codes are those of etcdctl 3.5 (`tests/compat/ctl-diff.sh` compares
//! the two). Intentional differences: usage errors print Tripod's help text, inputs that make
//! etcdctl panic produce an error message, `tripod bench` replaces `check`, and `quota` is new. Source: observed
//! behavior of etcdctl 3.5.1.

mod args;
mod auth;
mod concurrency;
mod endpoint;
mod exit;
pub(super) mod go;
mod kv;
mod lease;
mod member;
mod mirror;
mod print;
mod quota;
mod snapshot;
mod txn;
mod watch;

use std::{ffi::OsString, process::ExitCode};

use clap::{
    ValueEnum as _,
    error::{ContextKind, ContextValue, ErrorKind},
};

use self::{
    args::{Command, Ctl, Format, SnapshotCommand},
    exit::{BAD_FEATURE, Exit, FAILED},
    print::{Output, Style},
};
use super::{
    remote::{client::Client, discover},
    runtime, version,
};
use crate::output::note;

/// The client and output settings shared by all commands.
struct Session {
    client: Client,
    style: Style,
}

impl Session {
    /// Prints a command result in the selected format.
    fn print(&self, output: &Output<'_>) -> Result<(), Exit> {
        write(&self.style.print(output)?)
    }
}

/// Writes to stdout. A closed pipe exits silently, as SIGPIPE would.
fn write(bytes: &[u8]) -> Result<(), Exit> {
    crate::output::write(std::io::stdout().lock(), bytes).map_err(|_| Exit::silent(FAILED))
}

/// Runs a command. `bin_name` is the name shown in help, and `args` are the arguments after it.
pub(super) fn run(bin_name: &'static str, args: &[OsString]) -> ExitCode {
    let trailing_separator = args.last().is_some_and(|arg| arg == "--");
    let ctl = match args::parse(bin_name, args, std::env::vars_os()) {
        Ok(ctl) => ctl,
        // Treat a missing subcommand as a request for help.
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let _ = write(error.render().to_string().as_bytes());
            return ExitCode::SUCCESS;
        }
        Err(error) if is_check_command(&error) => {
            note!("Error: 'check' is not supported; use 'tripod bench', or etcd's own etcdctl");
            return ExitCode::from(BAD_FEATURE);
        }
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { FAILED } else { 0 });
        }
    };
    if let Command::Completion { shell } = ctl.command {
        return write(&completion(bin_name, shell))
            .map_or(ExitCode::from(FAILED), |()| ExitCode::SUCCESS);
    }
    let result = match runtime() {
        Ok(runtime) => runtime.block_on(dispatch(ctl, trailing_separator)),
        Err(error) => Err(Exit::new(FAILED, error.to_string())),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Exit { code, message }) => {
            if !message.is_empty() {
                note!("Error: {message}");
            }
            ExitCode::from(code)
        }
    }
}

/// Returns whether parsing failed on etcdctl's `check perf` or `check datascale`.
fn is_check_command(error: &clap::Error) -> bool {
    let unknown = error.get(ContextKind::InvalidSubcommand);
    matches!(unknown, Some(ContextValue::String(name)) if name == "check")
}

/// Returns the command tree under the given name, for completion.
pub(super) fn command(name: &'static str) -> clap::Command {
    args::command(name)
}

/// Generates a completion script for `bin_name`, which may include a subcommand (`tripod ctl`).
fn completion(bin_name: &'static str, shell: clap_complete::Shell) -> Vec<u8> {
    let mut command = match bin_name.split_once(' ') {
        Some((outer, inner)) => {
            clap::Command::new(outer).subcommand(args::command(inner).bin_name(bin_name))
        }
        None => args::command(bin_name),
    };
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    script
}

async fn dispatch(ctl: Ctl, trailing_separator: bool) -> Result<(), Exit> {
    let Ctl { mut global, command } = ctl;
    if matches!(command, Command::Version) {
        let text = format!("etcdctl version: {}\nAPI version: 3.7\n", version::ETCD_VERSION);
        return write(text.as_bytes());
    }
    let format = Format::from_str(&global.write_out, false)
        .map_err(|_| Exit::new(BAD_FEATURE, "unsupported output format"))?;
    let style = Style { format, hex: global.hex, value_only: false };
    if let Command::Snapshot(command) = &command
        && let Some(result) = snapshot::run_offline(style, command)
    {
        return result;
    }
    global.normalize_endpoints();
    global.prompt_for_password()?;
    Box::pin(discover::endpoints(&mut global)).await?;
    let session = Session { client: global.client()?, style };
    match command {
        Command::Put(args) => kv::put(&session, args).await,
        Command::Get(args) => kv::get(&session, args).await,
        Command::Del(args) => kv::del(&session, args).await,
        Command::Txn(args) => txn::run(&session, args).await,
        Command::Watch(args) => watch::run(&session, args, trailing_separator).await,
        Command::Lease(command) => lease::run(&session, command).await,
        Command::Member(command) => member::run(&session, command).await,
        Command::Auth(command) => auth::run(&session, command).await,
        Command::User(command) => auth::user(&session, command).await,
        Command::Role(command) => auth::role(&session, command).await,
        Command::Endpoint(args) => endpoint::run(&session, &global, args).await,
        Command::Compaction(args) => kv::compact(&session, args).await,
        Command::Alarm(command) => endpoint::alarms(&session, command).await,
        Command::Quota(command) => quota::run(&session, command).await,
        Command::Defrag(args) => endpoint::defrag(&session, &global, args).await,
        Command::Snapshot(SnapshotCommand::Save(args)) => {
            snapshot::save(&session.client, &global, &args.args).await
        }
        // Handled above.
        Command::Snapshot(_) => Ok(()),
        Command::MakeMirror(args) => mirror::run(&session, &global, args).await,
        Command::MoveLeader(args) => member::move_leader(&session, &global, &args).await,
        Command::Lock(args) => concurrency::lock(&session, args).await,
        Command::Elect(args) => concurrency::elect(&session, args).await,
        Command::Version | Command::Completion { .. } => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generates_completions_for_all_shells() {
        for shell in clap_complete::Shell::value_variants() {
            for bin_name in ["tripod ctl", "etcdctl"] {
                let script = String::from_utf8(completion(bin_name, *shell)).unwrap();
                for word in [bin_name.split(' ').next().unwrap(), "keep-alive", "write-out"] {
                    assert!(script.contains(word), "{bin_name}, {shell}: {word}");
                }
            }
        }
    }
}
