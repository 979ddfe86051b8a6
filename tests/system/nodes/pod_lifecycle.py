"""Checks of restart policies, pod status, node admission and security fields."""

import contextlib
import json

from lab import wait_for
from tools import assert_contains, assert_equal, check, exec_in, wait_for_events

SHARED = [{"name": "shared", "mountPath": "/shared"}]


def container(name, script="sleep 1000", **fields):
    return {"name": name, "image": "lab.test/web:1", "command": ["sh", "-c", script], **fields}


def create(lab, name, **spec):
    """Creates a pod on node `a` and returns kubectl's warnings."""
    spec = {"nodeName": "a", "terminationGracePeriodSeconds": 1, "containers": [container("main")], **spec}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"check": "lifecycle"}}, "spec": spec}
    result = lab.kubectl("create", "-f", "-", input=json.dumps(pod), check=False)
    if result.returncode != 0:
        raise AssertionError(result.stderr)
    return result.stderr


@contextlib.contextmanager
def cleanup(lab):
    try:
        yield
    finally:
        lab.kubectl("delete", "pods", "-l", "check=lifecycle", "--now", "--timeout=60s")


def wait_for_status(lab, name, predicate):
    """Returns the pod's status once `predicate` holds for it. A missing field counts as not yet."""
    def matching():
        status = json.loads(lab.kubectl("get", "pod", name, "-o", "json"))["status"]
        with contextlib.suppress(KeyError):
            if predicate(status):
                return status
        raise RuntimeError(json.dumps(status))
    return wait_for(matching, f"the status of {name}")


def conditions(status):
    return {condition["type"]: condition["status"] for condition in status["conditions"]}


def main_status(status):
    return status["containerStatuses"][0]


@check
def restart_policies(lab):
    """Sidecars, init containers and restart rules decide a pod's phase as with the kubelet."""
    with cleanup(lab):
        volumes = [{"name": "shared", "emptyDir": {}}]
        # The sidecar fails once the main container runs, which in turn ends after the sidecar's restart.
        until = "until [ -e /shared/{} ]; do sleep 0.2; done".format
        script = f"[ -e /shared/failed ] && touch /shared/again && exec sleep 1000; {until('main')}; touch /shared/failed; exit 1"
        create(lab, "sidecar", restartPolicy="Never", volumes=volumes,
               initContainers=[container("side", script, restartPolicy="Always", volumeMounts=SHARED)],
               containers=[container("main", f"touch /shared/main; {until('again')}", volumeMounts=SHARED)])
        failing = container("one", "seq 200; exit 3", terminationMessagePolicy="FallbackToLogsOnError")
        create(lab, "init", restartPolicy="Never", initContainers=[failing, container("two")])
        rules = [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]
        script = "[ -e /shared/once ] && exit 1; touch /shared/once; exit 42"
        create(lab, "rules", volumes=volumes,
               containers=[container("main", script, restartPolicy="Never", restartPolicyRules=rules, volumeMounts=SHARED)])
        status = wait_for_status(lab, "sidecar", lambda status: status["phase"] in ("Succeeded", "Failed"))
        side = status["initContainerStatuses"][0]
        assert_equal((status["phase"], side["restartCount"], list(side["state"])), ("Succeeded", 1, ["terminated"]))
        status = wait_for_status(lab, "init", lambda status: status["phase"] == "Failed")
        one, two = status["initContainerStatuses"]
        assert_equal(one["state"]["terminated"]["message"], "".join(f"{line}\n" for line in range(121, 201)))
        assert_equal((two["state"]["waiting"]["reason"], conditions(status)["Initialized"]), ("PodInitializing", "False"))
        status = main_status(wait_for_status(lab, "rules", lambda status: status["phase"] == "Failed"))
        assert_equal((status["restartCount"], status["lastState"]["terminated"]["exitCode"]), (1, 42))


@check
def endless_grace_period(lab):
    """A pod whose grace period ends after the year 9999 is still stopped and deleted."""
    with cleanup(lab):
        create(lab, "patient", terminationGracePeriodSeconds=10**12,
               containers=[container("main", "trap exit TERM; touch /tmp/ready; while sleep 0.2; do :; done")])
        wait_for(lambda: exec_in(lab, "patient", "ls", "/tmp/ready"), "the signal handler")
        lab.kubectl("delete", "pod", "patient", "--timeout=60s")


@check
def node_admission(lab):
    """A node rejects a pod that does not fit, and does not start one whose protection it cannot provide."""
    with cleanup(lab):
        listener = [container("main", ports=[{"containerPort": 80, "hostPort": 18080}])]
        create(lab, "holder", containers=listener)
        wait_for_status(lab, "holder", lambda status: status["startTime"])
        rejected = {
            "NodePorts": {"containers": listener},
            "OutOfcpu": {"containers": [container("main", resources={"requests": {"cpu": "100000"}})]},
            "NodeAffinity": {"nodeSelector": {"kubernetes.io/hostname": "b"}},
            "SysctlForbidden": {"securityContext": {"sysctls": [{"name": "kernel.msgmax", "value": "65536"}]}},
        }
        for reason, spec in rejected.items():
            create(lab, reason.lower(), **spec)
        assert_contains(create(lab, "strict", securityContext={"supplementalGroupsPolicy": "Strict"}), "the pod will not start")
        doubling = [{"name": "A", "value": "x"}] + [{"name": "A", "value": "$(A)$(A)"}] * 24
        create(lab, "bomb", containers=[container("main", env=doubling)])
        for reason in rejected:
            assert_equal(wait_for_status(lab, reason.lower(), lambda status: status["phase"] != "Pending").get("reason"), reason)
        for name, message in (("strict", "spec.securityContext.supplementalGroupsPolicy"), ("bomb", "variable A is too long")):
            status = wait_for_status(lab, name, lambda status: main_status(status)["state"]["waiting"]["reason"] == "CreateContainerConfigError")
            assert_contains(main_status(status)["state"]["waiting"]["message"], message)
        assert_equal(list(lab.machines["a"].dir.glob("node/start-client-*")), [])


@check
def probe_redirects(lab):
    """An HTTP probe follows a redirect, so a failure behind one is a failure."""
    with cleanup(lab):
        # httpd redirects /empty to /empty/, which has no index.
        probe = {"httpGet": {"port": 80, "path": "/empty"}, "periodSeconds": 1, "timeoutSeconds": 10}
        create(lab, "moved", containers=[container("main", "mkdir /www/empty; exec httpd -f -h /www", readinessProbe=probe)])
        wait_for_status(lab, "moved", lambda status: main_status(status)["started"])
        wait_for_events(lab, "pod/moved", "statuscode: 404")
        exec_in(lab, "moved", "touch", "/www/empty/index.html")
        wait_for_status(lab, "moved", lambda status: main_status(status)["ready"])


@check
def pods_in_trouble(lab):
    """A crashing container gets its corrected ConfigMap, a hung one is unready while it is killed, and an unused volume is ignored."""
    with cleanup(lab):
        lab.kubectl("create", "configmap", "setting", "--from-literal=code=1")
        volumes = [{"name": "shared", "configMap": {"name": "setting"}}, {"name": "unused", "secret": {"secretName": "none-such"}}]
        create(lab, "crashing", restartPolicy="OnFailure", volumes=volumes,
               containers=[container("main", "cat /proc/sys/kernel/random/uuid; exit $(cat /shared/code)", volumeMounts=SHARED)])
        probe = {"exec": {"command": ["test", "!", "-e", "/tmp/hung"]}, "periodSeconds": 1, "timeoutSeconds": 10}
        create(lab, "hung", terminationGracePeriodSeconds=600,
               containers=[container("main", "while :; do sleep 1; done", livenessProbe={**probe, "failureThreshold": 1}, readinessProbe=probe)])
        create(lab, "misnamed", containers=[container("main", image="lab.test/web:")])
        wait_for_status(lab, "crashing", lambda status: main_status(status)["state"]["waiting"]["reason"] == "CrashLoopBackOff")
        # Two reads of the latest log enclose the other, in case the container restarts meanwhile.
        logs = lambda *flags: lab.kubectl("logs", "crashing", *flags)
        wait_for(lambda: logs() == logs("--previous") == logs(), "the log of the last crash")
        lab.kubectl("patch", "configmap", "setting", "-p", json.dumps({"data": {"code": "0"}}))
        wait_for_status(lab, "hung", lambda status: main_status(status)["ready"])
        exec_in(lab, "hung", "touch", "/tmp/hung")
        assert_equal(main_status(wait_for_status(lab, "hung", lambda status: not main_status(status)["ready"]))["restartCount"], 0)
        wait_for_status(lab, "misnamed", lambda status: main_status(status)["state"]["waiting"]["reason"] == "InvalidImageName")
        wait_for_status(lab, "crashing", lambda status: status["phase"] == "Succeeded")
        directory = lab.machines["a"].dir / "node/pods" / lab.kubectl("get", "pod", "crashing", "-o", "jsonpath={.metadata.uid}")
        wait_for(lambda: not (directory / "volumes").exists(), "removal of the finished pod's volumes")
        lab.kubectl("delete", "configmap", "setting")
