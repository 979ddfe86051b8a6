#!/usr/bin/env python3
r"""Installs examples/shop with Helm on two real nodes, then scales, upgrades and disrupts it. Requires root.

  tests/system/nodes/shop.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl \
    --helm target/tools/helm/bin/helm --images target/tools/shop-images

Each step builds on the previous one, so the first failure ends the run. With --keep the machines run until Ctrl-C.
"""

import argparse
import base64
import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time

from lab import NODES, Lab, wait_for
from runner import print_logs
from tools import assert_equal

HERE = pathlib.Path(__file__).resolve().parent
CHART = HERE.parents[2] / "examples/shop"
HOST = "shop.example.com"
WEB = "app.kubernetes.io/component=web"
REDIS_POD = "shop-redis-0"
# Deadline of each wait, in seconds. Other tests may be using the same cores.
DEADLINE = 240
# A small CPU request lets even a starved client overload the pods.
VALUES = "web.cpuRequest=20m,web.maxReplicas=3,web.scaleDownWindowSeconds=5"


class ShopLab(Lab):
    """A lab whose nodes have the shop's images."""

    def __init__(self, directory, args):
        super().__init__(directory, args.tripod, args.kubectl, os.devnull)
        self.helm_path, self.images = pathlib.Path(args.helm).resolve(), pathlib.Path(args.images).resolve()
        self.ca_file = self.dir / "shop.crt"

    def start_agent(self, name, _join_args=None):
        archives = [f"--image-archive={self.images}/{image}.tar" for image in ("nginx", "redis")]
        super().start_agent(name, ["--kubeconfig", self.kubeconfig, *archives])

    def helm(self, *args):
        environment = {"KUBECONFIG": str(self.kubeconfig), "HOME": str(self.dir), "PATH": os.environ["PATH"]}
        self.machines["lan"].run(self.helm_path, *args, "--namespace=shop", "--wait", f"--timeout={DEADLINE}s",
                                 env=environment, timeout=DEADLINE + 60)

    def shop(self, *args, **options):
        return self.kubectl("--namespace=shop", *args, **options)

    def get(self, *args):
        return json.loads(self.shop("get", *args, "-o", "json"))

    def redis(self, *command):
        return self.shop("exec", REDIS_POD, "--", "redis-cli", "-e", *command).strip()

    def curl(self, address, url, *args):
        return self.machines["lan"].run("curl", "-sS", "--fail", "--noproxy", "*", "--max-time", "30", "--cacert", self.ca_file,
                                        "--connect-to", f"::{address}:", *args, url).stdout


def eventually(ready, description):
    """Like `wait_for`, but polls slowly enough to leave the CPU to the cluster."""
    return wait_for(lambda: time.sleep(0.5) or ready(), description, DEADLINE)


def ready_web_pods(lab):
    is_ready = lambda pod: any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))
    items = lab.get("pods", "-l", WEB)["items"]
    return {pod["metadata"]["name"] for pod in items if is_ready(pod) and "deletionTimestamp" not in pod["metadata"]}


@contextlib.contextmanager
def traffic(lab, path, methods, pause):
    """Sends requests through both nodes meanwhile, and fails if any did. Yields a function that returns the distinct
    responses so far, as (pod, first line) pairs."""
    log = lab.dir / "traffic.log"
    command = ["python3", HERE / "traffic.py", HOST, lab.ca_file, path, methods, pause, *NODES.values()]
    with open(log, "w") as out:
        client = subprocess.Popen(lab.machines["lan"].command(*command), stdin=subprocess.PIPE, stdout=out)
    lines = lambda: [line.split("\t") for line in log.read_text().split("\n")[:-1]]
    try:
        yield lambda: {tuple(line[1:]) for line in lines() if line[0] == "200"}
    finally:
        client.communicate(timeout=DEADLINE)
    assert_equal((client.returncode, [line for line in lines() if line[0] != "200"][:10]), (0, []))
    print(f"  {len(lines())} requests, none failed", flush=True)


def install(lab):
    """The chart installs at the Pod Security level `restricted`, and every node serves the shop over HTTPS."""
    eventually(lambda: lab.kubectl("get", "ingressclass", "tripod"), "the IngressClass")
    lab.kubectl("create", "namespace", "shop")
    lab.kubectl("label", "namespace", "shop", "pod-security.kubernetes.io/enforce=restricted")
    lab.helm("install", "shop", CHART, f"--set={VALUES}")
    lab.ca_file.write_bytes(base64.b64decode(lab.get("secret", "shop-tls")["data"]["tls.crt"]))
    addresses = lambda: [entry["ip"] for entry in lab.get("ingress", "shop")["status"]["loadBalancer"].get("ingress", [])]
    eventually(lambda: addresses() == list(NODES.values()), "the addresses of the Ingress")
    for address in NODES.values():
        response = eventually(lambda: lab.curl(address, f"http://{HOST}/", "--location", "-w", "%{url_effective}"), "the front page")
        assert_equal(response, f"Welcome to the shop\nhttps://{HOST}/")
    eventually(lambda: len(ready_web_pods(lab)) == 2, "the minimum number of pods")
    eventually(lambda: ready_web_pods(lab) <= set(lab.redis("smembers", "web-pods").split()), "the web pods to write to Redis")


def scale(lab):
    """The web tier grows under load, the new pod gets requests, and the tier shrinks afterwards."""
    replicas = lambda: lab.get("deployment", "shop-web")["spec"]["replicas"]
    with traffic(lab, "/catalog", "GET", 0.01) as responses:
        eventually(lambda: replicas() == 3, "the autoscaler to add a pod")
        eventually(lambda: len({pod for pod, _ in responses()}) >= 3, "responses from three pods")
    eventually(lambda: replicas() == 2, "the autoscaler to remove a pod")


def rolling_update(lab):
    """No request fails during an upgrade, not even a POST, which the Ingress does not repeat."""
    old = {pod["metadata"]["name"] for pod in lab.get("pods", "-l", WEB)["items"]}
    with traffic(lab, "/", "GET,POST", 0.05) as responses:
        eventually(lambda: "Welcome to the shop" in {text for _, text in responses()}, "a response of the old release")
        lab.helm("upgrade", "shop", CHART, f"--set={VALUES},web.banner=Sale")
        eventually(lambda: not any(name in lab.shop("get", "pods", "-o", "name") for name in old), "deletion of the old pods")
        eventually(lambda: "Sale" in {text for _, text in responses()}, "a response of the new release")


def node_reboot(lab):
    """Redis keeps its keys when its node loses power, and the node serves the shop again."""
    assert_equal(lab.redis("set", "order:1", "two teapots"), "OK")
    run_id = lambda: next(line for line in lab.redis("info", "server").splitlines() if line.startswith("run_id:"))
    before, node = run_id(), lab.get("pod", REDIS_POD)["spec"]["nodeName"]
    lab.machines[node].kill()
    # The kernel removes the link of a dead namespace in the background.
    lab.machines["lan"].run("ip", "link", "delete", f"to-{node}", check=False)
    eventually(lambda: f"to-{node}" not in lab.machines["lan"].sh("ip link"), "the node's link to disappear")
    lab.boot(node)
    lab.start_agent(node)
    eventually(lambda: run_id() != before, "a new Redis process")
    assert_equal(eventually(lambda: lab.redis("get", "order:1") + "\n", "Redis to load its data"), "two teapots\n")
    eventually(lambda: lab.curl(NODES[node], f"https://{HOST}/") == "Sale\n", "the front page")


def network_policy(lab):
    """Pods of another namespace cannot reach Redis from any node, until the policies are deleted."""
    strangers = [f"stranger-{node}" for node in NODES]
    for name, node in zip(strangers, NODES):
        overrides = json.dumps({"spec": {"nodeName": node}})
        lab.kubectl("run", name, "--image=redis:7.0", f"--overrides={overrides}", "--command", "--", "sleep", "3600")
    ping = lambda pod: lab.kubectl("exec", pod, "--", "sh", "-c", "timeout 3 redis-cli -h shop-redis.shop ping; echo tried")
    for pod in strangers:
        # The -T option crashes Debian's BusyBox wget.
        eventually(lambda: lab.kubectl("exec", pod, "--", "timeout", "10", "wget", "-qO-", "http://shop-web.shop/") == "Sale\n", "the open port")
        eventually(lambda: lab.kubectl("exec", pod, "--", "nslookup", "-type=a", "shop-redis.shop.svc.cluster.local"), "Redis' name")
        assert_equal(ping(pod), "tried\n")
    lab.shop("delete", "networkpolicy", "--all")
    for pod in strangers:
        eventually(lambda: "PONG" in ping(pod), "access without the policies")


def print_diagnostics(lab):
    for args in (("get", "nodes,pods,pvc,hpa,ingress", "-A", "-o", "wide"), ("get", "events", "-A", "--sort-by=.lastTimestamp"),
                 ("logs", "--namespace=shop", "-l", "app.kubernetes.io/instance=shop", "--all-containers", "--prefix", "--tail=5")):
        with contextlib.suppress(Exception):  # the API server may be the cause of the failure
            print(*lab.kubectl(*args, check=False).stdout.splitlines()[-60:], sep="\n")
    print_logs(lab)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("--tripod", "--kubectl", "--helm"):
        parser.add_argument(name, required=True)
    parser.add_argument("--images", required=True, help="output directory of examples/shop/images.sh")
    parser.add_argument("--keep", action="store_true")
    args = parser.parse_args()
    directory = tempfile.mkdtemp(prefix="tripod-shop-")
    lab = ShopLab(directory + "/lab", args)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # run the cleanup below to avoid leaking machines
    try:
        lab.up()
        for step in (install, scale, rolling_update, node_reboot, network_policy):
            started = time.monotonic()
            step(lab)
            print(f"ok - {step.__doc__} [{step.__name__}, {time.monotonic() - started:.1f} s]", flush=True)
    except Exception as error:
        print_diagnostics(lab)
        print(f"FAILED - {error}", flush=True)
        raise
    finally:
        try:
            if args.keep:
                pids = {name: machine.pid for name, machine in lab.machines.items()}
                print(f"{lab.dir} is kept until Ctrl-C; the machines are {pids}: nsenter -t PID -n -m -p", flush=True)
                signal.pause()
        finally:
            lab.down()
            shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
