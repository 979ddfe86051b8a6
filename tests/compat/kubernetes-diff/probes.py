"""Runs the same probes against kube-apiserver (A) and Tripod (B), and reports where their results differ."""

import concurrent.futures
import json
import os
import re
import sys
import time

import compare
from diff import EXCEPTIONS
from server import Server

SERVERS = [Server(os.environ["A"]), Server(os.environ["B"])]
# Most of the time goes to waiting for watches to end.
THREADS = 48


def scrub(value):
    """Replaces the values that a server generates."""
    text = json.dumps(value)
    for pattern, word in compare.GENERATED:
        text = re.sub(pattern, word, text)
    return json.loads(text)


class Report:
    def __init__(self, area):
        self.started = time.monotonic()
        self.area, self.compared, self.excepted, self.different = area, 0, 0, 0

    def compare(self, name, a, b):
        if a.get("status") != b.get("status"):
            a, b = ({"status": result.get("status")} for result in (a, b))
        found = [f"{self.area} {name} -> {field}: {detail}" for field, detail in compare.differences(a, b)]
        unexplained = [line for line in found if not any(exception.match(line) for exception in EXCEPTIONS)]
        self.compared += 1
        self.excepted += bool(found) and not unexplained
        self.different += bool(unexplained)
        for line in unexplained[:3]:
            print(line)

    def run(self, probes):
        """Compares the results of each probe, a function of a server. They run concurrently."""
        with concurrent.futures.ThreadPoolExecutor(THREADS) as pool:
            started = {name: [pool.submit(probe, server) for server in SERVERS] for name, probe in probes.items()}
            for name, results in started.items():
                a, b = (scrub(result.result()) for result in results)
                self.compare(name, a, b)

    def finish(self):
        print(f"{self.area}: {self.compared} compared, {self.excepted} excepted, {self.different} different, in {time.monotonic() - self.started:.0f} s")
        sys.exit(self.different > 0 or self.compared == 0)
