//! Parses a key request from its method, path and form.

use bytes::Bytes;
use hyper::Method;
use tripod_storage::v2::{Condition, Error, ErrorCode, Op, path};

use crate::{etcd::http::form::Form, service::v2::V2Write};

/// A parsed key request.
#[derive(Debug)]
pub(super) enum KeyRequest {
    /// Read a key or directory.
    Get { key: Bytes, recursive: bool, quorum: bool },
    /// Wait for events.
    Wait { key: Bytes, recursive: bool, stream: bool, index: u64 },
    /// Modify a key or directory.
    Write {
        write: V2Write,
        /// Omit the nodes from the response.
        omit_nodes: bool,
    },
}

/// Parses a request, validating fields in the same order as etcd.
///
/// # Errors
/// Returns a v2 error with index 0.
pub(super) fn parse(method: &Method, key: &[u8], form: &Form) -> Result<KeyRequest, Error> {
    let key = path::clean(key);
    let prev_index = number(form, "prevIndex")?;
    let wait_index = number(form, "waitIndex")?;
    let recursive = flag(form, "recursive")?;
    let _sorted = flag(form, "sorted")?; // listings are always sorted
    let wait = flag(form, "wait")?;
    let dir = flag(form, "dir")?;
    let quorum = flag(form, "quorum")?;
    let stream = flag(form, "stream")?;
    if wait && method != Method::GET {
        let cause = "\"wait\" can only be used with GET requests";
        return Err(Error::new(ErrorCode::InvalidField, cause));
    }
    let prev_value = form.value("prevValue");
    if form.first("prevValue").is_some() && prev_value.is_empty() {
        let cause = "\"prevValue\" cannot be empty";
        return Err(Error::new(ErrorCode::PrevValueRequired, cause));
    }
    let omit_nodes = flag(form, "noValueOnSuccess")?;
    let ttl_s = match form.first("ttl") {
        None | Some(b"") => None,
        Some(text) => Some(
            unsigned(text)
                .ok_or_else(|| Error::new(ErrorCode::TtlNotANumber, "invalid value for \"ttl\""))?,
        ),
    };
    let prev_exist = optional_flag(form, "prevExist")?;
    let refresh = optional_flag(form, "refresh")?.unwrap_or(false);
    let value = form.value("value");
    if refresh {
        if !value.is_empty() {
            let cause = "A value was provided on a refresh";
            return Err(Error::new(ErrorCode::RefreshValue, cause));
        }
        if ttl_s.is_none() {
            let cause = "No TTL value set";
            return Err(Error::new(ErrorCode::RefreshTtlRequired, cause));
        }
    }
    let condition = Condition { value: prev_value, index: prev_index };
    let has_condition = condition != Condition::default();
    let op = match *method {
        Method::PUT => match prev_exist {
            Some(false) => Op::Create { dir, value, unique: false },
            _ if has_condition => Op::CompareAndSwap { value, condition },
            Some(true) => Op::Update { value },
            None => Op::Set { dir, value },
        },
        Method::POST => Op::Create { dir, value, unique: true },
        Method::DELETE if has_condition => Op::CompareAndDelete { condition },
        Method::DELETE => Op::Delete { dir, recursive },
        // `quorum` takes precedence over `wait`.
        _ if wait && !quorum => {
            return Ok(KeyRequest::Wait { key, recursive, stream, index: wait_index });
        }
        _ => {
            return Ok(KeyRequest::Get { key, recursive, quorum: quorum && method == Method::GET });
        }
    };
    Ok(KeyRequest::Write { write: V2Write { key, op, ttl_s, refresh }, omit_nodes })
}

fn unsigned(text: &[u8]) -> Option<u64> {
    let is_numeric = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(text).ok().filter(|_| is_numeric)?.parse().ok()
}

/// Parses a numeric field, defaulting to 0.
fn number(form: &Form, name: &str) -> Result<u64, Error> {
    let Some(text) = form.first(name) else { return Ok(0) };
    unsigned(text).ok_or_else(|| {
        Error::new(ErrorCode::IndexNotANumber, format!("invalid value for {name:?}"))
    })
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_bool(text: &[u8]) -> Option<bool> {
    match text {
        b"1" | b"t" | b"T" | b"TRUE" | b"true" | b"True" => Some(true),
        b"0" | b"f" | b"F" | b"FALSE" | b"false" | b"False" => Some(false),
        _ => None,
    }
}

/// Parses a boolean field, defaulting to false.
fn flag(form: &Form, name: &str) -> Result<bool, Error> {
    let Some(text) = form.first(name) else { return Ok(false) };
    parse_bool(text)
        .ok_or_else(|| Error::new(ErrorCode::InvalidField, format!("invalid value for {name:?}")))
}

/// Parses an optional boolean field.
fn optional_flag(form: &Form, name: &str) -> Result<Option<bool>, Error> {
    let Some(text) = form.first(name) else { return Ok(None) };
    match parse_bool(text) {
        Some(value) => Ok(Some(value)),
        None => {
            let cause = format!("invalid value for {name}");
            Err(Error::new(ErrorCode::InvalidField, cause))
        }
    }
}
