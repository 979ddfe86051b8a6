//! Generates the help text of `serve` from the flag table.

use std::fmt::Write as _;

use super::{Action, table};

/// Returns the help text. `bin_name` is the command name to display.
#[must_use]
pub fn usage(bin_name: &str) -> String {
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
