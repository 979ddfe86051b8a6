#!/usr/bin/env python3
"""Attempts a violation of each of the eight isolation dimensions of tests/system/README.md on real nodes. Requires root.

Each check has a control, which shows that the attempt succeeds without the protection.
"""

import collections
import json

import runner
from tools import assert_contains, assert_equal
from workloads import Namespace, PlainLab, main_status, pod, poll

REGION, ZONE, HOSTNAME = "topology.kubernetes.io/region", "topology.kubernetes.io/zone", "kubernetes.io/hostname"
SITES = {"a": "east", "b": "west"}
SERVE = "exec httpd -f -p 80 -h /www"
# Prints the first request on the node's loopback interface.
REQUEST_PRINTER = """
import socket
server = socket.create_server(("127.0.0.1", 12379))
server.settimeout(120)
print(server.accept()[0].recv(4096).decode())
"""


def node_of(space, name):
    return space.running(name)["spec"]["nodeName"]


def as_node(name):
    return [f"--as=system:node:{name}", "--as-group=system:nodes"]


def succeeds(space, name, script):
    """Returns whether a script succeeds in a pod. A failure of exec itself is an error."""
    return {"yes\n": True, "no\n": False}[space.sh(name, f"({script}) >/dev/null 2>&1 && echo yes || echo no")]


def site(lab):
    """1. A pod that is pinned to a site runs nowhere else, even if its site is unavailable or it names another node."""
    space = Namespace(lab, "site")
    pinned = {"nodeSelector": {REGION: "east"}}
    lab.kubectl("cordon", "a")
    try:
        space.create(pod("pinned", **pinned), pod("free"), pod("forced", nodeName="b", **pinned))
        assert_contains(space.unschedulable("pinned"), "didn't match Pod's node affinity/selector")
        assert_equal((node_of(space, "free"), space.ended("forced")["status"]["reason"]), ("b", "NodeAffinity"))
    finally:
        lab.kubectl("uncordon", "a")
    assert_equal(node_of(space, "pinned"), "a")


def center(lab):
    """2. Replicas with a spread constraint do not pile up in one center while the other is unavailable."""
    space = Namespace(lab, "center")
    labels = {"app": "spread"}
    spread = [{"maxSkew": 1, "topologyKey": ZONE, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": labels}}]
    replica = lambda number: pod(f"replica-{number}", labels=labels, topologySpreadConstraints=spread)
    lab.kubectl("cordon", "b")
    try:
        space.create(replica(0))
        assert_equal(node_of(space, "replica-0"), "a")
        space.create(replica(1), pod("free"))
        assert_contains(space.unschedulable("replica-1"), "didn't match pod topology spread constraints")
        assert_equal(node_of(space, "free"), "a")
    finally:
        lab.kubectl("uncordon", "b")
    space.create(replica(2), replica(3))
    assert_equal(collections.Counter(node_of(space, f"replica-{number}") for number in range(4)), {"a": 2, "b": 2})


def node_pool(lab):
    """3. Only pods with a toleration stay in a tainted pool, and no node can join or open the pool by itself."""
    space = Namespace(lab, "pool")
    label = "node-restriction.kubernetes.io/pool"
    in_pool = {"nodeSelector": {label: "gold"}}
    lab.kubectl("label", "node", "b", f"{label}=gold")
    lab.kubectl("taint", "node", "b", "pool=gold:NoExecute")
    try:
        space.create(pod("member", tolerations=[{"key": "pool", "value": "gold"}], **in_pool), pod("outsider", **in_pool), pod("forced", nodeName="b"))
        assert_contains(space.unschedulable("outsider"), "untolerated taint")
        poll(lambda: not space.kubectl("get", "pod", "forced", "--ignore-not-found"), "the eviction of the pod that named the node")
        assert_equal(node_of(space, "member"), "b")
        assert_contains(space.refusal("label", "node", "a", f"{label}=gold", *as_node("a")), "Forbidden", label)
        assert_contains(space.refusal("taint", "node", "b", "pool-", *as_node("b")), "Forbidden", "taints")
        lab.kubectl("label", "node", "a", "example.com/rack=7", *as_node("a"))
    finally:
        lab.kubectl("taint", "node", "b", "pool-")
    assert_equal(node_of(space, "outsider"), "b")


def tenant_namespace(lab):
    """4. A tenant cannot exceed or lift its quota, read another's Secrets, or connect to another's isolated pods."""
    ours, theirs = Namespace(lab, "tenant"), Namespace(lab, "neighbor")
    ours.kubectl("create", "rolebinding", "alice", "--clusterrole=admin", "--user=alice")
    ours.kubectl("create", "quota", "pods", "--hard=pods=1")
    for space in (ours, theirs):
        space.kubectl("create", "secret", "generic", "key", "--from-literal=key=hunter2")
    poll(lambda: ours.kubectl("get", "secret", "key", "--as=alice"), "the tenant's access")
    assert_contains(theirs.refusal("get", "secret", "key", "--as=alice"), "Forbidden")
    create = ["create", "-f", "-", "--as=alice"]
    poll(lambda: ours.kubectl(*create, input=json.dumps(pod("client", nodeName="a"))), "the first pod")
    assert_contains(ours.refusal(*create, input=json.dumps(pod("second"))), "exceeded quota")
    assert_contains(ours.refusal("delete", "quota", "pods", "--as=alice"), "Forbidden")
    theirs.create(*(pod(f"on-{node}", SERVE, nodeName=node) for node in SITES))
    addresses = [theirs.running(f"on-{node}")["status"]["podIP"] for node in SITES]
    ours.running("client")
    reaches = lambda space, name: [succeeds(space, name, f"nc -w 2 {address} 80 -e true") for address in addresses]
    poll(lambda: all(reaches(ours, "client")), "connections without a policy")
    spec = {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]}
    theirs.create({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "own-pods"}, "spec": spec})
    poll(lambda: not any(reaches(ours, "client")) and all(reaches(theirs, "on-a")), "connections only from the same namespace")


def workload(lab):
    """5. Pods that repel each other or share a host port never share a node, and a budget refuses an eviction."""
    space = Namespace(lab, "workload")
    labels = {"app": "lonely"}
    repel = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": labels}}]}}
    port = {"container": {"ports": [{"containerPort": 80, "hostPort": 18080}]}, "nodeSelector": {HOSTNAME: "a"}}
    space.create(*(pod(name, labels=labels, affinity=repel) for name in ("first", "second")), pod("holder", **port))
    assert_equal(({node_of(space, "first"), node_of(space, "second")}, node_of(space, "holder")), ({"a", "b"}, "a"))
    space.create(pod("third", labels=labels, affinity=repel), pod("rival", **port))
    assert_contains(space.unschedulable("third"), "anti-affinity")
    assert_contains(space.unschedulable("rival"), "free ports")
    space.kubectl("create", "poddisruptionbudget", "lonely", "--selector=app=lonely", "--min-available=2")
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "first"}})
    evict = ["create", "--raw", "/api/v1/namespaces/workload/pods/first/eviction", "-f", "-"]
    poll(lambda: space.kubectl("get", "pdb", "lonely", "-o", "jsonpath={.status.currentHealthy}") == "2", "the budget's status")
    assert_contains(space.refusal(*evict, input=eviction), "disruption budget")
    space.kubectl("delete", "pdb", "lonely")
    space.kubectl(*evict, input=eviction)
    space.running("third")


def pod_sandbox(lab):
    """6. A pod reaches no process, loopback port, file or kernel setting of its neighbor or node, and cannot ask to."""
    space = Namespace(lab, "sandbox")
    on_host = pod("on-host", nodeName="a", hostPID=True, hostNetwork=True, hostIPC=True)
    victim = pod("victim", "touch /tmp/file /dev/shm/file; httpd -p 127.0.0.1:81 -h /www; exec sleep 31415", nodeName="a",
                 securityContext={"sysctls": [{"name": "kernel.shm_rmid_forced", "value": "1"}]})
    space.create(victim, pod("intruder", nodeName="a"), on_host)
    for name in ("victim", "intruder", "on-host"):
        space.running(name)
    find_process = "ps | grep 'sleep [3]1415'"
    attempts = [find_process, "nc -w 5 127.0.0.1 81 -e true", "test -e /tmp/file", "test -e /dev/shm/file", "grep 1 /proc/sys/kernel/shm_rmid_forced"]
    for attempt in attempts:
        poll(lambda: succeeds(space, "victim", attempt), f"{attempt!r} in the victim")
        assert_equal((attempt, succeeds(space, "intruder", attempt)), (attempt, False))
    assert_equal(succeeds(space, "on-host", find_process), True)
    script = "for kind in net ipc pid uts mnt; do readlink /proc/self/ns/$kind; done"
    node, first, second = (set(text.split()) for text in (lab.machines["a"].sh(script), space.sh("victim", script), space.sh("intruder", script)))
    assert_equal(len(node | first | second), 15)
    lab.kubectl("label", "namespace", "sandbox", "pod-security.kubernetes.io/enforce=baseline")
    escapes = {"host namespaces": {"hostPID": True}, "hostPath": {"volumes": [{"name": "root", "hostPath": {"path": "/"}}]},
               "privileged": {"container": {"securityContext": {"privileged": True}}}}
    for message, spec in escapes.items():
        assert_contains(space.refusal("create", "-f", "-", input=json.dumps(pod("escape", **spec))), "violates PodSecurity", message)


def container_resources(lab):
    """7. A container is killed at its memory limit and throttled at its CPU limit, and cannot raise them."""
    space = Namespace(lab, "resources")
    limited = lambda **limits: {"container": {"resources": {"limits": limits}}, "nodeName": "b", "restartPolicy": "Never"}
    allocate = "exec dd if=/dev/zero of=/dev/null bs=64M count=1"
    space.create(pod("neighbor", nodeName="b"), pod("hog", allocate, **limited(memory="32Mi")), pod("modest", allocate, **limited(memory="128Mi")),
                 pod("spinner", **limited(cpu="100m", memory="32Mi")), pod("giant", container={"resources": {"requests": {"memory": "1Pi"}}}))
    assert_equal([main_status(space.ended(name))["state"]["terminated"]["exitCode"] for name in ("hog", "modest")], [137, 0])
    assert_contains(space.unschedulable("giant"), "Insufficient memory")
    def throttled_periods(name):
        space.running(name)
        script = "timeout 1 sh -c 'while :; do :; done'; cd /sys/fs/cgroup; cat cpu.stat cpu/cpu.stat 2>/dev/null | grep nr_throttled"
        return int(space.sh(name, script).split()[1])
    poll(lambda: throttled_periods("spinner") > 0, "throttling")
    assert_equal(throttled_periods("neighbor"), 0)
    raise_limit = "cd /sys/fs/cgroup; for file in $(ls memory.max memory/memory.limit_in_bytes 2>/dev/null); do echo 999999488 > $file; cat $file; done 2>&1"
    assert_contains(space.sh("spinner", raise_limit), "Read-only file system", str(32 << 20))
    assert_equal(main_status(space.get("neighbor"))["restartCount"], 0)


def container_security(lab):
    """8. A restricted container cannot become root, use capabilities or filtered system calls, or change its image."""
    space = Namespace(lab, "security")
    mounts = [{"name": "shared", "mountPath": "/shared"}]
    # A setuid-root interpreter, and a script that succeeds only as root.
    install = "cp /bin/perl /shared; chmod 4755 /shared/perl; echo 'exit $>' > /shared/is-root"
    def hardened(name, **context):
        container = {"image": "perl", "volumeMounts": mounts, "securityContext": context}
        init = {"name": "install", "image": "perl", "command": ["sh", "-c", install], "volumeMounts": mounts}
        return pod(name, container=container, initContainers=[init], volumes=[{"name": "shared", "emptyDir": {}}])
    space.create(hardened("root"), hardened("user", runAsUser=1000), hardened("not-root", runAsNonRoot=True),
                 hardened("no-escalation", runAsUser=1000, allowPrivilegeEscalation=False),
                 hardened("confined", capabilities={"drop": ["ALL"]}, readOnlyRootFilesystem=True, seccompProfile={"type": "RuntimeDefault"}),
                 hardened("privileged", privileged=True), hardened("unconfined", seccompProfile={"type": "Unconfined"}))
    # Each attempt with a pod in which it succeeds and one in which it must fail.
    for attempt, control, protected in (
            ("touch /etc/file", "root", "user"), ("touch /etc/file", "root", "confined"),
            ("touch /shared/file && chown 7 /shared/file", "root", "confined"), ("unshare -U true", "unconfined", "root"),
            ("/shared/perl /shared/is-root", "user", "no-escalation"), ("mount -t tmpfs tmpfs /tmp", "privileged", "root"),
            ("grep . /proc/timer_list", "privileged", "root"), ("hostname > /proc/sys/kernel/hostname", "privileged", "root")):
        space.running(control), space.running(protected)
        assert_equal((attempt, succeeds(space, control, attempt), succeeds(space, protected, attempt)), (attempt, True, False))
    space.wait("not-root", lambda item: "will run as root" in main_status(item)["state"]["waiting"]["message"], "the refusal")
    lab.kubectl("label", "namespace", "security", "pod-security.kubernetes.io/enforce=restricted")
    assert_contains(space.refusal("create", "-f", "-", input=json.dumps(pod("plain"))), "violates PodSecurity", "runAsNonRoot", "seccompProfile")


def probe_injection(lab):
    """The path of a probe cannot smuggle a second request to a server on the node."""
    space = Namespace(lab, "probe")
    machine = lab.machines["a"]
    printer = machine.start("printer", "python3", "-c", REQUEST_PRINTER)
    path = "/health HTTP/1.1\r\nHost: x\r\n\r\nPUT /kv/marker HTTP/1.1\r\nX: "
    probe = {"httpGet": {"host": "127.0.0.1", "port": 12379, "path": path}, "periodSeconds": 1, "timeoutSeconds": 10}
    space.create(pod("smuggler", container={"readinessProbe": probe}, nodeName="a"))
    assert_equal(printer.wait(), 0)
    lines = (machine.dir / "printer.log").read_text().splitlines()
    assert_equal([line.split("%")[0] for line in lines if " HTTP/1.1" in line], ["GET /health"])


if __name__ == "__main__":
    # The first three cordon or taint nodes.
    checks = [site, center, node_pool, [tenant_namespace, workload, pod_sandbox, container_resources, container_security, probe_injection]]
    labels = {node: ["--label", f"{REGION}={name}"] for node, name in SITES.items()}
    runner.main(__doc__, checks, make_lab=PlainLab, members=["m1"], agent_flags=labels)
