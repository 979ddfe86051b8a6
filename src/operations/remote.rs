//! The gRPC client of all commands.

pub mod client;
pub(super) mod dial;
pub mod error;

use std::time::Duration;

/// How to reach a cluster. The fields are etcdctl's flags, and an empty text means unset. It has no
/// `Debug`, to keep the password out of logs.
#[derive(Clone)]
pub struct Settings {
    pub endpoints: Vec<String>,
    pub dial_timeout: Duration,
    pub command_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    /// `NAME:PASSWORD`, or only the name if `password` is set.
    pub user: String,
    pub password: String,
    pub auth_jwt_token: String,
    pub cacert: String,
    pub cert: String,
    pub key: String,
    pub insecure_transport: bool,
    pub insecure_skip_tls_verify: bool,
    /// The domain in which the endpoints were discovered.
    pub discovery_srv: String,
    pub durability: String,
    /// Gets the last failure of an endpoint, which the error of a request does not name.
    pub on_warning: fn(&str),
}
