#!/usr/bin/env python3
"""Checks what a node frees, and which pods it spares, when its disk is full. Requires root."""

import json
import pathlib

import runner
from lab import Lab, wait_for
from resources import create_writer, get, wait_for_eviction
from tools import assert_equal

THRESHOLD_MIB = 32
FILLER = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: tiny}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: filler}
spec:
  containers:
  - name: main
    image: lab.test/web:1
    command: [sh, -c, "dd if=/dev/zero of=/data/file bs=1M count=48; exec sleep 1000"]
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: tiny}}]
"""


class SmallDiskLab(Lab):
    """A node with a disk of its own, so that the host's is not involved."""

    def join(self, name):
        machine = self.machines[name]
        machine.sh(f"mkdir {machine.dir}/node; mount -t tmpfs -o size=80m tmpfs {machine.dir}/node")
        self.start_agent(name)

    def start_agent(self, name, join_args=None):
        machine = self.machines[name]
        self.agents[name] = machine.start(
            "agent", self.tripod, "node", "--kubeconfig", self.kubeconfig, "--name", name, "--data-dir", machine.dir / "node",
            "--containerd", machine.dir / "c.sock", "--registries", machine.dir / "certs.d",
            f"--eviction-hard=nodefs.available<{THRESHOLD_MIB}Mi", "--eviction-pressure-transition-period=1s")


def available_mib(lab):
    node = lab.machines["a"]
    return int(node.sh(f"df --output=avail -m {node.dir}/node").split()[-1])


def run(lab, name, image, restart, script):
    lab.kubectl("run", name, f"--image={image}", f"--restart={restart}", "--command", "--", "sh", "-c", script)


def phase(lab, pod):
    return get(lab, "pod", pod)["status"]["phase"]


def start_bystander(lab):
    """A pod that uses little of the disk runs."""
    wait_for(lambda: lab.kubectl("get", "serviceaccount", "default"), "the default service account")
    create_writer(lab, "bystander", "a", "/data/file", 1)
    lab.kubectl("wait", "pod/bystander", "--for=condition=Ready", "--timeout=90s")


def unused_data_is_removed_first(lab):
    """A finished pod's containers, its image and dead containers are removed in place of a pod."""
    node = lab.machines["a"]
    (lab.dir / "ballast").write_bytes(bytes(8 << 20))
    script = "import sys; sys.path.insert(0, sys.argv[1]); import lab; lab.push('big', '1', ['true'], [], {'ballast': sys.argv[2]})"
    lab.machines["lan"].run("python3", "-c", script, pathlib.Path(__file__).parent, lab.dir / "ballast")
    run(lab, "crashes", "lab.test/web:1", "Always", "echo failed; exit 1")
    run(lab, "big", "lab.test/big:1", "Never", "true")
    wait_for(lambda: phase(lab, "big") == "Succeeded", "the pod with the big image", 90)
    finished = get(lab, "pod", "big")["status"]["containerStatuses"][0]["state"]
    status = lambda: get(lab, "pod", "crashes")["status"].get("containerStatuses", [{}])[0]
    has_exited = lambda state: "terminated" in state or state.get("waiting", {}).get("reason") == "CrashLoopBackOff"
    wait_for(lambda: (now := status()).get("restartCount", 0) >= 2 and has_exited(now["state"]), "three exited containers", 120)
    logs = lambda: {path.name for path in node.dir.glob("log/pods/default_crashes_*/crashes/*.log")}
    assert "0.log" in logs(), logs()
    node.sh(f"fallocate -l {available_mib(lab) - THRESHOLD_MIB + 4}M {node.dir}/node/ballast")
    try:
        wait_for(lambda: available_mib(lab) > THRESHOLD_MIB, "the removal of the image", 90)
        assert "0.log" not in logs() and len(logs()) >= 2, logs()
        assert_equal(get(lab, "pod", "big")["status"]["containerStatuses"][0]["state"], finished)
        assert_equal([phase(lab, pod) for pod in ("bystander", "crashes")], ["Running"] * 2)
    finally:
        node.sh(f"rm {node.dir}/node/ballast")
        lab.kubectl("delete", "pod", "crashes", "big", "--timeout=90s")
    wait_for(lambda: "disk-pressure" not in json.dumps(get(lab, "node", "a")["spec"]), "the end of the pressure")


def full_volume_evicts_only_its_pod(lab):
    """A pod that overfills its persistent volume is evicted, and the others stay although the disk remains full."""
    lab.kubectl("apply", "-f", "-", input=FILLER)
    wait_for_eviction(lab, "filler", "The node was low on resource: ephemeral-storage")
    events = lambda: lab.kubectl("get", "events", "--field-selector=reason=VolumeSizeExceeded")
    wait_for(lambda: "default/tiny" in events(), "the decision to evict no other pod", 90)
    assert available_mib(lab) < THRESHOLD_MIB
    assert_equal(phase(lab, "bystander"), "Running")


def agent_starts_on_a_full_disk(lab):
    """An agent that restarts without a free block runs, so that it can free some."""
    node = lab.machines["a"]
    lab.stop_agent("a")
    node.sh(f"head -c 80M /dev/zero > {node.dir}/node/ballast || true")
    lab.start_agent("a")
    wait_for(lambda: (node.dir / "agent.log").read_text().count("node registered") == 2, "the agent's start")


if __name__ == "__main__":
    runner.main(__doc__, [unused_data_is_removed_first, full_volume_evicts_only_its_pod, agent_starts_on_a_full_disk],
                [start_bystander], SmallDiskLab, members=["m1"], nodes=["a"])
