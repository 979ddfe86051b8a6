//! The etcd APIs (gRPC and HTTP/JSON), implemented on the in-process client.
//! [`transport`](tripod_net::transport) handles the connections.

mod convert;
pub mod descriptors;
pub mod error;
pub mod gateway;
pub mod grpc;
pub(crate) mod http;
pub mod json;
mod kv;
pub mod v2;
