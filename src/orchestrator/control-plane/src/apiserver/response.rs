//! Encodes responses in the negotiated syntax, with their headers.

use std::io::Write as _;

use bytes::{BufMut as _, Bytes};
use flate2::{Compression, write::GzEncoder};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    HeaderMap, Response, StatusCode,
    header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderValue, VARY, WARNING},
};
use serde_json::Value;
use tripod_kube_api::{protobuf, status::Status};

use super::{
    ApiResponse, Body,
    negotiation::{Accepts, Style},
};

/// Minimum size at which a response is gzipped if the client accepts it, as in Kubernetes.
const GZIP_THRESHOLD_BYTES: usize = 128 << 10;
/// Maximum size of the JSON that is indented or converted to YAML, and of the result.
const RESTYLE_INPUT_BYTES_MAX: usize = 1 << 20;
const RESTYLE_OUTPUT_BYTES_MAX: usize = 4 << 20;
const JSON: &str = "application/json";
/// Maximum length of a warning.
const WARNING_BYTES_MAX: usize = 4096;

/// A handler's response before encoding.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) content: Content,
    pub(super) warnings: Vec<String>,
    /// Whether the remote site has confirmed the write.
    pub(super) is_site_durable: bool,
    pub(super) etag: Option<HeaderValue>,
}

pub(super) enum Content {
    /// A JSON value.
    Json(Value),
    /// An encoded body, possibly already gzipped.
    Bytes { content_type: &'static str, bytes: Bytes, is_gzipped: bool },
    /// A streaming body.
    Stream { content_type: &'static str, body: Body },
    /// Another server's response.
    Forwarded(Box<Response<Body>>),
    /// A protocol upgrade, possibly long-running.
    Upgraded { headers: Vec<(&'static str, String)>, is_long_running: bool },
}

impl From<Value> for Reply {
    fn from(value: Value) -> Self {
        Self::new(Content::Json(value))
    }
}

impl Reply {
    pub(super) fn new(content: Content) -> Self {
        Self {
            status: StatusCode::OK,
            content,
            warnings: Vec::new(),
            is_site_durable: false,
            etag: None,
        }
    }

    pub(super) fn text(text: &str) -> Self {
        let bytes = Bytes::from(text.to_owned());
        Self::new(Content::Bytes {
            content_type: "text/plain; charset=utf-8",
            bytes,
            is_gzipped: false,
        })
    }

    pub(super) fn created(value: Value) -> Self {
        Self { status: StatusCode::CREATED, ..value.into() }
    }

    pub(super) fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.warnings = warnings;
        self
    }

    pub(super) fn into_response(self, accepts: &Accepts) -> ApiResponse {
        let mut response = Response::new(Body::default());
        *response.status_mut() = self.status;
        let mut content_type = JSON;
        let is_long_running = matches!(self.content, Content::Stream { .. });
        let (mut bytes, is_gzipped) = match self.content {
            Content::Json(value) => {
                let is_protobuf = accepts.style == Style::Protobuf;
                let encoded = is_protobuf.then(|| protobuf::encode(&value)).flatten();
                if encoded.is_some() {
                    content_type = protobuf::MEDIA_TYPE;
                }
                (encoded.unwrap_or_else(|| value.to_string().into_bytes()).into(), false)
            }
            Content::Bytes { content_type: media_type, bytes, is_gzipped } => {
                content_type = media_type;
                (bytes, is_gzipped)
            }
            Content::Stream { content_type: media_type, body } => {
                content_type = media_type;
                *response.body_mut() = body;
                (Bytes::new(), false)
            }
            Content::Forwarded(response) => {
                let is_long_running = !response.headers().contains_key(CONTENT_LENGTH);
                return ApiResponse { response: *response, is_long_running };
            }
            Content::Upgraded { headers, is_long_running } => {
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                for (name, value) in headers {
                    if let Ok(value) = HeaderValue::from_str(&value) {
                        response.headers_mut().insert(name, value);
                    }
                }
                return ApiResponse { response, is_long_running };
            }
        };
        if content_type == JSON && !is_long_running && !is_gzipped {
            bytes = restyle(bytes, accepts.style);
            if accepts.style == Style::Yaml {
                content_type = "application/yaml";
            }
        }
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert("cache-control", HeaderValue::from_static("no-cache, private"));
        if self.is_site_durable {
            headers.insert(super::durability::HEADER, HeaderValue::from_static("site"));
        }
        headers.extend(self.etag.map(|etag| (ETAG, etag)));
        add_warnings(headers, &self.warnings);
        if !is_long_running {
            let bytes = encode_body(bytes, is_gzipped, accepts.gzip, headers);
            *response.body_mut() = full_body(bytes);
        }
        ApiResponse { response, is_long_running }
    }
}

/// Indents JSON or converts it to YAML. Indentation can make a body a hundred times larger, so a
/// large one stays compact JSON, which is YAML too.
fn restyle(json: Bytes, style: Style) -> Bytes {
    if matches!(style, Style::Compact | Style::Protobuf) || json.len() > RESTYLE_INPUT_BYTES_MAX {
        return json;
    }
    let Ok(value) = serde_json::from_slice::<Value>(&json) else { return json };
    let mut out = Vec::new().limit(RESTYLE_OUTPUT_BYTES_MAX).writer();
    let is_written = match style {
        Style::Yaml => serde_saphyr::to_io_writer(&mut out, &value).is_ok(),
        _ => serde_json::to_writer_pretty(&mut out, &value).is_ok(),
    };
    if is_written { out.into_inner().into_inner().into() } else { json }
}

/// Adds one `Warning` header per warning.
pub(super) fn add_warnings(headers: &mut HeaderMap, warnings: &[String]) {
    for value in warnings.iter().filter_map(|warning| warning_header(warning)) {
        headers.append(WARNING, value);
    }
}

/// Formats a `Warning` header value: `299 - "text"`.
fn warning_header(text: &str) -> Option<HeaderValue> {
    let clean: String = text.chars().filter(|c| !c.is_control()).take(WARNING_BYTES_MAX).collect();
    let quoted = clean.replace('\\', "\\\\").replace('"', "\\\"");
    HeaderValue::from_str(&format!("299 - \"{quoted}\"")).ok()
}

/// Compresses large bodies, or decompresses gzipped ones if the client does not accept gzip.
fn encode_body(
    bytes: Bytes,
    is_gzipped: bool,
    accepts_gzip: bool,
    headers: &mut HeaderMap,
) -> Bytes {
    let is_large = bytes.len() >= GZIP_THRESHOLD_BYTES;
    if is_gzipped || is_large {
        headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    if accepts_gzip && (is_gzipped || is_large) {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        if is_gzipped {
            return bytes;
        }
        let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 8), Compression::fast());
        return match encoder.write_all(&bytes).and_then(|()| encoder.finish()) {
            Ok(compressed) => compressed.into(),
            Err(_) => unreachable!("writing to a Vec cannot fail"),
        };
    }
    if !is_gzipped {
        return bytes;
    }
    let mut decompressed = Vec::new();
    // The input is an embedded document, so it is valid gzip.
    let _ =
        std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(&*bytes), &mut decompressed);
    decompressed.into()
}

pub(super) fn full_body(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Encodes a `Status` as an error response.
pub(super) fn error(status: &Status) -> ApiResponse {
    let mut reply = Reply::from(status.to_json());
    reply.status = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = reply.into_response(&Accepts::default());
    if let Some(wait) = status.details["retryAfterSeconds"].as_u64() {
        response.response.headers_mut().insert("retry-after", HeaderValue::from(wait));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn styles_are_dropped_before_they_multiply_a_response() {
        let small = Bytes::from(r#"{"a":["no"]}"#);
        assert_eq!(restyle(small.clone(), Style::Pretty), "{\n  \"a\": [\n    \"no\"\n  ]\n}");
        assert_eq!(restyle(small, Style::Yaml), "a:\n- \"no\"\n");
        let (open, close) = (r#"{"a":"#.repeat(100), "}".repeat(100));
        let deep = Bytes::from(format!("{open}[{}0]{close}", "0,".repeat(100_000)));
        for style in [Style::Pretty, Style::Yaml] {
            assert!(restyle(deep.clone(), style) == deep, "{style:?}");
        }
    }

    #[test]
    fn warning_header_is_escaped() {
        assert_eq!(warning_header("a \"b\"\n").unwrap(), "299 - \"a \\\"b\\\"\"");
    }
}
