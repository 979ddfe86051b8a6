//! `etcdserverpb.KV`: range, put, delete, transaction, compaction.

use std::rc::Rc;

use bytes::Bytes;
use futures::FutureExt as _;
use prost::{
    Message as _,
    encoding::{self, DecodeContext, WireType},
};
use tokio::sync::mpsc;
use tripod_net::transport::service::{CallContext, Code, Status};
use tripod_proto::etcdserverpb::request_op;
use tripod_storage::{
    command::RangeResponse,
    mvcc::validate::{self, TXN_DEPTH_MAX, ValidationError},
};

use super::{Shared, decode, decode_error, encode, header, pb};
use crate::{
    etcd::convert,
    service::{self, Budgeted, Service},
};

/// Maximum number of comparisons and operations of a transaction and all nested ones, unless
/// `--max-txn-ops` allows more without nesting.
const TXN_ITEMS_MAX: usize = 1 << 15;

pub(super) async fn range(
    client: &Service,
    request: pb::RangeRequest,
    _size: usize,
) -> Result<Budgeted<pb::RangeResponse>, Status> {
    let serializable = request.serializable;
    let (head, Budgeted { response, permit }) =
        client.range_budgeted(convert::range(request), serializable).await?;
    Ok(Budgeted { response: convert::range_response(header(head), response), permit })
}

/// Source: etcd 3.7.1, including the errors.
pub(super) async fn range_stream(
    rpc: Rc<Shared>,
    mut requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    context: CallContext,
) -> Result<(), Status> {
    let Some(request) = requests.recv().await else { return Ok(()) };
    drop(requests);
    let request: pb::RangeRequest = decode(request)?;
    let (serializable, range) = (request.serializable, convert::range(request));
    validate::range(&range).map_err(service::Error::from)?;
    let unsupported = |what| {
        Err(Status::new(Code::Unimplemented, format!("RangeStream does not support {what}")))
    };
    if !matches!((range.sort_order, range.sort_target), (0, _) | (1, 0)) {
        return unsupported("custom sort orders");
    }
    let (mod_bounds, create_bounds) = (
        (range.min_mod_revision, range.max_mod_revision),
        (range.min_create_revision, range.max_create_revision),
    );
    if mod_bounds != (0, 0) || create_bounds != (0, 0) {
        return unsupported("revision filters");
    }
    let call_client = rpc.client_for_call(&context).await;
    let client = call_client.as_deref().unwrap_or(rpc.shared_client(&context));
    client.check_request_rate()?;
    let (head, mut stream) = client.range_stream(range, serializable).await?;
    // A chunk is read only once there is room for it.
    while let Ok(slot) = responses.reserve().await {
        let (kvs, is_last) = stream.next_chunk()?;
        let summary = if is_last { stream.summary.clone() } else { RangeResponse::default() };
        let header = header(head).filter(|_| is_last);
        let chunk = convert::range_response(header, RangeResponse { kvs, ..summary });
        slot.send(encode(&pb::RangeStreamResponse { range_response: Some(chunk) }));
        if is_last {
            break;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Not an `async fn`, whose future would hold one more copy of the request.
pub(super) fn put(
    client: &Service,
    request: pb::PutRequest,
    _size: usize,
) -> impl Future<Output = Result<pb::PutResponse, Status>> {
    client.put(convert::put(request)).map(|result| {
        let (head, response) = result?;
        Ok(convert::put_response(header(head), response))
    })
}

pub(super) async fn delete_range(
    client: &Service,
    request: pb::DeleteRangeRequest,
    _size: usize,
) -> Result<Budgeted<pb::DeleteRangeResponse>, Status> {
    let (head, Budgeted { response, permit }) =
        client.delete_range_budgeted(convert::delete_range(request)).await?;
    Ok(Budgeted { response: convert::delete_range_response(header(head), response), permit })
}

/// Returns the numbers and contents of a message's length-delimited fields, up to the first error.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (number, kind) = encoding::decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(encoding::decode_varint(&mut message).ok()?).ok()?;
                return Some((number, message.split_off(..length)?));
            }
            encoding::skip_field(kind, number, &mut message, DecodeContext::default()).ok()?;
        }
    })
}

/// Returns whether an encoded transaction has more than `levels` levels of nested ones, or more
/// comparisons and operations than are `left`.
fn is_excessive(txn: &[u8], levels: usize, left: &mut usize) -> bool {
    fields(txn).filter(|(number, _)| *number <= 3).any(|(number, item)| {
        let Some(rest) = left.checked_sub(1) else { return true };
        *left = rest;
        let mut nested = fields(item).filter(|field| number > 1 && field.0 == 4);
        nested.any(|(_, txn)| levels == 0 || is_excessive(txn, levels - 1, left))
    })
}

/// Decodes a transaction. Exceeding the decoder's recursion limit implies exceeding the nesting
/// limit, so it is reported as too many operations. This matches etcd, whose decoder has no limit.
fn decode_txn(request: Bytes, max_txn_ops: usize) -> Result<pb::TxnRequest, Status> {
    let items_max = TXN_ITEMS_MAX.max(max_txn_ops.saturating_mul(3));
    let check = || match is_excessive(&request, TXN_DEPTH_MAX, &mut { items_max }) {
        true => Err(Status::from(service::Error::Invalid(ValidationError::TooManyOps))),
        false => Ok(()),
    };
    // An item can have two bytes, and takes over a hundred once it is decoded.
    if request.len() / 2 > items_max {
        check()?;
    }
    pb::TxnRequest::decode(request.clone()).or_else(|error| check().and(Err(decode_error(&error))))
}

pub(super) async fn txn(
    client: &Service,
    request: Bytes,
    size: usize,
) -> Result<Budgeted<pb::TxnResponse>, Status> {
    let request = decode_txn(request, client.limits().max_txn_ops)?;
    let serializable = request.success.iter().chain(&request.failure).all(|op| {
        matches!(&op.request, Some(request_op::Request::RequestRange(range)) if range.serializable)
    });
    let (head, Budgeted { response, permit }) =
        client.txn_budgeted(convert::txn(request), serializable, size).await?;
    Ok(Budgeted { response: convert::txn_response(header(head), response), permit })
}

pub(super) async fn compact(
    client: &Service,
    request: pb::CompactionRequest,
    _size: usize,
) -> Result<pb::CompactionResponse, Status> {
    let (head, ()) = client.compact(request.revision, request.physical).await?;
    Ok(pb::CompactionResponse { header: header(head) })
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(decode_txn(nested(32, b""), 128).is_ok());
        for depth in [60, 129, 1_000, 20_000] {
            let status = decode_txn(nested(depth, b""), 128).unwrap_err();
            assert_eq!(status.code, Code::InvalidArgument, "{depth}");
            assert_eq!(status.message, "etcdserver: too many operations in txn request");
        }
        // Truncated input is still a decode error.
        for bytes in [nested(3, b"\x12\xff"), Bytes::from_static(b"\x12\x05")] {
            let status = decode_txn(bytes, 128).unwrap_err();
            assert_eq!(status.code, Code::Internal);
            assert!(status.message.starts_with("grpc: error unmarshalling request: "), "{status}");
        }
    }

    #[test]
    fn operations_are_counted_before_they_are_decoded() {
        for depth in [0, 2] {
            let txn = |count: usize| nested(depth, &[0x12, 0].repeat(count - depth));
            assert!(decode_txn(txn(TXN_ITEMS_MAX), 128).is_ok());
            assert!(decode_txn(txn(TXN_ITEMS_MAX + 1), 128).is_err());
            assert!(decode_txn(txn(TXN_ITEMS_MAX + 1), TXN_ITEMS_MAX).is_ok());
        }
    }
}
