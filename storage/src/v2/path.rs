//! Normalized paths: absolute, with no empty, `.` or `..` components.

use bytes::Bytes;

/// Returns the normalized form of `raw`.
#[must_use]
pub fn clean(raw: &[u8]) -> Bytes {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in raw.split(|&byte| byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    if parts.is_empty() {
        return Bytes::from_static(b"/");
    }
    let mut clean = Vec::with_capacity(raw.len() + 1);
    for part in parts {
        clean.push(b'/');
        clean.extend_from_slice(part);
    }
    clean.into()
}

/// Returns the number of components in a normalized path.
pub(super) fn depth(path: &[u8]) -> usize {
    if path == b"/" { 0 } else { path.iter().filter(|&&byte| byte == b'/').count() }
}

/// Splits a normalized, non-root path into its directory and name.
pub(super) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    let slash = path.iter().rposition(|&byte| byte == b'/').unwrap_or(0);
    let (dir, name) = path.split_at(slash);
    (if dir.is_empty() { b"/" } else { dir }, name.get(1..).unwrap_or_default())
}

/// Returns the path of `name` in `dir`.
pub(super) fn join(dir: &[u8], name: &[u8]) -> Bytes {
    let dir = if dir == b"/" { b"" } else { dir };
    [dir, b"/", name].concat().into()
}

/// Yields the ancestors of a path and then the path itself: `/`, `/a`, `/a/b`.
pub(super) fn prefixes(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let inner = path.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let full = (path.len() > 1).then_some(path);
    std::iter::once(&path[..1]).chain(inner.map(|(slash, _)| &path[..slash])).chain(full)
}

/// Returns true if `path` is `dir` or one of its descendants.
pub(super) fn is_within(path: &[u8], dir: &[u8]) -> bool {
    match path.strip_prefix(dir) {
        Some(rest) => dir == b"/" || rest.is_empty() || rest.first() == Some(&b'/'),
        None => false,
    }
}

/// Returns true if listings omit this name.
pub(super) fn is_hidden(name: &[u8]) -> bool {
    name.first() == Some(&b'_')
}
