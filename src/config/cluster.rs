//! Parses and validates `--initial-cluster` (`name=url,name=url,...`).

use std::{collections::BTreeMap, fmt, net::ToSocketAddrs, str::FromStr};

use super::url::{Url, UrlError, Urls};

/// Names and peer URLs of the initial members. A name is repeated for each of its URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialCluster(BTreeMap<String, Urls>);

/// An invalid `--initial-cluster`. The messages match etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the variants")]
pub enum ClusterError {
    #[error("error setting up initial cluster: {0}")]
    Url(UrlError),
    #[error("error setting up initial cluster: empty URL given for {0:?}")]
    EmptyUrl(String),
    #[error("initial cluster unset and no discovery URL found")]
    Unset,
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NoLocalName(String),
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    #[error(
        "--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={advertised}"
    )]
    NotAdvertised { missing: String, advertised: String },
    #[error(
        "--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={initial}"
    )]
    NotInCluster { missing: String, initial: String },
}

impl InitialCluster {
    /// Creates a single-member cluster.
    #[must_use]
    pub fn single(name: &str, peer_urls: Urls) -> Self {
        Self(BTreeMap::from([(name.to_owned(), peer_urls)]))
    }

    /// Returns the members sorted by name.
    pub fn members(&self) -> impl Iterator<Item = (&str, &Urls)> {
        self.0.iter().map(|(name, urls)| (name.as_str(), urls))
    }

    /// Returns the peer URLs of a member.
    #[must_use]
    pub fn peer_urls(&self, name: &str) -> Option<&Urls> {
        self.0.get(name)
    }

    /// Adds the members of `other`.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.members().map(|(name, urls)| (name.to_owned(), urls.clone())));
    }

    /// Returns the number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks that the member `name` is listed with the URLs in `advertised`, and that no URL is
    /// shared by two members. As in etcd, URLs are equal if their hosts resolve to the same
    /// address.
    ///
    /// # Errors
    /// Fails if the member is missing, its URLs differ, or a URL is duplicated.
    pub fn check_local(&self, name: &str, advertised: &Urls) -> Result<(), ClusterError> {
        if self.is_empty() {
            return Err(ClusterError::Unset);
        }
        let Some(local) = self.peer_urls(name) else {
            return Err(ClusterError::NoLocalName(name.to_owned()));
        };
        self.check_duplicates()?;
        let equal = local.len() == advertised.len()
            && local.iter().all(|url| advertised.iter().any(|other| same_address(url, other)));
        if equal {
            return Ok(());
        }
        let missing = |urls: &Urls, other: &Urls, prefix: &str| {
            let parts: Vec<String> = urls
                .iter()
                .filter(|url| !other.contains(url))
                .map(|url| format!("{prefix}{url}"))
                .collect();
            parts.join(",")
        };
        let not_advertised = missing(local, advertised, &format!("{name}="));
        if not_advertised.is_empty() {
            return Err(ClusterError::NotInCluster {
                missing: missing(advertised, local, ""),
                initial: Self::single(name, local.clone()).to_string(),
            });
        }
        Err(ClusterError::NotAdvertised {
            missing: not_advertised,
            advertised: advertised.to_string(),
        })
    }

    /// Checks that no URL belongs to two members.
    ///
    /// # Errors
    /// Returns [`ClusterError::DuplicateUrl`] if a URL is shared.
    pub fn check_duplicates(&self) -> Result<(), ClusterError> {
        let mut seen = std::collections::BTreeSet::new();
        for url in self.0.values().flatten() {
            if !seen.insert(url) {
                return Err(ClusterError::DuplicateUrl(self.to_string()));
            }
        }
        Ok(())
    }
}

/// Returns whether the URLs are identical, or have the same scheme and port and resolve to the same
/// first address.
fn same_address(a: &Url, b: &Url) -> bool {
    if a == b {
        return true;
    }
    if a.scheme() != b.scheme() || a.port() != b.port() || a.scheme().is_unix() {
        return false;
    }
    let resolve = |url: &Url| {
        let mut addrs: Vec<_> = url.authority().to_socket_addrs().ok()?.collect();
        addrs.sort_by_key(|address| !address.is_ipv4());
        addrs.first().copied()
    };
    match (resolve(a), resolve(b)) {
        (Some(a), Some(b)) => a == b,
        _ => false,
    }
}

impl FromStr for InitialCluster {
    type Err = ClusterError;

    fn from_str(text: &str) -> Result<Self, ClusterError> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for entry in text.split(',').filter(|entry| !entry.is_empty()) {
            let (name, url) = entry.split_once('=').unwrap_or((entry, ""));
            let (name, url) = (name.trim(), url.trim());
            if url.is_empty() && entry.contains('=') {
                return Err(ClusterError::EmptyUrl(name.to_owned()));
            }
            let url: Url = url.parse().map_err(ClusterError::Url)?;
            members.entry(name.to_owned()).or_default().push(url);
        }
        Ok(Self(members.into_iter().map(|(name, urls)| (name, Urls::new(urls))).collect()))
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut first = true;
        for (name, urls) in self.members() {
            for url in urls {
                if !std::mem::take(&mut first) {
                    f.write_str(",")?;
                }
                write!(f, "{name}={url}")?;
            }
        }
        Ok(())
    }
}

impl serde::Serialize for InitialCluster {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for InitialCluster {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_local_member_and_urls() {
        let cases = [
            ("default=http://localhost:2380", "http://localhost:2380", ""),
            ("default=http://localhost:2380", "http://127.0.0.1:2380", ""),
            ("a=http://b:1,default=http://127.0.0.1:1", "http://127.0.0.1:1", ""),
            ("", "http://localhost:2380", "initial cluster unset and no discovery URL found"),
            (
                "foo=http://localhost:2380",
                "http://localhost:2380",
                "couldn't find local name \"default\" in the initial cluster configuration",
            ),
            (
                "default=http://localhost:2381",
                "http://localhost:2380",
                "--initial-cluster has default=http://localhost:2381 but missing from \
                 --initial-advertise-peer-urls=http://localhost:2380",
            ),
            (
                "default=http://127.0.0.1:1",
                "http://127.0.0.1:1,http://127.0.0.1:2",
                "--initial-advertise-peer-urls has http://127.0.0.1:2 but missing from \
                 --initial-cluster=default=http://127.0.0.1:1",
            ),
            (
                "b=http://127.0.0.1:1,default=http://127.0.0.1:1",
                "http://127.0.0.1:1",
                "initial cluster b=http://127.0.0.1:1,default=http://127.0.0.1:1 has duplicate url",
            ),
        ];
        for (cluster, advertised, want) in cases {
            let cluster: InitialCluster = cluster.parse().unwrap();
            let got = cluster.check_local("default", &advertised.parse().unwrap());
            assert_eq!(got.err().map(|e| e.to_string()).unwrap_or_default(), want, "{cluster}");
        }
    }

    #[test]
    fn rejects_invalid_entries() {
        let cases = [
            (
                "default",
                "error setting up initial cluster: \
                 URL scheme must be http, https, unix, or unixs: ",
            ),
            ("a=", "error setting up initial cluster: empty URL given for \"a\""),
        ];
        for (text, want) in cases {
            assert_eq!(text.parse::<InitialCluster>().unwrap_err().to_string(), want, "{text}");
        }
    }
}
