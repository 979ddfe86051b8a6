//! Maps store errors to gRPC codes, and gRPC codes to HTTP statuses.

use hyper::StatusCode;
use tripod_net::transport::service::{Cause, ClientVersion, Code, Status};
use tripod_storage::Rejected;

use super::json::put_string;
use crate::service;

/// First minor version (3.N) of etcd's client that retries on another member when a learner returns
/// `FailedPrecondition`. Older clients expect `Unavailable`.
///
/// Source: `ErrGRPCNotSupportedForLearner` in `api/v3rpc/rpctypes/error.go` of etcd 3.5 and 3.6,
/// and `isSafeRetry` in `client/v3/retry_interceptor.go`, which compares code and text.
const LEARNER_PRECONDITION_MINOR: u8 = 6;

/// Returns the HTTP status that the JSON gateway uses for `code`.
///
/// Source: responses of etcd 3.5.1, and grpc-gateway's mapping for the remaining codes.
pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Source: etcd's `rpctypes`, which pairs each message with its code.
fn grpc_code(rejected: &Rejected) -> Code {
    match rejected {
        Rejected::Compacted { .. } | Rejected::FutureRevision => Code::OutOfRange,
        Rejected::LeaseNotFound => Code::NotFound,
        Rejected::LeaseExists => Code::FailedPrecondition,
        Rejected::KeyNotFound
        | Rejected::InvalidSortOption
        | Rejected::UserEmpty
        | Rejected::RoleEmpty
        | Rejected::AuthFailed
        | Rejected::PermissionNotGiven
        | Rejected::InvalidAuthManagement
        | Rejected::AuthOldRevision => Code::InvalidArgument,
        Rejected::PermissionDenied => Code::PermissionDenied,
        Rejected::InvalidAuthToken => Code::Unauthenticated,
        Rejected::RootUserMissing
        | Rejected::RootRoleMissing
        | Rejected::UserExists
        | Rejected::UserNotFound
        | Rejected::RoleExists
        | Rejected::RoleNotFound
        | Rejected::RoleNotGranted
        | Rejected::PermissionNotGranted
        | Rejected::AuthNotEnabled => Code::FailedPrecondition,
        Rejected::NoSpace
        | Rejected::ResponseTooLarge
        | Rejected::AuthTooLarge
        | Rejected::DeleteTooLarge
        | Rejected::LeaseFull
        | Rejected::ByteQuota { .. }
        | Rejected::KeyQuota { .. }
        | Rejected::SpaceReserved => Code::ResourceExhausted,
        Rejected::InvalidQuota { .. } => Code::InvalidArgument,
        Rejected::StaleTerm | Rejected::Migrating => Code::Unavailable,
        Rejected::Migration { .. } => Code::FailedPrecondition,
        Rejected::Corrupt => Code::DataLoss,
        _ => Code::Unknown,
    }
}

/// Adjusts `status` to the code that this client version expects.
#[must_use]
pub(crate) fn adapt_for_client(status: Status, client: ClientVersion) -> Status {
    let is_newer = client.minor().is_some_and(|minor| minor >= LEARNER_PRECONDITION_MINOR);
    if is_newer && status.cause == Some(Cause::Learner) {
        return Status { code: Code::FailedPrecondition, ..status };
    }
    status
}

/// Encodes the JSON body of a failed call in etcd 3.5's format, a superset of 3.6's.
pub(crate) fn json_body(status: &Status) -> Vec<u8> {
    let mut body = Vec::with_capacity(2 * status.message.len() + 40);
    body.extend_from_slice(b"{\"error\":");
    put_string(&mut body, status.message.as_bytes());
    body.extend_from_slice(format!(",\"code\":{},\"message\":", status.code as u8).as_bytes());
    put_string(&mut body, status.message.as_bytes());
    body.push(b'}');
    body
}

/// Encodes the JSON line that terminates a failed streaming call.
pub(crate) fn json_stream_body(status: &Status) -> Vec<u8> {
    let http = http_status(status.code);
    let mut body = Vec::with_capacity(status.message.len() + 96);
    let prefix = format!(
        "{{\"error\":{{\"grpc_code\":{},\"http_code\":{}",
        status.code as u8,
        http.as_u16()
    );
    body.extend_from_slice(prefix.as_bytes());
    body.extend_from_slice(b",\"message\":");
    put_string(&mut body, status.message.as_bytes());
    body.extend_from_slice(b",\"http_status\":");
    put_string(&mut body, http.canonical_reason().unwrap_or_default().as_bytes());
    body.extend_from_slice(b"}}");
    body
}

impl From<service::Error> for Status {
    fn from(error: service::Error) -> Self {
        use service::{DowngradeError, Error, MembershipError};
        let message = error.to_string();
        let cause = match error {
            Error::TooLarge => Some(Cause::RequestTooLarge),
            Error::Learner => Some(Cause::Learner),
            _ => None,
        };
        let code = match error {
            Error::Rejected(rejected) => {
                return Self::new(grpc_code(&rejected), rejected.to_string());
            }
            Error::Reserved | Error::ReservedAdmin | Error::OwnerOnly | Error::Role(_) => {
                Code::PermissionDenied
            }
            Error::Invalid(_) | Error::TooLarge | Error::UnknownDurability => Code::InvalidArgument,
            // Client libraries retry neither of the following two codes.
            Error::NoRemoteSite
            | Error::RemoteSiteNotReady
            | Error::RemoteSiteLost
            | Error::Promoted => Code::FailedPrecondition,
            Error::RemoteSiteUnconfirmed { .. } => Code::DeadlineExceeded,
            Error::TooManyRequests | Error::RateQuota { .. } | Error::TooManyLeases { .. } => {
                Code::ResourceExhausted
            }
            Error::NoLeader
            | Error::Timeout
            | Error::LeaderLost
            | Error::Learner
            | Error::Stopped => Code::Unavailable,
            Error::NotLeader | Error::BadLeaderTransferee | Error::ClusterVersion { .. } => {
                Code::FailedPrecondition
            }
            Error::LeaderTransferTimeout
            | Error::LockLost
            | Error::NotElected
            | Error::NoElectionLeader => Code::Unknown,
            Error::LeaseTtlTooLarge => Code::OutOfRange,
            Error::Downgrade(rejection) => match rejection {
                DowngradeError::Format | DowngradeError::Target => Code::InvalidArgument,
                DowngradeError::InProgress | DowngradeError::NotInProgress => {
                    Code::FailedPrecondition
                }
            },
            Error::Token(_) => Code::Unknown,
            Error::Snapshot | Error::Defragment => Code::Internal,
            Error::Member(rejection) => match rejection {
                MembershipError::InvalidUrls => Code::InvalidArgument,
                MembershipError::NotFound => Code::NotFound,
                MembershipError::Busy | MembershipError::Unhealthy => Code::Unavailable,
                // etcd maps this to its client-side error, which carries no gRPC code.
                MembershipError::NotEnoughStarted => Code::Unknown,
                _ => Code::FailedPrecondition,
            },
        };
        Self { code, message, cause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_error_code_depends_on_client_version() {
        for (version, want) in [
            ("3.4", Code::Unavailable),
            ("3.5", Code::Unavailable),
            ("3.6", Code::FailedPrecondition),
            ("3.7", Code::FailedPrecondition),
            ("", Code::Unavailable),
        ] {
            let version = ClientVersion::parse(version.as_bytes());
            let code_for = |error: service::Error| adapt_for_client(error.into(), version).code;
            assert_eq!(code_for(service::Error::Learner), want, "{version:?}");
            assert_eq!(code_for(service::Error::NoLeader), Code::Unavailable, "{version:?}");
        }
    }

    #[test]
    fn http_statuses_match_etcd() {
        let cases = [
            (Code::Cancelled, 408),
            (Code::Unknown, 500),
            (Code::InvalidArgument, 400),
            (Code::DeadlineExceeded, 504),
            (Code::NotFound, 404),
            (Code::PermissionDenied, 403),
            (Code::ResourceExhausted, 429),
            (Code::FailedPrecondition, 400),
            (Code::OutOfRange, 400),
            (Code::Unimplemented, 501),
            (Code::Unavailable, 503),
            (Code::DataLoss, 500),
            (Code::Unauthenticated, 401),
        ];
        for (code, status) in cases {
            assert_eq!(http_status(code).as_u16(), status, "{code:?}");
        }
    }

    #[test]
    fn error_bodies_match_etcd_3_5() {
        let status = Status::new(Code::Unknown, "auth: user name is <empty>");
        assert_eq!(
            String::from_utf8(json_body(&status)).unwrap(),
            r#"{"error":"auth: user name is \u003cempty\u003e","code":2,"message":"auth: user name is \u003cempty\u003e"}"#
        );
        assert_eq!(
            String::from_utf8(json_stream_body(&status)).unwrap(),
            r#"{"error":{"grpc_code":2,"http_code":500,"message":"auth: user name is \u003cempty\u003e","http_status":"Internal Server Error"}}"#
        );
    }
}
