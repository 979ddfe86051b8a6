//! Which names may be used where.

/// Longest label of a DNS name, in bytes.
const LABEL_BYTES_MAX: usize = 63;
/// Longest DNS name.
const NAME_BYTES_MAX: usize = 253;

const KEY: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric \
     character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is \
     '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and \
     end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is \
     '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";
const CONFIG_KEY: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or \
     'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";
const SUBDOMAIN: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and \
     end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
     '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const LABEL: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with \
     an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
     '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const WILDCARD: &str = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower \
     case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex \
     used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const OLD_LABEL: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, \
     and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is \
     '[a-z]([-a-z0-9]*[a-z0-9])?')";

fn is_word(text: &str, inner: impl Fn(u8) -> bool, outer: impl Fn(u8) -> bool) -> bool {
    let bytes = text.as_bytes();
    let ends = bytes.first().zip(bytes.last());
    ends.is_some_and(|(first, last)| outer(*first) && outer(*last))
        && bytes.iter().all(|one| inner(*one))
}

fn is_lower(one: u8) -> bool {
    one.is_ascii_lowercase() || one.is_ascii_digit()
}

/// One part of a DNS name, in lower case.
#[must_use]
pub fn is_dns_label(text: &str) -> bool {
    text.len() <= LABEL_BYTES_MAX && is_word(text, |one| is_lower(one) || one == b'-', is_lower)
}

/// A DNS name, in lower case.
#[must_use]
pub fn is_subdomain(text: &str) -> bool {
    let is_part = |part: &str| is_word(part, |one| is_lower(one) || one == b'-', is_lower);
    text.len() <= NAME_BYTES_MAX && text.split('.').all(is_part)
}

/// A name with an optional domain before it: keys of labels and annotations.
#[must_use]
pub fn is_qualified(text: &str) -> bool {
    let (prefix, name) =
        text.split_once('/').map_or((None, text), |(prefix, name)| (Some(prefix), name));
    prefix.is_none_or(is_subdomain) && !name.is_empty() && is_label_value(name)
}

/// The value of a label; may be empty.
#[must_use]
pub fn is_label_value(text: &str) -> bool {
    text.is_empty() || text.len() <= LABEL_BYTES_MAX && is_value(text)
}

/// Letters, digits and a few signs between them, of any length.
fn is_value(text: &str) -> bool {
    is_word(
        text,
        |one| one.is_ascii_alphanumeric() || b"-_.".contains(&one),
        |one| one.is_ascii_alphanumeric(),
    )
}

/// What is wrong with a text: its length, its letters.
fn faults(text: &str, bytes_max: usize, fits: bool, why: &str) -> Vec<String> {
    faults_in("bytes", text, bytes_max, fits, why)
}

/// The same; Kubernetes counts the bytes of names as characters.
fn faults_in(unit: &str, text: &str, bytes_max: usize, fits: bool, why: &str) -> Vec<String> {
    let mut faults = Vec::new();
    if text.len() > bytes_max {
        faults.push(format!("must be no more than {bytes_max} {unit}"));
    }
    if !fits {
        faults.push(why.to_owned());
    }
    faults
}

/// What is wrong with the key of a label or annotation.
pub(crate) fn of_key(key: &str) -> Vec<String> {
    let parts: Vec<&str> = key.split('/').collect();
    let (mut all, name) = match parts.as_slice() {
        [name] => (Vec::new(), *name),
        ["", name] => (vec!["prefix part must be non-empty".to_owned()], *name),
        [prefix, name] => {
            let wrong = faults(prefix, NAME_BYTES_MAX, is_subdomain(prefix), SUBDOMAIN);
            (wrong.into_iter().map(|one| format!("prefix part {one}")).collect(), *name)
        }
        _ => {
            return vec![format!(
                "a valid label key {KEY} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    if name.is_empty() {
        all.push("name part must be non-empty".to_owned());
    }
    let wrong = faults(name, LABEL_BYTES_MAX, is_value(name), KEY);
    all.extend(wrong.into_iter().map(|one| format!("name part {one}")));
    all
}

/// What is wrong with the value of a label.
pub(crate) fn of_value(value: &str) -> Vec<String> {
    faults(value, LABEL_BYTES_MAX, value.is_empty() || is_value(value), LABEL_VALUE)
}

/// What is wrong with one part of a DNS name.
pub(crate) fn of_label(text: &str) -> Vec<String> {
    let why =
        if is_subdomain(text) && text.contains('.') { "must not contain dots" } else { LABEL };
    let fits = is_word(text, |one| is_lower(one) || one == b'-', is_lower);
    faults_in("characters", text, LABEL_BYTES_MAX, fits, why)
}

/// What is wrong with a DNS name.
pub(crate) fn of_subdomain(text: &str) -> Vec<String> {
    let is_part = |part: &str| is_word(part, |one| is_lower(one) || one == b'-', is_lower);
    faults_in("characters", text, NAME_BYTES_MAX, text.split('.').all(is_part), SUBDOMAIN)
}

/// What is wrong with the name of a host, which may have a `*` for its first part.
pub(crate) fn of_host(text: &str) -> Vec<String> {
    if !text.contains('*') {
        return of_subdomain(text);
    }
    let fits = text.strip_prefix("*.").is_some_and(is_subdomain);
    faults_in("characters", text, NAME_BYTES_MAX, fits, WILDCARD)
}

/// What is wrong with the name of a port.
pub(crate) fn of_port(text: &str) -> Vec<String> {
    const CHARACTERS_MAX: usize = 15;
    let is_allowed = |one: u8| is_lower(one) || one == b'-';
    let checks = [
        (text.len() <= CHARACTERS_MAX, "must be no more than 15 characters"),
        (
            !text.is_empty() && text.bytes().all(is_allowed),
            "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)",
        ),
        (
            text.bytes().any(|one| one.is_ascii_lowercase()),
            "must contain at least one letter (a-z)",
        ),
        (!text.contains("--"), "must not contain consecutive hyphens"),
        (!text.starts_with('-') && !text.ends_with('-'), "must not begin or end with a hyphen"),
    ];
    checks.iter().filter(|(fits, _)| !fits).map(|(_, why)| (*why).to_owned()).collect()
}

/// What is wrong with a key of a ConfigMap or Secret.
pub(crate) fn of_config_key(text: &str) -> Vec<String> {
    let is_allowed = |one: u8| one.is_ascii_alphanumeric() || b"-_.".contains(&one);
    let fits = !text.is_empty() && text.bytes().all(is_allowed);
    let mut all = faults_in("characters", text, NAME_BYTES_MAX, fits, CONFIG_KEY);
    match text {
        "." | ".." => all.push(format!("must not be '{text}'")),
        _ if text.starts_with("..") => all.push("must not start with '..'".to_owned()),
        _ => {}
    }
    all
}

/// Why an object of a kind cannot have this name.
pub(crate) fn of_object(kind: &str, name: &str) -> Vec<String> {
    let is_label = is_word(name, |one| is_lower(one) || one == b'-', is_lower);
    let (bytes_max, fits, why) = match kind {
        "Namespace" => return of_label(name),
        "Service" => (
            LABEL_BYTES_MAX,
            is_label && !name.starts_with(|one: char| one.is_ascii_digit()),
            OLD_LABEL,
        ),
        "Role" | "ClusterRole" | "RoleBinding" | "ClusterRoleBinding" => {
            let is_segment = !name.contains(['/', '%']) && name != "." && name != "..";
            (usize::MAX, is_segment, "may not contain '/' or '%'")
        }
        _ => return of_subdomain(name),
    };
    faults_in("characters", name, bytes_max, fits, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_their_place() {
        for (kind, name, fits) in [
            ("Pod", "a.b-c", true),
            ("Pod", "a..b", false),
            ("Pod", "-a", false),
            ("Service", "1a", false),
            ("Namespace", "a.b", false),
            ("ClusterRole", "system:node", true),
        ] {
            assert_eq!(of_object(kind, name).is_empty(), fits, "{kind} {name}");
        }
        assert_eq!(of_object("Pod", &"a".repeat(254)), ["must be no more than 253 characters"]);
        assert_eq!(of_object("Namespace", "a.b"), ["must not contain dots"]);
        assert!(of_port("http").is_empty());
        assert_eq!(
            of_port("Very-Long--Port-"),
            [
                "must be no more than 15 characters",
                "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)",
                "must not contain consecutive hyphens",
                "must not begin or end with a hyphen",
            ]
        );
        assert_eq!(of_config_key(".."), ["must not be '..'"]);
        assert!(
            of_host("*.example.com").is_empty() && of_host("a.*.com")[0].starts_with("a wildcard")
        );
        assert!(
            is_qualified("example.com/Name")
                && !is_qualified("example.com/")
                && !is_qualified("a/b/c")
        );
        assert!(is_label_value("") && !is_label_value(&"a".repeat(64)));
        assert!(of_key("a b")[0].starts_with("name part must consist of alphanumeric characters"));
        assert_eq!(of_key("/a"), ["prefix part must be non-empty"]);
        assert_eq!(of_value(&"a".repeat(64)), ["must be no more than 63 bytes"]);
    }
}
