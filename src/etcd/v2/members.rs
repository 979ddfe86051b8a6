//! `/v2/members` and `/v2/machines`.

use hyper::{Method, Response, StatusCode, header};
use serde::Deserialize;
use tripod_net::transport::service::HttpBody;
use tripod_storage::auth::Caller;

use super::{Head, V2, response};
use crate::{
    config::{UrlError, Urls},
    etcd::{
        http::{
            body::{self, BodyError},
            response::{empty, json, plain},
        },
        json::put_string,
    },
    service::{Error, MemberInfo, MembershipError},
};

/// Maximum body size of a member request.
const REQUEST_BYTES_MAX: usize = 64 << 10;

#[derive(Default, Deserialize)]
#[serde(default)]
struct MemberRequest {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
}

impl V2 {
    /// Serves `/v2/members`. `rest` is the path after the next slash.
    pub(super) async fn members(
        &self,
        head: &Head<'_>,
        rest: Option<&[u8]>,
        mut body: HttpBody,
    ) -> Response<HttpBody> {
        // This API identifies nobody, and its client acts as the system.
        if head.method != Method::GET
            && let Err(denied) = self.client.policy().check_admin(&Caller::Anonymous)
        {
            return response::message(StatusCode::FORBIDDEN, &denied.to_string());
        }
        let name = String::from_utf8_lossy(rest.unwrap_or_default()).into_owned();
        match *head.method {
            Method::GET => match name.as_str() {
                "" => self.list(),
                "leader" => self.leader(),
                _ => response::message(StatusCode::NOT_FOUND, "Not found"),
            },
            Method::POST => match peer_urls(head, &mut body).await {
                Ok(urls) => match self.client.member_add(urls, false).await {
                    Ok((_, (added, _))) => json_line(StatusCode::CREATED, member_json(&added)),
                    Err(error) => error_response(&error, &name),
                },
                Err(response) => response,
            },
            Method::DELETE | Method::PUT if name.is_empty() => response::method_not_allowed(""),
            Method::DELETE | Method::PUT => {
                let Some(id) = member_id(&name) else { return no_such_member(&name) };
                let is_removal = head.method == Method::DELETE;
                let result = if is_removal {
                    if let Err(error) = body::with_timeout(body::skip(&mut body)).await {
                        return response::message(StatusCode::BAD_REQUEST, &error.to_string());
                    }
                    self.client.member_remove(id).await
                } else {
                    match peer_urls(head, &mut body).await {
                        Ok(urls) => self.client.member_update(id, urls).await,
                        Err(response) => return response,
                    }
                };
                match result {
                    Ok(_) => empty(StatusCode::NO_CONTENT),
                    Err(Error::Member(MembershipError::NotFound))
                        if is_removal && self.client.node().was_removed(id) =>
                    {
                        let text = format!("Member permanently removed: {id:x}");
                        response::message(StatusCode::GONE, &text)
                    }
                    Err(error) => error_response(&error, &format!("{id:x}")),
                }
            }
            _ => response::method_not_allowed("GET,POST,DELETE,PUT"),
        }
    }

    fn list(&self) -> Response<HttpBody> {
        let mut out = b"{\"members\":[".to_vec();
        for (index, member) in self.client.members().iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            out.extend_from_slice(&member_json(member));
        }
        out.extend_from_slice(b"]}");
        json_line(StatusCode::OK, out)
    }

    fn leader(&self) -> Response<HttpBody> {
        let leader = self.service.leader().0;
        let members = self.client.members();
        match members.iter().find(|member| Some(member.id) == leader) {
            Some(member) => json_line(StatusCode::OK, member_json(member)),
            None => response::message(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        }
    }

    /// Lists the client URLs of all members.
    pub(super) fn machines(&self, head: &Head<'_>) -> Response<HttpBody> {
        if head.method != Method::GET && head.method != Method::HEAD {
            return response::method_not_allowed("GET,HEAD");
        }
        let members = self.client.members();
        let mut urls: Vec<&str> =
            members.iter().flat_map(|member| &member.client_urls).map(String::as_str).collect();
        urls.sort_unstable();
        plain(StatusCode::OK, urls.join(", "))
    }
}

fn json_line(status: StatusCode, mut body: Vec<u8>) -> Response<HttpBody> {
    body.push(b'\n');
    json(status, body)
}

fn member_json(member: &MemberInfo) -> Vec<u8> {
    let mut out = format!("{{\"id\":\"{:x}\",\"name\":", member.id).into_bytes();
    put_string(&mut out, member.name.as_bytes());
    for (name, urls) in [("peerURLs", &member.peer_urls), ("clientURLs", &member.client_urls)] {
        out.extend_from_slice(format!(",\"{name}\":[").as_bytes());
        for (index, url) in urls.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            put_string(&mut out, url.as_bytes());
        }
        out.push(b']');
    }
    out.push(b'}');
    out
}

/// Parses a hexadecimal member ID.
fn member_id(text: &str) -> Option<u64> {
    let is_unsigned = !text.starts_with(['+', '-']);
    u64::from_str_radix(text, 16).ok().filter(|_| is_unsigned)
}

fn no_such_member(name: &str) -> Response<HttpBody> {
    response::message(StatusCode::NOT_FOUND, &format!("No such member: {name}"))
}

fn error_response(error: &Error, name: &str) -> Response<HttpBody> {
    match error {
        Error::Member(MembershipError::PeerUrlExists) => {
            response::message(StatusCode::CONFLICT, "membership: peerURL exists")
        }
        Error::Member(MembershipError::IdExists) => {
            response::message(StatusCode::CONFLICT, "membership: ID exists")
        }
        Error::Member(MembershipError::NotFound) => no_such_member(name),
        other => {
            tracing::warn!(error = %other, "failed to change membership through the v2 API");
            response::message(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error")
        }
    }
}

/// Parses the peer URLs from the request body.
async fn peer_urls(
    head: &Head<'_>,
    body: &mut HttpBody,
) -> Result<Vec<String>, Response<HttpBody>> {
    let content_type = head.headers.get(header::CONTENT_TYPE);
    let content_type = content_type
        .map(|content_type| String::from_utf8_lossy(content_type.as_bytes()).into_owned());
    let mut content_type = content_type.unwrap_or_default();
    if let Some((before, _)) = content_type.split_once(';') {
        content_type = before.to_ascii_lowercase().trim().to_owned();
    }
    if content_type != "application/json" {
        let text = format!("Bad Content-Type {content_type}, accept application/json");
        return Err(response::message(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text));
    }
    let bad_request = |text: &str| response::message(StatusCode::BAD_REQUEST, text);
    let text = match body::with_timeout(body::collect(body, REQUEST_BYTES_MAX)).await {
        Ok(text) => text,
        Err(BodyError::TooLarge(_)) => return Err(bad_request("the request is too large")),
        Err(BodyError::Io(error)) => return Err(bad_request(&error.to_string())),
    };
    // `null` is an empty request, as in Go.
    let request: Option<MemberRequest> = serde_json::from_slice(&text)
        .map_err(|error| bad_request(&format!("invalid character or field in JSON: {error}")))?;
    let urls: Result<Urls, UrlError> =
        request.and_then(|request| request.peer_urls).unwrap_or_default().join(",").parse();
    match urls {
        Ok(urls) if urls.iter_strs().next().is_some() => {
            Ok(urls.iter_strs().map(str::to_owned).collect())
        }
        Ok(_) => Err(bad_request("no valid URLs given")),
        Err(error) => Err(bad_request(&error.to_string())),
    }
}
