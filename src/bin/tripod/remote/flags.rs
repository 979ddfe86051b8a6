//! etcdctl's global flags, which configure the client, and their `ETCDCTL_*` variables.

use std::{
    ffi::{OsStr, OsString},
    time::Duration,
};

use clap::{Arg, ArgAction, Args, Command, CommandFactory as _, Parser, builder::ValueParser};
use tripod::{config::duration, operations::remote::Settings};

use super::{client::Client, error::Error, password};
use crate::output::note;

/// Prefix of the environment variables that set global flags.
const ENV_PREFIX: &str = "ETCDCTL_";
/// Default value of `--command-timeout`.
pub(crate) const COMMAND_TIMEOUT: &str = "5s";

/// Global flags.
#[derive(Clone, Debug, Args)]
pub(crate) struct GlobalFlags {
    /// Comma-separated server endpoints
    #[arg(long, global = true, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,
    /// Output format (simple, json, fields, table or protobuf)
    #[arg(short = 'w', long, global = true, default_value = "simple")]
    pub(crate) write_out: String,
    /// Print bytes as hexadecimal escapes
    #[arg(long, global = true)]
    pub(crate) hex: bool,
    /// Connection timeout
    #[arg(long, global = true, default_value = "2s",
          value_parser = duration::parse, value_name = "TIME")]
    pub(crate) dial_timeout: Duration,
    /// Timeout for short-lived commands
    #[arg(long, global = true, default_value = COMMAND_TIMEOUT,
          value_parser = duration::parse, value_name = "TIME")]
    pub(crate) command_timeout: Duration,
    /// Idle time before sending a keepalive ping
    #[arg(long, global = true, default_value = "2s",
          value_parser = duration::parse, value_name = "TIME")]
    pub(crate) keepalive_time: Duration,
    /// Timeout for keepalive pings
    #[arg(long, global = true, default_value = "6s",
          value_parser = duration::parse, value_name = "TIME")]
    pub(crate) keepalive_timeout: Duration,
    /// Credentials as NAME:PASSWORD, or NAME with --password
    #[arg(long, global = true, default_value = "")]
    pub(crate) user: String,
    /// Password for --user
    #[arg(long, global = true, default_value = "")]
    pub(crate) password: String,
    /// Token to send instead of logging in with --user
    #[arg(long, global = true, default_value = "", value_name = "TOKEN")]
    pub(crate) auth_jwt_token: String,
    /// Ignored; only the server limits requests
    #[arg(long, global = true, default_value_t = 0, hide = true)]
    pub(crate) max_request_bytes: u64,
    /// Ignored; responses may have any size
    #[arg(long, global = true, default_value_t = 0, hide = true)]
    pub(crate) max_recv_bytes: u64,
    /// CA bundle for verifying server certificates
    #[arg(long, global = true, default_value = "")]
    pub(crate) cacert: String,
    /// Client certificate
    #[arg(long, global = true, default_value = "")]
    pub(crate) cert: String,
    /// Private key for --cert
    #[arg(long, global = true, default_value = "")]
    pub(crate) key: String,
    /// Use plaintext for endpoints without a scheme; set to false to use TLS
    #[arg(long, global = true, default_value = "true")]
    pub(crate) insecure_transport: bool,
    /// Skip server certificate verification
    #[arg(long, global = true)]
    pub(crate) insecure_skip_tls_verify: bool,
    /// Allow plaintext endpoints from DNS discovery; set to false to ignore them
    #[arg(long, global = true, default_value = "true")]
    pub(crate) insecure_discovery: bool,
    /// Domain for DNS SRV discovery of endpoints
    #[arg(short = 'd', long, global = true, default_value = "")]
    pub(crate) discovery_srv: String,
    /// Service name suffix for --discovery-srv
    #[arg(long, global = true, default_value = "")]
    pub(crate) discovery_srv_name: String,
    /// Write durability: 'quorum', or 'site' to also wait for another site; empty uses the cluster
    /// setting
    #[arg(long, global = true, default_value = "", value_name = "LEVEL")]
    pub(crate) durability: String,
    /// Enable client debug logging
    #[arg(long, global = true, hide = true)]
    pub(crate) debug: bool,
}

impl GlobalFlags {
    /// Parses `args`, which take precedence over `env`.
    pub(super) fn parse(
        args: &[OsString],
        env: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, clap::Error> {
        parse_with_globals("tripod", args, env).map(|parsed: OnlyGlobalFlags| parsed.global)
    }

    /// Returns the settings of a client that prints its warnings.
    pub(crate) fn settings(&self) -> Settings {
        let flags = self.clone();
        Settings {
            endpoints: flags.endpoints,
            dial_timeout: flags.dial_timeout,
            command_timeout: flags.command_timeout,
            keepalive_time: flags.keepalive_time,
            keepalive_timeout: flags.keepalive_timeout,
            user: flags.user,
            password: flags.password,
            auth_jwt_token: flags.auth_jwt_token,
            cacert: flags.cacert,
            cert: flags.cert,
            key: flags.key,
            insecure_transport: flags.insecure_transport,
            insecure_skip_tls_verify: flags.insecure_skip_tls_verify,
            discovery_srv: flags.discovery_srv,
            durability: flags.durability,
            on_warning: |reason| note!("warning: {reason}"),
        }
    }

    /// Returns a client that connects lazily.
    pub(crate) fn client(&self) -> Result<Client, Error> {
        Client::new(&self.settings())
    }

    /// Trims whitespace around endpoints and drops empty entries.
    pub(crate) fn normalize_endpoints(&mut self) {
        let raw = std::mem::take(&mut self.endpoints);
        let trimmed = raw.iter().map(|name| name.trim()).filter(|name| !name.is_empty());
        self.endpoints = trimmed.map(str::to_owned).collect();
    }

    /// Prompts for the password if the flags give only a user name. It is stored so that
    /// per-endpoint clients do not prompt again.
    ///
    /// # Errors
    /// Fails if the password cannot be read.
    pub(crate) fn prompt_for_password(&mut self) -> Result<(), Error> {
        let has_secret = !self.password.is_empty() || !self.auth_jwt_token.is_empty();
        if !self.user.is_empty() && !has_secret && !self.user.contains(':') {
            let password = password::prompt("Password: ")?;
            self.user = format!("{}:{password}", self.user);
        }
        Ok(())
    }
}

#[derive(Debug, Parser)]
#[command(args_override_self = true)]
struct OnlyGlobalFlags {
    #[command(flatten)]
    global: GlobalFlags,
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_go_bool(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Lets a switch take an optional `=value`, as in Go. The last occurrence wins.
fn allow_bool_value(switch: Arg) -> Arg {
    if !matches!(switch.get_action(), ArgAction::SetTrue) {
        return switch;
    }
    let switch = if switch.get_default_values().is_empty() {
        switch.default_value("false").hide_default_value(true)
    } else {
        switch
    };
    switch
        .action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .value_name("BOOL")
        .value_parser(ValueParser::new(parse_go_bool))
}

/// Gives all switches of `command` and its subcommands Go's syntax.
pub(crate) fn allow_bool_values(command: Command) -> Command {
    // Accept any unambiguous prefix of a subcommand name.
    command.infer_subcommands(true).mut_args(allow_bool_value).mut_subcommands(allow_bool_values)
}

/// Parses `args` (excluding the binary name) for a command that has the global flags. They take
/// precedence over flags set in `env`.
///
/// # Errors
/// Returns clap's error for help requests and invalid arguments.
pub(crate) fn parse_with_globals<T: Parser>(
    bin_name: &'static str,
    args: &[OsString],
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<T, clap::Error> {
    let argv = [vec![bin_name.into()], env_flags(env), args.to_vec()].concat();
    let command = allow_bool_values(T::command().name(bin_name).bin_name(bin_name));
    T::from_arg_matches(&command.try_get_matches_from(argv)?)
}

/// Converts `ETCDCTL_*` variables to flags. Empty and invalid variables are treated as unset.
pub(crate) fn env_flags(env: impl IntoIterator<Item = (OsString, OsString)>) -> Vec<OsString> {
    let command = allow_bool_values(OnlyGlobalFlags::command());
    let flag_name = |name: &str| {
        let flag = name.strip_prefix(ENV_PREFIX)?.to_lowercase().replace('_', "-");
        let is_global = command.get_arguments().any(|arg| arg.get_long() == Some(flag.as_str()));
        is_global.then_some(flag)
    };
    let mut flags = Vec::new();
    for (name, value) in env {
        let Some(flag) = name.to_str().and_then(flag_name).filter(|_| !value.is_empty()) else {
            continue;
        };
        let mut arg = OsString::from(format!("--{flag}="));
        arg.push(&value);
        // Validate the flag in isolation.
        let probe = [OsStr::new("tripod"), arg.as_os_str()];
        if command.clone().try_get_matches_from(probe).is_ok() {
            flags.push(arg);
        } else {
            note!("warning: ignoring {}: invalid value for --{flag}", name.display());
        }
    }
    flags
}
