//! A blocking HTTP client for signed S3 requests, with timeouts and retries.
//!
//! A signed URL contains the access key ID, and an error response may repeat it. Errors therefore
//! include neither, only the status and S3's error code.

use std::{io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::{Method, Response, StatusCode, Uri, header};
use rusty_s3::Bucket;
use tokio::time::timeout;
use tripod_net::{
    http_client::{Connection, read_body},
    tls::{Connector, Settings, Trust},
};

use crate::backup::Error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one attempt. Enough for a part at 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before each retry.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(2)];
/// Above the size of a part and of a page of a listing.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
const ERROR_CODE_BYTES_MAX: usize = 64;

/// A signed request.
pub(super) struct Request {
    method: Method,
    url: String,
    range: Option<String>,
    body: Bytes,
}

impl Request {
    pub(super) fn new(method: Method, url: impl Into<String>) -> Self {
        Self { method, url: url.into(), range: None, body: Bytes::new() }
    }

    pub(super) fn body(self, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Asks for the bytes from `first` to `last`, inclusive.
    pub(super) fn range(self, first: u64, last: u64) -> Self {
        Self { range: Some(format!("bytes={first}-{last}")), ..self }
    }
}

/// A client of one endpoint. Each request has its own connection.
pub(super) struct Http {
    /// `host:port`.
    authority: String,
    tls: Option<Arc<Connector>>,
}

impl Http {
    pub(super) fn new(bucket: &Bucket, ca_file: &Path) -> Result<Self, Error> {
        let url = bucket.base_url();
        let is_system = ca_file.as_os_str().is_empty();
        let trust = if is_system { Trust::System } else { Trust::File(ca_file.to_owned()) };
        let tls = (url.scheme() == "https").then(|| Connector::new(Settings::default(), trust));
        let tls = tls.transpose().map_err(|error| Error::Settings(error.display_chain()))?;
        let host = url.host_str().unwrap_or_default();
        Ok(Self {
            authority: format!("{host}:{}", url.port_or_known_default().unwrap_or_default()),
            tls: tls.map(Arc::new),
        })
    }

    /// Returns the response if it is a success. Status 404 is [`io::ErrorKind::NotFound`].
    pub(super) fn send(&self, request: &Request) -> io::Result<Response<Bytes>> {
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let attempt = async { timeout(REQUEST_TIMEOUT, self.attempt(request)).await? };
            // A client that kept its runtime could not be dropped in async code.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let result = runtime.block_on(attempt);
            runtime.shutdown_background();
            let (error, is_transient) = match result {
                Ok(response) => match rejection(request, &response) {
                    Some(rejection) => rejection,
                    None => return Ok(response),
                },
                Err(error) => (io::Error::other(format!("{}: {error}", self.authority)), true),
            };
            match delays.next() {
                Some(delay) if is_transient => std::thread::sleep(delay),
                _ => return Err(error),
            }
        }
    }

    async fn attempt(&self, request: &Request) -> io::Result<Response<Bytes>> {
        let uri: Uri = request.url.parse().map_err(io::Error::other)?;
        let mut head = hyper::Request::builder()
            .method(request.method.clone())
            .uri(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(header::HOST, uri.authority().map_or("", |authority| authority.as_str()));
        if matches!(request.method, Method::PUT | Method::POST) {
            // S3 requires it even for an empty body.
            head = head.header(header::CONTENT_LENGTH, request.body.len());
        }
        if let Some(range) = &request.range {
            head = head.header(header::RANGE, range);
        }
        let open = Connection::open(&self.authority, self.tls.as_ref());
        let mut connection = timeout(CONNECT_TIMEOUT, open).await??;
        let (head, body) = connection.send(head, request.body.clone()).await?.into_parts();
        Ok(Response::from_parts(head, read_body(body, RESPONSE_BYTES_MAX).await?))
    }
}

/// Returns the error in a response, and whether a retry may succeed.
fn rejection(request: &Request, response: &Response<Bytes>) -> Option<(io::Error, bool)> {
    let status = response.status();
    if status.is_success() && request.method != Method::POST {
        return None;
    }
    let body = String::from_utf8_lossy(response.body());
    // Completing an upload can fail after status 200 was sent.
    if status.is_success() && !body.contains("<Error>") {
        return None;
    }
    let code = body.split_once("<Code>").map_or("", |(_, rest)| rest).chars();
    let code: String =
        code.take_while(char::is_ascii_alphanumeric).take(ERROR_CODE_BYTES_MAX).collect();
    let (kind, hint) = match status {
        StatusCode::NOT_FOUND => (io::ErrorKind::NotFound, ""),
        StatusCode::FORBIDDEN => (
            io::ErrorKind::PermissionDenied,
            "; check the credentials, the region and this machine's clock",
        ),
        _ => (io::ErrorKind::Other, ""),
    };
    let is_transient =
        status.is_success() || status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    Some((io::Error::new(kind, format!("S3 returned {status} ({code}){hint}")), is_transient))
}
