//! Benchmark parameters and their validation.

use std::{net::ToSocketAddrs, path::PathBuf, sync::Arc, time::Duration};

use serde::Serialize;
use tripod_net::tls::{Connector, Settings, Trust};

/// Default number of clients per connection, matching etcd's benchmark guide (100 connections for
/// 1,000 clients).
const CLIENTS_PER_CONNECTION: usize = 10;
/// Maximum number of clients. Each uses a slot and, in JSON mode, a socket.
pub const CLIENTS_MAX: usize = 100_000;
/// Maximum value size; etcd rejects requests larger than 1.5 MiB.
pub const VALUE_BYTES_MAX: usize = 1_400_000;
/// Maximum number of load threads; more would compete with the server for cores.
pub const THREADS_MAX: usize = 2;

/// The operation performed by each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Op {
    /// Write one key.
    Put,
    /// Read one key (linearizable).
    Get,
    /// Read one key (serializable, possibly stale).
    Serializable,
    /// Mix linearizable reads and writes according to --read-percent.
    Mixed,
    /// Run a transaction with one comparison and one write.
    Txn,
}

impl Op {
    /// Returns whether the workload reads keys, which must then be preloaded.
    pub fn reads(self) -> bool {
        matches!(self, Self::Get | Self::Serializable | Self::Mixed)
    }

    /// Returns whether the workload writes keys.
    pub fn writes(self) -> bool {
        matches!(self, Self::Put | Self::Mixed | Self::Txn)
    }
}

/// The client protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// gRPC over HTTP/2, clients multiplexed on a few connections.
    Grpc,
    /// JSON over HTTP/1.1, one connection per client.
    Http,
}

/// The stop condition of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum StopCondition {
    /// After this many measured requests.
    Total(u64),
    /// After measuring for this long.
    After(Duration),
}

/// TLS files for a run. An empty path means unset.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// CA bundle for verifying servers. Defaults to the system roots.
    pub cacert: PathBuf,
    /// Client certificate.
    pub cert: PathBuf,
    /// Client private key.
    pub key: PathBuf,
    /// Skip server certificate verification.
    pub skip_verify: bool,
}

impl TlsFiles {
    /// Builds a connector that negotiates `protocol` with ALPN.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    fn connector(&self, protocol: Protocol) -> Result<Arc<Connector>, tripod_net::tls::Error> {
        let trust = if self.skip_verify {
            Trust::Insecure
        } else if self.cacert.as_os_str().is_empty() {
            Trust::System
        } else {
            Trust::File(self.cacert.clone())
        };
        let settings = Settings {
            cert_file: self.cert.clone(),
            key_file: self.key.clone(),
            protocols: match protocol {
                Protocol::Grpc => &[b"h2"],
                Protocol::Http => &[b"http/1.1"],
            },
            ..Settings::default()
        };
        Connector::new(settings, trust).map(Arc::new)
    }
}

/// One TLS connector per protocol, because the server selects the protocol with ALPN.
#[derive(Clone, Debug)]
pub struct TlsConnectors {
    /// For gRPC.
    pub grpc: Arc<Connector>,
    /// For JSON over HTTP/1.1.
    pub http: Arc<Connector>,
}

impl TlsConnectors {
    /// Builds both connectors from `files`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn new(files: &TlsFiles) -> Result<Self, tripod_net::tls::Error> {
        let (grpc, http) = (files.connector(Protocol::Grpc)?, files.connector(Protocol::Http)?);
        Ok(Self { grpc, http })
    }

    /// Returns the connector for `protocol`.
    pub fn for_protocol(&self, protocol: Protocol) -> &Arc<Connector> {
        match protocol {
            Protocol::Grpc => &self.grpc,
            Protocol::Http => &self.http,
        }
    }
}

/// Parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// `host:port` of each endpoint. Connections are distributed round-robin.
    pub endpoints: Vec<String>,
    /// TLS connectors, or `None` for plaintext.
    pub tls: Option<TlsConnectors>,
    /// Number of clients, each with one request in flight.
    pub clients: usize,
    /// Number of gRPC connections. Defaults to one per ten clients.
    pub connections: Option<usize>,
    /// Number of load generator threads.
    pub threads: usize,
    /// Warm-up time before measurement starts.
    pub warmup: Duration,
    /// Stop condition.
    pub stop: StopCondition,
    /// Operation to benchmark.
    pub op: Op,
    /// Share of reads in [`Op::Mixed`], in percent.
    pub read_percent: u8,
    /// Client protocol.
    pub protocol: Protocol,
    /// Number of keys.
    pub key_space: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
    /// Use sequential instead of random keys.
    pub sequential: bool,
    /// Random seed for keys and values.
    pub seed: u64,
    /// Total requests per second across all clients, or `None` for unlimited.
    pub rate: Option<f64>,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:2379".into()],
            tls: None,
            clients: 256,
            connections: None,
            threads: 1,
            warmup: Duration::from_secs(1),
            stop: StopCondition::After(Duration::from_secs(10)),
            op: Op::Put,
            read_percent: 50,
            protocol: Protocol::Grpc,
            key_space: 10_000,
            value_bytes: 256,
            sequential: false,
            seed: 1,
            rate: None,
        }
    }
}

/// A plan validation error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// A value is out of range.
    #[error("{name} is {value}, but must be between {min} and {max}")]
    OutOfRange {
        /// The flag name.
        name: &'static str,
        /// The supplied value.
        value: u128,
        /// Minimum allowed value.
        min: u128,
        /// Maximum allowed value.
        max: u128,
    },
    /// No endpoint was given.
    #[error("no endpoint given")]
    NoEndpoint,
    /// An endpoint is invalid.
    #[error("endpoint {endpoint:?}: {reason}")]
    Endpoint {
        /// The endpoint as supplied.
        endpoint: String,
        /// The reason it is invalid.
        reason: String,
    },
    /// The rate is below 1 or not finite.
    #[error("rate is {0}, but must be at least 1 request per second")]
    Rate(f64),
}

impl Plan {
    /// Checks all bounds.
    ///
    /// # Errors
    /// Returns an error for the first value that is out of range.
    pub fn validate(&self) -> Result<(), PlanError> {
        let check_range = |name, value: u128, min: u128, max: u128| {
            if (min..=max).contains(&value) {
                Ok(())
            } else {
                Err(PlanError::OutOfRange { name, value, min, max })
            }
        };
        check_range("clients", self.clients as u128, 1, CLIENTS_MAX as u128)?;
        check_range("conns", self.connections.unwrap_or(1) as u128, 1, self.clients as u128)?;
        check_range("threads", self.threads as u128, 1, THREADS_MAX as u128)?;
        check_range("key-space", self.key_space.into(), 1, 1_000_000_000_000)?;
        check_range("value-size", self.value_bytes as u128, 0, VALUE_BYTES_MAX as u128)?;
        check_range("read-percent", self.read_percent.into(), 0, 100)?;
        match self.stop {
            StopCondition::Total(total) => check_range("total", total.into(), 1, u64::MAX.into())?,
            StopCondition::After(time) => {
                check_range("duration in ms", time.as_millis(), 100, 86_400_000)?
            }
        }
        if let Some(rate) = self.rate
            && !(rate >= 1.0 && rate.is_finite())
        {
            return Err(PlanError::Rate(rate));
        }
        if self.endpoints.is_empty() {
            return Err(PlanError::NoEndpoint);
        }
        Ok(())
    }

    /// Returns the number of connections. JSON mode uses one per client.
    pub fn connection_count(&self) -> usize {
        match self.protocol {
            Protocol::Http => self.clients,
            Protocol::Grpc => {
                self.connections.unwrap_or(self.clients.div_ceil(CLIENTS_PER_CONNECTION))
            }
        }
    }

    /// Returns the number of threads, capped at the number of connections.
    pub fn thread_count(&self) -> usize {
        self.threads.min(self.connection_count())
    }
}

/// Normalizes `http://host:port`, `https://host:port`, `host:port` or `host` to `host:port`.
///
/// # Errors
/// Fails if the endpoint is malformed or its host does not resolve.
pub fn parse_authority(endpoint: &str) -> Result<String, PlanError> {
    let fail =
        |reason: &str| PlanError::Endpoint { endpoint: endpoint.into(), reason: reason.into() };
    let rest = ["http://", "https://"]
        .iter()
        .find_map(|scheme| endpoint.strip_prefix(scheme))
        .unwrap_or(endpoint)
        .trim_end_matches('/');
    if rest.is_empty() || rest.contains(['/', ' ', '\r', '\n']) {
        return Err(fail("expected http://host:port"));
    }
    let has_port = rest.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let authority = if has_port { rest.to_owned() } else { format!("{rest}:2379") };
    match authority.to_socket_addrs().map(|mut addrs| addrs.next()) {
        Ok(Some(_)) => Ok(authority),
        Ok(None) => Err(fail("host resolves to no addresses")),
        Err(error) => Err(fail(&error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_endpoints() {
        let cases = [
            ("http://127.0.0.1:2379", Some("127.0.0.1:2379")),
            ("127.0.0.1:1/", Some("127.0.0.1:1")),
            ("127.0.0.1", Some("127.0.0.1:2379")),
            ("http://[::1]:5", Some("[::1]:5")),
            ("https://127.0.0.1:2379", Some("127.0.0.1:2379")),
            ("http://", None),
            ("a b:1", None),
            ("127.0.0.1:99999", None),
        ];
        for (endpoint, want) in cases {
            assert_eq!(parse_authority(endpoint).ok().as_deref(), want, "{endpoint}");
        }
    }

    #[test]
    fn default_connection_count() {
        let plan = |clients, protocol, connections| {
            Plan { clients, protocol, connections, ..Plan::default() }.connection_count()
        };
        assert_eq!(plan(1, Protocol::Grpc, None), 1);
        assert_eq!(plan(64, Protocol::Grpc, None), 7);
        assert_eq!(plan(1000, Protocol::Grpc, None), 100);
        assert_eq!(plan(1000, Protocol::Grpc, Some(3)), 3);
        assert_eq!(plan(64, Protocol::Http, None), 64);
    }

    #[test]
    fn validation_error_names_the_field() {
        let cases: [(Plan, &str); 6] = [
            (Plan { clients: 0, ..Plan::default() }, "clients"),
            (Plan { connections: Some(300), ..Plan::default() }, "conns"),
            (Plan { key_space: 0, ..Plan::default() }, "key-space"),
            (Plan { value_bytes: 2_000_000, ..Plan::default() }, "value-size"),
            (Plan { rate: Some(f64::NAN), ..Plan::default() }, "rate"),
            (Plan { endpoints: vec![], ..Plan::default() }, "no endpoint"),
        ];
        for (plan, want) in cases {
            let error = plan.validate().unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
        assert!(Plan::default().validate().is_ok());
    }
}
