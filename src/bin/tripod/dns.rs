//! `TRIPOD_DNS_RESOLVER` overrides the DNS server used for `--discovery-srv`.
//!
//! Useful for split-horizon DNS and in tests. It applies only to discovery lookups; dialing always
//! uses the system resolver.

use std::net::{IpAddr, SocketAddr};

const ENV_VAR: &str = "TRIPOD_DNS_RESOLVER";
const DNS_PORT: u16 = 53;

/// Returns the DNS server set in the environment, if any.
///
/// # Errors
/// Returns an error message if the value is not a valid address.
pub(super) fn resolver() -> Result<Option<SocketAddr>, String> {
    parse(&std::env::var(ENV_VAR).unwrap_or_default())
}

fn parse(text: &str) -> Result<Option<SocketAddr>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let with_default_port = |_| text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DNS_PORT));
    text.parse()
        .or_else(with_default_port)
        .map(Some)
        .map_err(|_| format!("invalid {ENV_VAR} {text:?}: expected IP or IP:PORT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_address_with_optional_port() {
        let cases = [
            ("10.0.0.1", "10.0.0.1:53"),
            ("10.0.0.1:5353", "10.0.0.1:5353"),
            ("::1", "[::1]:53"),
            ("[::1]:1", "[::1]:1"),
        ];
        for (text, want) in cases {
            assert_eq!(
                parse(text).unwrap().map(|address| address.to_string()).as_deref(),
                Some(want)
            );
        }
        assert_eq!(parse(""), Ok(None));
        assert!(parse("dns.example").is_err());
    }
}
