#!/usr/bin/env python3
"""Checks a cluster of one node, whose pods no other node can serve while the agent is away. Requires root.

  tests/system/nodes/lone_node.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl [CHECK...]
"""

import json

import runner
import workloads
from lab import EXTERNAL_IP, wait_for
from networking import pod, service, tenant
from tools import assert_equal


def standbys(lab):
    return lab.machines["a"].run("pgrep", "-xf", "tripod dns-standby", check=False).stdout.split()


def dns_without_agent(lab):
    """Pods keep DNS and the API proxy after the agent is killed or stopped, and the next agent ends the standby."""
    machine = lab.machines["a"]
    with tenant(lab, "lone") as t:
        t.run(pod("client", "a", "client"))
        for signal in ("kill", "term"):
            wait_for(lambda: len(standbys(lab)) == 1, "one standby")
            (standby,) = standbys(lab)
            machine.run("pkill", f"-{signal.upper()}", "-f", f"^{lab.tripod} node ")
            lab.agents["a"].wait()
            t.apply(service(signal, "client"))
            address = t.cluster_ip(signal)
            for transport in ("+notcp", "+tcp"):
                wait_for(lambda: t.dig("client", transport, f"{signal}.lone.svc.cluster.local") == f"{address}\n", "the new Service's name")
            wait_for(lambda: t.dig("client", "example.com") == f"{EXTERNAL_IP}\n", "an external name")
            assert_equal(t.output("client", "curl", "-sk", "--noproxy", "*", "-m", "30", "https://10.96.0.10:6443/livez"), "ok")
            lab.start_agent("a")
            wait_for(lambda: standby not in standbys(lab), "the end of the former standby")
            wait_for(lambda: t.dig("client", f"{signal}.lone.svc.cluster.local") == f"{address}\n", "the new agent's answer")


def tables_are_repaired(lab):
    """The agent restores its tables and its rules in the FORWARD chain after they are flushed, and adds none twice."""
    machine = lab.machines["a"]
    with tenant(lab, "repair") as t:
        t.run(pod("web", "a", "web"))
        machine.sh("nft flush table ip tripod; nft delete table bridge tripod-sources; iptables -D FORWARD 1")
        restored = lambda ruleset: all(part in ruleset for part in ("vmap @services", f"arp saddr ip {t.ip('web')} ", "tripod-in", "tripod-out"))
        wait_for(lambda: restored(machine.sh("nft list ruleset")), "the rules")
        assert_equal(machine.sh("iptables -S FORWARD").count("tripod-"), 2)


def restarts_without_control_plane(lab):
    """While the only member is down, many crashed containers restart, including those with variables from a Secret."""
    space, names = workloads.Namespace(lab, "outage"), [f"crash-{number}" for number in range(8)]
    space.kubectl("create", "secret", "generic", "vault", "--from-literal=KEY=hunter2")
    container = {"envFrom": [{"secretRef": {"name": "vault"}}]}
    space.create(*(workloads.pod(name, "echo $KEY; exec sleep 3000", container=container) for name in names))
    pids = [workloads.container_pid(lab, space.running(name)) for name in names]
    # The machine's PID namespace limits the match to this lab.
    lab.machines["lan"].run("pkill", "-9", "-f", f"^{lab.tripod} serve ")
    lab.members["m1"].wait()
    try:
        lab.machines["a"].run("kill", "-9", *pids)
        restarted = lambda: [log for log in lab.dir.glob("a/log/pods/outage_*/main/1.log") if "hunter2" in lab.machines["a"].sh(f"cat {log}")]
        workloads.poll(lambda: len(restarted()) == len(names), "the restarts")
    finally:
        lab.start_member("m1")
    workloads.poll(lambda: space.get(names[0]), "the member")
    for name in names:
        space.wait(name, lambda item: workloads.main_status(item)["restartCount"] == 1, "the reported restart")


def foreign_certificate(lab):
    """An agent whose certificate fails the TLS handshake, like one of an earlier cluster, requests a new one."""
    directory = lab.machines["a"].dir / "node"
    lab.stop_agent("a")
    lab.machines["a"].run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                          "-subj", "/O=system:nodes/CN=system:node:a", "-keyout", directory / "foreign.key", "-out", directory / "foreign.crt")
    foreign = (directory / "foreign.crt").read_text() + (directory / "foreign.key").read_text()
    (directory / "node.key").write_text(foreign)
    lab.start_agent("a")
    wait_for(lambda: (directory / "node.key").read_text() != foreign, "a new certificate", 120)
    with tenant(lab, "rejoined") as t:
        t.run(pod("web", "a", "web"))


def finished_pod_is_released(lab):
    """A pod that ends with its sandbox, as in a reboot, frees its address and volumes, and keeps its log."""
    space, machine = workloads.Namespace(lab, "released"), lab.machines["a"]
    space.create(workloads.pod("once", "echo ran; exec sleep 3000", restartPolicy="Never", volumes=[{"name": "m", "emptyDir": {"medium": "Memory"}}],
                               container={"volumeMounts": [{"name": "m", "mountPath": "/m"}]}))
    item = space.running("once")
    held = [machine.dir / "node/addresses/tripod" / item["status"]["podIP"], machine.dir / "node/pods" / item["metadata"]["uid"] / "volumes"]
    assert_equal([path.exists() for path in held], [True, True])
    machine.sh(f"pkill -9 -P $(ps -o ppid= -p {workloads.container_pid(lab, item)}) -x pause")
    assert_equal(space.ended("once")["status"]["phase"], "Failed")
    wait_for(lambda: not any(path.exists() for path in held), "the release")
    assert_equal(space.kubectl("logs", "once"), "ran\n")


def new_pod_cidr(lab):
    """A node that was deleted, and whose pod CIDR another has taken, runs pods when it joins again."""
    cidr = lab.kubectl("get", "node", "a", "-o", "jsonpath={.spec.podCIDR}")
    lab.stop_agent("a")
    lab.kubectl("delete", "node", "a")
    lab.kubectl("create", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "heir"}, "spec": {"podCIDR": cidr}}))
    lab.start_agent("a")
    wait_for(lambda: lab.kubectl("get", "node", "a"), "the registration")
    with tenant(lab, "renumbered") as t:
        t.run(pod("client", "a", "client"))
        wait_for(lambda: t.dig("client", "example.com") == f"{EXTERNAL_IP}\n", "an external name")


if __name__ == "__main__":
    runner.main(__doc__, [dns_without_agent, tables_are_repaired, restarts_without_control_plane, foreign_certificate,
                          finished_pod_is_released, new_pod_cidr], members=["m1"], nodes=["a"])
