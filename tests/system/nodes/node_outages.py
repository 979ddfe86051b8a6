#!/usr/bin/env python3
"""Applies the manifests of `scenarios/` that take nodes away, and checks what their headers expect. Requires root.

With TRIPOD_LIMITS=full, the nodes are cut off for the stated two minutes, instead of just beyond the pod's toleration.
"""

import time

import runner
from lab import EXTERNAL_IP
from tools import assert_contains, assert_equal
from workloads import IS_FULL, Namespace, PlainLab, condition, container_pid, main_status, pod, poll, wait_for_readiness

# The toleration of the pod `patient`, plus a margin for the controller.
TOLERATION_S = 20 + 5


def all_nodes_cut_off(lab):
    """While no node reaches the API, no pod is evicted, and nodes still restart containers and serve DNS."""
    space = Namespace(lab, "cut-off")
    space.apply_scenario("all-nodes-cut-off")
    space.create(pod("frail"))
    before, frail = space.running("patient"), space.running("frail")
    patient_pid, frail_pid = container_pid(lab, before), container_pid(lab, frail)
    started = time.monotonic()
    for node in lab.node_ips:
        lab.machines[node].sh("iptables -A OUTPUT -p tcp --dport 6443 -j DROP")
    try:
        lab.machines[frail["spec"]["nodeName"]].run("kill", "-9", frail_pid)
        for node in lab.node_ips:
            wait_for_readiness(lab, node, "Unknown")
        time.sleep(max(TOLERATION_S, 120 - (time.monotonic() - started) if IS_FULL else 0))
        assert_equal(space.get("patient")["metadata"].get("deletionTimestamp"), None)
        dig = lambda name: lab.machines[before["spec"]["nodeName"]].run("nsenter", "-n", "-t", patient_pid, "dig", "@10.96.0.10", "+short", name).stdout
        assert_equal((dig("kubernetes.default.svc.cluster.local"), dig("www.example.com")), ("10.96.0.1\n", f"{EXTERNAL_IP}\n"))
        assert_equal(len(list(lab.dir.glob("?/log/pods/*_frail_*/main/1.log"))), 1)
    finally:
        for node in lab.node_ips:
            lab.machines[node].sh("iptables -F OUTPUT")
    for node in lab.node_ips:
        wait_for_readiness(lab, node, "True")
    poll(lambda: "unreachable" not in lab.kubectl("get", "nodes", "-o", "jsonpath={..taints}"), "the removal of the taints")
    after = space.wait("patient", lambda item: condition(item, "Ready")["status"] == "True", "the readiness")
    assert_equal((after["metadata"].get("deletionTimestamp"), main_status(after)), (None, main_status(before)))


def statefulset_on_a_dead_node(lab):
    """A StatefulSet's pod stays on a dead node until that is tainted out of service, and then moves."""
    space = Namespace(lab, "dead-node")
    space.apply_scenario("statefulset-on-a-dead-node")
    before = space.running("single-0")
    node = before["spec"]["nodeName"]
    lab.machines[node].kill()
    wait_for_readiness(lab, node, "Unknown")
    assert_contains(lab.kubectl("get", "node", node), "NotReady")
    assert_equal(space.get("single-0")["metadata"]["uid"], before["metadata"]["uid"])
    lab.kubectl("taint", "node", node, "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
    space.wait("single-0", lambda item: item["spec"]["nodeName"] != node, "the move", 60)
    space.running("single-0")


if __name__ == "__main__":
    runner.main(__doc__, [all_nodes_cut_off, statefulset_on_a_dead_node], make_lab=PlainLab, members=["m1"])
