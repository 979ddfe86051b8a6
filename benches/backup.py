#!/usr/bin/env python3
"""Measures how much a running backup adds to p99 put latency.

Starts three members on loopback with a backup directory on the same disk, and stores some data. Clients
then put to the leader at a fixed rate while scheduled backups start and finish. A put belongs to the
"backup" phase if the backup's temporary file exists when it is sent, so the two phases alternate.

Usage: benches/backup.py TRIPOD [--seconds 120] [--data-mib 64] [-- SERVE FLAGS]
"""

import argparse
import base64
import http.client
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "tests/support"))
import harness  # noqa: E402

MEMBERS = 3
# The default of --backup-bytes-per-second. A backup to a directory processes its size three times.
BACKUP_MIB_PER_SECOND = 16


def call(connection, path, body):
    connection.request("POST", path, json.dumps(body))
    response = connection.getresponse()
    text = response.read()
    if response.status != 200:
        raise OSError(f"{path}: {response.status} {text[:200]}")
    return json.loads(text)


def pair(key, size):
    return {"key": base64.b64encode(key.encode()).decode(), "value": base64.b64encode(os.urandom(size)).decode()}


def connect(port):
    return http.client.HTTPConnection("127.0.0.1", port, timeout=30)


def start(args, work, ports, interval):
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    peers = {f"m{index}": urls[MEMBERS + index] for index in range(MEMBERS)}
    for name, client in zip(peers, urls):
        yield subprocess.Popen([
            args.tripod, "serve", *harness.member_flags(name, f"{work}/{name}", client, peers), "--log-level=error",
            f"--backup-target={work}/backups", f"--backup-interval={interval}s", "--backup-keep=2", *args.flags,
        ])


def find_leader(ports):
    for _ in range(300):
        for port in ports:
            try:
                status = call(connect(port), "/v3/maintenance/status", {})
            except OSError:
                continue
            if status.get("leader") == status["header"]["member_id"]:
                return port
        time.sleep(0.1)
    sys.exit("no leader was elected")


def measure(args, port, backups):
    """Returns the latencies in seconds of each phase, as (is_backup, latencies), in order."""
    phases, errors = [(False, [])], []
    deadline = time.monotonic() + args.seconds

    def client(number):
        connection, period = connect(port), args.clients / args.rate
        body, due = pair(f"load/{number}", 256), time.monotonic() + number / args.rate
        try:
            while due < deadline:
                time.sleep(max(0, due - time.monotonic()))
                latencies, sent = phases[-1][1], time.monotonic()
                call(connection, "/v3/kv/put", body)
                latencies.append(time.monotonic() - sent)
                due = max(due + period, time.monotonic())
        except OSError as error:
            errors.append(error)

    threads = [threading.Thread(target=client, args=(number,)) for number in range(args.clients)]
    for thread in threads:
        thread.start()
    while time.monotonic() < deadline:
        is_backup = os.path.isdir(backups) and any(name.endswith(".part") for name in os.listdir(backups))
        if is_backup != phases[-1][0]:
            phases.append((is_backup, []))
        time.sleep(0.02)
    for thread in threads:
        thread.join()
    if errors:
        sys.exit(f"a put failed: {errors[0]}")
    # The first phase includes the flush of the initial data.
    return [phase for phase in phases[1:] if len(phase[1]) >= 100]


def percentile_ms(latencies, percent):
    return statistics.quantiles(latencies, n=100)[percent - 1] * 1000


def report(phases):
    names = {False: "idle", True: "backup"}
    for is_backup, latencies in phases:
        print(f"  {names[is_backup]:6} {len(latencies):6} puts, p99 {percentile_ms(latencies, 99):6.2f} ms")
    p99 = {}
    for kind, name in names.items():
        latencies = [latency for is_backup, phase in phases if is_backup == kind for latency in phase]
        if not latencies:
            sys.exit(f"no {name} phase was measured; raise --seconds or --interval")
        p99[kind] = percentile_ms(latencies, 99)
        print(f"{name}: {len(latencies)} puts, p50 {percentile_ms(latencies, 50):.2f} ms, p99 {p99[kind]:.2f} ms")
    print(f"a running backup changes p99 by {(p99[True] / p99[False] - 1) * 100:+.0f} %")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("tripod", help="path of the binary")
    parser.add_argument("flags", nargs="*", help="more flags for each member, after --")
    parser.add_argument("--seconds", type=int, default=120, help="duration of the load")
    parser.add_argument("--data-mib", type=int, default=64, help="initial data, in values of 1 KiB")
    parser.add_argument("--interval", type=int, help="seconds between backups; by default, half of the time is idle")
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--rate", type=int, default=800, help="puts per second of all clients")
    parser.add_argument("--dir", default="target/bench-data", help="parent of the data and the backups")
    args = parser.parse_intermixed_args()
    size_mib = args.data_mib * 1.4 + args.rate * args.seconds * 320 / 2**21
    interval = args.interval or 2 + round(2 * 3 * size_mib / BACKUP_MIB_PER_SECOND)
    os.makedirs(args.dir, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.dir) as work:
        ports, members = [harness.port() for _ in range(2 * MEMBERS)], []
        try:
            members.extend(start(args, work, ports, interval))
            connection = connect(find_leader(ports[:MEMBERS]))
            for batch in range(args.data_mib * 8):
                puts = [{"request_put": pair(f"data/{batch}/{index}", 1024)} for index in range(128)]
                call(connection, "/v3/kv/txn", {"success": puts})
            print(f"{args.data_mib} MiB stored; {args.rate} puts/s for {args.seconds} s, a backup every {interval} s")
            report(measure(args, find_leader(ports[:MEMBERS]), f"{work}/backups"))
            if not any(name.endswith(".db") for name in os.listdir(f"{work}/backups")):
                sys.exit("no backup succeeded")
        finally:
            for member in members:
                member.kill()
                member.wait()


if __name__ == "__main__":
    main()
