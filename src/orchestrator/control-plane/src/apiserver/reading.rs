//! Get and list.
//!
//! Lists come from the store at one revision, so that all pages of a list fit together; objects that the cache has in
//! the same version are not read again.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde_json::{Value, json};
use tripod_kube_api::{
    convert,
    kinds::Resource,
    selector::{Fields, Selector},
    status::{FieldError, Status},
    table,
};
use tripod_storage::{KeyValue, Revision, command::Range};

use super::{
    Api, Exchange,
    answer::{Accepts, Content, Form, Reply, joined, metadata_of, row, shown, table_of},
    target::{Query, Target},
};
use crate::{
    object::{Key, Object},
    store::prefix_of,
};

/// Objects read at once while a selector looks for enough.
const PAGE: i64 = 1000;
/// How long a list waits for a revision that the store has not reached.
const PATIENCE: Duration = Duration::from_secs(3);

/// Which objects a caller wants.
#[derive(Clone, Debug, Default)]
pub(super) struct Filter {
    pub(super) labels: Selector,
    pub(super) fields: Fields,
    pub(super) namespace: String,
}

impl Filter {
    pub(super) fn of(target: &Target, query: &Query) -> Result<Self, Status> {
        let wrong =
            |error: tripod_kube_api::selector::Malformed| Status::bad_request(error.to_string());
        let labels = Selector::parse(query.get("labelSelector")).map_err(wrong)?;
        let mut fields = Fields::parse(query.get("fieldSelector")).map_err(wrong)?;
        for (field, _, _) in &mut fields.0 {
            *field = convert::field(target.resource, field);
            let is_common = field == "metadata.name" || field == "metadata.namespace";
            if !is_common && !target.resource.fields.contains(&field.as_str()) {
                return Err(Status::bad_request(format!("field label not supported: {field}")));
            }
        }
        if !target.name.is_empty() {
            fields.0.push(("metadata.name".to_owned(), true, target.name.clone()));
        }
        Ok(Self { labels, fields, namespace: target.namespace.clone() })
    }

    pub(super) fn is_open(&self) -> bool {
        self.labels.is_empty() && self.fields.0.is_empty()
    }

    pub(super) fn takes(&self, object: &Object) -> bool {
        let is_near = self.namespace.is_empty() || *object.key.namespace == *self.namespace;
        let fits = |(field, equal, value): &(String, bool, String)| {
            let found = object.field(field).unwrap_or_default();
            // A flag that is not set is false.
            let found = if found.is_empty() && value == "false" { "false" } else { found };
            (found == value) == *equal
        };
        is_near && self.fields.0.iter().all(fits) && self.labels.matches(|key| object.label(key))
    }
}

/// Where the next page of a list begins.
struct Continue {
    revision: Revision,
    start: String,
}

impl Continue {
    fn text(&self) -> String {
        URL_SAFE_NO_PAD.encode(
            json!({ "v": "meta.k8s.io/v1", "rv": self.revision, "start": self.start }).to_string(),
        )
    }

    fn parse(text: &str) -> Result<Self, Status> {
        let read = || {
            let value: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
            let start = value["start"].as_str()?.to_owned();
            Some(Self { revision: value["rv"].as_i64()?, start })
        };
        read().ok_or_else(|| Status::bad_request("continue key is not valid"))
    }
}

/// Objects of one revision.
pub(super) struct Page {
    pub(super) revision: Revision,
    pub(super) objects: Vec<Arc<Object>>,
    next: Option<Continue>,
    remaining: Option<i64>,
}

impl Api {
    pub(super) async fn get(&self, target: &Target, exchange: &Exchange) -> Result<Reply, Status> {
        let object = self.registry.get(target.resource, &target.namespace, &target.name).await?;
        Ok(self.show(target.resource, object, exchange).into())
    }

    /// An object in the form that the caller wants.
    pub(super) fn show(&self, resource: &Resource, object: Value, exchange: &Exchange) -> Value {
        let form = Accepts::of(&exchange.headers).form;
        shown(resource, convert::shown(resource, object), form, self.registry.surroundings.now())
    }

    pub(super) async fn list(&self, target: &Target, exchange: &Exchange) -> Result<Reply, Status> {
        let filter = Filter::of(target, &exchange.query)?;
        let page = self.page(target, &exchange.query, &filter).await?;
        let mut metadata = json!({ "resourceVersion": page.revision.to_string() });
        if let Some(next) = &page.next {
            metadata["continue"] = next.text().into();
            if let Some(remaining) = page.remaining {
                metadata["remainingItemCount"] = remaining.into();
            }
        }
        let resource = target.resource;
        let accepts = Accepts::of(&exchange.headers);
        Ok(match accepts.form {
            Form::Unknown => return Err(Status::not_acceptable()),
            Form::Whole if convert::is_other(resource) => {
                let items: Vec<Value> = page
                    .objects
                    .iter()
                    .map(|object| convert::shown(resource, object.value()))
                    .collect();
                json!({
                    "kind": format!("{}List", resource.kind), "apiVersion": resource.api_version(),
                    "metadata": metadata, "items": items,
                })
                .into()
            }
            Form::Whole => {
                let size = page.objects.iter().map(|object| object.raw.len() + 32).sum::<usize>();
                let mut bytes = Vec::with_capacity(size + 256);
                let head = format!(
                    "{{\"kind\":\"{}List\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"items\":[",
                    resource.kind,
                    resource.api_version()
                );
                bytes.extend_from_slice(head.as_bytes());
                joined(page.objects.iter().map(|object| &**object), &mut bytes);
                bytes.extend_from_slice(b"]}");
                Reply::with(Content::Bytes {
                    of_type: "application/json",
                    bytes: bytes.into(),
                    is_packed: false,
                })
            }
            Form::Metadata => {
                let items: Vec<Value> =
                    page.objects.iter().map(|object| metadata_of(&object.value())).collect();
                json!({
                    "kind": "PartialObjectMetadataList", "apiVersion": "meta.k8s.io/v1",
                    "metadata": metadata, "items": items,
                })
                .into()
            }
            Form::Table => {
                let (now, whole) = (
                    self.registry.surroundings.now(),
                    exchange.query.get("includeObject") == "Object",
                );
                let rows = page
                    .objects
                    .iter()
                    .map(|object| row(resource, &object.value(), now, whole))
                    .collect();
                table_of(metadata, table::columns(resource), rows).into()
            }
        })
    }

    /// The objects that a list asks for.
    pub(super) async fn page(
        &self,
        target: &Target,
        query: &Query,
        filter: &Filter,
    ) -> Result<Page, Status> {
        let limit = query.number("limit")?.unwrap_or(0).max(0);
        let asked = query.number("resourceVersion")?.unwrap_or(0);
        let prefix = prefix_of(target.resource, &target.namespace);
        let is_exact = match query.get("resourceVersionMatch") {
            "" => limit > 0 && asked > 0,
            wanted => matches_exactly(wanted, query)?,
        };
        let is_any = query.get("resourceVersion") == "0";
        let mut start = prefix.clone();
        let mut revision = if is_exact { asked } else { 0 };
        if !query.get("continue").is_empty() {
            let next = Continue::parse(query.get("continue"))?;
            if !next.start.starts_with(&prefix) {
                return Err(Status::bad_request("continue key is not valid"));
            }
            (start, revision) = (next.start, next.revision);
        } else if asked > 0 && !is_exact {
            self.reach(asked).await?;
        }
        let end = Bytes::from(end_of(&prefix));
        let mut objects = Vec::new();
        loop {
            let wanted = if filter.is_open() { limit } else { limit.min(PAGE) };
            let range = Range {
                key: start.clone().into(),
                range_end: end.clone(),
                limit: wanted,
                revision,
                ..Range::default()
            };
            let (now, found) = self.registry.store().range(range, !is_any).await.map_err(|error| match error {
                crate::store::StoreError::Compacted if !query.get("continue").is_empty() => Status::expired(
                    "The provided continue parameter is too old to display a consistent list result. You can start a \
                     new list without the continue parameter.",
                ),
                other => other.into(),
            })?;
            if revision == 0 {
                revision = now;
            }
            let seen = found.kvs.len();
            for (index, kv) in found.kvs.iter().enumerate() {
                let Some(object) = self.decoded(target.resource, kv) else { continue };
                if filter.takes(&object) {
                    objects.push(object);
                }
                let is_full =
                    limit > 0 && i64::try_from(objects.len()).is_ok_and(|count| count >= limit);
                if is_full && (index + 1 < seen || found.more) {
                    let start = format!("{}\0", String::from_utf8_lossy(&kv.key));
                    let left = found.count - i64::try_from(index + 1).unwrap_or(0);
                    let remaining = filter.is_open().then_some(left);
                    return Ok(Page {
                        revision,
                        objects,
                        next: Some(Continue { revision, start }),
                        remaining,
                    });
                }
            }
            match found.kvs.last() {
                Some(last) if found.more => {
                    start = format!("{}\0", String::from_utf8_lossy(&last.key))
                }
                _ => return Ok(Page { revision, objects, next: None, remaining: None }),
            }
        }
    }

    /// Waits a moment for a revision that a caller has seen elsewhere.
    async fn reach(&self, revision: Revision) -> Result<(), Status> {
        let range = Range { key: "/registry".into(), ..Range::default() };
        let (now, _) = self.registry.store().range(range, true).await?;
        if now >= revision
            || tokio::time::timeout(PATIENCE, self.registry.hub.reach(revision)).await.is_ok()
        {
            return Ok(());
        }
        Err(Status::too_new(revision, now))
    }

    /// A pair of the store as an object; the cache's own where it is the same version.
    fn decoded(&self, resource: &'static Resource, kv: &KeyValue) -> Option<Arc<Object>> {
        let key = std::str::from_utf8(&kv.key).ok()?;
        let resource = resource.stored();
        let below = key.strip_prefix(&prefix_of(resource, ""))?;
        let (namespace, name) =
            if resource.is_namespaced { below.split_once('/')? } else { ("", below) };
        if let Some(known) = self.registry.hub.object(resource, namespace, name)
            && known.revision == kv.mod_revision
        {
            return Some(known);
        }
        Object::read(resource, &Key::new(namespace, name), kv, Duration::ZERO).map(Arc::new)
    }
}

/// What `resourceVersionMatch` says of the revision that a list names.
fn matches_exactly(wanted: &str, query: &Query) -> Result<bool, Status> {
    const FIELD: &str = "resourceVersionMatch";
    let revision = query.get("resourceVersion");
    let wrong = if !query.get("continue").is_empty() {
        FieldError::forbidden(FIELD, "resourceVersionMatch is forbidden for continue")
    } else if revision.is_empty() {
        FieldError::forbidden(
            FIELD,
            "resourceVersionMatch is forbidden unless resourceVersion is provided",
        )
    } else {
        match wanted {
            "Exact" if revision == "0" => FieldError::forbidden(
                FIELD,
                "resourceVersionMatch \"Exact\" is forbidden for resourceVersion \"0\"",
            ),
            "Exact" | "NotOlderThan" => return Ok(wanted == "Exact"),
            other => FieldError::unsupported(FIELD, other, &["Exact", "NotOlderThan", ""]),
        }
    };
    Err(Status::invalid_kind("meta.k8s.io", "ListOptions", "", &[wrong]))
}

/// The first key behind all that start with a prefix.
fn end_of(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        // It is a slash.
        *last += 1;
    }
    end
}
