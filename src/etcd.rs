//! The client port: gRPC and HTTP+JSON translated to and from the in-process client. Connections are the
//! business of [`transport`](crate::net::transport).

mod convert;
pub mod descriptors;
pub mod error;
pub mod gateway;
pub mod grpc;
pub mod json;
mod kv;
pub mod proto;
pub mod v2;
