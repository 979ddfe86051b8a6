#!/usr/bin/env python3
"""Migrates from clusters of real etcd that have a past: pasts.py TRIPOD"""

import http.client
import shutil
import subprocess
import sys
from pathlib import Path

from lab import ALL, OLDER_ETCD, ROOT, Balancer, Cluster, Process, encode, until, workspace

TRIPOD = Path(sys.argv[1]).resolve()
NEWER = ROOT / "target/etcd-trixie/usr/bin"


def migrate(etcd, tripod, *arguments):
    endpoints = f"--from={etcd.endpoints}", f"--endpoints={tripod.endpoints}"
    return Process("migrate", TRIPOD, "migrate", *endpoints, *arguments)


def target(name, *flags):
    return Cluster(f"{name}-tripod", [TRIPOD, "serve"], 1, flags=flags)


def live(etcd):
    """Writes, deletes, compacts and defragments."""
    client = etcd.client()
    for index in range(20):
        client.put(f"key{index % 7}", str(index))
    client.call("kv/deleterange", key=encode("key3"))
    client.call("kv/compaction", revision=client.revision() - 3, physical=True)
    client.call("maintenance/defragment")
    client.put("last")


def cut_over(etcd, *arguments):
    tripod, expected = target(etcd.name), etcd.client().call("kv/range", **ALL)
    migrate(etcd, tripod, "cutover", *arguments).finish(0, "Cut over")
    assert tripod.client().call("kv/range", **ALL)["kvs"] == expected["kvs"]
    assert tripod.client().revision() == int(expected["header"]["revision"])
    tripod.client().put("new")
    etcd.client().refuses("corrupt", "kv/deleterange", key=encode("last"))
    etcd.members[0].kill()
    tripod.members[0].kill()


def refuses(etcd, reason, *flags):
    tripod = target(f"{etcd.name}-refusing", *flags)
    migrate(etcd, tripod, "cutover").finish(1, reason)
    assert tripod.client().put("first")["header"]["revision"] == "2"
    etcd.client().put("still accepted")
    tripod.members[0].kill()


def bumped(restores, has_lived):
    etcd = Cluster(f"bumped{restores}{has_lived}", [NEWER / "etcd"], 1)
    for _ in range(restores):
        live(etcd)
        save = [TRIPOD, "snapshot", "save", "bump.db", f"--endpoints={etcd.endpoints}"]
        subprocess.run(save, check=True, capture_output=True)
        etcd.members[0].kill()
        shutil.rmtree(f"{etcd.name}0")
        flags = f"""--data-dir={etcd.name}0 --name=m0 --initial-cluster=m0={etcd.peers[0]}
            --initial-advertise-peer-urls={etcd.peers[0]} --bump-revision=1000000000 --mark-compacted"""
        restore = [NEWER / "etcdutl", "snapshot", "restore", "bump.db", *flags.split()]
        subprocess.run(restore, check=True, capture_output=True)
        etcd.start(0)
    if has_lived:
        live(etcd)
    cut_over(etcd)


def forced_anew():
    etcd = Cluster("forced", [NEWER / "etcd"])
    live(etcd)
    for member in etcd.members:
        member.kill()
    etcd.flags.append("--force-new-cluster")
    etcd.endpoints = etcd.urls[0]
    etcd.start(0)
    etcd.client().put("after")
    cut_over(etcd)


def upgraded():
    etcd = Cluster("upgraded", [OLDER_ETCD], 1)
    live(etcd)
    etcd.client().add_user("reader", "key")
    etcd.client().put("leased", lease=etcd.client().call("lease/grant", TTL=600)["ID"])
    etcd.members[0].kill()
    etcd.command = [NEWER / "etcd"]
    etcd.start(0)
    etcd.client().put("after")
    cut_over(etcd)


def out_of_space(binary):
    etcd = Cluster(
        f"full{binary == OLDER_ETCD}", [binary], 1, flags=["--quota-backend-bytes=1000000"]
    )
    live(etcd)
    try:
        for index in range(1000):
            etcd.client().put(f"large{index}", "v" * 50_000)
    except ValueError as error:
        assert "space exceeded" in str(error), error
    assert etcd.client().call("maintenance/alarm")["alarms"][0]["alarm"] == "NOSPACE"
    cut_over(etcd)


def with_v2_keys():
    etcd = Cluster("v2", [NEWER / "etcd"], 1, flags=["--enable-v2"])
    live(etcd)
    connection = http.client.HTTPConnection("127.0.0.1", etcd.ports[0], timeout=10)
    connection.request("PUT", "/v2/keys/_unlisted?value=1")
    assert connection.getresponse().status == 201
    refuses(etcd, "--without-v2")
    cut_over(etcd, "--without-v2")


def with_an_oversized_value():
    etcd = Cluster("oversized", [NEWER / "etcd"], 1, flags=["--max-request-bytes=20000000"])
    live(etcd)
    etcd.client().put("huge", "v" * (11 << 20))
    refuses(etcd, "nothing was copied")
    etcd.members[0].kill()


def with_a_backlog_of_large_values():
    """etcd puts up to 1,000 revisions into one response, whatever their size."""
    etcd, tripod = Cluster("backlog", [NEWER / "etcd"], 1), target("backlog")
    etcd.client().put("first")
    migrate(etcd, tripod).expect("following").kill()
    bench = [TRIPOD, "bench", f"--endpoints={etcd.endpoints}", "--warmup=0", "--clients=4"]
    subprocess.run([*bench, "--total=800", "--value-size=1000000"], check=True, capture_output=True)
    follower = migrate(etcd, tripod).expect(f"following at revision {etcd.client().revision()}")
    status = Path(f"/proc/{follower.child.pid}/status").read_text()
    peak_mib = int(status.split("VmHWM:")[1].split()[0]) >> 10
    print(f"a backlog of 800 MB took {peak_mib} MiB")
    assert peak_mib < 480 and "snapshot" not in follower.log(), follower.log()
    for process in follower, etcd.members[0], tripod.members[0]:
        process.kill()


def behind_a_tunnel():
    """A closed tunnel refuses connections, like a stopped etcd."""
    etcd, tripod = Cluster("tunneled", [NEWER / "etcd"], 1), target("tunneled")
    live(etcd)
    tunnel = Balancer(etcd)
    follower = migrate(tunnel, tripod).expect("following")
    migrate(etcd, tripod, "cutover").finish(0, "Cut over")
    follower.expect("checking that no write reaches etcd")
    tunnel.close()
    follower.expect("cannot check etcd")
    try:
        raise AssertionError(f"exit code {follower.child.wait(15)}: {follower.log()}")
    except subprocess.TimeoutExpired:
        etcd.members[0].kill()
    until("the command ends", lambda: follower.child.poll() is not None)
    follower.finish(0, "refuse connections")


with workspace():
    for restores, has_lived in (1, False), (1, True), (2, True):
        bumped(restores, has_lived)
    forced_anew()
    upgraded()
    for binary in OLDER_ETCD, NEWER / "etcd":
        out_of_space(binary)
    with_v2_keys()
    with_an_oversized_value()
    with_a_backlog_of_large_values()
    behind_a_tunnel()
