//! Content negotiation: the form and syntax in which a client wants objects.
//!
//! Source: <https://kubernetes.io/docs/reference/using-api/api-concepts/#alternate-representations-of-resources>.

use hyper::{
    HeaderMap,
    header::{ACCEPT, ACCEPT_ENCODING, USER_AGENT},
};
use serde_json::{Value, json};
use tripod_kube_api::{kinds::Resource, protobuf, status::Status, table};

use super::target::Query;

/// Maximum number of entries of an `Accept` header that are considered.
const ENTRIES_MAX: usize = 32;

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
    /// None of the accepted formats is supported.
    Unsupported,
}

/// The syntax of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Style {
    #[default]
    Compact,
    Pretty,
    Yaml,
    /// Objects are stored as JSON, so this is chosen only if the client accepts nothing else.
    Protobuf,
}

/// What a table row embeds of its object: the parameter `includeObject`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Embedded {
    Nothing,
    #[default]
    Metadata,
    Object,
    Invalid,
}

/// The result of content negotiation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Accepts {
    pub(super) format: Format,
    pub(super) style: Style,
    pub(super) gzip: bool,
    /// Whether tables and metadata are of the version `v1beta1`.
    is_beta: bool,
    embedded: Embedded,
}

impl Accepts {
    pub(super) fn parse(headers: &HeaderMap, query: &Query) -> Self {
        let text = |name| headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
        let entries = text(ACCEPT).split(',').take(ENTRIES_MAX).filter_map(parse_entry);
        let rank = |(quality, it): &(u16, Self)| (it.style == Style::Protobuf, 1000 - quality);
        let unsupported = Self { format: Format::Unsupported, ..Self::default() };
        let mut accepts = entries.min_by_key(rank).map_or(unsupported, |(_, accepts)| accepts);
        let is_person =
            ["curl", "Wget", "Mozilla"].iter().any(|it| text(USER_AGENT).starts_with(it));
        let is_pretty =
            if query.get("pretty").is_empty() { is_person } else { query.is_true("pretty") };
        if is_pretty && accepts.style == Style::Compact {
            accepts.style = Style::Pretty;
        }
        accepts.gzip = text(ACCEPT_ENCODING).contains("gzip");
        accepts.embedded = match query.get("includeObject") {
            "None" => Embedded::Nothing,
            "" | "Metadata" => Embedded::Metadata,
            "Object" => Embedded::Object,
            _ => Embedded::Invalid,
        };
        accepts
    }

    /// Checks that objects of `resource` can be sent as requested.
    pub(super) fn check(&self, resource: &Resource) -> Result<(), Status> {
        match self.format {
            Format::Unsupported => Err(Status::not_acceptable()),
            Format::Full if self.style == Style::Protobuf && resource.is_custom() => {
                Err(Status::not_acceptable())
            }
            Format::Table if self.embedded == Embedded::Invalid => {
                Err(Status::bad_request("includeObject must be Metadata, Object, None or empty"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the `apiVersion` of tables and metadata.
    pub(super) fn meta_version(&self) -> &'static str {
        if self.is_beta { "meta.k8s.io/v1beta1" } else { "meta.k8s.io/v1" }
    }

    /// Renders an object in the requested format.
    pub(super) fn render(&self, resource: &Resource, object: Value, now: i64) -> Value {
        match self.format {
            Format::Full | Format::NetworkView | Format::Unsupported => object,
            Format::Metadata => self.partial_metadata(&object),
            Format::Table => {
                let metadata = json!({ "resourceVersion": object["metadata"]["resourceVersion"] });
                self.table(
                    metadata,
                    table::columns(resource),
                    vec![self.row(resource, &object, now)],
                )
            }
        }
    }

    /// Returns the `PartialObjectMetadata` of an object.
    pub(super) fn partial_metadata(&self, object: &Value) -> Value {
        let (version, metadata) = (self.meta_version(), &object["metadata"]);
        json!({ "kind": "PartialObjectMetadata", "apiVersion": version, "metadata": metadata })
    }

    pub(super) fn table(&self, metadata: Value, columns: Value, rows: Vec<Value>) -> Value {
        json!({
            "kind": "Table", "apiVersion": self.meta_version(), "metadata": metadata,
            "columnDefinitions": columns, "rows": rows,
        })
    }

    pub(super) fn row(&self, resource: &Resource, object: &Value, now: i64) -> Value {
        let embedded = match self.embedded {
            Embedded::Nothing => Value::Null,
            Embedded::Metadata | Embedded::Invalid => self.partial_metadata(object),
            Embedded::Object => object.clone(),
        };
        json!({ "cells": table::cells(resource, object, now), "object": embedded })
    }
}

/// Parses an `Accept` entry and its quality in thousandths. Returns `None` if it is unsupported.
fn parse_entry(entry: &str) -> Option<(u16, Accepts)> {
    let (media_type, parameters) = entry.split_once(';').unwrap_or((entry, ""));
    let parameter = |name: &str| {
        parameters.split(';').find_map(|part| part.trim().strip_prefix(name)?.strip_prefix('='))
    };
    let style = match media_type.trim() {
        protobuf::MEDIA_TYPE => Style::Protobuf,
        "application/yaml" => Style::Yaml,
        "application/json" if parameter("pretty") == Some("1") => Style::Pretty,
        "application/json" | "application/*" | "*/*" | "text/plain" | "" => Style::Compact,
        _ => return None,
    };
    let is_meta =
        parameter("g") == Some("meta.k8s.io") && matches!(parameter("v"), Some("v1" | "v1beta1"));
    let format = match parameter("as") {
        None => Format::Full,
        Some("Table") if is_meta && style != Style::Protobuf => Format::Table,
        Some("PartialObjectMetadata" | "PartialObjectMetadataList") if is_meta => Format::Metadata,
        Some(_) => return None,
    };
    let thousandths = |fraction: &str| format!("{fraction:0<3.3}").parse().ok();
    let quality = parameter("q").and_then(|quality| thousandths(quality.strip_prefix("0.")?));
    let is_beta = parameter("v") == Some("v1beta1");
    Some((quality.unwrap_or(1000), Accepts { format, style, is_beta, ..Accepts::default() }))
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn picks_the_best_supported_format() {
        for (accept, expected) in [
            ("application/json;as=Table;v=v1;g=meta.k8s.io,application/json", Format::Table),
            ("application/json;as=Table;v=v1;g=meta.k8s.io;q=0.9,*/*;q=0.95", Format::Full),
            ("application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1", Format::Metadata),
            ("application/vnd.kubernetes.protobuf,application/json", Format::Full),
            ("application/vnd.kubernetes.protobuf", Format::Full),
            ("application/cbor", Format::Unsupported),
            ("", Format::Full),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            let accepts = Accepts::parse(&headers, &Query::default());
            assert_eq!(accepts.format, expected, "{accept}");
            assert_eq!(
                accepts.style == Style::Protobuf,
                accept == protobuf::MEDIA_TYPE,
                "{accept}"
            );
        }
    }
}
