//! User impersonation (`kubectl --as`).

use std::collections::BTreeMap;

use hyper::HeaderMap;
use percent_encoding::percent_decode_str;
use tripod_kube_api::{kinds::Resource, status::Status};

use super::ApiServer;
use crate::{authn::User, authz::Action, resources::service_accounts};

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA_PREFIX: &str = "impersonate-extra-";

impl ApiServer {
    /// Returns the impersonated user, or `user` if the request has no impersonation headers.
    pub(super) fn impersonate(&self, user: User, headers: &HeaderMap) -> Result<User, Status> {
        let header_values = |name: &str| {
            let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
            values.map(str::to_owned).collect::<Vec<_>>()
        };
        let (groups, uid) =
            (header_values(GROUP), header_values(UID).into_iter().next().unwrap_or_default());
        let extra = headers.keys().filter_map(|header| {
            let key = percent_decode_str(header.as_str().strip_prefix(EXTRA_PREFIX)?);
            Some((key.decode_utf8_lossy().into_owned(), header_values(header.as_str())))
        });
        let extra: BTreeMap<String, Vec<String>> = extra.collect();
        let Some(name) = header_values(USER).into_iter().next().filter(|name| !name.is_empty())
        else {
            let lacks_user = !groups.is_empty() || !uid.is_empty() || !extra.is_empty();
            let reason = "requested groups, a uid or extras without impersonating a user";
            return if lacks_user { Err(Status::internal(reason)) } else { Ok(user) };
        };
        let account =
            name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
        match account {
            Some((namespace, account)) => {
                self.authorize_impersonation(&user, "serviceaccounts", namespace, account)?
            }
            None => self.authorize_impersonation(&user, "users", "", &name)?,
        }
        for group in &groups {
            self.authorize_impersonation(&user, "groups", "", group)?;
        }
        if !uid.is_empty() {
            self.authorize_impersonation(&user, "uids", "", &uid)?;
        }
        for (key, value) in extra.iter().flat_map(|(key, all)| all.iter().map(move |it| (key, it)))
        {
            self.authorize_impersonation(&user, &format!("userextras/{key}"), "", value)?;
        }
        Ok(User { extra, ..User::new(name, groups, uid) })
    }

    fn authorize_impersonation(
        &self,
        user: &User,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let group =
            if ["uids", "userextras"].contains(&resource) { "authentication.k8s.io" } else { "" };
        let action = Action {
            verb: "impersonate",
            group,
            resource,
            subresource,
            namespace,
            name,
            field_selector: "",
            label_selector: "",
        };
        self.shared.authorizer.check(&self.registry.cache, user, &action).map_err(|reason| {
            // Users and groups are not resources, so the error is built for a placeholder and then
            // corrected.
            let placeholder: &Resource = service_accounts();
            let mut denied = Status::forbidden(placeholder, name, &reason);
            denied.message = format!("{resource} \"{name}\" is forbidden: {reason}");
            denied.details["kind"] = resource.into();
            denied
        })
    }
}
