//! A decoded and classified header field.
//!
//! A field in the dynamic table is shared by all requests that reference it, so it is classified
//! once on insertion instead of per request.

/// The classification of a request header field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldKind {
    Method,
    Scheme,
    Authority,
    Path,
    ContentType,
    ContentLength,
    GrpcTimeout,
    GrpcEncoding,
    Token,
    Authorization,
    HasLeader,
    ClientVersion,
    Durability,
    /// A regular field with no special handling.
    Other,
    /// A field that is not allowed in a request (RFC 9113 section 8.2).
    Malformed,
}

/// A header field. The name and value share one allocation.
#[derive(Debug, PartialEq, Eq)]
pub struct Field {
    text: Box<[u8]>,
    name_length: usize,
    pub(crate) kind: FieldKind,
}

impl Field {
    pub(crate) fn new(name: &[u8], value: &[u8]) -> Self {
        let mut text = Vec::with_capacity(name.len() + value.len());
        text.extend_from_slice(name);
        text.extend_from_slice(value);
        Self { text: text.into_boxed_slice(), name_length: name.len(), kind: classify(name, value) }
    }

    /// Returns the raw name.
    pub fn name(&self) -> &[u8] {
        self.text.get(..self.name_length).unwrap_or_default()
    }

    /// Returns the raw value.
    pub fn value(&self) -> &[u8] {
        self.text.get(self.name_length..).unwrap_or_default()
    }

    /// Returns the value as a string, or an empty string if it is not UTF-8.
    pub fn value_text(&self) -> &str {
        std::str::from_utf8(self.value()).unwrap_or_default()
    }

    /// Returns the size that counts toward table and header list limits (RFC 7541 section 4.1).
    pub(crate) fn table_bytes(&self) -> usize {
        self.text.len() + 32
    }
}

fn classify(name: &[u8], value: &[u8]) -> FieldKind {
    if let Some(pseudo) = name.strip_prefix(b":") {
        return match pseudo {
            b"method" if value.iter().all(|&byte| is_token(byte)) && !value.is_empty() => {
                FieldKind::Method
            }
            b"scheme" => FieldKind::Scheme,
            b"authority" if is_visible(value) => FieldKind::Authority,
            b"path" if is_target(value) && !value.is_empty() => FieldKind::Path,
            _ => FieldKind::Malformed,
        };
    }
    let lower_token = |&byte: &u8| is_token(byte) && !byte.is_ascii_uppercase();
    if name.is_empty() || !name.iter().all(lower_token) || !is_field_value(value) {
        return FieldKind::Malformed;
    }
    match name {
        b"content-type" => FieldKind::ContentType,
        b"content-length" => FieldKind::ContentLength,
        b"grpc-timeout" => FieldKind::GrpcTimeout,
        b"grpc-encoding" => FieldKind::GrpcEncoding,
        b"token" => FieldKind::Token,
        b"authorization" => FieldKind::Authorization,
        b"hasleader" => FieldKind::HasLeader,
        b"tripod-durability" => FieldKind::Durability,
        b"client-api-version" => FieldKind::ClientVersion,
        b"te" if value != b"trailers" => FieldKind::Malformed,
        b"connection" | b"proxy-connection" | b"keep-alive" | b"transfer-encoding" | b"upgrade" => {
            FieldKind::Malformed
        }
        _ => FieldKind::Other,
    }
}

/// Returns whether `byte` is a token character (RFC 9110 section 5.6.2).
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// Allows non-ASCII bytes, which Go and other clients send unescaped.
fn is_target(value: &[u8]) -> bool {
    value.iter().all(|byte| byte.is_ascii_graphic() || !byte.is_ascii())
}

fn is_visible(value: &[u8]) -> bool {
    value.iter().all(u8::is_ascii_graphic)
}

/// Rejects NUL, CR and LF. RFC 9113 section 8.2.1 also forbids leading and trailing whitespace, but
/// clients send it in metadata and etcd accepts it.
fn is_field_value(value: &[u8]) -> bool {
    !value.iter().any(|byte| matches!(byte, 0 | b'\r' | b'\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_malformed_fields() {
        let cases: [(&str, &str, FieldKind); 12] = [
            (":path", "/etcdserverpb.KV/Put", FieldKind::Path),
            (":path", "", FieldKind::Malformed),
            (":path", "/a b", FieldKind::Malformed),
            (":status", "200", FieldKind::Malformed),
            ("te", "trailers", FieldKind::Other),
            ("te", "gzip", FieldKind::Malformed),
            ("Content-Type", "text/plain", FieldKind::Malformed),
            ("connection", "close", FieldKind::Malformed),
            ("a", "b\nc", FieldKind::Malformed),
            ("a", " b ", FieldKind::Other),
            ("", "b", FieldKind::Malformed),
            ("hasleader", "true", FieldKind::HasLeader),
        ];
        for (name, value, want) in cases {
            let kind = Field::new(name.as_bytes(), value.as_bytes()).kind;
            assert_eq!(kind, want, "{name}: {value}");
        }
    }
}
