//! Selects the durability of a request.

use hyper::Method;
use tripod_kube_api::status::Status;

use super::{ApiServer, RequestContext, target::Target};
use crate::{
    authn::NODES_GROUP,
    registry::durability::{Required, implied_durability},
    store::WriteDurability,
};

/// Request header that overrides the default, and response header of a confirmed write.
pub(super) const HEADER: &str = "tripod-durability";
/// Members of this group write at quorum by default. It serves clients that cannot set a header,
/// such as kubectl and third-party controllers.
const QUORUM_GROUP: &str = "tripod:quorum-writers";
/// Subresources that accept a POST but store nothing.
const UNSTORED_SUBRESOURCES: [&str; 5] = ["attach", "exec", "portforward", "proxy", "token"];

impl ApiServer {
    /// Returns the durability that a request must reach, or refuses the request.
    pub(super) fn required_durability(
        &self,
        target: &Target,
        ctx: &RequestContext,
    ) -> Result<Required, Status> {
        let is_review =
            target.resource.key_prefix.is_empty() && target.resource.builtin_kind() != "Binding";
        if [Method::GET, Method::HEAD].contains(&ctx.method)
            || is_review
            || UNSTORED_SUBRESOURCES.contains(&target.subresource.as_str())
            || ctx.is_dry_run()?
        {
            return Ok(Required::Quorum);
        }
        let requested = match ctx.headers.get(HEADER) {
            Some(value) => Some(parse(value.as_bytes())?),
            None if ctx.user.is_in_group(NODES_GROUP) || ctx.user.is_in_group(QUORUM_GROUP) => {
                Some(WriteDurability::Quorum)
            }
            None => implied_durability(&target.resource, &target.subresource),
        };
        self.registry.required(requested).map_err(|error| {
            Status::unavailable(format!(
                "{error}; with kubectl, write at quorum as a member of the group {QUORUM_GROUP} \
                 (--as-group)"
            ))
        })
    }
}

fn parse(value: &[u8]) -> Result<WriteDurability, Status> {
    if value.eq_ignore_ascii_case(b"quorum") {
        Ok(WriteDurability::Quorum)
    } else if value.eq_ignore_ascii_case(b"site") {
        Ok(WriteDurability::Site)
    } else {
        Err(Status::bad_request(
            "Tripod-Durability must be 'quorum' or 'site'; nothing was changed",
        ))
    }
}
