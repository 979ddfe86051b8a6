//! Configures the gRPC client of all commands from etcdctl's global flags or their variables.

pub(crate) mod discover;
pub(crate) mod flags;
pub(crate) mod password;

use std::{collections::BTreeMap, ffi::OsString, process::ExitCode};

use clap::Parser;
pub(crate) use tripod::operations::remote::{client, error};
use tripod_proto::etcdserverpb::{
    Member, MemberListRequest, MoveLeaderRequest, OverviewRequest, OverviewResponse, PutRequest,
    RangeRequest, StatusRequest, StatusResponse,
};

use self::{
    client::{Client, Retry},
    flags::{GlobalFlags, parse_with_globals},
};
use crate::{EXIT_FAILURE, EXIT_USAGE, output::note, runtime};

/// Returns the variables of this process that are valid UTF-8, with `overrides` applied in order.
pub(crate) fn environment(
    overrides: impl IntoIterator<Item = (String, String)>,
) -> Vec<(String, String)> {
    let inherited = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    inherited.chain(overrides).collect::<BTreeMap<_, _>>().into_iter().collect()
}

/// Runs a `command` that has the global flags, and returns an exit code.
pub(crate) fn run<T: Parser>(
    name: &'static str,
    args: &[OsString],
    command: impl AsyncFnOnce(T) -> anyhow::Result<u8>,
) -> ExitCode {
    let parsed = match parse_with_globals(name, args, std::env::vars_os()) {
        Ok(parsed) => parsed,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { EXIT_USAGE } else { 0 });
        }
    };
    let result = runtime().and_then(|runtime| runtime.block_on(Box::pin(command(parsed))));
    ExitCode::from(result.unwrap_or_else(|error| {
        note!("Error: {error:#}");
        EXIT_FAILURE
    }))
}

/// A client configured by `ETCDCTL_*` variables.
pub(crate) struct RemoteClient {
    pub(crate) client: Client,
}

impl RemoteClient {
    /// Creates a client that connects lazily.
    ///
    /// # Errors
    /// Fails if the endpoints or certificates are invalid.
    pub(crate) fn new(env: &[(String, String)]) -> anyhow::Result<Self> {
        let env = env.iter().map(|(name, value)| (OsString::from(name), value.into()));
        let mut global = GlobalFlags::parse(&[], env)?;
        global.prompt_for_password()?;
        Ok(Self { client: global.client()? })
    }

    /// Returns a client with the same settings for a single endpoint.
    ///
    /// # Errors
    /// Same as [`RemoteClient::new`].
    pub(crate) fn for_endpoint(&self, endpoint: &str) -> anyhow::Result<Self> {
        Ok(Self { client: self.client.for_endpoint(endpoint)? })
    }

    /// Returns the member's status.
    pub(crate) async fn status(&self) -> anyhow::Result<StatusResponse> {
        let call = self.client.call(Retry::Allowed, &StatusRequest {});
        Ok(call.await?)
    }

    /// Returns the leader's view of the cluster, and the versions that the member knows.
    pub(crate) async fn overview(&self) -> anyhow::Result<OverviewResponse> {
        Ok(self.client.call(Retry::Allowed, &OverviewRequest {}).await?)
    }

    /// Returns the membership that the member has applied. Needs no quorum.
    pub(crate) async fn members(&self) -> anyhow::Result<Vec<Member>> {
        let call = self.client.call(Retry::Allowed, &MemberListRequest { linearizable: false });
        Ok(call.await?.members)
    }

    /// Puts a key without retrying. After an error, the write may or may not have been applied.
    pub(crate) async fn put(&self, key: &str, value: &str) -> anyhow::Result<()> {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..PutRequest::default()
        };
        self.client.call(Retry::Never, &request).await?;
        Ok(())
    }

    /// Transfers leadership from this member, which must be the leader, to `target_id`.
    pub(crate) async fn move_leader(&self, target_id: u64) -> anyhow::Result<()> {
        self.client.call(Retry::Never, &MoveLeaderRequest { target_id }).await?;
        Ok(())
    }

    /// Returns the keys and values under a prefix.
    pub(crate) async fn list(
        &self,
        prefix: &str,
    ) -> anyhow::Result<Vec<(tripod::Bytes, tripod::Bytes)>> {
        let (key, range_end) =
            (prefix.to_owned().into(), tripod::service::prefix_end(prefix.as_bytes()));
        let request = RangeRequest { key, range_end, ..RangeRequest::default() };
        let response = self.client.call(Retry::Allowed, &request).await?;
        Ok(response.kvs.into_iter().map(|pair| (pair.key, pair.value)).collect())
    }
}
