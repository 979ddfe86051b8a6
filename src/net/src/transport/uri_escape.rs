//! Percent-encodes path and query characters that etcd accepts but the `http` crate rejects:
//! quotes, angle brackets and non-ASCII bytes. Also encodes `#`, which `http` treats as the start
//! of a fragment.

/// Returns the escaped text, or `None` if nothing needs escaping.
pub(super) fn escape(text: &[u8]) -> Option<Vec<u8>> {
    let needs_escape = |byte: &u8| matches!(byte, b'"' | b'<' | b'>' | b'`' | b'#' | 0x80..);
    if !text.iter().any(needs_escape) {
        return None;
    }
    let mut escaped = Vec::with_capacity(text.len() + 64);
    for byte in text {
        if needs_escape(byte) {
            escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            escaped.push(*byte);
        }
    }
    Some(escaped)
}
