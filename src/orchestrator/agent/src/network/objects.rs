//! What the network components share in reading API objects and reporting on them.

use std::{collections::BTreeSet, fmt};

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::{
    core::v1::Service,
    discovery::v1::{Endpoint, EndpointSlice},
};

use crate::{
    AgentContext,
    informer::{Object, Store, key_of},
};

/// Longest Event message, in characters.
const MESSAGE_CHARS_MAX: usize = 512;

/// A transport protocol. Displays as nftables and DNS name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Parses a `protocol` field, which defaults to TCP.
    pub(super) fn parse(field: Option<&str>) -> Option<Self> {
        match field {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

/// Returns a port number if it is between 1 and 65535.
pub(super) fn port_number(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|number| *number > 0)
}

/// Returns the entries of an optional list.
pub(super) fn list<T>(field: &Option<Vec<T>>) -> &[T] {
    field.as_deref().unwrap_or_default()
}

/// Returns whether an endpoint is ready. An unknown state counts as ready.
pub(super) fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
}

/// The Services of the cluster and their endpoints.
#[derive(Clone, Copy, Debug)]
pub(super) struct Catalog<'a> {
    pub(super) services: &'a Store<Service>,
    pub(super) slices: &'a Store<EndpointSlice>,
}

/// The reason why an object does not take full effect on this node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Problem {
    api_version: &'static str,
    kind: &'static str,
    namespace: String,
    pub(super) name: String,
    uid: Option<String>,
    pub(super) reason: &'static str,
    message: String,
}

impl Problem {
    pub(super) fn new<K: Object>(object: &K, reason: &'static str, message: &str) -> Self {
        let (namespace, name) = key_of(object);
        Self {
            api_version: K::API_VERSION,
            kind: K::KIND,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: object.metadata().uid.clone(),
            reason,
            message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
        }
    }
}

/// Records one warning Event for each problem when it appears.
#[derive(Debug, Default)]
pub(super) struct Reporter(BTreeSet<Problem>);

impl Reporter {
    /// Bounds the Events of one update, because all components share the queue for Events. The
    /// remaining problems are reported by later updates.
    const EVENTS_MAX: usize = 16;

    pub(super) fn report(&mut self, agent: &AgentContext, problems: &BTreeSet<Problem>) {
        self.0.retain(|problem| problems.contains(problem));
        let new: Vec<Problem> =
            problems.difference(&self.0).take(Self::EVENTS_MAX).cloned().collect();
        for problem in new {
            let Problem { api_version, kind, namespace, name, uid, reason, message } = &problem;
            tracing::warn!(kind, namespace, name, reason, "{message}");
            let object = ObjectReference {
                api_version: Some((*api_version).to_owned()),
                kind: Some((*kind).to_owned()),
                namespace: Some(namespace.clone()),
                name: Some(name.clone()),
                uid: uid.clone(),
                ..ObjectReference::default()
            };
            agent.client.record(object, true, reason, message, &agent.options.name);
            self.0.insert(problem);
        }
    }
}
