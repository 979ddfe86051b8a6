//! A small blocking HTTP/1.1 client with keep-alive, line streams and timeouts on every wait.
//!
//! It is hand-written so that the JSON tests see exactly the bytes that a server sends.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

/// Headers of a JSON request.
const JSON: &[(&str, &str)] = &[("Content-Type", "application/json")];

/// Maximum size of a response header line.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// A complete response.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// HTTP status.
    pub status: u16,
    /// Header names in lower case, and values.
    pub headers: Vec<(String, String)>,
    /// The body, with chunked encoding removed.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body).with_context(|| format!("not JSON: {}", self.text()))
    }

    /// First value of a header, by its lower-case name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

/// A client for one server. Reuses one connection and reconnects when it breaks.
#[derive(Debug)]
pub struct Http {
    address: SocketAddr,
    timeout: Duration,
    connection: Option<Connection>,
}

impl Http {
    /// Creates a client for a port on 127.0.0.1. Connects lazily.
    pub fn new(port: u16) -> Self {
        Self::with_host(Ipv4Addr::LOCALHOST, port)
    }

    /// Creates a client for `host` and `port`.
    pub fn with_host(host: impl Into<IpAddr>, port: u16) -> Self {
        let address = SocketAddr::new(host.into(), port);
        Self { address, timeout: Duration::from_secs(10), connection: None }
    }

    /// Sets the timeout of each call.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends a GET request.
    pub fn get(&mut self, path: &str) -> Result<HttpResponse> {
        self.call("GET", path, b"")
    }

    /// Sends a POST request with a JSON body.
    pub fn post(&mut self, path: &str, body: &Value) -> Result<HttpResponse> {
        self.call("POST", path, body.to_string().as_bytes())
    }

    /// Sends `body` verbatim with a JSON content type.
    pub fn call(&mut self, method: &str, path: &str, body: &[u8]) -> Result<HttpResponse> {
        self.request(method, path, JSON, body)
    }

    /// Sends a form-encoded body, like `curl -d`.
    pub fn form(&mut self, method: &str, path: &str, form: &str) -> Result<HttpResponse> {
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        self.request(method, path, &headers, form.as_bytes())
    }

    /// Sends a request with the given headers.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse> {
        let reused = self.connection.is_some();
        match self.call_once(method, path, headers, body) {
            // The server may close an idle connection at any time. It has then not processed this
            // request, so retrying on a new connection is safe.
            Err(error) if reused && error.downcast_ref::<Stale>().is_some() => {
                self.call_once(method, path, headers, body)
            }
            result => result,
        }
    }

    fn call_once(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse> {
        let deadline = Instant::now() + self.timeout;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(self.address)?,
        };
        connection.send(method, path, headers, body)?;
        let (status, headers) = connection.read_head(deadline)?;
        let body = connection.read_body(
            &headers,
            method == "HEAD" || [204, 304].contains(&status),
            deadline,
        )?;
        let response = HttpResponse { status, headers, body };
        if response.header("connection").is_none_or(|value| !value.eq_ignore_ascii_case("close")) {
            self.connection = Some(connection);
        }
        Ok(response)
    }
}

/// The server closed a reused connection before sending any of the response.
#[derive(Debug, thiserror::Error)]
#[error("the server closed the connection")]
struct Stale;

/// A TCP connection and its read buffer.
#[derive(Debug)]
struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, buffer: Vec::new() })
    }

    fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<()> {
        let mut head = format!("{method} {path} HTTP/1.1\r\nContent-Length: {}\r\n", body.len());
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
            head.push_str("Host: 127.0.0.1\r\n");
        }
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        let mut request = head.into_bytes();
        request.extend_from_slice(body);
        self.stream.set_write_timeout(Some(Duration::from_secs(10)))?;
        self.stream.write_all(&request).map_err(|_| Stale)?;
        Ok(())
    }

    /// Reads more bytes; false at the end of the stream.
    fn fill(&mut self, deadline: Instant) -> Result<bool> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        ensure!(!remaining.is_zero(), "timed out waiting for a response");
        self.stream.set_read_timeout(Some(remaining))?;
        let mut chunk = [0; 16 * 1024];
        let count = self.stream.read(&mut chunk).context("failed to read response")?;
        self.buffer.extend_from_slice(&chunk[..count]);
        Ok(count > 0)
    }

    fn read_line(&mut self, deadline: Instant) -> Result<String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Ok(String::from_utf8_lossy(&line).trim_end().to_owned());
            }
            ensure!(self.buffer.len() < HEAD_BYTES_MAX, "line too long");
            let nothing_read = self.buffer.is_empty();
            match self.fill(deadline) {
                Ok(true) => {}
                Ok(false) if nothing_read => return Err(Stale.into()),
                Ok(false) => bail!("the server closed the connection in the middle of a line"),
                Err(error) => return Err(map_reset_to_stale(error, nothing_read)),
            }
        }
    }

    fn read_head(&mut self, deadline: Instant) -> Result<(u16, Vec<(String, String)>)> {
        let first = self.read_line(deadline)?;
        let status = first.split(' ').nth(1).context("no status")?.parse()?;
        let mut headers = Vec::new();
        loop {
            let line = self.read_line(deadline)?;
            let Some((name, value)) = line.split_once(':') else { break };
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        Ok((status, headers))
    }

    fn read_body(
        &mut self,
        headers: &[(String, String)],
        empty: bool,
        deadline: Instant,
    ) -> Result<Vec<u8>> {
        let header =
            |name: &str| headers.iter().find(|(key, _)| key == name).map(|(_, value)| value);
        if empty {
            return Ok(Vec::new());
        }
        if is_chunked(headers) {
            let mut body = Vec::new();
            while let Some(chunk) = self.read_chunk(deadline)? {
                body.extend(chunk);
            }
            return Ok(body);
        }
        match header("content-length") {
            Some(length) => self.read_exact(length.parse()?, deadline),
            None => {
                while self.fill(deadline)? {}
                Ok(std::mem::take(&mut self.buffer))
            }
        }
    }

    fn read_exact(&mut self, length: usize, deadline: Instant) -> Result<Vec<u8>> {
        while self.buffer.len() < length {
            ensure!(self.fill(deadline)?, "truncated body");
        }
        Ok(self.buffer.drain(..length).collect())
    }

    /// Reads the next chunk. Returns `None` after the last one.
    fn read_chunk(&mut self, deadline: Instant) -> Result<Option<Vec<u8>>> {
        let size_line = self.read_line(deadline)?;
        let size = usize::from_str_radix(size_line.split(';').next().unwrap_or(""), 16)
            .with_context(|| format!("chunk size {size_line:?}"))?;
        if size == 0 {
            while !self.read_line(deadline)?.is_empty() {}
            return Ok(None);
        }
        let chunk = self.read_exact(size, deadline)?;
        self.read_exact(2, deadline)?;
        Ok(Some(chunk))
    }
}

fn map_reset_to_stale(error: anyhow::Error, nothing_read: bool) -> anyhow::Error {
    let reset = error.downcast_ref::<std::io::Error>().is_some_and(|error| {
        matches!(error.kind(), std::io::ErrorKind::ConnectionReset | std::io::ErrorKind::BrokenPipe)
    });
    if nothing_read && reset { Stale.into() } else { error }
}

fn is_chunked(headers: &[(String, String)]) -> bool {
    headers.iter().any(|(name, value)| name == "transfer-encoding" && value == "chunked")
}

/// A streaming response with one JSON document per line.
#[derive(Debug)]
pub struct Lines {
    connection: Connection,
    /// HTTP status, once the headers have arrived. A watch sends them with its first message.
    pub status: Option<u16>,
    /// The `Content-Type` header, once the headers have arrived.
    pub content_type: Option<String>,
    chunked: bool,
    text: Vec<u8>,
    ended: bool,
}

impl Lines {
    /// Sends a POST request. Read the response with [`Lines::next`].
    pub fn post(port: u16, path: &str, body: &[u8]) -> Result<Self> {
        Self::request(port, "POST", path, JSON, body)
    }

    /// Sends a GET request. Read the response with [`Lines::next`] or [`Lines::next_line`].
    pub fn get(port: u16, path: &str, headers: &[(&str, &str)]) -> Result<Self> {
        Self::request(port, "GET", path, headers, b"")
    }

    /// Sends any request.
    pub fn request(
        port: u16,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Self> {
        let mut connection = Connection::open(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
        connection.send(method, path, headers, body)?;
        Ok(Self {
            connection,
            status: None,
            content_type: None,
            chunked: false,
            text: Vec::new(),
            ended: false,
        })
    }

    /// Waits for the response headers and returns the status.
    pub fn read_status(&mut self, deadline: Instant) -> Result<u16> {
        if let Some(status) = self.status {
            return Ok(status);
        }
        let (status, headers) = self.connection.read_head(deadline)?;
        self.status = Some(status);
        self.chunked = is_chunked(&headers);
        self.content_type =
            headers.into_iter().find(|(name, _)| name == "content-type").map(|(_, value)| value);
        Ok(status)
    }

    /// The next line of text; `None` at the end of the stream.
    pub fn next_line(&mut self, deadline: Instant) -> Result<Option<String>> {
        self.read_status(deadline)?;
        loop {
            if let Some(end) = self.text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.text.drain(..=end).collect();
                return Ok(Some(String::from_utf8_lossy(&line).trim_end().to_owned()));
            }
            if self.ended {
                return Ok(None);
            }
            self.read_more(deadline)?;
        }
    }

    /// Returns the next document, or `None` at the end of the stream. Fails if `deadline` passes
    /// first.
    pub fn next(&mut self, deadline: Instant) -> Result<Option<Value>> {
        self.read_status(deadline)?;
        loop {
            if let Some(end) = self.text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.text.drain(..=end).collect();
                return Ok(Some(serde_json::from_slice(&line)?));
            }
            if self.ended {
                let rest = std::mem::take(&mut self.text);
                let blank = rest.iter().all(u8::is_ascii_whitespace);
                return if blank { Ok(None) } else { Ok(Some(serde_json::from_slice(&rest)?)) };
            }
            self.read_more(deadline)?;
        }
    }

    /// The next chunk as the server sent it; `None` at the end of the stream.
    pub fn next_chunk(&mut self, deadline: Instant) -> Result<Option<Vec<u8>>> {
        self.read_status(deadline)?;
        ensure!(self.chunked && self.text.is_empty(), "response is not chunked");
        self.connection.read_chunk(deadline)
    }

    fn read_more(&mut self, deadline: Instant) -> Result<()> {
        if self.chunked {
            match self.connection.read_chunk(deadline)? {
                Some(chunk) => self.text.extend(chunk),
                None => self.ended = true,
            }
        } else {
            self.ended = !self.connection.fill(deadline)?;
            self.text.append(&mut self.connection.buffer);
        }
        Ok(())
    }
}
