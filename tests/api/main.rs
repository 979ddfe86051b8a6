//! Single-member API tests and source lints. They need no external tools or privileges.

mod bench;
mod custom_api;
mod etcd_37;
mod examples;
mod fuzz;
mod layers;
mod linearizability_checker;
mod malformed_input;
mod manual;
mod observability;
mod plain_http;
mod security_advisories;
mod source_lints;
mod streaming;
mod tiers;
mod tls;
mod ui;
mod websocket;
