//! The `audit.k8s.io/v1` Event, at the level `Metadata`.

use std::{borrow::Cow, collections::BTreeMap, net::SocketAddr};

use jiff::Timestamp;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Serialize, Serializer};
use tripod_net::transport::service::CallContext;

/// Maximum length of a text field. Clients choose most of them, and longer ones would let a few
/// requests rotate the evidence away.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum number of groups of a user.
const GROUPS_MAX: usize = 32;
/// Maximum number of values in the `extra` of a user.
const EXTRA_VALUES_MAX: usize = 8;
/// Marks a shortened field, as in kube-apiserver.
const TRUNCATED: &str = "...TRUNCATED";

/// The point in a request's life at which it is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Stage {
    /// A watch or a stream has been opened.
    #[cfg_attr(not(feature = "kubernetes"), expect(dead_code))]
    ResponseStarted,
    /// The request has ended.
    ResponseComplete,
}

/// The metadata of a request.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    /// A UUID that identifies the request.
    #[serde(rename = "auditID")]
    pub audit_id: String,
    /// The path and query, or the gRPC method.
    #[serde(skip)]
    pub request_uri: String,
    /// Whether the URI is logged whole, because a cut could hide a parameter that took effect. The
    /// limit on a request's headers bounds it.
    #[serde(skip)]
    pub is_uri_kept: bool,
    /// The Kubernetes verb, or else the HTTP method in lowercase.
    #[serde(serialize_with = "bounded")]
    pub verb: String,
    /// The authenticated user. Empty if authentication failed.
    pub user: User,
    /// The user that `user` acted as.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impersonated_user: Option<User>,
    /// The peer address of the connection. Forwarding headers are not trusted.
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    source_ips: Vec<String>,
    /// The `User-Agent` header.
    #[serde(skip_serializing_if = "String::is_empty", serialize_with = "bounded")]
    pub user_agent: String,
    /// The object or collection that the request addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_ref: Option<ObjectRef>,
    #[serde(serialize_with = "microseconds")]
    request_received_timestamp: Timestamp,
    /// Further facts, such as the authorization decision.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", serialize_with = "bounded_values")]
    pub annotations: BTreeMap<Cow<'static, str>, String>,
}

/// An identity.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct User {
    /// The user's name.
    #[serde(skip_serializing_if = "String::is_empty", serialize_with = "bounded")]
    pub username: String,
    /// The UID of a service account.
    #[serde(skip_serializing_if = "String::is_empty", serialize_with = "bounded")]
    pub uid: String,
    /// The groups, or the organizations of a certificate.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "bounded_list")]
    pub groups: Vec<String>,
    /// Further facts about the credential, such as the ID of a token.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", serialize_with = "bounded_extra")]
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// Returns the holder of a client certificate of the store, or the anonymous user.
    #[must_use]
    pub(crate) fn from_certificate(context: &CallContext) -> Self {
        let Some(subject) = &context.certificate else {
            return Self { username: "system:anonymous".to_owned(), ..Self::default() };
        };
        let username = subject.common_name.clone().unwrap_or_default();
        Self { username, groups: subject.organizations.clone(), ..Self::default() }
    }
}

/// The target of a request. Fields that do not apply are empty.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectRef {
    pub resource: String,
    #[serde(skip_serializing_if = "String::is_empty", serialize_with = "bounded")]
    pub namespace: String,
    #[serde(skip_serializing_if = "String::is_empty", serialize_with = "bounded")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
}

impl ObjectRef {
    /// Refers to something that the store administers, such as a member, a user or a snapshot.
    #[must_use]
    pub(crate) fn in_store(resource: &str, name: String) -> Self {
        let api_group = "store.tripod.io".to_owned();
        Self { resource: resource.to_owned(), name, api_group, ..Self::default() }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    kind: &'static str,
    api_version: &'static str,
    level: &'static str,
    stage: Stage,
    #[serde(rename = "requestURI")]
    request_uri: &'a str,
    #[serde(flatten)]
    event: &'a Event,
    response_status: serde_json::Value,
    #[serde(serialize_with = "microseconds")]
    stage_timestamp: Timestamp,
}

impl Event {
    /// Describes a request that arrives now.
    #[must_use]
    pub(crate) fn new(verb: String, request_uri: String, remote: Option<SocketAddr>) -> Self {
        Self {
            audit_id: random_uuid(),
            request_uri,
            is_uri_kept: false,
            verb,
            user: User::default(),
            impersonated_user: None,
            source_ips: remote.iter().map(|peer| peer.ip().to_canonical().to_string()).collect(),
            user_agent: String::new(),
            object_ref: None,
            request_received_timestamp: Timestamp::now(),
            annotations: BTreeMap::new(),
        }
    }

    /// Describes an HTTP request that arrives now.
    #[must_use]
    pub(crate) fn from_http<B>(request: &hyper::Request<B>, remote: Option<SocketAddr>) -> Self {
        let uri = request.uri().path_and_query().map(ToString::to_string).unwrap_or_default();
        let agent = request.headers().get(hyper::header::USER_AGENT);
        let agent = agent.map(|agent| String::from_utf8_lossy(agent.as_bytes()).into_owned());
        let verb = request.method().as_str().to_ascii_lowercase();
        Self { user_agent: agent.unwrap_or_default(), ..Self::new(verb, uri, remote) }
    }

    /// Encodes the event as a line of JSON.
    pub(super) fn to_line(&self, stage: Stage, code: u16, now: Timestamp) -> Vec<u8> {
        let mut response_status = serde_json::json!({ "metadata": {}, "code": code });
        if code >= 400 {
            response_status["status"] = "Failure".into();
        }
        let uri = &self.request_uri;
        let line = Line {
            request_uri: &if self.is_uri_kept { uri.into() } else { truncate(uri) },
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: "Metadata",
            stage,
            event: self,
            response_status,
            stage_timestamp: now,
        };
        let mut line = serde_json::to_vec(&line).expect("an event has only string keys");
        line.push(b'\n');
        line
    }
}

fn random_uuid() -> String {
    let mut bytes = [0; 16];
    // If the system RNG failed, TLS would already be unusable.
    let _ = SystemRandom::new().fill(&mut bytes);
    // Version 4, variant 1 (RFC 9562).
    (bytes[6], bytes[8]) = (bytes[6] & 0x0f | 0x40, bytes[8] & 0x3f | 0x80);
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

fn truncate(text: &str) -> Cow<'_, str> {
    if text.len() <= TEXT_BYTES_MAX {
        return text.into();
    }
    let end = (0..=TEXT_BYTES_MAX).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
    format!("{}{TRUNCATED}", &text[..end]).into()
}

fn bounded<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&truncate(text))
}

fn bounded_list<S: Serializer>(list: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    let marker = (list.len() > GROUPS_MAX).then_some(TRUNCATED.into());
    serializer.collect_seq(list.iter().take(GROUPS_MAX).map(|text| truncate(text)).chain(marker))
}

fn bounded_extra<S: Serializer>(
    extra: &BTreeMap<String, Vec<String>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut kept = BTreeMap::<_, Vec<_>>::new();
    let pairs = extra.iter().flat_map(|(key, values)| values.iter().map(move |it| (key, it)));
    for (count, (key, value)) in pairs.take(EXTRA_VALUES_MAX + 1).enumerate() {
        let value = if count < EXTRA_VALUES_MAX { truncate(value) } else { TRUNCATED.into() };
        kept.entry(truncate(key)).or_default().push(value);
    }
    kept.serialize(serializer)
}

fn bounded_values<S: Serializer>(
    map: &BTreeMap<Cow<'static, str>, String>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(map.iter().map(|(key, text)| (truncate(key), truncate(text))))
}

/// Writes Kubernetes' `MicroTime`, whose parser requires exactly six digits.
fn microseconds<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{time:.6}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_that_clients_choose_are_bounded_and_stay_on_one_line() {
        let long = "\n€".repeat(100_000);
        let mut event = Event::new("get".to_owned(), long.clone(), None);
        let many = vec!["g".to_owned(); 9999];
        let extra = [("k".to_owned(), many.clone())].into();
        event.user = User { username: long.clone(), uid: String::new(), groups: many, extra };
        event.object_ref = Some(ObjectRef::in_store("users", long.clone()));
        event.annotations.insert("tripod.io/detail".into(), long);
        let line = event.to_line(Stage::ResponseComplete, 200, Timestamp::UNIX_EPOCH);
        assert!(line.len() < 8 << 10, "{} bytes", line.len());
        assert_eq!(line.iter().position(|byte| *byte == b'\n'), Some(line.len() - 1));
        let parsed: serde_json::Value = serde_json::from_slice(&line).unwrap();
        assert!(parsed["requestURI"].as_str().unwrap().ends_with(TRUNCATED));
        assert_eq!(parsed["stageTimestamp"], "1970-01-01T00:00:00.000000Z");
    }
}
