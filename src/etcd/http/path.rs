//! Path normalization: legacy prefixes, escapes, repeated slashes and dot segments.

use std::borrow::Cow;

/// The result of resolving a path.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::etcd) enum Target<'a> {
    /// Serve this path.
    Path(Cow<'a, str>),
    /// Redirect to this path.
    Redirect(String),
}

/// Resolves a path that matched no route verbatim.
pub(in crate::etcd) fn resolve(path: &str) -> Target<'_> {
    let mut path = percent_decode(path);
    if let Some(rest) = path.strip_prefix("/v3beta/") {
        path = Cow::Owned(format!("/v3/{rest}"));
    }
    let clean = clean(&path);
    if clean != *path || path == "/v3" {
        let slash = if path == "/v3" { "/" } else { "" };
        // Escape a decoded path again, or it could redirect to another host or be truncated. An
        // undecodable path is kept as is.
        let is_decoded = matches!(path, Cow::Owned(_));
        let clean = if is_decoded { escape(clean.as_bytes()) } else { clean };
        return Target::Redirect(format!("{clean}{slash}"));
    }
    Target::Path(path)
}

/// Removes empty, `.` and `..` segments, keeping a trailing slash.
fn clean(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    let mut clean = String::with_capacity(path.len() + 1);
    for segment in &segments {
        clean.push('/');
        clean.push_str(segment);
    }
    if clean.is_empty() || path.ends_with('/') {
        clean.push('/');
    }
    clean
}

/// Percent-encodes a path for a `Location` header.
pub(in crate::etcd) fn escape(path: &[u8]) -> String {
    let mut location = String::with_capacity(path.len());
    for &byte in path {
        if byte.is_ascii_alphanumeric() || b"-_.~/$&+,:;=@".contains(&byte) {
            location.push(char::from(byte));
        } else {
            location.push_str(&format!("%{byte:02X}"));
        }
    }
    location
}

/// Decodes `%xx` escapes. Returns `text` unchanged on an invalid escape or invalid UTF-8, since no
/// route matches such a path.
pub(in crate::etcd) fn percent_decode(text: &str) -> Cow<'_, str> {
    // Malformed escapes pass through unchanged; each valid one shortens the input by two bytes.
    percent_encoding::percent_decode_str(text)
        .decode_utf8()
        .ok()
        .filter(|decoded| decoded.len() + 2 * text.matches('%').count() == text.len())
        .unwrap_or(Cow::Borrowed(text))
}

/// Returns the decoded values of `name` in a query string.
pub(in crate::etcd) fn query_values<'a>(
    query: Option<&'a str>,
    name: &'a str,
) -> impl Iterator<Item = String> + 'a {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes())
        .filter(move |(key, _)| key == name)
        .map(|(_, value)| value.into_owned())
}

#[cfg(test)]
mod tests {
    use super::{Target, percent_decode, query_values, resolve};

    #[test]
    fn normalizes_paths_like_etcd() {
        let served = [
            ("/v3beta/kv/range", "/v3/kv/range"),
            ("/v3/kv/%72ange", "/v3/kv/range"),
            ("/v3/kv/range/", "/v3/kv/range/"),
            ("/v3beta/", "/v3/"),
            ("/v3beta", "/v3beta"),
            ("/", "/"),
            ("/%zz", "/%zz"),
            ("/%", "/%"),
            ("/%ff", "/%ff"),
        ];
        for (path, want) in served {
            assert_eq!(resolve(path), Target::Path(want.into()), "{path}");
        }
        let redirected = [
            ("/v3//kv/range", "/v3/kv/range"),
            ("/v3/kv/../kv/range", "/v3/kv/range"),
            ("/v3", "/v3/"),
            ("/./a//", "/a/"),
            ("/../..", "/"),
            ("/%5Cevil.example//x", "/%5Cevil.example/x"),
            ("//a%3Fb%23c", "/a%3Fb%23c"),
            ("/a//%FF", "/a/%FF"),
        ];
        for (path, want) in redirected {
            assert_eq!(resolve(path), Target::Redirect(want.into()), "{path}");
        }
    }

    #[test]
    fn query_values_are_decoded_and_repeatable() {
        let values = |query: &'static str| query_values(Some(query), "exclude").collect::<Vec<_>>();
        assert_eq!(values("exclude=NOSPACE&x=1&exclude=CORR%55PT"), ["NOSPACE", "CORRUPT"]);
        assert_eq!(values("exclude&exclude=a+b"), ["", "a b"]);
        assert_eq!(values(""), [""; 0]);
        assert_eq!(percent_decode("%41%zz"), "%41%zz");
    }
}
