//! Response encoding: objects, lists and tables in the negotiated format.

use std::io::Write as _;

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    HeaderMap, Response, StatusCode,
    header::{
        ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderValue,
        VARY, WARNING,
    },
};
use serde_json::{Value, json};
use tripod_kube_api::{kinds::Resource, protobuf, status::Status, table};

use super::{ApiResponse, Body};

/// Minimum size at which a response is gzipped if the client accepts it, as in Kubernetes.
const GZIP_THRESHOLD_BYTES: usize = 128 << 10;
/// Maximum length of a warning.
const WARNING_BYTES_MAX: usize = 4096;

/// The object representation requested by a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Format {
    /// The complete object.
    #[default]
    Full,
    /// A `Table` for display.
    Table,
    /// Only `metadata`.
    Metadata,
    /// What NetworkPolicies need to know about a pod. Not selected by `Accept`.
    NetworkView,
    /// The complete object in protobuf. Objects are stored as JSON, so this is chosen only if the
    /// client accepts no JSON.
    Protobuf,
    /// None of the accepted formats is supported.
    Unsupported,
}

/// The result of content negotiation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Accepts {
    pub(super) format: Format,
    pub(super) gzip: bool,
}

impl Accepts {
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let format = text(ACCEPT).map_or(Format::Full, |accept| {
            let has_protobuf = accept.split(',').any(|entry| entry.trim() == protobuf::MEDIA_TYPE);
            let fallback = if has_protobuf { Format::Protobuf } else { Format::Unsupported };
            accept.split(',').find_map(parse_format).unwrap_or(fallback)
        });
        Self {
            format,
            gzip: text(ACCEPT_ENCODING).is_some_and(|accepted| accepted.contains("gzip")),
        }
    }
}

/// Parses one `Accept` entry. Returns `None` if it is unsupported.
fn parse_format(entry: &str) -> Option<Format> {
    let mut parts = entry.split(';').map(str::trim);
    if !["application/json", "application/*", "*/*", "text/plain", ""].contains(&parts.next()?) {
        return None;
    }
    let requested = parts.find_map(|part| part.strip_prefix("as="));
    Some(match requested {
        Some("Table") => Format::Table,
        Some("PartialObjectMetadata" | "PartialObjectMetadataList") => Format::Metadata,
        _ => Format::Full,
    })
}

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
        let mut content_type = "application/json";
        let is_long_running = matches!(self.content, Content::Stream { .. });
        let (bytes, is_gzipped) = match self.content {
            Content::Json(value) => {
                let is_protobuf = accepts.format == Format::Protobuf;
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

/// Renders an object in the requested format.
pub(super) fn render(resource: &Resource, object: Value, format: Format, now: i64) -> Value {
    match format {
        Format::Full | Format::Protobuf | Format::NetworkView | Format::Unsupported => object,
        Format::Metadata => partial_metadata(&object),
        Format::Table => {
            let revision = object["metadata"]["resourceVersion"].clone();
            let rows = vec![row(resource, &object, now, false)];
            build_table(json!({ "resourceVersion": revision }), table::columns(resource), rows)
        }
    }
}

/// Returns the `PartialObjectMetadata` of an object.
pub(super) fn partial_metadata(object: &Value) -> Value {
    json!({ "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"] })
}

pub(super) fn build_table(metadata: Value, columns: Value, rows: Vec<Value>) -> Value {
    json!({
        "kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": metadata,
        "columnDefinitions": columns, "rows": rows,
    })
}

/// Builds a table row that embeds the object or only its metadata.
pub(super) fn row(resource: &Resource, object: &Value, now: i64, with_object: bool) -> Value {
    let embedded = if with_object { object.clone() } else { partial_metadata(object) };
    json!({ "cells": table::cells(resource, object, now), "object": embedded })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(text: &'static str) -> Format {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(text));
        Accepts::from_headers(&headers).format
    }

    #[test]
    fn picks_first_supported_format() {
        assert_eq!(
            accepts("application/json;as=Table;v=v1;g=meta.k8s.io,application/json"),
            Format::Table
        );
        assert_eq!(accepts("application/vnd.kubernetes.protobuf,application/json"), Format::Full);
        assert_eq!(
            accepts("application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"),
            Format::Metadata
        );
        assert_eq!(accepts("application/vnd.kubernetes.protobuf"), Format::Protobuf);
        assert_eq!(accepts("application/cbor"), Format::Unsupported);
    }

    #[test]
    fn warning_header_is_escaped() {
        assert_eq!(warning_header("a \"b\"\n").unwrap(), "299 - \"a \\\"b\\\"\"");
    }
}
