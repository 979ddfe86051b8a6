//! Syntax rules for names, labels and keys.

/// Maximum length of a DNS label.
const LABEL_BYTES_MAX: usize = 63;
/// Maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

const KEY_ERROR: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric \
     character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is \
     '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE_ERROR: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and \
     end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is \
     '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";
const CONFIG_KEY_ERROR: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or \
     'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";
const SUBDOMAIN_ERROR: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and \
     end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
     '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const DNS_LABEL_ERROR: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with \
     an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
     '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const WILDCARD_ERROR: &str = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower \
     case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex \
     used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const DNS_1035_LABEL_ERROR: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, \
     and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is \
     '[a-z]([-a-z0-9]*[a-z0-9])?')";

fn matches_syntax(
    text: &str,
    is_allowed: impl Fn(u8) -> bool,
    is_edge: impl Fn(u8) -> bool,
) -> bool {
    let bytes = text.as_bytes();
    let ends = bytes.first().zip(bytes.last());
    ends.is_some_and(|(first, last)| is_edge(*first) && is_edge(*last))
        && bytes.iter().all(|byte| is_allowed(*byte))
}

fn is_lower_alnum(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Returns whether `text` is a lowercase RFC 1123 label.
#[must_use]
pub fn is_dns_label(text: &str) -> bool {
    text.len() <= LABEL_BYTES_MAX
        && matches_syntax(text, |byte| is_lower_alnum(byte) || byte == b'-', is_lower_alnum)
}

/// Returns whether `text` is a lowercase RFC 1123 subdomain.
#[must_use]
pub fn is_subdomain(text: &str) -> bool {
    let is_part = |part: &str| {
        matches_syntax(part, |byte| is_lower_alnum(byte) || byte == b'-', is_lower_alnum)
    };
    text.len() <= NAME_BYTES_MAX && text.split('.').all(is_part)
}

/// Returns whether `text` is a name with an optional domain prefix, as in label and annotation
/// keys.
#[must_use]
pub fn is_qualified(text: &str) -> bool {
    let (prefix, name) =
        text.split_once('/').map_or((None, text), |(prefix, name)| (Some(prefix), name));
    prefix.is_none_or(is_subdomain) && !name.is_empty() && is_label_value(name)
}

/// Returns whether `text` is a valid, possibly empty, label value.
#[must_use]
pub fn is_label_value(text: &str) -> bool {
    text.is_empty() || text.len() <= LABEL_BYTES_MAX && is_name_syntax(text)
}

/// Checks for alphanumerics with `-`, `_` or `.` in between, ignoring length.
fn is_name_syntax(text: &str) -> bool {
    matches_syntax(
        text,
        |byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte),
        |byte| byte.is_ascii_alphanumeric(),
    )
}

/// Returns the length and syntax errors for `text`.
fn check(text: &str, bytes_max: usize, is_valid: bool, message: &str) -> Vec<String> {
    check_with_unit("bytes", text, bytes_max, is_valid, message)
}

/// Like [`check`], with a custom unit: some Kubernetes messages say "characters" for bytes.
fn check_with_unit(
    unit: &str,
    text: &str,
    bytes_max: usize,
    is_valid: bool,
    message: &str,
) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > bytes_max {
        errors.push(format!("must be no more than {bytes_max} {unit}"));
    }
    if !is_valid {
        errors.push(message.to_owned());
    }
    errors
}

/// Validates a label or annotation key.
pub(crate) fn validate_qualified_name(key: &str) -> Vec<String> {
    let parts: Vec<&str> = key.split('/').collect();
    let (mut errors, name) = match parts.as_slice() {
        [name] => (Vec::new(), *name),
        ["", name] => (vec!["prefix part must be non-empty".to_owned()], *name),
        [prefix, name] => {
            let messages = check(prefix, NAME_BYTES_MAX, is_subdomain(prefix), SUBDOMAIN_ERROR);
            (messages.into_iter().map(|message| format!("prefix part {message}")).collect(), *name)
        }
        _ => {
            return vec![format!(
                "a valid label key {KEY_ERROR} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    if name.is_empty() {
        errors.push("name part must be non-empty".to_owned());
    }
    let messages = check(name, LABEL_BYTES_MAX, is_name_syntax(name), KEY_ERROR);
    errors.extend(messages.into_iter().map(|message| format!("name part {message}")));
    errors
}

pub(crate) fn validate_label_value(value: &str) -> Vec<String> {
    check(value, LABEL_BYTES_MAX, value.is_empty() || is_name_syntax(value), LABEL_VALUE_ERROR)
}

pub(crate) fn validate_dns_label(text: &str) -> Vec<String> {
    let message = if is_subdomain(text) && text.contains('.') {
        "must not contain dots"
    } else {
        DNS_LABEL_ERROR
    };
    let is_valid =
        matches_syntax(text, |byte| is_lower_alnum(byte) || byte == b'-', is_lower_alnum);
    check_with_unit("characters", text, LABEL_BYTES_MAX, is_valid, message)
}

pub(crate) fn validate_subdomain(text: &str) -> Vec<String> {
    let is_part = |part: &str| {
        matches_syntax(part, |byte| is_lower_alnum(byte) || byte == b'-', is_lower_alnum)
    };
    check_with_unit(
        "characters",
        text,
        NAME_BYTES_MAX,
        text.split('.').all(is_part),
        SUBDOMAIN_ERROR,
    )
}

/// Validates a host name, whose first label may be `*`.
pub(crate) fn validate_host(text: &str) -> Vec<String> {
    if !text.contains('*') {
        return validate_subdomain(text);
    }
    let is_valid = text.strip_prefix("*.").is_some_and(is_subdomain);
    check_with_unit("characters", text, NAME_BYTES_MAX, is_valid, WILDCARD_ERROR)
}

pub(crate) fn validate_port_name(text: &str) -> Vec<String> {
    const CHARACTERS_MAX: usize = 15;
    let is_allowed = |byte: u8| is_lower_alnum(byte) || byte == b'-';
    let checks = [
        (text.len() <= CHARACTERS_MAX, "must be no more than 15 characters"),
        (
            !text.is_empty() && text.bytes().all(is_allowed),
            "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)",
        ),
        (
            text.bytes().any(|byte| byte.is_ascii_lowercase()),
            "must contain at least one letter (a-z)",
        ),
        (!text.contains("--"), "must not contain consecutive hyphens"),
        (!text.starts_with('-') && !text.ends_with('-'), "must not begin or end with a hyphen"),
    ];
    checks
        .iter()
        .filter(|(is_valid, _)| !is_valid)
        .map(|(_, message)| (*message).to_owned())
        .collect()
}

/// Validates a ConfigMap or Secret key.
pub(crate) fn validate_config_key(text: &str) -> Vec<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_valid = !text.is_empty() && text.bytes().all(is_allowed);
    let mut errors =
        check_with_unit("characters", text, NAME_BYTES_MAX, is_valid, CONFIG_KEY_ERROR);
    match text {
        "." | ".." => errors.push(format!("must not be '{text}'")),
        _ if text.starts_with("..") => errors.push("must not start with '..'".to_owned()),
        _ => {}
    }
    errors
}

/// Validates an RFC 1035 label, as Service names and API versions are.
pub(crate) fn validate_service_name(name: &str) -> Vec<String> {
    let is_label =
        matches_syntax(name, |byte| is_lower_alnum(byte) || byte == b'-', is_lower_alnum);
    let is_valid = is_label && !name.starts_with(|ch: char| ch.is_ascii_digit());
    check_with_unit("characters", name, LABEL_BYTES_MAX, is_valid, DNS_1035_LABEL_ERROR)
}

fn require(is_valid: bool, message: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![message.to_owned()] }
}

/// Validates a name that only has to be usable in a URL path.
pub(crate) fn validate_path_segment(name: &str) -> Vec<String> {
    match name {
        "." | ".." => vec![format!("may not be '{name}'")],
        _ => require(!name.contains(['/', '%']), "may not contain '/' or '%'"),
    }
}

/// Validates the name of an IPAddress.
pub(crate) fn validate_ip_name(name: &str) -> Vec<String> {
    let is_canonical = name.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.to_string() == name);
    require(is_canonical, "must be a valid IP address in canonical form")
}

/// Validates a domain name with at least two labels and an optional trailing dot.
pub(crate) fn validate_fqdn(name: &str) -> Vec<String> {
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_valid = is_subdomain(name) && name.contains('.') && name.split('.').all(is_dns_label);
    require(is_valid, "should be a domain with at least two segments separated by dots")
}

/// Validates a DNS search domain, which may contain underscores.
pub(crate) fn validate_search_domain(name: &str) -> Vec<String> {
    let is_label = |label: &str| {
        let is_allowed = |byte| is_lower_alnum(byte) || byte == b'-' || byte == b'_';
        matches_syntax(label.strip_prefix('_').unwrap_or(label), is_allowed, is_lower_alnum)
    };
    let bare = name.strip_suffix('.').unwrap_or(name);
    let is_valid = name == "." || bare.split('.').all(is_label);
    check_with_unit("characters", bare, NAME_BYTES_MAX, is_valid, SUBDOMAIN_ERROR)
}

/// Validates a controller name such as `example.com/ingress`.
pub(crate) fn validate_domain_prefixed_path(text: &str) -> Vec<String> {
    let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(ch);
    let is_valid = text.split_once('/').is_some_and(|(domain, path)| {
        is_subdomain(domain) && !path.is_empty() && path.chars().all(is_allowed)
    });
    require(is_valid, "must be a domain-prefixed path (such as \"acme.io/foo\")")
}

pub(crate) fn validate_env_name(name: &str) -> Vec<String> {
    require(
        name.bytes().all(|byte| (b' '..=b'~').contains(&byte) && byte != b'='),
        "a valid environment variable name must consist only of printable ASCII characters other than '='",
    )
}

pub(crate) fn validate_header_name(name: &str) -> Vec<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    let message = "a valid HTTP header must consist of alphanumeric characters or '-'";
    require(matches_syntax(name, is_allowed, is_allowed), message)
}

pub(crate) fn validate_sysctl_name(name: &str) -> Vec<String> {
    let is_allowed = |byte| is_lower_alnum(byte) || byte == b'-' || byte == b'_';
    let is_valid =
        name.split(['.', '/']).all(|part| matches_syntax(part, is_allowed, is_lower_alnum));
    let message = "must consist of lower case alphanumeric segments separated by '.' or '/'";
    check_with_unit("characters", name, NAME_BYTES_MAX, is_valid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_names() {
        assert!(
            validate_subdomain("a.b-c").is_empty()
                && validate_path_segment("system:node").is_empty()
        );
        assert!(!validate_subdomain("a..b").is_empty() && !validate_subdomain("-a").is_empty());
        assert!(!validate_service_name("1a").is_empty());
        assert_eq!(validate_subdomain(&"a".repeat(254)), ["must be no more than 253 characters"]);
        assert_eq!(validate_dns_label("a.b"), ["must not contain dots"]);
        assert!(validate_port_name("http").is_empty());
        assert_eq!(
            validate_port_name("Very-Long--Port-"),
            [
                "must be no more than 15 characters",
                "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)",
                "must not contain consecutive hyphens",
                "must not begin or end with a hyphen",
            ]
        );
        assert_eq!(validate_config_key(".."), ["must not be '..'"]);
        assert!(
            validate_host("*.example.com").is_empty()
                && validate_host("a.*.com")[0].starts_with("a wildcard")
        );
        assert!(
            is_qualified("example.com/Name")
                && !is_qualified("example.com/")
                && !is_qualified("a/b/c")
        );
        assert!(is_label_value("") && !is_label_value(&"a".repeat(64)));
        assert!(
            validate_qualified_name("a b")[0]
                .starts_with("name part must consist of alphanumeric characters")
        );
        assert_eq!(validate_qualified_name("/a"), ["prefix part must be non-empty"]);
        assert_eq!(validate_label_value(&"a".repeat(64)), ["must be no more than 63 bytes"]);
    }
}
