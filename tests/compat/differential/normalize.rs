//! Normalizes the parts of a response that may differ between two correct servers.
//!
//! - Masked, so that only their presence is compared: IDs, terms, Raft indexes, sizes, timestamps,
//!   tokens, versions, hashes, and the member's name and URLs.
//! - Sorted: members, alarms, leases, a lease's keys, v2 nodes, and pairs with equal sort keys.
//! - Tolerated: a one-second difference in remaining TTL, and the wording of errors from libraries.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::{Value, json};

use super::{
    mutate_list,
    step::{Method, Step, integer},
};

/// How the messages of JSON, protobuf and gRPC libraries start.
const LIBRARY_MESSAGES: [&str; 13] = [
    "json:",
    "invalid character",
    "unexpected EOF",
    "unexpected end",
    "unknown value",
    "illegal base64",
    "proto:",
    "grpc:",
    "EOF",
    "bad Timestamp",
    "strconv",
    "parsing field",
    "http: ",
];
/// The placeholder for the ID of the responding member.
const OWN_ID: &str = "<self>";

/// Replaces the values that are specific to one server with placeholders.
#[derive(Debug, Default)]
pub(super) struct Names {
    /// Member IDs, numbered in the order of their appearance.
    members: BTreeMap<String, String>,
    /// The lease IDs that the server chose.
    leases: BTreeMap<String, String>,
    /// The member's own name, URLs and hexadecimal ID.
    own: BTreeMap<String, String>,
    /// The auth revision that later ones are relative to.
    auth_base: i64,
}

impl Names {
    /// Creates the names for a server from its entry in the member list.
    pub(super) fn of_member(member: &Value) -> Result<Self> {
        let id = text(&member["ID"]);
        let mut own = BTreeMap::from([
            (format!("{:x}", id.parse::<u64>()?), "<self-hex>".to_owned()),
            (text(&member["name"]), "<self-name>".to_owned()),
        ]);
        for field in ["clientURLs", "peerURLs"] {
            for url in member[field].as_array().into_iter().flatten() {
                own.insert(text(url), format!("<self-{field}>"));
            }
        }
        Ok(Self { members: BTreeMap::from([(id, OWN_ID.to_owned())]), own, ..Self::default() })
    }

    /// Forgets the leases and the other members.
    pub(super) fn reset(&mut self, auth_base: i64) {
        self.members.retain(|_, name| name.as_str() == OWN_ID);
        self.leases.clear();
        self.auth_base = auth_base;
    }

    /// Records a lease ID that the server chose.
    pub(super) fn add_lease(&mut self, id: &Value) {
        let name = format!("<lease-{}>", self.leases.len() + 1);
        self.leases.entry(text(id)).or_insert(name);
    }

    fn member(&mut self, id: &Value) -> String {
        let (id, name) = (text(id), format!("<member-{}>", self.members.len()));
        if id.is_empty() || id == "0" {
            return id;
        }
        self.members.entry(id).or_insert(name).clone()
    }

    /// Masks `value`, which is in the field `parent`, and sorts the lists that have no order.
    pub(super) fn mask(&mut self, value: &mut Value, parent: &str) {
        match value {
            Value::Array(items) => {
                items.iter_mut().for_each(|item| self.mask(item, parent));
                if matches!(parent, "members" | "alarms" | "errors" | "leases" | "lease keys") {
                    items.sort_by_key(Value::to_string);
                }
            }
            Value::Object(fields) => {
                // The reference predates these. `tests/api/etcd_37.rs` checks them.
                fields.retain(|name, _| !matches!(name.as_str(), "dbSizeQuota" | "downgradeInfo"));
                let is_member = fields.contains_key("peerURLs");
                let is_lease = fields.contains_key("grantedTTL");
                for (name, field) in fields.iter_mut() {
                    match self.placeholder(name, field, parent, is_member) {
                        Some(placeholder) => *field = Value::String(placeholder),
                        None if is_lease && name == "keys" => self.mask(field, "lease keys"),
                        None => self.mask(field, name),
                    }
                }
            }
            Value::String(url) if matches!(parent, "peerURLs" | "clientURLs") => {
                if let Some(placeholder) = self.own.get(url.as_str()) {
                    url.clone_from(placeholder);
                }
            }
            _ => {}
        }
    }

    /// Returns the replacement for the field `name` of an object, if it needs one.
    fn placeholder(
        &mut self,
        name: &str,
        value: &Value,
        parent: &str,
        is_member: bool,
    ) -> Option<String> {
        let string = value.as_str().unwrap_or_default();
        match name {
            "cluster_id" | "raft_term" | "raftTerm" | "raftIndex" | "raftAppliedIndex"
            | "dbSize" | "dbSizeInUse" | "token" | "expiration" | "startTime" | "uptime"
            | "hash" => Some(format!("<{name}>")),
            "member_id" | "leader" | "memberID" if !value.is_object() && !value.is_array() => {
                Some(self.member(value))
            }
            "version" | "etcdserver" | "etcdcluster" | "storage" if is_version(string) => {
                Some("<version>".to_owned())
            }
            "authRevision" => integer(value).map(|now| format!("base+{}", now - self.auth_base)),
            "name" if is_member => self.own.get(string).cloned(),
            // The v2 API prints member IDs in hexadecimal.
            "id" if self.own.contains_key(string) => self.own.get(string).cloned(),
            "ID" if matches!(parent, "members" | "member") => Some(self.member(value)),
            "ID" | "lease" => self.leases.get(&text(value)).cloned(),
            _ => None,
        }
    }
}

/// Returns whether `text` starts like `3.5.1`.
fn is_version(text: &str) -> bool {
    let parts: Vec<&str> = text.splitn(3, '.').collect();
    parts.len() == 3 && parts.iter().all(|part| part.starts_with(|c: char| c.is_ascii_digit()))
}

/// Returns a string without its quotes, and any other value as JSON.
pub(super) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns a content type without its parameters.
pub(super) fn media_type(content_type: Option<&str>) -> &str {
    content_type.and_then(|value| value.split(';').next()).unwrap_or_default()
}

/// Returns the field names and types of `value`. The first item of a list stands for all.
pub(super) fn shape(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            Value::Object(fields.iter().map(|(name, field)| (name.clone(), shape(field))).collect())
        }
        Value::Array(items) => Value::Array(items.iter().take(1).map(shape).collect()),
        Value::Number(number) if number.is_f64() => json!("float"),
        Value::Number(_) => json!("integer"),
        Value::String(_) => json!("string"),
        Value::Bool(_) => json!("boolean"),
        Value::Null => Value::Null,
    }
}

/// Sorts the children of every v2 directory by key.
pub(super) fn sort_nodes(body: &mut Value) {
    mutate_list(body, "nodes", |nodes| nodes.sort_by_key(|node| text(&node["key"])));
}

/// Returns the response to a random step without its nondeterministic parts.
pub(crate) fn normalize_response(step: &Step, mut response: Value) -> Value {
    Names::default().mask(&mut response, "");
    normalize_ranges(step, &mut response);
    response
}

fn normalize_ranges(step: &Step, response: &mut Value) {
    match step {
        Step::Call { method, body, .. } => match (method, response.get_mut("ok")) {
            (Method::Range, Some(ok)) => normalize_ties(body, ok),
            (Method::Txn, Some(ok)) => normalize_txn(body, ok),
            _ => {}
        },
        Step::Watch { during, .. } => {
            let responses = response.get_mut("during").and_then(Value::as_array_mut);
            for (step, response) in during.iter().zip(responses.into_iter().flatten()) {
                normalize_ranges(step, response);
            }
        }
        Step::KeepAlive { .. } => {}
    }
}

/// Normalizes every range in a transaction's response, recursively.
fn normalize_txn(txn: &Value, txn_response: &mut Value) {
    let succeeded = txn_response.get("succeeded") == Some(&json!(true));
    let branch = if succeeded { "success" } else { "failure" };
    let operations = txn.get(branch).and_then(Value::as_array);
    let responses = txn_response.get_mut("responses").and_then(Value::as_array_mut);
    let (Some(operations), Some(responses)) = (operations, responses) else { return };
    for (operation, response) in operations.iter().zip(responses) {
        if let Some(range) = operation.get("request_range")
            && let Some(response) = response.get_mut("response_range")
        {
            normalize_ties(range, response);
        }
        if let Some(txn) = operation.get("request_txn")
            && let Some(response) = response.get_mut("response_txn")
        {
            normalize_txn(txn, response);
        }
    }
}

/// etcd's sort is unstable: pairs with equal sort keys come in any order, and a limit that splits
/// them may keep any subset.
fn normalize_ties(range: &Value, response: &mut Value) {
    let target = match range.get("sort_target").and_then(Value::as_str) {
        Some("VERSION") => "version",
        Some("CREATE") => "create_revision",
        Some("MOD") => "mod_revision",
        Some("VALUE") => "value",
        _ => return,
    };
    let is_truncated = response.get("more") == Some(&json!(true));
    let Some(kvs) = response.get_mut("kvs").and_then(Value::as_array_mut) else { return };
    if target == "value" && range.get("keys_only") == Some(&json!(true)) {
        // The response does not include the sort key.
        let returned = std::mem::take(kvs);
        *kvs = if is_truncated { vec![json!(returned.len())] } else { sorted(returned) };
        return;
    }
    let mut groups: Vec<Vec<Value>> = Vec::new();
    for kv in std::mem::take(kvs) {
        match groups.last_mut() {
            Some(group) if group[0].get(target) == kv.get(target) => group.push(kv),
            _ => groups.push(vec![kv]),
        }
    }
    let last = groups.len().saturating_sub(1);
    for (index, group) in groups.into_iter().enumerate() {
        if is_truncated && index == last && !group.is_empty() {
            kvs.extend(group.into_iter().map(|kv| json!({ "tie": kv.get(target) })));
        } else {
            kvs.extend(sorted(group));
        }
    }
}

fn sorted(mut values: Vec<Value>) -> Vec<Value> {
    values.sort_by_key(Value::to_string);
    values
}

/// Returns the first difference between two normalized responses.
pub(crate) fn difference(want: &Value, got: &Value) -> Option<String> {
    compare(want, got, "$")
}

/// Returns whether the error message comes from a JSON, protobuf or gRPC library.
fn is_library_error(response: &Value) -> bool {
    let message = response["message"].as_str().unwrap_or_default();
    LIBRARY_MESSAGES.into_iter().any(|start| message.starts_with(start))
}

/// Returns whether `got` may stand for the field `name` of `object`, which is at `path`.
fn is_tolerated(object: &Value, path: &str, name: &str, got: &Value) -> bool {
    match name {
        "TTL" => object.get("grantedTTL").is_some() && ttls_match(&object[name], got),
        "ttl" => object.get("expiration").is_some() && ttls_match(&object[name], got),
        "message" | "error" => {
            matches!(path, "$" | "$.body")
                && is_library_error(object)
                && got.as_str().is_some_and(|message| !message.is_empty())
        }
        _ => false,
    }
}

fn compare(want: &Value, got: &Value, path: &str) -> Option<String> {
    match (want, got) {
        (Value::Object(want_fields), Value::Object(got_fields)) => {
            let extra = got_fields.keys().filter(|name| !want_fields.contains_key(*name));
            want_fields.keys().chain(extra).find_map(|name| {
                let inner = format!("{path}.{name}");
                match (want_fields.get(name), got_fields.get(name)) {
                    (Some(_), Some(got)) if is_tolerated(want, path, name, got) => None,
                    (Some(want), Some(got)) => compare(want, got, &inner),
                    (want, got) => Some(format!("{inner}: etcd {want:?}, candidate {got:?}")),
                }
            })
        }
        (Value::Array(want_items), Value::Array(got_items)) => {
            if want_items.len() != got_items.len() {
                let (want, got) = (want_items.len(), got_items.len());
                return Some(format!("{path}: etcd has {want} items, candidate {got}"));
            }
            want_items
                .iter()
                .zip(got_items)
                .enumerate()
                .find_map(|(index, (want, got))| compare(want, got, &format!("{path}[{index}]")))
        }
        _ if want == got => None,
        _ => Some(format!("{path}: etcd {want}, candidate {got}")),
    }
}

/// The remaining TTL of a lease may differ by one second.
fn ttls_match(want: &Value, got: &Value) -> bool {
    match (integer(want), integer(got)) {
        (Some(want), Some(got)) => want > 0 && got > 0 && want.abs_diff(got) <= 1,
        _ => false,
    }
}
