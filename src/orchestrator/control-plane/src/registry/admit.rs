//! The admission steps of the write pipeline, and the identities that writes are admitted under.

use std::{sync::Arc, time::Duration};

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, status::Status};
use tripod_storage::command::Range;

use super::{Registry, normalize};
use crate::{
    admission::{
        self, Attributes, Caller, Operation,
        webhook::{Dispatcher, Matches, Reinvocation},
    },
    authn::User,
    ca::MASTERS_GROUP,
};

/// How long a write waits for the watch cache to show an object that the store has.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the identity of writes that the member makes on its own behalf.
pub(super) fn system_caller() -> Caller {
    let groups = vec![MASTERS_GROUP.to_owned()];
    Caller {
        user: User::new("system:apiserver".to_owned(), groups, String::new()),
        ..Caller::default()
    }
}

/// Returns whether the request's object is the one that will be stored.
fn has_stored_object(attrs: &Attributes<'_>) -> bool {
    match attrs.operation {
        Operation::Create => attrs.subresource.is_empty(),
        Operation::Update => true,
        Operation::Delete | Operation::Connect => false,
    }
}

impl Registry {
    /// Returns a registry whose writes are admitted as those of a controller. As in Kubernetes, the
    /// user is `system:serviceaccount:kube-system:NAME`, or `system:kube-scheduler`.
    #[must_use]
    pub fn as_controller(&self, name: &str) -> Self {
        let name = match name {
            "scheduler" | "default-scheduler" => "system:kube-scheduler".to_owned(),
            name => format!("system:serviceaccount:kube-system:{name}"),
        };
        self.as_caller(Caller {
            user: User::new(name, Vec::new(), String::new()),
            ..Caller::default()
        })
    }

    /// Returns a registry whose writes are admitted as those of `caller`.
    pub(crate) fn as_caller(&self, caller: Caller) -> Self {
        Self { caller: Arc::new(caller), ..self.clone() }
    }

    /// Returns a registry that skips admission, for the effects of an admitted request.
    pub(crate) fn without_admission(&self) -> Self {
        Self { skips_admission: true, ..self.clone() }
    }

    /// Returns the attributes of a request that has no old object and is not a dry run.
    pub(crate) fn attributes<'a>(
        &'a self,
        operation: Operation,
        resource: &'a Resource,
        subresource: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> Attributes<'a> {
        Attributes {
            user: &self.caller.user,
            operation,
            resource,
            subresource,
            namespace,
            name,
            old: None,
            old_revision: 0,
            dry_run: false,
            delete_options: None,
            caller: &self.caller,
            cache: &self.cache,
            env: &*self.env,
            settings: &self.settings,
            misses: parking_lot::Mutex::default(),
        }
    }

    /// Returns the webhooks whose rules match a request. They stay the same for all its attempts.
    pub(super) fn matching_webhooks(
        &self,
        operation: Operation,
        resource: &Resource,
        subresource: &str,
    ) -> Matches {
        if self.skips_admission {
            return Matches::default();
        }
        let requested = self.caller.requested_version(resource);
        let webhooks = self.webhooks.current(&self.cache);
        webhooks.matching(&self.cache, operation, requested, subresource)
    }

    /// Admits a request that stores no object of its own: a binding, eviction, token or connection.
    pub(crate) async fn admit(
        &self,
        attrs: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        let webhooks = self.matching_webhooks(attrs.operation, attrs.resource, attrs.subresource);
        self.admit_mutating(attrs, &webhooks, object).await?;
        self.admit_validating(attrs, &webhooks, object).await
    }

    /// Runs the mutating plugins and webhooks. If a webhook changes the object, the plugins and the
    /// webhooks that ask for it run once more.
    pub(super) async fn admit_mutating(
        &self,
        attrs: &Attributes<'_>,
        webhooks: &Matches,
        object: &mut Value,
    ) -> Result<(), Status> {
        self.run_mutating_plugins(attrs, object).await?;
        if webhooks.is_empty() {
            return Ok(());
        }
        // Boxed, so that the future of a write without webhooks stays small.
        Box::pin(async {
            if has_stored_object(attrs) {
                // A patch may rely on the fields that Kubernetes always serializes.
                normalize(attrs.resource, object)?;
            }
            let (dispatcher, mut state) =
                (self.dispatcher(attrs, webhooks), Reinvocation::default());
            if dispatcher.mutate(object, &mut state).await? {
                let before = object.clone();
                self.run_mutating_plugins(attrs, object).await?;
                if *object != before {
                    state.invalidate();
                }
                dispatcher.mutate(object, &mut state).await?;
            }
            Ok(())
        })
        .await
    }

    /// Runs the validating plugins, policies and webhooks.
    pub(super) async fn admit_validating(
        &self,
        attrs: &Attributes<'_>,
        webhooks: &Matches,
        object: &Value,
    ) -> Result<(), Status> {
        if self.skips_admission {
            return Ok(());
        }
        while let Err(rejection) = admission::validate(attrs, object) {
            self.retry_after_cache_miss(attrs, rejection).await?;
        }
        if let Some(policies) = self.policies.current(&self.cache) {
            while let Err(denial) = Box::pin(policies.validate(attrs, object, &self.outbound)).await
            {
                self.retry_after_cache_miss(attrs, denial).await?;
            }
        }
        if webhooks.is_empty() {
            return Ok(());
        }
        Box::pin(self.dispatcher(attrs, webhooks).validate(object)).await
    }

    async fn run_mutating_plugins(
        &self,
        attrs: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        if !has_stored_object(attrs) || self.skips_admission {
            return Ok(());
        }
        while let Err(rejection) = admission::mutate(attrs, object) {
            self.retry_after_cache_miss(attrs, rejection).await?;
        }
        Ok(())
    }

    fn dispatcher<'a>(&'a self, attrs: &'a Attributes<'a>, matches: &'a Matches) -> Dispatcher<'a> {
        Dispatcher { attrs, matches, client: &self.outbound, metrics: &self.metrics }
    }

    /// Returns `rejection`, unless it followed a lookup of an object that the cache did not have
    /// yet. Each key is waited for once, so that the retries end.
    async fn retry_after_cache_miss(
        &self,
        attrs: &Attributes<'_>,
        rejection: Status,
    ) -> Result<(), Status> {
        let Some(key) = attrs.take_missed_key() else { return Err(rejection) };
        if self.sync_cache(&key).await? { Ok(()) } else { Err(rejection) }
    }

    /// Waits until the cache has the current version of `key`. Returns whether the key exists.
    pub(super) async fn sync_cache(&self, key: &str) -> Result<bool, Status> {
        // The value may be a CustomResourceDefinition of a megabyte.
        let range = Range { keys_only: true, ..super::read(key) };
        let (_, found) = self.store.range(range, true).await?;
        let Some(kv) = found.kvs.first() else { return Ok(false) };
        let synced = self.cache.wait_for_revision(kv.mod_revision);
        match tokio::time::timeout(CACHE_SYNC_TIMEOUT, synced).await {
            Ok(()) => Ok(true),
            Err(_) => {
                Err(Status::unavailable("the watch cache lags behind the store; retry the request"))
            }
        }
    }
}
