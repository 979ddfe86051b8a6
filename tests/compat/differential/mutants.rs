//! Checks that the handwritten cases detect small faults in the responses of a second etcd.

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};
use tripod_test_support::cluster::Options;

use super::{
    add_to_field, cases, gateway::Pair, mutate_list, remove_field, step::integer, visit_fields,
};

/// A name, the prefix of the cases that must detect it, a part of the affected paths, and the change
/// to a response's `status`, `content_type` and `body`.
type Mutant = (&'static str, &'static str, &'static str, fn(&mut Value));

const MUTANTS: [Mutant; 30] = [
    ("put returns the next revision", "kv/", "/kv/put", |it| add_to_field(it, "revision", 1)),
    ("range never sets more", "kv/limit", "/kv/range", |it| remove_field(it, "more")),
    ("count is the number returned", "kv/limit", "/kv/range", |it| {
        if let Some(count) = it["body"]["kvs"].as_array().map(Vec::len) {
            it["body"]["count"] = json!(count.to_string());
        }
    }),
    ("zero count is printed", "kv/get-missing", "/kv/range", |it| it["body"]["count"] = json!("0")),
    ("descending order ignored", "kv/sort", "/kv/range", |it| {
        mutate_list(it, "kvs", |kvs| kvs.sort_by_key(|kv| kv["key"].to_string()));
    }),
    ("version always one", "kv/", "/kv/range", |it| set_field(it, "version", "1")),
    ("lease missing from keys", "lease/", "/kv/range", |it| remove_field(it, "lease")),
    ("numbers not quoted", "kv/put-then-get", "/kv/put", |it| {
        visit_fields(it, "revision", &mut |revision| *revision = json!(integer(revision)));
    }),
    ("no prev_kv", "kv/put-prev", "/kv/put", |it| remove_field(it, "prev_kv")),
    ("no prev_kvs on delete", "kv/delete", "/kv/deleterange", |it| remove_field(it, "prev_kvs")),
    ("txn reports succeeded false", "txn/", "/kv/txn", |it| remove_field(it, "succeeded")),
    ("full headers inside txn", "txn/", "/kv/txn", |it| {
        visit_fields(it, "responses", &mut |responses| {
            visit_fields(responses, "header", &mut |header| header["cluster_id"] = json!("1"));
        });
    }),
    ("compacted reported as future", "compact/", "/kv/range", |it| {
        reword(it, "has been compacted", "is a future revision");
    }),
    ("not found is 400", "lease/", "", |it| swap_status(it, 404, 400)),
    ("lease TTL not raised", "lease/short", "/lease/grant", |it| set_field(it, "TTL", "1")),
    ("time to live hides keys", "lease/time", "timetolive", |it| remove_field(it, "keys")),
    ("keepalive of an unknown lease has a TTL", "lease/keepalive", "keepalive", |it| {
        visit_fields(it, "result", &mut |result| result["TTL"] = json!("300"));
    }),
    ("no watch created response", "watch/live", "/watch", |it| {
        mutate_list(it, "body", |list| list.retain(|message| message["result"]["created"] != true));
    }),
    ("events reversed", "watch/txn", "/watch", |it| {
        mutate_list(it, "events", |list| list.reverse())
    }),
    ("delete events carry no type", "watch/", "/watch", |it| remove_field(it, "type")),
    ("no prev_kv in events", "watch/prev", "/watch", |it| remove_field(it, "prev_kv")),
    ("events doubled", "watch/live", "/watch", |it| {
        mutate_list(it, "events", |list| list.extend_from_within(..));
    }),
    ("no compact_revision", "watch/compacted", "/watch", |it| remove_field(it, "compact_revision")),
    ("denied is 401", "auth/read-write", "", |it| swap_status(it, 403, 401)),
    ("wrong error text", "auth/no-token", "", |it| reword(it, "name is empty", "name empty")),
    ("isLearner missing", "cluster/", "member/add", |it| remove_field(it, "isLearner")),
    ("alarms omitted", "maintenance/alarm", "/alarm", |it| remove_field(it, "alarms")),
    ("health always true", "maintenance/alarm", "/health", |it| {
        swap_status(it, 503, 200);
        it["body"] = json!({ "health": "true", "reason": "" });
    }),
    ("bad base64 accepted", "gw1/base64", "/kv/range", |it| swap_status(it, 400, 200)),
    ("content type text/plain", "kv/put-then", "/kv/put", |it| {
        set_field(it, "content_type", "text/plain");
    }),
];

fn set_field(response: &mut Value, name: &str, value: &str) {
    visit_fields(response, name, &mut |field| *field = json!(value));
}

fn swap_status(response: &mut Value, old: u16, new: u16) {
    if response["status"] == old {
        response["status"] = json!(new);
    }
}

fn reword(response: &mut Value, old: &str, new: &str) {
    for name in ["error", "message"] {
        visit_fields(response, name, &mut |field| {
            if let Value::String(text) = field {
                *text = text.replace(old, new);
            }
        });
    }
}

#[test]
fn cases_detect_every_mutant() -> Result<()> {
    let (cases, mut pair) = (cases::parse(cases::V3)?, Pair::start(Options::reference()?)?);
    for (name, prefix, path, change) in MUTANTS {
        let mut detector = None;
        for case in cases.iter().filter(|case| case.name.starts_with(prefix)) {
            if pair.run(case, Some((path, change)))?.is_some() {
                detector = Some(case);
                break;
            }
        }
        let case = detector.with_context(|| format!("{name}: not detected by {prefix}*"))?;
        if let Some(difference) = pair.run(case, None)? {
            bail!("{name}: etcd differs from itself without the fault, in {difference}");
        }
    }
    Ok(())
}
