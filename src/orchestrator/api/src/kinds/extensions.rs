//! Kinds that extend the API: admission, custom resources and aggregation.

mod custom_resource_definition;

use serde_json::Value;

use super::builder::{Kind, cluster_scoped};
use crate::{
    defaults,
    meta::{condition, text},
    table::{self, age, name},
    validate,
};

pub(super) fn kinds() -> Vec<Kind> {
    let admission = |kind, plural| {
        cluster_scoped("admissionregistration.k8s.io/v1", kind, plural)
            .category("api-extensions")
            .generation()
    };
    let webhooks = |kind, plural| {
        admission(kind, plural)
            .table("Name|Webhooks|Age", |object, now| table::length(object, "webhooks", now))
    };
    let not_applied = "mutating admission policies are not applied; use a webhook";
    let binding = |kind, plural| {
        admission(kind, plural).table("Name|PolicyName|ParamRef|Age", |object, now| {
            table::fields(object, &["spec.policyName", "spec.paramRef.name"], now)
        })
    };
    vec![
        admission("MutatingAdmissionPolicy", "mutatingadmissionpolicies")
            .no_effect(not_applied)
            .defaults(defaults::extensions::admission_policy)
            .rules(validate::admission::MUTATING_ADMISSION_POLICY)
            .table("Name|Mutations|Age", |object, now| {
                table::length(object, "spec.mutations", now)
            }),
        binding("MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings")
            .no_effect(not_applied)
            .defaults(defaults::extensions::admission_policy_binding)
            .rules(validate::admission::MUTATING_ADMISSION_POLICY_BINDING),
        webhooks("MutatingWebhookConfiguration", "mutatingwebhookconfigurations")
            .defaults(defaults::extensions::mutating_webhooks)
            .rules(validate::admission::WEBHOOK_CONFIGURATION),
        admission("ValidatingAdmissionPolicy", "validatingadmissionpolicies")
            .defaults(defaults::extensions::admission_policy)
            .rules(validate::admission::VALIDATING_ADMISSION_POLICY)
            .status()
            .table("Name|Validations|Age", |object, now| {
                table::length(object, "spec.validations", now)
            }),
        binding("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings")
            .defaults(defaults::extensions::admission_policy_binding)
            .rules(validate::admission::VALIDATING_ADMISSION_POLICY_BINDING),
        webhooks("ValidatingWebhookConfiguration", "validatingwebhookconfigurations")
            .defaults(defaults::extensions::validating_webhooks)
            .rules(validate::admission::WEBHOOK_CONFIGURATION),
        custom_resource_definition::kind(),
        cluster_scoped("apiregistration.k8s.io/v1", "APIService", "apiservices")
            .defaults(defaults::extensions::api_service)
            .rules(validate::admission::API_SERVICE)
            .status_metadata(&[])
            .key_prefix("apiregistration.k8s.io/apiservices")
            .category("api-extensions")
            .status()
            .table("Name|Service|Available|Age", api_service_row),
    ]
}

fn api_service_row(object: &Value, now: i64) -> Vec<Value> {
    let service = match &object["spec"]["service"] {
        Value::Null => "Local".to_owned(),
        service => format!("{}/{}", text(service, "namespace"), text(service, "name")),
    };
    let available = match condition(object, "Available") {
        None => "Unknown".to_owned(),
        Some(found) if found["status"] == "True" => "True".to_owned(),
        Some(found) => format!("{} ({})", text(found, "status"), text(found, "reason")),
    };
    vec![name(object), service.into(), available.into(), age(object, now)]
}
