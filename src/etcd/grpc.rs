//! etcd's gRPC services, implemented on the in-process client. Each service has its own module, and
//! `methods` holds the dispatch table.
//!
//! Every transport, including the JSON gateway, dispatches through [`Rpc`] by gRPC path.

mod audit;
mod auth;
#[cfg(test)]
mod auth_tests;
mod cluster;
mod election;
mod health;
mod kv;
mod lease;
mod lock;
mod maintenance;
pub(super) mod methods;
mod reflection;
mod watch;
#[cfg(test)]
mod watch_tests;

use std::{cell::RefCell, rc::Rc, time::Instant};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use prost::Message;
use tokio::{sync::mpsc, time::Duration};
use tripod_common::{durability::Durability, role::ClientRole};
use tripod_net::transport::service::{
    CallContext, Code, MethodKind, Services, SharedMessageCounter, Status,
};
use tripod_raft::SlowLogLimiter;
use tripod_storage::auth::Caller;

use self::methods::{Call, Handler, Method};
use crate::{
    audit::AuditLog,
    auth::Credentials,
    etcd::error::adapt_for_client,
    metrics::calls::{CallMetrics, InFlightCall, ThreadCallMetrics},
    service::{AccessPolicy, Budgeted, Header, Service},
};
use tripod_proto::etcdserverpb as pb;

/// Settings of the gRPC services.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// etcd's `--watch-progress-notify-interval`.
    pub watch_progress_interval: Duration,
    /// Size above which a watch response is split, for clients that accept fragments.
    pub watch_fragment_bytes: usize,
    /// etcd's `--warning-unary-request-duration`.
    pub slow_request: Duration,
}

/// The services of one front-end thread.
#[derive(Clone, Debug)]
pub(crate) struct Rpc {
    shared: Rc<Shared>,
}

#[derive(Clone, Debug)]
struct Shared {
    client: Service,
    /// One client per certificate role if roles are enforced, so that a call need not clone one.
    role_clients: Vec<Service>,
    options: Options,
    calls: ThreadCallMetrics,
    slow_log: Rc<RefCell<SlowLogLimiter>>,
    audit: AuditLog,
}

impl Rpc {
    /// Creates the services on top of `client`, without metrics. Callers without credentials are
    /// anonymous.
    #[must_use]
    pub(crate) fn new(client: Service, options: Options) -> Self {
        let client = client.with_caller(Caller::Anonymous);
        let role_client = |role| client.with_policy(AccessPolicy::Role(Some(role)));
        let role_clients = match client.policy() {
            AccessPolicy::Role(_) => ClientRole::ALL.map(role_client).into(),
            AccessPolicy::Open | AccessPolicy::ReservedKeys { .. } => Vec::new(),
        };
        let calls = CallMetrics::new(Vec::new(), false).register_thread();
        let slow_log = Rc::new(RefCell::new(SlowLogLimiter::new(options.slow_request)));
        let audit = AuditLog::default();
        Self { shared: Rc::new(Shared { client, role_clients, options, calls, slow_log, audit }) }
    }

    /// Records call metrics in `calls`.
    #[must_use]
    pub(crate) fn with_metrics(self, calls: ThreadCallMetrics) -> Self {
        let shared = Shared { calls, ..(*self.shared).clone() };
        Self { shared: Rc::new(shared) }
    }

    /// Logs administrative calls to `audit`.
    #[must_use]
    pub(crate) fn with_audit(self, audit: AuditLog) -> Self {
        Self { shared: Rc::new(Shared { audit, ..(*self.shared).clone() }) }
    }

    /// Starts a call, and audits it if it is administrative.
    fn audited<T: 'static>(
        &self,
        method: &'static Method,
        request: Bytes,
        context: CallContext,
        start: impl FnOnce(Bytes, CallContext) -> LocalBoxFuture<'static, Result<T, Status>>,
    ) -> LocalBoxFuture<'static, Result<T, Status>> {
        let action = self.shared.audit.is_enabled().then(|| audit::describe(method.path, &request));
        let Some(Some(action)) = action else { return start(request, context) };
        let (rpc, call) = (self.shared.clone(), start(request, context.clone()));
        Box::pin(async move { audit::record(&rpc, method.path, action, &context, call).await })
    }
}

impl Services for Rpc {
    fn method(&self, path: &str) -> Option<MethodKind> {
        Some(methods::find(path)?.kind)
    }

    fn unary(
        &self,
        path: &str,
        request: Bytes,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<Bytes, Status>> {
        match methods::find(path) {
            Some(method @ Method { handler: Handler::Unary(handler), .. }) => {
                self.audited(method, request, context, |request, context| {
                    handler(Call { rpc: self.shared.clone(), method, request, context })
                })
            }
            _ => Box::pin(std::future::ready(Err(unknown_method()))),
        }
    }

    fn message_counter(&self, path: &str) -> Option<SharedMessageCounter> {
        self.shared.calls.traffic(path)
    }

    fn streaming(
        &self,
        path: &str,
        requests: mpsc::Receiver<Bytes>,
        responses: mpsc::Sender<Bytes>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<(), Status>> {
        let Some(method @ Method { handler: Handler::Stream(serve), .. }) = methods::find(path)
        else {
            return Box::pin(std::future::ready(Err(unknown_method())));
        };
        let (rpc, serve) = (self.shared.clone(), *serve);
        let call = |context: CallContext| async move {
            let (require_leader, client_version) = (context.require_leader, context.client_version);
            let in_flight = rpc.start_call(method, &context, Instant::now());
            let call = async {
                rpc.admit(method, &context)?;
                serve(rpc.clone(), requests, responses, context).await
            };
            let result = if require_leader {
                tokio::select! {
                    result = call => result,
                    () = rpc.client.leader_lost() => Err(crate::service::Error::NoLeader.into()),
                }
            } else {
                call.await
            };
            let result = result.map_err(|status| adapt_for_client(status, client_version));
            in_flight.finish_stream(&result);
            result
        };
        self.audited(method, Bytes::new(), context, |_, context| Box::pin(call(context)))
    }
}

impl Shared {
    /// Records the start of a call.
    fn start_call(
        &self,
        method: &Method,
        context: &CallContext,
        start: Instant,
    ) -> InFlightCall<'_> {
        self.calls.record_client(context.client_version, method.kind);
        self.calls.start_call(self.calls.find(method.path), context.timeout, start)
    }

    /// Returns the request's duration and logs a warning if it was slow. Keys and values are never
    /// logged.
    fn log_if_slow(
        &self,
        method: &'static str,
        request_bytes: usize,
        response: &Result<Bytes, Status>,
        context: &CallContext,
        start: Instant,
    ) -> Duration {
        let now = Instant::now();
        let elapsed = now.duration_since(start);
        let mut slow_log = self.slow_log.borrow_mut();
        let Some(suppressed) = slow_log.observe(elapsed, now.into()) else { return elapsed };
        tracing::warn!(
            method,
            time_spent = ?elapsed,
            expected_duration = ?slow_log.limit(),
            remote = ?context.remote,
            request_size = request_bytes,
            response_size = response.as_ref().map_or(0, Bytes::len),
            failed = response.is_err(),
            suppressed,
            "request stats"
        );
        elapsed
    }

    /// Identifies the caller. Streams call this for every request, because permissions and the auth
    /// revision can change while they are open.
    async fn caller(&self, context: &CallContext) -> Caller {
        if !self.client.auth_enabled() {
            return self.certificate_caller(context).unwrap_or_default();
        }
        let credentials = Credentials {
            token: context.token.as_deref(),
            certificate_cn: context.common_name(),
            from_gateway: context.from_gateway,
        };
        self.client.resolve_caller(credentials).await
    }

    /// Identifies the caller by certificate while authentication is disabled. This only matters if
    /// reserved keys are protected from clients without a certificate.
    fn certificate_caller(&self, context: &CallContext) -> Option<Caller> {
        let protects_reserved_keys =
            matches!(self.client.policy(), AccessPolicy::ReservedKeys { .. });
        let subject = context.certificate.as_ref().filter(|_| protects_reserved_keys)?;
        let name = subject.common_name.as_deref().unwrap_or_default().into();
        // Revision 0 is rejected as stale if authentication is enabled in the meantime.
        Some(Caller::User { name, auth_revision: 0 })
    }

    /// Returns the anonymous client that is restricted to the role of the call's certificate.
    fn shared_client(&self, context: &CallContext) -> &Service {
        if self.role_clients.is_empty() {
            return &self.client;
        }
        let policy = AccessPolicy::Role(context.role());
        self.role_clients.iter().find(|client| client.policy() == policy).unwrap_or(&self.client)
    }

    /// Returns a client with the call's identity and durability, or `None` if the shared client
    /// will do. It is boxed to keep the call's future small in that case.
    async fn client_for_call(&self, context: &CallContext) -> Option<Box<Service>> {
        let client = self.client_for_caller(context).await;
        if context.durability.unwrap_or(self.client.default_durability()) == Durability::Quorum {
            return client;
        }
        let client = client.as_deref().unwrap_or_else(|| self.shared_client(context));
        Some(Box::new(match context.durability {
            Some(durability) => client.with_durability(durability),
            None => client.with_default_durability(),
        }))
    }

    async fn client_for_caller(&self, context: &CallContext) -> Option<Box<Service>> {
        if !self.client.auth_enabled() {
            return self
                .certificate_caller(context)
                .map(|caller| Box::new(self.client.with_caller(caller)));
        }
        let caller = Box::pin(self.caller(context)).await;
        Some(Box::new(self.shared_client(context).with_caller(caller)))
    }

    /// Rejects methods that a learner does not serve, and calls that require a leader (`hasleader`
    /// metadata) while none is known.
    fn admit(&self, method: &Method, context: &CallContext) -> Result<(), Status> {
        if !method.is_allowed_on_learners && self.client.rejects_as_learner() {
            return Err(crate::service::Error::Learner.into());
        }
        if context.require_leader && self.client.node().live_leader().is_none() {
            return Err(crate::service::Error::NoLeader.into());
        }
        Ok(())
    }
}

fn unknown_method() -> Status {
    Status::new(Code::Unimplemented, "unknown method")
}

fn decode<M: Message + Default>(request: Bytes) -> Result<M, Status> {
    M::decode(request).map_err(|error| decode_error(&error))
}

fn decode_error(error: &impl std::fmt::Display) -> Status {
    Status::new(Code::Internal, format!("grpc: error unmarshalling request: {error}"))
}

/// Encodes a handler's response.
trait IntoWire {
    fn into_wire(self) -> Bytes;
}

impl<M: Message> IntoWire for M {
    fn into_wire(self) -> Bytes {
        encode(&self)
    }
}

/// A large response holds its memory permit until the encoded bytes are sent.
impl<M: Message> IntoWire for Budgeted<M> {
    fn into_wire(self) -> Bytes {
        let encoded = encode(&self.response);
        match self.permit {
            Some(permit) => permit.attach_to(encoded),
            None => encoded,
        }
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Converts a response header to protobuf.
fn header(header: Header) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        revision: header.revision,
        raft_term: header.raft_term,
        durability: match header.durability {
            Durability::Site => pb::Durability::Site.into(),
            Durability::Quorum | Durability::Unknown => pb::Durability::Quorum.into(),
        },
    })
}
