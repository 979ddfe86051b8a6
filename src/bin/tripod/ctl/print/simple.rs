//! The default `simple` format, for humans and shell scripts.

use tripod::service::prefix_end;
use tripod_proto::{authpb, etcdserverpb as pb, mvccpb};

use super::{Output, Style, alarm_name, table};

/// The output buffer. Keys and values may contain arbitrary bytes.
struct Lines {
    out: Vec<u8>,
    style: Style,
}

impl Lines {
    fn line(&mut self, text: impl AsRef<[u8]>) {
        self.out.extend_from_slice(text.as_ref());
        self.out.push(b'\n');
    }

    fn bytes(&mut self, bytes: &[u8]) {
        if self.style.hex {
            for byte in bytes {
                self.out.extend_from_slice(format!("\\x{byte:02x}").as_bytes());
            }
            self.out.push(b'\n');
        } else {
            self.line(bytes);
        }
    }

    fn pair(&mut self, pair: &mvccpb::KeyValue) {
        if !self.style.value_only {
            self.bytes(&pair.key);
        }
        self.bytes(&pair.value);
    }

    fn put(&mut self, response: &pb::PutResponse) {
        self.line("OK");
        if let Some(previous) = &response.prev_kv {
            self.pair(previous);
        }
    }

    fn range(&mut self, response: &pb::RangeResponse) {
        for pair in &response.kvs {
            self.pair(pair);
        }
    }

    fn delete(&mut self, response: &pb::DeleteRangeResponse) {
        self.line(response.deleted.to_string());
        for pair in &response.prev_kvs {
            self.pair(pair);
        }
    }

    fn txn(&mut self, response: &pb::TxnResponse) {
        use pb::response_op::Response;
        self.line(if response.succeeded { "SUCCESS" } else { "FAILURE" });
        for op in &response.responses {
            self.line("");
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
        for event in &response.events {
            self.line(event.r#type().as_str_name());
            if let Some(previous) = &event.prev_kv {
                self.pair(previous);
            }
            if let Some(pair) = &event.kv {
                self.pair(pair);
            }
        }
    }

    fn role(&mut self, name: &str, response: &pb::AuthRoleGetResponse) {
        self.line(format!("Role {name}"));
        for (title, perm_types) in [("KV Read:", [0, 2]), ("KV Write:", [1, 2])] {
            self.line(title);
            for permission in response.perm.iter().filter(|p| perm_types.contains(&p.perm_type)) {
                self.permission(permission);
            }
        }
    }

    fn permission(&mut self, permission: &authpb::Permission) {
        let authpb::Permission { key, range_end, .. } = permission;
        self.out.push(b'\t');
        if range_end.is_empty() {
            return self.line(key);
        }
        self.out.extend_from_slice(&range(key, range_end));
        if prefix_end(key) == *range_end && !key.is_empty() {
            self.out.extend_from_slice(&[b" (prefix ", &key[..], b")"].concat());
        }
        self.line("");
    }

    fn time_to_live(&mut self, response: &pb::LeaseTimeToLiveResponse, keys: bool) {
        if response.granted_ttl == 0 && response.ttl == -1 {
            self.line(format!("lease {:016x} already expired", response.id));
            return;
        }
        let (granted, remaining) = (response.granted_ttl, response.ttl);
        let text = format!(
            "lease {:016x} granted with TTL({granted}s), remaining({remaining}s)",
            response.id
        );
        self.out.extend_from_slice(text.as_bytes());
        if keys {
            self.out.extend_from_slice(b", attached keys([");
            self.out.extend_from_slice(&response.keys.join(&b' '));
            self.out.extend_from_slice(b"])");
        }
        self.line("");
    }
}

/// Formats a key range for display.
pub(super) fn range(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        [0] => [b"[", key, b", <open ended>"].concat(),
        end => [b"[", key, b", ", end, b")"].concat(),
    }
}

/// Formats `output` as plain lines.
pub(super) fn print(style: Style, output: &Output<'_>) -> Vec<u8> {
    let mut lines = Lines { out: Vec::new(), style };
    let cluster = |header: &Option<pb::ResponseHeader>| {
        header.as_ref().map(|header| header.cluster_id).unwrap_or_default()
    };
    match output {
        Output::Put(response) => lines.put(response),
        Output::Range(response) => lines.range(response),
        Output::Delete(response) => lines.delete(response),
        Output::Txn(response) => lines.txn(response),
        Output::Watch(response) => lines.watch(response),
        Output::Grant(response) => {
            lines.line(format!("lease {:016x} granted with TTL({}s)", response.id, response.ttl));
        }
        Output::Revoke(id, _) => lines.line(format!("lease {id:016x} revoked")),
        Output::KeepAlive(response) => {
            lines.line(format!("lease {:016x} keepalived with TTL({})", response.id, response.ttl));
        }
        Output::TimeToLive { response, keys } => lines.time_to_live(response, *keys),
        Output::Leases(response) => {
            lines.line(format!("found {} leases", response.leases.len()));
            for lease in &response.leases {
                lines.line(format!("{:016x}", lease.id));
            }
        }
        Output::MemberAdd(response) => {
            let id = response.member.as_ref().map(|member| member.id).unwrap_or_default();
            let cluster = cluster(&response.header);
            let is_learner = response.member.as_ref().is_some_and(|member| member.is_learner);
            // Added in etcd 3.6; scripts match on it.
            let role = if is_learner { "as learner " } else { "" };
            lines.line(format!("Member {id:16x} added {role}to cluster {cluster:16x}"));
        }
        Output::MemberRemove(id, response) => {
            let cluster = cluster(&response.header);
            lines.line(format!("Member {id:16x} removed from cluster {cluster:16x}"));
        }
        Output::MemberUpdate(id, response) => {
            let cluster = cluster(&response.header);
            lines.line(format!("Member {id:16x} updated in cluster {cluster:16x}"));
        }
        Output::MemberPromote(id, response) => {
            let cluster = cluster(&response.header);
            lines.line(format!("Member {id:16x} promoted in cluster {cluster:16x}"));
        }
        Output::AuthChange { text, .. } => lines.line(text),
        Output::AuthStatus(response) => {
            lines.line(format!("Authentication Status: {}", response.enabled));
            lines.line(format!("AuthRevision: {}", response.auth_revision));
        }
        Output::User(name, response) => {
            lines.line(format!("User: {name}"));
            let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
            lines.line(format!("Roles:{roles}"));
        }
        Output::Users(response) => response.users.iter().for_each(|name| lines.line(name)),
        Output::Role(name, response) => lines.role(name, response),
        Output::Roles(response) => response.roles.iter().for_each(|name| lines.line(name)),
        Output::Alarms(response) => {
            for alarm in &response.alarms {
                let (member, name) = (alarm.member_id, alarm_name(alarm.alarm));
                lines.line(format!("memberID:{member} alarm:{name} "));
            }
        }
        Output::MoveLeader { from, to, .. } => {
            lines.line(format!("Leadership transferred from {from:x} to {to:x}"));
        }
        Output::Health(list) => {
            for health in list.iter().filter(|health| health.error.is_empty()) {
                let took = tripod::config::duration::format(health.latency);
                lines.line(format!(
                    "{} is healthy: successfully committed proposal: took = {took}",
                    health.endpoint
                ));
            }
        }
        Output::MemberList(_)
        | Output::Quotas(_)
        | Output::Status(_)
        | Output::Hashes(_)
        | Output::SnapshotStatus(_) => {
            for row in table::rows(output).map(|table| table.rows).unwrap_or_default() {
                lines.line(row.join(", "));
            }
        }
    }
    lines.out
}
