//! The client port: gRPC and HTTP+JSON translated to and from the in-process client. Connections are the
//! business of [`transport`](crate::transport).

mod convert;
pub mod descriptors;
pub mod error;
pub mod grpc;
pub mod http;
pub mod json;
pub mod v2;

pub use tripod_proto as proto;
