//! The HTTP/1.1 exchange of a probe or hook. It is not made with hyper, which fails if a server
//! responds before it has read the request, as `nc` in a shell loop does.
//!
//! Invariant: nothing in a pod's spec or in a redirect can add a line to the request.

use std::{
    fmt::{self, Write as _},
    io,
};

use hyper::header::{HeaderName, HeaderValue};
use k8s_openapi::api::core::v1::HTTPGetAction;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use crate::Stream;

/// Maximum bytes to read of a response. Only the status line and `Location` are needed.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// The target of a request.
pub(super) struct Url {
    pub(super) is_secure: bool,
    /// `HOST:PORT`.
    pub(super) server: String,
    /// The escaped path and query.
    path: String,
}

impl Url {
    pub(super) fn new(is_secure: bool, server: String, path: &str) -> Self {
        let mut escaped = String::from(if path.starts_with('/') { "" } else { "/" });
        for byte in path.bytes().take_while(|byte| *byte != b'#') {
            if byte.is_ascii_graphic() {
                escaped.push(byte.into());
            } else {
                let _ = write!(escaped, "%{byte:02X}");
            }
        }
        Self { is_secure, server, path: escaped }
    }

    /// Resolves the `Location` of a redirect. Returns `None` if it is on another host.
    pub(super) fn follow(&self, location: &str) -> Option<Self> {
        let prefixes = [("http://", false), ("https://", true), ("//", self.is_secure)];
        let absolute = prefixes
            .into_iter()
            .find_map(|(prefix, is_secure)| Some((location.strip_prefix(prefix)?, is_secure)));
        let Some((rest, is_secure)) = absolute else {
            let current = self.path.split('?').next().unwrap_or_default();
            let base = match location.bytes().next() {
                Some(b'/') => "",
                Some(b'?') => current,
                _ => current.trim_end_matches(|character| character != '/'),
            };
            let path = format!("{base}{}", location.trim_start_matches("./"));
            return Some(Self::new(self.is_secure, self.server.clone(), &path));
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let default_port = if is_secure { "443" } else { "80" };
        let (host, port) = authority.rsplit_once(':').unwrap_or((authority, default_port));
        let port: u16 = port.parse().ok()?;
        (self.server.rsplit_once(':')?.0 == host)
            .then(|| Self::new(is_secure, format!("{host}:{port}"), path))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}{}",
            if self.is_secure { "https" } else { "http" },
            self.server,
            self.path
        )
    }
}

/// Renders the request of an `httpGet` handler. Its headers replace the default ones, and an empty
/// value removes a default.
pub(super) fn request(url: &Url, get: &HTTPGetAction, user_agent: &str) -> io::Result<String> {
    let custom =
        || get.http_headers.iter().flatten().map(|it| (it.name.as_str(), it.value.as_str()));
    let defaults = [("Host", url.server.as_str()), ("User-Agent", user_agent), ("Accept", "*/*")];
    let mut headers: Vec<(&str, &str)> = defaults.to_vec();
    headers.retain(|(name, _)| !custom().any(|(other, _)| other.eq_ignore_ascii_case(name)));
    let mut request = format!("GET {} HTTP/1.1\r\n", url.path);
    for (name, value) in headers.into_iter().chain(custom()) {
        if HeaderName::from_bytes(name.as_bytes()).is_err()
            || HeaderValue::from_bytes(value.as_bytes()).is_err()
        {
            return Err(io::Error::other(format!("invalid header field {name:?}")));
        }
        if !value.is_empty() || !defaults.iter().any(|(other, _)| other.eq_ignore_ascii_case(name))
        {
            let _ = write!(request, "{name}: {value}\r\n");
        }
    }
    Ok(request + "Connection: close\r\n\r\n")
}

/// What a handler needs of a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) code: u16,
    /// The `Location` of a redirect.
    pub(super) redirect: Option<String>,
}

/// Sends a request and reads the head of the response.
pub(super) async fn exchange(mut socket: impl Stream, request: &str) -> io::Result<Response> {
    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;
    let mut lines = BufReader::new(socket.take(RESPONSE_BYTES_MAX)).split(b'\n');
    let line = lines.next_segment().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let line = String::from_utf8_lossy(&line);
    let code = line.strip_prefix("HTTP/").and_then(|it| it.split_whitespace().nth(1)?.parse().ok());
    let code: u16 = code.ok_or_else(|| io::Error::other("malformed HTTP response"))?;
    while matches!(code, 301..=303 | 307 | 308)
        && let Some(line) = lines.next_segment().await?
        && let Some((name, value)) = String::from_utf8_lossy(&line).split_once(':')
    {
        if name.eq_ignore_ascii_case("location") {
            return Ok(Response { code, redirect: Some(value.trim().to_owned()) });
        }
    }
    Ok(Response { code, redirect: None })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::object::typed;

    fn url(path: &str) -> Url {
        Url::new(false, "10.0.0.1:80".into(), path)
    }

    #[test]
    fn spec_cannot_add_a_line_to_the_request() {
        let get = |name: &str, value: &str| {
            typed::<HTTPGetAction>(&json!({ "httpHeaders": [{ "name": name, "value": value }] }))
        };
        assert_eq!(
            request(&url("a?b=%20 HTTP/1.1\r\n\r\nPUT /kv"), &get("accept", ""), "probe").unwrap(),
            "GET /a?b=%20%20HTTP/1.1%0D%0A%0D%0APUT%20/kv HTTP/1.1\r\nHost: 10.0.0.1:80\r\n\
             User-Agent: probe\r\nConnection: close\r\n\r\n"
        );
        for (name, value) in [("A", "b\r\n\r\nPUT /kv"), ("A", "b\nC: d"), ("A: b\r\nC", "d")] {
            assert!(request(&url("/"), &get(name, value), "probe").is_err(), "{name:?} {value:?}");
        }
    }

    #[test]
    fn follows_redirects_only_on_the_same_host() {
        for (location, expected) in [
            ("/x", Some("http://10.0.0.1:80/x")),
            ("x y", Some("http://10.0.0.1:80/a/x%20y")),
            ("?y", Some("http://10.0.0.1:80/a/b?y")),
            ("https://10.0.0.1", Some("https://10.0.0.1:443/")),
            ("//10.0.0.1:81/x", Some("http://10.0.0.1:81/x")),
            ("http://127.0.0.1:2379/", None),
            ("http://10.0.0.1:80@127.0.0.1/", None),
        ] {
            let next = url("/a/b?c/d").follow(location).map(|url| url.to_string());
            assert_eq!(next.as_deref(), expected, "{location}");
        }
    }

    #[tokio::test]
    async fn reads_the_location_of_redirects_only() {
        for (code, redirect) in [(302, Some("/x".to_owned())), (201, None)] {
            let (client, mut server) = tokio::io::duplex(1024);
            let head = format!("HTTP/1.0 {code}\r\nA: b\r\nlocation: /x\r\n\r\n");
            server.write_all(head.as_bytes()).await.unwrap();
            assert_eq!(exchange(client, "GET").await.unwrap(), Response { code, redirect });
        }
    }
}
