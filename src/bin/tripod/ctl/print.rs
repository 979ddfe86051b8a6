//! Formats responses in etcdctl's output formats, byte for byte except for etcdctl bugs.
//!
//! Each format has its own submodule. Nothing here performs I/O.

mod fields;
mod json;
mod simple;
mod table;

use std::time::Duration;

use prost::Message as _;
use tripod_proto::etcdserverpb as pb;
use tripod_storage::etcd::FileStatus;

use super::{
    args::Format,
    exit::{BAD_FEATURE, Exit},
};

/// Status of one endpoint.
#[derive(Debug)]
pub(super) struct EndpointStatus {
    pub(super) endpoint: String,
    pub(super) status: pb::StatusResponse,
}

/// Health of one endpoint.
#[derive(Debug)]
pub(super) struct EndpointHealth {
    pub(super) endpoint: String,
    pub(super) latency: Duration,
    /// Empty if it is healthy.
    pub(super) error: String,
}

/// Hash of one endpoint's keys.
#[derive(Debug)]
pub(super) struct EndpointHash {
    pub(super) endpoint: String,
    pub(super) hash: pb::HashKvResponse,
}

/// A command result to print.
#[derive(Debug)]
pub(super) enum Output<'a> {
    Put(&'a pb::PutResponse),
    Range(&'a pb::RangeResponse),
    Delete(&'a pb::DeleteRangeResponse),
    Txn(&'a pb::TxnResponse),
    Watch(&'a pb::WatchResponse),
    Grant(&'a pb::LeaseGrantResponse),
    Revoke(i64, &'a pb::LeaseRevokeResponse),
    KeepAlive(&'a pb::LeaseKeepAliveResponse),
    TimeToLive {
        response: &'a pb::LeaseTimeToLiveResponse,
        keys: bool,
    },
    Leases(&'a pb::LeaseLeasesResponse),
    MemberList(&'a pb::MemberListResponse),
    MemberAdd(&'a pb::MemberAddResponse),
    MemberRemove(u64, &'a pb::MemberRemoveResponse),
    MemberUpdate(u64, &'a pb::MemberUpdateResponse),
    MemberPromote(u64, &'a pb::MemberPromoteResponse),
    /// A change of a user, role or quota: the confirmation text, response header and encoded response.
    AuthChange {
        text: &'a str,
        header: &'a Option<pb::ResponseHeader>,
        message: &'a [u8],
    },
    AuthStatus(&'a pb::AuthStatusResponse),
    User(&'a str, &'a pb::AuthUserGetResponse),
    Users(&'a pb::AuthUserListResponse),
    Role(&'a str, &'a pb::AuthRoleGetResponse),
    Roles(&'a pb::AuthRoleListResponse),
    Alarms(&'a pb::AlarmResponse),
    Quotas(&'a pb::QuotaListResponse),
    MoveLeader {
        from: u64,
        to: u64,
        response: &'a pb::MoveLeaderResponse,
    },
    Status(&'a [EndpointStatus]),
    Health(&'a [EndpointHealth]),
    Hashes(&'a [EndpointHash]),
    SnapshotStatus(&'a FileStatus),
}

/// Output settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Style {
    pub(super) format: Format,
    /// Print bytes as `\x..` escapes.
    pub(super) hex: bool,
    /// Print values without keys.
    pub(super) value_only: bool,
}

impl Style {
    /// Formats `output` for stdout.
    ///
    /// # Errors
    /// Fails if the format does not support this kind of output.
    pub(super) fn print(self, output: &Output<'_>) -> Result<Vec<u8>, Exit> {
        match self.format {
            // Its columns need their headings.
            Format::Simple if matches!(output, Output::Quotas(_)) => table::print(output),
            Format::Simple => Ok(simple::print(self, output)),
            Format::Json => Ok(json::print(output, self.hex).into_bytes()),
            Format::Fields => fields::print(output),
            Format::Table => table::print(output),
            Format::Protobuf => protobuf(output),
        }
    }
}

/// Formats a key range for display.
pub(super) fn range_text(key: &[u8], range_end: &[u8]) -> String {
    String::from_utf8_lossy(&simple::range(key, range_end)).into_owned()
}

fn unsupported(format: Format) -> Exit {
    Exit::new(BAD_FEATURE, format!("{} not supported as output format", format.name()))
}

/// Encodes the response. Matches etcdctl, which writes only the header of lease responses and omits
/// the watch ID because its client library hides it.
fn protobuf(output: &Output<'_>) -> Result<Vec<u8>, Exit> {
    let header = |header: &Option<pb::ResponseHeader>| {
        header.as_ref().map(prost::Message::encode_to_vec).unwrap_or_default()
    };
    Ok(match output {
        Output::Put(m) => m.encode_to_vec(),
        Output::Range(m) => m.encode_to_vec(),
        Output::Delete(m) => m.encode_to_vec(),
        Output::Txn(m) => m.encode_to_vec(),
        Output::Watch(m) => pb::WatchResponse { watch_id: 0, ..(*m).clone() }.encode_to_vec(),
        Output::Grant(m) => header(&m.header),
        Output::Revoke(_, m) => m.encode_to_vec(),
        Output::KeepAlive(m) => header(&m.header),
        Output::TimeToLive { response, .. } => header(&response.header),
        Output::Leases(m) => header(&m.header),
        Output::MemberList(m) => m.encode_to_vec(),
        Output::MemberAdd(m) => m.encode_to_vec(),
        Output::MemberRemove(_, m) => m.encode_to_vec(),
        Output::MemberUpdate(_, m) => m.encode_to_vec(),
        Output::MemberPromote(_, m) => m.encode_to_vec(),
        Output::AuthChange { message, .. } => message.to_vec(),
        Output::AuthStatus(m) => m.encode_to_vec(),
        Output::User(_, m) => m.encode_to_vec(),
        Output::Users(m) => m.encode_to_vec(),
        Output::Role(_, m) => m.encode_to_vec(),
        Output::Roles(m) => m.encode_to_vec(),
        Output::Alarms(m) => m.encode_to_vec(),
        Output::Quotas(m) => m.encode_to_vec(),
        Output::MoveLeader { response, .. } => response.encode_to_vec(),
        Output::Status(_) | Output::Health(_) | Output::Hashes(_) | Output::SnapshotStatus(_) => {
            return Err(unsupported(Format::Protobuf));
        }
    })
}

/// Returns whether any member reports a center or site. Only Tripod does, so output for etcd is
/// unchanged.
fn has_locations(members: &[pb::Member]) -> bool {
    members.iter().any(|member| !member.center.is_empty() || !member.site.is_empty())
}

/// Returns the name of a permission type.
fn permission_name(kind: i32) -> String {
    use tripod_proto::authpb::permission::Type;

    Type::try_from(kind).map_or_else(|_| kind.to_string(), |kind| kind.as_str_name().to_owned())
}

/// Returns the name of an alarm type.
fn alarm_name(alarm: i32) -> String {
    pb::AlarmType::try_from(alarm)
        .map_or_else(|_| alarm.to_string(), |a| a.as_str_name().to_owned())
}

#[cfg(test)]
mod tests;
