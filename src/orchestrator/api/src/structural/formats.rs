//! The string formats that kube-apiserver validates.

use std::net::{IpAddr, Ipv4Addr};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::{names, time};

/// Returns whether `text` has the format. As in OpenAPI, an unknown format allows anything.
pub(super) fn is_valid(format: &str, text: &str) -> bool {
    match format.replace('-', "").as_str() {
        "bsonobjectid" => text.len() == 24 && is_hex(text),
        "byte" => !text.is_empty() && STANDARD.decode(text).is_ok(),
        "cidr" => text.parse::<ipnet::IpNet>().is_ok(),
        "creditcard" => is_card_number(text),
        "date" => text.len() == 10 && time::parse(&format!("{text}T00:00:00Z")).is_some(),
        "datetime" => time::parse(text).is_some() && text.get(17..19) != Some("60"),
        "duration" => time::parse_duration(text, true).is_some(),
        "email" => is_email(text),
        "hexcolor" => {
            let digits = text.strip_prefix('#').unwrap_or(text);
            [3, 6].contains(&digits.len()) && is_hex(digits)
        }
        "hostname" => is_hostname(text),
        "ipv4" => is_ipv4(text),
        "ipv6" => text.contains(':') && text.parse::<IpAddr>().is_ok(),
        "isbn" => is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10(text),
        "isbn13" => is_isbn13(text),
        "k8slongname" => names::is_subdomain(text),
        "k8sshortname" => names::is_dns_label(text),
        "mac" => is_mac(text),
        "rgbcolor" => is_rgb_color(text),
        "ssn" => {
            let groups = text.split(['-', ' ']);
            groups.map(|group| digits(group).map(|digits| digits.len())).eq([3, 2, 4].map(Some))
        }
        "uri" => is_uri(text),
        "uuid" => is_uuid(text, None),
        "uuid3" => is_uuid(text, Some(b'3')),
        "uuid4" => is_uuid(text, Some(b'4')),
        "uuid5" => is_uuid(text, Some(b'5')),
        _ => true,
    }
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn digits(text: &str) -> Option<Vec<u32>> {
    text.chars().map(|ch| ch.to_digit(10)).collect()
}

/// Accepts leading zeros, and an IPv6 address that ends in dotted form.
fn is_ipv4(text: &str) -> bool {
    let is_octet = |part: &str| !part.starts_with('+') && part.parse::<u8>().is_ok();
    text.parse::<Ipv4Addr>().is_ok()
        || text.split('.').count() == 4 && text.split('.').all(is_octet)
        || text.contains('.') && text.parse::<IpAddr>().is_ok()
}

fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)].into_iter().any(|(separator, width)| {
        [12, 16, 40].contains(&(text.split(separator).count() * width))
            && text.split(separator).all(|group| group.len() == width && is_hex(group))
    })
}

fn is_hostname(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.chars().all(|ch| ch.is_alphanumeric() || ch == '-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let is_top_level = |label: &str| label.len() > 1 && label.chars().all(char::is_alphabetic);
    text.len() <= 255
        && text.split('.').all(is_label)
        && text.rsplit_once('.').is_none_or(|(_, last)| is_top_level(last))
}

/// Accepts `local@domain`, with or without a display name.
fn is_email(text: &str) -> bool {
    let bracketed = text.trim().strip_suffix('>').and_then(|text| text.rsplit_once('<'));
    let address = bracketed.map_or(text.trim(), |(_, address)| address);
    let is_atom = |atom: &str| {
        !atom.is_empty() && !atom.contains(|ch: char| ch <= ' ' || "()<>[]:;@\\,\"".contains(ch))
    };
    let is_quoted = |local: &str| local.len() > 2 && local.starts_with('"') && local.ends_with('"');
    address.rsplit_once('@').is_some_and(|(local, domain)| {
        (is_quoted(local) || local.split('.').all(is_atom)) && domain.split('.').all(is_atom)
    })
}

/// Accepts an absolute URI or an absolute path.
fn is_uri(text: &str) -> bool {
    let before_query = text.split('?').next().unwrap_or_default();
    let mut escapes = before_query.split('%').skip(1);
    if text.contains(|ch: char| ch.is_ascii_control())
        || !escapes.all(|rest| rest.get(..2).is_some_and(is_hex))
    {
        return false;
    }
    if text.starts_with('/') || text == "*" {
        return true;
    }
    let Some((scheme, rest)) = before_query.split_once(':') else { return false };
    let authority = rest.strip_prefix("//").and_then(|rest| rest.split('/').next());
    let host = authority.and_then(|authority| authority.rsplit('@').next()).unwrap_or_default();
    let port = host.rsplit(']').next().and_then(|tail| tail.rsplit_once(':'));
    scheme.starts_with(|ch: char| ch.is_ascii_alphabetic())
        && scheme.chars().all(|ch| ch.is_ascii_alphanumeric() || "+-.".contains(ch))
        && !host.contains([' ', '\\', '^', '`', '{', '|', '}', '#'])
        && port.is_none_or(|(_, port)| digits(port).is_some())
}

fn is_uuid(text: &str, version: Option<u8>) -> bool {
    let mut rest = text;
    let mut groups = Vec::new();
    for width in [8, 4, 4, 4, 12] {
        let start = if groups.is_empty() { rest } else { rest.strip_prefix('-').unwrap_or(rest) };
        let Some((group, tail)) = start.split_at_checked(width) else { return false };
        groups.push(group);
        rest = tail;
    }
    let has_version = |version: u8| {
        groups[2].as_bytes()[0] == version
            && (version == b'3' || groups[3].starts_with(['8', '9', 'a', 'b', 'A', 'B']))
    };
    rest.is_empty() && groups.iter().all(|group| is_hex(group)) && version.is_none_or(has_version)
}

fn is_rgb_color(text: &str) -> bool {
    let channels = text.strip_prefix("rgb(").and_then(|text| text.strip_suffix(')'));
    let is_channel =
        |channel: &str| channel.parse::<u8>().is_ok_and(|value| value.to_string() == channel);
    channels.is_some_and(|channels| {
        channels.split(',').count() == 3 && channels.split(',').map(str::trim).all(is_channel)
    })
}

fn is_isbn10(text: &str) -> bool {
    let text = text.replace([' ', '-'], "");
    let values = match text.strip_suffix('X') {
        Some(rest) => digits(rest).map(|digits| [digits, vec![10]].concat()),
        None => digits(&text),
    };
    values.is_some_and(|values| {
        values.len() == 10 && values.iter().zip(1..).map(|(a, b)| a * b).sum::<u32>() % 11 == 0
    })
}

fn is_isbn13(text: &str) -> bool {
    digits(&text.replace([' ', '-'], "")).is_some_and(|values| {
        let weighted = values.iter().zip([1, 3].into_iter().cycle()).map(|(a, b)| a * b);
        values.len() == 13 && weighted.sum::<u32>() % 10 == 0
    })
}

/// Checks the length, the first digit and the Luhn checksum.
fn is_card_number(text: &str) -> bool {
    let values: Vec<u32> = text.chars().filter_map(|ch| ch.to_digit(10)).collect();
    let weighted = values.iter().rev().zip([1, 2].into_iter().cycle()).map(|(a, b)| a * b);
    (13..=16).contains(&values.len())
        && (1..=6).contains(&values[0])
        && weighted.map(|product| product / 10 + product % 10).sum::<u32>() % 10 == 0
}
