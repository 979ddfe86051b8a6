#!/usr/bin/env python3
"""Creates, reads, lists, watches, patches and deletes workloads with the official Python client.

The client decodes each response into its models, and raises an error if a required field is missing.

Usage: kubernetes_smoke.py KUBECONFIG MAJOR_VERSION
"""
import sys

import kubernetes
from kubernetes import client, config, watch

TIMEOUT_S = 120
kubeconfig, major = sys.argv[1:]
assert kubernetes.__version__.split(".")[0] == major, kubernetes.__version__
NAMESPACE = f"python-{major}"


def template(name, restart_policy="Always"):
    container = {"name": "main", "image": "shop:1"}
    return {"metadata": {"labels": {"app": name}}, "spec": {"restartPolicy": restart_policy, "containers": [container]}}


def workload(name, **more):
    return {"selector": {"matchLabels": {"app": name}}, "template": template(name), **more}


def check(api, resource, spec, is_ready):
    """Runs all verbs on one kind. `is_ready` tells from the status that the controller has done its work."""
    create, read, list_all, patch, delete = (
        getattr(api, f"{verb}_namespaced_{resource}") for verb in ("create", "read", "list", "patch", "delete"))
    name = resource.replace("_", "-")
    created = create(NAMESPACE, {"metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
    assert read(name, NAMESPACE).metadata.uid == created.metadata.uid
    # The client sends `watch=False`.
    listed = list_all(NAMESPACE, label_selector=f"app={name}", watch=False, _request_timeout=TIMEOUT_S)
    assert [item.metadata.name for item in listed.items] == [name], listed
    patched = patch(name, NAMESPACE, {"metadata": {"labels": {"patched": "yes"}}})
    assert patched.metadata.labels["patched"] == "yes"
    events = watch.Watch().stream(
        list_all, NAMESPACE, field_selector=f"metadata.name={name}", resource_version=created.metadata.resource_version,
        timeout_seconds=TIMEOUT_S)
    objects = (event["object"] for event in events)
    assert any("patched" in obj.metadata.labels and is_ready(obj.status) for obj in objects), read(name, NAMESPACE)
    events.close()
    print(f"ok   {resource}", flush=True)
    return lambda: delete(name, NAMESPACE, propagation_policy="Background")


config.load_kube_config(kubeconfig)
core, apps, batch = client.CoreV1Api(), client.AppsV1Api(), client.BatchV1Api()
core.create_namespace({"metadata": {"name": NAMESPACE}})
accounts = watch.Watch().stream(core.list_namespaced_service_account, NAMESPACE, timeout_seconds=TIMEOUT_S)
assert any(event["object"].metadata.name == "default" for event in accounts)
accounts.close()
target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "deployment"}
job = {"template": template("job", "Never")}
deletes = [check(*case) for case in [
    (apps, "stateful_set", workload("stateful", serviceName="stateful"), lambda status: status.ready_replicas == 1),
    (apps, "replica_set", workload("replicas"), lambda status: status.ready_replicas == 1),
    (apps, "deployment", workload("deployed"), lambda status: status.available_replicas == 1),
    (apps, "daemon_set", workload("daemon"), lambda status: status.number_ready > 0),
    (core, "replication_controller", {"template": template("replicated")}, lambda status: status.ready_replicas == 1),
    (batch, "job", job, lambda status: status.start_time),
    (batch, "cron_job", {"schedule": "0 0 1 1 *", "jobTemplate": {"spec": job}}, lambda status: True),
    (core, "pod", template("pod")["spec"], lambda status: status.phase == "Running"),
    (core, "service", {"selector": {"app": "pod"}, "ports": [{"port": 80}]}, lambda status: True),
    (client.PolicyV1Api(), "pod_disruption_budget", {"minAvailable": 1, "selector": {"matchLabels": {"app": "deployed"}}},
     lambda status: status.current_healthy == 1),
    (client.AutoscalingV2Api(), "horizontal_pod_autoscaler", {"scaleTargetRef": target, "maxReplicas": 2}, lambda status: True),
]]
scale = apps.patch_namespaced_stateful_set_scale("stateful-set", NAMESPACE, {"spec": {"replicas": 0}})
assert not scale.spec.replicas, scale
# Objects that the server and its controllers wrote must decode too.
for list_all in (core.list_namespaced_pod, core.list_namespaced_event, core.list_namespaced_endpoints,
                 apps.list_namespaced_controller_revision, client.DiscoveryV1Api().list_namespaced_endpoint_slice):
    list_all(NAMESPACE, watch=False)
assert core.list_node(watch=False).items
for delete in deletes:
    delete()
print("ok   scale, lists and deletes")
