"""Nodes, scheduling and eviction."""
from .kube import assert_contains, deployment, pod

DELETION_TIMESTAMP = "jsonpath={.metadata.deletionTimestamp}"


def taint_and_cordon(kube):
    """Adds and removes a taint and a cordon on a Node that has no agent."""
    name = f"{kube.namespace}-node"
    kube.create({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    try:
        assert kube("taint", "node", name, "team=a:NoSchedule") == f"node/{name} tainted"
        assert_contains(kube.expect_error("taint", "node", name, "team=b:NoSchedule"), "already has team taint(s) with same effect(s)")
        assert_contains(kube("get", "node", name, "-o", "jsonpath={.spec.taints}"), '"key":"team"', '"value":"a"')
        assert kube("taint", "node", name, "team-") == f"node/{name} untainted"
        assert kube("cordon", name) == f"node/{name} cordoned"
        assert_contains(kube("get", "node", name), "SchedulingDisabled")
        assert kube("cordon", name) == f"node/{name} already cordoned"
        kube("uncordon", name)
    finally:
        kube("delete", "node", name)


def pdb_limits_evictions(kube):
    """An eviction that would violate a PodDisruptionBudget returns 429 with the cause."""
    kube.create(deployment("web", 2))
    kube("create", "pdb", "web", "--selector=app=web", "--min-available=2")
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    kube("wait", "pdb/web", "--for=jsonpath={.status.currentHealthy}=2", "--timeout=60s")
    name = kube("get", "pods", "-o", "jsonpath={.items[0].metadata.name}")
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": kube.namespace}}
    status, response = kube.http("POST", f"/api/v1/$/pods/{name}/eviction", eviction)
    assert (status, response["reason"]) == (429, "TooManyRequests"), response
    assert response["message"] == "Cannot evict pod as it would violate the pod's disruption budget.", response
    assert response["details"]["causes"][0]["reason"] == "DisruptionBudget", response
    kube("patch", "pdb", "web", "-p", '{"spec": {"minAvailable": 1}}')
    kube("wait", "pdb/web", "--for=jsonpath={.status.disruptionsAllowed}=1", "--timeout=60s")
    status, response = kube.http("POST", f"/api/v1/$/pods/{name}/eviction", eviction)
    assert (status, response["status"]) == (201, "Success"), response


def pdb_allows_evicting_unready_pod(kube):
    """A budget that allows no disruptions protects only ready pods."""
    gates = [{"conditionType": "example.com/well"}]
    kube.create(pod("well", {"app": "web"}), pod("broken", {"app": "web"}, readinessGates=gates))
    kube("create", "pdb", "web", "--selector=app=web", "--min-available=1")
    kube("wait", "pod/broken", "--for=condition=ContainersReady", "--timeout=60s")
    kube("wait", "pdb/web", "--for=jsonpath={.status.currentHealthy}=1", "--timeout=60s")
    for name, expected in ("well", 429), ("broken", 201):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        status, response = kube.http("POST", f"/api/v1/$/pods/{name}/eviction", eviction)
        assert status == expected, response


def no_execute_taint_evicts_pods(kube):
    """NoExecute evicts only pods that do not tolerate it. The Node has no agent."""
    name = f"{kube.namespace}-node"
    kube.create({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    try:
        kube.create(pod("guest", nodeName=name), pod("steady", nodeName=name, tolerations=[{"operator": "Exists"}]))
        kube("taint", "node", name, "team=a:NoExecute")
        kube.wait_until("pod guest to start terminating", lambda: kube.run("get", "pod", "guest", "-o", DELETION_TIMESTAMP).stdout != "")
        assert kube("get", "pod", "steady", "-o", DELETION_TIMESTAMP) == ""
    finally:
        kube("delete", "node", name)
        kube("delete", "pods", "--all", "--force", "--grace-period=0")


def drain_evicts_pods(kube):
    """Drains only this check's pods and uncordons the node afterward."""
    kube.create(deployment("web"))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    name, node = kube("get", "pods", "-o", "jsonpath={.items[0].metadata.name} {.items[0].spec.nodeName}").split()
    try:
        # The pod selector applies to all namespaces, so use a label that is unique to this check.
        kube("label", "pod", name, f"drained={kube.namespace}")
        output = kube("drain", node, f"--pod-selector=drained={kube.namespace}", "--timeout=60s")
        assert_contains(output, f"node/{node} cordoned", f"pod/{name} evicted", f"node/{node} drained")
        assert_contains(kube("get", "node", node), "SchedulingDisabled")
    finally:
        kube("uncordon", node)
    kube("wait", "deployment/web", "--for=jsonpath={.status.availableReplicas}=1", "--timeout=60s")


def unschedulable_pod_reports_reason(kube):
    """The pod stays Pending, with the scheduler's reason in a condition and an Event."""
    kube.create(pod("one", nodeSelector={"no": "node"}))
    kube("wait", "pod/one", "--for=condition=PodScheduled=false", "--timeout=60s")
    path = '.status.conditions[?(@.type=="PodScheduled")].'
    assert kube.field("pod/one", path + "reason") == "Unschedulable"
    assert_contains(kube.field("pod/one", path + "message"), "nodes are available", "didn't match Pod's node affinity/selector")
    kube.wait_until("an event", lambda: "FailedScheduling" in kube("get", "events"))
    assert kube("logs", "one") == "", "an unscheduled pod should have empty logs"


def pod_gets_defaults(kube):
    """Defaulting and admission set the service account, tolerations and QoS class."""
    kube.create(pod("one"))
    created = kube.json("get", "pod", "one")
    spec, container = created["spec"], created["spec"]["containers"][0]
    assert spec["serviceAccountName"] == "default" and spec["restartPolicy"] == "Always", spec
    assert spec["dnsPolicy"] == "ClusterFirst" and spec["enableServiceLinks"] is True and spec["priority"] == 0, spec
    assert container["volumeMounts"][0]["mountPath"] == "/var/run/secrets/kubernetes.io/serviceaccount", container
    assert {toleration["key"] for toleration in spec["tolerations"]} == {
        "node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable",
    }
    assert created["status"]["qosClass"] == "BestEffort" and container["imagePullPolicy"] == "IfNotPresent", created


def describe_node(kube):
    """describe shows a node's capacity, conditions and pods."""
    name = kube("get", "nodes", "-l", "kubernetes.io/hostname", "-o", "jsonpath={.items[0].metadata.name}")
    assert_contains(kube("describe", "node", name), "Capacity:", "Allocatable:", "Conditions:", "Non-terminated Pods:", "Ready")
    header = kube("get", "nodes", "-o", "wide").splitlines()[0]
    assert_contains(header, "STATUS", "ROLES", "VERSION", "INTERNAL-IP", "CONTAINER-RUNTIME")


def custom_scheduler_binds_pod(kube):
    """The binding subresource assigns a pod to a node only once."""
    kube.create(pod("one", schedulerName="mine"))
    # Other checks create and taint nodes without this label at the same time.
    node = kube("get", "nodes", "-l", "kubernetes.io/hostname", "-o", "jsonpath={.items[0].metadata.name}")
    binding = {
        "apiVersion": "v1", "kind": "Binding", "metadata": {"name": "one"},
        "target": {"apiVersion": "v1", "kind": "Node", "name": node},
    }
    status, response = kube.http("POST", "/api/v1/$/pods/one/binding", binding)
    assert (status, response["status"]) == (201, "Success"), response
    kube("wait", "pod/one", "--for=condition=PodScheduled", "--timeout=60s")
    assert kube.field("pod/one", ".spec.nodeName") == node
    status, response = kube.http("POST", "/api/v1/$/pods/one/binding", binding)
    assert (status, response["reason"]) == (409, "Conflict"), response
    assert_contains(response["message"], f'pod one is already assigned to node "{node}"')
