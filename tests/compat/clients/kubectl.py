#!/usr/bin/env python3
"""Runs kubectl against a cluster and checks that the cluster behaves like Kubernetes.

Usage: kubectl.py --kubeconfig FILE [--kubectl PATH] [--jobs N] [--list] [NAME ...]

Each check is a function in kubectl_checks/ and runs in its own namespace. NAME selects checks by prefix; by default all
of them run. Exits with 1 if any check fails. Requires only the Python standard library.
"""
import argparse
import concurrent.futures
import os
import pathlib
import sys
import tempfile
import time
import traceback

from kubectl_checks import CHECKS
from kubectl_checks.kube import Kube


def run_check(name, function, options, directory):
    """Runs one check in its own namespace. Returns the failure message, or None on success."""
    home = pathlib.Path(directory, name)
    home.mkdir()
    namespace = "check-" + name.replace("_", "-")[:50]
    kube = Kube(options.kubectl, options.kubeconfig, namespace, home, cache=pathlib.Path(directory, "cache"))
    started = time.monotonic()
    failure = None
    try:
        kube("create", "namespace", namespace)
        function(kube)
    except Exception as error:  # Any exception fails the check.
        frames = traceback.extract_tb(error.__traceback__)
        lines = [f"{pathlib.Path(frame.filename).name}:{frame.lineno}: {frame.line}" for frame in frames[1:]]
        failure = "\n".join([*lines, f"{type(error).__name__}: {error}"])
    finally:
        kube.run("delete", "namespace", namespace, "--wait=false", "--ignore-not-found")
    print(f"{'FAIL' if failure else 'ok  '} {name} ({time.monotonic() - started:.1f} s)", flush=True)
    if failure:
        print("     " + failure.replace("\n", "\n     "), flush=True)
    return failure


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kubectl", default="kubectl", help="path to the kubectl binary")
    parser.add_argument("--kubeconfig", default=os.environ.get("KUBECONFIG"), help="path to an admin kubeconfig")
    parser.add_argument("--jobs", type=int, default=8, help="number of checks to run in parallel")
    parser.add_argument("--list", action="store_true", help="list the checks and exit")
    parser.add_argument("names", nargs="*")
    options = parser.parse_args()
    selected = {
        name: function
        for name, function in CHECKS.items()
        if not options.names or any(name.startswith(prefix) for prefix in options.names)
    }
    if options.list or not selected:
        print("\n".join(f"{name}: {function.__doc__}" for name, function in CHECKS.items()))
        return 0 if options.list else 2
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="kubectl-checks-") as directory:
        with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
            tasks = {name: pool.submit(run_check, name, function, options, directory) for name, function in selected.items()}
        failed = [name for name, task in tasks.items() if task.result()]
    seconds = time.monotonic() - started
    print(f"{len(selected) - len(failed)} of {len(selected)} checks passed in {seconds:.0f} s", flush=True)
    if failed:
        print("failed: " + " ".join(failed))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
