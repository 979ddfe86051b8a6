//! Kinds for authentication, authorization and flow control.

use super::builder::{Kind, cluster_scoped, namespaced};
use crate::{defaults, resource_info::Subresource, table, validate};

const AUTHENTICATION: &str = "authentication.k8s.io/v1";
const AUTHORIZATION: &str = "authorization.k8s.io/v1";
const RBAC: &str = "rbac.authorization.k8s.io/v1";

pub(super) fn kinds() -> Vec<Kind> {
    let reviews = [
        cluster_scoped(AUTHENTICATION, "SelfSubjectReview", "selfsubjectreviews"),
        cluster_scoped(AUTHENTICATION, "TokenReview", "tokenreviews"),
        namespaced(AUTHORIZATION, "LocalSubjectAccessReview", "localsubjectaccessreviews"),
        cluster_scoped(AUTHORIZATION, "SelfSubjectAccessReview", "selfsubjectaccessreviews"),
        cluster_scoped(AUTHORIZATION, "SelfSubjectRulesReview", "selfsubjectrulesreviews"),
        cluster_scoped(AUTHORIZATION, "SubjectAccessReview", "subjectaccessreviews"),
    ];
    let binding = "Name|Role|Age|Users+|Groups+|ServiceAccounts+";
    let signing_request = "Name|Age|SignerName|Requestor|RequestedDuration|Condition";
    let flow_control = |kind, plural| {
        cluster_scoped("flowcontrol.apiserver.k8s.io/v1", kind, plural)
            .status()
            .generation()
            .no_effect("requests are limited per user instead")
    };
    let mut kinds = vec![
        cluster_scoped(
            "certificates.k8s.io/v1",
            "CertificateSigningRequest",
            "certificatesigningrequests",
        )
        .rules(validate::certificates::CERTIFICATE_SIGNING_REQUEST)
        .short_names(&["csr"])
        .status()
        .subresource(Subresource::updatable("approval"))
        .selectable_fields(&["spec.signerName"])
        // The request is immutable, and changes to it are ignored.
        .on_update(|old, new| new["spec"] = old["spec"].clone())
        .on_status(defaults::derived::signing_request_status)
        .table(signing_request, table::others::signing_request),
        cluster_scoped(RBAC, "ClusterRoleBinding", "clusterrolebindings")
            .defaults(defaults::binding)
            .rules(validate::rbac::CLUSTER_ROLE_BINDING)
            .table(binding, table::others::binding),
        cluster_scoped(RBAC, "ClusterRole", "clusterroles")
            .rules(validate::rbac::CLUSTER_ROLE)
            .table("Name|Created At", table::created_at),
        namespaced(RBAC, "RoleBinding", "rolebindings")
            .defaults(defaults::binding)
            .rules(validate::rbac::ROLE_BINDING)
            .table(binding, table::others::binding),
        namespaced(RBAC, "Role", "roles")
            .rules(validate::rbac::ROLE)
            .table("Name|Created At", table::created_at),
        flow_control("FlowSchema", "flowschemas")
            .defaults(defaults::extensions::flow_schema)
            .rules(validate::flow_control::FLOW_SCHEMA)
            .table("Name|PriorityLevel|MatchingPrecedence|Age", |object, now| {
                let paths = ["spec.priorityLevelConfiguration.name", "spec.matchingPrecedence"];
                table::fields(object, &paths, now)
            }),
        flow_control("PriorityLevelConfiguration", "prioritylevelconfigurations")
            .defaults(defaults::extensions::priority_level)
            .rules(validate::flow_control::PRIORITY_LEVEL_CONFIGURATION)
            .table("Name|Type|Age", |object, now| table::fields(object, &["spec.type"], now)),
    ];
    kinds.extend(reviews.map(Kind::not_stored));
    kinds
}
