//! Tests of the entry points, and helpers for the tests of each kind.

use serde_json::json;

use super::*;
use crate::{
    defaults,
    kinds::{find, find_by_kind},
};

/// Applies defaults and returns the validation errors.
pub(super) fn validation_errors(api_version: &str, kind: &str, mut value: Value) -> Vec<String> {
    let resource = find_by_kind(api_version, kind).unwrap();
    defaults::apply_defaults(resource, &mut value);
    object(resource, &value).iter().map(ToString::to_string).collect()
}

/// Returns the validation errors of a pod spec, adding a valid container if it has none.
pub(super) fn pod_errors(mut spec: Value) -> Vec<String> {
    if spec["containers"].is_null() {
        spec["containers"] = json!([{"name": "a", "image": "x"}]);
    }
    validation_errors("v1", "Pod", json!({"metadata": {"name": "p"}, "spec": spec}))
}

#[test]
fn validates_priority_class_lease_and_node() {
    let errors_for = |api_version: &str, kind: &str, mut object: Value| {
        object["metadata"] = json!({"name": "system-a"});
        validation_errors(api_version, kind, object)
    };
    assert_eq!(
        errors_for("scheduling.k8s.io/v1", "PriorityClass", json!({"value": 1})),
        [
            "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. \
                 error: system-a is not a known system priority class",
        ]
    );
    assert_eq!(
        errors_for("coordination.k8s.io/v1", "Lease", json!({"spec": {"leaseDurationSeconds": 0}})),
        ["spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0"]
    );
    assert_eq!(
        errors_for("v1", "Node", json!({"spec": {"taints": [{"key": "a"}]}})),
        ["metadata.taints[0].effect: Required value"]
    );
}

#[test]
fn applies_create_only_rules() {
    for (api_version, kind, object, want) in [
        (
            "batch/v1",
            "CronJob",
            json!({"metadata": {"name": "a".repeat(53)}}),
            "must be no more than 52 characters",
        ),
        (
            "batch/v1",
            "Job",
            json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}),
            "spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\"}}: `selector` not auto-generated",
        ),
        (
            "v1",
            "Pod",
            json!({"spec": {"ephemeralContainers": [{}]}}),
            "spec.ephemeralContainers: Forbidden: cannot be set on create",
        ),
    ] {
        let errors = validation_errors(api_version, kind, object);
        assert!(errors.iter().any(|error| error.ends_with(want)), "{errors:?}");
    }
}

#[test]
fn validates_names_labels_and_data() {
    let map = |name: &str, key: &str| {
        validation_errors(
            "v1",
            "ConfigMap",
            json!({"metadata": {"name": name}, "data": {key: "v"}}),
        )
    };
    assert_eq!(map("good", "a.txt"), [""; 0]);
    assert!(
        map("Bad_name", "a")[0]
            .starts_with("metadata.name: Invalid value: \"Bad_name\": a lowercase RFC 1123")
    );
    assert!(map("a", "a b")[0].starts_with("data[a b]: Invalid value"));
    let invalid = json!({"metadata": {"name": "a", "labels": {"k": "not ok"}}});
    assert_eq!(validation_errors("v1", "ServiceAccount", invalid).len(), 1);
}

#[test]
fn validates_role_binding() {
    let invalid = json!({"metadata": {"name": "b"}, "roleRef": {"kind": "Role", "name": "r"},
            "subjects": [{"kind": "ServiceAccount", "name": "s"}]});
    assert_eq!(
        validation_errors("rbac.authorization.k8s.io/v1", "ClusterRoleBinding", invalid),
        [
            "roleRef.kind: Unsupported value: \"Role\": supported values: \"ClusterRole\"",
            "subjects[0].namespace: Required value",
        ]
    );
}

#[test]
fn pod_update_allows_only_mutable_fields() {
    let pods = find("", "v1", "pods").unwrap();
    let old = json!({"spec": {"nodeName": "a", "containers": [{"name": "c", "image": "x"}]}});
    let mut new = old.clone();
    new["spec"]["containers"][0]["image"] = "y".into();
    new["spec"]["activeDeadlineSeconds"] = 5.into();
    assert!(on_update(pods, &old, &new).is_empty());
    new["spec"]["nodeName"] = "b".into();
    assert!(
        on_update(pods, &old, &new)[0]
            .to_string()
            .starts_with("spec: Forbidden: pod updates may not")
    );
}

#[test]
fn validates_job_and_claim_updates() {
    let job = |mode: &str, count: i64| json!({"metadata": {"name": "j"}, "spec": {"completionMode": mode, "completions": count, "parallelism": 3}});
    let claim = |size: &str| {
        json!({"spec": {"resources": {"requests": {"storage": size}}},
                "status": {"phase": "Bound", "capacity": {"storage": "2Gi"}}})
    };
    for (plural, group, old, new, want) in [
        (
            "jobs",
            "batch",
            job("NonIndexed", 2),
            job("NonIndexed", 3),
            "spec.completions: Invalid value: 3: field is immutable",
        ),
        (
            "jobs",
            "batch",
            job("Indexed", 2),
            job("Indexed", 4),
            "spec.completions: Invalid value: 4: can only be modified in tandem with spec.parallelism",
        ),
        ("jobs", "batch", job("Indexed", 2), job("Indexed", 3), ""),
        (
            "persistentvolumeclaims",
            "",
            claim("2Gi"),
            claim("1Gi"),
            "spec.resources.requests.storage: Forbidden: field can not be less than status.capacity",
        ),
        ("persistentvolumeclaims", "", claim("2Gi"), claim("3Gi"), ""),
    ] {
        let errors = on_update(find(group, "v1", plural).unwrap(), &old, &new);
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(errors.join("; "), want);
    }
}

#[test]
fn selector_is_immutable() {
    let deployments = find("apps", "v1", "deployments").unwrap();
    let object = |app: &str| json!({"spec": {"selector": {"matchLabels": {"app": app}}}});
    let errors = on_update(deployments, &object("a"), &object("b"));
    assert_eq!(
        errors[0].to_string(),
        "spec.selector: Invalid value: {\"matchLabels\":{\"app\":\"b\"}}: field is immutable"
    );
}

#[test]
fn ephemeral_containers_are_append_only() {
    let pod = |added: Value| {
        let containers = json!([{ "name": "a", "image": "i" }]);
        json!({ "spec": { "containers": containers, "ephemeralContainers": added } })
    };
    let container = json!({ "name": "b", "image": "i" });
    for (before, after, want) in [
        (json!(null), json!([container]), ""),
        (
            json!([container]),
            json!([container, { "name": "c", "image": "i", "targetContainerName": "a" }]),
            "",
        ),
        (json!([container]), json!([]), "\"b\" may not be removed"),
        (json!([container]), json!([{ "name": "b", "image": "j" }]), "\"b\" may not be changed"),
        (json!(null), json!([{ "name": "a", "image": "i" }]), "Duplicate value: \"a\""),
        (json!(null), json!([{ "name": "b" }]), "image: Required value"),
        (json!(null), json!([{ "name": "b", "image": "i", "ports": [] }]), "Ephemeral Container"),
    ] {
        let errors = ephemeral_containers(&pod(before), &pod(after.clone()));
        let messages = errors.iter().map(ToString::to_string).collect::<String>();
        assert_eq!(messages.is_empty(), want.is_empty(), "{after}: {messages}");
        assert!(messages.contains(want), "{after}: {messages}");
    }
}

#[test]
fn errors_are_bounded_in_number_and_size() {
    let long = "!".repeat(100_000);
    let errors = pod_errors(
        json!({"containers": vec![json!({"name": long}); 20], "volumes": vec![json!({}); 5000]}),
    );
    assert_eq!(errors.len(), field::ERRORS_MAX);
    let errors = pod_errors(
        json!({"nodeSelector": {&long: long}, "dnsConfig": {"nameservers": vec![&long; 9]}}),
    );
    assert!(!errors.is_empty() && errors.iter().all(|error| error.len() < 4096));
}

#[test]
fn update_is_not_blamed_for_existing_errors() {
    let maps = find("", "v1", "configmaps").unwrap();
    let map = |data: Value| json!({"metadata": {"name": "m"}, "data": data});
    let old = map(json!({"a b": ""}));
    assert_eq!(on_update(maps, &old, &map(json!({"a b": "", "c": ""}))), []);
    assert_eq!(on_update(maps, &old, &map(json!({"a b": "", "c d": ""})))[0].field, "data[c d]");
}

#[test]
fn any_number_of_existing_errors_neither_blocks_an_update_nor_hides_a_new_error() {
    let maps = find("", "v1", "configmaps").unwrap();
    let data: Value = (0..3 * field::ERRORS_MAX).map(|key| (format!("a {key}"), "")).collect();
    let old = json!({"metadata": {"name": "m", "finalizers": ["a.example/b"]}, "data": data});
    let mut new = json!({"metadata": {"name": "m"}, "data": data});
    assert_eq!(on_update(maps, &old, &new), []);
    new["data"]["z z"] = "".into();
    let errors = on_update(maps, &old, &new);
    assert!(errors.len() == 1 && errors[0].field == "data[z z]", "{errors:?}");
}

#[test]
fn only_the_approval_subresource_approves_and_never_after_a_denial() {
    let requests = find("certificates.k8s.io", "v1", "certificatesigningrequests").unwrap();
    let request = |types: &[&str]| {
        let conditions: Value =
            types.iter().map(|it| json!({"type": it, "status": "True"})).collect();
        json!({"metadata": {"name": "r"}, "status": {"conditions": conditions}})
    };
    let (pending, approved, denied) = (request(&[]), request(&["Approved"]), request(&["Denied"]));
    assert_eq!(validate_approval(&pending, &approved), []);
    assert_eq!(validate_status(requests, &approved, &request(&["Approved", "Failed"])), []);
    let mut issued = approved.clone();
    issued["status"]["certificate"] = "YQ==".into();
    for (errors, want) in [
        (validate_status(requests, &pending, &approved), "may not add a condition"),
        (validate_status(requests, &approved, &issued), "only CERTIFICATE PEM blocks"),
        (validate_approval(&approved, &issued), "may not set certificate"),
        (validate_approval(&denied, &approved), "may not remove a condition"),
        (validate_approval(&denied, &request(&["Denied", "Approved"])), "mutually exclusive"),
    ] {
        assert!(errors.iter().any(|error| error.to_string().contains(want)), "{want}: {errors:?}");
    }
}

/// Kubernetes accepts these, so the comparison with it cannot cover them.
#[test]
fn dns_options_have_no_line_breaks() {
    let options = json!([{"name": "ndots", "value": "1\nnameserver 192.0.2.1"}]);
    let errors = pod_errors(json!({"dnsConfig": {"options": options}}));
    assert!(errors[0].starts_with("spec.dnsConfig.options[0].value: Invalid value"), "{errors:?}");
}

#[test]
fn signing_request_may_ask_for_data_encipherment() {
    let is_supported = |usage: &str| {
        let request = json!({"metadata": {"name": "r"}, "spec": {"usages": [usage]}});
        let errors =
            validation_errors("certificates.k8s.io/v1", "CertificateSigningRequest", request);
        !errors.iter().any(|error| error.starts_with("spec.usages"))
    };
    assert!(is_supported("data encipherment"));
    assert!(!is_supported("data decipherment"));
}

/// With a quadratic cost, each of these takes minutes.
#[test]
fn long_lists_are_validated_in_linear_time() {
    let ranges = " ".repeat(500_000) + &",".repeat(500_000);
    let annotations = json!({"service.beta.kubernetes.io/load-balancer-source-ranges": ranges});
    let service = json!({"metadata": {"name": "s", "annotations": annotations}});
    assert_eq!(validation_errors("v1", "Service", service).len(), field::ERRORS_MAX);

    let rule = json!({"verbs": ["get"], "nonResourceURLs": vec!["/a"; 300_000]});
    let schema = json!({"spec": {"rules": [{"nonResourceRules": [rule]}]}});
    let errors = validation_errors("flowcontrol.apiserver.k8s.io/v1", "FlowSchema", schema);
    assert!(!errors.iter().any(|error| error.contains("nonResourceURLs")), "{errors:?}");
}
