//! Query parameters of `/kv`. Each method accepts a fixed set and rejects the rest.

use hyper::Method;

use super::form::Form;

/// Parsed query parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Params {
    /// Treat the key as a prefix.
    pub(super) prefix: bool,
    /// Revision to read at, or to watch from.
    pub(super) revision: Option<i64>,
    /// Read this member's local state.
    pub(super) serializable: bool,
    /// Maximum number of keys to list.
    pub(super) limit: Option<i64>,
    /// Omit values from the listing.
    pub(super) keys_only: bool,
    /// Send changes as they happen.
    pub(super) watch: bool,
    /// Lease to attach.
    pub(super) lease: i64,
}

impl Params {
    /// Parses a query string.
    ///
    /// # Errors
    /// Returns a message for the client if a parameter is unknown or invalid.
    pub(super) fn parse(method: &Method, query: &str) -> Result<Self, String> {
        let mut form = Form::default();
        form.add(query.as_bytes())?;
        let known: &[&str] = match *method {
            Method::PUT => &["lease"],
            Method::DELETE => &["prefix"],
            _ => &["prefix", "rev", "serializable", "limit", "keys_only", "watch"],
        };
        for name in form.names() {
            if !known.iter().any(|known| known.as_bytes() == name) {
                let name = String::from_utf8_lossy(name);
                let known = known.join(", ");
                return Err(format!("unknown parameter {name:?} for {method}; supported: {known}"));
            }
        }
        let params = Self {
            prefix: flag(&form, "prefix")?,
            revision: number(&form, "rev")?,
            serializable: flag(&form, "serializable")?,
            limit: number(&form, "limit")?,
            keys_only: flag(&form, "keys_only")?,
            watch: flag(&form, "watch")?,
            lease: lease(&form)?,
        };
        if params.watch && *method == Method::HEAD {
            return Err("watch requires GET".to_owned());
        }
        Ok(params)
    }
}

/// Parses a boolean parameter. A bare name means true.
fn flag(form: &Form, name: &str) -> Result<bool, String> {
    match form.first(name) {
        None | Some(b"false" | b"0") => Ok(false),
        Some(b"" | b"true" | b"1") => Ok(true),
        Some(_) => Err(format!("{name} must be true or false")),
    }
}

/// Parses a positive integer parameter.
fn number(form: &Form, name: &str) -> Result<Option<i64>, String> {
    let Some(text) = form.first(name) else { return Ok(None) };
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    let number = number.filter(|number| *number > 0);
    number.map(Some).ok_or_else(|| format!("{name} must be a positive integer"))
}

/// Parses a lease ID in decimal or `0x`-prefixed hexadecimal.
fn lease(form: &Form) -> Result<i64, String> {
    let Some(text) = form.first("lease") else { return Ok(0) };
    let text = std::str::from_utf8(text).unwrap_or_default();
    let id = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok().map(u64::cast_signed),
        None => text.parse().ok(),
    };
    id.ok_or_else(|| "lease must be a decimal or 0x-prefixed hexadecimal lease ID".to_owned())
}
