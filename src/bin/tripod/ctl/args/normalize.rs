//! Normalizes etcdctl-style arguments and environment variables for clap.
//!
//! etcdctl accepts Go-style `--switch=false`, subcommand flags before the subcommand name, and an
//! `ETCDCTL_<FLAG>` variable for each global flag. Empty and invalid variables are treated as
//! unset.

use std::ffi::OsString;

use clap::{Arg, Command, CommandFactory as _, FromArgMatches as _, Parser};

use super::Ctl;
use crate::remote::flags::{allow_bool_values, env_flags};

/// Builds the command tree for a binary called `name`.
pub(in crate::ctl) fn command(name: &'static str) -> Command {
    allow_bool_values(Ctl::command().name(name).bin_name(name))
}

/// Parses a line of input as `T`.
///
/// # Errors
/// Returns clap's error, which is not meant for display.
pub(in crate::ctl) fn parse_line<T: Parser>(
    words: impl IntoIterator<Item = OsString>,
) -> Result<T, clap::Error> {
    T::from_arg_matches(&allow_bool_values(T::command()).try_get_matches_from(words)?)
}

/// Parses `args` (excluding the binary name), which take precedence over flags set in `env`.
///
/// # Errors
/// Returns clap's error for help requests and invalid arguments.
pub(in crate::ctl) fn parse(
    bin_name: &'static str,
    args: &[OsString],
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Ctl, clap::Error> {
    let command = command(bin_name);
    let mut argv = vec![OsString::from(bin_name)];
    argv.extend(env_flags(env));
    argv.extend(move_flags_after_subcommands(&command, args));
    Ctl::from_arg_matches(&command.try_get_matches_from(argv)?)
}

/// Finds the flag `name` in `command` or its subcommands.
fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    let has_name = |arg: &&Arg| {
        arg.get_long() == Some(name) || arg.get_short().is_some_and(|c| name == c.to_string())
    };
    let nested = || command.get_subcommands().find_map(|nested| find_flag(nested, name));
    command.get_arguments().find(has_name).or_else(nested)
}

/// Finds a subcommand by name or unambiguous prefix.
fn find_subcommand<'a>(command: &'a Command, name: &str) -> Option<&'a Command> {
    let mut matches =
        command.get_subcommands().filter(|subcommand| subcommand.get_name().starts_with(name));
    let unique = matches.next().filter(|_| matches.next().is_none());
    command.find_subcommand(name).or(unique)
}

/// Moves flags that precede subcommand names to after the last subcommand name.
fn move_flags_after_subcommands(command: &Command, args: &[OsString]) -> Vec<OsString> {
    let (mut names, mut flags) = (Vec::new(), Vec::new());
    let mut current = command;
    let mut rest = args.iter();
    while current.has_subcommands() {
        let Some(arg) = rest.clone().next() else { break };
        match arg.to_str() {
            Some("--") | None => break,
            Some(flag) if flag.len() > 1 && flag.starts_with('-') => {
                flags.extend(rest.next().cloned());
                let name = flag.strip_prefix("--").unwrap_or(&flag[1..]);
                let definition = find_flag(current, name).or_else(|| find_flag(command, name));
                if definition.is_some_and(|arg| !arg.is_require_equals_set()) {
                    flags.extend(rest.next().cloned());
                }
            }
            Some(name) => {
                let Some(subcommand) = find_subcommand(current, name) else { break };
                names.extend(rest.next().cloned());
                current = subcommand;
            }
        }
    }
    names.into_iter().chain(flags).chain(rest.cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ctl::args::{Command, LeaseCommand};

    fn parse(line: &str, env: &[(&str, &str)]) -> Result<Ctl, clap::Error> {
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        super::parse("ctl", &args, env.iter().map(|(name, value)| (name.into(), value.into())))
    }

    #[test]
    fn command_tree_is_valid() {
        command("ctl").debug_assert();
    }

    #[test]
    fn applies_valid_env_variables() {
        type Variables = &'static [(&'static str, &'static str)];
        let cases: [(Variables, &str, &str, bool); 6] = [
            (&[("ETCDCTL_ENDPOINTS", ""), ("ETCDCTL_HEX", "")], "get k", "127.0.0.1:2379", false),
            (&[("ETCDCTL_ENDPOINTS", "a:1"), ("ETCDCTL_HEX", "1")], "get k", "a:1", true),
            (&[("ETCDCTL_ENDPOINTS", "a:1")], "get k --endpoints b:2", "b:2", false),
            (&[("ETCDCTL_HEX", "t"), ("ETCDCTL_API", "3")], "get k", "127.0.0.1:2379", true),
            (&[("ETCDCTL_HEX", "true")], "--hex=false get k", "127.0.0.1:2379", false),
            (&[("ETCDCTL_HEX", "yes"), ("ETCDCTL_PREFIX", "x")], "get k", "127.0.0.1:2379", false),
        ];
        for (env, line, endpoint, hex) in cases {
            let global = parse(line, env).unwrap().global;
            assert_eq!((global.endpoints, global.hex), (vec![endpoint.to_owned()], hex), "{env:?}");
        }
        let global = parse("get k", &[("ETCDCTL_INSECURE_TRANSPORT", "0")]).unwrap().global;
        assert!(!global.insecure_transport);
    }

    #[test]
    fn accepts_flags_before_subcommand() {
        let cases = [
            "--rev 3 --prefix get k",
            "--rev=3 -w json get --prefix k",
            "--prefix=true --prefix=false --prefix --hex get k --rev=3",
        ];
        for line in cases {
            let Command::Get(get) = parse(line, &[]).unwrap().command else { panic!("{line}") };
            assert_eq!((get.rev, get.prefix), (3, true), "{line}");
            assert_eq!(get.args, ["k"], "{line}");
        }
        for line in ["--once lease keep-alive 7f", "lease --once keep-alive 7f"] {
            let Command::Lease(LeaseCommand::KeepAlive { id, once }) =
                parse(line, &[]).unwrap().command
            else {
                panic!("{line}")
            };
            assert_eq!((id.args, once), (vec!["7f".to_owned()], true), "{line}");
        }
    }

    #[test]
    fn rejects_negative_number_as_unknown_flag() {
        for line in ["lease grant -1", "compaction -1", "member remove -1"] {
            assert!(parse(line, &[]).is_err(), "{line}");
        }
        assert!(parse("lease grant -- -1", &[]).is_ok());
    }
}
