#!/usr/bin/env python3
"""Installs one directory of manifests with kubectl on kube-apiserver (A) and Tripod (B), and compares the outcome."""

import collections
import json
import os
import pathlib
import subprocess
import sys
import time
import urllib.parse

import compare
from diff import is_excepted, read_objects
from server import Server

DEFINITIONS = ("Namespace", "CustomResourceDefinition")
# These send requests to the bundle's own pods, which do not run here.
CALLBACKS = ("MutatingWebhookConfiguration", "ValidatingWebhookConfiguration", "APIService")
# kube-apiserver loads webhooks in the background, and does not report when it is done.
WEBHOOK_DELAY_S = 2
KUBECTL_TIMEOUT_S = 600


class Install:
    def __init__(self, kubectl):
        self.kubectl, self.configs = kubectl, (os.environ["A"], os.environ["B"])
        self.differences = []

    def run(self, config, *arguments, text=None):
        command = [self.kubectl, "--kubeconfig", config, "--cache-dir", f"{config}.cache", *arguments]
        return subprocess.run(command, input=text, capture_output=True, text=True, timeout=KUBECTL_TIMEOUT_S, check=False)

    def apply(self, step, objects):
        """Applies the objects to both servers. Returns how many of them both reject."""
        if not objects:
            return 0
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        results = [self.run(config, "apply", "--server-side", "--field-manager=one", "-f", "-", text=text) for config in self.configs]
        a, b = (collections.Counter(line.split()[0] for line in result.stdout.splitlines()) for result in results)
        self.differences += [f"strict {name} ({step})" for name in a - b] + [f"lax {name} ({step})" for name in b - a]
        for side, result in zip("AB", results):
            errors = [line for line in result.stderr.splitlines() if not line.startswith("Warning:")]
            for line in errors if a != b else errors[:1]:
                print(f"    {step}, {side}: {line:.300}")
        return len(objects) - (a | b).total()

    def wait_until_established(self):
        for side, config in zip("AB", self.configs):
            result = self.run(config, "wait", "--for=condition=Established", "--timeout=120s", "--all", "customresourcedefinitions")
            if result.returncode:
                self.differences.append(f"not established on {side}: {result.stderr:.300}")

    def compare_stored(self, objects):
        servers = [Server(config) for config in self.configs]
        for obj in objects:
            kind, name = obj["kind"], obj["metadata"]["name"]
            path = servers[0].collection(obj, obj["metadata"].get("namespace", "default"))
            if not path:
                continue
            responses = [server.call("GET", f"{path}/{urllib.parse.quote(name, safe='')}") for server in servers]
            for verdict, field, detail in compare.judge(*responses):
                # A controller fills these in, and only B has controllers.
                is_aggregated = "aggregationRule" in obj and field == "rules"
                if not is_aggregated and not is_excepted(verdict, compare.group(kind, field), detail):
                    self.differences.append(f"{verdict} {kind}/{name} {field}: {detail}")


def main(kubectl, directory):
    directory = pathlib.Path(directory)
    objects = [obj for _, obj in read_objects(directory)]
    if not objects:
        print(f"failed to find manifests in {directory}", file=sys.stderr)
        return 2
    # A rendered chart leaves its namespace to the installer.
    names = {obj["metadata"].get("namespace") or "default" for obj in objects}
    names -= {obj["metadata"]["name"] for obj in objects if obj["kind"] == "Namespace"}
    namespaces = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in sorted(names)]
    install = Install(kubectl)
    install.apply("namespaces", namespaces)
    rejected = install.apply("definitions", [obj for obj in objects if obj["kind"] in DEFINITIONS])
    if any(obj["kind"] == "CustomResourceDefinition" for obj in objects):
        install.wait_until_established()
    rejected += install.apply("objects", [obj for obj in objects if obj["kind"] not in DEFINITIONS + CALLBACKS])
    rejected += install.apply("callbacks", [obj for obj in objects if obj["kind"] in CALLBACKS])
    time.sleep(WEBHOOK_DELAY_S)
    rejected_again = install.apply("again", objects)
    install.compare_stored(objects)
    for difference in install.differences:
        print(f"    {difference}")
    print(f"{directory.name}: {len(objects)} objects, {rejected} rejected by both ({rejected_again} when applied again), "
          f"{len(install.differences)} differences")
    return 1 if install.differences else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
