//! etcd's gRPC services over the in-process client: decode, call, encode. One file a service, and `methods`
//! has the table of all.
//!
//! [`Rpc`] is what every transport calls; the JSON gateway reaches the same methods by the same
//! paths.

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
use tripod_raft::SlowSteps;
use tripod_storage::auth::Caller;

use self::methods::{Call, Handler, Method};
use super::proto::etcdserverpb as pb;
use crate::{
    auth::Credentials,
    client::{Budgeted, Client, Header},
    durability::Durability,
    etcd::error::known_to,
    metrics::calls::{Calls, Running, ThreadCalls},
    net::transport::service::{CallContext, Code, MethodKind, Services, Status, Traffic},
};

/// What the services need beyond the client.
#[derive(Clone, Debug)]
pub struct Options {
    /// etcd's `--watch-progress-notify-interval`.
    pub watch_progress_interval: Duration,
    /// Size from which a watch answer is split for clients that take fragments.
    pub watch_fragment_bytes: usize,
    /// etcd's `--warning-unary-request-duration`.
    pub slow_request: Duration,
}

/// The services of one front-end thread.
#[derive(Clone, Debug)]
pub struct Rpc {
    shared: Rc<Shared>,
}

#[derive(Clone, Debug)]
struct Shared {
    client: Client,
    options: Options,
    calls: ThreadCalls,
    slow: Rc<RefCell<SlowSteps>>,
}

impl Rpc {
    /// Services over `client`. A caller who has not said who he is acts for nobody.
    /// Nobody counts the calls.
    #[must_use]
    pub fn new(client: Client, options: Options) -> Self {
        let client = client.acting_for(Caller::Anonymous);
        let calls = Calls::new(Vec::new(), false).thread();
        let slow = Rc::new(RefCell::new(SlowSteps::longer_than(options.slow_request)));
        Self { shared: Rc::new(Shared { client, options, calls, slow }) }
    }

    /// The same, counting its calls.
    #[must_use]
    pub fn counted(self, calls: ThreadCalls) -> Self {
        let shared = Shared { calls, ..(*self.shared).clone() };
        Self { shared: Rc::new(shared) }
    }

    /// The client under the services, which acts for nobody.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.shared.client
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
            Some(method @ Method { handler: Handler::Unary(answer), .. }) => {
                answer(Call { rpc: self.shared.clone(), method, request, context })
            }
            _ => Box::pin(std::future::ready(Err(unknown_method()))),
        }
    }

    fn traffic(&self, path: &str) -> Option<Traffic> {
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
        Box::pin(async move {
            let (require_leader, client) = (context.require_leader, context.client_version);
            let running = rpc.begin(method, &context, Instant::now());
            let call = async {
                rpc.admit(method, &context)?;
                serve(rpc.clone(), requests, responses, context).await
            };
            let result = if require_leader {
                tokio::select! {
                    result = call => result,
                    () = rpc.client.leader_lost() => Err(crate::client::Error::NoLeader.into()),
                }
            } else {
                call.await
            };
            let result = result.map_err(|status| known_to(status, client));
            running.ended(&result);
            result
        })
    }
}

impl Shared {
    /// Counts the beginning of a call.
    fn begin(&self, method: &Method, context: &CallContext, began: Instant) -> Running<'_> {
        self.calls.note_client(context.client_version, method.kind);
        self.calls.begin(self.calls.find(method.path), context.timeout, began)
    }

    /// How long a request took; says so where that is worth it. Neither keys nor values are named.
    fn note_time(
        &self,
        method: &'static str,
        request_bytes: usize,
        answer: &Result<Bytes, Status>,
        context: &CallContext,
        began: Instant,
    ) -> Duration {
        let now = Instant::now();
        let took = now.duration_since(began);
        let mut slow = self.slow.borrow_mut();
        let Some(unsaid) = slow.note(took, now.into()) else { return took };
        tracing::warn!(
            method,
            time_spent = ?took,
            expected_duration = ?slow.limit(),
            remote = ?context.remote,
            request_size = request_bytes,
            response_size = answer.as_ref().map_or(0, Bytes::len),
            failed = answer.is_err(),
            unsaid,
            "request stats"
        );
        took
    }

    /// Who calls, decided anew for each request of a stream: a user's rights and revision
    /// change while it is open.
    async fn caller(&self, context: &CallContext) -> Caller {
        if !self.client.auth_enabled() {
            return self.proven(context).unwrap_or_default();
        }
        let credentials = Credentials {
            token: context.token.as_deref(),
            certificate_cn: context.common_name(),
            from_gateway: context.from_gateway,
        };
        self.client.caller_of(credentials).await
    }

    /// Without authentication a certificate matters only where keys are kept from those who show none.
    fn proven(&self, context: &CallContext) -> Option<Caller> {
        let owner = context.certificate.as_ref().filter(|_| self.client.reserves())?;
        let name = owner.common_name.as_deref().unwrap_or_default().into();
        // Should authentication be switched on meanwhile, this proof is too old for it.
        Some(Caller::User { name, auth_revision: 0 })
    }

    /// A client on behalf of the caller; `None` while authentication is off: the plain one does.
    /// Boxed, so that calls are no larger for it then.
    async fn acting_for(&self, context: &CallContext) -> Option<Box<Client>> {
        let client = self.acting_as(context).await;
        if context.durability.unwrap_or(self.client.usual_durability()) == Durability::Quorum {
            return client;
        }
        let client = client.as_deref().unwrap_or(&self.client);
        Some(Box::new(match context.durability {
            Some(durability) => client.with_durability(durability),
            None => client.with_usual_durability(),
        }))
    }

    async fn acting_as(&self, context: &CallContext) -> Option<Box<Client>> {
        if !self.client.auth_enabled() {
            return self.proven(context).map(|caller| Box::new(self.client.acting_for(caller)));
        }
        let caller = Box::pin(self.caller(context)).await;
        Some(Box::new(self.client.acting_for(caller)))
    }

    /// Refuses what a member without a vote does not serve, and what wants a leader (`hasleader` metadata)
    /// where none is known.
    fn admit(&self, method: &Method, context: &CallContext) -> Result<(), Status> {
        // In a cluster over several centers learners are there to be read, as far as they are.
        let is_served = method.is_on_learners
            || method.path == methods::WATCH && self.client.has_several_centers();
        if !is_served && self.client.node().is_learner() {
            return Err(crate::client::Error::Learner.into());
        }
        if context.require_leader && self.client.node().live_leader().is_none() {
            return Err(crate::client::Error::NoLeader.into());
        }
        Ok(())
    }
}

fn unknown_method() -> Status {
    Status::new(Code::Unimplemented, "unknown method")
}

fn decode<M: Message + Default>(request: Bytes) -> Result<M, Status> {
    M::decode(request).map_err(|error| undecodable(&error))
}

fn undecodable(error: &impl std::fmt::Display) -> Status {
    Status::new(Code::Internal, format!("grpc: error unmarshalling request: {error}"))
}

/// What a handler answers, as bytes.
trait IntoWire {
    fn into_wire(self) -> Bytes;
}

impl<M: Message> IntoWire for M {
    fn into_wire(self) -> Bytes {
        encode(&self)
    }
}

/// The bytes of a long answer hold its share of the memory for such ones until they are sent.
impl<M: Message> IntoWire for Budgeted<M> {
    fn into_wire(self) -> Bytes {
        let encoded = encode(&self.answer);
        match self.share {
            Some(share) => share.around(encoded),
            None => encoded,
        }
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// A header on the wire.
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
