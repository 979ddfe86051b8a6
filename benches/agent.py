#!/usr/bin/env python3
"""Measures the node agent's resident memory and the reaction time of an autoscaler. Requires root.

Starts one member and one node in namespaces of their own. See docs/performance.md.
"""

import argparse
import json
import pathlib
import re
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests/system/nodes"))
from lab import single_node, wait_for  # noqa: E402
from resources import AUTOSCALED, get  # noqa: E402
from tools import exec_in  # noqa: E402

# Time for the agent to sample all containers and refresh their volumes.
SETTLE_S = 20
# The autoscaler rescales at most this often, which must not count as its reaction time.
RESCALE_INTERVAL_S = 15


def memory_mb(lab):
    """Returns the agent's resident memory, its anonymous part and its peak. containerd and its shims are not included."""
    node = lab.machines["a"]
    pid = node.run("pgrep", "-o", "-f", f"^{lab.tripod} node ").stdout.strip()
    status = node.sh(f"cat /proc/{pid}/status")
    fields = {"resident": "VmRSS", "anonymous": "RssAnon", "peak": "VmHWM"}
    return {name: round(int(re.search(rf"{field}:\s+(\d+)", status)[1]) * 1024 / 1e6, 1) for name, field in fields.items()}


def memory_with_pods(lab, count):
    lab.kubectl("create", "deployment", "idle", "--image=lab.test/web:1", f"--replicas={count}")
    lab.kubectl("expose", "deployment", "idle", "--port=80")
    wait_for(lambda: time.sleep(1) or get(lab, "deployment", "idle")["status"].get("readyReplicas") == count, "the pods", 600)
    time.sleep(SETTLE_S)
    return memory_mb(lab)


def autoscaler_reactions_s(lab, rounds):
    """Returns the times from the start of the load in a pod to the change of its Deployment's `replicas`."""
    replicas = lambda: time.sleep(0.2) or get(lab, "deployment", "elastic")["spec"]["replicas"]
    reactions = []
    for number in range(rounds):
        lab.kubectl("apply", "-f", "-", input=AUTOSCALED)
        lab.kubectl("rollout", "status", "deployment/elastic", "--timeout=90s")
        pod = get(lab, "pods", "-l", "app=elastic")["items"][0]["metadata"]["name"]
        wait_for(lambda: time.sleep(1) or lab.kubectl("top", "pod", pod), "the pod's metrics", 120)
        # Each round starts at another point of the sampling period.
        time.sleep(RESCALE_INTERVAL_S + 1.7 * number)
        if replicas() != 1:
            raise RuntimeError("the Deployment was scaled up without load")
        started = time.monotonic()
        exec_in(lab, pod, "touch", "/tmp/busy")
        wait_for(lambda: replicas() == 2, "the second replica", 120)
        reactions.append(round(time.monotonic() - started, 1))
        lab.kubectl("delete", "hpa/elastic", "deployment/elastic", "--cascade=foreground")
    return reactions


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tripod", help="path to the binary")
    parser.add_argument("--kubectl", default=ROOT / "target/tools/kubectl/bin/kubectl")
    parser.add_argument("--pods", type=int, default=50, choices=range(1, 101), metavar="1..100")
    parser.add_argument("--rounds", type=int, default=3, help="how often the autoscaler is measured")
    args = parser.parse_args()
    with single_node(args.tripod, args.kubectl) as lab:
        report = {"idle_memory_mb": memory_mb(lab), "autoscaler_reaction_s": autoscaler_reactions_s(lab, args.rounds)}
        report |= {"pods": args.pods, "memory_mb": memory_with_pods(lab, args.pods)}
        print(json.dumps(report))


if __name__ == "__main__":
    main()
