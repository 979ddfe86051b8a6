//! The top-level help, with its commands in groups, and the hint for a client command without `ctl`.

use clap::{Command, CommandFactory as _};

use super::{Cli, ctl};

/// Every visible command, in the order of the help. clap has no groups of subcommands.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Store and clients", &["dev", "serve", "ctl", "status", "bench"]),
    ("Data", &["snapshot", "backup", "diff", "undo", "migrate"]),
    ("Data centers", &["center"]),
    ("Kubernetes", &["node", "kubeconfig"]),
    ("Certificates and keys", &["certs", "rotate", "encryption"]),
    ("Other", &["completion", "version"]),
];

const EXAMPLE: &str = "  \
  tripod                       # start three members; then, in another terminal:
  tripod ctl put hello world
  curl http://127.0.0.1:2379/kv/hello

Run 'tripod COMMAND --help' for the flags of a command.";

/// Returns the command line's definition.
pub(super) fn command() -> Command {
    let cli = Cli::command();
    let (header, literal) = (*cli.get_styles().get_header(), *cli.get_styles().get_literal());
    let line = |name: &&str| {
        let about = cli.find_subcommand(name).filter(|it| !it.is_hide_set())?.get_about()?;
        Some(format!("  {literal}{name:<12}{literal:#}{about}\n"))
    };
    let mut template = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    for (title, names) in GROUPS {
        // A build without Kubernetes lacks that group.
        let lines: String = names.iter().filter_map(&line).collect();
        if !lines.is_empty() {
            template += &format!("{header}{title}:{header:#}\n{lines}\n");
        }
    }
    template += &format!("{header}Options:{header:#}\n{{options}}\n\n");
    cli.help_template(format!("{template}{header}Example:{header:#}\n{EXAMPLE}"))
}

/// Returns the error for a `name` that is a command of `tripod ctl`, but not of `tripod`.
pub(super) fn suggest_ctl(name: &str) -> Option<String> {
    ctl::command("ctl").find_subcommand(name).filter(|_| name != "help")?;
    let is_own = Cli::command().find_subcommand(name).is_some();
    (!is_own).then(|| format!("error: '{name}' is a client command; run 'tripod ctl {name}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_every_command_in_one_group() {
        let help = command().render_help().to_string();
        for visible in Cli::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = visible.get_name();
            let count = help.lines().filter(|line| line.starts_with(&format!("  {name} "))).count();
            assert_eq!(count, 1, "add {name} to GROUPS:\n{help}");
        }
        assert!(help.contains("--base-port") && help.contains("Example:\n  tripod "), "{help}");
    }

    #[test]
    fn only_client_commands_are_sent_to_ctl() {
        for name in ["get", "put", "member", "lease"] {
            assert!(suggest_ctl(name).unwrap().ends_with(&format!("'tripod ctl {name}'")));
        }
        for name in ["version", "snapshot", "help", "nonsense"] {
            assert_eq!(suggest_ctl(name), None, "{name}");
        }
    }
}
