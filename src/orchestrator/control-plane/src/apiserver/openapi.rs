//! The `/openapi` endpoints.
//!
//! A document is built on first use, off the API threads, and kept compressed until one of its
//! resources changes. A change of the catalog itself costs nothing here. Clients revalidate their
//! copy with its `ETag`.

use std::{collections::BTreeMap, io::Write as _, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use hyper::{
    HeaderMap, StatusCode,
    header::{HeaderValue, IF_NONE_MATCH},
};
use ring::digest::{SHA256, digest};
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tripod_kube_api::{catalog::Catalog, kinds::Resource, openapi, status::Status};

use super::response::{Content, Reply};

const PROTOBUF_CONTENT_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// Identifies a document.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Document {
    V2Json,
    V2Protobuf,
    V3 {
        group: String,
        version: String,
    },
    /// The v3 document of a discovery path.
    V3Discovery(String),
}

impl Document {
    fn resources(&self, catalog: &Catalog) -> Vec<Resource> {
        match self {
            Self::V3 { group, version } => catalog.in_version(group, version).cloned().collect(),
            Self::V3Discovery(_) => Vec::new(),
            _ => catalog.groups().flat_map(|group| catalog.in_group(group)).cloned().collect(),
        }
    }

    fn build(&self, resources: &[Resource]) -> std::io::Result<Encoded> {
        let bytes = match self {
            Self::V2Json => serde_json::to_vec(&openapi::v2(resources))?,
            Self::V2Protobuf => openapi::encode_v2(&openapi::v2(resources)),
            Self::V3 { group, version } => {
                serde_json::to_vec(&openapi::v3(resources, &openapi::root(group, version)))?
            }
            Self::V3Discovery(root) => serde_json::to_vec(&openapi::v3(&[], root))?,
        };
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&bytes)?;
        let gzipped = Bytes::from(encoder.finish()?);
        let etag = format!("\"{}\"", STANDARD.encode(digest(&SHA256, &gzipped)));
        Ok(Encoded { gzipped, etag: etag.try_into().map_err(std::io::Error::other)? })
    }
}

/// A built document.
#[derive(Clone, Debug)]
struct Encoded {
    gzipped: Bytes,
    etag: HeaderValue,
}

/// The OpenAPI documents that were requested, each with the hash of its resources.
#[derive(Debug, Default)]
pub(crate) struct OpenApiCache(Arc<Mutex<BTreeMap<Document, (String, Encoded)>>>);

impl OpenApiCache {
    /// Handles the path segments after `/openapi`.
    pub(super) async fn handle(
        &self,
        catalog: Arc<Catalog>,
        segments: &[&str],
        accept: &str,
        headers: &HeaderMap,
    ) -> Result<Reply, Status> {
        let v3 = |group: &str, version: &str| Document::V3 {
            group: group.to_owned(),
            version: version.to_owned(),
        };
        let (document, content_type) = match segments {
            ["v2"] if accept.contains("protobuf") => (Document::V2Protobuf, PROTOBUF_CONTENT_TYPE),
            ["v2"] => (Document::V2Json, "application/json"),
            ["v3"] => return Ok(index(&catalog).into()),
            ["v3", "api", version] => (v3("", version), "application/json"),
            ["v3", "apis", group, version] => (v3(group, version), "application/json"),
            ["v3", root @ ..] if openapi::discovery_roots().any(|it| it == root.join("/")) => {
                (Document::V3Discovery(root.join("/")), "application/json")
            }
            _ => return Err(Status::no_such_path()),
        };
        let Encoded { gzipped, etag } = self.get(catalog, document).await?;
        let (status, bytes, is_gzipped) = if headers.get(IF_NONE_MATCH) == Some(&etag) {
            (StatusCode::NOT_MODIFIED, Bytes::new(), false)
        } else {
            (StatusCode::OK, gzipped, true)
        };
        let content = Content::Bytes { content_type, bytes, is_gzipped };
        Ok(Reply { status, etag: Some(etag), ..Reply::new(content) })
    }

    async fn get(&self, catalog: Arc<Catalog>, document: Document) -> Result<Encoded, Status> {
        let resources = document.resources(&catalog);
        if resources.is_empty() && matches!(document, Document::V3 { .. }) {
            return Err(Status::no_such_path());
        }
        let hash = openapi::hash(&resources);
        // The build owns the lock, so at most one runs even if its client disconnects.
        let mut documents = Arc::clone(&self.0).lock_owned().await;
        if let Some((_, encoded)) = documents.get(&document).filter(|(cached, _)| *cached == hash) {
            return Ok(encoded.clone());
        }
        let build = move || {
            documents.retain(|other, (hash, _)| *hash == openapi::hash(&other.resources(&catalog)));
            let encoded = document.build(&resources)?;
            documents.insert(document, (hash, encoded.clone()));
            std::io::Result::Ok(encoded)
        };
        tokio::task::spawn_blocking(build)
            .await
            .map_err(Status::internal)?
            .map_err(Status::internal)
    }
}

/// Lists the v3 documents.
fn index(catalog: &Catalog) -> Value {
    let mut paths = Map::new();
    let mut add = |root: String, hash: String| {
        let url = format!("/openapi/v3/{root}?hash={hash}");
        paths.insert(root, json!({ "serverRelativeURL": url }));
    };
    openapi::discovery_roots().for_each(|root| add(root, openapi::hash([])));
    for group in catalog.groups() {
        for version in catalog.versions(group) {
            add(openapi::root(group, version), openapi::hash(catalog.in_version(group, version)));
        }
    }
    json!({ "paths": paths })
}
