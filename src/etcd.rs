//! The etcd APIs (gRPC and HTTP/JSON), implemented on the in-process client.
//! [`transport`](tripod_net::transport) handles the connections.

mod convert;
pub(crate) mod descriptors;
pub(crate) mod error;
pub(crate) mod gateway;
pub(crate) mod grpc;
pub(crate) mod http;
#[cfg_attr(
    not(feature = "testing"),
    allow(unreachable_pub, unused, reason = "exported for fuzzing")
)]
pub mod json;
mod kv;
pub(crate) mod v2;
