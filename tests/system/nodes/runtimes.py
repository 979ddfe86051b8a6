#!/usr/bin/env python3
"""Checks the agent against faults and configurations of containerd, one node for each. Requires root.

- `a` has a containerd that the agent starts.
- `b` has a system containerd with Debian's configuration.
- `c` has a system containerd on cgroup v2, with the systemd cgroup driver and another OCI runtime.
"""

import contextlib
import os
import pathlib
import re
import subprocess

import runner
from lab import NODES, REGISTRY, wait_for
from tools import assert_contains, assert_equal
from workloads import Namespace, PlainLab, container_pid, main_status, pod, poll, wait_for_readiness

# Debian's /etc/containerd/config.toml, plus one setting for test machines on which root lacks CAP_SYS_RESOURCE.
DEBIAN_CONFIG = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "/usr/lib/cni"
  conf_dir = "/etc/cni/net.d"
[plugins."io.containerd.internal.v1.opt"]
  path = "/var/lib/containerd/opt"
"""
OTHER_RUNTIME_CONFIG = """
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
  options = { SystemdCgroup = true, BinaryName = "/srv/runtime", Root = "/run/other-runtime" }
"""
# runc for a machine without systemd, whose controllers may be bound to cgroup v1: it takes the cgroup's name as a
# path, and applies no CPU or memory settings.
OTHER_RUNTIME = r"""#!/bin/bash
arguments=()
for argument; do
  if [ "$previous" = --bundle ]; then sed -Ei 's/,"(cpu|memory|unified)":\{[^}]*\}//g' "$argument/config.json"; fi
  [ "$argument" = --systemd-cgroup ] || arguments+=("$argument")
  previous=$argument
done
exec runc "${arguments[@]}"
"""
# Fails at the first exec probe that counts as a failure.
STRICT_PROBE = {"livenessProbe": {"exec": {"command": ["true"]}, "periodSeconds": 1, "timeoutSeconds": 15, "failureThreshold": 1}}


class RuntimeLab(PlainLab):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        mounts = (line.split() for line in pathlib.Path("/proc/mounts").read_text().splitlines())
        self.cgroup = pathlib.Path(next(fields[1] for fields in mounts if fields[2] == "cgroup2")) / f"node-lab-{os.getpid()}"

    def join(self, name):
        machine = self.machines[name]
        if name != "a":
            machine.sh(f"""mkdir -p /etc/cni /var/lib/containerd {machine.dir}/lib; mount --bind {machine.dir}/lib /var/lib/containerd
                mount -t tmpfs tmpfs /etc/cni; mount -t tmpfs tmpfs /srv""")
            (machine.dir / "config.toml").write_text(DEBIAN_CONFIG + (OTHER_RUNTIME_CONFIG if name == "c" else ""))
            if name == "c":
                machine.run("sh", "-c", "cat > /srv/runtime; chmod +x /srv/runtime", input=OTHER_RUNTIME)
            self.start_containerd(name)
            # This configuration has no mirrors, so the images are imported. Any process that sleeps can hold a sandbox.
            pause = re.search(r'sandbox(?:_image)? = ["\'](.+)["\']', machine.sh(f"containerd --config {machine.dir}/config.toml config dump"))[1]
            ctr = f"ctr --address {machine.dir}/c.sock --namespace k8s.io images"
            for image, tag in (("once:1", pause), ("web:1", "lab.test/web:1")):
                wait_for(lambda: machine.sh(f"{ctr} pull --plain-http {REGISTRY}/{image}; {ctr} tag {REGISTRY}/{image} {tag}"), image, 120)
        self.start_agent(name)

    def start_containerd(self, name):
        machine = self.machines[name]
        command = ["containerd", "--config", machine.dir / "config.toml", "--address", machine.dir / "c.sock"]
        if name == "c":
            # A cgroup namespace keeps runc from changing the root of this machine's hierarchy.
            self.cgroup.mkdir()
            mount = 'umount -l /sys/fs/cgroup; mount -t cgroup2 cgroup2 /sys/fs/cgroup; exec "$@"'
            command = ["sh", "-ec", f'echo $$ > {self.cgroup}/cgroup.procs; exec "$@"', "-", "unshare", "--cgroup", "sh", "-ec", mount, "-", *command]
        machine.start("containerd", *command)

    def down(self):
        super().down()
        for directory, _, _ in os.walk(self.cgroup, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)


def containerd_pids(machine):
    return machine.run("pgrep", "-x", "containerd", check=False).stdout.split()


def exercise(space, name, node):
    """Runs a pod, and checks its network, logs, exec sessions and metrics. Returns the pod."""
    space.create(pod(name, "echo started; exec httpd -f -p 80 -h /www", nodeName=node))
    item = space.running(name)
    poll(lambda: space.kubectl("logs", name) == "started\n", "the log")
    poll(lambda: "10.96.0.1" in space.sh(name, "nslookup kubernetes.default.svc.cluster.local"), "DNS")
    poll(lambda: f"pod={name}" in space.lab.machines[node].sh(f"curl -s --noproxy '*' -m 10 http://{item['status']['podIP']}/cgi-bin/who"), "a response")
    result = space.kubectl("exec", "-i", name, "--", "sh", "-c", "wc -c; echo bad >&2; exit 7", input="x" * 1_000_000, check=False)
    assert_equal((result.returncode, result.stdout, result.stderr.splitlines()[0]), (7, "1000000\n", "bad"))
    poll(lambda: name in space.kubectl("top", "pod", name), "its metrics")
    return item


def managed_containerd(lab):
    """The agent restarts its containerd when it exits or hangs, also after the agent's own restart. Containers keep running."""
    space, machine = Namespace(lab, "managed"), lab.machines["a"]
    space.create(pod("survivor", container=STRICT_PROBE, nodeName="a"), pod("victim", nodeName="a"), pod("unwanted", nodeName="a"))
    before = space.wait("survivor", lambda item: main_status(item)["ready"], "the readiness")
    victim = container_pid(lab, space.running("victim"))
    space.running("unwanted")
    # A session that is cut short must not look like a success.
    session = subprocess.Popen(
        lab.machines["lan"].command(lab.kubectl_path, f"--kubeconfig={lab.kubeconfig}", f"--cache-dir={lab.dir}/cache", "--namespace=managed",
                                    "exec", "survivor", "--", "sh", "-c", "echo started; sleep 100"), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert_equal(session.stdout.readline(), "started\n")
    machine.run("kill", "-9", *containerd_pids(machine))
    assert_contains(session.communicate(timeout=90)[1], "failed to exec")
    poll(lambda: space.sh("survivor", "hostname"), "exec after the exit")
    lab.stop_agent("a")
    lab.start_agent("a")
    poll(lambda: space.sh("survivor", "hostname"), "exec through the new agent")
    hung = containerd_pids(machine)
    machine.run("kill", "-STOP", *hung)
    # Changes in the meantime must not be missed.
    machine.run("kill", "-9", victim)
    space.kubectl("delete", "pod", "unwanted", "--wait=false")
    space.create(pod("afterwards", nodeName="a"))
    space.running("afterwards")
    assert_equal(set(hung) & set(containerd_pids(machine)), set())
    space.wait("victim", lambda item: main_status(item)["restartCount"] == 1, "the restart")
    space.kubectl("wait", "--for=delete", "pod/unwanted", "--timeout=90s")
    wait_for_readiness(lab, "a", "True")
    assert_equal(main_status(space.get("survivor")), main_status(before))


def lost_sandbox(lab):
    """A pod whose pause process or shim is killed gets a new sandbox, and its old processes end."""
    space, machine = Namespace(lab, "sandbox"), lab.machines["a"]
    for name in ("pause", "shim"):
        space.create(pod(name, nodeName="a"))
        pid = container_pid(lab, space.running(name))
        shim = machine.sh(f"ps -o ppid= -p {pid}").strip()
        machine.sh(f"kill -9 {shim}" if name == "shim" else f"pkill -9 -P {shim} -x pause")
        space.wait(name, lambda item: main_status(item)["restartCount"] == 1 and main_status(item)["ready"], "the restart")
        poll(lambda: machine.run("test", "-e", f"/proc/{pid}", check=False).returncode != 0, "the end of the old container")
        poll(lambda: "10.96.0.1" in space.sh(name, "nslookup kubernetes.default.svc.cluster.local"), "DNS in the new sandbox")


def system_containerd(lab):
    """The agent uses a system containerd and its CNI directory, and waits for it instead of replacing it."""
    space, machine = Namespace(lab, "system"), lab.machines["b"]
    before = exercise(space, "first", "b")
    assert_contains(machine.sh("ls /etc/cni/net.d"), "tripod")
    machine.run("kill", *containerd_pids(machine))
    wait_for_readiness(lab, "b", "False")
    # As after a reboot, the agent starts first.
    lab.stop_agent("b")
    lab.start_agent("b")
    poll(lambda: "waiting for containerd" in (machine.dir / "agent.log").read_text(), "the agent's warning")
    assert_equal(containerd_pids(machine), [])
    lab.start_containerd("b")
    wait_for_readiness(lab, "b", "True")
    poll(lambda: space.sh("first", "hostname"), "exec after the restart")
    # This time, the agent keeps running.
    machine.run("kill", "-9", *containerd_pids(machine))
    poll(lambda: not containerd_pids(machine), "containerd to exit")
    lab.start_containerd("b")
    exercise(space, "second", "b")
    assert_equal((main_status(space.get("first"))["containerID"], len(containerd_pids(machine))), (main_status(before)["containerID"], 1))


def cgroup_v2_and_other_runtime(lab):
    """Pods run on cgroup v2, in a slice for the systemd driver, and exec does not depend on runc's state directory."""
    space = Namespace(lab, "unified")
    exercise(space, "unified", "c")
    assert_equal(space.sh("unified", "stat -f -c %t /sys/fs/cgroup"), "63677270\n")  # CGROUP2_SUPER_MAGIC
    assert_equal(len(list(lab.cgroup.rglob("kubepods-tripod-*.slice:cri-containerd:*"))), 2)
    assert_contains(lab.machines["c"].sh("cat /run/systemd/system/kubepods-tripod-.slice.d/pids.conf"), "TasksMax=4096")
    space.kubectl("delete", "pod", "unified")
    poll(lambda: not list(lab.cgroup.rglob("kubepods-*.slice:*")), "the removal of the cgroups")


def containerd_without_cri(lab):
    """The agent explains that a containerd such as Docker's is unusable, and leaves its socket alone."""
    lab.boot("docker", "192.168.77.4")
    machine = lab.machines["docker"]
    (machine.dir / "config.toml").write_text(
        f'version = 2\nroot = "{machine.dir}/lib"\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]\n')
    lab.start_containerd("docker")
    version = lambda: machine.run("ctr", "--address", machine.dir / "c.sock", "version").stdout
    before = poll(version, "containerd")
    lab.start_agent("docker")
    assert_equal(lab.agents["docker"].wait(120), 1)
    assert_contains((machine.dir / "agent.log").read_text(), "does not serve the CRI")
    assert_equal(version(), before)


if __name__ == "__main__":
    checks = [[managed_containerd, system_containerd, cgroup_v2_and_other_runtime, containerd_without_cri], lost_sandbox]
    runner.main(__doc__, checks, make_lab=RuntimeLab, members=["m1"], nodes={**NODES, "c": "192.168.77.3"})
