//! The options of lists and watches, and their validation.
//!
//! Source: <https://kubernetes.io/docs/reference/using-api/api-concepts/#resource-versions>.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use tripod_kube_api::status::{FieldError, Status};
use tripod_storage::Revision;

use super::target::Query;

const MATCH: &str = "resourceVersionMatch";
const INITIAL_EVENTS: &str = "sendInitialEvents";
const NOT_OLDER: &str = "NotOlderThan";

/// The state that a read returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Version {
    /// One that includes every acknowledged write.
    #[default]
    Latest,
    /// Whatever this member has.
    Any,
    NotOlderThan(Revision),
    Exact(Revision),
}

impl Version {
    /// Parses `resourceVersion` alone.
    pub(super) fn parse(query: &Query) -> Result<Self, Status> {
        match query.number("resourceVersion")? {
            None => Ok(Self::Latest),
            Some(0) => Ok(Self::Any),
            Some(revision @ 1..) => Ok(Self::NotOlderThan(revision)),
            Some(_) => Err(Status::bad_request("resourceVersion must not be negative")),
        }
    }
}

/// Position of the next page of a list.
#[derive(Clone, Debug)]
pub(super) struct ContinueToken {
    /// `None` continues in the latest state, after the list's revision has been compacted.
    pub(super) revision: Option<Revision>,
    pub(super) start: String,
}

impl ContinueToken {
    pub(super) fn encode(&self) -> String {
        let revision = self.revision.unwrap_or(-1);
        let token = json!({ "v": "meta.k8s.io/v1", "rv": revision, "start": self.start });
        URL_SAFE_NO_PAD.encode(token.to_string())
    }

    fn parse(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
        let revision = Some(value["rv"].as_i64()?).filter(|revision| *revision > 0);
        Some(Self { revision, start: value["start"].as_str()?.to_owned() })
    }
}

/// What a list returns, apart from its selectors.
#[derive(Debug, Default)]
pub(super) struct ListOptions {
    pub(super) version: Version,
    /// The most objects in a page, or 0 for no limit.
    pub(super) limit: i64,
    /// The first key, unless this is the first page.
    pub(super) start: Option<String>,
    /// Whether the client gets a token for the next page, so that this one may end early.
    pub(super) is_paged: bool,
}

impl ListOptions {
    /// Returns whether a page with `count` objects of `bytes` is complete.
    pub(super) fn is_full(&self, count: usize, bytes: usize) -> bool {
        /// Clients hold a page whole, and choose the limit for objects of ordinary size.
        const PAGE_BYTES: usize = 16 << 20;
        let has_count = i64::try_from(count).is_ok_and(|count| count >= self.limit);
        self.limit > 0 && (has_count || self.is_paged && bytes >= PAGE_BYTES)
    }

    pub(super) fn parse(query: &Query) -> Result<Self, Status> {
        let (limit, token) = (query.number("limit")?.unwrap_or(0).max(0), query.get("continue"));
        let (mode, requested) = (query.get(MATCH), query.get("resourceVersion"));
        forbid(INITIAL_EVENTS, query.has(INITIAL_EVENTS), "for list")?;
        if !mode.is_empty() {
            forbid(MATCH, requested.is_empty(), "unless resourceVersion is provided")?;
            forbid(MATCH, !token.is_empty(), "when continue is provided")?;
            check_match(mode, &["Exact", NOT_OLDER, ""])?;
            forbid(MATCH, mode == "Exact" && requested == "0", "for resourceVersion \"0\"")?;
        }
        let version = match Version::parse(query)? {
            Version::NotOlderThan(_) if !token.is_empty() => {
                let reason = "specifying resource version is not allowed when using continue";
                return Err(Status::bad_request(reason));
            }
            Version::NotOlderThan(revision) if mode == "Exact" || mode.is_empty() && limit > 0 => {
                Version::Exact(revision)
            }
            version => version,
        };
        if token.is_empty() {
            return Ok(Self { version, limit, ..Self::default() });
        }
        let ContinueToken { revision, start } =
            ContinueToken::parse(token).ok_or_else(bad_token)?;
        let version = revision.map_or(Version::Latest, Version::Exact);
        Ok(Self { version, limit, start: Some(start), is_paged: false })
    }
}

pub(super) fn bad_token() -> Status {
    Status::bad_request("continue key is not valid")
}

/// Where a watch starts, and what it sends besides changes.
#[derive(Debug)]
pub(super) struct WatchOptions {
    /// The state that it starts from. It is never `Exact`.
    pub(super) version: Version,
    /// Whether the objects of that state are sent first.
    pub(super) sends_state: bool,
    pub(super) has_bookmarks: bool,
    pub(super) timeout: Option<Duration>,
}

impl WatchOptions {
    pub(super) fn parse(query: &Query) -> Result<Self, Status> {
        query.number("limit")?;
        let timeout_s = query.number("timeoutSeconds")?.filter(|seconds| *seconds > 0);
        let (mode, is_explicit) = (query.get(MATCH), query.has(INITIAL_EVENTS));
        forbid(INITIAL_EVENTS, is_explicit && mode.is_empty(), "without resourceVersionMatch")?;
        if !mode.is_empty() {
            forbid(MATCH, !is_explicit, "for watch unless sendInitialEvents is provided")?;
            forbid(MATCH, !query.get("continue").is_empty(), "when continue is provided")?;
            check_match(mode, &[NOT_OLDER])?;
        }
        let version = Version::parse(query)?;
        let is_default = !is_explicit && matches!(version, Version::Latest | Version::Any);
        Ok(Self {
            version,
            sends_state: is_default || query.is_true(INITIAL_EVENTS),
            has_bookmarks: query.is_true("allowWatchBookmarks"),
            timeout: timeout_s.map(|seconds| Duration::from_secs(seconds.unsigned_abs())),
        })
    }
}

fn invalid(error: FieldError) -> Status {
    Status::invalid_kind("meta.k8s.io", "ListOptions", "", &[error])
}

fn forbid(field: &str, is_violated: bool, when: &str) -> Result<(), Status> {
    if !is_violated {
        return Ok(());
    }
    Err(invalid(FieldError::forbidden(field, &format!("{field} is forbidden {when}"))))
}

fn check_match(mode: &str, supported: &[&str]) -> Result<(), Status> {
    if supported.contains(&mode) {
        return Ok(());
    }
    Err(invalid(FieldError::unsupported(MATCH, mode, supported)))
}
