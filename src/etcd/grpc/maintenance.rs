//! `etcdserverpb.Maintenance`: status, hashes, alarms, quotas, leader transfer, snapshots.

use std::rc::Rc;

use bytes::Bytes;
use tokio::sync::mpsc;
use tripod_net::transport::service::{CallContext, Code, Status};
use tripod_raft::SiteLoss;
use tripod_storage::{
    Rejected,
    auth::AccessRequest,
    command::{AlarmAction, AlarmKind},
    etcd::STORAGE_VERSION,
    migration::Part,
    quota::{Quota, Usage},
};

use super::{Shared, decode, encode, header, pb};
use crate::{
    service::{
        Service,
        overview::{MemberOverview, Workload},
    },
    version,
};

/// Snapshot bytes per message, as in etcd.
const BLOB_BYTES: usize = 32 << 10;

pub(super) async fn status(
    client: &Service,
    _request: pb::StatusRequest,
    _size: usize,
) -> Result<pb::StatusResponse, Status> {
    let (head, status) = client.status()?;
    let downgrade_target = client.downgrade_target();
    let mut errors: Vec<String> = Vec::new();
    if status.leader == 0 {
        errors.push("etcdserver: no leader".to_owned());
    }
    for (member_id, alarm) in &status.alarms {
        // Match etcd's text format: zero fields are omitted and there is a trailing space.
        let member = if *member_id == 0 { String::new() } else { format!("memberID:{member_id} ") };
        errors.push(format!("{member}alarm:{} ", alarm.name()));
    }
    Ok(pb::StatusResponse {
        header: header(head),
        version: version::ETCD.to_owned(),
        db_size: status.db_size_bytes,
        leader: status.leader,
        raft_index: status.raft_index,
        raft_term: head.raft_term,
        raft_applied_index: status.raft_applied_index,
        errors,
        db_size_in_use: status.db_size_in_use_bytes,
        is_learner: status.is_learner,
        storage_version: STORAGE_VERSION.to_owned(),
        site_losses: status.site_losses.into_iter().map(site_loss).collect(),
        db_size_quota: status.quota_bytes,
        downgrade_info: Some(pb::DowngradeInfo {
            enabled: downgrade_target.is_some(),
            target_version: downgrade_target.unwrap_or_default(),
        }),
    })
}

pub(super) async fn overview(
    client: &Service,
    _request: pb::OverviewRequest,
    _size: usize,
) -> Result<pb::OverviewResponse, Status> {
    let (head, overview) = client.overview().await?;
    let member = |member: MemberOverview| pb::MemberOverview {
        id: member.id,
        name: member.name,
        center: member.center,
        site: member.site,
        is_learner: member.is_learner,
        behind: member.lag_entries,
        silent_milliseconds: member.last_contact_ms,
        format_version_max: client.node().member_version(member.id).unwrap_or(0).into(),
    };
    let usage = |(limit, percent)| pb::LimitUsage { limit, percent };
    Ok(pb::OverviewResponse {
        near_limits: client.near_limits().into_iter().map(usage).collect(),
        header: header(head),
        leader: overview.leader,
        cluster_version: client.node().cluster_version().into(),
        build_version: crate::version::TRIPOD.to_owned(),
        build_format_version: tripod_storage::version::FORMAT_VERSION_MAX.into(),
        members: overview.members.into_iter().map(member).collect(),
        site_losses: overview.site_losses.into_iter().map(site_loss).collect(),
        workloads: overview.workloads.into_iter().map(workload).collect(),
    })
}

pub(super) async fn quota_set(
    client: &Service,
    request: pb::QuotaSetRequest,
    _size: usize,
) -> Result<pb::QuotaSetResponse, Status> {
    let pb::Quota { prefix, max_bytes, max_keys, user, max_requests_per_second, .. } =
        request.quota.unwrap_or_default();
    let quota = if user.is_empty() && max_requests_per_second == 0 {
        Quota::Prefix { prefix, bytes_max: max_bytes, keys_max: max_keys }
    } else if prefix.is_empty() && max_bytes == 0 && max_keys == 0 {
        Quota::User { name: user, requests_per_s_max: max_requests_per_second }
    } else {
        let reason = "a prefix has limits of bytes and keys, and a user one of requests".to_owned();
        return Err(crate::service::Error::from(Rejected::InvalidQuota { reason }).into());
    };
    let (head, ()) = client.set_quota(quota).await?;
    Ok(pb::QuotaSetResponse { header: header(head) })
}

pub(super) async fn quota_list(
    client: &Service,
    _request: pb::QuotaListRequest,
    _size: usize,
) -> Result<pb::QuotaListResponse, Status> {
    let (head, quotas) = client.quotas().await?;
    let quota = |(quota, usage): (Quota, Usage)| {
        let used =
            pb::Quota { used_bytes: usage.bytes, used_keys: usage.keys, ..Default::default() };
        match quota {
            Quota::Prefix { prefix, bytes_max, keys_max } => {
                pb::Quota { prefix, max_bytes: bytes_max, max_keys: keys_max, ..used }
            }
            Quota::User { name, requests_per_s_max } => pb::Quota {
                used_requests_per_second: client.used_requests_per_s(&name),
                user: name,
                max_requests_per_second: requests_per_s_max,
                ..used
            },
        }
    };
    let quotas = quotas.into_iter().map(quota).collect();
    Ok(pb::QuotaListResponse { header: header(head), quotas })
}

pub(super) async fn migrate(
    client: &Service,
    pb::MigrateRequest { checksum, index, count, data, hash_revision, bump_revision }: pb::MigrateRequest,
    _size: usize,
) -> Result<pb::MigrateResponse, Status> {
    let part = (count > 0).then_some(Part { checksum, index, count, data });
    let (head, status) = client.migrate(part).await?;
    let migration = status.migration.unwrap_or_default();
    let hash = match hash_revision {
        0 => None,
        revision => Some(client.hash_as_source(revision, bump_revision).await?),
    };
    Ok(pb::MigrateResponse {
        header: header(head),
        source_id: migration.source_id,
        fence: migration.fence,
        opened_at: migration.opened_at.unwrap_or(0),
        compact_revision: hash.map_or(status.compact_revision, |it| it.compact_revision),
        hash: hash.map_or(0, |it| it.hash),
        auth_enabled: status.auth.enabled,
        auth_revision: status.auth.revision,
        part_bytes_max: status.part_bytes_max as u64,
    })
}

fn workload(Workload { center, nodes, pods }: Workload) -> pb::Workload {
    pb::Workload { center, nodes, pods }
}

fn site_loss(loss: SiteLoss) -> pb::SiteLoss {
    let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    pb::SiteLoss {
        site: loss.site,
        writes: to_i64(loss.lag.writes),
        bytes: to_i64(loss.lag.bytes),
        milliseconds: i64::try_from(loss.lag.age.as_millis()).unwrap_or(i64::MAX),
    }
}

pub(super) async fn hash(
    client: &Service,
    _request: pb::HashRequest,
    _size: usize,
) -> Result<pb::HashResponse, Status> {
    let (head, hash) = client.hash_state().await?;
    Ok(pb::HashResponse { header: header(head), hash })
}

pub(super) async fn hash_kv(
    client: &Service,
    request: pb::HashKvRequest,
    _size: usize,
) -> Result<pb::HashKvResponse, Status> {
    let (head, hash) = client.hash_kv(request.revision).await?;
    Ok(pb::HashKvResponse {
        header: header(head),
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.revision,
    })
}

/// Streams a snapshot file as blobs followed by their SHA-256. As in etcd, messages have no header.
pub(super) async fn snapshot(
    rpc: Rc<Shared>,
    mut requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    context: CallContext,
) -> Result<(), Status> {
    let Some(request) = requests.recv().await else { return Ok(()) };
    // Close the request side so that further messages are not buffered.
    drop(requests);
    let _: pb::SnapshotRequest = decode(request)?;
    let call_client = rpc.client_for_call(&context).await;
    let client = call_client.as_deref().unwrap_or(rpc.shared_client(&context));
    let mut snapshot = tokio::select! {
        snapshot = client.snapshot() => snapshot?,
        () = responses.closed() => return Ok(()),
    };
    let mut remaining = snapshot.size_bytes();
    loop {
        let (rest, bytes) = snapshot.next().await?;
        snapshot = rest;
        let bytes = Bytes::from(bytes);
        if bytes.is_empty() {
            break;
        }
        for offset in (0..bytes.len()).step_by(BLOB_BYTES) {
            let blob = bytes.slice(offset..(offset + BLOB_BYTES).min(bytes.len()));
            remaining -= blob.len() as u64;
            if responses.send(encode(&message(remaining, blob))).await.is_err() {
                return Ok(());
            }
        }
    }
    let checksum = Bytes::copy_from_slice(&snapshot.checksum());
    // The client may have disconnected.
    let _ = responses.send(encode(&message(0, checksum))).await;
    Ok(())
}

fn message(remaining_bytes: u64, blob: Bytes) -> pb::SnapshotResponse {
    let version = STORAGE_VERSION.to_owned();
    pb::SnapshotResponse { header: None, remaining_bytes, blob, version }
}

/// As in etcd, the response has no header.
pub(super) async fn defragment(
    client: &Service,
    _request: pb::DefragmentRequest,
    _size: usize,
) -> Result<pb::DefragmentResponse, Status> {
    client.defragment().await?;
    Ok(pb::DefragmentResponse { header: None })
}

pub(super) async fn move_leader(
    client: &Service,
    request: pb::MoveLeaderRequest,
    _size: usize,
) -> Result<pb::MoveLeaderResponse, Status> {
    client.move_leader(request.target_id).await?;
    Ok(pb::MoveLeaderResponse { header: None })
}

pub(super) async fn downgrade(
    client: &Service,
    request: pb::DowngradeRequest,
    _size: usize,
) -> Result<pb::DowngradeResponse, Status> {
    const VALIDATE: i32 = pb::downgrade_request::DowngradeAction::Validate as i32;
    const ENABLE: i32 = pb::downgrade_request::DowngradeAction::Enable as i32;
    const CANCEL: i32 = pb::downgrade_request::DowngradeAction::Cancel as i32;
    let from = version::ETCD;
    let (head, ()) = match request.action {
        VALIDATE => client.downgrade_validate(from, &request.version).await?,
        ENABLE => client.downgrade_enable(from, &request.version).await?,
        CANCEL => client.downgrade_cancel().await?,
        _ => return Err(Status::new(Code::Unknown, "etcdserver: unknown method")),
    };
    let version = from.rsplit_once('.').map_or(from, |(minor, _)| minor).to_owned();
    Ok(pb::DowngradeResponse { header: header(head), version })
}

pub(super) async fn alarm(
    client: &Service,
    request: pb::AlarmRequest,
    _size: usize,
) -> Result<pb::AlarmResponse, Status> {
    const GET: i32 = pb::alarm_request::AlarmAction::Get as i32;
    const ACTIVATE: i32 = pb::alarm_request::AlarmAction::Activate as i32;
    const DEACTIVATE: i32 = pb::alarm_request::AlarmAction::Deactivate as i32;
    let kind = match request.alarm {
        1 => Some(AlarmKind::NoSpace),
        2 => Some(AlarmKind::Corrupt),
        3 => Some(AlarmKind::Remote),
        4 => Some(AlarmKind::Promoted),
        5 => Some(AlarmKind::Backup),
        6 => Some(AlarmKind::Migrating),
        7 => Some(AlarmKind::Alone),
        8 => Some(AlarmKind::Tiebreaker),
        _ => None,
    };
    let is_known = pb::AlarmType::try_from(request.alarm).is_ok();
    let action = match request.action {
        GET => None,
        ACTIVATE => Some(AlarmAction::Activate),
        DEACTIVATE => Some(AlarmAction::Deactivate),
        _ => return Err(Status::new(Code::Unknown, "etcdserver: unknown alarm action")),
    };
    let (head, alarms) = match (action, kind.filter(|kind| !kind.is_state())) {
        (None, _) => {
            client.read_index().await?;
            let (head, alarms) = client.alarms(kind)?;
            (head, if is_known { alarms } else { Vec::new() })
        }
        // Changing these alarms is a no-op. An error would stop `alarm disarm` before the others.
        (Some(_), None) => {
            client.check_permission(&AccessRequest::Admin)?;
            (client.current_header(), Vec::new())
        }
        (Some(action), Some(kind)) => client.set_alarm(action, request.member_id, kind).await?,
    };
    let alarms = alarms
        .into_iter()
        .map(|(member_id, alarm)| pb::AlarmMember { member_id, alarm: alarm.number().into() })
        .collect();
    Ok(pb::AlarmResponse { header: header(head), alarms })
}
