//! Parses request headers into the request target and gRPC call metadata.

use std::{rc::Rc, time::Duration};

use tripod_common::durability::Durability;

use super::{
    super::service::ClientVersion,
    grpc,
    hpack::{Field, FieldKind},
};

/// A well-formed request head. Identical header blocks share one instance.
#[derive(Debug)]
pub(super) struct RequestHead {
    pub method: Rc<Field>,
    pub path: Rc<Field>,
    pub authority: Option<Rc<Field>>,
    pub content_length: Option<u64>,
    /// Metadata of a gRPC call; `None` for any other request.
    pub call: Option<CallHead>,
    /// The regular header fields. Empty for gRPC calls, whose metadata is in `call`.
    pub fields: Vec<Rc<Field>>,
}

/// Metadata of a gRPC call.
#[derive(Debug, Default)]
pub(super) struct CallHead {
    /// `grpc-timeout`, or an error if its value is malformed.
    pub timeout: Option<Result<Duration, grpc::BadTimeout>>,
    /// `grpc-encoding`, unless it is `identity`.
    pub encoding: Option<Rc<Field>>,
    /// `token`, or else `authorization`.
    pub token: Option<Rc<Field>>,
    pub require_leader: bool,
    /// `tripod-durability`.
    pub durability: Option<Durability>,
    /// `client-api-version`.
    pub client_version: ClientVersion,
}

impl CallHead {
    /// Returns whether the call's messages may be compressed.
    pub(super) fn is_compressed(&self) -> bool {
        self.encoding.is_some()
    }
}

/// The fields do not form a valid request (RFC 9113 section 8.1.1).
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

/// Sets a pseudo-header, which must be unique and precede all regular fields.
fn set_pseudo(
    slot: &mut Option<Rc<Field>>,
    field: &Rc<Field>,
    regular: bool,
) -> Result<(), Malformed> {
    if regular || slot.replace(Rc::clone(field)).is_some() { Err(Malformed) } else { Ok(()) }
}

impl RequestHead {
    /// Estimates the memory of the head while its call runs.
    pub(super) fn memory_bytes(&self) -> usize {
        /// Memory of an entry of the handler's header map, beyond the field's table size.
        const ENTRY_BYTES: usize = 128;
        let token = self.call.as_ref().and_then(|call| call.token.as_ref());
        let single = [&self.method, &self.path].into_iter().chain(&self.authority).chain(token);
        let text: usize = single.chain(&self.fields).map(|field| field.table_bytes()).sum();
        text + self.fields.len() * ENTRY_BYTES
    }

    pub(super) fn from_fields(fields: &[Rc<Field>]) -> Result<Self, Malformed> {
        let (mut method, mut scheme, mut authority, mut path) = (None, None, None, None);
        let (mut token, mut authorization) = (None, None);
        let mut content_length = None;
        let mut is_grpc = false;
        let mut call = CallHead::default();
        let mut regular = 0;
        for field in fields {
            let seen_regular = regular > 0;
            match field.kind {
                FieldKind::Method => set_pseudo(&mut method, field, seen_regular)?,
                FieldKind::Scheme => set_pseudo(&mut scheme, field, seen_regular)?,
                FieldKind::Authority => set_pseudo(&mut authority, field, seen_regular)?,
                FieldKind::Path => set_pseudo(&mut path, field, seen_regular)?,
                FieldKind::Malformed => return Err(Malformed),
                _ => regular += 1,
            }
            match field.kind {
                FieldKind::ContentType => is_grpc = grpc::is_grpc(field.value()),
                FieldKind::ContentLength => {
                    content_length = Some(parse_content_length(field, content_length)?)
                }
                FieldKind::GrpcTimeout => call.timeout = Some(grpc::parse_timeout(field.value())),
                FieldKind::GrpcEncoding if field.value() != b"identity" => {
                    call.encoding = Some(Rc::clone(field));
                }
                // The first value wins, as in etcd.
                FieldKind::Token => {
                    token.get_or_insert_with(|| Rc::clone(field));
                }
                FieldKind::Authorization => {
                    authorization.get_or_insert_with(|| Rc::clone(field));
                }
                FieldKind::HasLeader => call.require_leader = field.value() == b"true",
                FieldKind::Durability => call.durability = Some(Durability::parse(field.value())),
                FieldKind::ClientVersion => {
                    call.client_version = ClientVersion::parse(field.value())
                }
                _ => {}
            }
        }
        let (Some(method), Some(_), Some(path)) = (method, scheme, path) else {
            return Err(Malformed);
        };
        call.token = token.or(authorization);
        let is_call = is_grpc && method.value() == b"POST";
        let regular_fields =
            if is_call { &[] } else { fields.get(fields.len() - regular..).unwrap_or(&[]) };
        Ok(Self {
            method,
            path,
            authority,
            content_length,
            call: is_call.then_some(call),
            fields: regular_fields.to_vec(),
        })
    }
}

fn parse_content_length(field: &Field, previous: Option<u64>) -> Result<u64, Malformed> {
    let is_numeric = field.value().iter().all(u8::is_ascii_digit);
    let length = field.value_text().parse().ok().filter(|_| is_numeric).ok_or(Malformed)?;
    if previous.is_some_and(|previous| previous != length) { Err(Malformed) } else { Ok(length) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(fields: &[(&str, &str)]) -> Result<RequestHead, Malformed> {
        let field =
            |(name, value): &(&str, &str)| Rc::new(Field::new(name.as_bytes(), value.as_bytes()));
        RequestHead::from_fields(&fields.iter().map(field).collect::<Vec<_>>())
    }

    const POST: [(&str, &str); 3] = [(":method", "POST"), (":scheme", "http"), (":path", "/a/b")];

    fn post(extra: &[(&str, &str)]) -> Result<RequestHead, Malformed> {
        head(&[&POST, extra].concat())
    }

    #[test]
    fn detects_grpc_by_content_type_and_method() {
        for (value, want) in [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("application/grpc;charset=x", true),
            ("application/grpc-web", false),
            ("application/json", false),
        ] {
            let call = post(&[("content-type", value)]).unwrap().call;
            assert_eq!(call.is_some(), want, "{value}");
        }
        assert!(post(&[]).unwrap().call.is_none());
    }

    #[test]
    fn parses_call_metadata() {
        let call = post(&[
            ("content-type", "application/grpc"),
            ("authorization", "second"),
            ("token", "first"),
            ("hasleader", "true"),
            ("client-api-version", "3.6"),
            ("grpc-timeout", "5S"),
            ("grpc-encoding", "identity"),
        ]);
        let call = call.unwrap().call.unwrap();
        assert_eq!(call.token.unwrap().value(), b"first");
        assert!(call.require_leader && call.encoding.is_none());
        assert_eq!(call.client_version.minor(), Some(6));
        assert_eq!(call.timeout, Some(Ok(Duration::from_secs(5))));
    }

    #[test]
    fn rejects_malformed_heads() {
        let cases: [(&str, &[(&str, &str)]); 5] = [
            ("pseudo field twice", &[(":path", "/c")]),
            ("pseudo field after a regular one", &[("a", "b"), (":authority", "c")]),
            ("response pseudo field", &[(":status", "200")]),
            ("two lengths", &[("content-length", "1"), ("content-length", "2")]),
            ("non-numeric length", &[("content-length", "+1")]),
        ];
        for (name, extra) in cases {
            assert_eq!(post(extra).map(|_| ()), Err(Malformed), "{name}");
        }
        assert_eq!(head(&POST[..2]).map(|_| ()), Err(Malformed), "no path");
    }
}
