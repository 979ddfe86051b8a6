//! Acting as somebody else: `kubectl --as`, for those who may.

use hyper::HeaderMap;
use tripod_kube_api::{kinds::Resource, status::Status};

use super::Api;
use crate::{authn::User, authz::Action, resources::service_accounts};

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";

impl Api {
    /// The user whom a request names in its headers; its sender where it names none.
    pub(super) fn acting(&self, user: User, headers: &HeaderMap) -> Result<User, Status> {
        let all = |name: &str| {
            let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
            values.map(str::to_owned).collect::<Vec<_>>()
        };
        let (groups, uid) = (all(GROUP), all(UID).into_iter().next().unwrap_or_default());
        let Some(name) = all(USER).into_iter().next().filter(|name| !name.is_empty()) else {
            let is_lost = !groups.is_empty() || !uid.is_empty();
            let why = "requested groups or uid without impersonating a user";
            return if is_lost { Err(Status::internal(why)) } else { Ok(user) };
        };
        let account =
            name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
        match account {
            Some((namespace, account)) => {
                self.may_act(&user, "serviceaccounts", namespace, account)?
            }
            None => self.may_act(&user, "users", "", &name)?,
        }
        for group in &groups {
            self.may_act(&user, "groups", "", group)?;
        }
        if !uid.is_empty() {
            self.may_act(&user, "uids", "", &uid)?;
        }
        Ok(User::named(name, groups, uid))
    }

    fn may_act(
        &self,
        user: &User,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        let group = if resource == "uids" { "authentication.k8s.io" } else { "" };
        let action = Action {
            verb: "impersonate",
            group,
            resource,
            subresource: "",
            namespace,
            name,
            fields: "",
        };
        self.shared.authorizer.check(&self.registry.hub, user, &action).map_err(|why| {
            // Users and groups are no objects; only their names are in the answer.
            let place: &Resource = service_accounts();
            let mut denied = Status::forbidden(place, name, &why);
            denied.message = format!("{resource} \"{name}\" is forbidden: {why}");
            denied.details["kind"] = resource.into();
            denied
        })
    }
}
