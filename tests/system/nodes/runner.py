"""Runs checks in a lab. Shared by the scripts of this directory."""

import argparse
import concurrent.futures
import json
import shutil
import signal
import sys
import tempfile
import time
import traceback

from lab import Lab


def diagnostics(lab):
    """Yields pod and Event diagnostics after a failed check."""
    for args in (("get", "pods", "-o", "wide"), ("get", "events", "--all-namespaces", "--field-selector=type=Warning", "--sort-by=.lastTimestamp"),
                 ("get", "events", "--sort-by=.lastTimestamp"), ("get", "pods", "--field-selector=status.phase!=Running", "-o", "yaml")):
        try:
            yield from lab.kubectl(*args).splitlines()[-60:]
        except Exception as error:  # the API server may be the cause of the failure
            yield f"{args}: {error}"
    for member in lab.members:
        try:
            # Read from the member's watch cache, which is what the agents see.
            cached = json.loads(lab.kubectl("get", "--raw", "/api/v1/pods?resourceVersion=0", member=member))
            phases = [f"{pod['metadata']['name']} {pod['status'].get('phase')} on {pod['spec'].get('nodeName')}" for pod in cached["items"]]
            yield f"{member} is at {cached['metadata']['resourceVersion']}: {', '.join(phases)}"
        except Exception as error:  # the member may be down
            yield f"{member}: {error}"


def print_logs(lab):
    for machine in lab.machines.values():
        for log in machine.logs:
            print(f"--- tail of {log.name} on {machine.name}", *log.read_text().splitlines()[-15:], sep="\n")


def run_check(lab, check):
    """Runs one check and prints its verdict. Returns a description of the failure, or None."""
    started, failure, details = time.monotonic(), None, []
    try:
        check(lab)
    except Exception as error:  # continue with the remaining checks
        line = next(frame.lineno for frame in reversed(traceback.extract_tb(error.__traceback__)) if frame.name == check.__name__)
        failure = f"{check.__name__}, line {line}: {''.join(traceback.format_exception_only(error))[:3000]}"
        details = [failure, *diagnostics(lab)]
    verdict = f"{'FAILED' if failure else 'ok'} - {check.__doc__} [{check.__name__}, {time.monotonic() - started:.1f} s]"
    print("\n".join([*details, verdict]), flush=True)
    return failure


def main(description, checks, always=(), make_lab=Lab, **lab_options):
    """Parses the command line, starts a lab, runs the selected checks and exits with their result.

    `checks` run in order. An item that is a list of checks runs them concurrently. The checks in `always` run first,
    whichever are selected. `make_lab` is `Lab` or a subclass, and is passed `lab_options`.
    """
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tripod", required=True)
    parser.add_argument("--kubectl", required=True)
    parser.add_argument("--client", help="path to a test binary that uses a standard Kubernetes client")
    parser.add_argument("--keep", action="store_true", help="keep the machines running until Ctrl-C")
    parser.add_argument("checks", nargs="*")
    args = parser.parse_args()
    groups = [item if isinstance(item, list) else [item] for item in checks if item not in always]
    unknown = set(args.checks) - {check.__name__ for group in [always, *groups] for check in group}
    if unknown:
        parser.error(f"unknown checks: {', '.join(sorted(unknown))}")
    groups = [[check for check in group if not args.checks or check.__name__ in args.checks] for group in groups]
    groups = [[check] for check in always] + [group for group in groups if group]
    # Keep the path short, because Unix socket paths have a length limit.
    directory = tempfile.mkdtemp(prefix="tripod-nodes-")
    lab, failed = make_lab(directory + "/lab", args.tripod, args.kubectl, args.client, **lab_options), []
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # run the cleanup below to avoid leaking machines
    pool = concurrent.futures.ThreadPoolExecutor(max(map(len, groups), default=1))
    try:
        started = time.monotonic()
        lab.up()
        print(f"ok - the lab is up [{time.monotonic() - started:.1f} s]", flush=True)
        for group in groups:
            run_all = pool.map if len(group) > 1 else map
            failed += filter(None, run_all(lambda check: run_check(lab, check), group))
        if failed:
            print_logs(lab)
        if args.keep:
            pids = {name: machine.pid for name, machine in lab.machines.items()}
            print(f"{lab.dir} is kept until Ctrl-C; the machines are {pids}: nsenter -t PID -n -m -p", flush=True)
            time.sleep(1e6)
    except KeyboardInterrupt:
        if not args.keep:
            raise
    except Exception:
        print_logs(lab)
        raise
    finally:
        lab.down()
        shutil.rmtree(directory, ignore_errors=True)
    total = sum(map(len, groups))
    # Print the summary last so that it appears in the tail of the log.
    print(f"{total - len(failed)} of {total} checks passed", *failed, sep="\n", flush=True)
    sys.exit(bool(failed))
