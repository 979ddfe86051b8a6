//! A request whose body is truncated by a client crash or disconnect must have no effect, even if
//! the partial body parses. Source: etcd issue 11713, where a value became empty.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};
use tripod_test_support::server::Server;

const FORM: &str = "Content-Type: application/x-www-form-urlencoded\r\n";
const PUT: &str = r#"{"key":"Y29uZg==","value":"Y3V0"}"#;
const DELETE: &str = r#"{"key":"Y29uZg=="}"#;

/// Sends a truncated request and returns the full response.
fn send_truncated(port: u16, head: &str, part: &str, is_chunked: bool) -> Result<String> {
    let mut client = TcpStream::connect(("127.0.0.1", port))?;
    client.set_read_timeout(Some(Duration::from_secs(20)))?;
    let request = if is_chunked {
        format!("{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{part}\r\n", part.len())
    } else {
        format!("{head}Content-Length: {}\r\n\r\n{part}", part.len() + 1)
    };
    client.write_all(request.as_bytes())?;
    client.shutdown(Shutdown::Write)?;
    let mut response = String::new();
    client.read_to_string(&mut response)?;
    Ok(response)
}

#[test]
fn truncated_request_has_no_effect() -> Result<()> {
    let server = Server::start(&["--enable-v2"])?;
    let mut http = server.http();
    http.form("PUT", "/v2/keys/conf", "value=precious")?;
    http.request("PUT", "/kv/conf", &[], b"precious")?;
    let state = |http: &mut tripod_test_support::http::Http| -> Result<_> {
        let (v2, v3) = (http.get("/v2/keys/?recursive=true")?, http.get("/kv/conf")?);
        Ok((v2.json()?["node"].clone(), v3.text(), v3.header("etag").map(str::to_owned)))
    };
    let before = state(&mut http)?;
    ensure!(before.1 == "precious", "{before:?}");
    for (request, header, part) in [
        ("PUT /v2/keys/conf", "", "value=cut"),
        ("PUT /v2/keys/conf?value=cut", "", "x"),
        ("PUT /v2/keys/conf", FORM, "value=cut"),
        ("POST /v2/keys/queue?value=cut", "", "x"),
        ("POST /v2/keys/queue", FORM, "value=cut"),
        ("DELETE /v2/keys/conf", "", "x"),
        ("PUT /kv/conf", "", "cut"),
        ("DELETE /kv/conf", "", "x"),
        ("POST /v3/kv/put", "", PUT),
        ("POST /v3/kv/deleterange", "", DELETE),
    ] {
        for is_chunked in [false, true] {
            let head = format!("{request} HTTP/1.1\r\nHost: 127.0.0.1\r\n{header}");
            let response = send_truncated(server.port(), &head, part, is_chunked)?;
            ensure!(!response.starts_with("HTTP/1.1 2"), "{request}: {response}");
            ensure!(state(&mut http)? == before, "{request} {header} chunked: {is_chunked}");
        }
    }
    server.close()
}
