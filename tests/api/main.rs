//! Single-server tests and source lints.

pub(crate) mod bad_input;
mod bench;
mod checker;
mod circles;
mod differential;
mod examples;
mod fuzz;
mod lessons;
mod observe;
mod odd_requests;
mod plain_http;
mod second_api;
mod tidy;
mod tls;
mod ui;
mod websocket;
