//! Mutating and validating admission webhooks.
//!
//! Mutating webhooks run one after another, in the order of their configurations' names.
//! Validating webhooks run concurrently. A request that no rule matches costs one pass over the
//! rules, and never waits for a webhook.
//!
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/>.

mod config;
mod review;

use std::sync::{Arc, Weak};

pub(crate) use config::WebhookCache;
use futures::future::join_all;
use serde_json::Value;
use tokio::time::Instant;
use tripod_kube_api::{kinds::Resource, status::Status};

use self::{
    config::Webhook,
    review::{Failure, Review},
};
use super::Attributes;
use crate::{
    metrics::{Family, Metrics},
    outbound,
};

const DURATION: Family<4> = Family::new(
    "apiserver_admission_webhook_admission_duration_seconds",
    "Latency of admission webhook calls.",
    ["name", "operation", "rejected", "type"],
);
const REQUESTS: Family<5> = Family::new(
    "apiserver_admission_webhook_request_total",
    "Number of admission webhook calls.",
    ["code", "name", "operation", "rejected", "type"],
);
const REJECTIONS: Family<5> = Family::new(
    "apiserver_admission_webhook_rejection_count",
    "Number of requests that an admission webhook denied or failed.",
    ["error_type", "name", "operation", "rejection_code", "type"],
);
const FAIL_OPEN: Family<2> = Family::new(
    "apiserver_admission_webhook_fail_open_count",
    "Number of failed admission webhook calls that were ignored.",
    ["name", "type"],
);

/// A webhook whose rules match a request, and the version of the resource that it expects.
#[derive(Debug)]
pub(crate) struct Invocation {
    webhook: Arc<Webhook>,
    resource: Resource,
}

/// The webhooks whose rules match a request. Selectors and conditions are evaluated per call.
#[derive(Debug, Default)]
pub(crate) struct Matches {
    mutating: Vec<Invocation>,
    validating: Vec<Invocation>,
}

impl Matches {
    pub(crate) fn is_empty(&self) -> bool {
        self.mutating.is_empty() && self.validating.is_empty()
    }
}

/// Calls the webhooks of one request.
pub(crate) struct Dispatcher<'a> {
    pub(crate) attrs: &'a Attributes<'a>,
    pub(crate) matches: &'a Matches,
    pub(crate) client: &'a outbound::Client,
    pub(crate) metrics: &'a Metrics,
}

/// Which mutating webhooks have seen the current object.
#[derive(Debug, Default)]
pub(crate) struct Reinvocation {
    /// Indexes of the webhooks that were called.
    called: Vec<usize>,
    /// Indexes of those after which the object changed.
    outdated: Vec<usize>,
    is_second_pass: bool,
}

impl Reinvocation {
    /// Records that the object changed.
    pub(crate) fn invalidate(&mut self) {
        self.outdated.append(&mut self.called);
    }
}

impl Dispatcher<'_> {
    /// Runs one pass over the mutating webhooks. The second pass calls only those that asked to be
    /// reinvoked. Returns whether the object changed.
    pub(crate) async fn mutate(
        &self,
        object: &mut Value,
        state: &mut Reinvocation,
    ) -> Result<bool, Status> {
        let mut is_changed = false;
        for (index, invocation) in self.matches.mutating.iter().enumerate() {
            if state.is_second_pass && !state.outdated.contains(&index) {
                continue;
            }
            let Some(review) = self.select(invocation, object).await? else { continue };
            self.move_seat(std::slice::from_ref(&review)).await?;
            if let Some(patch) = self.call(&review).await? {
                let patched = review.apply_patch(&patch, object).await?;
                if patched != *object {
                    (*object, is_changed) = (patched, true);
                    state.invalidate();
                }
            }
            if invocation.webhook.is_reinvoked {
                state.called.push(index);
            }
        }
        state.is_second_pass = true;
        Ok(is_changed)
    }

    /// Calls the validating webhooks. The first denial in configuration order is returned.
    pub(crate) async fn validate(&self, object: &Value) -> Result<(), Status> {
        let mut reviews = Vec::new();
        for invocation in &self.matches.validating {
            reviews.extend(self.select(invocation, object).await?);
        }
        self.move_seat(&reviews).await?;
        let mut calls = Vec::new();
        for review in &reviews {
            calls.push(self.call(review));
        }
        join_all(calls).await.into_iter().try_for_each(|outcome| outcome.map(drop))
    }

    /// Moves the request to the lane of those that wait for the same webhooks, so that it occupies
    /// no seat that any other request needs.
    async fn move_seat(&self, reviews: &[Review<'_>]) -> Result<(), Status> {
        let seat = self.attrs.caller.seat.as_ref().and_then(Weak::upgrade);
        let Some((seat, first)) = seat.zip(reviews.first()) else { return Ok(()) };
        let mut lane = first.webhook().step().to_owned();
        for review in reviews {
            lane.extend([" ", review.webhook().name.as_str()]);
        }
        seat.move_to(lane).await
    }

    /// Returns the review to send, or `None` if a selector or condition excludes the request.
    async fn select<'a>(
        &'a self,
        invocation: &'a Invocation,
        object: &Value,
    ) -> Result<Option<Review<'a>>, Status> {
        let (attrs, webhook) = (self.attrs, &*invocation.webhook);
        if !webhook.criteria.selects(attrs, object) {
            return Ok(None);
        }
        let review = Review::new(attrs, invocation, object, self.client).await?;
        match review.matches_conditions() {
            Ok(is_match) => Ok(is_match.then_some(review)),
            Err(reason) if webhook.fails_open => {
                self.record_ignored(webhook, &reason);
                Ok(None)
            }
            Err(reason) => Err(attrs.forbidden(object, &reason)),
        }
    }

    /// Calls a webhook and applies its failure policy. Returns its JSON patch, if any.
    async fn call(&self, review: &Review<'_>) -> Result<Option<Value>, Status> {
        let (webhook, started) = (review.webhook(), Instant::now());
        let name = webhook.name.as_str();
        if self.attrs.dry_run && webhook.has_side_effects {
            let message = format!("admission webhook {name:?} does not support dry run");
            return Err(Status::bad_request(message));
        }
        let (outcome, error_type) = match review.send().await {
            Ok(patch) => (Ok(patch), "no_error"),
            Err(Failure::Denied(denial)) => (Err(denial), "no_error"),
            Err(Failure::Call(reason)) if webhook.fails_open => {
                self.record_ignored(webhook, &reason);
                (Ok(None), "calling_webhook_error")
            }
            Err(Failure::Call(reason)) => {
                let message = format!("failed calling webhook {name:?}: {reason}");
                (Err(Status::internal(message)), "calling_webhook_error")
            }
        };
        let (operation, step) = (self.attrs.operation.as_str(), webhook.step());
        let rejected = if outcome.is_err() { "true" } else { "false" };
        let code = outcome.as_ref().err().map_or(200, |denial| denial.code).to_string();
        let duration = self.metrics.histogram(&DURATION, [name, operation, rejected, step]);
        duration.observe(started.elapsed());
        self.metrics.counter(&REQUESTS, [&code, name, operation, rejected, step]).inc();
        if outcome.is_err() {
            self.metrics.counter(&REJECTIONS, [error_type, name, operation, &code, step]).inc();
        }
        outcome
    }

    fn record_ignored(&self, webhook: &Webhook, reason: &str) {
        let failures = self.metrics.counter(&FAIL_OPEN, [&webhook.name, webhook.step()]);
        failures.inc();
        // A dead webhook fails for every request that it matches.
        let count = failures.get();
        if count.is_power_of_two() {
            let webhook = &webhook.name;
            tracing::warn!(webhook, reason, count, "ignoring failed admission webhook");
        }
    }
}
