//! Validation of IP addresses, CIDRs and ports.

use std::net::IpAddr;

use ipnet::IpNet;

use super::field::Field;
use crate::{
    names::{validate_port_name, validate_subdomain},
    status::{Cause, FieldError},
};

pub(super) const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

/// Returns whether `error` only rejects an endpoint for having a loopback address.
#[must_use]
pub fn is_loopback_error(error: &FieldError) -> bool {
    error.cause == Some(Cause::Loopback)
}

/// Parses an IP address, and reports an error if it is malformed.
pub(super) fn ip(field: &Field) -> Option<IpAddr> {
    let address = field.str().parse::<IpAddr>().ok();
    if address.is_none() {
        field.invalid("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)");
    }
    // An IPv4-mapped address must not evade the rules for IPv4.
    address.map(|address| address.to_canonical())
}

/// Parses a CIDR, and reports an error if it is malformed.
pub(super) fn cidr(field: &Field) -> Option<IpNet> {
    let range = field.str().parse().ok();
    if range.is_none() {
        field.invalid("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)");
    }
    range
}

/// Validates an address that Service traffic is sent to or taken from. It must not lead to the node
/// itself or to a link-local service, such as a cloud's metadata server.
pub(super) fn endpoint_ip(field: &Field) -> Option<IpAddr> {
    let address = ip(field)?;
    let (is_link_local, is_link_local_multicast) = match address {
        IpAddr::V4(v4) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(v6) => (v6.is_unicast_link_local(), v6.segments()[0] & 0xff0f == 0xff02),
    };
    if address.is_unspecified() {
        field.invalid("may not be unspecified (0.0.0.0 or ::)");
    } else if address.is_loopback() {
        let detail = "may not be in the loopback range (127.0.0.0/8, ::1/128)";
        field.report(|path| {
            FieldError::invalid(path, field.str(), detail).caused_by(Cause::Loopback)
        });
    } else if is_link_local {
        field.invalid("may not be in the link-local range (169.254.0.0/16, fe80::/10)");
    } else if is_link_local_multicast {
        field.invalid("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)");
    }
    Some(address)
}

/// Checks that a list has at most one entry per IP family. `is_ipv4` holds the entries' families.
pub(super) fn one_per_family(list: &Field, is_ipv4: &[bool]) {
    if list.len() > 1 && !matches!(is_ipv4, [first, second] if first != second) {
        list.invalid("may specify no more than one IP for each IP family");
    }
}

/// Validates a port number or name. A missing port is 0, and thus invalid.
pub(super) fn port(field: &Field) {
    if field.value.is_string() {
        field.check(validate_port_name);
    } else {
        field.with(&field.int().into()).in_range(1..=u16::MAX.into());
    }
}

/// Validates a host name that must not be an IP address.
pub(super) fn dns_name(field: &Field) {
    field.check_optional(validate_subdomain);
    not_an_ip(field);
}

pub(super) fn not_an_ip(field: &Field) {
    if field.str().parse::<IpAddr>().is_ok() {
        field.invalid("must be a DNS name, not an IP address");
    }
}
