#!/usr/bin/env python3
"""Migrates a three-member etcd with TLS and authentication under kube-apiserver and Patroni: clients.py TRIPOD"""

import collections
import contextlib
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
import timeit
import urllib.request
from pathlib import Path

from lab import ETCD, FAILURES, ROOT, Balancer, Client, Cluster, Loop, Process, Workload, certificates, encode, port, until, workspace

TRIPOD = Path(sys.argv[1]).resolve()
TOOLS = ROOT / "target/tools"


class Kubernetes:
    """Creates ConfigMaps through kube-apiserver, with one watch on them that must never end."""

    def __init__(self, store):
        self.port, self.created, self.count, self.seen = port(), [], 0, collections.Counter()
        Path("tokens").write_text("secret,admin,1,system:masters\n")
        self.process = Process(
            "apiserver", TOOLS / "kube-apiserver/bin/kube-apiserver", f"--etcd-servers=https://127.0.0.1:{store}",
            "--etcd-cafile=ca.pem", "--etcd-certfile=root.pem", "--etcd-keyfile=key.pem", f"--secure-port={self.port}",
            "--bind-address=127.0.0.1", "--tls-cert-file=server.pem", "--tls-private-key-file=key.pem", "--token-auth-file=tokens",
            "--service-account-issuer=here", "--service-account-key-file=key.pem", "--service-account-signing-key-file=key.pem",
            "--service-cluster-ip-range=10.96.0.0/16", "--advertise-address=192.0.2.1")

    def open(self, query="", body=None, timeout=20):
        request = urllib.request.Request(
            f"https://127.0.0.1:{self.port}/api/v1/namespaces/default/configmaps{query}", body and json.dumps(body).encode(),
            {"Authorization": "Bearer secret", "Content-Type": "application/json"})
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile="ca.pem"))
        return urllib.request.build_opener(*handlers).open(request, timeout=timeout)

    def create(self):
        self.count += 1
        self.open(body={"metadata": {"name": f"c{self.count}"}}).read()
        self.created.append(f"c{self.count}")
        return True

    def start(self):
        until("kube-apiserver accepts writes", self.create, 240)
        events = until("kube-apiserver watches", lambda: self.open("?watch=1&resourceVersion=0", timeout=None))
        self.watcher = threading.Thread(target=self.watch, args=[events], daemon=True)
        self.watcher.start()
        self.writer = Loop(self.create)

    def watch(self, events):
        with contextlib.suppress(*FAILURES):
            for line in events:
                self.seen[json.loads(line)["object"]["metadata"]["name"]] += 1

    def verify(self):
        goal = len(self.created) + 10
        until("kube-apiserver writes to Tripod", lambda: len(self.created) >= goal)
        self.writer.stop()
        until("the watch has all ConfigMaps", lambda: not self.watcher.is_alive() or set(self.created) <= set(self.seen))
        # If kube-apiserver had to relist, it would have closed its watches.
        assert self.watcher.is_alive(), "the watch has ended"
        assert set(self.seen.values()) == {1}, self.seen.most_common(3)
        assert set(self.created) <= {item["metadata"]["name"] for item in json.load(self.open())["items"]}
        print(f"{len(self.created)} ConfigMaps")


class Patroni:
    def __init__(self, store):
        self.api, database = port(), port()
        etcd = {"hosts": [f"127.0.0.1:{store}"], "use_proxies": True, "protocol": "https", "cacert": "ca.pem", "cert": "nobody.pem",
                "key": "key.pem", "username": "patroni", "password": "patroni"}
        account = {"username": "postgres", "password": "postgres"}
        Path("patroni.yaml").write_text(json.dumps({
            "scope": "db", "name": "a", "etcd3": etcd, "watchdog": {"mode": "off"},
            "restapi": {"listen": f"127.0.0.1:{self.api}", "connect_address": f"127.0.0.2:{self.api}"},
            "bootstrap": {"dcs": {"loop_wait": 1}, "initdb": ["no-sync"]},
            "postgresql": {"listen": f"127.0.0.1:{database}", "connect_address": f"127.0.0.2:{database}", "data_dir": os.path.abspath("pg"),
                           "bin_dir": str(TOOLS / "postgresql/bin"), "pgpass": os.path.abspath("pgpass"),
                           "parameters": {"unix_socket_directories": ""}, "authentication": {"superuser": account, "replication": account}},
        }))
        # PostgreSQL refuses to run as root.
        user = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []
        self.process = Process("patroni", *user, TOOLS / "patroni/bin/python", "-m", "patroni", "patroni.yaml")

    def state(self):
        state = json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{self.api}/primary", timeout=10))
        return state["role"], state["timeline"], state["postmaster_start_time"]

    def cycles(self, count):
        """Waits until Patroni has renewed its lock that many times."""
        renewals = lambda: self.process.log().count("no action. I am (a), the leader with the lock")
        before = renewals()
        until("Patroni renews its lock", lambda: renewals() >= before + count or self.process.child.poll() is not None, 180)
        assert self.process.child.poll() is None, self.process.log()

    def stop(self):
        """PostgreSQL has its own session."""
        self.process.kill()
        with contextlib.suppress(OSError):
            os.kill(int(Path("pg/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
            until("PostgreSQL has stopped", lambda: not Path("pg/postmaster.pid").exists())


with workspace(), contextlib.ExitStack() as cleanup:
    tls = certificates()
    etcd = Cluster("etcd", [ETCD / "etcd"], tls=tls)
    # Tripod's own term stays lower.
    for _ in range(4):
        leader = etcd.leader()
        other = etcd.client((leader + 1) % 3).call("maintenance/status")["header"]["member_id"]
        etcd.client(leader).call("maintenance/transfer-leadership", targetID=other)
    etcd.client().add_user("patroni", "/service/")
    etcd.enable_auth()
    balancer = Balancer(etcd)
    kubernetes, patroni = Kubernetes(balancer.port), Patroni(balancer.port)
    cleanup.callback(patroni.stop)
    tripod = Cluster("tripod", [TRIPOD, "serve"], tls=tls)
    kubernetes.start()
    patroni.cycles(1)
    work = Workload(balancer, "root")
    primary, lock = patroni.state(), etcd.client().call("kv/range", key=encode("/service/db/leader"))["kvs"]

    flags = [f"--from={etcd.endpoints}", f"--endpoints={tripod.endpoints}", "--cacert=ca.pem", "--cert=root.pem", "--key=key.pem"]
    follower = Process("migrate", TRIPOD, "migrate", *flags).expect("following at revision")
    tripod.user = "root"
    Client(tripod.ports[0], tls).refuses("user name is empty", "kv/range", key=encode("x"), serializable=True)
    for path in "kv/put", "kv/range":
        tripod.client().refuses("still migrating", path, key=encode("x"))
    for path in "watch", "maintenance/snapshot":
        client = tripod.client()
        client.login()
        assert b"still migrating" in client.open(path, {"create_request": {"key": encode("x")}}).readline()
    work.progress(30)
    old = etcd.client()
    old.login()
    print(Process("cutover", TRIPOD, "migrate", "cutover", *flags).finish(0, "Cut over at revision").log())
    follower.expect("checking that no write reaches etcd")
    balancer.redirect(tripod)
    for member in etcd.members:
        member.kill()

    old.port, old.user = tripod.ports[0], None
    old.token = old.token.split(".")[0] + ".99999999"
    # Waiting for a login with that index would take three seconds each time.
    rejection = lambda: old.refuses("invalid auth token", "kv/range", key=encode("x"))
    assert min(timeit.repeat(rejection, number=1, repeat=3)) < 3
    Client(tripod.ports[0], tls, "patroni").refuses("permission denied", "kv/put", key=encode("x"))
    work.verify(tripod)
    kubernetes.verify()
    patroni.cycles(3)
    assert patroni.state() == primary and "demot" not in patroni.process.log().lower(), patroni.process.log()
    assert tripod.client().call("kv/range", key=encode("/service/db/leader"))["kvs"] == lock
    follower.finish(0, "No write was seen to reach etcd")
