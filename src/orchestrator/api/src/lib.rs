//! The Kubernetes object model: schemas, defaulting, validation, patching and table output. The
//! crate has no I/O, clock or runtime; timestamps and names are passed in.
//!
//! | module | responsibility |
//! |---|---|
//! | `kinds` | the built-in kinds: names, key prefixes, subresources, strategies |
//! | `resource`, `resource_info`, `strategy` | a resource type, its names and its behaviour |
//! | `definition`, `custom` | CustomResourceDefinitions; the resources that they define |
//! | `catalog` | all resources served at one revision |
//! | `schema` | schemas of built-in types (generated) and of custom resources |
//! | `footprint` | the memory that an object takes in typed form |
//! | `structural` | validation of custom resources and of their schemas |
//! | `cel`, `pattern` | CEL expressions with a cost limit; RE2 regular expressions |
//! | `decode`, `protobuf` | request decoding: pruning, type errors, zero values; protobuf responses |
//! | `defaults`, `validate` | defaulting; validation with Kubernetes-compatible messages |
//! | `support` | which fields of pods and Services have an effect |
//! | `managed_fields` | field ownership; server-side apply |
//! | `convert` | conversion between API versions |
//! | `patch` | JSON, merge and strategic merge patches |
//! | `table` | the columns of `kubectl get` |
//! | `selector`, `quantity`, `time`, `cron`, `json_path` | parsers for field values |
//! | `ingress` | classes, host ownership and annotations of the built-in Ingress controller |
//! | `load_balancer` | address pools and annotations of the built-in load balancer |
//! | `status` | API errors |
//! | `names` | name syntax rules |
//! | `local_volume` | labels and annotations of node-local persistent volumes |
//! | `meta` | accessors for common fields |
//! | `openapi` | OpenAPI documents |
//! | `usage` | the resource usage that agents report |
//!
//! Objects are JSON values, because they are stored as JSON and fields unknown to this version must
//! be preserved.

pub mod catalog;
pub mod cel;
pub mod convert;
pub mod cron;
pub mod custom;
pub mod decode;
pub mod defaults;
pub mod definition;
pub mod footprint;
pub mod ingress;
mod json_path;
pub mod kinds;
pub mod load_balancer;
pub mod local_volume;
pub mod managed_fields;
pub mod meta;
pub mod names;
pub mod openapi;
pub mod patch;
mod pattern;
pub mod protobuf;
pub mod quantity;
mod resource;
mod resource_info;
pub mod schema;
pub mod selector;
pub mod status;
pub mod strategy;
pub mod structural;
pub mod support;
pub mod table;
pub mod time;
pub mod usage;
pub mod validate;

pub use serde_json::{Map, Value, json};
