//! `v3lockpb.Lock`.

use tripod_net::transport::service::{Code, Status};
use tripod_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tripod_storage::Rejected;

use super::header;
use crate::service::{self, Service};

/// Converts a lock or election error. etcd implements these services as clients of its own server
/// and forwards only the message, so the code is always `Unknown`. Errors raised before the call
/// reaches the service keep their code, and so do those of quotas, which etcd does not have.
pub(super) fn concurrency_status(error: service::Error) -> Status {
    match error {
        service::Error::Learner
        | service::Error::RateQuota { .. }
        | service::Error::TooManyLeases { .. }
        | service::Error::Rejected(
            Rejected::ByteQuota { .. } | Rejected::KeyQuota { .. } | Rejected::SpaceReserved,
        ) => error.into(),
        error => Status::new(Code::Unknown, error.to_string()),
    }
}

pub(super) async fn lock(
    client: &Service,
    request: LockRequest,
    _size: usize,
) -> Result<LockResponse, Status> {
    let (head, key) =
        client.lock(&request.name, request.lease).await.map_err(concurrency_status)?;
    Ok(LockResponse { header: header(head), key })
}

pub(super) async fn unlock(
    client: &Service,
    request: UnlockRequest,
    _size: usize,
) -> Result<UnlockResponse, Status> {
    let (head, ()) = client.unlock(request.key).await.map_err(concurrency_status)?;
    Ok(UnlockResponse { header: header(head) })
}
