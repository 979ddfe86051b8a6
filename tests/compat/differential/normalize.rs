//! Normalizes the parts of a response that may differ between two correct servers.
//!
//! - Removed: cluster ID, member ID and term.
//! - Sorted: leases, a lease's keys, and pairs with equal sort keys.
//! - Tolerated: a one-second difference in remaining TTL, and the wording of errors from libraries.

use serde_json::{Value, json};

use super::step::{Method, Step, integer};

/// Returns the response without its nondeterministic parts.
pub(crate) fn normalize_response(step: &Step, mut response: Value) -> Value {
    strip_headers(&mut response);
    if let Step::Call { method, body, .. } = step
        && let Some(ok) = response.get_mut("ok")
    {
        match method {
            Method::Range => normalize_ties(body, ok),
            Method::Txn => normalize_txn(body, ok),
            Method::Leases => sort(ok.get_mut("leases")),
            Method::TimeToLive => sort(ok.get_mut("keys")),
            _ => {}
        }
    }
    response
}

fn strip_headers(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::Object(header)) = fields.get_mut("header") {
                header.retain(|name, _| name == "revision");
            }
            fields.values_mut().for_each(strip_headers);
        }
        Value::Array(items) => items.iter_mut().for_each(strip_headers),
        _ => {}
    }
}

fn sort(list: Option<&mut Value>) {
    if let Some(Value::Array(items)) = list {
        items.sort_by_key(Value::to_string);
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
    if is_library_error(want) {
        let code = |response: &Value| response.get("code").cloned();
        return compare(&json!(code(want)), &json!(code(got)), "$.code");
    }
    compare(want, got, "$")
}

/// Returns whether the error message comes from a JSON, protobuf or gRPC library.
fn is_library_error(response: &Value) -> bool {
    let message = response.get("message").and_then(Value::as_str);
    message.is_some_and(|message| !message.starts_with("etcdserver: "))
}

fn compare(want: &Value, got: &Value, path: &str) -> Option<String> {
    match (want, got) {
        (Value::Object(want_fields), Value::Object(got_fields)) => {
            let extra = got_fields.keys().filter(|name| !want_fields.contains_key(*name));
            want_fields.keys().chain(extra).find_map(|name| {
                let inner = format!("{path}.{name}");
                match (want_fields.get(name), got_fields.get(name)) {
                    (Some(want), Some(got)) if name == "TTL" && ttls_match(want, got) => None,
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
