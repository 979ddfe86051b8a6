"""Pod-level checks: volumes, probes, lifecycle hooks and resource limits."""

import json
import re
import time

from lab import MEMBERS, wait_for
from tools import assert_contains, assert_equal, check, exec_in, wait_for_events

CONFIGURATION = """
apiVersion: v1
kind: Secret
metadata: {name: door}
stringData: {key: hunter2}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: shop}
data: {COLOUR: green}
---
"""
# A pod with an init container, environment variables, limits and several volume types.
FULL_POD = CONFIGURATION + """apiVersion: v1
kind: Pod
metadata: {name: roomy, labels: {size: large}}
spec:
  terminationGracePeriodSeconds: 1
  nodeName: a
  initContainers:
  - {name: first, image: "lab.test/web:1", command: [sh, -c, "echo prepared > /shared/note"], volumeMounts: [{name: shared, mountPath: /shared}]}
  containers:
  - name: main
    image: lab.test/web:1
    env:
    - {name: KEY, valueFrom: {secretKeyRef: {name: door, key: key}}}
    - {name: OWN_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: BOTH, value: "$(KEY) at $(OWN_IP)"}
    resources: {limits: {cpu: 250m, memory: 32Mi}}
    volumeMounts:
    - {name: shared, mountPath: /shared}
    - {name: door, mountPath: /door, readOnly: true}
    - {name: shop, mountPath: /shop}
    - {name: about, mountPath: /about}
  - {name: side, image: "lab.test/web:1", command: [sleep, "1000"], volumeMounts: [{name: shared, mountPath: /mine}]}
  volumes:
  - {name: shared, emptyDir: {}}
  - {name: door, secret: {secretName: door, defaultMode: 0400}}
  - {name: shop, configMap: {name: shop, items: [{key: COLOUR, path: colour.txt}]}}
  - {name: about, downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}
"""
# A pod with an fsGroup and subPath symlinks that point outside the volume.
SYMLINK_POD = CONFIGURATION + """apiVersion: v1
kind: Pod
metadata: {name: linked}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, fsGroup: 2000}
  initContainers:
  - name: first
    image: lab.test/web:1
    command: [sh, -c, "cd /all; mkdir real; echo inside > real/note; ln -s / out; ln -s real alias"]
    volumeMounts: [{name: all, mountPath: /all}]
  containers:
  - name: main
    image: lab.test/web:1
    command: [sleep, "1000"]
    volumeMounts:
    - {name: all, mountPath: /out, subPath: out}
    - {name: all, mountPath: /alias, subPath: alias}
    - {name: all, mountPath: /new, subPath: new/deep}
    - {name: shop, mountPath: /colour.txt, subPath: COLOUR}
    - {name: door, mountPath: /door}
    - {name: host, mountPath: /host, subPath: kept}
  volumes:
  - {name: all, emptyDir: {}}
  - {name: shop, configMap: {name: shop}}
  - {name: door, secret: {secretName: door, defaultMode: 0400}}
  - {name: host, hostPath: {path: HOST}}
"""


@check
def pod_environment(lab):
    """Containers share the pod's namespaces and get their volumes, environment variables and limits."""
    lab.kubectl("apply", "-f", "-", input=FULL_POD)
    lab.kubectl("wait", "--for=condition=Ready", "pod/roomy", "--timeout=30s")
    ip = lab.kubectl("get", "pod", "roomy", "-o", "jsonpath={.status.podIP}")
    assert_equal(exec_in(lab, "roomy", "cat", "/mine/note", container="side"), "prepared\n")
    assert_contains(exec_in(lab, "roomy", "env", container="main"), "KEY=hunter2", f"BOTH=hunter2 at {ip}")
    assert_equal(exec_in(lab, "roomy", "cat", "/door/key", "/shop/colour.txt", container="main"), "hunter2green")
    assert_contains(exec_in(lab, "roomy", "cat", "/about/labels", container="main"), 'size="large"')
    script = "for kind in net ipc uts; do readlink /proc/self/ns/$kind; done"
    namespaces = lambda container: exec_in(lab, "roomy", "sh", "-c", script, container=container)
    assert_equal(namespaces("main"), namespaces("side"))
    inode = lambda container, path: exec_in(lab, "roomy", "stat", "-c", "%i", path, container=container)
    assert_equal(inode("main", "/shared/note"), inode("side", "/mine/note"))
    token = "/var/run/secrets/kubernetes.io/serviceaccount/token"
    assert_equal(len(exec_in(lab, "roomy", "cat", token, container="main").split(".")), 3)
    read_cgroup = lambda *files: exec_in(lab, "roomy", "sh", "-c", f"cd /sys/fs/cgroup; cat {' '.join(files)} 2>/dev/null || true", container="main")
    assert_equal(read_cgroup("memory/memory.limit_in_bytes", "memory.max").strip(), str(32 << 20))
    assert_equal(read_cgroup("cpu/cpu.cfs_quota_us", "cpu.max").split()[0], "25000")


@check
def container_probes(lab):
    """Startup and readiness probes update the container status, and a failed liveness probe causes a restart."""
    script = "sleep 2; touch /tmp/up; sleep 3; httpd -p 81; sleep 4; rm /tmp/up; sleep 1000"
    probe = {"exec": {"command": ["cat", "/tmp/up"]}, "periodSeconds": 1, "timeoutSeconds": 5}
    container = {"name": "main", "image": "lab.test/web:1", "command": ["sh", "-c", script], "startupProbe": {**probe, "failureThreshold": 20},
                 "livenessProbe": {**probe, "failureThreshold": 1}, "readinessProbe": {"tcpSocket": {"port": 81}, "periodSeconds": 1}}
    spec = {"terminationGracePeriodSeconds": 1, "containers": [container]}
    lab.kubectl("run", "frail", "--image=lab.test/web:1", f"--overrides={json.dumps({'spec': spec})}")
    status = lambda: json.loads(lab.kubectl("get", "pod", "frail", "-o", "json"))["status"].get("containerStatuses", [{}])[0]
    wait_for(lambda: status().get("started") and not status()["ready"], "the container to start", 20)
    wait_for(lambda: status()["ready"], "an open port", 20)
    wait_for(lambda: status()["restartCount"] >= 1, "a restart", 20)
    wait_for_events(lab, "pod/frail", "Startup probe failed", "Readiness probe failed", "Liveness probe failed")
    lab.kubectl("delete", "pod", "frail", "--now")


@check
def graceful_termination(lab):
    """A container can handle SIGTERM; one that ignores it is killed after the grace period."""
    host_dir = lab.dir / "host"
    host_dir.mkdir()
    wait = "while :; do sleep 0.1; done"
    readiness = {"exec": {"command": ["test", "-e", "/tmp/listens"]}, "periodSeconds": 1}
    for name, script, grace in (("polite", "trap 'echo bye > /host/bye; exit' TERM", 30), ("deaf", "trap '' TERM", 3)):
        container = {"name": name, "image": "lab.test/web:1", "command": ["sh", "-c", f"{script}; touch /tmp/listens; {wait}"], "readinessProbe": readiness, "volumeMounts": [{"name": "host", "mountPath": "/host"}]}
        spec = {"terminationGracePeriodSeconds": grace, "containers": [container], "volumes": [{"name": "host", "hostPath": {"path": str(host_dir)}}]}
        lab.kubectl("run", name, "--image=lab.test/web:1", f"--overrides={json.dumps({'spec': spec})}")
        lab.kubectl("wait", f"pod/{name}", "--for=condition=Ready", "--timeout=20s")
        started = time.monotonic()
        lab.kubectl("delete", "pod", name)
        elapsed = time.monotonic() - started
        if not (elapsed < 10 and (name == "polite" or elapsed > 2.9)):
            raise AssertionError(f"{name} took {elapsed:.1f} s")
    assert_equal((host_dir / "bye").read_text(), "bye\n")


@check
def memory_limit(lab):
    """A container that exceeds its memory limit is OOM-killed and restarted with backoff."""
    hog = "echo begun; x=0123456789abcdef; while :; do x=$x$x; done"
    overrides = {"spec": {"containers": [{"name": "hog", "image": "lab.test/web:1", "command": ["sh", "-c", hog],
                                          "resources": {"limits": {"memory": "16Mi"}}}]}}
    lab.kubectl("run", "hog", "--image=lab.test/web:1", f"--overrides={json.dumps(overrides)}")
    reason = "jsonpath={.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].lastState.terminated.reason}"
    wait_for(lambda: re.match(r"[1-9]\d* OOMKilled", lab.kubectl("get", "pod", "hog", "-o", reason)), "a restart", 60)
    wait_for(lambda: "CrashLoopBackOff" in lab.kubectl("get", "pod", "hog"), "CrashLoopBackOff", 40)
    assert_equal(lab.kubectl("logs", "hog", "--previous").strip(), "begun")
    wait_for(lambda: "BackOff" in lab.kubectl("events", "--for=pod/hog", "--types=Warning"), "a BackOff event", 10)
    lab.kubectl("delete", "pod", "hog", "--now")


@check
def sub_path_symlinks(lab):
    """Symlinks in a subPath cannot escape the volume, and hostPath data survives pod deletion."""
    host = lab.dir / "shown"
    (host / "kept").mkdir(parents=True)
    (host / "kept" / "file").write_text("precious")
    lab.kubectl("apply", "-f", "-", input=SYMLINK_POD.replace("HOST", str(host)))
    lab.kubectl("wait", "--for=condition=Ready", "pod/linked", "--timeout=30s")
    assert_equal(exec_in(lab, "linked", "ls", "/out").split(), ["alias", "new", "out", "real"])
    assert_equal(exec_in(lab, "linked", "cat", "/alias/note", "/colour.txt", "/door/key", "/host/file"), "inside\ngreenhunter2precious")
    exec_in(lab, "linked", "touch", "/new/mine")
    node = lab.kubectl("get", "pod", "linked", "-o", "jsonpath={.spec.nodeName} {.metadata.uid}").split()
    lab.kubectl("delete", "pod", "linked")
    directory = lab.machines[node[0]].dir / "node" / "pods" / node[1]
    wait_for(lambda: lab.machines[node[0]].run("test", "-e", directory, check=False).returncode != 0, "removal of the pod directory", 10)
    assert_equal((host / "kept" / "file").read_text(), "precious")


@check
def lifecycle_hooks(lab):
    """An HTTP preStop hook is called, and a failed postStart hook fails the pod."""
    host_dir = lab.dir / "hooks"
    host_dir.mkdir()
    script = "printf 'HTTP/1.0 200 OK\\r\\n\\r\\n' | nc -l -p 99 > /host/asked; sleep 1000"
    # Look for port 99 (hex) in /proc, because a TCP probe would consume the only connection.
    readiness = {"exec": {"command": ["sh", "-c", "cat /proc/net/tcp* | grep -q :0063"]}, "periodSeconds": 1}
    container = {"name": "main", "image": "lab.test/web:1", "command": ["sh", "-c", script], "readinessProbe": readiness, "volumeMounts": [{"name": "host", "mountPath": "/host"}],
            "lifecycle": {"preStop": {"httpGet": {"port": 99, "path": "/bye"}}}}
    spec = {"terminationGracePeriodSeconds": 5, "containers": [container], "volumes": [{"name": "host", "hostPath": {"path": str(host_dir)}}]}
    lab.kubectl("run", "told", "--image=lab.test/web:1", f"--overrides={json.dumps({'spec': spec})}")
    lab.kubectl("wait", "pod/told", "--for=condition=Ready", "--timeout=20s")
    lab.kubectl("delete", "pod", "told")
    assert_contains((host_dir / "asked").read_text(), "GET /bye HTTP/1.1")
    container = {"name": "main", "image": "lab.test/web:1", "command": ["sleep", "1000"], "lifecycle": {"postStart": {"exec": {"command": ["false"]}}}}
    spec = {"terminationGracePeriodSeconds": 1, "restartPolicy": "Never", "containers": [container]}
    lab.kubectl("run", "unable", "--image=lab.test/web:1", "--restart=Never", f"--overrides={json.dumps({'spec': spec})}")
    lab.kubectl("wait", "pod/unable", "--for=jsonpath={.status.phase}=Failed", "--timeout=20s")
    wait_for_events(lab, "pod/unable", "FailedPostStartHook")
    lab.kubectl("delete", "pod", "unable")


@check
def https_and_grpc_probes(lab):
    """HTTPS and gRPC probes require a successful response, not just an open port."""
    member = next(iter(MEMBERS.values()))
    https_probe = lambda path: {"httpGet": {"scheme": "HTTPS", "host": member, "port": 6443, "path": path}}
    # Run Tripod from the host file system as a server that implements the gRPC health service.
    server = ["chroot", "/machine", str(lab.tripod), "serve", "--data-dir", str(lab.dir / "inner"), "--listen-client-urls=http://0.0.0.0:2379",
              "--advertise-client-urls=http://127.0.0.1:2379"]
    probes = {"secure": https_probe("/readyz"), "wrong": https_probe("/nowhere"), "plain": {"grpc": {"port": 80}}, "healthy": {"grpc": {"port": 2379}}}
    for name, probe in probes.items():
        container = {"name": "main", "image": "lab.test/web:1", "readinessProbe": {**probe, "periodSeconds": 1}}
        if name == "healthy":
            container |= {"command": server, "volumeMounts": [{"name": "machine", "mountPath": "/machine"}]}
        spec = {"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": [{"name": "machine", "hostPath": {"path": "/"}}]}
        lab.kubectl("run", name, "--image=lab.test/web:1", f"--overrides={json.dumps({'spec': spec})}")
    for name in ("secure", "healthy"):
        lab.kubectl("wait", f"pod/{name}", "--for=condition=Ready", "--timeout=20s")
    for name, message in (("wrong", "statuscode: 40"), ("plain", "health rpc")):
        wait_for_events(lab, f"pod/{name}", message)
        assert_contains(lab.kubectl("get", "pod", name), "0/1")
    lab.kubectl("delete", "pod", *probes, "--now")
