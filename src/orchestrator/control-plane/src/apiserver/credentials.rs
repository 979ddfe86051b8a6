//! The endpoints behind `tripod rotate`, and the one from which agents follow a rotation.
//!
//! | request | caller |
//! |---|---|
//! | `GET /tripod.io/credentials` | administrator |
//! | `POST /tripod.io/credentials/SUBJECT/STEP[?force=true]` | administrator |
//! | `GET /tripod.io/credentials/node` | node |
//!
//! No role grants them: a wildcard for non-resource URLs must not let its holder revoke the
//! credentials of everyone else.

use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::json;
use tripod_kube_api::status::Status;

use super::{ApiServer, RequestContext, response::Reply};
use crate::{authz::node::node_name, ca::MASTERS_GROUP};

/// The prefix of all these paths.
pub(super) const PATH: &str = "/tripod.io/credentials";

fn parse<T: DeserializeOwned>(segment: &str) -> Result<T, Status> {
    serde_json::from_value(segment.into()).map_err(|_| Status::no_such_path())
}

impl ApiServer {
    pub(super) async fn handle_credentials(
        &self,
        path: &str,
        ctx: &RequestContext,
    ) -> Result<Reply, Status> {
        let rest = path.strip_prefix(PATH).unwrap_or(path);
        if let Some(node) = node_name(&ctx.user).filter(|_| rest == "/node") {
            return Ok(self.registry.node_credentials(node).await?.into());
        }
        if !ctx.user.is_in_group(MASTERS_GROUP) {
            let verb = ctx.method.as_str().to_lowercase();
            return Err(Status::forbidden_path(&ctx.user.name, &verb, path));
        }
        match rest.split('/').collect::<Vec<_>>()[..] {
            [""] if ctx.method == Method::GET => {}
            ["", subject, step] if ctx.method == Method::POST => {
                let force = ctx.query.is_true("force");
                self.registry.rotate(parse(subject)?, parse(step)?, force).await?;
            }
            [""] | ["", _, _] => return Err(Status::method_not_allowed()),
            _ => return Err(Status::no_such_path()),
        }
        Ok(json!(self.registry.rotation_status().await?).into())
    }
}
