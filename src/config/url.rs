//! Member URLs in etcd's flag format: `scheme://host:port` without a path.
//!
//! Error messages match etcd (`client/pkg/types`), because operators and tests depend on them.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Maximum number of URLs in a list. It bounds input size and is far above practical needs.
pub const URLS_MAX: usize = 64;

/// An invalid URL or URL list.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The URL is malformed.
    #[error("parse {0:?}: invalid URL")]
    Syntax(String),
    /// The scheme is missing or unsupported.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// The host or port is missing.
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    /// The URL has a path, query or fragment.
    #[error("URL must not contain a path: {0}")]
    Path(String),
    /// A required list is empty.
    #[error("no valid URLs given")]
    Empty,
    /// The list has too many URLs.
    #[error("{0} URLs given, more than {URLS_MAX}")]
    TooMany(usize),
    /// The host of a listen URL is not an IP address.
    #[error("expected IP in URL for binding ({0})")]
    NotAnIp(Url),
    /// An advertised URL has no host.
    #[error("unexpected empty host ({0})")]
    EmptyHost(Url),
}

/// Scheme of a member URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// Cleartext TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// Unix socket.
    Unix,
    /// TLS over a Unix socket.
    Unixs,
}

impl Scheme {
    fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Unix => "unix",
            Self::Unixs => "unixs",
        }
    }

    /// Returns whether the scheme uses TLS.
    #[must_use]
    pub fn is_secure(self) -> bool {
        matches!(self, Self::Https | Self::Unixs)
    }

    /// Returns whether the scheme uses a Unix socket.
    #[must_use]
    pub fn is_unix(self) -> bool {
        matches!(self, Self::Unix | Self::Unixs)
    }
}

/// A member URL. It displays as the original string with the scheme lowercased.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    text: String,
    scheme: Scheme,
    host: String,
    port: u16,
}

impl Url {
    /// Returns the scheme.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns the host name or address without brackets, or the path of a Unix socket.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether only this machine can reach the URL.
    pub(crate) fn is_local(&self) -> bool {
        self.scheme().is_unix()
            || self.host() == "localhost"
            || self.host().parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    }

    /// Returns the TCP port, which is 0 for an OS-assigned port or a Unix socket.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns `host:port` for binding or dialing, with brackets around an IPv6 address.
    #[must_use]
    pub fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Checks that the host is bindable: an IP address, `localhost` or a Unix socket.
    pub(super) fn check_bind(&self) -> Result<(), UrlError> {
        let is_address = self.scheme.is_unix()
            || self.host.is_empty()
            || self.host == "localhost"
            || self.host.parse::<std::net::IpAddr>().is_ok();
        // etcd also rejects an empty host, which Go does not parse as an IP address.
        if is_address && !self.host.is_empty() {
            Ok(())
        } else {
            Err(UrlError::NotAnIp(self.clone()))
        }
    }

    /// Checks that an advertised URL has a host.
    pub(super) fn check_advertise(&self) -> Result<(), UrlError> {
        if self.host.is_empty() && !self.scheme.is_unix() {
            return Err(UrlError::EmptyHost(self.clone()));
        }
        Ok(())
    }
}

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let owned = || text.to_owned();
        if text.contains(|c: char| c.is_control() || c == ' ') {
            return Err(UrlError::Syntax(owned()));
        }
        let Some((scheme_text, rest)) = text.split_once(':') else {
            return Err(UrlError::Scheme(owned()));
        };
        let scheme = match scheme_text.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(UrlError::Scheme(owned())),
        };
        let canonical = format!("{}:{rest}", scheme.name());
        let address = rest.strip_prefix("//").unwrap_or(rest);
        if scheme.is_unix() {
            let host = address.to_owned();
            return Ok(Self { text: canonical, scheme, host, port: 0 });
        }
        if !rest.starts_with("//") {
            return Err(UrlError::HostPort(owned()));
        }
        let (authority, tail) = match address.find(['/', '?', '#']) {
            Some(index) => address.split_at(index),
            None => (address, ""),
        };
        let (host, port) = split_host_port(authority).ok_or_else(|| UrlError::HostPort(owned()))?;
        if !tail.is_empty() {
            return Err(UrlError::Path(owned()));
        }
        Ok(Self { text: canonical, scheme, host: host.to_owned(), port })
    }
}

/// Splits `host:port` or `[v6]:port`. As in Go, an empty port means 0.
fn split_host_port(authority: &str) -> Option<(&str, u16)> {
    let (host, port) = authority.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(inner) => inner.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    let port = if port.is_empty() { 0 } else { port.parse().ok()? };
    Some((host, port))
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A sorted, deduplicated list of URLs, as in etcd. It displays comma-separated.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Urls(Vec<Url>);

impl Urls {
    /// Creates a list, sorting and deduplicating `urls`.
    #[must_use]
    pub fn new(mut urls: Vec<Url>) -> Self {
        urls.sort();
        urls.dedup();
        Self(urls)
    }

    /// Returns the URLs as strings, in order.
    pub fn iter_strs(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(Url::as_str)
    }

    /// Inserts a URL in sorted order, unless it is already present.
    pub fn push(&mut self, url: Url) {
        if let Err(index) = self.0.binary_search(&url) {
            self.0.insert(index, url);
        }
    }
}

impl std::ops::Deref for Urls {
    type Target = [Url];

    fn deref(&self) -> &[Url] {
        &self.0
    }
}

impl<'a> IntoIterator for &'a Urls {
    type Item = &'a Url;
    type IntoIter = std::slice::Iter<'a, Url>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl FromStr for Urls {
    type Err = UrlError;

    /// An empty string parses as an empty list.
    fn from_str(text: &str) -> Result<Self, UrlError> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let urls: Vec<Url> = text.split(',').map(str::parse).collect::<Result<_, _>>()?;
        if urls.len() > URLS_MAX {
            return Err(UrlError::TooMany(urls.len()));
        }
        Ok(Self::new(urls))
    }
}

impl fmt::Display for Urls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, url) in self.0.iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }
            f.write_str(&url.text)?;
        }
        Ok(())
    }
}

impl Serialize for Urls {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Urls {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages from etcd 3.5.1 for `--listen-client-urls=...`.
    #[test]
    fn parse_errors_match_etcd() {
        let cases = [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            (
                "ftp://127.0.0.1:1",
                "URL scheme must be http, https, unix, or unixs: ftp://127.0.0.1:1",
            ),
            (
                "http://127.0.0.1",
                "URL address does not have the form \"host:port\": http://127.0.0.1",
            ),
            ("http://::1:80", "URL address does not have the form \"host:port\": http://::1:80"),
            ("http://127.0.0.1:1/path", "URL must not contain a path: http://127.0.0.1:1/path"),
        ];
        for (text, want) in cases {
            assert_eq!(text.parse::<Url>().unwrap_err().to_string(), want, "{text}");
        }
    }

    #[test]
    fn parses_url_components() {
        let cases = [
            ("http://localhost:2379", "localhost", 2379, "localhost:2379"),
            (" https://[::1]:80", "::1", 80, "[::1]:80"),
            ("HTTP://0.0.0.0:0", "0.0.0.0", 0, "0.0.0.0:0"),
            ("unix:///run/etcd.sock", "/run/etcd.sock", 0, "/run/etcd.sock:0"),
        ];
        for (text, host, port, authority) in cases {
            let url: Url = text.parse().unwrap();
            assert_eq!(
                (url.host(), url.port(), url.authority()),
                (host, port, authority.to_owned()),
                "{text}"
            );
        }
    }

    #[test]
    fn listen_urls_must_be_addresses() {
        let cases = [
            ("http://127.0.0.1:1", true),
            ("http://localhost:1", true),
            ("http://[::]:1", true),
            ("http://example.com:1", false),
            ("http://:1", false),
        ];
        for (text, ok) in cases {
            assert_eq!(text.parse::<Url>().unwrap().check_bind().is_ok(), ok, "{text}");
        }
    }

    #[test]
    fn list_is_sorted_and_deduplicated() {
        let urls: Urls = "http://b:1,http://a:1,http://b:1".parse().unwrap();
        assert_eq!(urls.to_string(), "http://a:1,http://b:1");
        assert_eq!("".parse::<Urls>().unwrap(), Urls::default());
    }
}
