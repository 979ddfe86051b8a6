//! Kubernetes' objects as plain data: what they look like, what is filled in, what is refused, how they are patched
//! and printed. No I/O, no clock, no runtime: time and names come in as arguments.
//!
//! | module | holds |
//! |---|---|
//! | `kinds` | what is served: names, folders, subresources |
//! | `schema` | the shape of each type, made by `build.rs` from `k8s-openapi` and `facts.txt` |
//! | `decode`, `protobuf` | bodies in: unknown fields, wrong types, Go's way with zeros |
//! | `defaults`, `validate` | what Kubernetes fills in, and what it refuses, in its words |
//! | `managed` | who wrote which field; server-side apply |
//! | `convert` | objects that are shown in two forms |
//! | `patch` | JSON, merge and strategic merge patches |
//! | `table` | the columns of `kubectl get` |
//! | `selector`, `quantity`, `time`, `cron` | the small languages inside fields |
//! | `status` | errors as the API words them |
//! | `names` | how things may be called |
//! | `meta` | short ways to fields that every object has |
//! | `openapi` | the documents that kubectl reads |
//!
//! Objects are JSON values: they are stored as JSON, and a field that this version does not know must survive.

pub mod convert;
pub mod cron;
pub mod decode;
pub mod defaults;
pub mod kinds;
pub mod managed;
pub mod meta;
pub mod names;
pub mod openapi;
pub mod patch;
pub mod protobuf;
pub mod quantity;
pub mod schema;
pub mod selector;
pub mod status;
pub mod table;
pub mod time;
pub mod validate;

pub use serde_json::{Map, Value, json};
