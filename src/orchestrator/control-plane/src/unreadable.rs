//! Placeholders for Secrets that the host cannot decrypt.
//!
//! Such a Secret exists, so the cache must not drop it: the garbage collector would delete its
//! dependents, and its namespace could be finalized. The cache holds a placeholder instead.
//! Invariants:
//! - a placeholder is never sent to a client; a list or watch that would include it fails;
//! - no write is based on a placeholder, so an update or delete fails until the value is readable.

use bytes::Bytes;
use serde_json::json;
use tripod_kube_api::{meta::text, status::Status};

use crate::{object::Object, resources::secrets, store::key_prefix};

/// The start of a placeholder's UID. Clients cannot forge it, because the server assigns UIDs.
const UID_PREFIX: &str = "unreadable:";

/// Returns the value that stands for `store_key` in a [`WatchEvent`](crate::store::WatchEvent). It
/// is empty unless the key is that of a Secret.
#[must_use]
pub fn placeholder(store_key: &[u8], error: &str) -> Bytes {
    let key = String::from_utf8_lossy(store_key);
    let path = key.strip_prefix(key_prefix(secrets(), "").as_str());
    let Some((namespace, name)) = path.and_then(|path| path.split_once('/')) else {
        return Bytes::new();
    };
    let uid = format!("{UID_PREFIX}{namespace}/{name}");
    let metadata = json!({ "name": name, "namespace": namespace, "uid": uid });
    json!({ "metadata": metadata, "error": error }).to_string().into()
}

impl Object {
    /// Returns whether this is a placeholder, of which only the name is known.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        self.uid.starts_with(UID_PREFIX)
    }

    /// Returns the response to a request that needs the object behind this placeholder.
    pub(crate) fn unreadable_error(&self) -> Status {
        Status::internal(text(&self.value(), "error"))
    }
}
