//! The OpenAPI documents: what kubectl reads before it applies, and what it explains.

/// One group's document.
#[derive(Debug)]
pub struct Document {
    /// API group, empty for the core.
    pub group: &'static str,
    /// Its version.
    pub version: &'static str,
    /// Changes with the content, for caches.
    pub hash: &'static str,
    /// JSON, compressed by gzip.
    pub gzipped: &'static [u8],
}

include!(concat!(env!("OUT_DIR"), "/documents.rs"));

impl Document {
    /// Its path below `/openapi/v3/`.
    #[must_use]
    pub fn path(&self) -> String {
        if self.group.is_empty() {
            format!("api/{}", self.version)
        } else {
            format!("apis/{}/{}", self.group, self.version)
        }
    }
}

/// The document at a path below `/openapi/v3/`.
#[must_use]
pub fn document(path: &str) -> Option<&'static Document> {
    DOCUMENTS.iter().find(|document| document.path() == path)
}
