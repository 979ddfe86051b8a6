#!/usr/bin/env python3
r"""Installs examples/chart with the image of scripts/image.sh on three real nodes, and disrupts it under writes. Requires root.

  tests/system/nodes/chart.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl \
    --helm target/tools/helm/bin/helm --weed target/tools/seaweedfs/bin/weed

After each step, writes must succeed again, and every member must have every write that was ever acknowledged.
"""

import argparse
import base64
import collections
import contextlib
import io
import json
import os
import pathlib
import signal
import subprocess
import sys
import tarfile
import tempfile
import time

import lab as machines
from lab import LAN_IP, NODES, Lab, wait_for
from runner import print_logs
from tools import assert_contains, assert_equal

HERE = pathlib.Path(__file__).resolve().parent
REPOSITORY = HERE.parents[2]
MEMBERS = "app.kubernetes.io/component=member"
PASSWORD = "for-the-writer"
S3, S3_KEY, S3_SECRET = f"https://{LAN_IP}:8443", "TRIPODTESTACCESSKEY", "tripod-test-secret-key"
# Deadline of each wait, in seconds. Other tests may be using the same cores.
DEADLINE = 180


def retag(source, target, tag):
    """Copies an OCI archive under another tag. Returns the repository and the tag of the source."""
    with tarfile.open(source) as old, tarfile.open(target, "w") as new:
        index = old.extractfile("index.json").read()
        name = json.loads(index)["manifests"][0]["annotations"]["io.containerd.image.name"]
        repository, old_tag = name.rsplit(":", 1)
        index = index.replace(name.encode(), f"{repository}:{tag}".encode())
        for member in old:
            content = old.extractfile(member)
            if member.name == "index.json":
                member.size, content = len(index), io.BytesIO(index)
            new.addfile(member, content)
    return repository, old_tag


class ChartLab(Lab):
    """A lab with one node in each of three zones, which have the image under two tags."""

    def __init__(self, directory, args):
        machines.CENTERS["c"] = "west"
        super().__init__(directory / "lab", args.tripod, args.kubectl, os.devnull, ["m1"], {**NODES, "c": "192.168.77.3"})
        self.helm_path, self.weed = pathlib.Path(args.helm).resolve(), pathlib.Path(args.weed).resolve()
        self.archives, self.writer, self.cluster_id = [directory / "default.tar", directory / "next.tar"], None, None
        image = {"repository": "localhost/tripod", "pullPolicy": "Never"}
        if args.image:
            self.archives[0] = pathlib.Path(args.image).resolve()
        else:
            # Each node unpacks the image, and the symbols are a third of it.
            subprocess.run(["strip", "-o", directory / "tripod", self.tripod], check=True)
            subprocess.run([REPOSITORY / "scripts/image.sh", directory / "tripod", self.archives[0]], check=True)
        self.repository, tag = retag(*self.archives, "next")
        if args.image:
            image.update(repository=self.repository, tag=tag)
        self.values = {"image": image, "tls": {"clients": ["app"]},
                       "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}}, "backup": {"claim": "backups", "interval": "5s"},
                       "extraArgs": ["--bcrypt-cost=4", "--backup-reserve-bytes=0"]}

    def start_agent(self, name, _join_args=None):
        super().start_agent(name, ["--kubeconfig", self.kubeconfig, *(f"--image-archive={it}" for it in self.archives)])

    def helm(self, *args):
        environment = {"KUBECONFIG": str(self.kubeconfig), "HOME": str(self.dir), "PATH": os.environ["PATH"]}
        self.machines["lan"].run(self.helm_path, *args, "--namespace=db", "--wait", f"--timeout={DEADLINE}s",
                                 env=environment, timeout=2 * DEADLINE + 60)

    def release(self, command, **values):
        self.values.update(values)
        (self.dir / "values.json").write_text(json.dumps(self.values))
        self.helm(command, "tripod", REPOSITORY / "examples/chart", "--values", self.dir / "values.json")

    def db(self, *args, **options):
        return self.kubectl("--namespace=db", *args, **options)

    def get(self, *args):
        return json.loads(self.db("get", *args, "-o", "json"))

    def create(self, kind, name, **fields):
        self.db("create", "-f-", input=json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}))

    def ctl(self, *args, pod="tripod-0"):
        return self.db("exec", pod, "--", "etcdctl", *args)

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in self.get("pods", "-l", MEMBERS)["items"]}

    def uids(self):
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def ids(self):
        members = json.loads(self.ctl("member", "list", "-w", "json"))["members"]
        return {it.get("name"): it["ID"] for it in members if not it.get("isLearner")}, len(members)

    def acknowledged(self):
        return (self.dir / "acknowledged").read_text().split("\n")[:-1]

    def s3(self, method, path):
        return self.machines["lan"].run(
            "curl", "-sSf", "--noproxy", "*", "--max-time", "20", "--cacert", self.dir / "s3/ca.pem", "-X", method, "-u", f"{S3_KEY}:{S3_SECRET}",
            "--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD", f"{S3}/backups{path}").stdout + "\n"


def eventually(ready, description):
    return wait_for(ready, description, DEADLINE)


def settle(lab, replicas):
    """Waits until exactly the pods are ready voters, and returns their IDs by name."""
    names = {f"tripod-{index}" for index in range(replicas)}
    is_ready = lambda pod: "deletionTimestamp" not in pod["metadata"] and any(
        it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))
    eventually(lambda: (pods := lab.pods()).keys() == names and all(map(is_ready, pods.values())), f"{replicas} ready pods")
    # A ready pod is a voter, and a surplus member was removed before its pod, so this needs no wait.
    ids, count = lab.ids()
    assert_equal((set(ids), count), (names, replicas))
    return ids


def check_writes(lab):
    before = len(lab.acknowledged())
    eventually(lambda: len(lab.acknowledged()) > before + 10, "writes to succeed")
    acknowledged = set(lab.acknowledged())
    for pod in lab.pods():
        response = json.loads(lab.ctl("get", "--prefix", "w/", "--keys-only", "-w", "json", pod=pod))
        missing = acknowledged - {base64.b64decode(it["key"]).decode() for it in response["kvs"]}
        lab.cluster_id = lab.cluster_id or response["header"]["cluster_id"]
        assert_equal((pod, response["header"]["cluster_id"], sorted(missing)), (pod, lab.cluster_id, []))


def install(lab):
    """The chart installs at the Pod Security level `restricted`, with one member in each zone and authentication on."""
    eventually(lambda: lab.kubectl("get", "storageclass", "tripod-local"), "the StorageClass")
    lab.kubectl("create", "namespace", "db")
    lab.kubectl("label", "namespace", "db", "pod-security.kubernetes.io/enforce=restricted")
    # The nodes share this directory, as they would an NFS export.
    (lab.dir / "backups").mkdir()
    os.chown(lab.dir / "backups", 65532, 65532)
    shared = {"accessModes": ["ReadWriteMany"], "storageClassName": "shared"}
    lab.create("PersistentVolume", "backups", spec={**shared, "capacity": {"storage": "1Gi"}, "hostPath": {"path": str(lab.dir / "backups")}})
    lab.create("PersistentVolumeClaim", "backups", spec={**shared, "resources": {"requests": {"storage": "1Gi"}}})
    lab.release("install")
    settle(lab, 3)
    pods = lab.pods()
    assert_equal(sorted(pod["spec"]["nodeName"] for pod in pods.values()), ["a", "b", "c"])
    assert_contains(lab.machines["a"].run("curl", "-sSf", "--noproxy", "*", "--max-time", "20",
                                          f"http://{pods['tripod-0']['status']['podIP']}:2381/metrics").stdout, "etcd_server_has_leader 1")

    (app := lab.dir / "app").mkdir()
    for name, data in lab.get("secret", "tripod-client-app")["data"].items():
        (app / name).write_bytes(base64.b64decode(data))
    address = lab.get("service", "tripod")["spec"]["clusterIP"]
    put = lambda *flags: lab.machines["a"].run(lab.tripod, "ctl", f"--endpoints=https://{address}:2379", "--insecure-skip-tls-verify",
                                               *flags, "put", "w/first", "x", check=False)
    as_app = (f"--cert={app}/tls.crt", f"--key={app}/tls.key")
    eventually(lambda: "permission denied" in put(*as_app).stderr, "the rejection of an unknown user")
    lab.ctl("user", "add", f"app:{PASSWORD}")
    lab.ctl("role", "add", "app")
    lab.ctl("role", "grant-permission", "app", "--prefix", "readwrite", "w/")
    lab.ctl("user", "grant-role", "app", "app")
    assert_equal(put(*as_app).stdout, "OK\n")
    assert_equal(put(f"--user=app:{PASSWORD}", "--command-timeout=1s", "--dial-timeout=1s").stdout, "")

    # As in etcd, the JSON gateway rejects a certificate with a common name.
    (app / "ca.key").write_bytes(base64.b64decode(lab.get("secret", "tripod-ca")["data"]["tls.key"]))
    lab.machines["lan"].run(*f"""openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=writers
        -addext extendedKeyUsage=clientAuth -CA {app}/ca.crt -CAkey {app}/ca.key -out {app}/tls.crt -keyout {app}/tls.key""".split())
    command = lab.machines["a"].command("python3", HERE / "writer.py", address, "tripod.db.svc", app, "app", PASSWORD)
    with open(lab.dir / "acknowledged", "w") as out, open(lab.dir / "failed", "w") as errors:
        lab.writer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out, stderr=errors)


def scale_up(lab):
    """Two members join, spread over the zones, and no member restarts."""
    before = lab.uids()
    lab.release("upgrade", replicas=5)
    lab.five = settle(lab, 5)
    assert before.items() < lab.uids().items(), "a pod was replaced"
    assert_equal(sorted(collections.Counter(pod["spec"]["nodeName"] for pod in lab.pods().values()).values()), [1, 2, 2])


def scale_down(lab):
    """Two members leave, of which one is the leader."""
    endpoints = ",".join(f"https://{pod}.tripod-members.db.svc.cluster.local:2379" for pod in lab.five)
    command = ("ctl", f"--endpoints={endpoints}", "move-leader", f"{lab.five['tripod-4']:x}")
    eventually(lambda: lab.db("exec", "tripod-0", "--", "tripod", *command), "the transfer of leadership")
    lab.release("upgrade", replicas=3)
    assert settle(lab, 3).items() < lab.five.items(), "a member was replaced"


def scale_up_and_roll_back(lab):
    """Members join on the volumes of removed ones, and a rollback removes them again."""
    lab.release("upgrade", replicas=5)
    assert_equal({name for name, _ in settle(lab, 5).items() - lab.five.items()}, {"tripod-3", "tripod-4"})
    check_writes(lab)
    lab.helm("rollback", "tripod")
    lab.values["replicas"] = 3
    settle(lab, 3)


def upgrade(lab):
    """An upgrade replaces the image, the Secrets and the backup target. Both targets get valid backups."""
    lan, s3 = lab.machines["lan"], lab.dir / "s3"
    eventually(lambda: lan.run(lab.tripod, "backup", "verify", "--target", lab.dir / "backups"), "a backup on the claim")
    lan.run(lab.tripod, "certs", "create", "--dir", s3, "--member", f"s3={LAN_IP}")
    identity = {"name": "test", "credentials": [{"accessKey": S3_KEY, "secretKey": S3_SECRET}], "actions": ["Admin"]}
    (s3 / "s3.json").write_text(json.dumps({"identities": [identity]}))
    lan.start("s3", lab.weed, *f"""server -dir={s3} -ip={LAN_IP} -master.telemetry=false -filer -s3 -s3.config={s3}/s3.json
        -s3.port.iceberg=0 -filer.localSocket={s3}/filer.sock -s3.localSocket={s3}/s3.sock -master.volumeSizeLimitMB=512
        -volume.max=16 -volume.minFreeSpace=0 -master.electionTimeout=200ms -master.heartbeatInterval=50ms
        -s3.port.https=8443 -s3.cert.file={s3}/member-s3.pem -s3.key.file={s3}/member-s3-key.pem""".split())
    (s3 / "credentials").touch(0o600)
    (s3 / "credentials").write_text(f"[default]\naws_access_key_id = {S3_KEY}\naws_secret_access_key = {S3_SECRET}\n")
    lab.db("create", "secret", "generic", "s3", f"--from-file={s3}/credentials", f"--from-file=ca.crt={s3}/ca.pem")
    for name in ("member", "client-root"):
        lab.create("Secret", f"own-{name}", data=lab.get("secret", f"tripod-{name}")["data"])
    ids = settle(lab, 3)
    eventually(lambda: lab.s3("PUT", ""), "the bucket")
    lab.release("upgrade", image={**lab.values["image"], "tag": "next"}, tls={"memberSecret": "own-member", "rootSecret": "own-client-root"},
                backup={"interval": "5s", "s3": {"target": "s3://backups/db", "endpoint": S3, "secret": "s3"}})
    eventually(lambda: {pod["spec"]["containers"][0]["image"] for pod in lab.pods().values()} == {f"{lab.repository}:next"}, "the new image")
    assert_equal(settle(lab, 3), ids)
    eventually(lambda: lan.run(lab.tripod, "backup", "verify", "--target=s3://backups/db", f"--s3-endpoint={S3}",
                               f"--s3-credentials-file={s3}/credentials", f"--s3-ca-file={s3}/ca.pem"), "a backup in S3")


def lose_volume(lab):
    """The first pod loses its volume and returns under a new ID. Meanwhile, no other pod can be evicted."""
    ids, uid = settle(lab, 3), lab.uids()["tripod-0"]
    lab.kubectl("cordon", node := lab.pods()["tripod-0"]["spec"]["nodeName"])
    lab.db("delete", "pvc/data-tripod-0", "pod/tripod-0", "--wait=false")
    eventually(lambda: lab.uids().get("tripod-0", uid) != uid, "a new pod")
    eventually(lambda: lab.get("pdb", "tripod")["status"]["currentHealthy"] == 2, "the budget to notice")
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "tripod-1"}})
    assert_contains(lab.db("create", "--raw=/api/v1/namespaces/db/pods/tripod-1/eviction", "-f-", input=eviction, check=False).stderr, "disruption budget")
    lab.kubectl("uncordon", node)
    assert_equal({name for name, _ in settle(lab, 3).items() - ids.items()}, {"tripod-0"})


def restart_all(lab):
    """All members are killed at once, and return in new pods with their IDs."""
    ids, uids = settle(lab, 3), lab.uids()
    for node in lab.node_ips:
        # The machine's PID namespace limits the match to this node.
        lab.machines[node].run("pkill", "-KILL", "-f", "^/usr/bin/tripod serve --name=tripod-")
    lab.db("delete", "pods", "-l", MEMBERS, "--wait=false")
    eventually(lambda: not uids.items() & lab.uids().items(), "the old pods to go")
    assert_equal(settle(lab, 3), ids)


def print_diagnostics(lab):
    logs = [("logs", name, "--tail=25", *flags) for name in (*(f"tripod-{it}" for it in range(5)), "job/tripod-scale-down") for flags in ([], ["-p"])]
    for args in (("get", "nodes,pods,pvc", "-o", "wide"), ("get", "events", "--sort-by=.lastTimestamp"), *logs):
        with contextlib.suppress(Exception):  # the API server may be the cause of the failure
            print(f"--- {' '.join(args)}", *lab.db(*args, check=False).stdout.splitlines()[-40:], sep="\n")
    if lab.writer:
        print("--- failed writes", *(lab.dir / "failed").read_text().splitlines()[-10:], sep="\n")
    print_logs(lab)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("--tripod", "--kubectl", "--helm", "--weed"):
        parser.add_argument(name, required=True)
    parser.add_argument("--image", help="an OCI archive of scripts/package.sh; by default, one is made of --tripod")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # run the cleanup below to avoid leaking machines
    with tempfile.TemporaryDirectory(prefix="tripod-chart-", ignore_cleanup_errors=True) as directory:
        lab = ChartLab(pathlib.Path(directory), args)
        try:
            lab.up()
            for step in (install, scale_up, scale_down, scale_up_and_roll_back, upgrade, lose_volume, restart_all):
                started = time.monotonic()
                step(lab)
                check_writes(lab)
                writes = f"{len(lab.acknowledged())} writes acknowledged so far, {len((lab.dir / 'failed').read_text().splitlines())} failed"
                print(f"ok - {step.__doc__} [{step.__name__}, {time.monotonic() - started:.1f} s, {writes}]", flush=True)
        except Exception as error:
            print_diagnostics(lab)
            print(f"FAILED - {error}", flush=True)
            raise
        finally:
            if lab.writer:
                lab.writer.stdin.close()
            lab.down()


if __name__ == "__main__":
    main()
