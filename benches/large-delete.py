#!/usr/bin/env python3
"""Measures how long deleting many keys at once stalls other writes. Works with Tripod and with etcd.

  benches/large-delete.py [--server target/release/tripod] [--keys 1000000]

Each scenario fills a new single-member cluster with 256-byte values in random key order. One client then puts a key in
a loop while another deletes. The stall is the slowest put from the start of the delete until 3 s after its end.
Tripod's --max-delete-keys is turned off.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

REPOSITORY = pathlib.Path(__file__).resolve().parents[1]
sys.path.insert(0, str(REPOSITORY / "tests/support"))
import harness  # noqa: E402

PUTS_PER_TXN = 2000
LEASE = 7


def encode(text):
    return base64.b64encode(text.encode()).decode()


RANGE = {"key": encode("/registry/pods/"), "range_end": encode("/registry/pods0")}


def connect(port):
    return http.client.HTTPConnection("127.0.0.1", port, timeout=60)


def call(connection, path, body):
    connection.request("POST", f"/v3/{path}", body if isinstance(body, str) else json.dumps(body))
    response = connection.getresponse()
    text = response.read()
    if response.status != 200:
        raise ConnectionError(f"{path}: status {response.status}: {text.decode()}")
    return json.loads(text)


@contextlib.contextmanager
def member(server):
    """Runs a member and yields its client port."""
    port, peer_port = harness.port(), harness.port()
    client, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}"
    parent = REPOSITORY / "target/bench-data"
    parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent) as data:
        process = subprocess.Popen(
            [server, *([] if server.name == "etcd" else ["serve"])]
            + harness.member_flags("a", f"{data}/a", client, {"a": peer})
            + [f"--max-txn-ops={PUTS_PER_TXN}", "--log-level=error"],
            env=os.environ | {"ETCD_MAX_DELETE_KEYS": "0"},
        )
        try:
            for _ in range(300):
                with contextlib.suppress(OSError):
                    call(connect(port), "kv/put", {"key": encode("probe")})
                    break
                time.sleep(0.1)
            yield port
        finally:
            process.kill()
            process.wait()


def fill(connection, keys, lease):
    numbers, value = list(range(keys)), encode("v" * 256)
    random.Random(1).shuffle(numbers)
    for first in range(0, keys, PUTS_PER_TXN):
        names = (encode(f"/registry/pods/default/{number:09}") for number in numbers[first : first + PUTS_PER_TXN])
        puts = ",".join(f'{{"request_put":{{"key":"{name}","value":"{value}","lease":{lease}}}}}' for name in names)
        call(connection, "kv/txn", f'{{"success":[{puts}]}}')


def measure(port, keys, lease, watched):
    """Returns the duration of the delete and of the slowest put, in seconds."""
    connection, watch = connect(port), connect(port)
    call(connection, "lease/grant", {"ID": LEASE, "TTL": 3600})
    fill(connection, keys, lease)
    if watched:
        watch.request("POST", "/v3/watch", json.dumps({"create_request": watched}))
        events = watch.getresponse()
        events.readline()

    def delete():
        start = time.monotonic()
        call(connect(port), *(("lease/revoke", {"ID": lease}) if lease else ("kv/deleterange", RANGE)))
        took = time.monotonic() - start
        time.sleep(3)
        return took

    stall = 0
    with ThreadPoolExecutor() as pool:
        deleting = pool.submit(delete)
        while not deleting.done():
            start = time.monotonic()
            call(connection, "kv/put", {"key": encode("probe")})
            stall = max(stall, time.monotonic() - start)
    if call(connection, "kv/range", {**RANGE, "count_only": True}).get("count"):
        raise SystemExit("the delete left keys behind")
    return deleting.result(), stall


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", type=pathlib.Path, default=REPOSITORY / "target/release/tripod")
    parser.add_argument("--keys", type=int, default=1_000_000)
    arguments = parser.parse_args()
    for name, lease, watched in [
        ("range delete, other keys watched", 0, {"key": encode("other")}),
        ("range delete, range watched", 0, RANGE),
        ("lease revocation, other keys watched", LEASE, {"key": encode("other")}),
    ]:
        with member(arguments.server.resolve()) as port:
            took, stall = measure(port, arguments.keys, lease, watched)
        print(f"{name}: {arguments.keys} keys in {took * 1e3:.0f} ms, slowest put {stall * 1e3:.0f} ms", flush=True)


if __name__ == "__main__":
    main()
