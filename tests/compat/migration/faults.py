#!/usr/bin/env python3
"""Disturbs migrations at every step: faults.py TRIPOD {kills,refusals} [ETCD]"""

import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from lab import ALL, ETCD, OLDER_ETCD, Balancer, Client, Cluster, Process, Workload, encode, until, workspace

TRIPOD = Path(sys.argv[1]).resolve()
SEED = int(os.environ.get("TRIPOD_TEST_SEED", random.getrandbits(32)))
print(f"TRIPOD_TEST_SEED={SEED}")
delays = random.Random(SEED)
# A MigrateRequest with one part, whose data starts with the codec's format and the variant `Step::Open`.
OPEN = re.compile(rb"\x18\x01\x22.\x01\x04", re.DOTALL)
# An AlarmRequest with the action DEACTIVATE and the alarm CORRUPT.
DISARM = re.compile(rb"\x08\x02\x10.{1,10}\x18\x02", re.DOTALL)


def migrate(etcd, tripod, *arguments):
    user = ["--user=root:root"] if getattr(etcd, "user", None) else []
    return Process("migrate", TRIPOD, "migrate", f"--from={etcd.endpoints}", f"--endpoints={tripod.endpoints}", *user, *arguments)


def fill(client, prefix, count, size):
    for first in range(0, count, 100):
        puts = [{"requestPut": {"key": encode(f"{prefix}{index:0100}"), "value": encode("v" * size)}} for index in range(first, first + 100)]
        client.call("kv/txn", success=puts)


def delete(client, prefix):
    client.call("kv/deleterange", key=encode(prefix), range_end=encode(prefix + "~"))


def kills(binary):
    """Kills the command at each step, and the leader of each cluster while it follows and while it cuts over."""
    etcd, tripod = Cluster("etcd", [binary]), Cluster("tripod", [TRIPOD, "serve"])
    fill(etcd.client(), "small/", 12000, 1)
    fill(etcd.client(), "large/", 1500, 8000)
    etcd.enable_auth()
    balancer = Balancer(etcd)
    work = Workload(balancer, "root")
    for step in "downloading", "loading the snapshot", "following":
        migrate(etcd, tripod).expect(step).kill()
    tripod.user = "root"

    # The target misses deletes that are then compacted.
    delete(etcd.client(), "large/")
    work.progress()
    etcd.client().call("kv/compaction", revision=work.seen)
    follower = migrate(etcd, tripod).expect("starting over").expect("following")
    # This revision takes several requests.
    delete(etcd.client(), "small/")
    for cluster in etcd, tripod:
        cluster.kill_leader()
        work.progress()
    etcd.client().call("kv/compaction", revision=work.seen)
    etcd.client().add_user("late", "late/")

    # No cutover can finish while its last request is held back.
    gate = Balancer(tripod)
    gate.trap = OPEN
    for step in "stopping etcd's writes", "comparing the hashes":
        cutover = migrate(etcd, gate, "cutover").expect(step)
        time.sleep(delays.uniform(0, 0.03))
        cutover.kill()
    cutover = migrate(etcd, gate, "cutover", "--pause-timeout=100s")
    gate.is_trapped.clear()
    assert gate.is_trapped.wait(120), cutover.log()
    cutover.kill()
    follower.expect("paused: a cutover has stopped")
    migrate(etcd, tripod, "cancel").finish(0, "etcd accepts writes")
    gate.is_released.set()
    work.progress()
    tripod.client().refuses("still migrating", "kv/put", key=encode("x"))

    gate.is_released.clear()
    leaders = [cluster.members[cluster.leader()] for cluster in (etcd, tripod)]
    cutover = migrate(etcd, gate, "cutover", "--pause-timeout=100s").expect("stopping etcd's writes")
    for leader in leaders:
        leader.kill()
    gate.is_released.set()
    print(cutover.finish(0, "Cut over at revision").log())
    for cluster, leader in zip((etcd, tripod), leaders):
        cluster.start(cluster.members.index(leader))
    balancer.redirect(tripod)
    work.verify(tripod)
    assert tripod.client().call("kv/range", key=encode("large/"), range_end=encode("t"), count_only=True).get("count") is None
    Client(tripod.ports[0], user="late").put("late/key")

    follower.expect("checking that no write reaches etcd")
    # An etcd that does not respond may only be cut off, so the checks go on.
    for member in etcd.members:
        member.signal(signal.SIGSTOP)
    follower.expect("cannot check etcd")
    time.sleep(20)  # longer than five checks
    assert follower.child.poll() is None, follower.log()
    for member in etcd.members:
        member.signal(signal.SIGCONT)
    etcd.leader()
    migrate(etcd, tripod, "cancel").finish(1, "cannot be canceled")
    migrate(etcd, tripod, "cutover").finish(0, "No write has reached etcd since")
    etcd.client().refuses("corrupt", "kv/put", key=encode("x"))
    subprocess.run([ETCD / "etcdctl", f"--endpoints={etcd.endpoints}", "--user=root:root", "alarm", "disarm"], check=True)
    etcd.client().put("stray")
    follower.finish(1, "after the cutover")
    migrate(etcd, tripod, "cutover").finish(1, "writes have reached etcd after the cutover")


def refusals(binary):
    """A cutover that cannot finish resumes etcd. Mistakes change nothing."""
    etcd, tripod, used = Cluster("etcd", [binary], 1), Cluster("tripod", [TRIPOD, "serve"], 1), Cluster("used", [TRIPOD, "serve"], 1)
    used.client().put("a")
    etcd.client().put("a", "first")
    migrate(etcd, used).finish(1, "has been written to")
    migrate(etcd, etcd).finish(1, "names Tripod")
    migrate(tripod, tripod).finish(1, "the same cluster")
    migrate(etcd, tripod, "cancel").finish(1, "no migration")
    migrate(etcd, tripod, f"--from={used.endpoints}").finish(1, "several clusters")
    migrate(etcd, tripod, "--temp-dir=missing").finish(1, "--temp-dir")
    assert "alarms" not in tripod.client().call("maintenance/alarm")
    migrate(etcd, tripod).expect("following at revision 2").kill()
    migrate(used, tripod).finish(1, "has the data of etcd cluster")

    # The same cluster ID and revision, but other data.
    etcd.members[0].kill()
    shutil.rmtree("etcd0")
    etcd.start(0)
    migrate(etcd, tripod).finish(1, "has been restored")
    etcd.client().put("a", "second")
    migrate(etcd, tripod, "cutover").finish(1, "the data differs").finish(1, "etcd accepts writes again")
    etcd.client().put("b")
    tripod.client().refuses("still migrating", "kv/put", key=encode("b"))

    small = Cluster("small", [TRIPOD, "serve"], 1, flags=["--quota-backend-bytes=500000", "--max-request-bytes=65536"])
    fill(etcd.client(), "large/", 100, 8000)
    migrate(etcd, small).finish(1, "--quota-backend-bytes")
    small.members[0].kill()
    small.flags.pop(0)
    small.start(0)
    subprocess.run([TRIPOD, "ctl", f"--endpoints={small.endpoints}", "alarm", "disarm"], check=True)
    migrate(etcd, small, "cutover", "--pause-timeout=1us").finish(1, "etcd accepts writes again")
    lease = etcd.client().call("lease/grant", TTL=10)["ID"]
    etcd.client().put("leased", lease=lease)
    # A cancel that is delayed must not resume etcd during a later cutover.
    to_etcd, to_small = Balancer(etcd), Balancer(small)
    to_etcd.trap, to_small.trap = DISARM, OPEN
    killed = migrate(etcd, to_small, "cutover")
    assert to_small.is_trapped.wait(120), killed.log()
    killed.kill()
    cancel = migrate(to_etcd, small, "cancel")
    assert to_etcd.is_trapped.wait(120), cancel.log()
    # Nobody reads its output.
    reader, writer = os.pipe()
    os.close(reader)
    subprocess.run([TRIPOD, "migrate", "cutover", f"--from={etcd.endpoints}", f"--endpoints={small.endpoints}"], stderr=writer, check=True)
    to_etcd.is_released.set()
    cancel.finish(1, "another cutover")
    etcd.client().refuses("corrupt", "kv/put", key=encode("x"))
    until("the lease expires", lambda: "kvs" not in small.client().call("kv/range", key=encode("leased")))

    # The way back, after writes to Tripod.
    small.client().put("new")
    subprocess.run([TRIPOD, "snapshot", "save", "back.db", f"--endpoints={small.endpoints}"], check=True)
    etcd.members[0].kill()
    shutil.rmtree("etcd0")
    subprocess.run([ETCD / "etcdutl", "snapshot", "restore", "back.db", "--data-dir=etcd0", "--name=m0", f"--initial-cluster=m0={etcd.peers[0]}",
                    f"--initial-advertise-peer-urls={etcd.peers[0]}"], check=True, capture_output=True)
    etcd.start(0)
    assert etcd.client().call("kv/range", **ALL)["kvs"] == small.client().call("kv/range", **ALL)["kvs"]
    etcd.client().put("back")

    # Several watchers read a backlog. The cutover below compares the result.
    last = Cluster("last", [TRIPOD, "serve"], 1)
    migrate(etcd, last).expect("following").kill()
    subprocess.run([TRIPOD, "bench", f"--endpoints={etcd.endpoints}", "--warmup=0", "--clients=64", "--total=7500"], check=True)
    follower = migrate(etcd, last).expect(f"following at revision {etcd.client().revision()}")
    assert not re.search("warning|snapshot", follower.log()), follower.log()

    # Authentication changes while the command follows.
    etcd.enable_auth()
    follower.finish(1, "run this again with --user")
    migrate(etcd, last, "cutover", "--pause-timeout=1us").finish(1, "etcd accepts writes again")
    etcd.client().call("auth/user/changepw", name="root", password="new")
    migrate(etcd, last, "cutover", "--from-user=root:new").finish(0, "Cut over")
    Client(last.ports[0]).call("auth/authenticate", name="root", password="new")


scenario, default = {"kills": (kills, OLDER_ETCD), "refusals": (refusals, ETCD / "etcd")}[sys.argv[2]]
binary = Path(sys.argv[3]).resolve() if sys.argv[3:] else default
with workspace():
    scenario(binary)
