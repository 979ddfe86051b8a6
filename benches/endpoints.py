#!/usr/bin/env python3
"""Measures how soon an endpoint change affects traffic on a node with many Services. Requires root and scripts/setup.sh.

  benches/endpoints.py [--tripod target/release/tripod] [--services 5000] [--changes 50]

Each Service has three endpoints. One more is switched back and forth between two pods. The time runs from just before
the request that changes its EndpointSlice until a new connection from the node has been answered by the other pod.
"""

import argparse
import http.client
import json
import math
import pathlib
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

REPOSITORY = pathlib.Path(__file__).resolve().parents[1]
sys.dont_write_bytecode = True
sys.path.insert(0, str(REPOSITORY / "tests/system/nodes"))

from lab import single_node, wait_for  # noqa: E402
from networking import pod, tenant  # noqa: E402

NAMESPACE, PROXY_PORT = "measured", 8001
SERVICES_PER_NAMESPACE = 250
PROBE_INTERVAL_S, CHANGE_INTERVAL_S, TIMEOUT_S = 0.002, 0.5, 300


def api(method, path, body):
    connection = http.client.HTTPConnection("127.0.0.1", PROXY_PORT, timeout=TIMEOUT_S)
    connection.request(method, path, json.dumps(body), {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"})
    response = connection.getresponse()
    if response.status >= 300:
        raise RuntimeError(f"{method} {path}: {response.read()}")
    return json.load(response)


def slices(namespace):
    return f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"


def create_service(namespace, name, addresses):
    """Creates a Service and its EndpointSlice, and returns its cluster IP."""
    service = api("POST", f"/api/v1/namespaces/{namespace}/services", {
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}})
    api("POST", slices(namespace), {
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"name": "", "port": 80}], "endpoints": [{"addresses": [address]} for address in addresses]})
    return service["spec"]["clusterIP"]


def wait_for_responder(cluster_ip, address):
    """Opens connections to the Service until the pod at `address` answers one."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            connection = http.client.HTTPConnection(cluster_ip, timeout=1)
            connection.request("GET", "/address")
            if connection.getresponse().read().decode().strip() == address:
                return
        except OSError:
            pass
        time.sleep(PROBE_INTERVAL_S)
    raise TimeoutError(f"{cluster_ip} did not lead to {address}")


def measure(count, changes, addresses):
    """Runs on the node. Prints the distribution of the delay."""
    for index in range(math.ceil(count / SERVICES_PER_NAMESPACE)):
        api("POST", "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": f"load-{index}"}})
    idle = lambda index: create_service(f"load-{index // SERVICES_PER_NAMESPACE}", f"idle-{index}", [f"10.244.{subnet}.{2 + index % 250}" for subnet in (200, 201, 202)])
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(idle, range(count)))
    cluster_ip, delays_ms = create_service(NAMESPACE, "switched", addresses[:1]), []
    wait_for_responder(cluster_ip, addresses[0])
    loaded = len(re.findall(r"goto cluster-", subprocess.check_output(["nft", "list", "map", "ip", "tripod", "services"], text=True)))
    if loaded <= count:
        raise RuntimeError(f"the node serves only {loaded} Services")
    for change in range(1, changes + 1):
        time.sleep(CHANGE_INTERVAL_S)
        address, started = addresses[change % 2], time.monotonic()
        api("PATCH", f"{slices(NAMESPACE)}/switched", {"endpoints": [{"addresses": [address]}]})
        wait_for_responder(cluster_ip, address)
        delays_ms.append((time.monotonic() - started) * 1000)
    percentile = lambda share: sorted(delays_ms)[math.ceil(share * changes) - 1]
    print(f"{count} Services, {changes} changes: median {percentile(0.5):.0f} ms, p90 {percentile(0.9):.0f} ms, maximum {percentile(1):.0f} ms")


def print_memory(lab, when):
    node = lab.machines["a"]
    status = node.sh(f"cat /proc/{node.run('pgrep', '-of', f'^{lab.tripod} node ').stdout.strip()}/status")
    total, anonymous, peak = (int(re.search(rf"{field}:\s*(\d+)", status)[1]) * 1024 / 1e6 for field in ("VmRSS", "RssAnon", "VmHWM"))
    print(f"agent {when}: {total:.0f} MB resident, of which {anonymous:.0f} MB anonymous; peak {peak:.0f} MB", flush=True)


def run(lab, options):
    node = lab.machines["a"]
    node.start("proxy", lab.kubectl_path, "--kubeconfig", lab.kubeconfig, "proxy", f"--port={PROXY_PORT}")
    wait_for(lambda: node.sh(f"ss -Hltn sport = :{PROXY_PORT}"), "kubectl proxy")
    with tenant(lab, NAMESPACE) as t:
        t.run(*(pod(name, "a", name, "hostname -i > /www/address; exec httpd -f -h /www") for name in ("blue", "green")))
        print_memory(lab, "before")
        node.run(sys.executable, pathlib.Path(__file__).resolve(), f"--services={options.services}", f"--changes={options.changes}",
                 "--on-node", t.ip("blue"), t.ip("green"), capture_output=False, timeout=3600)
        print_memory(lab, "after")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tripod", default=REPOSITORY / "target/release/tripod")
    parser.add_argument("--kubectl", default=REPOSITORY / "target/tools/kubectl/bin/kubectl")
    parser.add_argument("--services", type=int, default=5000)
    parser.add_argument("--changes", type=int, default=50)
    parser.add_argument("--on-node", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_node:
        return measure(options.services, options.changes, options.on_node)
    with single_node(options.tripod, options.kubectl) as lab:
        run(lab, options)


if __name__ == "__main__":
    main()
