//! Parsing of request paths and query strings.

use hyper::Method;
use tripod_kube_api::{catalog::Catalog, kinds::Resource, status::Status};

use crate::authz::Action;

/// The object or collection that a request addresses.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) resource: Resource,
    /// Empty for all namespaces and for cluster-scoped resources.
    pub(super) namespace: String,
    /// Empty for a collection.
    pub(super) name: String,
    pub(super) subresource: String,
    /// The path after a `proxy` subresource, still percent-encoded. Empty, or starts with a slash.
    pub(super) proxy_path: String,
    /// Whether the path has the deprecated prefix `watch/`, which some clients still use.
    is_watch_path: bool,
}

impl Target {
    /// Parses a path under `/api/v1/` or `/apis/GROUP/VERSION/`. Returns `None` for other paths.
    pub(super) fn parse(catalog: &Catalog, path: &str) -> Option<Result<Self, Status>> {
        let (group, version, rest) = if let Some(rest) = path.strip_prefix("/api/") {
            let (version, rest) = rest.split_once('/')?;
            ("", version, rest)
        } else {
            let (group, rest) = path.strip_prefix("/apis/")?.split_once('/')?;
            let (version, rest) = rest.split_once('/')?;
            (group, version, rest)
        };
        if rest.is_empty() {
            return None;
        }
        let (rest, proxy_path) = if group.is_empty() { split_proxy_path(rest) } else { (rest, "") };
        let parts: Result<Vec<String>, Status> =
            rest.trim_end_matches('/').split('/').map(decode).collect();
        let target = parts.and_then(|parts| Self::from_segments(catalog, group, version, &parts));
        Some(target.map(|target| Self { proxy_path: proxy_path.to_owned(), ..target }))
    }

    fn from_segments(
        catalog: &Catalog,
        group: &str,
        version: &str,
        parts: &[String],
    ) -> Result<Self, Status> {
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let (is_watch_path, parts) = split_watch_prefix(&parts);
        let (namespace, rest) = match parts {
            // The next segment is a namespaced resource, unless it is a subresource of the
            // Namespace.
            ["namespaces", namespace, segment, rest @ ..]
                if !["status", "finalize"].contains(segment) =>
            {
                (*namespace, [&[*segment], rest].concat())
            }
            _ => ("", parts.to_vec()),
        };
        let plural = rest.first().copied().unwrap_or_default();
        let resource = catalog.find(group, version, plural).ok_or_else(Status::no_such_path)?;
        if !namespace.is_empty() && !resource.is_namespaced || rest.len() > 3 {
            return Err(Status::no_such_path());
        }
        let name = rest.get(1).copied().unwrap_or_default();
        let subresource = rest.get(2).copied().unwrap_or_default();
        if subresource == "resize" && resource.builtin_kind() == "Pod" {
            let message = "pods cannot be resized in place; replace the pod instead".to_owned();
            return Err(Status { message, ..Status::no_such_path() });
        }
        let is_known =
            subresource.is_empty() || resource.has_subresource(subresource) && !is_watch_path;
        if !is_known || resource.is_namespaced && namespace.is_empty() && !name.is_empty() {
            return Err(Status::no_such_path());
        }
        let [namespace, name, subresource] = [namespace, name, subresource].map(str::to_owned);
        Ok(Self {
            resource: resource.clone(),
            namespace,
            name,
            subresource,
            proxy_path: String::new(),
            is_watch_path,
        })
    }

    /// Returns whether the response is relayed from a container or another server.
    pub(super) fn is_stream(&self) -> bool {
        ["attach", "exec", "log", "portforward", "proxy"].contains(&self.subresource.as_str())
    }

    /// Returns the verb that is authorized, logged and executed, or an empty string if there is none.
    pub(super) fn verb(&self, method: &Method, query: &Query) -> &'static str {
        verb(method, query, &self.name, self.is_watch_path)
    }

    /// Returns the authorization attributes of the request.
    pub(super) fn action<'a>(&'a self, method: &Method, query: &'a Query) -> Action<'a> {
        Action {
            verb: self.verb(method, query),
            group: &self.resource.group,
            resource: &self.resource.plural,
            subresource: &self.subresource,
            // As in Kubernetes, a RoleBinding also applies to its own Namespace object.
            namespace: match self.resource.builtin_kind() {
                "Namespace" => &self.name,
                _ => &self.namespace,
            },
            name: &self.name,
            field_selector: query.get("fieldSelector"),
            label_selector: query.get("labelSelector"),
        }
    }
}

/// Returns whether the segments after the version start with `watch/`, and the other segments.
pub(super) fn split_watch_prefix<'a, 's>(segments: &'a [&'s str]) -> (bool, &'a [&'s str]) {
    match segments {
        ["watch", rest @ ..] if !rest.is_empty() => (true, rest),
        all => (false, all),
    }
}

/// Returns the authorization verb of a resource request.
pub(super) fn verb(
    method: &Method,
    query: &Query,
    name: &str,
    is_watch_path: bool,
) -> &'static str {
    let has_name = !name.is_empty();
    match *method {
        Method::GET | Method::HEAD if is_watch_path => "watch",
        _ if is_watch_path => "",
        Method::GET | Method::HEAD if has_name => "get",
        Method::GET | Method::HEAD if query.is_true("watch") => "watch",
        Method::GET | Method::HEAD => "list",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE if has_name => "delete",
        Method::DELETE => "deletecollection",
        _ => "",
    }
}

/// Splits a path of the core group after its `proxy` subresource, if it has one.
fn split_proxy_path(path: &str) -> (&str, &str) {
    let position = if path.starts_with("namespaces/") { 4 } else { 2 };
    if path.split('/').nth(position) != Some("proxy") {
        return (path, "");
    }
    path.split_at(path.match_indices('/').nth(position).map_or(path.len(), |(index, _)| index))
}

/// Percent-decodes a path segment.
fn decode(part: &str) -> Result<String, Status> {
    // Malformed escapes pass through unchanged; each valid one shortens the input by two bytes.
    percent_encoding::percent_decode_str(part)
        .decode_utf8()
        .ok()
        .filter(|decoded| decoded.len() + 2 * part.matches('%').count() == part.len())
        .map(String::from)
        .ok_or_else(|| Status::bad_request("the path is not UTF-8"))
}

/// Interprets the values of `dryRun` in a query or in options. Returns the first invalid one.
pub(super) fn dry_run<'a>(mut modes: impl Iterator<Item = &'a str>) -> Result<bool, &'a str> {
    modes.try_fold(false, |_, mode| if mode == "All" { Ok(true) } else { Err(mode) })
}

/// The query parameters of a request, and their encoded form.
#[derive(Clone, Debug, Default)]
pub(super) struct Query(Vec<(String, String)>, String);

impl Query {
    pub(super) fn parse(text: &str) -> Self {
        Self(form_urlencoded::parse(text.as_bytes()).into_owned().collect(), text.to_owned())
    }

    /// Returns the query string as it was sent.
    pub(super) fn raw(&self) -> &str {
        &self.1
    }

    /// Returns the first value of a parameter, or an empty string if it is missing.
    pub(super) fn get(&self, key: &str) -> &str {
        self.0.iter().find(|(name, _)| name == key).map_or("", |(_, value)| value)
    }

    /// Returns whether a parameter is given, even if it is empty.
    pub(super) fn has(&self, key: &str) -> bool {
        self.all(key).next().is_some()
    }

    /// Returns all values of a parameter.
    pub(super) fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Parses a boolean parameter. As in Kubernetes, every value is true except `0` and `false` in
    /// any case; Python clients send `False`.
    pub(super) fn is_true(&self, key: &str) -> bool {
        let mut values = self.all(key);
        values.next().is_some_and(|value| !value.eq_ignore_ascii_case("false") && value != "0")
    }

    /// Returns whether the request is a dry run, or the first invalid value of `dryRun`.
    pub(super) fn dry_run(&self) -> Result<bool, &str> {
        dry_run(self.all("dryRun"))
    }

    /// Parses an optional integer parameter.
    pub(super) fn number(&self, key: &str) -> Result<Option<i64>, Status> {
        let value = self.get(key);
        if value.is_empty() {
            return Ok(None);
        }
        let invalid =
            |_| Status::bad_request(format!("strconv.ParseInt: parsing {value:?}: invalid syntax"));
        value.parse().map(Some).map_err(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str) -> Option<String> {
        let target = Target::parse(&Catalog::builtin(), path)?.ok()?;
        let Target { resource, namespace, name, subresource, proxy_path, .. } = target;
        Some(format!("{} {namespace} {name} {subresource}{proxy_path}", resource.plural))
    }

    #[test]
    fn parses_paths() {
        for (path, want) in [
            ("/api/v1/pods", "pods   "),
            ("/api/v1/namespaces/a/pods/p/log", "pods a p log"),
            ("/api/v1/namespaces/a", "namespaces  a "),
            ("/api/v1/namespaces/a/finalize", "namespaces  a finalize"),
            ("/apis/apps/v1/namespaces/a/deployments/d", "deployments a d "),
            ("/api/v1/namespaces/a/pods/p:80/proxy/a%20b/", "pods a p:80 proxy/a%20b/"),
            ("/api/v1/namespaces/a/pods/proxy", "pods a proxy "),
            ("/api/v1/nodes/n/proxy", "nodes  n proxy"),
            ("/api/v1/watch/namespaces/a/pods/p", "pods a p "),
            ("/api/v1/nodes/n%2F1", "nodes  n/1 "),
        ] {
            assert_eq!(target(path).as_deref(), Some(want), "{path}");
        }
        for invalid in [
            "/api/v1",
            "/api/v1/",
            "/api/v1/pods/p",
            "/api/v1/watch/namespaces/a/pods/p/exec",
            "/api/v1/nodes/%zz",
            "/api/v1/nodes/%ff",
            "/api/v1/namespaces/a/nodes",
            "/apis/apps/v1/nothing",
        ] {
            assert_eq!(target(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn parses_queries() {
        let query = Query::parse("watch=1&command=a&command=b%20c&limit=x&labelSelector=a%3Db");
        assert!(query.is_true("watch") && !query.is_true("follow"));
        assert_eq!(query.all("command").collect::<Vec<_>>(), ["a", "b c"]);
        assert!(query.number("limit").is_err() && query.number("gone").unwrap().is_none());
        assert_eq!(query.get("labelSelector"), "a=b");
        for (value, want) in [("False", false), ("FALSE", false), ("0", false), ("True", true)] {
            assert_eq!(Query::parse(&format!("watch={value}")).is_true("watch"), want, "{value}");
        }
    }
}
