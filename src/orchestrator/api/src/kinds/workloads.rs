//! Kinds that create, scale, protect or place pods.

use serde_json::Value;

use super::builder::{Kind, cluster_scoped, namespaced};
use crate::{
    convert,
    defaults::{self, derived},
    meta::{items, text},
    table::{self, age, name},
    validate,
};

pub(super) fn kinds() -> Vec<Kind> {
    [controllers(), policies(), devices()].into_iter().flatten().collect()
}

fn controllers() -> Vec<Kind> {
    let workload = |api_version, kind, plural| {
        namespaced(api_version, kind, plural).category("all").status().generation()
    };
    let replicas = "Name|Desired|Current|Ready|Age|Containers+|Images+|Selector+";
    let daemon_set = "Name|Desired|Current|Ready|Up-to-date|Available|Node Selector|Age|\
                      Containers+|Images+|Selector+";
    let deployment = "Name|Ready|Up-to-date|Available|Age|Containers+|Images+|Selector+";
    let cron_job =
        "Name|Schedule|Timezone|Suspend|Active|Last Schedule|Age|Containers+|Images+|Selector+";
    let job = "Name|Status|Completions|Duration|Age|Containers+|Images+|Selector+";
    vec![
        namespaced("v1", "PodTemplate", "podtemplates")
            .returns_deleted_object()
            .defaults(defaults::pod_template)
            .rules(validate::pod::POD_TEMPLATE)
            .generation()
            .table("Name|Containers|Images|Pod Labels", pod_template_row),
        workload("v1", "ReplicationController", "replicationcontrollers")
            .defaults(defaults::replication_controller)
            .rules(validate::workload::REPLICATION_CONTROLLER)
            .key_prefix("controllers")
            .short_names(&["rc"])
            .scale()
            .selectable_fields(&["status.replicas"])
            .orphans_by_default()
            .table(replicas, table::apps::replicas),
        namespaced("apps/v1", "ControllerRevision", "controllerrevisions")
            .rules(validate::workload::CONTROLLER_REVISION)
            .table("Name|Controller|Revision|Age", table::others::revision),
        workload("apps/v1", "DaemonSet", "daemonsets")
            .defaults(defaults::daemon_set)
            .rules(validate::workload::DAEMON_SET)
            .short_names(&["ds"])
            .on_create(|object| derived::daemon_set(&Value::Null, object))
            .on_update(derived::daemon_set)
            .table(daemon_set, table::apps::daemon_set),
        workload("apps/v1", "Deployment", "deployments")
            .defaults(defaults::deployment)
            .rules(validate::workload::DEPLOYMENT)
            .status_metadata(&["annotations"])
            .short_names(&["deploy"])
            .scale()
            .table(deployment, table::apps::deployment),
        workload("apps/v1", "ReplicaSet", "replicasets")
            .defaults(defaults::replica_set)
            .rules(validate::workload::REPLICA_SET)
            .short_names(&["rs"])
            .scale()
            .selectable_fields(&["status.replicas"])
            .table(replicas, table::apps::replicas),
        workload("apps/v1", "StatefulSet", "statefulsets")
            .defaults(defaults::stateful_set)
            .rules(validate::workload::STATEFUL_SET)
            .short_names(&["sts"])
            .scale()
            .table("Name|Ready|Age|Containers+|Images+", table::apps::stateful_set),
        workload("batch/v1", "CronJob", "cronjobs")
            .defaults(defaults::cron_job)
            .rules(validate::batch::CRON_JOB)
            .short_names(&["cj"])
            .table(cron_job, table::apps::cron_job),
        workload("batch/v1", "Job", "jobs")
            .defaults(defaults::job)
            .rules(validate::batch::JOB)
            .selectable_fields(&["status.successful"])
            .on_create(derived::job)
            .orphans_by_default()
            .table(job, table::apps::job),
    ]
}

fn policies() -> Vec<Kind> {
    let autoscaler = |api_version| {
        let columns = "Name|Reference|Targets|MinPods|MaxPods|Replicas|Age";
        namespaced(api_version, "HorizontalPodAutoscaler", "horizontalpodautoscalers")
            .defaults(defaults::autoscaler)
            .rules(validate::autoscaler::HORIZONTAL_POD_AUTOSCALER)
            .warnings(unsupported_metrics)
            .short_names(&["hpa"])
            .category("all")
            .status()
            .table(columns, table::storage::autoscaler)
    };
    let budget = "Name|Min Available|Max Unavailable|Allowed Disruptions|Age";
    vec![
        autoscaler("autoscaling/v2"),
        autoscaler("autoscaling/v1").conversion(convert::hpa_to_v2, convert::hpa_to_v1),
        namespaced("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets")
            .rules(validate::workload::POD_DISRUPTION_BUDGET)
            .short_names(&["pdb"])
            .status()
            .generation()
            .table(budget, table::others::disruption_budget),
        cluster_scoped("scheduling.k8s.io/v1", "PriorityClass", "priorityclasses")
            .defaults(defaults::priority_class)
            .rules(validate::cluster::PRIORITY_CLASS)
            .short_names(&["pc"])
            // As in Kubernetes, its generation never advances.
            .on_create(|class| class["metadata"]["generation"] = 1.into())
            .table("Name|Value|Global-Default|Age|PreemptionPolicy", priority_class_row),
        cluster_scoped("node.k8s.io/v1", "RuntimeClass", "runtimeclasses")
            .rules(validate::cluster::RUNTIME_CLASS)
            .table("Name|Handler|Age", |object, now| table::fields(object, &["handler"], now)),
    ]
}

fn devices() -> Vec<Kind> {
    const API_VERSION: &str = "resource.k8s.io/v1";
    let kinds = [
        cluster_scoped(API_VERSION, "DeviceClass", "deviceclasses")
            .rules(validate::device::DEVICE_CLASS)
            .generation(),
        namespaced(API_VERSION, "ResourceClaim", "resourceclaims")
            .defaults(defaults::extensions::resource_claim)
            .rules(validate::device::RESOURCE_CLAIM)
            .status(),
        namespaced(API_VERSION, "ResourceClaimTemplate", "resourceclaimtemplates")
            .defaults(defaults::extensions::resource_claim)
            .rules(validate::device::RESOURCE_CLAIM_TEMPLATE),
        cluster_scoped(API_VERSION, "ResourceSlice", "resourceslices")
            .rules(validate::device::RESOURCE_SLICE)
            .selectable_fields(&["spec.driver", "spec.nodeName"])
            .generation()
            .table("Name|Node|Driver|Pool|Age", |object, now| {
                table::fields(object, &["spec.nodeName", "spec.driver", "spec.pool.name"], now)
            }),
    ];
    kinds
        .map(|kind| {
            kind.returns_deleted_object().no_effect("dynamic resource allocation is not supported")
        })
        .into()
}

fn pod_template_row(object: &Value, _now: i64) -> Vec<Value> {
    let [names, images] = table::containers(&object["template"]["spec"]);
    let labels = table::format_labels(&object["template"]["metadata"]["labels"]);
    vec![name(object), names, images, labels]
}

fn priority_class_row(object: &Value, now: i64) -> Vec<Value> {
    vec![
        name(object),
        object["value"].as_i64().unwrap_or(0).into(),
        (object["globalDefault"] == true).to_string().into(),
        age(object, now),
        text(object, "preemptionPolicy").into(),
    ]
}

fn unsupported_metrics(autoscaler: &Value) -> Vec<String> {
    let types = items(autoscaler, "spec.metrics").map(|metric| text(metric, "type")).enumerate();
    let warning = |(index, name)| {
        format!(
            "spec.metrics[{index}]: {name} metrics are not supported, and prevent scaling down; \
             use a Resource or ContainerResource metric"
        )
    };
    types.filter(|(_, name)| ["External", "Object", "Pods"].contains(name)).map(warning).collect()
}
