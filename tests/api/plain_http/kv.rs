//! `/kv`: the v3 key space as plain bytes.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{
    http::{Http, HttpResponse, Lines},
    server::Server,
};

use super::default_deadline;

fn header_number(response: &HttpResponse, name: &str) -> i64 {
    response.header(name).and_then(|value| value.parse().ok()).unwrap_or(-1)
}

#[test]
fn binary_keys_and_values_round_trip() -> Result<()> {
    let server = Server::start(&[])?;
    let mut http = server.http();
    let bytes = [0_u8, 0xff, b'\n', b'%'];
    let put = http.request("PUT", "/kv/a%2F/../b%00//", &[], &bytes)?;
    assert_eq!((put.status, put.header("etag")), (204, Some("\"2\"")));
    let got = http.get("/kv/a%2F/../b%00//")?;
    assert_eq!((got.status, &got.body[..]), (200, &bytes[..]));
    for (name, want) in [
        ("x-mod-revision", 2),
        ("x-create-revision", 2),
        ("x-version", 1),
        ("x-lease", 0),
        ("x-revision", 2),
    ] {
        assert_eq!(header_number(&got, name), want, "{name}");
    }
    assert_eq!(got.header("content-type"), Some("application/octet-stream"));
    let head = http.request("HEAD", "/kv/a%2F/../b%00//", &[], b"")?;
    assert_eq!((head.status, head.header("etag"), head.body.len()), (200, Some("\"2\""), 0));
    assert_eq!(head.header("content-length"), Some("4"));
    http.request("PUT", "/kv/a%2F/../b%00//", &[], b"new")?;
    assert_eq!(http.get("/kv/a%2F/../b%00//?rev=2")?.body, bytes);
    let not_modified =
        http.request("GET", "/kv/a%2F/../b%00//", &[("If-None-Match", "\"3\"")], b"")?;
    assert_eq!(not_modified.status, 304);
    // Read the key through the gateway to confirm that the path was not normalized.
    let range = http.post("/v3/kv/range", &json!({"key": "YS8vLi4vYgAvLw=="}))?;
    assert_eq!(range.json()?["kvs"][0]["value"], "bmV3");
    assert_eq!(http.get("/kv/a/b")?.status, 404);
    server.close()
}

#[test]
fn errors_have_expected_status_and_message() -> Result<()> {
    let server = Server::start(&["--max-request-bytes=1000"])?;
    let mut http = server.http();
    http.request("PUT", "/kv/k", &[], b"1")?;
    http.request("PUT", "/kv/k", &[], b"2")?;
    http.post("/v3/kv/compaction", &json!({"revision": "3"}))?;
    let large = [b'x'; 2000];
    type Case<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)], &'a [u8], u16, &'a str);
    let cases: &[Case<'_>] = &[
        ("GET", "/kv/none", &[], b"", 404, "no such key"),
        ("GET", "/kv/", &[], b"", 400, "missing key"),
        ("GET", "/kv/%zz", &[], b"", 400, "invalid URL escape"),
        ("GET", "/kv/k?rev=99", &[], b"", 400, "future revision"),
        ("GET", "/kv/k?rev=1", &[], b"", 400, "compacted"),
        ("GET", "/kv/k?revision=1", &[], b"", 400, "unknown parameter \"revision\""),
        ("GET", "/kv/k?limit=1", &[], b"", 400, "prefix"),
        ("POST", "/kv/k", &[], b"", 405, "use GET, HEAD, PUT or DELETE"),
        ("PUT", "/kv/k", &[], &large, 413, "too large"),
        ("PUT", "/kv/k", &[], &large[..995], 413, "too large"),
        ("PUT", "/kv/k?lease=77", &[], b"", 404, "lease not found"),
        ("PUT", "/kv/k", &[("If-Match", "\"2\"")], b"", 412, "mod_revision 3"),
        ("PUT", "/kv/k", &[("If-None-Match", "*")], b"", 412, "mod_revision 3"),
        ("PUT", "/kv/none", &[("If-Match", "*")], b"", 412, "no such key"),
        ("PUT", "/kv/k", &[("If-Match", "x")], b"", 400, "MOD_REVISION"),
        ("DELETE", "/kv/none", &[], b"", 404, "no such key"),
        ("DELETE", "/kv/k", &[("If-Match", "\"2\"")], b"", 412, "mod_revision 3"),
        ("DELETE", "/kv/k?prefix", &[("If-Match", "\"3\"")], b"", 400, "not supported"),
        ("GET", "/kv/k?watch", &[("Last-Event-ID", "x")], b"", 400, "Last-Event-ID"),
    ];
    for (method, path, headers, body, status, text) in cases {
        let response = http.request(method, path, headers, body)?;
        assert_eq!(response.status, *status, "{method} {path} {headers:?}: {}", response.text());
        assert!(response.text().contains(text), "{method} {path}: {}", response.text());
        assert!(response.header("content-type").is_some_and(|kind| kind.starts_with("text/plain")));
    }
    server.close()
}

#[test]
fn prefixes_are_listed_and_deleted() -> Result<()> {
    let server = Server::start(&[])?;
    let mut http = server.http();
    for (key, value) in [("p/a", "1"), ("p/b%20c", "2"), ("p/%FF", "3"), ("q", "4")] {
        http.request("PUT", &format!("/kv/{key}"), &[], value.as_bytes())?;
    }
    let list = http.get("/kv/p/?prefix")?;
    assert_eq!(list.text(), "p/a\np/b%20c\np/%FF\n");
    assert_eq!((header_number(&list, "x-count"), list.header("x-more")), (3, None));
    let page = http.get("/kv/?prefix&limit=2")?;
    assert_eq!((page.text().as_str(), page.header("x-more")), ("p/a\np/b%20c\n", Some("true")));
    let json_list = |http: &mut Http, path: &str| -> Result<Value> {
        http.request("GET", path, &[("Accept", "text/html, application/json;q=1")], b"")?.json()
    };
    let all = json_list(&mut http, "/kv/p/?prefix")?;
    assert_eq!((&all["count"], &all["more"]), (&json!(3), &json!(false)));
    assert_eq!((&all["kvs"][1]["key"], &all["kvs"][1]["value"]), (&json!("p/b c"), &json!("2")));
    assert_eq!(all["kvs"][2]["key_base64"], "cC//");
    let keys = json_list(&mut http, "/kv/p/?prefix&keys_only")?;
    assert!(keys["kvs"][0].get("value").is_none(), "{keys}");
    let single = json_list(&mut http, "/kv/q")?;
    assert_eq!((&single["value"], &single["mod_revision"]), (&json!("4"), &json!(5)));
    let deleted = http.request("DELETE", "/kv/p/?prefix", &[], b"")?;
    assert_eq!((deleted.status, deleted.text().as_str()), (200, "3\n"));
    assert_eq!(http.request("DELETE", "/kv/p/?prefix", &[], b"")?.text(), "0\n");
    assert_eq!(http.request("DELETE", "/kv/q", &[], b"")?.text(), "1\n");
    server.close()
}

#[test]
fn only_one_conditional_write_wins() -> Result<()> {
    const WRITERS: usize = 8;
    let server = Server::start(&[])?;
    let mut http = server.http();
    for round in 0..5 {
        let initial = http.request("PUT", "/kv/k", &[], b"start")?;
        let etag = initial.header("etag").context("missing etag")?.to_owned();
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let (mut http, etag) = (server.http(), etag.clone());
                std::thread::spawn(move || {
                    let value = format!("{round}.{writer}");
                    let headers = [("If-Match", etag.as_str())];
                    let response = http.request("PUT", "/kv/k", &headers, value.as_bytes());
                    response.map(|response| (response.status, value))
                })
            })
            .collect();
        let mut winners = Vec::new();
        for writer in writers {
            match writer.join().map_err(|_| anyhow::anyhow!("a writer panicked"))?? {
                (204, value) => winners.push(value),
                (status, _) => assert_eq!(status, 412),
            }
        }
        assert_eq!(winners.len(), 1, "round {round}");
        assert_eq!(http.get("/kv/k")?.text(), winners[0]);
    }
    server.close()
}

/// Reads one server-sent event and returns its name, ID and data.
fn read_event(lines: &mut Lines) -> Result<(String, Option<i64>, Value)> {
    let (mut name, mut id, mut data) = (String::new(), None, Value::Null);
    loop {
        let line = lines.next_line(default_deadline())?.context("the stream ended")?;
        if line.is_empty() && !name.is_empty() {
            return Ok((name, id, data));
        }
        match line.split_once(": ") {
            Some(("event", text)) => text.clone_into(&mut name),
            Some(("id", text)) => id = Some(text.parse()?),
            Some(("data", text)) => data = serde_json::from_str(text)?,
            _ => ensure!(line.is_empty() || line.starts_with(':'), "{line:?}"),
        }
    }
}

#[test]
fn watch_streams_changes_and_resumes() -> Result<()> {
    let server = Server::start(&[])?;
    let mut http = server.http();
    let mut lines = Lines::get(server.port(), "/kv/p/?watch&prefix", &[])?;
    assert_eq!(lines.read_status(default_deadline())?, 200);
    http.request("PUT", "/kv/p/a", &[], b"1")?;
    http.request("PUT", "/kv/other", &[], b"1")?;
    http.request("DELETE", "/kv/p/a", &[], b"")?;
    let (name, id, data) = read_event(&mut lines)?;
    assert_eq!((name.as_str(), id), ("put", Some(2)));
    assert_eq!((&data["key"], &data["value"]), (&json!("p/a"), &json!("1")));
    let (name, id, data) = read_event(&mut lines)?;
    assert_eq!(
        (name.as_str(), id, &data),
        ("delete", Some(4), &json!({"key": "p/a", "mod_revision": 4}))
    );
    drop(lines);
    // With two keys in one revision, only the last event advances the ID.
    let put = |key: &str| json!({"request_put": {"key": key, "value": "Mg=="}});
    http.post("/v3/kv/txn", &json!({"success": [put("cC94"), put("cC95")]}))?;
    let mut lines = Lines::get(server.port(), "/kv/p/?watch&prefix", &[("Last-Event-ID", "4")])?;
    let ids: Vec<_> =
        [read_event(&mut lines)?, read_event(&mut lines)?].into_iter().map(|e| e.1).collect();
    assert_eq!(ids, [Some(4), Some(5)]);
    let mut replay = Lines::get(server.port(), "/kv/p/?watch&prefix&rev=2", &[])?;
    assert_eq!(read_event(&mut replay)?.1, Some(2));
    server.close()
}

#[test]
fn compacted_watch_ends_with_error_event() -> Result<()> {
    let server = Server::start(&[])?;
    let mut http = server.http();
    for value in ["1", "2", "3"] {
        http.request("PUT", "/kv/k", &[], value.as_bytes())?;
    }
    http.post("/v3/kv/compaction", &json!({"revision": "4"}))?;
    let mut lines = Lines::get(server.port(), "/kv/k?watch&rev=2", &[])?;
    let (name, _, data) = read_event(&mut lines)?;
    assert_eq!((name.as_str(), &data["compact_revision"]), ("error", &json!(4)));
    assert_eq!(lines.next_line(default_deadline())?, None, "the stream ends");
    server.close()
}
