//! `etcdserverpb.KV`: range, put, delete, transaction, compaction.

use bytes::Bytes;
use prost::Message as _;
use tripod_storage::mvcc::validate::{TXN_DEPTH_MAX, ValidationError};

use super::{super::proto::etcdserverpb::request_op, decode_error, header, pb};
use crate::{
    client,
    client::{Budgeted, Client},
    etcd::convert,
    net::transport::service::Status,
};

pub(super) async fn range(
    client: &Client,
    request: pb::RangeRequest,
    _size: usize,
) -> Result<Budgeted<pb::RangeResponse>, Status> {
    let serializable = request.serializable;
    let (head, Budgeted { response, permit }) =
        client.range_budgeted(convert::range(request), serializable).await?;
    Ok(Budgeted { response: convert::range_response(header(head), response), permit })
}

pub(super) async fn put(
    client: &Client,
    request: pb::PutRequest,
    _size: usize,
) -> Result<pb::PutResponse, Status> {
    let (head, response) = client.put(convert::put(request)).await?;
    Ok(convert::put_response(header(head), response))
}

pub(super) async fn delete_range(
    client: &Client,
    request: pb::DeleteRangeRequest,
    _size: usize,
) -> Result<Budgeted<pb::DeleteRangeResponse>, Status> {
    let (head, Budgeted { response, permit }) =
        client.delete_range_budgeted(convert::delete_range(request)).await?;
    Ok(Budgeted { response: convert::delete_range_response(header(head), response), permit })
}

/// The branches of a `TxnRequest`, with their operations left encoded.
#[derive(prost::Message)]
struct EncodedBranches {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    success: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    failure: Vec<Bytes>,
}

/// The nested transaction of a `RequestOp`, left encoded.
#[derive(prost::Message)]
struct EncodedNested {
    #[prost(bytes = "bytes", optional, tag = "4")]
    txn: Option<Bytes>,
}

/// Returns whether an encoded transaction has more than `levels` levels of nested ones.
fn nests_deeper_than(txn: Bytes, levels: usize) -> bool {
    let EncodedBranches { success, failure } = EncodedBranches::decode(txn).unwrap_or_default();
    let operations = success.into_iter().chain(failure);
    let mut nested = operations.filter_map(|operation| EncodedNested::decode(operation).ok()?.txn);
    nested.any(|txn| levels == 0 || nests_deeper_than(txn, levels - 1))
}

/// Decodes a transaction. Exceeding the decoder's recursion limit implies exceeding the nesting
/// limit, so it is reported as too many operations. This matches etcd, whose decoder has no limit.
pub(super) fn decode_txn(request: Bytes) -> Result<pb::TxnRequest, Status> {
    pb::TxnRequest::decode(request.clone()).map_err(|error| {
        if nests_deeper_than(request, TXN_DEPTH_MAX) {
            return client::Error::Invalid(ValidationError::TooManyOps).into();
        }
        decode_error(&error)
    })
}

pub(super) async fn txn(
    client: &Client,
    request: pb::TxnRequest,
    size: usize,
) -> Result<Budgeted<pb::TxnResponse>, Status> {
    let serializable = request.success.iter().chain(&request.failure).all(|op| {
        matches!(&op.request, Some(request_op::Request::RequestRange(range)) if range.serializable)
    });
    let (head, Budgeted { response, permit }) =
        client.txn_budgeted(convert::txn(request), serializable, size).await?;
    Ok(Budgeted { response: convert::txn_response(header(head), response), permit })
}

pub(super) async fn compact(
    client: &Client,
    request: pb::CompactionRequest,
    _size: usize,
) -> Result<pb::CompactionResponse, Status> {
    let (head, ()) = client.compact(request.revision, request.physical).await?;
    Ok(pb::CompactionResponse { header: header(head) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::transport::service::Code;

    /// Wraps `inner` in `depth` nested transactions.
    fn nested(depth: usize, inner: &[u8]) -> Bytes {
        let wrap = |tag: u8, body: Vec<u8>| {
            let mut out = vec![tag];
            prost::encoding::encode_varint(body.len() as u64, &mut out);
            out.extend(body);
            out
        };
        // 0x22 is `RequestOp.request_txn` and 0x12 is `TxnRequest.success`.
        (0..depth).fold(inner.to_vec(), |body, _| wrap(0x12, wrap(0x22, body))).into()
    }

    /// Source: etcd 3.5.1.
    #[test]
    fn reports_excessive_nesting_as_too_many_operations() {
        assert!(decode_txn(nested(32, b"")).is_ok());
        for depth in [60, 129, 1_000, 20_000] {
            let status = decode_txn(nested(depth, b"")).unwrap_err();
            assert_eq!(status.code, Code::InvalidArgument, "{depth}");
            assert_eq!(status.message, "etcdserver: too many operations in txn request");
        }
        // Truncated input is still a decode error.
        for bytes in [nested(3, b"\x12\xff"), Bytes::from_static(b"\x12\x05")] {
            let status = decode_txn(bytes).unwrap_err();
            assert_eq!(status.code, Code::Internal);
            assert!(status.message.starts_with("grpc: error unmarshalling request: "), "{status}");
        }
    }
}
