//! Builds a call context from HTTP headers.

use std::time::Duration;

use hyper::header::{self, HeaderMap, HeaderName};
use tripod_common::durability::Durability;
use tripod_net::transport::service::{CallContext, Status};

use super::response::invalid;

const TOKEN: HeaderName = HeaderName::from_static("grpc-metadata-token");
const METADATA_AUTHORIZATION: HeaderName = HeaderName::from_static("grpc-metadata-authorization");
const HAS_LEADER: HeaderName = HeaderName::from_static("grpc-metadata-hasleader");
const DURABILITY: HeaderName = HeaderName::from_static("tripod-durability");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Combines the connection's context with the headers that the gateway forwards. A bare `Token`
/// header is ignored.
///
/// # Errors
/// Returns `InvalidArgument` for a malformed `Grpc-Timeout`.
pub(in crate::etcd) fn from_headers(
    headers: &HeaderMap,
    connection: CallContext,
) -> Result<CallContext, Status> {
    let header_value = |name: &HeaderName| headers.get(name).map(|value| value.as_bytes());
    let token = header_value(&TOKEN)
        .or_else(|| header_value(&header::AUTHORIZATION))
        .or_else(|| header_value(&METADATA_AUTHORIZATION));
    let timeout = match header_value(&TIMEOUT) {
        None | Some(b"") => None,
        Some(value) => Some(parse_timeout(value).ok_or_else(|| {
            invalid(format!("invalid grpc-timeout: {}", String::from_utf8_lossy(value)))
        })?),
    };
    Ok(CallContext {
        token: token.map(|token| String::from_utf8_lossy(token).into_owned()),
        require_leader: header_value(&HAS_LEADER) == Some(b"true"),
        durability: requested_durability(headers),
        timeout,
        from_gateway: true,
        unsent: connection.unsent.for_json(),
        ..connection
    })
}

/// Returns the level in a request's `Tripod-Durability` header, or `None` for the default.
pub(in crate::etcd) fn requested_durability(headers: &HeaderMap) -> Option<Durability> {
    headers.get(DURABILITY).map(|value| Durability::parse(value.as_bytes()))
}

/// Adds `Tripod-Durability: site` to the response to a write that the remote site has confirmed.
pub(in crate::etcd) fn report_durability(headers: &mut HeaderMap, is_confirmed: bool) {
    if is_confirmed {
        headers.insert(DURABILITY, header::HeaderValue::from_static("site"));
    }
}

/// Parses a gRPC timeout: digits followed by a unit.
fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let amount: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(amount.saturating_mul(3600)),
        b'M' => Duration::from_secs(amount.saturating_mul(60)),
        b'S' => Duration::from_secs(amount),
        b'm' => Duration::from_millis(amount),
        b'u' => Duration::from_micros(amount),
        b'n' => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use hyper::header::{HeaderMap, HeaderName, HeaderValue};

    use super::{Duration, from_headers, parse_timeout};
    use tripod_net::transport::service::CallContext;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair =
            |&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn token_header_precedence() {
        type Headers = &'static [(&'static str, &'static str)];
        let cases: [(Headers, Option<&str>); 6] = [
            (&[], None),
            (&[("authorization", "a.1")], Some("a.1")),
            (&[("authorization", "")], Some("")),
            (&[("grpc-metadata-token", "t"), ("authorization", "a")], Some("t")),
            (&[("grpc-metadata-authorization", "g")], Some("g")),
            (&[("token", "x")], None),
        ];
        for (pairs, want) in cases {
            let connection = CallContext { token: Some("stale".into()), ..CallContext::default() };
            let context = from_headers(&headers(pairs), connection).unwrap();
            assert_eq!(context.token.as_deref(), want, "{pairs:?}");
            assert!(context.from_gateway);
        }
    }

    #[test]
    fn parses_grpc_timeouts() {
        assert_eq!(parse_timeout(b"1S"), Some(Duration::from_secs(1)));
        assert_eq!(parse_timeout(b"20m"), Some(Duration::from_millis(20)));
        assert_eq!(parse_timeout(b"99999999999999999999S"), None);
        assert_eq!(parse_timeout(b"18446744073709551615H"), Some(Duration::from_secs(u64::MAX)));
        for bad in ["S", "1", "x", "1s", "-1S", "+1S"] {
            assert_eq!(parse_timeout(bad.as_bytes()), None, "{bad}");
        }
        assert!(from_headers(&headers(&[("grpc-timeout", "x")]), CallContext::default()).is_err());
    }
}
