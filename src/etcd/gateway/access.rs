//! Keeps web pages away from a port, unless their origin is allowed.
//!
//! A browser sends a page's requests to any address, with the user's client certificate. It also sends
//! them to a host name that the page's owner has pointed at this server (DNS rebinding, CVE-2018-1099).
//! The server uses neither cookies nor HTTP authentication.

use std::{net::IpAddr, rc::Rc};

use futures::future::LocalBoxFuture;
use hyper::{
    Request, Response, StatusCode,
    header::{self, HeaderMap, HeaderValue},
};
use tripod_net::transport::service::{CallContext, HttpBody, HttpHandler};

use crate::{
    config::{Config, Url},
    etcd::http::response,
};

/// The web pages and host names that a port accepts. By default, only its own pages.
#[derive(Clone, Debug, Default)]
pub(crate) struct BrowserAccess {
    /// `--cors`.
    origins: Vec<String>,
    /// `--host-whitelist`: the host names of cleartext requests. `*` or an empty list allows all.
    hosts: Vec<String>,
    /// Replaces an empty `hosts` on a loopback port: the names that are allowed besides local ones.
    /// A page that forges its `User-Agent` differs from other clients only in its host name.
    advertised: Option<Vec<String>>,
    /// Whether the store backs a Kubernetes cluster, for which even anonymous access is too much.
    backs_kubernetes: bool,
}

/// Strips the port from a Host header value.
fn host_name(host: &str) -> &str {
    if let Some(rest) = host.strip_prefix('[') {
        return rest.split_once(']').map_or(host, |(name, _)| name);
    }
    match host.split_once(':') {
        Some((name, port)) if !port.contains(':') => name,
        _ => host,
    }
}

fn contains(list: &[String], name: &str) -> bool {
    list.iter().any(|entry| entry.trim_end_matches('/').eq_ignore_ascii_case(name))
}

/// Returns whether `name` is safe from DNS rebinding: an IP address, a single label or
/// `*.localhost`.
fn is_local_host(name: &str) -> bool {
    name.parse::<IpAddr>().is_ok() || !name.contains('.') || name.ends_with(".localhost")
}

/// Returns whether a request says that it comes from a browser.
pub(crate) fn is_browser(headers: &HeaderMap) -> bool {
    headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}

impl BrowserAccess {
    /// Returns the access to a member's client port.
    pub(crate) fn from_config(config: &Config) -> Self {
        Self::new(config, config.listen_client_urls.iter().chain(&config.listen_client_http_urls))
    }

    /// Returns the access to the port that listens on `urls`.
    pub(crate) fn new<'a>(config: &Config, urls: impl IntoIterator<Item = &'a Url>) -> Self {
        let is_loopback = urls.into_iter().all(|url| url.scheme().is_secure() || url.is_local());
        let advertised = config.advertise_client_urls.iter().map(|url| url.host().to_owned());
        Self {
            origins: config.cors.clone(),
            hosts: config.host_whitelist.clone(),
            advertised: (is_loopback && config.host_whitelist.is_empty())
                .then(|| advertised.collect()),
            backs_kubernetes: !config.orchestrator.listen.is_empty(),
        }
    }

    /// Returns a handler that passes the accepted requests on to `inner`.
    pub(crate) fn guard(&self, inner: Rc<dyn HttpHandler>) -> Rc<dyn HttpHandler> {
        Rc::new(Guard { access: self.clone(), inner })
    }

    /// Returns the origin that may read the response, if any but the server's own, or the rejection.
    pub(crate) fn check<B>(
        &self,
        request: &Request<B>,
        is_tls: bool,
        has_certificate: bool,
    ) -> Result<Option<HeaderValue>, Box<Response<HttpBody>>> {
        let headers = request.headers();
        let text = |name| headers.get(name).map(|it| it.to_str().unwrap_or("?"));
        let host =
            || request.uri().authority().map(|it| it.as_str()).or(text("host")).unwrap_or_default();
        let reject = |status, text: String| Err(Box::new(response::text(status, &text)));
        let is_listed = || contains(&self.hosts, host_name(host()));
        let is_allowed = || match &self.advertised {
            Some(names) => is_local_host(host_name(host())) || contains(names, host_name(host())),
            None => self.hosts.is_empty() || contains(&self.hosts, "*") || is_listed(),
        };
        if !(is_tls || is_allowed()) {
            let name = host_name(host());
            return reject(
                StatusCode::MISDIRECTED_REQUEST,
                format!(
                    "host {name:?} is not allowed; use an allowed host name, use https, or list it with \
                     all other names, as in --host-whitelist localhost,127.0.0.1,NAME"
                ),
            );
        }
        if contains(&self.origins, "*") && !has_certificate && !self.backs_kubernetes {
            return Ok(Some(HeaderValue::from_static("*")));
        }
        if !headers.contains_key(header::ORIGIN) && !is_browser(headers) {
            return Ok(None);
        }
        let own = format!("{}://{}", if is_tls { "https" } else { "http" }, host());
        // Browsers omit the origin from reads of their own pages, from links, and from the images and
        // scripts of other pages.
        let is_embedded = matches!(text("sec-fetch-site"), Some("cross-site" | "same-site"))
            && text("sec-fetch-dest") != Some("document");
        let origin = text("origin").unwrap_or(if is_embedded { "null" } else { &own });
        if contains(&self.origins, origin) {
            Ok(headers.get(header::ORIGIN).cloned())
        } else if origin == own && (is_tls || is_local_host(host_name(host())) || is_listed()) {
            Ok(None)
        } else {
            reject(
                StatusCode::FORBIDDEN,
                format!(
                    "requests from pages of {origin:?} are not allowed; add that origin to --cors"
                ),
            )
        }
    }
}

struct Guard {
    access: BrowserAccess,
    inner: Rc<dyn HttpHandler>,
}

impl HttpHandler for Guard {
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        let origin = match self.access.check(&request, context.is_tls, context.has_certificate) {
            Ok(None) if !is_browser(request.headers()) => {
                return self.inner.handle(request, context);
            }
            Ok(origin) => origin,
            Err(rejection) => return Box::pin(std::future::ready(*rejection)),
        };
        let pending = self.inner.handle(request, context);
        Box::pin(async move {
            let mut response = pending.await;
            let Some(origin) = origin else {
                // Over cleartext, a browser does not say that another page embeds the response.
                let policy = HeaderValue::from_static("same-origin");
                response.headers_mut().insert("cross-origin-resource-policy", policy);
                return response;
            };
            response.headers_mut().extend([
                (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin),
                (
                    header::ACCESS_CONTROL_ALLOW_METHODS,
                    HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
                ),
                (
                    header::ACCESS_CONTROL_ALLOW_HEADERS,
                    HeaderValue::from_static("accept, content-type, authorization"),
                ),
            ]);
            response
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(origins: &[&str], hosts: &[&str]) -> BrowserAccess {
        let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        BrowserAccess { origins: list(origins), hosts: list(hosts), ..BrowserAccess::default() }
    }

    /// Returns the origin that may read, or the status. A request with TLS has a certificate.
    fn check(access: &BrowserAccess, is_tls: bool, headers: &[(&str, &str)]) -> String {
        let request = headers
            .iter()
            .fold(Request::get("/kv/a"), |it, (name, value)| it.header(*name, *value));
        match access.check(&request.body(()).unwrap(), is_tls, is_tls) {
            Ok(origin) => origin.map(|it| it.to_str().unwrap().to_owned()).unwrap_or_default(),
            Err(rejection) => rejection.status().as_str().to_owned(),
        }
    }

    /// CVE-2018-1099: DNS rebinding.
    #[test]
    fn hosts_are_compared_without_their_port() {
        let cases: [(&str, &[&str], &str); 7] = [
            ("evil.example:2379", &[], ""),
            ("evil.example:2379", &["*"], ""),
            ("evil.example:2379", &["localhost"], "421"),
            ("localhost", &["a", "LOCALHOST"], ""),
            ("[::1]:2379", &["::1"], ""),
            ("::1", &["::1"], ""),
            ("", &["localhost"], "421"),
        ];
        for (host, whitelist, want) in cases {
            assert_eq!(check(&access(&[], whitelist), false, &[("host", host)]), want, "{host}");
        }
    }

    /// CVE-2018-1099: DNS rebinding.
    #[test]
    fn rejects_rebindable_hosts_without_tls() {
        for (host, want) in [
            ("127.0.0.1:2379", ""),
            ("[::1]:2379", ""),
            ("box:2379", ""),
            ("evil.example:2379", "403"),
        ] {
            for browser in [("origin", &*format!("http://{host}")), ("user-agent", "Mozilla/5.0")] {
                let headers = [("host", host), browser];
                assert_eq!(check(&access(&[], &["*"]), false, &headers), want, "{headers:?}");
                assert_eq!(check(&access(&[], &[host_name(host)]), false, &headers), "");
            }
        }
    }

    #[test]
    fn loopback_port_allows_only_local_and_advertised_names() {
        for (listen, whitelist, host, want) in [
            ("http://127.0.0.1:1", "", "page.example:1", "421"),
            ("http://[::1]:1,https://0.0.0.0:2", "", "page.example", "421"),
            ("http://localhost:1", "", "store.example:1", ""),
            ("http://localhost:1", "", "localhost:1", ""),
            ("http://localhost:1", "*", "page.example", ""),
            ("http://127.0.0.1:1,http://10.0.0.1:1", "", "balancer.example", ""),
        ] {
            let config = Config {
                listen_client_urls: listen.parse().unwrap(),
                advertise_client_urls: "http://store.example:1".parse().unwrap(),
                host_whitelist: whitelist.split_terminator(',').map(str::to_owned).collect(),
                ..Config::default()
            };
            let access = BrowserAccess::from_config(&config);
            assert_eq!(check(&access, false, &[("host", host)]), want, "{listen} {host}");
        }
    }

    #[test]
    fn other_pages_need_an_allowed_origin() {
        let host = ("host", "10.0.0.1:2379");
        let page = [host, ("origin", "http://a.example")];
        let cases: [(&[&str], &str); 4] = [
            (&[], "403"),
            (&["http://b"], "403"),
            (&["http://A.example/"], "http://a.example"),
            (&["*"], "*"),
        ];
        for (origins, want) in cases {
            assert_eq!(check(&access(origins, &[]), false, &page), want, "{origins:?}");
        }
        for (destination, want) in [("image", "403"), ("iframe", "403"), ("document", "")] {
            let headers = [
                host,
                ("user-agent", "Mozilla/5.0"),
                ("sec-fetch-site", "cross-site"),
                ("sec-fetch-dest", destination),
            ];
            assert_eq!(check(&access(&[], &[]), false, &headers), want, "{destination}");
        }
    }

    #[test]
    fn client_certificate_requires_same_origin() {
        let from = |origins, origin| {
            check(&access(origins, &[]), true, &[("host", "10.0.0.1:2379"), ("origin", origin)])
        };
        assert_eq!(from(&["*"], "https://10.0.0.1:2379"), "");
        let http2 = Request::post("https://b:2379/v3/kv/put").header("origin", "https://b:2379");
        assert!(access(&["*"], &[]).check(&http2.body(()).unwrap(), true, true).is_ok());
        for origin in ["https://a.example", "https://10.0.0.1", "http://10.0.0.1:2379", "null"] {
            assert_eq!(from(&["*"], origin), "403", "{origin}");
        }
        assert_eq!(from(&["https://a.example"], "https://a.example"), "https://a.example");
    }
}
