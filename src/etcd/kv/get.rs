//! Gets and prefix listings.

use hyper::{
    Response, StatusCode,
    header::{self, HeaderValue},
};
use tripod_net::transport::service::HttpBody;
use tripod_proto::{etcdserverpb as pb, mvccpb::KeyValue};

use super::{Call, Gateway, KvError, KvResult, kv_json, response, set_etag, set_header};

/// Default limit of a listing.
const LIST_KEYS_DEFAULT: i64 = 10_000;

const RANGE: &str = "/etcdserverpb.KV/Range";
const BYTES: HeaderValue = HeaderValue::from_static("application/octet-stream");

impl Gateway {
    /// Returns the value of a key.
    pub(super) async fn kv_get(&self, call: &Call) -> KvResult {
        if call.params.limit.is_some() || call.params.keys_only {
            return Err(KvError::bad_request("limit and keys_only require prefix"));
        }
        let request = pb::RangeRequest {
            key: call.key.clone(),
            revision: call.params.revision.unwrap_or(0),
            serializable: call.params.serializable,
            ..Default::default()
        };
        let range: pb::RangeResponse = self.kv_call(RANGE, &request, &call.context).await?;
        let revision = range.header.map_or(0, |header| header.revision);
        let mut response = match range.kvs.into_iter().next() {
            Some(kv) => value_response(call, kv),
            None => response::text(StatusCode::NOT_FOUND, "no such key"),
        };
        set_header(&mut response, "x-revision", revision);
        Ok(response)
    }

    /// Lists the keys with a prefix.
    pub(super) async fn kv_list(&self, call: &Call) -> KvResult {
        let (key, range_end) = call.range();
        let json = call.wants_json();
        let request = pb::RangeRequest {
            key,
            range_end,
            revision: call.params.revision.unwrap_or(0),
            serializable: call.params.serializable,
            limit: call.params.limit.unwrap_or(LIST_KEYS_DEFAULT),
            keys_only: call.params.keys_only || !json,
            ..Default::default()
        };
        let range: pb::RangeResponse = self.kv_call(RANGE, &request, &call.context).await?;
        let revision = range.header.map_or(0, |header| header.revision);
        let mut body = Vec::new();
        let mut response = if json {
            let (count, more) = (range.count, range.more);
            let head =
                format!("{{\"revision\":{revision},\"count\":{count},\"more\":{more},\"kvs\":[");
            body.extend_from_slice(head.as_bytes());
            for (index, kv) in range.kvs.iter().enumerate() {
                if index > 0 {
                    body.push(b',');
                }
                kv_json::put_pair(&mut body, kv, !call.params.keys_only);
            }
            body.extend_from_slice(b"]}\n");
            response::json(StatusCode::OK, body)
        } else {
            for kv in &range.kvs {
                kv_json::put_line(&mut body, &kv.key);
            }
            response::plain(StatusCode::OK, String::from_utf8_lossy(&body).into_owned())
        };
        set_header(&mut response, "x-revision", revision);
        set_header(&mut response, "x-count", range.count);
        if range.more {
            response.headers_mut().insert("x-more", HeaderValue::from_static("true"));
        }
        Ok(response)
    }
}

/// Builds a response with the value as the body and the metadata as headers.
fn value_response(call: &Call, kv: KeyValue) -> Response<HttpBody> {
    let etag = format!("\"{}\"", kv.mod_revision);
    let if_none_match = call.headers.get(header::IF_NONE_MATCH);
    let is_unmodified =
        if_none_match.is_some_and(|if_none_match| if_none_match.as_bytes() == etag.as_bytes());
    let mut response = if is_unmodified {
        response::empty(StatusCode::NOT_MODIFIED)
    } else if call.wants_json() {
        let mut body = Vec::new();
        kv_json::put_pair(&mut body, &kv, true);
        body.push(b'\n');
        response::json(StatusCode::OK, body)
    } else {
        let mut response = response::full(StatusCode::OK, kv.value);
        response.headers_mut().insert(header::CONTENT_TYPE, BYTES);
        response
    };
    set_etag(&mut response, kv.mod_revision);
    set_header(&mut response, "x-mod-revision", kv.mod_revision);
    set_header(&mut response, "x-create-revision", kv.create_revision);
    set_header(&mut response, "x-version", kv.version);
    set_header(&mut response, "x-lease", kv.lease);
    response
}
