//! The `endpoint`, `alarm` and `defrag` commands, which address individual servers.

use std::{path::Path, time::Instant};

use futures::future::join_all;
use tripod_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, HashKvRequest, RangeRequest,
    StatusRequest, alarm_request::AlarmAction,
};

use super::{
    Session,
    args::{AlarmCommand, DefragArgs, EndpointArgs, EndpointCommand, Format},
    exit::{Exit, FAILED},
    member,
    print::{EndpointHash, EndpointHealth, EndpointStatus, Output},
};
use crate::{
    output::note,
    remote::{
        client::{Client, Retry},
        error::ErrorKind,
        flags::GlobalFlags,
    },
};

/// Runs an `endpoint` subcommand.
pub(super) async fn run(
    session: &Session,
    global: &GlobalFlags,
    args: EndpointArgs,
) -> Result<(), Exit> {
    let endpoints = endpoints(session, global, args.cluster).await?;
    match args.command {
        EndpointCommand::Status(_) => status(session, &endpoints).await,
        EndpointCommand::Health(_) => health(session, &endpoints).await,
        EndpointCommand::Hashkv { rev, .. } => hashes(session, &endpoints, rev).await,
    }
}

/// Returns the configured endpoints, or those of all members if `cluster` is set.
async fn endpoints(
    session: &Session,
    global: &GlobalFlags,
    cluster: bool,
) -> Result<Vec<String>, Exit> {
    if !cluster {
        return Ok(global.endpoints.clone());
    }
    let members = member::list(&session.client, true).await.map_err(|exit| {
        let reason = exit.message;
        let text = format!("failed to fetch endpoints from etcd cluster member list: {reason}");
        Exit::new(FAILED, text)
    })?;
    Ok(members.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

async fn status(session: &Session, endpoints: &[String]) -> Result<(), Exit> {
    let mut list = Vec::new();
    let mut failed = false;
    for endpoint in endpoints {
        let client = session.client.for_endpoint(endpoint)?;
        let response = client.call(Retry::Allowed, &StatusRequest {}).await;
        match response {
            Ok(status) => list.push(EndpointStatus { endpoint: endpoint.clone(), status }),
            Err(error) => {
                failed = true;
                note!("Failed to get the status of endpoint {endpoint} ({error})");
            }
        }
    }
    session.print(&Output::Status(&list))?;
    if failed { Err(Exit::silent(FAILED)) } else { Ok(()) }
}

async fn hashes(session: &Session, endpoints: &[String], revision: i64) -> Result<(), Exit> {
    let mut list = Vec::new();
    let mut last_error = None;
    for endpoint in endpoints {
        let client = session.client.for_endpoint(endpoint)?;
        let response = client.call(Retry::Allowed, &HashKvRequest { revision }).await;
        match response {
            Ok(hash) => list.push(EndpointHash { endpoint: endpoint.clone(), hash }),
            Err(error) => {
                note!("Failed to get the hash of endpoint {endpoint} ({error})");
                last_error = Some(Exit::from(error));
            }
        }
    }
    session.print(&Output::Hashes(&list))?;
    last_error.map_or(Ok(()), Err)
}

async fn health(session: &Session, endpoints: &[String]) -> Result<(), Exit> {
    let checks = endpoints.iter().map(async |endpoint| {
        let client = session.client.for_endpoint(endpoint)?;
        let started = Instant::now();
        let error = check_health(&client).await.err().unwrap_or_default();
        Ok(EndpointHealth { endpoint: endpoint.clone(), latency: started.elapsed(), error })
    });
    let list = join_all(checks).await.into_iter().collect::<Result<Vec<_>, Exit>>()?;
    session.print(&Output::Health(&list))?;
    let unhealthy: Vec<_> = list.iter().filter(|health| !health.error.is_empty()).collect();
    if session.style.format == Format::Simple {
        for EndpointHealth { endpoint, error, .. } in &unhealthy {
            note!("{endpoint} is unhealthy: failed to commit proposal: {error}");
        }
    }
    if unhealthy.is_empty() { Ok(()) } else { Err(Exit::new(FAILED, "unhealthy cluster")) }
}

/// An endpoint is healthy if it serves a linearizable read and has no alarms other than the remote
/// site alarm.
async fn check_health(client: &Client) -> Result<(), String> {
    let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    let read = client.call(Retry::Allowed, &request).await;
    match read {
        Ok(_) => {}
        // A permission error also shows that the cluster is working.
        Err(error) if error.kind == ErrorKind::PermissionDenied => {}
        Err(error) => return Err(error.message),
    }
    let alarms = alarm(client, AlarmRequest::default())
        .await
        .map_err(|_| "Unable to fetch the alarm list".to_owned())?;
    let mut alarms = alarms.alarms;
    // Tripod's own alarms do not make a member unhealthy.
    alarms.retain(|alarm| alarm.alarm < AlarmType::Remote as i32);
    if alarms.is_empty() {
        return Ok(());
    }
    let name = |alarm: i32| match AlarmType::try_from(alarm) {
        Ok(AlarmType::Nospace) => "NOSPACE ",
        Ok(AlarmType::Corrupt) => "CORRUPT ",
        _ => "UNKNOWN ",
    };
    let names: String = alarms.iter().map(|alarm| name(alarm.alarm)).collect();
    Err(format!("Active Alarm(s): {names}"))
}

async fn alarm(client: &Client, request: AlarmRequest) -> Result<AlarmResponse, Exit> {
    let retry = if request.action() == AlarmAction::Get { Retry::Allowed } else { Retry::Never };
    Ok(client.call(retry, &request).await?)
}

/// Runs `alarm`.
pub(super) async fn alarms(session: &Session, command: AlarmCommand) -> Result<(), Exit> {
    let (AlarmCommand::List(args) | AlarmCommand::Disarm(args)) = &command;
    if !args.args.is_empty() {
        let name = if matches!(command, AlarmCommand::List(_)) { "list" } else { "disarm" };
        return Err(Exit::bad_args(format!("alarm {name} command accepts no arguments")));
    }
    let active = alarm(&session.client, AlarmRequest::default()).await?;
    if matches!(command, AlarmCommand::List(_)) {
        return session.print(&Output::Alarms(&active));
    }
    let mut disarmed = AlarmResponse::default();
    for member in active.alarms {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: member.member_id,
            alarm: member.alarm,
        };
        disarmed.alarms.extend(alarm(&session.client, request).await?.alarms);
    }
    session.print(&Output::Alarms(&disarmed))
}

/// Runs `defrag`.
pub(super) async fn defrag(
    session: &Session,
    global: &GlobalFlags,
    args: DefragArgs,
) -> Result<(), Exit> {
    if !args.data_dir.is_empty() {
        if !Path::new(&args.data_dir).is_dir() {
            let text = format!("directory {} does not exist", args.data_dir);
            return Err(Exit::new(FAILED, text));
        }
        note!("nothing to do: running members reclaim space automatically");
        return Ok(());
    }
    let mut failed = false;
    for endpoint in endpoints(session, global, args.cluster).await? {
        let client = session.client.for_endpoint(&endpoint)?;
        let response = client.call(Retry::Never, &DefragmentRequest {}).await;
        match response {
            Ok(_) => {
                let text = format!("Finished defragmenting etcd member[{endpoint}]\n");
                super::write(text.as_bytes())?;
            }
            Err(error) => {
                failed = true;
                note!("Failed to defragment etcd member[{endpoint}] ({error})");
            }
        }
    }
    if failed { Err(Exit::silent(FAILED)) } else { Ok(()) }
}
