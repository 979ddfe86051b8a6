//! No plain HTTP path may bypass authentication.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::json;
use tripod_test_support::{
    http::{Http, Lines},
    server::Server,
};

use super::default_deadline;

/// Creates root and a user with read access to the prefix `r/`, then enables authentication.
fn enable_auth(http: &mut Http) -> Result<()> {
    let key = |text: &str| BASE64_STANDARD.encode(text);
    let permission = json!({"permType": "READ", "key": key("r/"), "range_end": key("r0")});
    for (path, body) in [
        ("/v3/auth/user/add", json!({"name": "root", "password": "r"})),
        ("/v3/auth/user/add", json!({"name": "reader", "password": "r"})),
        ("/v3/auth/role/add", json!({"name": "read-only"})),
        ("/v3/auth/role/grant", json!({"name": "read-only", "perm": permission})),
        ("/v3/auth/user/grant", json!({"user": "reader", "role": "read-only"})),
        ("/v3/auth/user/grant", json!({"user": "root", "role": "root"})),
        ("/v3/auth/enable", json!({})),
    ] {
        let response = http.post(path, &body)?;
        ensure!(response.status == 200, "{path}: {}", response.text());
    }
    Ok(())
}

fn login(http: &mut Http, name: &str) -> Result<String> {
    let response =
        http.post("/v3/auth/authenticate", &json!({"name": name, "password": "r"}))?.json()?;
    Ok(response["token"].as_str().context("missing token")?.to_owned())
}

#[test]
fn plain_http_enforces_authentication() -> Result<()> {
    let server = Server::start(&["--bcrypt-cost=4"])?;
    let mut http = server.http();
    http.request("PUT", "/kv/r/1", &[], b"one")?;
    http.request("PUT", "/kv/w", &[], b"two")?;
    http.form("PUT", "/v2/keys/old", "value=1")?;
    enable_auth(&mut http)?;
    let (root, reader) = (login(&mut http, "root")?, login(&mut http, "reader")?);
    let (root, reader) = (root.as_str(), reader.as_str());
    let (anonymous, bad) = ("", "nonsense");
    for (method, path, credential, want) in [
        ("GET", "/kv/r/1", anonymous, 400),
        ("GET", "/kv/r/1", bad, 401),
        ("GET", "/kv/r/1", reader, 200),
        ("GET", "/kv/r/?prefix", reader, 200),
        ("GET", "/kv/?prefix", reader, 403),
        ("GET", "/kv/w", reader, 403),
        ("GET", "/kv/w", root, 200),
        ("PUT", "/kv/r/1", anonymous, 400),
        ("PUT", "/kv/r/1", reader, 403),
        ("DELETE", "/kv/r/1", reader, 403),
        ("DELETE", "/kv/?prefix", anonymous, 400),
        ("GET", "/v2/keys/old", anonymous, 401),
        ("GET", "/v2/keys/old", root, 401),
        ("PUT", "/v2/keys/old", anonymous, 401),
        ("DELETE", "/v2/keys/old", anonymous, 401),
        ("GET", "/v2/keys/?recursive=true&wait=true", anonymous, 401),
        ("GET", "/v2/members", anonymous, 401),
        ("DELETE", "/v2/members/1", anonymous, 401),
        ("GET", "/v2/stats/self", anonymous, 401),
        ("GET", "/health", anonymous, 200),
    ] {
        let token = [("Authorization", credential)];
        let headers = if credential.is_empty() { &token[..0] } else { &token[..] };
        let response = http.request(method, path, headers, b"")?;
        ensure!(
            response.status == want,
            "{method} {path} {credential:?}: {} {}",
            response.status,
            response.text()
        );
    }
    let response = http.request("GET", "/v2/keys/old", &[], b"")?.json()?;
    ensure!(response["errorCode"] == 110, "{response}");
    // The rejected requests had no effect.
    let unchanged = http.request("GET", "/kv/r/1", &[("Authorization", root)], b"")?;
    ensure!(unchanged.body == b"one", "{}", unchanged.text());
    check_watch_permissions(&server, reader, default_deadline())?;
    check_snapshot_requires_root(&mut http, root, reader)?;
    let token = [("Authorization", root)];
    ensure!(http.request("POST", "/v3/auth/disable", &token, b"{}")?.status == 200);
    ensure!(http.get("/v2/keys/old")?.json()?["node"]["value"] == "1");
    server.close()
}

/// `GHSA-xg4h-6gfc-h4m8`: read permission on a range must not allow watching a wider one.
fn check_watch_permissions(server: &Server, reader: &str, deadline: Instant) -> Result<()> {
    let token = [("Authorization", reader)];
    for (path, want) in [("/kv/r/?prefix&watch", 200), ("/kv/?prefix&watch", 403)] {
        let status = Lines::get(server.port(), path, &token)?.read_status(deadline)?;
        ensure!(status == want, "{path}: {status}");
    }
    Ok(())
}

fn check_snapshot_requires_root(http: &mut Http, root: &str, reader: &str) -> Result<()> {
    let mut snapshot =
        |headers: &[(&str, &str)]| http.request("POST", "/v3/maintenance/snapshot", headers, b"{}");
    let rejected = snapshot(&[("Authorization", reader)])?;
    ensure!(rejected.text().contains("permission denied"), "{}", rejected.text());
    let rejected = snapshot(&[])?;
    ensure!(rejected.text().contains("user name is empty"), "{}", rejected.text());
    ensure!(snapshot(&[("Authorization", root)])?.text().contains("remaining_bytes"));
    Ok(())
}
