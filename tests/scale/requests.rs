//! Limits on the size, operation count and depth of a request. CI runs these at full size.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde_json::{Value, json};
use tonic::Code;
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request as Operation},
};
use tripod_test_support::{
    frames::nested_txn,
    latency,
    target::{Target, put_op},
};

/// etcd's `--max-request-bytes`.
const REQUEST_BYTES_MAX: usize = 1_572_864;
/// Message size limit of the gRPC layer.
const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + 512 * 1024;
/// Generous allowance for a put's key, tags and lengths.
const OVERHEAD_BYTES: usize = 128;
/// Maximum operations per branch, including nested ones.
const TXN_OPS_MAX: usize = 128;
/// Maximum transaction nesting depth.
const TXN_DEPTH_MAX: usize = 32;
/// A depth that no legitimate client sends.
const EXTREME_DEPTH: usize = 10_000;
/// Error for too many operations or too much nesting, as in etcd 3.5.1.
const TOO_MANY_OPS: &str = "etcdserver: too many operations in txn request";

#[test]
fn oversized_requests_are_rejected_without_side_effects() -> Result<()> {
    let target = Target::single(&[])?;
    let cases = [
        ("just below the limit", REQUEST_BYTES_MAX - OVERHEAD_BYTES, Code::Ok, ""),
        (
            "just above",
            REQUEST_BYTES_MAX,
            Code::InvalidArgument,
            "etcdserver: request is too large",
        ),
        (
            "just below the gRPC limit",
            MESSAGE_BYTES_MAX - OVERHEAD_BYTES,
            Code::InvalidArgument,
            "etcdserver: request is too large",
        ),
        ("just above that", MESSAGE_BYTES_MAX, Code::ResourceExhausted, "larger than max"),
        ("far above", 8 * MESSAGE_BYTES_MAX, Code::ResourceExhausted, "larger than max"),
    ];
    let client = target.client();
    for (name, bytes, code, text) in cases {
        let before = target.revision()?;
        let value = Bytes::from(vec![b'v'; bytes]);
        let plain = target.runtime.block_on(client.put("size", value.clone()));
        let txn =
            TxnRequest { success: vec![put_op("size", value.clone(), 0)], ..Default::default() };
        let txn = target.run(async { Ok(client.kv().txn(txn).await) })?;
        for (method, response) in [("put", plain.map(drop)), ("txn", txn.map(drop))] {
            let (got, message) = match &response {
                Ok(()) => (Code::Ok, ""),
                Err(status) => (status.code(), status.message()),
            };
            ensure!(got == code && message.contains(text), "{name}, {method}: {response:?}");
        }
        let body = json!({ "key": STANDARD.encode("size"), "value": STANDARD.encode(&value) });
        let response = target.http().post("/v3/kv/put", &body)?;
        let status = match code {
            Code::Ok => 200,
            Code::InvalidArgument => 400,
            _ => 429,
        };
        ensure!(response.status == status, "{name}: JSON {} {}", response.status, response.text());
        if status != 200 {
            let message = response.json()?["message"].as_str().unwrap_or("").to_owned();
            ensure!(message.contains(text), "{name}: {message}");
        }
        let written = target.revision()? - before;
        ensure!(written == if code == Code::Ok { 3 } else { 0 }, "{name}: {written} revisions");
    }
    target.finish()
}

fn nested(depth: usize, inner: RequestOp) -> RequestOp {
    (0..depth).fold(inner, |inner, _| RequestOp {
        request: Some(Operation::RequestTxn(TxnRequest {
            success: vec![inner],
            ..Default::default()
        })),
    })
}

fn puts(prefix: &str, count: usize) -> Vec<RequestOp> {
    (0..count).map(|number| put_op(format!("{prefix}{number}"), "v", 0)).collect()
}

#[test]
fn enforces_txn_op_depth_and_duplicate_limits() -> Result<()> {
    let target = Target::single(&[])?;
    let txn = |success| TxnRequest { success, ..Default::default() };
    let txn_with = |mut ops: Vec<RequestOp>, op| {
        ops.push(op);
        txn(ops)
    };
    let child = |then, or_else| RequestOp {
        request: Some(Operation::RequestTxn(TxnRequest {
            success: then,
            failure: or_else,
            ..Default::default()
        })),
    };
    let too_many = TOO_MANY_OPS;
    let duplicate = "etcdserver: duplicate key given in txn request";
    let half = TXN_OPS_MAX / 2;
    let compares = |count: usize| TxnRequest {
        compare: vec![pb::Compare { key: "c".into(), ..Default::default() }; count],
        ..Default::default()
    };
    let cases = [
        ("128 operations", txn(puts("a", TXN_OPS_MAX)), ""),
        ("129 operations", txn(puts("a", TXN_OPS_MAX + 1)), too_many),
        ("128 compares", compares(TXN_OPS_MAX), ""),
        ("129 compares", compares(TXN_OPS_MAX + 1), too_many),
        (
            "a child that uses the remaining budget",
            txn_with(puts("b", half - 1), child(puts("c", half), vec![])),
            "",
        ),
        ("one more", txn_with(puts("b", half - 1), child(puts("c", half + 1), vec![])), too_many),
        ("32 levels", txn(vec![nested(TXN_DEPTH_MAX - 1, put_op("d", "v", 0))]), ""),
        ("33 levels", txn(vec![nested(TXN_DEPTH_MAX, put_op("d", "v", 0))]), too_many),
        ("a key twice", txn(vec![put_op("e", "1", 0), put_op("e", "2", 0)]), duplicate),
        ("a key again in a child", txn_with(puts("f", 1), child(puts("f", 1), vec![])), duplicate),
        ("a key in both branches", txn_with(puts("g", 1), child(puts("h", 1), puts("h", 1))), ""),
    ];
    for (name, request, text) in cases {
        let before = target.revision()?;
        let response = target.run(async { Ok(target.client().kv().txn(request).await) })?;
        match response {
            Ok(_) => ensure!(text.is_empty(), "{name}: accepted"),
            Err(status) => {
                ensure!(!text.is_empty() && status.message() == text, "{name}: {status}");
                ensure!(status.code() == Code::InvalidArgument, "{name}: {status}");
                ensure!(target.revision()? == before, "{name}: rejected txn changed the store");
            }
        }
    }
    target.finish()
}

/// From 129 levels on, the responses match etcd 3.5.1.
#[test]
fn rejects_deep_nesting() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let started = Instant::now();
    for depth in [TXN_DEPTH_MAX + 1, 60, 100, EXTREME_DEPTH] {
        let bytes = Bytes::from(nested_txn(depth));
        let client = target.client();
        let response = target.runtime.block_on(client.unary("/etcdserverpb.KV/Txn", bytes));
        let status = response.err().with_context(|| format!("{depth} levels were accepted"))?;
        ensure!(status.code() == Code::InvalidArgument, "{depth} levels: {status}");
        ensure!(status.message() == TOO_MANY_OPS, "{depth} levels: {status}");
    }
    let json = |depth: usize, innermost: &str| {
        let open = r#"{"success":[{"request_txn":"#.repeat(depth);
        format!("{open}{innermost}{}", "}]}".repeat(depth))
    };
    // Bodies within the gateway's read limit: deeply nested, with and without a large value.
    let large = format!(
        r#"{{"success":[{{"request_put":{{"key":"YQ==","value":"{}"}}}}]}}"#,
        "AAAA".repeat(1_900_000)
    );
    let cases = [
        ("33 levels", json(TXN_DEPTH_MAX + 1, "{}")),
        ("148 levels", json(148, "{}")),
        ("148 levels around a large value", json(148, &large)),
        ("10,000 levels", json(EXTREME_DEPTH, "{}")),
        ("10,000 open brackets", "[".repeat(EXTREME_DEPTH)),
        ("an unknown field of 10,000 levels", format!("{{\"x\":{}", "[".repeat(EXTREME_DEPTH))),
    ];
    for (name, body) in cases {
        let start = Instant::now();
        let response = target.http().call("POST", "/v3/kv/txn", body.as_bytes()).context(name)?;
        // As with gRPC, the size error takes precedence.
        let is_large = name.contains("large");
        let (status, code) = if is_large { (429, 8) } else { (400, 3) };
        ensure!(response.status == status, "{name}: {}", response.status);
        latency::report("rejection", start.elapsed());
        let error: Value = response.json().context(name)?;
        ensure!(error["code"] == code, "{name}: {error}");
        let is_txn = ["33 levels", "148 levels"].contains(&name);
        ensure!(!is_txn || error["message"] == TOO_MANY_OPS, "{name}: {error}");
    }
    eprintln!("depths: all rejected in {:.1?}", started.elapsed());
    target.check_probe(probe, "deep nesting")?;
    target.finish()
}
