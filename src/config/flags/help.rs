//! Generates the help text of `serve` from the flag table.

use std::fmt::Write as _;

use super::{Action, Kind, table};

/// Returns the help text. `bin_name` is the command name to display.
pub(crate) fn usage(bin_name: &str) -> String {
    let mut text = format!(
        "Usage:\n\n  {bin_name} [flags]\n    Start a member.\n\n  {bin_name} --version\n    \
         Show the version.\n\n  {bin_name} -h | --help\n    Show this help.\n\n  \
         {bin_name} --config-file PATH\n    Read the configuration from a file; flags and \
         environment variables are ignored.\n\nEach flag can also be set in the environment, \
         e.g. ETCD_DATA_DIR for --data-dir.\nCommand-line flags take precedence.\n"
    );
    for group in table::GROUPS {
        let _ = write!(text, "\n{}:\n", group.title);
        for flag in group.flags {
            let [name, aliases @ ..] = flag.names else { continue };
            let _ = match flag.action {
                Action::Set(_) => {
                    writeln!(text, "  --{name} '{}'\n    {}", flag.default, flag.help)
                }
                Action::Ignored(reason) => writeln!(text, "  --{name}\n    No effect: {reason}."),
                Action::Unsupported { reason, .. } => {
                    writeln!(text, "  --{name}\n    Not supported: {reason}.")
                }
            };
            if !aliases.is_empty() {
                let _ = writeln!(text, "    Aliases: --{}", aliases.join(", --"));
            }
        }
    }
    text
}

/// Describes the flags that have an effect as a clap command, for completion only.
pub(crate) fn completion_command() -> clap::Command {
    let flags = table::GROUPS.iter().flat_map(|group| group.flags);
    let args = flags.filter(|flag| matches!(flag.action, Action::Set(_))).filter_map(|flag| {
        let name = *flag.names.first()?;
        let arg = clap::Arg::new(name).long(name).help(flag.help);
        Some(if flag.kind == Kind::Bool { arg.action(clap::ArgAction::SetTrue) } else { arg })
    });
    let file = clap::Arg::new("config-file").long("config-file").help("Configuration file.");
    clap::Command::new("serve")
        .about("Run a member with etcd-compatible flags")
        .arg(file)
        .args(args)
}
