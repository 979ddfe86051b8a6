#!/usr/bin/env python3
"""Compares the CPU time per request of the built-in Ingress controller and Traefik. Requires root and scripts/setup.sh.

  benches/ingress.py [--tripod target/release/tripod] [--rounds 5] [--seconds 3]

Both proxies run on one node and forward to the same nginx pod of examples/shop. wrk calls them in turn, over HTTP/1.1
with and without TLS, on 32 connections. Tripod's figure is the CPU time of the whole agent.
"""

import argparse
import base64
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys

REPOSITORY = pathlib.Path(__file__).resolve().parents[1]
TOOLS = REPOSITORY / "target/tools"
sys.dont_write_bytecode = True
sys.path.insert(0, str(REPOSITORY / "tests/system/nodes"))

from lab import NODES, single_node, wait_for  # noqa: E402

HOST = "shop.example.com"
PORTS = {"http": {"tripod": 80, "traefik": 8080}, "https": {"tripod": 443, "traefik": 8443}}


def install_shop(lab):
    """Installs the chart with one web pod and no redirect to HTTPS, and returns the pod's address."""
    wait_for(lambda: lab.kubectl("get", "ingressclass", "tripod"), "the IngressClass")
    lab.machines["lan"].run(TOOLS / "helm/bin/helm", "install", "shop", REPOSITORY / "examples/shop", "--wait",
                            "--set=web.minReplicas=1,web.maxReplicas=1", env={"KUBECONFIG": str(lab.kubeconfig), "HOME": str(lab.dir)})
    lab.kubectl("annotate", "ingress", "shop", "ingress.tripod.io/ssl-redirect-")
    return lab.kubectl("get", "pods", "-l", "app.kubernetes.io/component=web", "-o", "jsonpath={.items[0].status.podIP}")


def start_traefik(lab, backend):
    """Starts Traefik with its defaults, the Ingress's rule and the same certificate."""
    program = TOOLS / "traefik/bin/traefik"
    if not program.exists():
        subprocess.run([REPOSITORY / "scripts/conda.sh", "traefik", TOOLS / "traefik"], check=True)
    print("Traefik", subprocess.check_output([program, "version"], text=True).split()[1])
    for name, value in json.loads(lab.kubectl("get", "secret", "shop-tls", "-o", "json"))["data"].items():
        (lab.dir / name).write_bytes(base64.b64decode(value))
    router = {"rule": f"Host(`{HOST}`)", "service": "web"}
    routers = {"http": {**router, "entryPoints": ["http"]}, "https": {**router, "entryPoints": ["https"], "tls": {}}}
    (lab.dir / "traefik.yaml").write_text(json.dumps({
        "http": {"routers": routers, "services": {"web": {"loadBalancer": {"servers": [{"url": f"http://{backend}:8080"}]}}}},
        "tls": {"certificates": [{"certFile": str(lab.dir / "tls.crt"), "keyFile": str(lab.dir / "tls.key")}]}}))
    lab.machines["a"].start("traefik", program, f"--providers.file.filename={lab.dir}/traefik.yaml", "--global.checkNewVersion=false",
                            *(f"--entryPoints.{scheme}.address=:{ports['traefik']}" for scheme, ports in PORTS.items()))


def cpu_seconds(machine, pid):
    fields = machine.sh(f"cat /proc/{pid}/stat").rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(lab, pid, url, seconds):
    """Returns the microseconds of CPU that the process `pid` of the node spends on each request."""
    before = cpu_seconds(lab.machines["a"], pid)
    output = lab.machines["lan"].run("wrk", "--threads=1", "--connections=32", f"--duration={seconds}s", "--timeout=30s", url).stdout
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"requests failed:\n{output}")
    return (cpu_seconds(lab.machines["a"], pid) - before) * 1e6 / int(re.search(r"(\d+) requests in", output)[1])


def compare(lab, options):
    start_traefik(lab, install_shop(lab))
    node, lan = lab.machines["a"], lab.machines["lan"]
    # wrk takes the TLS server name from the URL. The mount is private to the machine.
    (lab.dir / "hosts").write_text(f"{NODES['a']} {HOST}\n")
    lan.run("mount", "--bind", lab.dir / "hosts", "/etc/hosts")
    for scheme, ports in PORTS.items():
        urls = {proxy: f"{scheme}://{HOST}:{port}/" for proxy, port in ports.items()}
        for url in urls.values():
            wait_for(lambda: "Welcome" in lan.run("curl", "-sS", "--noproxy", "*", "--cacert", lab.dir / "tls.crt", url).stdout, url)
        pids = {"tripod": node.run("pgrep", "-of", f"^{lab.tripod} node ").stdout.strip(), "traefik": node.sh("pgrep -x traefik").strip()}
        rounds = [{proxy: measure(lab, pids[proxy], url, options.seconds) for proxy, url in urls.items()} for _ in range(options.rounds)]
        ratios = [costs["tripod"] / costs["traefik"] for costs in rounds]
        medians = ", ".join(f"{proxy} {statistics.median(costs[proxy] for costs in rounds):.0f} us" for proxy in urls)
        print(f"{scheme}: {medians} of CPU per request; ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tripod", default=REPOSITORY / "target/release/tripod")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3)
    options = parser.parse_args()
    flags = ["--image-gc-high-threshold=100", *(f"--image-archive={TOOLS}/shop-images/{image}.tar" for image in ("nginx", "redis"))]
    with single_node(options.tripod, TOOLS / "kubectl/bin/kubectl", agent_flags=flags) as lab:
        compare(lab, options)


if __name__ == "__main__":
    main()
