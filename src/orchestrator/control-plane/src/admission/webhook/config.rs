//! Parses webhook configurations.

use std::{sync::Arc, time::Duration};

use parking_lot::RwLock;
use serde_json::Value;
use tripod_kube_api::{
    cel,
    kinds::Resource,
    meta::{items, text},
};
use tripod_storage::Revision;

use super::{Invocation, Matches};
use crate::{
    admission::{
        Operation,
        matching::{Access, Criteria},
    },
    cache::WatchCache,
    outbound::{self, Destination},
    resources::{mutating_webhook_configurations, validating_webhook_configurations},
};

/// Webhooks never see this group, so a broken webhook can always be removed.
const EXEMPT_GROUP: &str = "admissionregistration.k8s.io";
/// Variables of a match condition.
const CONDITION_VARIABLES: [&str; 3] = ["object", "oldObject", "request"];
const TIMEOUT_DEFAULT_S: u64 = 10;
const TIMEOUT_MAX_S: u64 = 30;

/// One entry of a configuration's `webhooks`.
#[derive(Debug)]
pub(super) struct Webhook {
    pub(super) name: String,
    pub(super) is_mutating: bool,
    pub(super) destination: Result<Destination, outbound::Error>,
    pub(super) criteria: Criteria,
    /// The source and program of each match condition.
    pub(super) conditions: Vec<(String, Result<cel::Program, String>)>,
    /// Whether `failurePolicy` is `Ignore`.
    pub(super) fails_open: bool,
    pub(super) timeout: Duration,
    /// Whether the webhook must not be called for a dry run.
    pub(super) has_side_effects: bool,
    /// Whether `reinvocationPolicy` is `IfNeeded`.
    pub(super) is_reinvoked: bool,
    /// The first supported entry of `admissionReviewVersions`.
    pub(super) review_version: Option<&'static str>,
}

impl Webhook {
    fn parse(webhook: &Value, is_mutating: bool) -> Self {
        let condition = |condition: &Value| {
            let source = text(condition, "expression");
            let program = cel::Program::compile(source, &CONDITION_VARIABLES);
            (source.to_owned(), program.map_err(|error| error.to_string()))
        };
        let timeout_s = webhook["timeoutSeconds"].as_u64().unwrap_or(TIMEOUT_DEFAULT_S);
        let review_version = items(webhook, "admissionReviewVersions")
            .find_map(|version| ["v1", "v1beta1"].into_iter().find(|known| version == known));
        Self {
            name: text(webhook, "name").to_owned(),
            is_mutating,
            destination: Destination::from_client_config(&webhook["clientConfig"]),
            criteria: Criteria::parse(webhook, "rules"),
            conditions: items(webhook, "matchConditions").map(condition).collect(),
            fails_open: webhook["failurePolicy"] == "Ignore",
            timeout: Duration::from_secs(timeout_s.clamp(1, TIMEOUT_MAX_S)),
            has_side_effects: !["None", "NoneOnDryRun"].contains(&text(webhook, "sideEffects")),
            is_reinvoked: webhook["reinvocationPolicy"] == "IfNeeded",
            review_version,
        }
    }

    /// Returns the `type` label of the webhook's metrics.
    pub(super) fn step(&self) -> &'static str {
        if self.is_mutating { "admit" } else { "validating" }
    }
}

/// All webhooks at one revision, mutating ones first.
#[derive(Debug, Default)]
pub(crate) struct Webhooks {
    revision: Revision,
    all: Vec<Arc<Webhook>>,
}

impl Webhooks {
    /// Returns the webhooks whose rules match a request for `requested`.
    pub(crate) fn matching(
        &self,
        cache: &WatchCache,
        operation: Operation,
        requested: &Resource,
        subresource: &str,
    ) -> Matches {
        let mut matches = Matches::default();
        if self.all.is_empty() || requested.group == EXEMPT_GROUP {
            return matches;
        }
        let catalog = cache.catalog();
        let access = Access::new(&catalog, operation, requested, subresource, None);
        for webhook in &self.all {
            if let Some(resource) = webhook.criteria.matching_version(&access) {
                let list = if webhook.is_mutating {
                    &mut matches.mutating
                } else {
                    &mut matches.validating
                };
                list.push(Invocation { webhook: Arc::clone(webhook), resource: resource.clone() });
            }
        }
        matches
    }
}

/// The parsed webhooks, which are rebuilt when a configuration changes.
#[derive(Debug, Default)]
pub(crate) struct WebhookCache(RwLock<Arc<Webhooks>>);

impl WebhookCache {
    /// Returns the webhooks that `cache` holds now.
    pub(crate) fn current(&self, cache: &WatchCache) -> Arc<Webhooks> {
        let resources = [mutating_webhook_configurations(), validating_webhook_configurations()];
        // Read the revision first. A later change then causes another rebuild.
        let revision = cache.latest_revision(&resources);
        let current = Arc::clone(&self.0.read());
        if current.revision == revision {
            return current;
        }
        let mut all = Vec::new();
        for (resource, is_mutating) in resources.into_iter().zip([true, false]) {
            for configuration in cache.objects(resource, "") {
                let parse = |webhook| Arc::new(Webhook::parse(webhook, is_mutating));
                let configuration = configuration.value();
                all.extend(items(&configuration, "webhooks").map(parse));
            }
        }
        let rebuilt = Arc::new(Webhooks { revision, all });
        *self.0.write() = Arc::clone(&rebuilt);
        rebuilt
    }
}
