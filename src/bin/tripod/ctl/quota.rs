//! The `quota` command, which etcdctl lacks.

use clap::{ArgGroup, Args, Subcommand};
use tripod_proto::etcdserverpb::{Quota, QuotaListRequest, QuotaSetRequest};

use super::{Session, exit::Exit, print::Output};
use crate::remote::client::Retry;

#[derive(Debug, Subcommand)]
pub(super) enum QuotaCommand {
    /// Replace the limits of a prefix or a user
    #[command(subcommand)]
    Set(Limits),
    /// Remove the limits of a prefix or a user
    #[command(subcommand)]
    Delete(Subject),
    /// List the quotas and their usage
    List,
}

#[derive(Debug, Subcommand)]
pub(super) enum Limits {
    /// Limit the data below a prefix
    Prefix(PrefixLimits),
    /// Limit the request rate of a user
    User {
        /// The user's name
        name: String,
        /// Requests per second that each member accepts
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        max_requests_per_second: u32,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("limit").args(["max_bytes", "max_keys"]).required(true).multiple(true)))]
pub(super) struct PrefixLimits {
    /// The start of the keys
    prefix: String,
    /// Bytes of keys and values, including their history
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_bytes: Option<u64>,
    /// Number of keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_keys: Option<u64>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Subject {
    /// The quota of a prefix
    Prefix {
        /// The prefix, exactly as it was set
        prefix: String,
    },
    /// The quota of a user
    User {
        /// The user's name
        name: String,
    },
}

pub(super) async fn run(session: &Session, command: QuotaCommand) -> Result<(), Exit> {
    let list = async || session.client.call(Retry::Allowed, &QuotaListRequest {}).await;
    let is_delete = matches!(command, QuotaCommand::Delete(_));
    let none = Quota::default();
    let quota = match command {
        QuotaCommand::List => return session.print(&Output::Quotas(&list().await?)),
        QuotaCommand::Set(Limits::Prefix(PrefixLimits { prefix, max_bytes, max_keys })) => {
            let (max_bytes, max_keys) = (max_bytes.unwrap_or(0), max_keys.unwrap_or(0));
            Quota { prefix: prefix.into(), max_bytes, max_keys, ..none }
        }
        QuotaCommand::Set(Limits::User { name, max_requests_per_second }) => {
            Quota { user: name, max_requests_per_second, ..none }
        }
        QuotaCommand::Delete(Subject::Prefix { prefix }) => Quota { prefix: prefix.into(), ..none },
        QuotaCommand::Delete(Subject::User { name }) => Quota { user: name, ..none },
    };
    let is_same = |other: &Quota| other.prefix == quota.prefix && other.user == quota.user;
    if is_delete && !list().await?.quotas.iter().any(is_same) {
        return Err(Exit::bad_args("there is no such quota; see 'tripod ctl quota list'"));
    }
    let response =
        session.client.call(Retry::Never, &QuotaSetRequest { quota: Some(quota) }).await?;
    let text = if is_delete { "Quota deleted" } else { "Quota set" };
    let message = prost::Message::encode_to_vec(&response);
    session.print(&Output::AuthChange { text, header: &response.header, message: &message })
}
