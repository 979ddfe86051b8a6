//! Pod Security admission: applies the levels that a namespace's labels select.
//!
//! Pods that violate the `enforce` level are rejected. Pods and pod templates that violate the
//! `warn` level get a warning, and those that violate the `audit` level are logged.
//! Source: <https://kubernetes.io/docs/concepts/security/pod-security-admission/>.

mod checks;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tripod_kube_api::{
    meta::{text, value_at},
    status::{FieldError, Status},
};

use super::{Attributes, Operation};
use crate::{
    resources::{namespaces, pods},
    settings::PodSecurityLevel::{self, Privileged, Restricted},
};

const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";
/// The namespace to which the cluster's default level does not apply.
const SYSTEM_NAMESPACE: &str = "kube-system";
/// Maximum number of existing pods that are checked when a namespace's level is raised.
const EXISTING_PODS_MAX: usize = 3000;
/// Maximum length of a logged violation, in characters.
const AUDIT_CHARS_MAX: usize = 1024;

/// A level, pinned to a minor version of Kubernetes or `None` for `latest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Profile {
    level: PodSecurityLevel,
    minor: Option<u32>,
}

impl std::fmt::Display for Profile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.minor {
            Some(minor) => write!(f, "\"{}:v1.{minor}\"", self.level),
            None => write!(f, "\"{}:latest\"", self.level),
        }
    }
}

impl Profile {
    fn violations(self, pod: &Value) -> Vec<checks::Violation> {
        checks::evaluate(self.level, self.minor.unwrap_or(u32::MAX), pod)
    }

    /// Describes how `pod` violates this profile, if it does.
    fn check(self, pod: &Value) -> Option<String> {
        let violations = self.violations(pod).into_iter();
        let list: Vec<String> =
            violations.map(|found| format!("{} ({})", found.reason, found.detail)).collect();
        (!list.is_empty()).then(|| format!("PodSecurity {self}: {}", list.join(", ")))
    }
}

/// The profiles of a namespace, and the errors in its labels.
#[derive(Debug)]
struct Policy {
    enforce: Profile,
    audit: Profile,
    warn: Profile,
    errors: Vec<FieldError>,
}

impl Policy {
    /// Parses a namespace's labels. An invalid `enforce` label means `restricted`.
    fn new<'a>(default: PodSecurityLevel, labels: impl Fn(&str) -> Option<&'a str>) -> Self {
        let label = |suffix: &str| labels(&format!("{LABEL_PREFIX}{suffix}"));
        let mut errors = Vec::new();
        let mut profile = |mode: &str, if_unset, if_invalid| {
            let mut invalid = |suffix: &str, value: &str, detail: &str| {
                let field = format!("metadata.labels[{LABEL_PREFIX}{suffix}]");
                errors.push(FieldError::invalid(field, value, detail));
            };
            let level = label(mode).map_or(if_unset, |value| {
                value.parse().unwrap_or_else(|detail| {
                    invalid(mode, value, detail);
                    if_invalid
                })
            });
            let suffix = format!("{mode}-version");
            let minor = label(&suffix).filter(|value| *value != "latest").and_then(|value| {
                let minor = value.strip_prefix("v1.").and_then(|minor| minor.parse::<u32>().ok());
                let minor = minor.filter(|minor| value == format!("v1.{minor}"));
                if minor.is_none() {
                    invalid(&suffix, value, "must be \"latest\" or \"v1.x\"");
                }
                minor
            });
            Profile { level, minor }
        };
        let enforce = profile("enforce", default, Restricted);
        let audit = profile("audit", Privileged, Privileged);
        let mut warn = profile("warn", enforce.level, Privileged);
        if label("warn").is_none() && label("warn-version").is_none() {
            warn.minor = enforce.minor;
        }
        Self { enforce, audit, warn, errors }
    }
}

fn default_level(attrs: &Attributes<'_>, namespace: &str) -> PodSecurityLevel {
    if namespace == SYSTEM_NAMESPACE { Privileged } else { attrs.settings.pod_security_level }
}

/// Checks pods, pod templates and the labels of namespaces.
pub(super) fn validate(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    if !matches!(attrs.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }
    let template = match (attrs.resource.builtin_kind(), attrs.subresource) {
        // A status update can change labels too.
        ("Namespace", _) => return validate_namespace(attrs, object),
        ("Pod", "" | "ephemeralcontainers") if needs_check(attrs.old, object) => None,
        ("PodTemplate", "") => Some("template"),
        ("CronJob", "") => Some("spec.jobTemplate.spec.template"),
        (
            "DaemonSet"
            | "Deployment"
            | "Job"
            | "ReplicaSet"
            | "ReplicationController"
            | "StatefulSet",
            "",
        ) => Some("spec.template"),
        _ => return Ok(()),
    };
    let Some(namespace) = attrs.namespace_object() else {
        // A forced deletion leaves objects behind. Templates only get warnings, so they can still
        // lose their finalizers.
        return template.map(drop).ok_or_else(|| Status::not_found(namespaces(), attrs.namespace));
    };
    let policy = Policy::new(default_level(attrs, attrs.namespace), |key| namespace.label(key));
    let pod = template.map_or(object, |path| value_at(object, path));
    if let Some(violation) = policy.audit.check(pod).filter(|_| !attrs.dry_run) {
        let violation: String = violation.chars().take(AUDIT_CHARS_MAX).collect();
        tracing::info!(
            user = attrs.user.name,
            kind = attrs.resource.builtin_kind(),
            namespace = attrs.namespace,
            name = text(object, "metadata.name"),
            "audit: would violate {violation}"
        );
    }
    if template.is_none()
        && let Some(violation) = policy.enforce.check(pod)
    {
        return Err(attrs.forbidden(object, &format!("violates {violation}")));
    }
    if let Some(violation) = policy.warn.check(pod) {
        attrs.warn(format!("would violate {violation}"));
    }
    Ok(())
}

/// Returns whether a pod is new or has a new container or image. Other updates are exempt, so that
/// pods from before the level was raised can still be labeled and deleted.
fn needs_check(old: Option<&Value>, new: &Value) -> bool {
    let images = |pod| {
        let containers = checks::containers(value_at(pod, "spec"));
        containers.map(|container| (&container["name"], &container["image"]))
    };
    old.is_none_or(|old| !images(old).eq(images(new)))
}

fn validate_namespace(attrs: &Attributes<'_>, namespace: &Value) -> Result<(), Status> {
    let name = text(namespace, "metadata.name");
    let policy = |namespace: &Value| {
        let labels = &namespace["metadata"]["labels"];
        Policy::new(default_level(attrs, name), |key| labels[key].as_str())
    };
    let (old, new) = (attrs.old.map(policy), policy(namespace));
    if !new.errors.is_empty() && old.as_ref().is_none_or(|old| old.errors != new.errors) {
        return Err(Status::invalid(attrs.resource, name, &new.errors));
    }
    let is_stricter = old.is_some_and(|old| {
        new.enforce.level > old.enforce.level || new.enforce.minor != old.enforce.minor
    });
    if is_stricter && new.enforce.level != Privileged {
        warn_about_existing_pods(attrs, name, new.enforce);
    }
    Ok(())
}

fn warn_about_existing_pods(attrs: &Attributes<'_>, namespace: &str, enforce: Profile) {
    let mut existing = attrs.cache.objects(pods(), namespace);
    let total = existing.len();
    if total > EXISTING_PODS_MAX {
        // One pod of each controller goes first, since its replicas are alike.
        let mut owners = BTreeSet::new();
        existing.sort_by_cached_key(|pod| {
            pod.controller().is_some_and(|owner| !owners.insert(owner.uid.clone()))
        });
        existing.truncate(EXISTING_PODS_MAX);
        attrs.warn(format!(
            "new PodSecurity enforce level only checked against the first {EXISTING_PODS_MAX} of \
             {total} existing pods"
        ));
    }
    let mut by_reasons: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for pod in &existing {
        let violations = enforce.violations(&pod.value());
        let reasons: Vec<&str> = violations.iter().map(|found| found.reason).collect();
        if !reasons.is_empty() {
            by_reasons.entry(reasons.join(", ")).or_default().insert(&pod.key.name);
        }
    }
    if !by_reasons.is_empty() {
        attrs.warn(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \
             {enforce}"
        ));
    }
    let describe = |(reasons, names): (&String, &BTreeSet<&str>)| {
        let first = names.first().copied().unwrap_or_default();
        match names.len() - 1 {
            0 => format!("{first}: {reasons}"),
            1 => format!("{first} (and 1 other pod): {reasons}"),
            others => format!("{first} (and {others} other pods): {reasons}"),
        }
    };
    for warning in by_reasons.iter().map(describe).collect::<BTreeSet<String>>() {
        attrs.warn(warning);
    }
}
