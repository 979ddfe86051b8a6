//! The `member` and `move-leader` commands.

use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use tripod::config::Urls;
use tripod_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, StatusRequest,
};

use super::{
    Session,
    args::{Format, MemberCommand, Positional},
    exit::{BAD_FEATURE, Exit, FAILED},
    go, kv,
    print::Output,
};
use crate::remote::{
    client::{Client, Retry},
    flags::GlobalFlags,
};

/// How many removals of `member retain` may fail, as one does while a removed leader is replaced.
const RETAIN_FAILURES_MAX: u32 = 5;
/// Delay after such a failure.
const RETAIN_BACKOFF: Duration = Duration::from_secs(1);

/// Runs a `member` subcommand.
pub(super) async fn run(session: &Session, command: MemberCommand) -> Result<(), Exit> {
    match command {
        MemberCommand::Add { name, peer_urls, learner } => {
            add(session, &name, &peer_urls, learner).await
        }
        MemberCommand::Remove(args) => remove(session, &args).await,
        MemberCommand::Retain { peer_urls, before_restarts } => {
            if before_restarts {
                check_restarts(session, &peer_urls).await?;
            }
            retain(session, &peer_urls).await
        }
        MemberCommand::Update { id, peer_urls } => update(session, &id, &peer_urls).await,
        MemberCommand::List { consistency, .. } => {
            let linearizable = !kv::is_serializable(&consistency)?;
            let response = list(&session.client, linearizable).await?;
            session.print(&Output::MemberList(&response))
        }
        MemberCommand::Promote(args) => promote(session, &args).await,
    }
}

/// Lists the members with a linearizable or serializable read.
pub(super) async fn list(client: &Client, linearizable: bool) -> Result<MemberListResponse, Exit> {
    if !linearizable {
        client.allow_local_reads();
    }
    Ok(client.call(Retry::Allowed, &MemberListRequest { linearizable }).await?)
}

/// Parses the only argument as a member ID.
fn member_id(args: &Positional) -> Result<u64, Exit> {
    let [text] = args.args.as_slice() else {
        return Err(Exit::bad_args("member ID is not provided"));
    };
    go::parse_uint(text, 16).map_err(|error| {
        Exit::bad_args(format!("bad member ID arg ({error}), expecting ID in Hex"))
    })
}

/// Validates and splits a list of peer URLs.
fn peer_urls(text: &str) -> Result<Vec<String>, Exit> {
    if text.is_empty() {
        return Err(Exit::bad_args("member peer urls not provided"));
    }
    text.parse::<Urls>().map_err(|error| Exit::new(FAILED, error.to_string()))?;
    Ok(text.split(',').map(|url| url.trim().to_owned()).collect())
}

async fn add(session: &Session, name: &Positional, urls: &str, learner: bool) -> Result<(), Exit> {
    let [name] = name.args.as_slice() else {
        return Err(Exit::bad_args("member name not provided"));
    };
    let request = MemberAddRequest { peer_ur_ls: peer_urls(urls)?, is_learner: learner };
    let response = session.client.call(Retry::Never, &request).await?;
    session.print(&Output::MemberAdd(&response))?;
    if session.style.format != Format::Simple {
        return Ok(());
    }
    // Print the environment variables needed to start the new member.
    let new_id = response.member.as_ref().map(|member| member.id).unwrap_or_default();
    let mut cluster = Vec::new();
    for member in &response.members {
        let member_name = if member.id == new_id { name } else { &member.name };
        cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{member_name}={url}")));
    }
    let quoted = |text: &str| go::quote(text.as_bytes());
    let text = format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        quoted(name),
        quoted(&cluster.join(",")),
        quoted(urls)
    );
    super::write(text.as_bytes())
}

async fn remove(session: &Session, args: &Positional) -> Result<(), Exit> {
    let id = member_id(args)?;
    let response = session.client.call(Retry::Never, &MemberRemoveRequest { id }).await?;
    session.print(&Output::MemberRemove(id, &response))
}

/// Fails if the voters at `urls` would lose their quorum in a rollout that waits for each of them in turn,
/// from the last to the first, and ignores the others.
async fn check_restarts(session: &Session, urls: &str) -> Result<(), Exit> {
    let members = list(&session.client, true).await?.members;
    let voter = |url| {
        members.iter().find(|it| !it.is_learner && it.peer_ur_ls.iter().any(|own| own == url))
    };
    let voters: Vec<&Member> = urls.split(',').filter_map(voter).collect();
    let if_down = async |member: &&Member| {
        let client =
            member.client_ur_ls.first().and_then(|url| session.client.for_endpoint(url).ok());
        let is_up = OptionFuture::from(client.as_ref().map(|it| list(it, true)))
            .await
            .is_some_and(|it| it.is_ok());
        (!is_up).then(|| member.peer_ur_ls.join(","))
    };
    let down: Vec<String> =
        join_all(voters.iter().rev().skip(1).map(if_down)).await.into_iter().flatten().collect();
    // With one or two voters, every restart pauses the cluster.
    if down.len() <= (voters.len().saturating_sub(1) / 2).saturating_sub(1) {
        return Ok(());
    }
    let down = down.join(" and ");
    Err(Exit::new(
        FAILED,
        format!(
            "restarting the members would take the quorum while {down} is down; bring it back first"
        ),
    ))
}

/// Removes the members that are not at `urls`, one at a time.
async fn retain(session: &Session, urls: &str) -> Result<(), Exit> {
    let kept = peer_urls(urls)?;
    let is_kept = |member: &Member| member.peer_ur_ls.iter().any(|url| kept.contains(url));
    let mut failures = 0;
    loop {
        let members = list(&session.client, true).await?.members;
        let Some(id) = members.iter().find(|it| !is_kept(it)).map(|it| it.id) else {
            return Ok(());
        };
        // A mistyped URL would remove the member that it was meant to keep.
        if let Some(url) =
            kept.iter().find(|url| !members.iter().any(|it| it.peer_ur_ls.contains(url)))
        {
            let message = format!("no member is at {url}; take the URLs from 'member list'");
            return Err(Exit::new(FAILED, message));
        }
        match session.client.call(Retry::Never, &MemberRemoveRequest { id }).await {
            Ok(response) => session.print(&Output::MemberRemove(id, &response))?,
            Err(error) if failures == RETAIN_FAILURES_MAX => return Err(error.into()),
            Err(_) => {
                failures += 1;
                tokio::time::sleep(RETAIN_BACKOFF).await;
            }
        }
    }
}

async fn update(session: &Session, args: &Positional, urls: &str) -> Result<(), Exit> {
    let id = member_id(args)?;
    let request = MemberUpdateRequest { id, peer_ur_ls: peer_urls(urls)? };
    let response = session.client.call(Retry::Never, &request).await?;
    session.print(&Output::MemberUpdate(id, &response))
}

async fn promote(session: &Session, args: &Positional) -> Result<(), Exit> {
    let id = member_id(args)?;
    let response = session.client.call(Retry::Never, &MemberPromoteRequest { id }).await?;
    session.print(&Output::MemberPromote(id, &response))
}

/// Runs `move-leader`. The request must go to the leader, which must therefore be one of the
/// endpoints.
pub(super) async fn move_leader(
    session: &Session,
    global: &GlobalFlags,
    args: &Positional,
) -> Result<(), Exit> {
    let [text] = args.args.as_slice() else {
        return Err(Exit::bad_args("move-leader command needs 1 argument"));
    };
    let to = go::parse_uint(text, 16).map_err(|error| Exit::bad_args(error.to_string()))?;
    for endpoint in &global.endpoints {
        let client = session.client.for_endpoint(endpoint)?;
        let status = client.call(Retry::Allowed, &StatusRequest {}).await?;
        let from = status.header.map(|header| header.member_id).unwrap_or_default();
        if from != status.leader {
            continue;
        }
        let request = MoveLeaderRequest { target_id: to };
        let response = client.call(Retry::Never, &request).await?;
        return match session.style.format {
            Format::Table => Err(Exit::new(BAD_FEATURE, "table not supported as output format")),
            _ => session.print(&Output::MoveLeader { from, to, response: &response }),
        };
    }
    Err(Exit::bad_args(format!("no leader endpoint given at [{}]", global.endpoints.join(" "))))
}
