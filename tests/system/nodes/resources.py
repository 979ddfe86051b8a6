"""Checks of resource metrics, autoscaling, storage limits and node pressure."""

import json
import re

from lab import MEMBERS, wait_for
from tools import assert_contains, assert_equal, check, exec_in, wait_for_events

# Pods that are idle until /tmp/busy exists. Their limit bounds the load on the test machine.
AUTOSCALED = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: elastic}
spec:
  selector: {matchLabels: {app: elastic}}
  template:
    metadata: {labels: {app: elastic}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: lab.test/web:1
        command: [sh, -c, "while sleep 1; do while [ -e /tmp/busy ]; do :; done; done"]
        resources: {requests: {cpu: 20m}, limits: {cpu: 200m}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: elastic}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: elastic}
  maxReplicas: 2
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 100}}}]
  behavior: {scaleDown: {stabilizationWindowSeconds: 0}}
"""
EXTENDED_RESOURCE = "lab.test/dongle"


def get(lab, *what):
    return json.loads(lab.kubectl("get", *what, "-o", "json"))


def create_writer(lab, name, node, path, mebibytes, size_limit=None, resources=None):
    """Creates a pod that writes a file and then sleeps. /data is an emptyDir."""
    container = {"name": "main", "image": "lab.test/web:1", "resources": resources or {},
                 "command": ["sh", "-c", f"dd if=/dev/zero of={path} bs=1M count={mebibytes}; exec sleep 1000"],
                 "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    spec = {"nodeName": node, "containers": [container],
            "volumes": [{"name": "data", "emptyDir": {"sizeLimit": size_limit} if size_limit else {}}]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"check": "resources"}}, "spec": spec}
    lab.kubectl("create", "-f", "-", input=json.dumps(pod))


def delete_pods(lab):
    lab.kubectl("delete", "pods", "-l", "check=resources", "--force", "--grace-period=0")


def wait_for_eviction(lab, name, message):
    """Waits until a pod is Failed, checks that it was evicted and has stopped, and returns it."""
    def evicted():
        pod = get(lab, "pod", name)
        return pod["status"]["phase"] == "Failed" and pod

    pod = wait_for(evicted, f"the eviction of {name}", 90)
    assert_equal(pod["status"].get("reason"), "Evicted")
    assert_equal([status["name"] for status in pod["status"].get("containerStatuses", []) if "running" in status["state"]], [])
    assert_contains(pod["status"]["message"], message)
    return pod


def check_metrics(lab, pod):
    """Every member serves the usage of a busy pod, to authorized users only."""
    for member in MEMBERS:
        top = lambda *args: lab.kubectl("top", *args, "--no-headers", member=member)
        wait_for(lambda: re.search(rf"{pod} +[1-9]\d+m +\d+Mi", top("pods", "-l", "app=elastic")), f"pod metrics on {member}")
        wait_for(lambda: re.search(r"(?m)^a +\d+m +\d+% +[1-9]\d*Mi", top("nodes")), f"node metrics on {member}")
    assert_contains(lab.kubectl("get", "podmetrics", pod), "WINDOW", pod)
    assert_contains(lab.kubectl("top", "pods", "--as=watcher", check=False).stderr, "pods.metrics.k8s.io is forbidden")
    lab.kubectl("create", "rolebinding", "watcher", "--clusterrole=view", "--user=watcher")
    wait_for(lambda: pod in lab.kubectl("top", "pods", "--as=watcher"), "access through the view role")
    assert_contains(lab.kubectl("top", "pods", "-A", "--as=watcher", check=False).stderr, "forbidden")
    series = f'container_cpu_usage_seconds_total{{container="main",namespace="default",pod="{pod}"'
    assert_contains(lab.kubectl("get", "--raw", "/metrics/resource"), series + ",node=", 'node_memory_working_set_bytes{node="b"} ')
    node = get(lab, "pod", pod)["spec"]["nodeName"]
    assert_contains(lab.kubectl("get", "--raw", f"/api/v1/nodes/{node}/proxy/metrics/resource"), series + "} ")


def check_storage_limits_and_extended_resources(lab):
    """Pods above a storage limit are evicted and their files removed; extended resources become allocatable."""
    def set_capacity(amount):
        patch = json.dumps({"status": {"capacity": {EXTENDED_RESOURCE: amount}}})
        lab.kubectl("patch", "node", "a", "--subresource=status", "--type=merge", "-p", patch)

    limit = {"limits": {"ephemeral-storage": "5Mi"}}
    try:
        set_capacity("3")
        create_writer(lab, "modest", "a", "/data/file", 1, "5Mi", limit)
        create_writer(lab, "fills-volume", "a", "/data/file", 8, "5Mi", limit)
        create_writer(lab, "fills-layer", "a", "/tmp/file", 8, None, limit)
        pod = wait_for_eviction(lab, "fills-volume", 'Usage of EmptyDir volume "data" exceeds the limit "5Mi"')
        wait_for(lambda: not (lab.machines["a"].dir / "node/pods" / pod["metadata"]["uid"]).exists(), "the removal of its files")
        wait_for_eviction(lab, "fills-layer", "Pod ephemeral local storage usage exceeds the total limit of containers 5Mi")
        wait_for_events(lab, "pod/fills-volume", "Evicted")
        lab.kubectl("wait", "pod/modest", "--for=condition=Ready", "--timeout=60s")
        wait_for(lambda: get(lab, "node", "a")["status"]["allocatable"].get(EXTENDED_RESOURCE) == "3", "the extended resource")
        lab.kubectl("delete", "pod", "fills-volume", "--timeout=60s")
    finally:
        set_capacity(None)
        delete_pods(lab)


@check
def metrics_autoscaling_and_limits(lab):
    """kubectl top shows a busy pod, and an autoscaler follows its load, and storage limits are enforced."""
    replicas = lambda: get(lab, "deployment", "elastic")["spec"]["replicas"]
    try:
        lab.kubectl("apply", "-f", "-", input=AUTOSCALED)
        lab.kubectl("rollout", "status", "deployment/elastic", "--timeout=60s")
        pod = get(lab, "pods", "-l", "app=elastic")["items"][0]["metadata"]["name"]
        exec_in(lab, pod, "touch", "/tmp/busy")
        wait_for(lambda: replicas() == 2, "the second replica", 90)
        check_metrics(lab, pod)
        for version in ("v1", "v2"):
            table = lambda: lab.kubectl("get", f"horizontalpodautoscalers.{version}.autoscaling", "elastic")
            wait_for(lambda: re.search(r"cpu: \d+%/100%", table()), f"the utilization in {version}")
        exec_in(lab, pod, "rm", "/tmp/busy")
        # Unrelated, but it fills the 15 s that must pass between two rescales.
        check_storage_limits_and_extended_resources(lab)
        wait_for(lambda: replicas() == 1, "the removal of the second replica", 90)
        wait_for_events(lab, "hpa/elastic", "New size: 2; reason: cpu resource utilization", "New size: 1; reason: All metrics below target")
    finally:
        lab.kubectl("delete", "--ignore-not-found", "hpa/elastic", "deployment/elastic", "rolebinding/watcher")


@check
def disk_pressure(lab):
    """A node whose disk fills up is tainted, evicts only the pod at fault, and recovers."""
    # A node of its own with a small disk, so that neither the host's disk nor other pods are involved.
    lab.boot("small", "192.168.77.7")
    machine = lab.machines["small"]
    tainted = lambda: "node.kubernetes.io/disk-pressure" in lab.kubectl("get", "node", "small", "-o", "jsonpath={.spec.taints}")
    try:
        machine.sh(f"mkdir {machine.dir}/node; mount -t tmpfs -o size=64m tmpfs {machine.dir}/node")
        machine.sh(f"fallocate -l 40M {machine.dir}/node/ballast")
        machine.start("agent", lab.tripod, "node", "--kubeconfig", lab.kubeconfig, "--name", "small", "--data-dir", machine.dir / "node",
                      "--containerd", machine.dir / "c.sock", "--registries", machine.dir / "certs.d",
                      "--eviction-hard=nodefs.available<32Mi", "--eviction-pressure-transition-period=1s")
        wait_for(tainted, "the disk-pressure taint")
        lab.kubectl("cordon", "small")
        create_writer(lab, "latecomer", "small", "/data/file", 1)
        wait_for_eviction(lab, "latecomer", "Pod was rejected: The node had condition: [DiskPressure].")
        machine.sh(f"rm {machine.dir}/node/ballast")
        wait_for(lambda: not tainted(), "the removal of the taint")
        create_writer(lab, "bystander", "small", "/data/file", 1)
        lab.kubectl("wait", "pod/bystander", "--for=condition=Ready", "--timeout=60s")
        create_writer(lab, "fills-disk", "small", "/data/file", 40)
        pod = wait_for_eviction(lab, "fills-disk", "The node was low on resource: ephemeral-storage")
        assert_contains(json.dumps(pod["status"]["conditions"]), "DisruptionTarget", "TerminationByKubelet")
        wait_for(lambda: machine.run("test", "-e", machine.dir / "node/pods" / pod["metadata"]["uid"], check=False).returncode, "the removal of its files")
        wait_for(lambda: not tainted(), "the end of the pressure")
        assert_equal(get(lab, "pod", "bystander")["status"]["phase"], "Running")
    finally:
        machine.kill()
        del lab.machines["small"]
        delete_pods(lab)
        lab.kubectl("delete", "--ignore-not-found", "node", "small")
