//! Get and list handlers.
//!
//! A list of the current state is answered from the watch cache's indexes, once the cache has
//! reached the store's revision. Later pages and past revisions are read from the store at a single
//! revision, so pages are consistent.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::StatusCode;
use serde_json::{Value, json};
use tripod_kube_api::{
    convert,
    kinds::Resource,
    protobuf,
    selector::{FieldSelector, Selector},
    status::Status,
    table,
};
use tripod_storage::{KeyValue, Revision, command::Range, prefix_end};

use super::{
    ApiServer, RequestContext,
    custom::convert_objects,
    list_options::{ContinueToken, ListOptions, Version, bad_token},
    negotiation::{Format, Style},
    network_view,
    response::{Content, Reply},
    target::{Query, Target},
};
use crate::{
    cache::Scope,
    object::{Key, Object},
    store::{key_prefix, object_key},
};

/// Maximum number of objects per store read when filtering a paginated list.
const PAGE_SIZE: i64 = 1000;
/// How long a list waits for a revision that the store has not reached.
const REVISION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a list waits for the cache to catch up before it reads the store instead.
const CACHE_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The namespace and selectors of a list or watch.
#[derive(Clone, Debug, Default)]
pub(super) struct Filter {
    pub(super) labels: Selector,
    pub(super) fields: FieldSelector,
    pub(super) namespace: String,
}

impl Filter {
    pub(super) fn from_request(target: &Target, query: &Query) -> Result<Self, Status> {
        let invalid =
            |error: tripod_kube_api::selector::ParseError| Status::bad_request(error.to_string());
        let labels = Selector::parse(query.get("labelSelector")).map_err(invalid)?;
        let mut fields = FieldSelector::parse(query.get("fieldSelector")).map_err(invalid)?;
        for (field, _, _) in &mut fields.0 {
            *field = convert::storage_field_path(&target.resource, field);
            let is_common = field == "metadata.name" || field == "metadata.namespace";
            if !is_common && !target.resource.selectable_fields.contains(field) {
                return Err(Status::bad_request(format!("field label not supported: {field}")));
            }
        }
        if !target.name.is_empty() {
            fields.0.push(("metadata.name".to_owned(), true, target.name.clone()));
        }
        Ok(Self { labels, fields, namespace: target.namespace.clone() })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.0.is_empty()
    }

    /// Returns the part of the filter that does not depend on an object's version.
    pub(super) fn on_metadata(&self) -> Self {
        let mut filter = self.clone();
        filter.fields.0.retain(|(field, _, _)| field.starts_with("metadata."));
        filter
    }

    /// Returns the narrowest indexed scope that contains all matching objects.
    pub(super) fn scope(&self, resource: &Resource) -> Scope {
        let node = self.fields.exact("spec.nodeName").filter(|_| resource.builtin_kind() == "Pod");
        match (self.fields.exact("metadata.name"), node) {
            (Some(name), _) => Scope::Name(name.into()),
            (None, Some(node)) => Scope::Node(node.into()),
            (None, None) if self.namespace.is_empty() => Scope::All,
            (None, None) => Scope::Namespace(self.namespace.as_str().into()),
        }
    }

    pub(super) fn matches(&self, object: &Object) -> bool {
        let in_namespace = self.namespace.is_empty() || *object.key.namespace == *self.namespace;
        // Only the name of a placeholder is known, so it may match any other condition.
        let is_unknown = |field: &str| object.is_unreadable() && !field.starts_with("metadata.");
        let field_matches = |(field, equal, value): &(String, bool, String)| {
            let actual = object.field(field).unwrap_or_default();
            // An unset boolean is false.
            let actual = if actual.is_empty() && value == "false" { "false" } else { actual };
            (actual == value) == *equal || is_unknown(field)
        };
        in_namespace
            && self.fields.0.iter().all(field_matches)
            && (object.is_unreadable() || self.labels.matches(|key| object.label(key)))
    }
}

/// A page of objects read at one revision.
pub(super) struct Page {
    pub(super) revision: Revision,
    pub(super) objects: Vec<Arc<Object>>,
    next: Option<ContinueToken>,
    remaining: Option<i64>,
}

impl ApiServer {
    pub(super) async fn get(&self, target: &Target, ctx: &RequestContext) -> Result<Reply, Status> {
        self.wait_for_version(Version::parse(&ctx.query)?).await?;
        let object = self.registry.get(&target.resource, &target.namespace, &target.name).await?;
        Ok(self.render(&target.resource, object, ctx).into())
    }

    /// Renders an object in the requested version and format.
    pub(super) fn render(&self, resource: &Resource, object: Value, ctx: &RequestContext) -> Value {
        let object = convert::from_storage(resource, object);
        ctx.accepts.render(resource, object, self.registry.env.now())
    }

    pub(super) async fn list(
        &self,
        target: &Target,
        ctx: &RequestContext,
    ) -> Result<Reply, Status> {
        let filter = Filter::from_request(target, &ctx.query)?;
        let options = ListOptions { is_paged: true, ..ListOptions::parse(&ctx.query)? };
        let page = match (self.read_page(target, &options, &filter).await, options.start) {
            (Err(status), Some(start)) if status.code == StatusCode::GONE => {
                return Ok(expired_list(start));
            }
            (page, _) => page?,
        };
        let mut metadata = json!({ "resourceVersion": page.revision.to_string() });
        if let Some(next) = &page.next {
            metadata["continue"] = next.encode().into();
            if let Some(remaining) = page.remaining {
                metadata["remainingItemCount"] = remaining.into();
            }
        }
        let (resource, accepts) = (&target.resource, ctx.accepts);
        let format = network_view::negotiate(target, ctx);
        let list = |kind: &str, api_version: &str| json!({ "kind": kind, "apiVersion": api_version, "metadata": metadata });
        let (head, field) = match format {
            Format::Unsupported => return Err(Status::not_acceptable()),
            Format::Full | Format::NetworkView => {
                (list(&resource.list_kind, &resource.api_version()), "items")
            }
            Format::Metadata => {
                (list("PartialObjectMetadataList", accepts.meta_version()), "items")
            }
            Format::Table => {
                let mut head = list("Table", accepts.meta_version());
                head["columnDefinitions"] = table::columns(resource);
                (head, "rows")
            }
        };
        let now = self.registry.env.now();
        let render = |object: &Object| match format {
            Format::Table => {
                accepts.row(resource, &convert::from_storage(resource, object.value()), now)
            }
            Format::Metadata => accepts.partial_metadata(&object.value()),
            Format::NetworkView => network_view::render(&object.value()),
            Format::Full | Format::Unsupported => convert::from_storage(resource, object.value()),
        };
        if accepts.style == Style::Protobuf {
            let items = page.objects.iter().map(|object| render(object));
            let bytes =
                protobuf::encode_list(&head, items).ok_or_else(Status::not_acceptable)?.into();
            let content_type = protobuf::MEDIA_TYPE;
            return Ok(Reply::new(Content::Bytes { content_type, bytes, is_gzipped: false }));
        }
        let bytes = encode_list(&head, field, &page.objects, |object, out| {
            if format == Format::Full && !convert::needs_conversion(resource) {
                object.write_json(object.revision, out);
            } else {
                out.extend_from_slice(render(object).to_string().as_bytes());
            }
        });
        Ok(Reply::new(Content::Bytes {
            content_type: "application/json",
            bytes,
            is_gzipped: false,
        }))
    }

    /// Reads one page of a list. Custom objects are in the version of the request.
    pub(super) async fn read_page(
        &self,
        target: &Target,
        options: &ListOptions,
        filter: &Filter,
    ) -> Result<Page, Status> {
        if !target.resource.is_custom() {
            return self.read_stored_page(target, options, filter).await;
        }
        let mut page = self.read_stored_page(target, options, &filter.on_metadata()).await?;
        convert_objects(&self.registry, &target.resource, page.objects.iter_mut().collect())
            .await?;
        page.objects.retain(|object| filter.matches(object));
        page.remaining = page.remaining.filter(|_| filter.is_empty());
        Ok(page)
    }

    async fn read_stored_page(
        &self,
        target: &Target,
        options: &ListOptions,
        filter: &Filter,
    ) -> Result<Page, Status> {
        let ListOptions { version, limit, .. } = *options;
        let prefix = key_prefix(&target.resource, &target.namespace);
        let start = options.start.as_ref().unwrap_or(&prefix);
        if !start.starts_with(&prefix) {
            return Err(bad_token());
        }
        self.wait_for_version(version).await?;
        // Without a selector, the store reads just one page, whereas the cache would copy all.
        if !matches!(version, Version::Exact(_))
            && *start == prefix
            && (limit == 0 || !filter.is_empty())
            && (version == Version::Any && self.registry.cache.revision() > 0
                || self.sync_cache().await?)
        {
            return self.read_cache(&target.resource, filter, options);
        }
        let range = (start.clone(), prefix_end(prefix.as_bytes()));
        self.read_store(target, filter, range, options).await
    }

    /// Waits for the cache to include all acknowledged writes. Returns `false` if it lags behind.
    pub(super) async fn sync_cache(&self) -> Result<bool, Status> {
        let synced = self.registry.cache.wait_for_revision(self.read_revision().await?);
        Ok(tokio::time::timeout(CACHE_WAIT_TIMEOUT, synced).await.is_ok())
    }

    /// Reads the first page of a list from the cache.
    fn read_cache(
        &self,
        resource: &Resource,
        filter: &Filter,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let (cache, scope) = (&self.registry.cache, filter.scope(resource));
        let (revision, mut objects) =
            cache.candidates(resource, &filter.namespace, &scope, &filter.labels);
        objects.retain(|object| filter.matches(object));
        // The label index omits placeholders, and the cache may have changed since it was read.
        let unreadable =
            objects.iter().find(|object| object.is_unreadable()).cloned().or_else(|| {
                cache.find_unreadable(|object| {
                    object.resource.is(resource) && filter.matches(object)
                })
            });
        if let Some(object) = unreadable {
            return Err(object.unreadable_error());
        }
        // Use the order of the store's keys, in which the next page continues.
        let slash =
            |object: &Object| object.key.namespace.bytes().chain([b'/']).collect::<Vec<_>>();
        if filter.namespace.is_empty() && resource.is_namespaced {
            objects.sort_by(|a, b| {
                let is_same = a.key.namespace == b.key.namespace;
                if is_same { std::cmp::Ordering::Equal } else { slash(a).cmp(&slash(b)) }
            });
        }
        let (mut count, mut bytes) = (0, 0);
        while count < objects.len() && !options.is_full(count, bytes) {
            (count, bytes) = (count + 1, bytes + objects[count].raw.len());
        }
        let next = objects.get(count).map(|first| ContinueToken {
            revision: Some(revision),
            start: object_key(resource, &first.key.namespace, &first.key.name),
        });
        objects.truncate(count);
        Ok(Page { revision, objects, next, remaining: None })
    }

    /// Reads one page of a key range from the store.
    async fn read_store(
        &self,
        target: &Target,
        filter: &Filter,
        (mut start, end): (String, Bytes),
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let ListOptions { version, limit, .. } = *options;
        let mut revision = if let Version::Exact(revision) = version { revision } else { 0 };
        let (mut objects, mut bytes) = (Vec::new(), 0);
        loop {
            let page_limit = if filter.is_empty() { limit } else { PAGE_SIZE };
            let range = Range {
                key: start.clone().into(),
                range_end: end.clone(),
                limit: page_limit,
                revision,
                ..Range::default()
            };
            let (current_revision, response) =
                self.registry.store().range(range, version != Version::Any).await?;
            if revision == 0 {
                revision = current_revision;
            }
            let page_len = response.kvs.len();
            for (index, kv) in response.kvs.iter().enumerate() {
                let Some(object) = self.decode_cached(&target.resource, kv) else { continue };
                if filter.matches(&object) {
                    bytes += object.raw.len();
                    objects.push(object);
                }
                if options.is_full(objects.len(), bytes) && (index + 1 < page_len || response.more)
                {
                    let start = format!("{}\0", String::from_utf8_lossy(&kv.key));
                    let unread = response.count - i64::try_from(index + 1).unwrap_or(0);
                    let remaining = filter.is_empty().then_some(unread);
                    return Ok(Page {
                        revision,
                        objects,
                        next: Some(ContinueToken { revision: Some(revision), start }),
                        remaining,
                    });
                }
            }
            match response.kvs.last() {
                Some(last) if response.more => {
                    start = format!("{}\0", String::from_utf8_lossy(&last.key))
                }
                _ => return Ok(Page { revision, objects, next: None, remaining: None }),
            }
        }
    }

    /// Returns the store's revision with a linearizable read, which fails without a leader.
    pub(super) async fn read_revision(&self) -> Result<Revision, Status> {
        let range = Range { key: "/registry".into(), ..Range::default() };
        Ok(self.registry.store().range(range, true).await?.0)
    }

    /// Waits briefly for this member to reach a revision that the client saw on another member.
    async fn wait_for_version(&self, version: Version) -> Result<(), Status> {
        let Version::NotOlderThan(revision) = version else { return Ok(()) };
        let current_revision = self.read_revision().await?;
        if current_revision >= revision
            || tokio::time::timeout(
                REVISION_WAIT_TIMEOUT,
                self.registry.cache.wait_for_revision(revision),
            )
            .await
            .is_ok()
        {
            return Ok(());
        }
        Err(Status::resource_version_too_large(revision, current_revision))
    }

    /// Decodes a key-value pair, reusing the cached object if it has the same revision.
    fn decode_cached(&self, resource: &Resource, kv: &KeyValue) -> Option<Arc<Object>> {
        let key = std::str::from_utf8(&kv.key).ok()?;
        let resource = resource.storage_resource();
        let suffix = key.strip_prefix(&key_prefix(resource, ""))?;
        let (namespace, name) =
            if resource.is_namespaced { suffix.split_once('/')? } else { ("", suffix) };
        if let Some(cached) = self.registry.cache.object(resource, namespace, name)
            && !cached.is_unreadable()
            && cached.revision == kv.mod_revision
        {
            return Some(cached);
        }
        Object::decode(resource, &Key::new(namespace, name), kv, Duration::ZERO).map(Arc::new)
    }
}

/// Returns the response to a later page of a list whose revision has been compacted.
fn expired_list(start: String) -> Reply {
    let mut status = Status::expired(
        "The provided continue parameter is too old to display a consistent list result. Start a \
         new list, or use the continue token of this response to get the remaining objects in \
         their current state.",
    )
    .to_json();
    status["metadata"]["continue"] = ContinueToken { revision: None, start }.encode().into();
    Reply { status: StatusCode::GONE, ..status.into() }
}

/// Encodes the JSON object `head` with one more `field`, a list of `objects`. They are encoded one
/// at a time, because a parsed object can be many times larger than its JSON.
fn encode_list(
    head: &Value,
    field: &str,
    objects: &[Arc<Object>],
    encode: impl Fn(&Object, &mut Vec<u8>),
) -> Bytes {
    let mut bytes = head.to_string().into_bytes();
    // Reopen the object.
    bytes.pop();
    bytes.extend_from_slice(format!(",\"{field}\":[").as_bytes());
    for (position, object) in objects.iter().enumerate() {
        if position > 0 {
            bytes.push(b',');
        }
        encode(object, &mut bytes);
    }
    bytes.extend_from_slice(b"]}");
    bytes.into()
}
