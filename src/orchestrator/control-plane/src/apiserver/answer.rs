//! Answers: objects, lists and tables as their clients want them.

use std::io::Write as _;

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    HeaderMap, Response, StatusCode,
    header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, VARY, WARNING},
};
use serde_json::{Value, json};
use tripod_kube_api::{kinds::Resource, status::Status, table};

use super::{Answer, Body};
use crate::object::Object;

/// Answers from this length on are compressed for clients that take it, as in Kubernetes.
const COMPRESSED_FROM: usize = 128 << 10;
/// Longest text of one warning, in bytes.
const WARNING_BYTES_MAX: usize = 4096;

/// In which form a client wants objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Form {
    /// As they are.
    #[default]
    Whole,
    /// Rows for people.
    Table,
    /// `metadata` alone.
    Metadata,
    /// None that there is.
    Unknown,
}

/// What a client takes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Accepts {
    pub(super) form: Form,
    pub(super) gzip: bool,
}

impl Accepts {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let form = text(ACCEPT).map_or(Form::Whole, |accept| {
            accept.split(',').find_map(form).unwrap_or(Form::Unknown)
        });
        Self { form, gzip: text(ACCEPT_ENCODING).is_some_and(|accepted| accepted.contains("gzip")) }
    }
}

/// The form that one entry of `Accept` asks for, if there is such a one.
fn form(entry: &str) -> Option<Form> {
    let mut parts = entry.split(';').map(str::trim);
    if !["application/json", "application/*", "*/*", "text/plain", ""].contains(&parts.next()?) {
        return None;
    }
    let wanted = parts.find_map(|part| part.strip_prefix("as="));
    Some(match wanted {
        Some("Table") => Form::Table,
        Some("PartialObjectMetadata" | "PartialObjectMetadataList") => Form::Metadata,
        _ => Form::Whole,
    })
}

/// What a handler answers.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) content: Content,
    pub(super) warnings: Vec<String>,
}

pub(super) enum Content {
    /// JSON as it is.
    Json(Value),
    /// Bytes of a type, compressed already or not.
    Bytes { of_type: &'static str, bytes: Bytes, is_packed: bool },
    /// A body that goes on.
    Stream { of_type: &'static str, body: Body },
    /// The connection leaves HTTP, maybe for as long as its client listens.
    Upgraded { headers: Vec<(&'static str, String)>, is_endless: bool },
}

impl From<Value> for Reply {
    fn from(value: Value) -> Self {
        Self { status: StatusCode::OK, content: Content::Json(value), warnings: Vec::new() }
    }
}

impl Reply {
    pub(super) fn with(content: Content) -> Self {
        Self { status: StatusCode::OK, content, warnings: Vec::new() }
    }

    pub(super) fn text(text: &str) -> Self {
        let bytes = Bytes::from(text.to_owned());
        Self::with(Content::Bytes { of_type: "text/plain; charset=utf-8", bytes, is_packed: false })
    }

    pub(super) fn created(value: Value) -> Self {
        Self { status: StatusCode::CREATED, ..value.into() }
    }

    pub(super) fn warning(mut self, warnings: Vec<String>) -> Self {
        self.warnings = warnings;
        self
    }

    pub(super) fn into_answer(self, accepts: &Accepts) -> Answer {
        let mut response = Response::new(Body::default());
        *response.status_mut() = self.status;
        let mut of_type = "application/json";
        let is_endless = matches!(self.content, Content::Stream { .. });
        let (bytes, is_packed) = match self.content {
            Content::Json(value) => (value.to_string().into(), false),
            Content::Bytes { of_type: own, bytes, is_packed } => {
                of_type = own;
                (bytes, is_packed)
            }
            Content::Stream { of_type: own, body } => {
                of_type = own;
                *response.body_mut() = body;
                (Bytes::new(), false)
            }
            Content::Upgraded { headers, is_endless } => {
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                for (name, value) in headers {
                    if let Ok(value) = HeaderValue::from_str(&value) {
                        response.headers_mut().insert(name, value);
                    }
                }
                return Answer { response, is_endless };
            }
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(of_type));
        headers.insert("cache-control", HeaderValue::from_static("no-cache, private"));
        for warning in &self.warnings {
            headers.extend(warning_of(warning).map(|value| (WARNING, value)));
        }
        if !is_endless {
            let bytes = packed(bytes, is_packed, accepts.gzip, headers);
            *response.body_mut() = whole(bytes);
        }
        Answer { response, is_endless }
    }
}

/// `299 - "text"`, as clients print it.
fn warning_of(text: &str) -> Option<HeaderValue> {
    let clean: String =
        text.chars().filter(|one| !one.is_control()).take(WARNING_BYTES_MAX).collect();
    let quoted = clean.replace('\\', "\\\\").replace('"', "\\\"");
    HeaderValue::from_str(&format!("299 - \"{quoted}\"")).ok()
}

/// Compresses what is long, and unpacks what the client cannot.
fn packed(bytes: Bytes, is_packed: bool, takes_gzip: bool, headers: &mut HeaderMap) -> Bytes {
    let is_long = bytes.len() >= COMPRESSED_FROM;
    if is_packed || is_long {
        headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    if takes_gzip && (is_packed || is_long) {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        if is_packed {
            return bytes;
        }
        let mut packer = GzEncoder::new(Vec::with_capacity(bytes.len() / 8), Compression::fast());
        return match packer.write_all(&bytes).and_then(|()| packer.finish()) {
            Ok(packed) => packed.into(),
            Err(_) => unreachable!("memory can be written to"),
        };
    }
    if !is_packed {
        return bytes;
    }
    let mut unpacked = Vec::new();
    // It is our own document.
    let _ = std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(&*bytes), &mut unpacked);
    unpacked.into()
}

pub(super) fn whole(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// An error as clients read it.
pub(super) fn error(status: &Status) -> Answer {
    let mut reply = Reply::from(status.object());
    reply.status = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut answer = reply.into_answer(&Accepts::default());
    if let Some(wait) = status.details["retryAfterSeconds"].as_u64() {
        answer.response.headers_mut().insert("retry-after", HeaderValue::from(wait));
    }
    answer
}

/// One object in the form that its reader wants.
pub(super) fn shown(resource: &Resource, object: Value, form: Form, now: i64) -> Value {
    match form {
        Form::Whole | Form::Unknown => object,
        Form::Metadata => metadata_of(&object),
        Form::Table => {
            let revision = object["metadata"]["resourceVersion"].clone();
            let rows = vec![row(resource, &object, now, false)];
            table_of(json!({ "resourceVersion": revision }), table::columns(resource), rows)
        }
    }
}

/// `metadata` alone, as an object of its own kind.
pub(super) fn metadata_of(object: &Value) -> Value {
    json!({ "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"] })
}

pub(super) fn table_of(metadata: Value, columns: Value, rows: Vec<Value>) -> Value {
    json!({
        "kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": metadata,
        "columnDefinitions": columns, "rows": rows,
    })
}

/// One row, with the object or its metadata behind it.
pub(super) fn row(resource: &Resource, object: &Value, now: i64, with_object: bool) -> Value {
    let behind = if with_object { object.clone() } else { metadata_of(object) };
    json!({ "cells": table::cells(resource, object, now), "object": behind })
}

/// A list's items as JSON, without reading them.
pub(super) fn joined<'a>(objects: impl Iterator<Item = &'a Object>, to: &mut Vec<u8>) {
    for (index, object) in objects.enumerate() {
        if index > 0 {
            to.push(b',');
        }
        object.write_at(object.revision, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(text: &'static str) -> Form {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(text));
        Accepts::of(&headers).form
    }

    #[test]
    fn clients_get_the_first_form_that_there_is() {
        assert_eq!(
            accepts("application/json;as=Table;v=v1;g=meta.k8s.io,application/json"),
            Form::Table
        );
        assert_eq!(accepts("application/vnd.kubernetes.protobuf,application/json"), Form::Whole);
        assert_eq!(
            accepts("application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"),
            Form::Metadata
        );
        assert_eq!(accepts("application/vnd.kubernetes.protobuf"), Form::Unknown);
    }

    #[test]
    fn warnings_stay_on_their_line() {
        assert_eq!(warning_of("a \"b\"\n").unwrap(), "299 - \"a \\\"b\\\"\"");
    }
}
