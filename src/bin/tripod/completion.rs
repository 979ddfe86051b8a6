//! `tripod completion`: shell completion for all commands, including those that clap does not parse.

use std::{io::Write as _, process::ExitCode};

use clap::Command;
use clap_complete::Shell;

use super::{EXIT_FAILURE, ctl, flags, undo};

/// Prints the script for `shell`. `cli` is the top-level command.
pub(super) fn run(cli: Command, shell: Shell) -> ExitCode {
    let [diff, undo] = undo::commands();
    let ctl = ctl::command("ctl").bin_name("tripod ctl");
    let global_flags = ctl.get_arguments().filter(|arg| arg.is_global_set()).cloned();
    let snapshot = ctl.find_subcommand("snapshot").expect("ctl has this command");
    let snapshot = snapshot.clone().args(global_flags);
    let mut cli = cli
        .mut_subcommand("serve", |_| flags::completion_command())
        .mut_subcommand("snapshot", |_| snapshot)
        .mut_subcommand("diff", |_| diff)
        .mut_subcommand("undo", |_| undo)
        .mut_subcommand("migrate", |_| crate::migrate::command())
        .mut_subcommand("ctl", |_| ctl);
    // The generator panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut cli, "tripod", &mut script);
    std::io::stdout()
        .write_all(&script)
        .map_or(ExitCode::from(EXIT_FAILURE), |()| ExitCode::SUCCESS)
}
