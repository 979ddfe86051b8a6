#!/usr/bin/env python3
"""Runs the three-center deployment for an hour with writes, pod churn, faults and backups.

    sudo scripts/soak.py target/release/tripod [--minutes 60] [--dir DIR]

Passes if every acknowledged write is found on every member, backups kept being taken, and the memory, disk space and
file descriptors of members and agents have leveled off. Everything runs in new network, PID and mount namespaces.
DIR keeps the logs and samples.csv. Needs the tools from scripts/setup.sh.
"""

import argparse
import base64
import collections
import csv
import http.client
import itertools
import json
import os
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
EXAMPLES = REPOSITORY / "examples/three-center"
MEMBERS = {"p1": "10.81.1.1", "p2": "10.81.1.2", "d1": "10.81.2.1", "d2": "10.81.2.2",
           "r1": "10.81.3.1", "r2": "10.81.3.2", "r3": "10.81.3.3"}
# A restart would hide a leak, so p1, p2, r1 and r2 are never killed.
FAULTS = [("production", "partition"), ("recovery", "kill"), ("beijing", "partition"), ("production", "pause"),
          ("r3", "kill"), ("recovery", "partition"), ("remote", "pause")]
FAULT_SECONDS, ROUND_SECONDS, SAMPLE_SECONDS, RECOVERY_SECONDS = 25, 120, 15, 300
BACKUP_SECONDS, BACKUPS_KEPT = 120, 3
# The member and the durability of each writer.
WRITERS = [("p1", "site"), ("p2", "quorum"), ("d1", "quorum"), ("r1", "site")]
WRITES_PER_SECOND, VALUE_BYTES = 10, 2048
# The peak of the last third may exceed that of the middle third by this factor plus a constant for noise. The first
# third is the warm-up, in which history, logs and backups reach their retention limits.
GROWTH_FACTOR = 1.1
NOISE = {"memory MiB": 4, "disk MiB": 16, "descriptors": 8}


def run(*command, stdin=None, check=True):
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=RECOVERY_SECONDS)
    if check and result.returncode:
        raise OSError(f"{' '.join(command)}: {result.stdout}{result.stderr}")
    return result.stdout


def retry(action):
    """Calls `action` until it does not fail, for at most RECOVERY_SECONDS."""
    deadline = time.monotonic() + RECOVERY_SECONDS
    while True:
        try:
            return action()
        except (OSError, http.client.HTTPException):
            if time.monotonic() > deadline:
                raise
            time.sleep(2)


def encode(text):
    return base64.b64encode(text.encode()).decode()


class Store:
    """A connection to one member's JSON gateway, with the application certificate."""

    def __init__(self, member):
        directory = Path("tripod-centers/application")
        context = ssl.create_default_context(cafile=directory / "ca.pem")
        context.load_cert_chain(directory / "member.pem", directory / "member-key.pem")
        self.connection = http.client.HTTPSConnection(MEMBERS[member], 2379, timeout=20, context=context)

    def call(self, method, body, durability="quorum"):
        try:
            self.connection.request("POST", f"/v3/kv/{method}", json.dumps(body), {"Tripod-Durability": durability})
            response = self.connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException):
            self.connection.close()
            raise
        if response.status != 200:
            raise OSError(f"{method}: {response.status} {text[:200]}")
        return json.loads(text)


class Ledger:
    """The acknowledged writes. Each has its own key, and is deleted after the round after next has verified it."""

    def __init__(self):
        self.lock = threading.Lock()
        self.round = 0
        self.revisions = {}  # By key.
        self.acknowledged = self.failed = 0
        self.lost = set()

    def write(self, member, durability, stop):
        store = Store(member)
        for number in itertools.count():
            if stop.wait(1 / WRITES_PER_SECOND):
                return
            # One write in a hundred is small and stays until the end.
            is_kept = number % 100 == 0
            key = f"soak/{'kept' if is_kept else f'{self.round:04}'}/{member}/{number}"
            value = base64.b64encode(os.urandom(8 if is_kept else VALUE_BYTES)).decode()
            try:
                response = store.call("put", {"key": encode(key), "value": value}, durability)
            except (OSError, http.client.HTTPException):
                with self.lock:
                    self.failed += 1
                continue
            with self.lock:
                self.revisions[key] = int(response["header"]["revision"])
                self.acknowledged += 1

    def verify(self):
        with self.lock:
            expected = dict(self.revisions)
        everything = {"key": encode("soak/"), "range_end": encode("soak0"), "keys_only": True, "serializable": True}

        def read(member):
            response = Store(member).call("range", everything)
            if int(response["header"]["revision"]) < max(expected.values()):
                raise OSError(f"{member} has not reached an acknowledged revision")
            return {base64.b64decode(kv["key"]).decode(): int(kv["mod_revision"]) for kv in response.get("kvs", [])}

        for member in MEMBERS:
            found = retry(lambda: read(member))
            self.lost |= {key for key, revision in expected.items() if found.get(key) != revision}

    def next_round(self):
        end = f"soak/{max(self.round - 2, 0):04}"
        with self.lock:
            self.round += 1
            self.revisions = {key: revision for key, revision in self.revisions.items() if key >= end}
        retry(lambda: Store("p1").call("deleterange", {"key": encode("soak/"), "range_end": encode(end)}))


def churn(number):
    """Replaces the application's pods, and a namespace with a Secret and a Job. Checks the previous Secret."""
    if number > 0:
        get = ["kubectl", "-n", f"round-{number - 1}", "get", "secret", "round", "-o", "jsonpath={.data.number}"]
        assert retry(lambda: run(*get)) == encode(str(number - 1)), "a Secret was changed"
        retry(lambda: run("kubectl", "delete", "namespace", f"round-{number - 1}", "--wait=false", "--ignore-not-found"))
    namespace = f"round-{number}"
    container = {"name": "job", "image": "busybox:stable", "command": ["true"], "envFrom": [{"secretRef": {"name": "round"}}]}
    metadata = {"name": "round", "namespace": namespace}
    items = [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"number": str(number)}},
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata,
         "spec": {"completions": 2, "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}},
    ]
    retry(lambda: run("kubectl", "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items})))
    retry(lambda: run("kubectl", "rollout", "restart", "deployment/shop"))


def disk_mib(path):
    return int((run("du", "-xsk", str(path), check=False).split() or [0])[0]) / 1024


def sample():
    """Yields (process or directory, quantity, value)."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            program, command = ((process / "cmdline").read_text().split("\0") + [""])[:2]
            role = {"serve": "member", "node": "agent"}.get(command)
            if role and Path(program).name == "tripod":
                name = f"{role} {(process / 'cwd').readlink().name}"
                # Pages of the executable are shared and reclaimable.
                status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
                yield name, "memory MiB", int(status["RssAnon"].split()[0]) / 1024
                yield name, "descriptors", len(os.listdir(process / "fd"))
        except (OSError, KeyError):
            continue  # The process has exited.
    for member in MEMBERS:
        yield f"member {member}", "disk MiB", disk_mib(f"tripod-centers/{member}/data") + disk_mib(f"tripod-centers/{member}/audit")
        yield f"agent {member}", "disk MiB", disk_mib(f"tripod-centers/{member}/node")
    yield "backups", "disk MiB", disk_mib("backups")


def record_samples(started, samples, backups, stop):
    with open("samples.csv", "w", newline="", buffering=1) as file:
        output = csv.writer(file)
        while not stop.wait(SAMPLE_SECONDS):
            backups.update(path.name for path in Path("backups").glob("*.db"))
            for name, quantity, value in sample():
                seconds = time.monotonic() - started
                samples[name, quantity].append((seconds, value))
                output.writerow([round(seconds), name, quantity, round(value, 1)])


def report_growth(samples, seconds):
    """Prints the peak of each third of the run, and returns the series that still grow."""
    growing = []
    print("\n| Peak of each third | " + " | ".join(NOISE) + " |\n|---" + "|---" * len(NOISE) + "|")
    for name in sorted({name for name, _ in samples}):
        cells = []
        for quantity, noise in NOISE.items():
            series = samples.get((name, quantity), [])
            peaks = [max((value for at, value in series if min(int(3 * at / seconds), 2) == third), default=0) for third in range(3)]
            cells.append(", ".join(f"{peak:.0f}" for peak in peaks) if series else "")
            if peaks[2] > peaks[1] * GROWTH_FACTOR + noise:
                growing.append(f"{name}: {quantity} has not leveled off")
        print(f"| {name} | " + " | ".join(cells) + " |")
    return growing


def soak(minutes):
    run("kubectl", "apply", "-f", str(EXAMPLES / "shop.yaml"))
    run("kubectl", "rollout", "status", "deployment/shop")
    ledger, stop, started = Ledger(), threading.Event(), time.monotonic()
    samples, backups = collections.defaultdict(list), set()
    threads = [threading.Thread(target=ledger.write, args=(*writer, stop), daemon=True) for writer in WRITERS]
    threads.append(threading.Thread(target=record_samples, args=(started, samples, backups, stop), daemon=True))
    for thread in threads:
        thread.start()
    while (round_started := time.monotonic()) < started + 60 * minutes:
        target, fault = FAULTS[ledger.round % len(FAULTS)]
        churn(ledger.round)
        time.sleep(5)  # The fault hits the rollout.
        run("tripod", "center", "fail", target, "--fault", fault)
        time.sleep(FAULT_SECONDS)
        run("tripod", "center", "heal")
        retry(lambda: run("tripod", "center", "status"))
        retry(lambda: run("kubectl", "rollout", "status", "deployment/shop", "--timeout=30s"))
        retry(lambda: run("kubectl", "-n", f"round-{ledger.round}", "wait", "--for=condition=complete", "job/round"))
        ledger.verify()
        print(f"[{time.monotonic() - started:4.0f} s] {fault} of {target}: {ledger.acknowledged} writes acknowledged, "
              f"{ledger.failed} failed, {len(ledger.lost)} lost; {len(backups)} backups", flush=True)
        ledger.next_round()
        time.sleep(max(0, round_started + ROUND_SECONDS - time.monotonic()))
    problems = [f"{thread.name} died" for thread in threads if not thread.is_alive()]
    stop.set()
    for thread in threads:
        thread.join()
    seconds = time.monotonic() - started
    ledger.verify()
    print(retry(lambda: run("tripod", "backup", "verify", "--target", "backups")), end="")
    problems += report_growth(samples, seconds) + [f"lost write: {key}" for key in sorted(ledger.lost)[:20]]
    if len(backups) < seconds // BACKUP_SECONDS // 2:
        problems.append(f"only {len(backups)} backups were taken")
    print(f"\n{seconds / 60:.0f} minutes, {ledger.round} faults and rollouts, {len(backups)} backups, "
          f"{ledger.acknowledged} acknowledged writes, {len(ledger.lost)} lost")
    return problems


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--dir", type=Path, help="a new directory (default: a temporary one)")
    arguments = parser.parse_args()
    if os.getpid() != 2:
        # Python is not the first process of the namespace, because that one must reap orphans.
        unshare = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*unshare, "bash", "-c", '"$@"; exit $?', "bash", sys.executable, *sys.argv])
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    directory = (arguments.dir or Path(tempfile.mkdtemp(prefix="tripod-soak-"))).resolve()
    (directory / "bin").mkdir(parents=True)
    run("cp", str(arguments.binary), str(directory / "bin/tripod"))
    os.chdir(directory)
    print(f"working in {directory}", flush=True)
    os.environ.update(PATH=f"{directory}/bin:{REPOSITORY}/target/tools/kubectl/bin:{os.environ['PATH']}",
                      KUBECONFIG=f"{directory}/tripod-centers/client/kubeconfig", HOME=str(directory))
    example = (EXAMPLES / "city-kubernetes.yaml").read_text().splitlines(keepends=True)
    Path("manifest.yaml").write_text(
        "".join(line for line in example if not line.startswith("tiebreaker:"))
        + f"backup: {{ target: {directory}/backups, interval: {BACKUP_SECONDS}s, keep: {BACKUPS_KEPT}, max-age: 10m }}\n"
        + "audit-log: { maxsize: 1, maxbackup: 2 }\n")
    run("sh", "-c", f"'{EXAMPLES}/busybox-image.sh' > busybox.tar")
    with open("up.log", "w") as log:
        up = subprocess.Popen(["tripod", "center", "up", "manifest.yaml", "--image-archive", "busybox.tar"], stdout=log, stderr=log)
    try:
        retry(lambda: up.poll() is None and run("grep", "Press Ctrl-C", "up.log"))
        problems = soak(arguments.minutes) if up.poll() is None else [Path("up.log").read_text()]
    finally:
        up.send_signal(signal.SIGINT)
        up.wait()
    print("\n".join(problems) or "passed")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
