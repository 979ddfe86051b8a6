//! OpenAPI documents, used by `kubectl apply` and `kubectl explain`.

/// The OpenAPI document of one group version.
#[derive(Debug)]
pub struct Document {
    /// API group; empty for the core group.
    pub group: &'static str,
    /// API version.
    pub version: &'static str,
    /// Content hash, used as a cache key.
    pub hash: &'static str,
    /// The gzipped JSON.
    pub gzipped: &'static [u8],
}

include!(concat!(env!("OUT_DIR"), "/documents.rs"));

impl Document {
    /// Returns the path relative to `/openapi/v3/`.
    #[must_use]
    pub fn path(&self) -> String {
        if self.group.is_empty() {
            format!("api/{}", self.version)
        } else {
            format!("apis/{}/{}", self.group, self.version)
        }
    }
}

/// Finds a document by its path relative to `/openapi/v3/`.
#[must_use]
pub fn document(path: &str) -> Option<&'static Document> {
    DOCUMENTS.iter().find(|document| document.path() == path)
}
