//! Characters that clients write into a path or a query and etcd takes, and that the `http` types refuse: quotes, angle
//! brackets, bytes that are no ASCII. And `#`, behind which those types see no path.

/// The same text with these characters escaped; `None` where there are none.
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
