"""Workload controllers."""
import json

from .kube import IMAGE, assert_contains, deployment, label_selector, pod, template


def rollout_and_undo(kube):
    """Covers rollout history, undo and revision annotations."""
    kube.create(deployment("web", 2))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    kube("annotate", "deployment", "web", "kubernetes.io/change-cause=second")
    kube("set", "image", "deployment/web", "main=busybox:2")
    assert_contains(kube("rollout", "status", "deployment/web", "--timeout=60s"), 'deployment "web" successfully rolled out')
    kube("annotate", "--overwrite", "deployment", "web", "kubernetes.io/change-cause=added afterwards")
    kube.wait_until("the latest change cause", lambda: "added afterwards" in kube("rollout", "history", "deployment/web"))
    history = [line.split() for line in kube("rollout", "history", "deployment/web").splitlines()[2:]]
    assert [line[0] for line in history if line] == ["1", "2"], history
    assert_contains(kube("rollout", "history", "deployment/web", "--revision=1"), IMAGE)
    assert kube("rollout", "undo", "deployment/web") == "deployment.apps/web rolled back"
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    assert kube.field("deployment/web", ".spec.template.spec.containers[0].image") == IMAGE
    assert kube.field("deployment/web", r".metadata.annotations.deployment\.kubernetes\.io/revision") == "3"
    kube.wait_until("deletion of the old pods", lambda: len(kube("get", "pods", "-o", "name").splitlines()) == 2)


def rollout_restart_replaces_pods(kube):
    """rollout restart recreates the pods with the same spec."""
    kube.create(deployment("web"))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    before = kube("get", "pods", "-o", "name")
    assert kube("rollout", "restart", "deployment/web") == "deployment.apps/web restarted"
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    assert before not in kube("get", "pods", "--field-selector=status.phase=Running", "-o", "name") or kube.wait_until(
        "deletion of the old pod", lambda: before not in kube("get", "pods", "-o", "name")
    )


def paused_deployment_defers_rollout(kube):
    """Changes made while paused result in a single rollout on resume."""
    kube.create(deployment("web"))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    assert kube("rollout", "pause", "deployment/web") == "deployment.apps/web paused"
    kube("set", "image", "deployment/web", "main=busybox:2")
    kube("set", "env", "deployment/web", "A=b")
    kube("wait", "deployment/web", "--for=jsonpath={.status.observedGeneration}=4", "--timeout=60s")
    assert len(kube("get", "rs", "-o", "name").splitlines()) == 1
    assert_contains(kube.expect_error("rollout", "restart", "deployment/web"), "can't restart paused deployment")
    kube("rollout", "resume", "deployment/web")
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    assert len(kube("get", "rs", "-o", "name").splitlines()) == 2


def scale_checks_precondition(kube):
    """scale fails unless --current-replicas matches."""
    kube.create(deployment("web"))
    assert kube("scale", "deployment/web", "--replicas=3") == "deployment.apps/web scaled"
    kube("wait", "deployment/web", "--for=jsonpath={.status.availableReplicas}=3", "--timeout=60s")
    assert_contains(kube.expect_error("scale", "deployment/web", "--current-replicas=2", "--replicas=1"), "Expected replicas to be 2, was 3")
    status, scale = kube.http("GET", "/apis/apps/v1/$/deployments/web/scale")
    assert status == 200 and scale["kind"] == "Scale" and scale["status"]["selector"] == "app=web", scale
    kube("scale", "deployment/web", "--current-replicas=3", "--replicas=0")
    kube.wait_until("deletion of all pods", lambda: kube("get", "pods", "-o", "name") == "")


def deleted_pod_is_replaced(kube):
    """The ReplicaSet creates a replacement for a deleted pod."""
    kube.create(deployment("web", 2))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    first = kube("get", "pods", "-o", "jsonpath={.items[0].metadata.name}")
    kube("delete", "pod", first)
    kube("wait", "deployment/web", "--for=jsonpath={.status.availableReplicas}=2", "--timeout=60s")
    assert first not in kube("get", "pods", "-o", "name")


def unlabeled_pod_is_released(kube):
    """A pod that no longer matches the selector is orphaned and replaced."""
    kube.create(deployment("web"))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    name = kube("get", "pods", "-o", "name")
    kube("label", name, "app-")
    kube.wait_until("the pod to be orphaned", lambda: kube.field(name, ".metadata.ownerReferences") == "")
    kube.wait_until("a new pod", lambda: len(kube("get", "pods", "-l", "app=web", "-o", "name").splitlines()) == 1)


def stalled_rollout_exceeds_deadline(kube):
    """With unschedulable pods, Progressing becomes false at the deadline and rollout status fails."""
    web = deployment("web", progressDeadlineSeconds=2)
    web["spec"]["template"] = template("web", nodeSelector={"no": "node"})
    kube.create(web)
    assert_contains(kube.expect_error("rollout", "status", "deployment/web", "--timeout=60s"), "exceeded its progress deadline")
    assert kube.field("deployment/web", '.status.conditions[?(@.type=="Progressing")].reason') == "ProgressDeadlineExceeded"


def daemon_set_runs_on_every_node(kube):
    """A DaemonSet runs one pod per eligible node and records its revisions."""
    kube.create({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "agent"},
        "spec": {"selector": label_selector("agent"), "template": template("agent")},
    })
    assert_contains(kube("rollout", "status", "daemonset/agent", "--timeout=60s"), "successfully rolled out")
    expected = int(kube.field("ds/agent", ".status.desiredNumberScheduled"))
    nodes = kube("get", "pods", "-l", "app=agent", "-o", "jsonpath={.items[*].spec.nodeName}").split()
    assert len(set(nodes)) == len(nodes) == expected >= 1, nodes
    kube("set", "image", "daemonset/agent", "main=busybox:2")
    kube("rollout", "status", "daemonset/agent", "--timeout=60s")
    assert len(kube("get", "controllerrevisions", "-o", "name").splitlines()) == 2


def stateful_set_keeps_names_and_order(kube):
    """Pods have ordinals, are created in order and keep their names when recreated."""
    kube.create({
        "apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": "db", "annotations": {"kubernetes.io/change-cause": "the first"}},
        "spec": {"serviceName": "db", "replicas": 3, "selector": label_selector("db"), "template": template("db")},
    })
    assert_contains(kube("rollout", "status", "statefulset/db", "--timeout=60s"), "complete: 3 new pods")
    assert_contains(kube("rollout", "history", "statefulset/db"), "the first")
    pods = kube("get", "pods", "-l", "app=db", "--sort-by=.metadata.creationTimestamp", "-o", "name").split()
    assert sorted(pods) == ["pod/db-0", "pod/db-1", "pod/db-2"], pods
    assert kube.field("pod/db-1", r".metadata.labels.apps\.kubernetes\.io/pod-index") == "1"
    before = kube.field("pod/db-1", ".metadata.uid")
    kube("delete", "pod", "db-1")
    kube("rollout", "status", "statefulset/db", "--timeout=60s")
    kube.wait_until("db-1 to be recreated", lambda: kube.run("get", "pod", "db-1").returncode == 0)
    assert kube.field("pod/db-1", ".metadata.uid") != before
    kube("scale", "statefulset/db", "--replicas=1")
    kube.wait_until("only db-0", lambda: kube("get", "pods", "-l", "app=db", "-o", "name") == "pod/db-0")
    output = kube.expect_error("patch", "statefulset", "db", "-p", '{"spec": {"serviceName": "other"}}')
    assert_contains(output, "updates to statefulset spec for fields other than")


def cron_job_schedule_and_suspend(kube):
    """A CronJob requires a valid schedule and can be suspended."""
    kube("create", "cronjob", "tick", f"--image={IMAGE}", "--schedule=*/5 * * * *")
    line = kube("get", "cronjob", "tick", "--no-headers").split()
    assert line[1:9] == ["*/5", "*", "*", "*", "*", "<none>", "False", "0"], line
    kube("patch", "cronjob", "tick", "-p", '{"spec": {"suspend": true}}')
    assert kube.field("cronjob/tick", ".spec.suspend") == "true"
    assert_contains(kube.expect_error("create", "cronjob", "bad", "--image=x", "--schedule=often"), "spec.schedule: Invalid value")


def finished_job_is_deleted_after_ttl(kube):
    """ttlSecondsAfterFinished deletes the Job and its pods."""
    kube.create({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"},
        "spec": {"ttlSecondsAfterFinished": 1, "completions": 2, "parallelism": 2,
                 "template": template("once", restartPolicy="Never")},
    })
    kube("wait", "job/once", "--for=delete", "--timeout=60s")
    kube.wait_until("deletion of all pods", lambda: kube("get", "pods", "-o", "name") == "")


def autoscale_creates_hpa(kube):
    """autoscale creates a HorizontalPodAutoscaler that scales its target."""
    kube.create(deployment("web"))
    assert_contains(kube("autoscale", "deployment", "web", "--min=2", "--max=5", "--cpu-percent=80"), "web autoscaled")
    line = kube("get", "hpa", "web", "--no-headers")
    assert_contains(line, "Deployment/web", "80%")
    kube("wait", "deployment/web", "--for=jsonpath={.spec.replicas}=2", "--timeout=60s")


def pod_events_are_recorded(kube):
    """kubectl events and describe show a pod's Events, starting with Scheduled."""
    kube.create(pod("one"))
    kube("wait", "pod/one", "--for=condition=Ready", "--timeout=60s")
    kube.wait_until("events", lambda: "Scheduled" in kube("events", "--for", "pod/one"))
    assert_contains(kube("get", "events", "--field-selector", "involvedObject.name=one"), "Successfully assigned", "pod/one")
    assert_contains(kube("describe", "pod", "one"), "Events:", "default-scheduler", "Successfully assigned")
    reasons = kube("get", "events", "--field-selector", "involvedObject.name=one", "-o", "jsonpath={.items[*].reason}")
    assert reasons.split()[0] == "Scheduled", f"expected chronological order: {reasons}"
    _, response = kube.http("GET", "/apis/events.k8s.io/v1/$/events?fieldSelector=reason%3DScheduled")
    event = response["items"][0]
    assert event["regarding"]["name"] == "one" and event["note"].startswith("Successfully assigned"), event


def set_updates_pod_template(kube):
    """set resources, set env and set serviceaccount update the pod template."""
    kube.create(deployment("web", 0))
    kube("create", "configmap", "settings", "--from-literal=a=1")
    kube("set", "resources", "deployment/web", "--limits=cpu=200m,memory=64Mi", "--requests=cpu=100m")
    kube("set", "env", "deployment/web", "--from=configmap/settings", "--prefix=MY_")
    kube("set", "serviceaccount", "deployment/web", "default")
    container = json.loads(kube.field("deployment/web", ".spec.template.spec.containers[0]"))
    assert container["resources"] == {"limits": {"cpu": "200m", "memory": "64Mi"}, "requests": {"cpu": "100m"}}, container
    assert container["env"][0]["valueFrom"]["configMapKeyRef"] == {"key": "a", "name": "settings"}, container


def replication_controller_manages_pods(kube):
    """A ReplicationController scales and does not adopt unrelated pods."""
    controller = {
        "apiVersion": "v1", "kind": "ReplicationController", "metadata": {"name": "old"},
        "spec": {"replicas": 2, "selector": {"app": "old"}, "template": template("old")},
    }
    kube.create(controller, pod("other"))
    kube("wait", "rc/old", "--for=jsonpath={.status.readyReplicas}=2", "--timeout=60s")
    assert kube("scale", "rc/old", "--replicas=1") == "replicationcontroller/old scaled"
    kube("wait", "rc/old", "--for=jsonpath={.status.replicas}=1", "--timeout=60s")
    kube("delete", "rc", "old")
    kube.wait_until("deletion of the owned pods", lambda: kube("get", "pods", "-o", "name") == "pod/other")
