//! Requests and responses, as the JSON gateway, `/kv` and the v2 API share them.

pub(crate) mod body;
pub(super) mod context;
pub(super) mod form;
pub(super) mod path;
pub(super) mod response;
