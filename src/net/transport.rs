//! HTTP/1.1, HTTP/2, gRPC and websockets on one connection, for whatever API answers.
//!
//! An API implements [`HttpHandler`](service::HttpHandler), [`Services`](service::Services) for gRPC,
//! or both, and says with `crate::net::frontend::Handlers` what a front end serves. Nothing here
//! knows etcd's services; `crate::etcd` does, and any other API stands beside it.

pub mod body;
pub mod connection;
pub mod h2;
mod http1;
pub mod linger;
pub mod outbox;
mod pace;
pub mod service;
mod uri_escape;
pub mod websocket;
