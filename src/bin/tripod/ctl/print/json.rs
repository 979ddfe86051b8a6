//! The `json` format, matching Go's encoding of etcd messages: proto field names, zero values
//! omitted, unquoted numbers and base64 bytes. The JSON gateway differs in encoding 64-bit integers
//! as strings.

use std::fmt::Display;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tripod::config::duration;
use tripod_proto::{authpb, etcdserverpb as pb, mvccpb};

use super::{EndpointHash, EndpointHealth, EndpointStatus, Output};
use crate::ctl::go::json_string;

/// An encoded object field, or `None` if it is omitted.
type Field = Option<String>;

/// Encodes a field that is never omitted.
fn required(name: &str, json: impl Display) -> Field {
    Some(format!("\"{name}\":{json}"))
}

fn number<T: Default + PartialEq + Display>(name: &str, value: T) -> Field {
    (value != T::default()).then(|| format!("\"{name}\":{value}"))
}

fn string(name: &str, value: &str) -> Field {
    (!value.is_empty()).then(|| format!("\"{name}\":{}", json_string(value)))
}

fn bytes(name: &str, value: &[u8]) -> Field {
    (!value.is_empty()).then(|| format!("\"{name}\":{}", base64(value)))
}

fn base64(value: &[u8]) -> String {
    format!("\"{}\"", STANDARD.encode(value))
}

fn list(name: &str, items: Vec<String>) -> Field {
    (!items.is_empty()).then(|| format!("\"{name}\":{}", array(items)))
}

fn array(items: Vec<String>) -> String {
    format!("[{}]", items.join(","))
}

fn strings(name: &str, values: &[String]) -> Field {
    list(name, values.iter().map(|value| json_string(value)).collect())
}

fn object(fields: impl IntoIterator<Item = Field>) -> String {
    let fields: Vec<String> = fields.into_iter().flatten().collect();
    format!("{{{}}}", fields.join(","))
}

/// Whether IDs are encoded as numbers or as hexadecimal strings.
#[derive(Clone, Copy)]
struct IdFormat {
    hex: bool,
}

impl IdFormat {
    fn id(self, name: &str, id: u64) -> Field {
        if self.hex { required(name, format_args!("\"{id:x}\"")) } else { number(name, id) }
    }

    fn header_fields(self, header: &Option<pb::ResponseHeader>) -> [Field; 4] {
        let Some(header) = header else { return [None, None, None, None] };
        [
            self.id("cluster_id", header.cluster_id),
            self.id("member_id", header.member_id),
            number("revision", header.revision),
            number("raft_term", header.raft_term),
        ]
    }

    fn header(self, header: &Option<pb::ResponseHeader>) -> Field {
        header.as_ref()?;
        required("header", object(self.header_fields(header)))
    }

    fn member(self, member: &pb::Member) -> String {
        // With --hex, etcdctl 3.5 misspells this name, and scripts may depend on it.
        let client_urls = if self.hex { "clientURLS" } else { "clientURLs" };
        object([
            self.id("ID", member.id),
            string("name", &member.name),
            strings("peerURLs", &member.peer_ur_ls),
            strings(client_urls, &member.client_ur_ls),
            number("isLearner", member.is_learner),
            string("center", &member.center),
            string("site", &member.site),
        ])
    }

    fn members(self, members: &[pb::Member]) -> Field {
        list("members", members.iter().map(|member| self.member(member)).collect())
    }
}

/// Numeric IDs, used everywhere except in member responses.
const DECIMAL: IdFormat = IdFormat { hex: false };

fn pair(pair: &mvccpb::KeyValue) -> String {
    object([
        bytes("key", &pair.key),
        number("create_revision", pair.create_revision),
        number("mod_revision", pair.mod_revision),
        number("version", pair.version),
        bytes("value", &pair.value),
        number("lease", pair.lease),
    ])
}

fn optional_pair(name: &str, value: &Option<mvccpb::KeyValue>) -> Field {
    value.as_ref().and_then(|value| required(name, pair(value)))
}

fn put(response: &pb::PutResponse) -> String {
    object([DECIMAL.header(&response.header), optional_pair("prev_kv", &response.prev_kv)])
}

fn range(response: &pb::RangeResponse) -> String {
    object([
        DECIMAL.header(&response.header),
        list("kvs", response.kvs.iter().map(pair).collect()),
        number("more", response.more),
        number("count", response.count),
    ])
}

fn delete(response: &pb::DeleteRangeResponse) -> String {
    object([
        DECIMAL.header(&response.header),
        number("deleted", response.deleted),
        list("prev_kvs", response.prev_kvs.iter().map(pair).collect()),
    ])
}

fn txn(response: &pb::TxnResponse) -> String {
    use pb::response_op::Response;
    let encode_op = |op: &pb::ResponseOp| {
        let inner = match &op.response {
            Some(Response::ResponseRange(response)) => required("response_range", range(response)),
            Some(Response::ResponsePut(response)) => required("response_put", put(response)),
            Some(Response::ResponseDeleteRange(response)) => {
                required("response_delete_range", delete(response))
            }
            Some(Response::ResponseTxn(response)) => required("response_txn", txn(response)),
            None => return object([required("Response", "null")]),
        };
        object([required("Response", object([inner]))])
    };
    object([
        DECIMAL.header(&response.header),
        number("succeeded", response.succeeded),
        list("responses", response.responses.iter().map(encode_op).collect()),
    ])
}

fn watch(response: &pb::WatchResponse) -> String {
    let event = |event: &mvccpb::Event| {
        object([
            number("type", event.r#type),
            optional_pair("kv", &event.kv),
            optional_pair("prev_kv", &event.prev_kv),
        ])
    };
    // If watch creation failed, the event list is nil in Go, which encodes as null.
    let events = if response.canceled && response.created {
        "null".to_owned()
    } else {
        array(response.events.iter().map(event).collect())
    };
    let header = if response.canceled && response.created { &None } else { &response.header };
    object([
        required("Header", object(DECIMAL.header_fields(header))),
        required("Events", events),
        required("CompactRevision", response.compact_revision),
        required("Canceled", response.canceled),
        required("Created", false),
    ])
}

/// Encodes an object with the header fields inlined, as in etcd's lease client.
fn with_inline_header(
    header: &Option<pb::ResponseHeader>,
    fields: impl IntoIterator<Item = Field>,
) -> String {
    object(DECIMAL.header_fields(header).into_iter().chain(fields))
}

fn time_to_live(response: &pb::LeaseTimeToLiveResponse) -> String {
    let keys = if response.keys.is_empty() {
        "null".to_owned()
    } else {
        array(response.keys.iter().map(|key| base64(key)).collect())
    };
    with_inline_header(
        &response.header,
        [
            required("id", response.id),
            required("ttl", response.ttl),
            required("granted-ttl", response.granted_ttl),
            required("keys", keys),
        ],
    )
}

fn alarms(response: &pb::AlarmResponse) -> String {
    let alarm = |alarm: &pb::AlarmMember| {
        object([number("memberID", alarm.member_id), number("alarm", alarm.alarm)])
    };
    object([
        DECIMAL.header(&response.header),
        list("alarms", response.alarms.iter().map(alarm).collect()),
    ])
}

fn quotas(response: &pb::QuotaListResponse) -> String {
    let quota = |quota: &pb::Quota| {
        object([
            bytes("prefix", &quota.prefix),
            number("maxBytes", quota.max_bytes),
            number("maxKeys", quota.max_keys),
            string("user", &quota.user),
            number("maxRequestsPerSecond", quota.max_requests_per_second),
            number("usedBytes", quota.used_bytes),
            number("usedKeys", quota.used_keys),
            number("usedRequestsPerSecond", quota.used_requests_per_second),
        ])
    };
    let quotas = response.quotas.iter().map(quota).collect();
    object([DECIMAL.header(&response.header), list("quotas", quotas)])
}

fn status(entry: &EndpointStatus) -> String {
    let status = &entry.status;
    let json = object([
        DECIMAL.header(&status.header),
        string("version", &status.version),
        number("dbSize", status.db_size),
        number("leader", status.leader),
        number("raftIndex", status.raft_index),
        number("raftTerm", status.raft_term),
        number("raftAppliedIndex", status.raft_applied_index),
        strings("errors", &status.errors),
        number("dbSizeInUse", status.db_size_in_use),
        number("isLearner", status.is_learner),
    ]);
    object([required("Endpoint", json_string(&entry.endpoint)), required("Status", json)])
}

fn health(health: &EndpointHealth) -> String {
    object([
        required("endpoint", json_string(&health.endpoint)),
        required("health", health.error.is_empty()),
        required("took", json_string(&duration::format(health.latency))),
        string("error", &health.error),
    ])
}

fn hash(entry: &EndpointHash) -> String {
    let hash = object([
        DECIMAL.header(&entry.hash.header),
        number("hash", entry.hash.hash),
        number("compact_revision", entry.hash.compact_revision),
    ]);
    object([required("Endpoint", json_string(&entry.endpoint)), required("HashKV", hash)])
}

/// Formats `output` as one line of JSON. `hex` selects hexadecimal member IDs.
pub(super) fn print(output: &Output<'_>, hex: bool) -> String {
    let ids = IdFormat { hex };
    let members = |header: &Option<pb::ResponseHeader>, members: &[pb::Member]| {
        object([ids.header(header), ids.members(members)])
    };
    let line = match output {
        Output::Put(response) => put(response),
        Output::Range(response) => range(response),
        Output::Delete(response) => delete(response),
        Output::Txn(response) => txn(response),
        Output::Watch(response) => watch(response),
        Output::Grant(response) => with_inline_header(
            &response.header,
            [
                required("ID", response.id),
                required("TTL", response.ttl),
                required("Error", json_string(&response.error)),
            ],
        ),
        Output::Revoke(_, response) => object([DECIMAL.header(&response.header)]),
        Output::KeepAlive(response) => with_inline_header(
            &response.header,
            [required("ID", response.id), required("TTL", response.ttl)],
        ),
        Output::TimeToLive { response, .. } => time_to_live(response),
        Output::Leases(response) => {
            let lease = |lease: &pb::LeaseStatus| object([required("id", lease.id)]);
            let leases = array(response.leases.iter().map(lease).collect());
            with_inline_header(&response.header, [required("leases", leases)])
        }
        Output::MemberList(response) => members(&response.header, &response.members),
        Output::MemberAdd(response) => object([
            ids.header(&response.header),
            response.member.as_ref().and_then(|member| required("member", ids.member(member))),
            ids.members(&response.members),
        ]),
        Output::MemberRemove(_, response) => members(&response.header, &response.members),
        Output::MemberUpdate(_, response) => members(&response.header, &response.members),
        Output::MemberPromote(_, response) => members(&response.header, &response.members),
        Output::AuthChange { header, .. } => object([DECIMAL.header(header)]),
        Output::AuthStatus(response) => object([
            DECIMAL.header(&response.header),
            number("enabled", response.enabled),
            number("authRevision", response.auth_revision),
        ]),
        Output::User(_, response) => {
            object([DECIMAL.header(&response.header), strings("roles", &response.roles)])
        }
        Output::Users(response) => {
            object([DECIMAL.header(&response.header), strings("users", &response.users)])
        }
        Output::Role(_, response) => {
            let permission = |permission: &authpb::Permission| {
                object([
                    number("permType", permission.perm_type),
                    bytes("key", &permission.key),
                    bytes("range_end", &permission.range_end),
                ])
            };
            let permissions = response.perm.iter().map(permission).collect();
            object([DECIMAL.header(&response.header), list("perm", permissions)])
        }
        Output::Roles(response) => {
            object([DECIMAL.header(&response.header), strings("roles", &response.roles)])
        }
        Output::Alarms(response) => alarms(response),
        Output::Quotas(response) => quotas(response),
        Output::MoveLeader { response, .. } => object([DECIMAL.header(&response.header)]),
        Output::Status(entries) => array(entries.iter().map(status).collect()),
        Output::Health(entries) => array(entries.iter().map(health).collect()),
        Output::Hashes(entries) => array(entries.iter().map(hash).collect()),
        Output::SnapshotStatus(file) => object([
            required("hash", file.hash),
            required("revision", file.revision),
            required("totalKey", file.total_keys),
            required("totalSize", file.total_bytes),
            string("version", &file.version),
        ]),
    };
    line + "\n"
}
