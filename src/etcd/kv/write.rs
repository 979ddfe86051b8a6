//! Puts and deletes, optionally conditional on the key's revision.

use hyper::{HeaderMap, Response, StatusCode, header};
use tripod_net::transport::service::HttpBody;
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op, response_op,
    },
};

use super::{Call, Gateway, KvError, KvResult, response, set_etag, set_header};
use crate::etcd::http::{
    body::{self, BodyError},
    context,
};

const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// The key has this `mod_revision`.
    ModRevision(i64),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

impl Condition {
    /// Reads `If-Match` and `If-None-Match`.
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Option<Self>, KvError> {
        let text = |name| headers.get(name).map(|value: &header::HeaderValue| value.as_bytes());
        match (text(header::IF_MATCH), text(header::IF_NONE_MATCH)) {
            (None, None) => Ok(None),
            (Some(b"*"), None) => Ok(Some(Self::Exists)),
            (None, Some(b"*")) => Ok(Some(Self::Absent)),
            (Some(tag), None) => {
                let tag = std::str::from_utf8(tag).unwrap_or_default();
                let number = tag.trim_matches('"').parse().ok().filter(|number| *number > 0);
                let number = number.ok_or_else(|| {
                    KvError::bad_request("If-Match must be * or the ETag value \"MOD_REVISION\"")
                })?;
                Ok(Some(Self::ModRevision(number)))
            }
            _ => Err(KvError::bad_request("use either If-Match or If-None-Match: *")),
        }
    }

    fn compare(self, key: bytes::Bytes) -> pb::Compare {
        let (result, revision) = match self {
            Self::ModRevision(revision) => (CompareResult::Equal, revision),
            Self::Exists => (CompareResult::Greater, 0),
            Self::Absent => (CompareResult::Equal, 0),
        };
        pb::Compare {
            result: result.into(),
            target: CompareTarget::Mod.into(),
            key,
            range_end: bytes::Bytes::new(),
            target_union: Some(TargetUnion::ModRevision(revision)),
        }
    }
}

/// Reports the revision and the durability of a write.
fn set_write_headers(response: &mut Response<HttpBody>, header: &pb::ResponseHeader) {
    set_header(response, "x-revision", header.revision);
    context::report_durability(response.headers_mut(), header.durability() == pb::Durability::Site);
}

impl Gateway {
    /// Writes the body as the value.
    pub(super) async fn kv_put(&self, call: &Call, mut body: HttpBody) -> KvResult {
        let condition = Condition::from_headers(&call.headers)?;
        let limit = self.config.max_request_bytes;
        let value = match body::with_timeout(body::collect(&mut body, limit)).await {
            Ok(value) => value,
            Err(BodyError::TooLarge(_)) => {
                body::discard(&mut body).await;
                let text = "etcdserver: request is too large";
                return Err(KvError(StatusCode::PAYLOAD_TOO_LARGE, text.to_owned()));
            }
            Err(BodyError::Io(error)) => return Err(KvError::bad_request(error.to_string())),
        };
        let key = call.key.clone();
        let put = pb::PutRequest { key, value, lease: call.params.lease, ..Default::default() };
        let header = match condition {
            None => {
                let result: pb::PutResponse = self.kv_call(PUT, &put, &call.context).await?;
                result.header.unwrap_or_default()
            }
            Some(condition) => {
                self.kv_write_if(call, condition, request_op::Request::RequestPut(put)).await?
            }
        };
        let mut response = response::empty(StatusCode::NO_CONTENT);
        set_etag(&mut response, header.revision);
        set_write_headers(&mut response, &header);
        Ok(response)
    }

    /// Deletes a key or a prefix.
    pub(super) async fn kv_delete(&self, call: &Call, mut body: HttpBody) -> KvResult {
        let condition = Condition::from_headers(&call.headers)?;
        body::with_timeout(body::skip(&mut body))
            .await
            .map_err(|error| KvError::bad_request(error.to_string()))?;
        let (key, range_end) = call.range();
        let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        let (deleted, header) = match condition {
            Some(Condition::Absent) => {
                return Err(KvError::bad_request("If-None-Match is not supported for DELETE"));
            }
            Some(_) if call.params.prefix => {
                return Err(KvError::bad_request(
                    "If-Match is not supported when deleting a prefix",
                ));
            }
            Some(condition) => {
                let delete = request_op::Request::RequestDeleteRange(delete);
                (1, self.kv_write_if(call, condition, delete).await?)
            }
            None => {
                let result: pb::DeleteRangeResponse =
                    self.kv_call(DELETE, &delete, &call.context).await?;
                (result.deleted, result.header.unwrap_or_default())
            }
        };
        let mut response = if deleted == 0 && !call.params.prefix {
            response::text(StatusCode::NOT_FOUND, "no such key")
        } else {
            response::plain(StatusCode::OK, format!("{deleted}\n"))
        };
        set_header(&mut response, "x-deleted", deleted);
        set_write_headers(&mut response, &header);
        Ok(response)
    }

    /// Applies `write` if `condition` holds and returns the response header.
    async fn kv_write_if(
        &self,
        call: &Call,
        condition: Condition,
        write: request_op::Request,
    ) -> Result<pb::ResponseHeader, KvError> {
        let op = |request| pb::RequestOp { request: Some(request) };
        let get = pb::RangeRequest { key: call.key.clone(), keys_only: true, ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![condition.compare(call.key.clone())],
            success: vec![op(write)],
            failure: vec![op(request_op::Request::RequestRange(get))],
        };
        let result: pb::TxnResponse = self.kv_call(TXN, &txn, &call.context).await?;
        if result.succeeded {
            return Ok(result.header.unwrap_or_default());
        }
        let current = result.responses.into_iter().find_map(|op| match op.response {
            Some(response_op::Response::ResponseRange(range)) => {
                Some(range.kvs.first().map_or(0, |kv| kv.mod_revision))
            }
            _ => None,
        });
        let text = match current {
            Some(current) if current > 0 => {
                format!("the key was modified and is at mod_revision {current}; read it and retry")
            }
            _ => "no such key".to_owned(),
        };
        Err(KvError(StatusCode::PRECONDITION_FAILED, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_precondition_headers() {
        for (if_match, if_none_match, want) in [
            (None, None, Ok(None)),
            (Some("\"7\""), None, Ok(Some(Condition::ModRevision(7)))),
            (Some("7"), None, Ok(Some(Condition::ModRevision(7)))),
            (Some("*"), None, Ok(Some(Condition::Exists))),
            (None, Some("*"), Ok(Some(Condition::Absent))),
            (None, Some("\"7\""), Err(())),
            (Some("\"0\""), None, Err(())),
            (Some("\"1\", \"2\""), None, Err(())),
            (Some("*"), Some("*"), Err(())),
        ] {
            let mut headers = HeaderMap::new();
            for (name, text) in
                [(header::IF_MATCH, if_match), (header::IF_NONE_MATCH, if_none_match)]
            {
                if let Some(text) = text {
                    headers.insert(name, header::HeaderValue::from_static(text));
                }
            }
            let got = Condition::from_headers(&headers).map_err(|_| ());
            assert_eq!(got, want, "{if_match:?} {if_none_match:?}");
        }
    }
}
