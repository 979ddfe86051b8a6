"""Volume checks: persistent volumes, their isolation, and volumes that the agent writes."""

import contextlib
import json
import os
import shutil

from lab import CENTERS, wait_for
from tools import assert_contains, assert_equal, check, exec_in

CLAIM_SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
# Selects everything that these checks create.
LABELS = {"check": "volumes"}
TOKEN = "/var/run/secrets/kubernetes.io/serviceaccount/token"


def create(lab, *objects):
    lab.kubectl("create", "-f", "-", input="\n".join(map(json.dumps, objects)))


def manifest(kind, name, **fields):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": LABELS}, **fields}


def claim(name, **spec):
    return manifest("PersistentVolumeClaim", name, spec={**CLAIM_SPEC, **spec})


def pod(name, volumes, **spec):
    """Returns a pod that mounts each of `volumes`, a map from names to sources, at /NAME."""
    mounts = [{"name": volume, "mountPath": f"/{volume}"} for volume in volumes]
    container = {"name": "main", "image": "lab.test/web:1", "command": ["sleep", "1000"], "volumeMounts": mounts}
    sources = [{"name": volume, **source} for volume, source in volumes.items()]
    return manifest("Pod", name, spec={"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": sources, **spec})


def use(name, **options):
    return {"persistentVolumeClaim": {"claimName": name, **options}}


def on(node):
    return {"kubernetes.io/hostname": node}


def field(lab, resource, path):
    return lab.kubectl("get", resource, "-o", f"jsonpath={{{path}}}")


def wait_until_ready(lab, *names):
    lab.kubectl("wait", "--for=condition=Ready", "--timeout=90s", *(f"pod/{name}" for name in names))


def wait_until_refused(lab, name, reason):
    """Waits for an Event of the current pod with this name, and checks that the pod has not started."""
    selector = f"--field-selector=involvedObject.uid={field(lab, f'pod/{name}', '.metadata.uid')}"
    wait_for(lambda: reason in lab.kubectl("get", "events", selector), f"{reason!r} for {name}")
    assert_equal(field(lab, f"pod/{name}", ".status.phase"), "Pending")


@contextlib.contextmanager
def cleanup(lab):
    try:
        yield
    finally:
        lab.kubectl("delete", "pods,pvc,pv,secrets,configmaps", "-l", "check=volumes", "--wait=false")


@check
def provisioned_volumes(lab):
    """A claim gets a directory that outlives its pod, is closed to other claims and nodes, and is deleted with the claim."""
    with cleanup(lab):
        scratch = {"ephemeral": {"volumeClaimTemplate": {"spec": CLAIM_SPEC}}}
        create(lab, claim("kept"), pod("writer", {"data": use("kept"), "scratch": scratch}, nodeSelector=on("b")))
        wait_until_ready(lab, "writer")
        exec_in(lab, "writer", "sh", "-c", "umask 077; echo precious > /data/note; touch /scratch/file")
        kept, scratch = (lab.machines["b"].dir / "node/volumes" / field(lab, f"pvc/{name}", ".spec.volumeName") for name in ("kept", "writer-scratch"))
        assert_equal(os.listdir(scratch), ["file"])
        larger = json.dumps({"spec": {"resources": {"requests": {"storage": "2Gi"}}}})
        assert_contains(lab.kubectl("patch", "pvc/kept", "-p", larger, check=False).stderr, "must support resize")
        lab.kubectl("delete", "pod", "writer")
        create(lab, pod("reader", {"data": use("kept")}, securityContext={"runAsUser": 1000, "fsGroup": 2000}),
               pod("viewer", {"data": use("kept", readOnly=True)}), pod("astray", {"data": use("kept")}, nodeName="a"),
               claim("stolen", volumeName=kept.name, storageClassName="tripod-local"), pod("thief", {"data": use("stolen")}, nodeName="b"))
        wait_until_ready(lab, "reader", "viewer")
        assert_equal(exec_in(lab, "reader", "sh", "-c", "cat /data/note; stat -c '%a %g' /data/note"), "precious\n660 2000\n")
        assert_contains(exec_in(lab, "viewer", "sh", "-c", "touch /data/new 2>&1 || true"), "Read-only file system")
        wait_until_refused(lab, "astray", "is on node b")
        wait_until_refused(lab, "thief", "claim stolen is not bound")
    wait_for(lambda: not any(path.exists() or path.name in lab.kubectl("get", "pv") for path in (kept, scratch)), "both volumes to be reclaimed")


@check
def read_write_once_pod(lab):
    """A node gives a ReadWriteOncePod claim to one pod at a time, even if the other bypasses the scheduler."""
    with cleanup(lab):
        create(lab, claim("solo", accessModes=["ReadWriteOncePod"]), pod("first", {"data": use("solo")}, nodeSelector=on("a")))
        wait_until_ready(lab, "first")
        create(lab, pod("second", {"data": use("solo")}, nodeName="a"))
        wait_until_refused(lab, "second", "already in use by another pod")
        lab.kubectl("delete", "pod", "first")
        wait_until_ready(lab, "second")


@check
def static_volumes(lab):
    """Claims bind to hostPath and local volumes without a class, which place their pods and are retained."""
    affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]}]}}
    disk = lab.dir / "disk"

    def volume(name, size, **source):
        spec = {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "nodeAffinity": affinity, **source}
        return manifest("PersistentVolume", name, spec=spec)

    with cleanup(lab):
        create(lab, volume("disk", "1Gi", hostPath={"path": str(disk), "type": "DirectoryOrCreate"}),
               volume("absent", "2Gi", local={"path": str(lab.dir / "absent")}), claim("disk"), claim("absent", volumeName="absent"),
               pod("store", {"data": use("disk")}), pod("misplaced", {"data": use("disk")}, nodeName="a"), pod("diskless", {"data": use("absent")}))
        wait_until_ready(lab, "store")
        assert_equal(field(lab, "pod/store", ".spec.nodeName"), "b")
        exec_in(lab, "store", "sh", "-c", "echo precious > /data/note")
        wait_until_refused(lab, "misplaced", "does not match the node affinity")
        wait_until_refused(lab, "diskless", "is not a directory")
        lab.kubectl("delete", "pod/store", "pod/misplaced", "pvc/disk")
        wait_for(lambda: field(lab, "pv/disk", ".status.phase") == "Released", "the volume to be released")
        assert_equal((disk / "note").read_text(), "precious\n")

        # Older manifests name the class in an annotation, on either side.
        def annotated(item, name):
            item["metadata"]["annotations"] = {"volume.beta.kubernetes.io/storage-class": name}
            return item

        source = {"hostPath": {"path": str(disk)}}
        create(lab, volume("new", "1Gi", storageClassName="one", **source), annotated(claim("old"), "one"),
               annotated(volume("old", "1Gi", **source), "two"), claim("new", storageClassName="two"))
        wait_for(lambda: [field(lab, f"pvc/{name}", ".spec.volumeName") for name in ("old", "new")] == ["new", "old"], "the claims to bind")


@check
def volume_on_a_lost_node(lab):
    """Data survives a power loss. While its node is lost, or once it is wiped, a pod stays Pending and says why."""
    def boot():
        wait_for(lambda: "to-v@" not in lab.machines["lan"].sh("ip link"), "the old link to disappear")
        lab.boot("v", "192.168.77.8")
        lab.start_agent("v")

    def read_note():
        return wait_for(lambda: exec_in(lab, "keeper", "sh", "-c", f"test -s {TOKEN} && cat /data/note"), "the pod to run", 90)

    CENTERS["v"] = CENTERS["a"]
    boot()
    try:
        with cleanup(lab):
            create(lab, claim("home"), pod("keeper", {"data": use("home")}, nodeSelector=on("v")))
            wait_until_ready(lab, "keeper")
            exec_in(lab, "keeper", "sh", "-c", "echo precious > /data/note")
            directory = lab.machines["v"].dir / "node/volumes" / field(lab, "pvc/home", ".spec.volumeName")
            lab.machines["v"].kill()
            boot()
            assert_equal(read_note(), "precious\n")

            lab.machines["v"].kill()
            lab.kubectl("delete", "node/v", "pod/keeper", "--force", "--grace-period=0", "--ignore-not-found")
            create(lab, pod("keeper", {"data": use("home")}))
            wait_until_refused(lab, "keeper", 'claim "home" is only on node "v"')
            shutil.rmtree(directory.parent)
            boot()
            wait_until_refused(lab, "keeper", "the data of the volume is missing")
            assert_equal(directory.exists(), False)
    finally:
        lab.machines.pop("v").kill()
        del CENTERS["v"], lab.agents["v"]
        lab.kubectl("delete", "node", "v", "--ignore-not-found")
        lab.kubectl("delete", "pod", "keeper", "--force", "--grace-period=0", "--ignore-not-found")


@check
def projected_volumes(lab):
    """Secrets and tokens are in memory and private, limits default to the node's, and a broken volume blocks no other."""
    limit = {"path": "memory", "resourceFieldRef": {"containerName": "main", "resource": "limits.memory", "divisor": "1Ki"}}
    secret = {"secret": {"secretName": "vault"}}
    with cleanup(lab):
        create(lab, manifest("Secret", "vault", stringData={"key": "hunter2"}),
               pod("private", {"vault": secret, "about": {"downwardAPI": {"items": [limit]}}}, nodeName="a", securityContext={"runAsUser": 1000}),
               pod("shared", {"empty": {"emptyDir": {}}}, nodeName="a", securityContext={"fsGroup": 2000}),
               pod("broken", {"lost": {"configMap": {"name": "none-such"}}, "vault": secret}, nodeName="a"))
        wait_until_ready(lab, "private", "shared")
        assert_equal(exec_in(lab, "private", "stat", "-f", "-c", "%T", "/vault", TOKEN).split(), ["tmpfs", "tmpfs"])
        assert_equal(exec_in(lab, "private", "stat", "-L", "-c", "%a %u", TOKEN), "600 1000\n")
        assert_equal(exec_in(lab, "private", "cat", "/about/memory") + "Ki", field(lab, "node/a", ".status.allocatable.memory"))
        assert_equal(exec_in(lab, "shared", "stat", "-L", "-c", "%a %g", "/empty", TOKEN), "2777 2000\n640 2000\n")
        wait_until_refused(lab, "broken", 'failed for volume "lost"')
        key = lab.machines["a"].dir / "node/pods" / field(lab, "pod/broken", ".metadata.uid") / "volumes/vault/key"
        wait_for(lambda: lab.machines["a"].run("cat", key).stdout == "hunter2", "the volume after the broken one")


@check
def nested_mounts(lab):
    """Directories and files can be mounted inside ConfigMap and Secret volumes, and stay there when those are updated."""
    volumes = {"app": {"configMap": {"name": "outer"}}, "vault": {"secret": {"secretName": "inner"}}}
    nested = pod("nested", volumes, nodeName="a")
    nested["spec"]["containers"][0]["volumeMounts"] = [
        {"name": "app", "mountPath": "/app"}, {"name": "vault", "mountPath": "/app/deep/tls"},
        {"name": "vault", "mountPath": "/app/key", "subPath": "key"}, {"name": "vault", "mountPath": "/var/run/secrets"}]
    with cleanup(lab):
        create(lab, manifest("ConfigMap", "outer", data={"mode": "old,"}), manifest("Secret", "inner", stringData={"key": "hunter2,"}), nested)
        wait_until_ready(lab, "nested")
        lab.kubectl("patch", "configmap", "outer", "-p", json.dumps({"data": {"mode": "new,"}}))
        # As with the kubelet, a new annotation refreshes the volumes at once.
        lab.kubectl("annotate", "pod", "nested", "refresh=now")
        read = lambda: exec_in(lab, "nested", "sh", "-c", f"cat /app/mode /app/deep/tls/key /app/key; test -s {TOKEN}")
        wait_for(lambda: read() == "new,hunter2,hunter2,", "the update", 40)


@check
def mount_limits(lab):
    """Volumes in memory have a size, a pod with too many does not start, and the status lists mounts and resources."""
    memory = {"emptyDir": {"medium": "Memory"}}
    bounded = pod("bounded", {"memory": memory}, nodeName="a")
    bounded["spec"]["containers"][0]["resources"] = {"limits": {"memory": "48Mi"}}
    with cleanup(lab):
        create(lab, bounded, pod("greedy", {f"v{index}": memory for index in range(512)}, nodeName="a"))
        wait_until_ready(lab, "bounded")
        sizes = exec_in(lab, "bounded", "stat", "-f", "-c", "%b %S", "/memory", TOKEN).splitlines()
        assert_equal([int(blocks) * int(size) >> 20 for blocks, size in map(str.split, sizes)], [48, 128])
        assert_equal(exec_in(lab, "bounded", "stat", "-c", "%a", "/memory"), "1777\n")
        status = json.loads(field(lab, "pod/bounded", ".status.containerStatuses[0]"))
        assert_equal(status["volumeMounts"][0], {"name": "memory", "mountPath": "/memory"})
        assert_equal(status["volumeMounts"][1]["recursiveReadOnly"], "Disabled")
        assert_equal((status["resources"]["limits"], status["allocatedResources"]), ({"memory": "48Mi"},) * 2)
        wait_until_refused(lab, "greedy", "has 513 volumes in memory")
