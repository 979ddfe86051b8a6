//! The `fields` format: one `"Name" : value` per line.

use std::fmt::{Display, Write as _};

use tripod::config::duration;
use tripod_proto::{etcdserverpb as pb, mvccpb};

use super::{Output, alarm_name, has_locations, permission_name, unsupported};
use crate::ctl::{args::Format, exit::Exit, go::quote};

/// The output buffer.
#[derive(Default)]
struct Fields(String);

impl Fields {
    fn field(&mut self, name: &str, value: impl Display) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.0, "\"{name}\" : {value}");
    }

    fn quoted(&mut self, name: &str, bytes: &[u8]) {
        self.field(name, quote(bytes));
    }

    fn blank(&mut self) {
        self.0.push('\n');
    }

    /// Nested responses may have no header. Like etcdctl, prints zeros for unset fields.
    fn header(&mut self, header: &Option<pb::ResponseHeader>) {
        let Some(header) = header else { return };
        self.field("ClusterID", header.cluster_id);
        self.field("MemberID", header.member_id);
        self.field("Revision", header.revision);
        self.field("RaftTerm", header.raft_term);
    }

    fn pair(&mut self, prefix: &str, pair: &mvccpb::KeyValue) {
        self.quoted(&format!("{prefix}Key"), &pair.key);
        self.field(&format!("{prefix}CreateRevision"), pair.create_revision);
        self.field(&format!("{prefix}ModRevision"), pair.mod_revision);
        self.field(&format!("{prefix}Version"), pair.version);
        self.quoted(&format!("{prefix}Value"), &pair.value);
        self.field(&format!("{prefix}Lease"), pair.lease);
    }

    fn put(&mut self, response: &pb::PutResponse) {
        self.header(&response.header);
        if let Some(previous) = &response.prev_kv {
            self.pair("Prev", previous);
        }
    }

    fn range(&mut self, response: &pb::RangeResponse) {
        self.header(&response.header);
        for pair in &response.kvs {
            self.pair("", pair);
        }
        self.field("More", response.more);
        self.field("Count", response.count);
    }

    fn delete(&mut self, response: &pb::DeleteRangeResponse) {
        self.header(&response.header);
        self.field("Deleted", response.deleted);
        for pair in &response.prev_kvs {
            self.pair("Prev", pair);
        }
    }

    fn txn(&mut self, response: &pb::TxnResponse) {
        use pb::response_op::Response;
        self.header(&response.header);
        self.field("Succeeded", response.succeeded);
        for op in &response.responses {
            match &op.response {
                Some(Response::ResponsePut(put)) => self.put(put),
                Some(Response::ResponseRange(range)) => self.range(range),
                Some(Response::ResponseDeleteRange(delete)) => self.delete(delete),
                Some(Response::ResponseTxn(txn)) => self.txn(txn),
                None => {}
            }
        }
    }

    fn watch(&mut self, response: &pb::WatchResponse) {
        self.header(&Some(response.header.unwrap_or_default()));
        for event in &response.events {
            self.field("Type", event.r#type().as_str_name());
            if let Some(previous) = &event.prev_kv {
                self.pair("Prev", previous);
            }
            if let Some(pair) = &event.kv {
                self.pair("", pair);
            }
        }
    }

    fn members(&mut self, response: &pb::MemberListResponse) {
        self.header(&response.header);
        for member in &response.members {
            self.field("ID", member.id);
            self.quoted("Name", member.name.as_bytes());
            for url in &member.peer_ur_ls {
                self.quoted("PeerURL", url.as_bytes());
            }
            for url in &member.client_ur_ls {
                self.quoted("ClientURL", url.as_bytes());
            }
            self.field("IsLearner", member.is_learner);
            if has_locations(&response.members) {
                self.quoted("Center", member.center.as_bytes());
                self.quoted("Site", member.site.as_bytes());
            }
            self.blank();
        }
    }

    fn status(&mut self, endpoint: &str, status: &pb::StatusResponse) {
        self.header(&status.header);
        self.quoted("Version", status.version.as_bytes());
        self.field("DBSize", status.db_size);
        self.field("Leader", status.leader);
        self.field("IsLearner", status.is_learner);
        self.field("RaftIndex", status.raft_index);
        self.field("RaftTerm", status.raft_term);
        self.field("RaftAppliedIndex", status.raft_applied_index);
        self.field("Errors", format_args!("[{}]", status.errors.join(" ")));
        self.quoted("Endpoint", endpoint.as_bytes());
        self.blank();
    }
}

/// Formats `output` as fields.
pub(super) fn print(output: &Output<'_>) -> Result<Vec<u8>, Exit> {
    let mut fields = Fields::default();
    match output {
        Output::Put(response) => fields.put(response),
        Output::Range(response) => fields.range(response),
        Output::Delete(response) => fields.delete(response),
        Output::Txn(response) => fields.txn(response),
        Output::Watch(response) => fields.watch(response),
        Output::Grant(response) => {
            fields.header(&response.header);
            fields.field("ID", response.id);
            fields.field("TTL", response.ttl);
        }
        Output::Revoke(_, response) => fields.header(&response.header),
        Output::KeepAlive(response) => {
            fields.header(&response.header);
            fields.field("ID", response.id);
            fields.field("TTL", response.ttl);
        }
        Output::TimeToLive { response, .. } => {
            fields.header(&response.header);
            fields.field("ID", response.id);
            fields.field("TTL", response.ttl);
            fields.field("GrantedTTL", response.granted_ttl);
            for key in &response.keys {
                fields.quoted("Key", key);
            }
        }
        Output::Leases(response) => {
            fields.header(&response.header);
            for lease in &response.leases {
                fields.field("ID", lease.id);
            }
        }
        Output::AuthChange { header, .. } => fields.header(header),
        Output::Role(_, response) => {
            fields.header(&response.header);
            for permission in &response.perm {
                // etcdctl prints two spaces here.
                let kind = format_args!(" {}", permission_name(permission.perm_type)).to_string();
                fields.field("PermType", kind);
                fields.quoted("Key", &permission.key);
                fields.quoted("RangeEnd", &permission.range_end);
            }
        }
        Output::Roles(response) => {
            fields.header(&response.header);
            let names: Vec<_> = response.roles.iter().map(|name| quote(name.as_bytes())).collect();
            fields.field("Roles", names.join(" "));
        }
        Output::MemberList(response) => fields.members(response),
        Output::Alarms(response) => {
            fields.header(&response.header);
            for alarm in &response.alarms {
                fields.field("MemberID", alarm.member_id);
                fields.field("AlarmType", alarm_name(alarm.alarm));
                fields.blank();
            }
        }
        Output::Status(list) => {
            list.iter().for_each(|entry| fields.status(&entry.endpoint, &entry.status));
        }
        Output::Health(list) => {
            for health in *list {
                fields.quoted("Endpoint", health.endpoint.as_bytes());
                fields.field("Health", health.error.is_empty());
                fields.field("Took", duration::format(health.latency));
                fields.field("Error", &health.error);
                fields.blank();
            }
        }
        Output::Hashes(list) => {
            for entry in *list {
                fields.header(&entry.hash.header);
                fields.quoted("Endpoint", entry.endpoint.as_bytes());
                fields.field("Hash", entry.hash.hash);
                fields.blank();
            }
        }
        Output::SnapshotStatus(file) => {
            fields.field("Hash", file.hash);
            fields.field("Revision", file.revision);
            fields.field("Keys", file.total_keys);
            fields.field("Size", file.total_bytes);
        }
        Output::AuthStatus(_)
        | Output::User(..)
        | Output::Users(_)
        | Output::Quotas(_)
        | Output::MemberAdd(_)
        | Output::MemberRemove(..)
        | Output::MemberUpdate(..)
        | Output::MemberPromote(..)
        | Output::MoveLeader { .. } => return Err(unsupported(Format::Fields)),
    }
    Ok(fields.0.into_bytes())
}
