//! Validation of pods and pod templates.

use super::{
    Rules, address, affinity, container,
    field::{Field, Seen},
    metadata, resources, security, volume,
};
use crate::names::{
    validate_dns_label, validate_qualified_name, validate_search_domain, validate_subdomain,
};

pub(crate) const POD: Rules = Rules::new(pod)
    .create(pod_create)
    .update(super::pod_update::pod_update)
    .status(super::pod_update::pod_status);
pub(crate) const POD_TEMPLATE: Rules = Rules::new(pod_template);

/// Limits of the libc resolver.
const NAME_SERVERS_MAX: usize = 3;
const SEARCH_DOMAINS_MAX: usize = 32;
const SEARCH_LIST_BYTES_MAX: usize = 2048;
/// Maximum length of a Linux host name.
const HOSTNAME_BYTES_MAX: usize = 64;
pub(super) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
pub(super) const PREEMPTION_POLICIES: [&str; 2] = ["PreemptLowerPriority", "Never"];

/// Validates a Pod.
pub(super) fn pod(pod: &Field) {
    let spec = pod.get("spec");
    annotations(&pod.get("metadata.annotations"), &spec);
    let volumes = volume::volumes(&spec.get("volumes"), pod.text("metadata.name"));
    pod_spec(&spec, volumes);
    for container in container::all(&spec) {
        let image = container.get("image");
        if image.str().trim() != image.str() {
            image.invalid("must not have leading or trailing whitespace");
        }
    }
}

/// Validates a PodTemplate.
fn pod_template(object: &Field) {
    template(&object.get("template"));
}

/// Validates a `PodTemplateSpec`.
pub(super) fn template(template: &Field) {
    template_with_volumes(template, volume::volumes(&template.get("spec.volumes"), ""));
}

/// Like [`template`], for a caller that has validated the volumes.
pub(super) fn template_with_volumes<'a>(template: &Field<'a>, volumes: volume::Volumes<'a>) {
    // Kubernetes omits `metadata` from these paths.
    let (meta, spec) = (template.with(&template.value["metadata"]), template.get("spec"));
    metadata::labels_and_annotations(&meta);
    annotations(&meta.get("annotations"), &spec);
    pod_spec(&spec, volumes);
    if spec.count("ephemeralContainers") > 0 {
        let detail = "ephemeral containers not allowed in pod template";
        spec.get("ephemeralContainers").forbidden(detail);
    }
    security::annotations_match_fields(&meta.get("annotations"), &spec);
}

/// Validates the annotations that have a meaning for pods.
pub(super) fn annotations(annotations: &Field, spec: &Field) {
    if annotations.is_empty() {
        return;
    }
    let mirror = annotations.key(MIRROR_ANNOTATION);
    if mirror.is_set() && spec.count("nodeName") == 0 {
        mirror.invalid("must set spec.nodeName if mirror pod annotation is set");
    }
    let cost = annotations.key("controller.kubernetes.io/pod-deletion-cost");
    let is_padded = cost.str().starts_with(['+', '0']) && cost.str() != "0";
    if cost.is_set() && (is_padded || cost.str().parse::<i32>().is_err()) {
        cost.invalid("must be a 32bit integer");
    }
    security::profile_annotations(annotations, spec);
}

fn pod_spec<'a>(spec: &Field<'a>, volumes: volume::Volumes<'a>) {
    let claims = resource_claims(&spec.get("resourceClaims"));
    container::containers(&container::Pod { spec: spec.clone(), volumes, claims });
    resources::pod_level(spec);
    spec.get("restartPolicy").required_one_of(&["Always", "OnFailure", "Never"]);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    spec.get("dnsPolicy").required_one_of(&policies);
    metadata::labels(&spec.get("nodeSelector"));
    security::pod(spec);
    spec.opt("affinity").iter().for_each(affinity::affinity);
    dns_config(spec);
    for gate in spec.list("readinessGates") {
        gate.get("conditionType").check(validate_qualified_name);
    }
    let mut gates = Seen::new();
    for gate in spec.list("schedulingGates") {
        let name = gate.with(&gate.value["name"]);
        name.check(validate_qualified_name);
        name.unique(&mut gates);
    }
    affinity::topology_spread(&spec.get("topologySpreadConstraints"));
    for name in spec.present(["serviceAccountName", "nodeName", "priorityClassName"]) {
        name.check_optional(validate_subdomain);
    }
    spec.get("activeDeadlineSeconds").in_range(1..=i32::MAX.into());
    host_names(spec);
    affinity::tolerations(&spec.get("tolerations"));
    if let Some(class) = spec.opt("runtimeClassName") {
        class.check(validate_subdomain);
    }
    spec.get("preemptionPolicy").one_of(&PREEMPTION_POLICIES);
    spec.opt("overhead").iter().for_each(resources::overhead);
}

/// Validates `resourceClaims` and returns their names.
fn resource_claims<'a>(claims: &Field<'a>) -> Seen<'a> {
    let mut names = Seen::new();
    for claim in claims.items() {
        let name = claim.get("name");
        if name.check_required(validate_dns_label) {
            name.unique(&mut names);
        }
        let sources = claim.present(["resourceClaimName", "resourceClaimTemplateName"]);
        if sources.len() != 1 {
            claim.invalid("must specify one of: `resourceClaimName`, `resourceClaimTemplateName`");
        }
        sources.iter().for_each(|source| _ = source.check(validate_subdomain));
    }
    names
}

fn host_names(spec: &Field) {
    for name in spec.present(["hostname", "subdomain"]) {
        name.check_optional(validate_dns_label);
    }
    if let Some(name) = spec.opt("hostnameOverride") {
        for other in ["setHostnameAsFQDN", "hostNetwork"].iter().filter(|name| spec.is_true(name)) {
            name.forbidden(&format!("may not be specified when {other} is true"));
        }
        name.max_len(HOSTNAME_BYTES_MAX);
        name.check(validate_subdomain);
    }
    for alias in spec.list("hostAliases") {
        address::ip(&alias.get("ip"));
        alias.list("hostnames").for_each(|name| _ = name.check(validate_subdomain));
    }
}

fn dns_config(spec: &Field) {
    let config = spec.get("dnsConfig");
    let (servers, searches) = (config.get("nameservers"), config.get("searches"));
    if spec.text("dnsPolicy") == "None" && !config.is_set() {
        return config.required("must provide `dnsConfig` when `dnsPolicy` is None");
    }
    if spec.text("dnsPolicy") == "None" && servers.is_empty() {
        return servers
            .required("must provide at least one DNS nameserver when `dnsPolicy` is None");
    }
    if servers.len() > NAME_SERVERS_MAX {
        servers.invalid(&format!("must not have more than {NAME_SERVERS_MAX} nameservers"));
    }
    servers.items().for_each(|server| _ = address::ip(&server));
    if searches.len() > SEARCH_DOMAINS_MAX {
        searches.invalid(&format!("must not have more than {SEARCH_DOMAINS_MAX} search paths"));
    }
    if searches.items().map(|domain| domain.len() + 1).sum::<usize>() > SEARCH_LIST_BYTES_MAX + 1 {
        searches.invalid(&format!(
            "must not have more than {SEARCH_LIST_BYTES_MAX} characters (including spaces) in the search list"
        ));
    }
    searches.items().for_each(|domain| _ = domain.check(validate_search_domain));
    for option in config.list("options") {
        if option.count("name") == 0 {
            option.required("must not be empty");
        }
        // Stricter than Kubernetes: a line break would add a directive to resolv.conf.
        for part in option.present(["name", "value"]) {
            if part.str().contains(['\n', '\r']) {
                part.invalid("must not contain line breaks");
            }
        }
    }
}

/// Applies the rules that hold only when a Pod is created.
fn pod_create(pod: &Field) {
    let spec = pod.get("spec");
    if spec.count("ephemeralContainers") > 0 {
        spec.get("ephemeralContainers").forbidden("cannot be set on create");
    }
    if spec.count("nodeName") > 0 && spec.count("schedulingGates") > 0 {
        spec.get("nodeName").forbidden("cannot be set until all schedulingGates have been cleared");
    }
    security::annotations_match_fields(&pod.get("metadata.annotations"), &spec);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::{pod_errors, validation_errors};

    fn pod(spec: serde_json::Value) -> Vec<String> {
        validation_errors("v1", "Pod", json!({"metadata": {"name": "p"}, "spec": spec}))
    }

    #[test]
    fn validates_deadline_dns_and_tolerations() {
        let invalid = json!({"activeDeadlineSeconds": 0, "dnsPolicy": "None", "tolerations": [{"operator": "Equal"}]});
        assert_eq!(
            pod_errors(invalid),
            [
                "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
                "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive",
                "spec.tolerations[0].operator: Invalid value: \"Equal\": operator must be Exists when `key` is empty, \
                 which means \"match all values and all keys\"",
            ]
        );
    }

    #[test]
    fn pod_errors_match_kubernetes() {
        assert_eq!(pod(json!({"containers": [{"name": "a", "image": "x"}]})), [""; 0]);
        assert_eq!(pod(json!({})), ["spec.containers: Required value"]);
        let invalid = json!({"containers": [
            {"name": "a", "ports": [{"containerPort": 70000}], "volumeMounts": [{"name": "v", "mountPath": "/v"}]},
            {"name": "a", "image": "x", "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}},
        ], "restartPolicy": "Sometimes"});
        assert_eq!(
            pod(invalid),
            [
                "spec.containers[0].image: Required value",
                "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive",
                "spec.containers[0].volumeMounts[0].name: Not found: \"v\"",
                "spec.containers[1].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
                "spec.containers[1].name: Duplicate value: \"a\"",
                "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"OnFailure\", \"Never\"",
            ]
        );
    }
}
