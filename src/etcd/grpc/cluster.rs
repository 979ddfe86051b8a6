//! `etcdserverpb.Cluster`: listing and changing members.

use tripod_net::transport::service::Status;

use super::{header, pb};
use crate::service::{Header, MemberInfo, Service};

/// As in etcd, the headers of cluster responses carry no revision.
fn cluster_header(head: Header) -> Option<pb::ResponseHeader> {
    header(Header { revision: 0, ..head })
}

fn member(info: MemberInfo) -> pb::Member {
    pb::Member {
        id: info.id,
        name: info.name,
        peer_ur_ls: info.peer_urls,
        client_ur_ls: info.client_urls,
        is_learner: info.is_learner,
        center: info.center,
        site: info.site,
    }
}

fn members(infos: Vec<MemberInfo>) -> Vec<pb::Member> {
    infos.into_iter().map(member).collect()
}

pub(super) async fn list(
    client: &Service,
    request: pb::MemberListRequest,
    _size: usize,
) -> Result<pb::MemberListResponse, Status> {
    let (head, infos) = client.member_list(request.linearizable).await?;
    Ok(pb::MemberListResponse { header: cluster_header(head), members: members(infos) })
}

pub(super) async fn add(
    client: &Service,
    request: pb::MemberAddRequest,
    _size: usize,
) -> Result<pb::MemberAddResponse, Status> {
    let (head, (added, infos)) = client.member_add(request.peer_ur_ls, request.is_learner).await?;
    Ok(pb::MemberAddResponse {
        header: cluster_header(head),
        member: Some(member(added)),
        members: members(infos),
    })
}

pub(super) async fn remove(
    client: &Service,
    request: pb::MemberRemoveRequest,
    _size: usize,
) -> Result<pb::MemberRemoveResponse, Status> {
    let (head, infos) = client.member_remove(request.id).await?;
    Ok(pb::MemberRemoveResponse { header: cluster_header(head), members: members(infos) })
}

pub(super) async fn update(
    client: &Service,
    request: pb::MemberUpdateRequest,
    _size: usize,
) -> Result<pb::MemberUpdateResponse, Status> {
    let (head, infos) = client.member_update(request.id, request.peer_ur_ls).await?;
    Ok(pb::MemberUpdateResponse { header: cluster_header(head), members: members(infos) })
}

pub(super) async fn promote(
    client: &Service,
    request: pb::MemberPromoteRequest,
    _size: usize,
) -> Result<pb::MemberPromoteResponse, Status> {
    let (head, infos) = client.member_promote(request.id).await?;
    Ok(pb::MemberPromoteResponse { header: cluster_header(head), members: members(infos) })
}
