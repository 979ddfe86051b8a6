#!/usr/bin/env python3
"""Checks that an agent and its pod follow certificate renewals and key rotations. Requires root.

  tests/system/nodes/rotation.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl [CHECK...]
"""

import os
import shutil
import time

import runner
import workloads
from lab import Lab, wait_for
from tools import assert_contains, assert_equal

LIFETIME_S = 40
# Prints the status of each request. curl comes from the node, because busybox verifies no certificates.
CLIENT = """cd /var/run/secrets/kubernetes.io/serviceaccount
while sleep 0.3; do
  /usr/bin/curl -sS -m 30 -o /dev/null -w '%{http_code}\\n' --cacert ca.crt -H "Authorization: Bearer $(cat token)" \
    https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/api
done"""


class RenewingLab(Lab):
    """A lab that uses the member's own kubeconfig, because a copy would expire."""

    def kubeconfig_for(self, member):
        path = self.dir / f"{member}.etcd/kubernetes/admin.kubeconfig"
        wait_for(path.exists, "the kubeconfig")
        return path


def rotate(lab, *args, **options):
    return lab.machines["lan"].run(lab.tripod, "rotate", *args, "--kubeconfig", lab.kubeconfig, "--grace-period=1s", **options)


def client(lab):
    """Returns the namespace of the pod that calls the API, and starts the pod on first use."""
    space = workloads.Namespace(lab)
    if not space.kubectl("get", "pod", "client", "--ignore-not-found"):
        paths = [path for path in ("/usr", "/lib", "/lib64") if os.path.exists(path)]
        mounts = [{"name": path[1:], "mountPath": path, "readOnly": True} for path in paths]
        volumes = [{"name": path[1:], "hostPath": {"path": path}} for path in paths]
        space.create(workloads.pod("client", CLIENT, container={"volumeMounts": mounts}, volumes=volumes))
    space.running("client")
    return space


def statuses(space):
    return space.kubectl("logs", "client").splitlines()


def wait_for_success(space):
    count = len(workloads.poll(lambda: statuses(space), "the log"))
    workloads.poll(lambda: statuses(space)[count:][-2:] == ["200", "200"], "successful requests")
    assert_equal(workloads.main_status(space.get("client"))["restartCount"], 0)


def without_downtime(lab):
    """A pod's requests all succeed through both rotations, and the agent outlives its first certificate."""
    started, space = time.monotonic(), client(lab)
    wait_for_success(space)
    skipped = len(statuses(space))
    read = lambda: [space.sh("client", f"cat /var/run/secrets/kubernetes.io/serviceaccount/{name}") for name in ("ca.crt", "token")]
    old_ca, old_token = read()
    for subject in ("kubernetes-ca", "token-key"):
        for step in ("trust", "issue", "retire"):
            rotate(lab, subject, step)
            # This needs the agent's tunnel.
            ca, token = read()
    assert_equal((old_ca in ca, old_token == token), (False, False))
    assert_equal((lab.machines["a"].dir / "node/ca.crt").read_text(), ca)
    certificate = lab.machines["a"].dir / "node/node.key"
    issued = certificate.read_text()
    wait_for(lambda: certificate.read_text() != issued and time.monotonic() - started > LIFETIME_S, "a renewal")
    wait_for_success(space)
    assert_equal(set(statuses(space)[skipped:]), {"200"})
    status = lab.machines["lan"].run(lab.tripod, "rotate", "status", "--kubeconfig", lab.kubeconfig).stdout
    assert_contains(status, "first node certificate to expire: a,")
    assert_contains(lab.machines["lan"].sh(f"curl -s --noproxy '*' http://{lab.member_ips['m1']}:2379/metrics"), 'name="kubernetes-node"')


def agent_misses_steps(lab):
    """A stopped agent holds up a rotation. It catches up before `retire`, and after it with a new kubeconfig."""
    space = client(lab)
    stale = shutil.copy(lab.kubeconfig, lab.dir / "stale.kubeconfig")
    # Right after a renewal, so that the certificate does not expire while the agent is away.
    certificate = lab.machines["a"].dir / "node/node.key"
    lab.stop_agent("a")
    lab.start_agent("a", ["--kubeconfig", stale])
    issued = certificate.read_text()
    wait_for(lambda: certificate.read_text() != issued, "a renewal")
    lab.stop_agent("a")
    rotate(lab, "kubernetes-ca", "trust", "--force", "--timeout=3s")
    assert_contains(rotate(lab, "kubernetes-ca", "issue", "--timeout=1s", check=False).stderr, "node a")
    rotate(lab, "kubernetes-ca", "issue", "--force", "--timeout=3s")
    lab.start_agent("a", ["--kubeconfig", stale])
    rotate(lab, "kubernetes-ca", "retire")

    # The kubeconfig on its command line now has only the retired CA.
    lab.stop_agent("a")
    lab.start_agent("a", ["--kubeconfig", stale])
    wait_for_success(space)

    lab.stop_agent("a")
    ca = lab.dir / "m1.etcd/kubernetes/ca.crt"
    old_ca = ca.read_text()
    for step in ("trust", "issue", "retire"):
        rotate(lab, "kubernetes-ca", step, "--force", "--timeout=3s")
    wait_for(lambda: old_ca not in ca.read_text() and lab.kubectl("get", "nodes"), "the new CA")
    log = lab.machines["a"].dir / "agent.log"
    logged = len(log.read_text())
    lab.start_agent("a", ["--kubeconfig", stale])
    wait_for(lambda: "restart the agent with a new kubeconfig" in log.read_text()[logged:], "the advice")
    lab.stop_agent("a")
    lab.start_agent("a")
    # Without a rotation in progress, this only waits until everything has followed.
    rotate(lab, "kubernetes-ca", "retire")
    wait_for_success(space)


if __name__ == "__main__":
    runner.main(__doc__, [without_downtime, agent_misses_steps], make_lab=RenewingLab, members=["m1"], nodes=["a"],
                member_flags=[f"--kubernetes-certificate-lifetime={LIFETIME_S}s"])
