#!/usr/bin/env python3
"""Measures `tripod migrate`: the load, the lag at etcd's full write rate, and the pause of the cutover. One member each, on this machine.

    benches/migration.py [MEGABYTES] [TRIPOD] [ETCD]      default: 2000, target/release/tripod, Debian's newest etcd
"""

import re
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests/compat/migration"))
from lab import Cluster, Process, until, workspace

megabytes, tripod, etcd = (sys.argv[1:] + [None] * 3)[:3]
keys, tripod = int(megabytes or 2000) * 100, Path(tripod or ROOT / "target/release/tripod").resolve()
etcd = Path(etcd or subprocess.check_output([ROOT / "scripts/install-debian-etcd.sh"], text=True).strip()).resolve()

with workspace():
    source, target = (Cluster(name, command, 1, flags=["--quota-backend-bytes=16000000000"]) for name, command in (("etcd", [etcd]), ("tripod", [tripod, "serve"])))
    bench = [tripod, "bench", f"--endpoints={source.endpoints}", "--warmup=0", "--no-verify", "--clients=256"]
    subprocess.run([*bench, "--sequential", "--value-size=10000", f"--key-space={keys}", f"--total={keys}"], check=True, stdout=subprocess.DEVNULL)
    print(f"etcd has {int(source.client().call('maintenance/status')['dbSize']) / 1e6:.0f} MB")
    flags, started = [f"--from={source.endpoints}", f"--endpoints={target.endpoints}"], time.monotonic()
    follower = Process("migrate", tripod, "migrate", *flags)
    until("the snapshot is loaded", lambda: "following" in follower.log(), 3600)
    print(f"loaded in {time.monotonic() - started:.1f} s")

    before = source.client().revision()
    subprocess.run([*bench, "--duration=15", "--key-space=1000", "--value-size=256"], check=True, stdout=subprocess.DEVNULL)
    lags = [int(lag) for lag in re.findall(r"(\d+) behind", follower.log())]
    print(f"etcd took {(source.client().revision() - before) / 15:.0f} puts/s, and the copy was at most {max(lags)} revisions behind")
    peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{follower.child.pid}/status").read_text())[1]
    print(f"the command used at most {int(peak) / 1000:.0f} MB")
    print(Process("cutover", tripod, "migrate", "cutover", *flags).finish(0, "Cut over").log().splitlines()[-1])
    started = time.monotonic()
    source.client().open("maintenance/hashkv", {}, 600).read()
    print(f"etcd alone hashes its data in {time.monotonic() - started:.1f} s")
