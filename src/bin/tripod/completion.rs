//! `tripod completion`: shell completion for all commands, including those that clap does not parse.

use std::{io::Write as _, process::ExitCode};

use clap::Command;
use clap_complete::Shell;
use tripod::config::flags::{Action, GROUPS, Kind};

use super::{EXIT_FAILURE, ctl, undo};

/// Prints the script for `shell`. `cli` is the top-level command.
pub(super) fn run(cli: Command, shell: Shell) -> ExitCode {
    // The generator panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut all_commands(cli), "tripod", &mut script);
    std::io::stdout()
        .write_all(&script)
        .map_or(ExitCode::from(EXIT_FAILURE), |()| ExitCode::SUCCESS)
}

/// Adds the commands that `cli` leaves to other parsers.
pub(super) fn all_commands(cli: Command) -> Command {
    let [diff, undo] = undo::commands();
    let ctl = ctl::command("ctl").bin_name("tripod ctl");
    let global_flags = ctl.get_arguments().filter(|arg| arg.is_global_set()).cloned();
    let snapshot = ctl.find_subcommand("snapshot").expect("ctl has this command");
    let snapshot = snapshot.clone().args(global_flags);
    cli.mut_subcommand("serve", |_| serve_command())
        .mut_subcommand("snapshot", |_| snapshot)
        .mut_subcommand("diff", |_| diff)
        .mut_subcommand("undo", |_| undo)
        .mut_subcommand("migrate", |_| crate::migrate::command())
        .mut_subcommand("ctl", |_| ctl)
}

/// Describes the flags of `serve` that have an effect.
fn serve_command() -> Command {
    let flags = GROUPS.iter().flat_map(|group| group.flags);
    let args = flags.filter(|flag| matches!(flag.action, Action::Set(_))).filter_map(|flag| {
        let name = *flag.names.first()?;
        let arg = clap::Arg::new(name).long(name).help(flag.help);
        Some(if flag.kind == Kind::Bool { arg.action(clap::ArgAction::SetTrue) } else { arg })
    });
    let file = clap::Arg::new("config-file").long("config-file").help("Configuration file.");
    Command::new("serve").about("Run a member with etcd-compatible flags").arg(file).args(args)
}
