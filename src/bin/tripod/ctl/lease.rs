//! The `lease` commands.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tripod_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, lease_client::LeaseClient,
};

use super::{
    Session,
    args::{Format, LeaseCommand, Positional},
    exit::{BAD_CONNECTION, Exit, FAILED},
    go,
    print::Output,
};
use crate::remote::client::Retry;

/// A lease is renewed this many times within its TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// Delay before retrying a failed renewal.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// Runs a `lease` subcommand.
pub(super) async fn run(session: &Session, command: LeaseCommand) -> Result<(), Exit> {
    match command {
        LeaseCommand::Grant(args) => grant(session, &args).await,
        LeaseCommand::Revoke(args) => revoke(session, &args).await,
        LeaseCommand::Timetolive { id, keys } => time_to_live(session, &id, keys).await,
        LeaseCommand::List(_) => list(session).await,
        LeaseCommand::KeepAlive { id, once } => keep_alive(session, &id, once).await,
    }
}

/// Parses the only argument as a lease ID.
fn lease_id(args: &Positional, usage: &str) -> Result<i64, Exit> {
    let [text] = args.args.as_slice() else { return Err(Exit::bad_args(usage)) };
    go::parse_int(text, 16)
        .map_err(|error| Exit::bad_args(format!("bad lease ID arg ({error}), expecting ID in Hex")))
}

/// Grants a lease with a TTL of `ttl` seconds and returns its ID.
pub(super) async fn grant_new(session: &Session, ttl: i64) -> Result<i64, Exit> {
    let request = LeaseGrantRequest { ttl, id: 0 };
    let response = session.client.call(Retry::Never, &request).await?;
    Ok(response.id)
}

/// Revokes a lease, ignoring errors since it will expire anyway.
pub(super) async fn try_revoke(session: &Session, id: i64) {
    drop(session.client.call(Retry::Never, &LeaseRevokeRequest { id }).await);
}

/// Renews a lease until it expires, is revoked, or cannot be renewed for a full TTL.
pub(super) async fn keep_alive_until_lost(session: &Session, id: i64, ttl: i64) {
    let mut expires_at = Instant::now() + Duration::from_secs(ttl.unsigned_abs());
    loop {
        match renew(session, id).await {
            Ok(response) if response.ttl <= 0 => return,
            Ok(response) => {
                let ttl = Duration::from_secs(response.ttl.unsigned_abs());
                expires_at = Instant::now() + ttl;
                sleep(ttl / RENEWALS_PER_TTL).await;
            }
            Err(_) if Instant::now() < expires_at => sleep(RETRY_BACKOFF).await,
            Err(_) => return,
        }
    }
}

async fn grant(session: &Session, args: &Positional) -> Result<(), Exit> {
    let [text] = args.args.as_slice() else {
        return Err(Exit::bad_args("lease grant command needs TTL argument"));
    };
    let ttl =
        go::parse_int(text, 10).map_err(|error| Exit::bad_args(format!("bad TTL ({error})")))?;
    let request = LeaseGrantRequest { ttl, id: 0 };
    let response = session
        .client
        .call(Retry::Never, &request)
        .await
        .map_err(|error| Exit::new(FAILED, format!("failed to grant lease ({error})")))?;
    session.print(&Output::Grant(&response))
}

async fn revoke(session: &Session, args: &Positional) -> Result<(), Exit> {
    let id = lease_id(args, "lease revoke command needs 1 argument")?;
    let response = session
        .client
        .call(Retry::Never, &LeaseRevokeRequest { id })
        .await
        .map_err(|error| Exit::new(FAILED, format!("failed to revoke lease ({error})")))?;
    session.print(&Output::Revoke(id, &response))
}

async fn time_to_live(session: &Session, args: &Positional, keys: bool) -> Result<(), Exit> {
    let id = lease_id(args, "lease timetolive command needs lease ID as argument")?;
    let response = session
        .client
        .call(Retry::Allowed, &LeaseTimeToLiveRequest { id, keys })
        .await
        .map_err(|error| Exit::new(BAD_CONNECTION, error.message))?;
    session.print(&Output::TimeToLive { response: &response, keys })
}

async fn list(session: &Session) -> Result<(), Exit> {
    let response = session
        .client
        .call(Retry::Allowed, &LeaseLeasesRequest {})
        .await
        .map_err(|error| Exit::new(BAD_CONNECTION, error.message))?;
    session.print(&Output::Leases(&response))
}

async fn renew(session: &Session, id: i64) -> Result<LeaseKeepAliveResponse, Exit> {
    session
        .client
        .call_with(Retry::Allowed, async |connection| {
            let requests = futures::stream::iter([LeaseKeepAliveRequest { id }]);
            let mut responses =
                LeaseClient::new(connection).lease_keep_alive(requests).await?.into_inner();
            let response = responses.message().await?;
            response.map(tonic::Response::new).ok_or_else(|| {
                tonic::Status::unavailable("the server closed the stream without a response")
            })
        })
        .await
        .map_err(|error| Exit::new(BAD_CONNECTION, error.message))
}

async fn keep_alive(session: &Session, args: &Positional, once: bool) -> Result<(), Exit> {
    let id = lease_id(args, "lease keep-alive command needs lease ID as argument")?;
    if once {
        let response = renew(session, id).await?;
        if response.ttl <= 0 {
            return Err(Exit::new(BAD_CONNECTION, "etcdserver: requested lease not found"));
        }
        return session.print(&Output::KeepAlive(&response));
    }
    let mut expires_at: Option<Instant> = None;
    loop {
        match renew(session, id).await {
            Ok(response) if response.ttl <= 0 => break,
            Ok(response) => {
                session.print(&Output::KeepAlive(&response))?;
                let ttl = Duration::from_secs(response.ttl.unsigned_abs());
                expires_at = Some(Instant::now() + ttl);
                sleep(ttl / RENEWALS_PER_TTL).await;
            }
            // Keep retrying until the lease would have expired.
            Err(_) if expires_at.is_some_and(|expires_at| Instant::now() < expires_at) => {
                sleep(RETRY_BACKOFF).await;
            }
            Err(exit) if expires_at.is_none() => return Err(exit),
            Err(_) => break,
        }
    }
    if session.style.format != Format::Simple {
        return Ok(());
    }
    super::write(format!("lease {id:016x} expired or revoked.\n").as_bytes())
}
