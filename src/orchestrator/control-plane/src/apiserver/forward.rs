//! Relays a request to another server and streams its response, including protocol upgrades.

use std::io;

use http_body_util::BodyExt as _;
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    body::Incoming,
    header::{CONNECTION, HOST, HeaderName, HeaderValue, UPGRADE},
};
use hyper_util::rt::TokioIo;
use tripod_kube_api::status::Status;

use super::{Body, RequestContext};

/// Headers that apply to one connection only. Source: RFC 9110, section 7.6.1.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "expect",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];
/// Prefixes of the headers that name a user. A client must not set them for the other server.
const IDENTITY_PREFIXES: [&str; 2] = ["impersonate-", "x-remote-"];

/// Removes the hop-by-hop headers, except that an upgrade is passed on if `may_upgrade`.
fn strip_hop_by_hop(headers: &mut HeaderMap, may_upgrade: bool) {
    let upgrade = headers.get(UPGRADE).filter(|_| may_upgrade).cloned();
    let listed = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed: Vec<String> =
        listed.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect();
    for name in HOP_BY_HOP.into_iter().chain(listed.iter().map(String::as_str)) {
        headers.remove(name);
    }
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    }
}

impl RequestContext {
    /// Returns the request for another server, at `path`. Authentication has removed the token.
    pub(super) fn forwarded_request(&mut self, path: &str) -> Result<Request<Body>, Status> {
        let uri = match self.query.raw() {
            "" => path.to_owned(),
            query => format!("{path}?{query}"),
        };
        let mut request = Request::new(self.body.take().unwrap_or_default());
        *request.method_mut() = self.method.clone();
        *request.uri_mut() =
            uri.parse().map_err(|_| Status::bad_request("the path is not a valid URI"))?;
        let is_forwarded = |name: &HeaderName| {
            name != HOST
                && !IDENTITY_PREFIXES.iter().any(|prefix| name.as_str().starts_with(prefix))
        };
        for (name, value) in self.headers.iter().filter(|(name, _)| is_forwarded(name)) {
            request.headers_mut().append(name, value.clone());
        }
        strip_hop_by_hop(request.headers_mut(), self.upgrade.is_some());
        Ok(request)
    }

    /// Returns the other server's response for the client. After an upgrade, the two connections
    /// are joined.
    pub(super) fn relay(self, mut response: Response<Incoming>) -> Result<Response<Body>, Status> {
        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        strip_hop_by_hop(response.headers_mut(), is_upgrade);
        if !is_upgrade {
            return Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()));
        }
        let unrequested = || Status::unavailable("the server switched protocols unasked");
        let (take_over, upgraded) =
            (self.upgrade.ok_or_else(unrequested)?, hyper::upgrade::on(&mut response));
        take_over(Box::new(move |mut client| {
            Box::pin(async move {
                if let Ok(server) = upgraded.await {
                    // Both connections are closed afterward, whatever the result.
                    let _ =
                        tokio::io::copy_bidirectional(&mut client, &mut TokioIo::new(server)).await;
                }
            })
        }));
        Ok(response.map(|_| Body::default()))
    }
}
